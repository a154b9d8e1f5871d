//! `NAMESPACE_*` in intentions: all services of a [namespace](crate::namespaced). Internal.
//!
//! The more specific destination decides first, and then the more specific source.

use crate::intention::WILDCARD;
use crate::namespaced::{join, split};

/// The feature that every server must have before one is stored.
pub const FEATURE: &str = "namespace-wildcards";
/// The meta key of an entry that may have one. Other entries are rejected as before, so an old log replays unchanged.
pub const ENABLING_META: &str = "lictor.dev/namespace-wildcards";
/// The meta key with the Kubernetes resource that an entry comes from.
pub const OWNER_META: &str = "lictor.dev/owner";
/// The service meta that catalog sync sets.
pub const SYNCED_META: &str = "external-k8s-ns";
/// The service meta by which a registration assigns its instance to a namespace.
pub const NAMESPACE_META: &str = "k8s-namespace";

/// Whether an instance that no pod has registered is foreign to `namespace`, given its service meta. An unclaimed name
/// with such an instance has no namespace, whatever it looks like.
pub fn is_foreign<'a>(namespace: &str, meta: impl Fn(&str) -> Option<&'a str>) -> bool {
    meta(SYNCED_META).is_none() && meta(NAMESPACE_META) != Some(namespace)
}

/// The namespace of `NAMESPACE_*`; `None` for any other name.
pub fn namespace_of(pattern: &str) -> Option<&str> {
    pattern.strip_suffix("_*").filter(|namespace| !namespace.is_empty() && !namespace.contains(['_', '*']))
}

/// The namespace whose wildcard matches the lower-case `name`. A service can also get the certificates of its proxy and
/// of its taps. They match none, or they would evade a deny of that service.
pub fn covering(name: &str) -> Option<&str> {
    let (namespace, short_name) = split(name)?;
    (!short_name.ends_with("-sidecar-proxy") && !short_name.ends_with(".tap")).then_some(namespace)
}

/// The wildcard that matches `name`, in lower case.
pub fn pattern_for(name: &str) -> Option<String> {
    covering(&name.to_ascii_lowercase()).map(|namespace| join(namespace, WILDCARD))
}

/// The description of a source that was expanded from the pair `source` and `destination`.
pub fn describe(description: &str, source: &str, destination: &str) -> String {
    format!("{description} [{source} => {destination}]").trim_start().to_owned()
}
