//! Which Services select a pod, and which of them names it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::cache::CachedService;

/// The name that the Services give to a pod with these labels, if any selects it.
pub(crate) fn name_from_services<'a>(
    services: &'a [Arc<CachedService>],
    labels: &BTreeMap<String, String>,
    account: &str,
) -> Option<&'a str> {
    choose(&selecting(services, labels), account).map(|service| service.name.as_str())
}

/// The Services that select a pod with these labels.
pub(crate) fn selecting<'a>(
    services: &'a [Arc<CachedService>],
    labels: &BTreeMap<String, String>,
) -> Vec<&'a CachedService> {
    services.iter().map(Arc::as_ref).filter(|service| service.selects(labels)).collect()
}

/// Prefers the Service named like the ServiceAccount, then one with a ClusterIP, then the first by name.
pub(crate) fn choose<'a>(selecting: &[&'a CachedService], account: &str) -> Option<&'a CachedService> {
    let candidates = selecting.iter().copied().filter(|service| !service.is_ignored);
    candidates.min_by_key(|service| (service.name != account, service.is_headless, service.name.as_str()))
}
