//! What a server of this release can do that an older one cannot.
//!
//! An agent lists its features in `Stats.build.features` of `/v1/agent/self`, separated by commas. The operator relies
//! on one only once every server lists it.

/// Logins under `spec.inject.naming: Namespaced`.
pub const NAMESPACED_NAMING: &str = "namespaced_naming";
/// Logins that get restricted tokens.
pub const RESTRICTED_TOKENS: &str = "restricted_tokens";
/// Guards and serves the [`crate::route_table`].
pub const ROUTE_TABLE: &str = "route_table";

/// The list that this release reports.
pub fn reported() -> String {
    [NAMESPACED_NAMING, RESTRICTED_TOKENS, ROUTE_TABLE].join(",")
}

/// Whether a server that reports the list `reported` has `feature`.
pub fn has(reported: &str, feature: &str) -> bool {
    reported.split(',').any(|name| name == feature)
}
