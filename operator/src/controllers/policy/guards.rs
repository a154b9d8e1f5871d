//! The rate limits, authorizers and extensions of a ServiceDefaults or ProxyDefaults. Pure.

use lictor_proxy_config::guards::{Guards, Traffic};
use lictor_types::policy::{Body, ProxyDefaults, ServiceDefaults};

use super::resource::Desired;

/// The guards of one entry, as a sidecar reads them.
pub(crate) fn of(service: &str, view: &Body) -> Guards {
    match view {
        Body::ProxyDefaults(global) => Guards::from_defaults(service, global, &ServiceDefaults::default()),
        Body::ServiceDefaults(own) => Guards::from_defaults(service, &ProxyDefaults::default(), own),
        _ => Guards::default(),
    }
}

/// Notes what sidecars make of `guards`.
pub(super) fn note(guards: &Guards, desired: &mut Desired) {
    desired.unenforced.extend(guards.skipped.iter().map(|name| format!("spec.envoyExtensions[{name}]")));
    desired.has_guards = !guards.rate_limits.is_empty() || !guards.authorizers.is_empty();
    desired.authorizers = guards.authorizers.iter().map(|authorizer| authorizer.target.clone()).collect();
    desired.denial = guards.denials.first().map(|(traffic, reason)| match traffic {
        Traffic::Outbound => format!("calls to upstreams are denied: {reason}"),
        _ => format!("all inbound calls are denied: {reason}"),
    });
}
