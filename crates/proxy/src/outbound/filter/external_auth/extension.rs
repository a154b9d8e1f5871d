//! What `builtin/ext-authz` changes in a call to an authorizer: it selects headers by patterns, and none by default.

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{HeaderMap, HeaderName, HeaderValue, LOCATION, WWW_AUTHENTICATE};
use lictor_proxy_config::guards::{Authorizer, HeaderNames};

use super::decision::{Allowance, Decision, Denial};
use super::{Stop, parse_name};
use crate::head::Head;
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::message::{self, is_editable};
use crate::http::response::{HeaderAction, local_reply};

pub(super) struct Extension {
    pub(super) settings: Authorizer,
    added: HeaderMap,
}

fn selected<'a>(
    headers: &'a HeaderMap,
    names: &'a HeaderNames,
) -> impl Iterator<Item = (HeaderName, HeaderValue)> + 'a {
    let matching = headers.iter().filter(|(name, _)| is_editable(name) && names.contains(name.as_str()));
    matching.map(|(name, value)| (name.clone(), value.clone()))
}

impl Extension {
    pub(super) fn compile(settings: &Authorizer) -> Result<Self, String> {
        let mut added = HeaderMap::new();
        for (name, value) in &settings.added_headers {
            // The value may be a secret.
            let value = value.parse().map_err(|_| format!("the value of the header {name} is invalid"))?;
            added.try_insert(parse_name(name)?, value).map_err(|error| error.to_string())?;
        }
        Ok(Self { settings: settings.clone(), added })
    }

    /// Adds the headers of `call`, which describes `request`.
    pub(super) fn complete(&self, call: &mut Head, request: &Head) {
        let mut headers = std::mem::take(&mut call.headers).into_map();
        headers.extend(HeaderMap::from_iter(selected(&request.headers.to_map(), &self.settings.request_headers)));
        headers.extend(self.added.clone());
        call.headers = headers.into();
    }

    /// Reads the response of an HTTP authorizer.
    pub(super) fn decision(&self, status: StatusCode, headers: &HeaderMap, body: Bytes, request: &Head) -> Decision {
        let Authorizer { replacing_headers, appended_headers, denial_headers, success_headers, .. } = &self.settings;
        if status != StatusCode::OK {
            let is_passed = |name: &HeaderName| {
                denial_headers.is_empty()
                    || denial_headers.contains(name.as_str())
                    || [LOCATION, WWW_AUTHENTICATE].contains(name)
            };
            let headers =
                headers.iter().filter(|(name, _)| is_passed(name)).map(|(name, value)| (name.clone(), value.clone()));
            return Decision::Deny(Denial { status, headers: headers.collect(), body });
        }
        // Also one that the authorizer has not sent, and its spelling with `_`, or the caller could forge it.
        let is_replaced = |name: &&HeaderName| {
            [name.as_str(), &name.as_str().replace('_', "-")].iter().any(|it| replacing_headers.contains(it))
        };
        Decision::Allow(Allowance {
            removed: request.headers.to_map().keys().filter(is_replaced).cloned().collect(),
            added: selected(headers, replacing_headers).chain(selected(headers, appended_headers)).collect(),
            for_client: selected(headers, success_headers)
                .map(|(name, value)| (HeaderAction::Append, name, value))
                .collect(),
            ..Allowance::default()
        })
    }

    pub(super) fn failure(&self, exchange: &Arc<Exchange>) -> Stop {
        let mut response = local_reply(Arc::clone(exchange), Failure::ExternalFailed);
        // A gRPC error has the status 200.
        if let Some(status) = self.settings.error_status.filter(|_| !message::is_grpc(&exchange.head.headers)) {
            response.head.status = StatusCode::from_u16(status).unwrap_or(StatusCode::FORBIDDEN);
        }
        Stop::Response(Box::new(response))
    }
}
