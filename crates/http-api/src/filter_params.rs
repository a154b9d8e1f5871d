//! `?filter`, `?near` and `?merge-central-config`: filtering, sorting and merging of result rows.
//!
//! Datacenter queries pass these to the responding server; agent-local lists are filtered here. Both use the same
//! evaluator.

use std::net::IpAddr;

use http::HeaderName;
use http::request::Parts;
use lictor_agent_core::client_address::ClientAddress;
use lictor_filter::{Fields, Filter};
use lictor_rpc::limits::offload;
use lictor_types::{ApiError, Merge, Near, NodeName, Query, Selection};

use crate::params::Params;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The address of the client: the first of `X-Forwarded-For`, else that of its connection.
pub(crate) fn client_address(parts: &Parts) -> Option<IpAddr> {
    let forwarded = parts.headers.get(X_FORWARDED_FOR).and_then(|value| value.to_str().ok());
    let first = forwarded.and_then(|list| list.split(',').next()).and_then(|it| it.trim().parse().ok());
    first.or_else(|| parts.extensions.get::<ClientAddress>().map(|it| it.0))
}

/// Parses `?near`: the origin for sorting by round-trip time.
pub(crate) fn near(params: &Params, here: &NodeName, client: Option<IpAddr>) -> Option<Near> {
    match params.text("near")? {
        "_agent" => Some(Near::Node(here.as_str().to_owned())),
        "_ip" => client.map(|address| Near::Address(address.to_string())),
        name => Some(Near::Node(name.to_owned())),
    }
}

/// Wraps `query` with the request's filter, sort and merge options.
pub(crate) fn choosing(params: &Params, near: Option<Near>, query: Query) -> Result<Query, ApiError> {
    let filter = params.text("filter").unwrap_or_default().to_owned();
    let merge = params.flag("merge-central-config")?.then_some(Merge::CentralConfig);
    if filter.is_empty() && near.is_none() && merge.is_none() {
        return Ok(query);
    }
    Ok(Query::Selected(Box::new(Selection { query, filter, near, merge })))
}

/// Compiles `?filter` for an agent-local list. `None` matches every row.
///
/// # Errors
/// 500 with Consul's message if the expression is invalid for these rows.
pub(crate) async fn filter<T: 'static>(
    params: &Params,
    fields: fn(&mut Fields<'_, T>),
) -> Result<Option<Filter<T>>, ApiError> {
    let compiled =
        evaluate(params, || params.text("filter").map(|text| Filter::compile(text, fields)).transpose()).await?;
    compiled.map_err(|error| ApiError::failed(error.to_string()))
}

/// Calls `work`, which uses `?filter`, off the worker threads if that has a regular expression.
///
/// # Errors
/// 429: too many such requests.
pub(crate) async fn evaluate<T>(params: &Params, work: impl FnOnce() -> T) -> Result<T, ApiError> {
    offload::run(params.text("filter").is_some_and(lictor_filter::may_be_slow), work).await
}
