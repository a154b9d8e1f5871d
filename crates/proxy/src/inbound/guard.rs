//! The hook by which rate limits and authorizers see inbound traffic, after the intentions have allowed it.

use std::borrow::Cow;
use std::sync::Arc;

use lictor_proxy_config::guards::{AUTHORIZER_NEEDS_HTTP, Guards};
use lictor_runtime::transport::Boxed;

use crate::head::{Head, Response};
use crate::http::exchange::Exchange;
use crate::http::response::ResponseBody;
use crate::http::server::Incoming;

pub(crate) trait Guard: Send + Sync {
    /// Whether requests must be read, so that no TCP connection may pass.
    fn has_authorizer(&self) -> bool;

    /// Takes a token for a TCP connection.
    fn admits_connection(&self) -> bool;

    /// The error is the response for the client.
    fn on_request<'a>(
        &'a self,
        exchange: &'a Arc<Exchange>,
        head: &'a mut Cow<'_, Head>,
        body: &'a mut Incoming,
    ) -> Boxed<'a, Result<(), Response<ResponseBody>>>;
}

/// Compiles guards, or returns why all calls are denied.
pub(crate) type CompileGuard = Box<dyn Fn(&Guards) -> Result<Arc<dyn Guard>, String> + Send + Sync>;

/// The compiled guards of a service.
#[derive(Clone, Default)]
pub(crate) enum Guarding {
    #[default]
    None,
    By(Arc<dyn Guard>),
    Denied(String),
}

impl Guarding {
    pub(super) fn of(service: &str, guards: &Guards, compile: Option<&CompileGuard>) -> Self {
        for extension in &guards.skipped {
            tracing::warn!(service, extension, "the built-in proxy leaves out this optional extension");
        }
        let compiled = match (guards.denial(lictor_proxy_config::guards::Traffic::Inbound), compile) {
            (Some(reason), _) => Err(reason.to_owned()),
            _ if guards.rate_limits.is_empty() && guards.authorizers.is_empty() => return Self::None,
            (None, Some(compile)) => compile(guards),
            (None, None) => Err("this proxy applies no rate limit and no authorizer".to_owned()),
        };
        compiled
            .inspect_err(|reason| tracing::error!(service, reason, "denying all inbound calls"))
            .map_or_else(Self::Denied, Self::By)
    }

    /// Fails with the reason if no TCP connection may be open.
    pub(super) fn allow_tcp(&self) -> Result<(), String> {
        match self {
            Self::Denied(reason) => Err(reason.clone()),
            Self::By(guard) if guard.has_authorizer() => Err(AUTHORIZER_NEEDS_HTTP.into()),
            _ => Ok(()),
        }
    }
}
