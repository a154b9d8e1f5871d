//! Permissive mTLS that the `mesh` entry has not allowed, for the services of an annotated namespace. Internal.

use crate::config_entry::{ConfigEntry, ConfigKind};

/// The feature that every server must have before such an entry is stored.
pub const FEATURE: &str = "permissive-without-mesh";
/// The meta key of such an entry. Other entries are rejected as before, so an old log replays unchanged.
pub const ENABLING_META: &str = "lictor.dev/permissive-without-mesh";

/// Whether `entry` may be permissive whatever the `mesh` entry says. Its writer needs `mesh:write` instead.
pub fn is_exempt(entry: &ConfigEntry) -> bool {
    entry.kind == ConfigKind::ServiceDefaults && entry.meta.contains_key(ENABLING_META)
}
