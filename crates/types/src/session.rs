//! Sessions, which hold locks, and the conditions that invalidate them.

use std::time::Duration;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Index, NodeName};

/// The shortest TTL of a session (Consul's `session_ttl_min`).
pub const TTL_MIN: Duration = Duration::from_secs(10);
/// The longest TTL of a session.
pub const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The default lock-delay.
pub const LOCK_DELAY_DEFAULT: Duration = Duration::from_secs(15);
/// The maximum effective lock-delay. As in Consul, a longer value is stored and returned but not enforced.
pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);
/// Maximum number of checks per session.
pub const CHECKS_MAX: usize = 64;

/// What happens to a session's keys when it is invalidated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SessionBehavior {
    /// The session's locks are released.
    #[n(0)]
    #[default]
    Release,
    /// The keys that the session holds are deleted.
    #[n(1)]
    Delete,
}

/// A service check that a session depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceCheck {
    /// The check's id.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// Always empty here; Consul's JSON has the field.
    #[n(1)]
    #[serde(default)]
    pub namespace: String,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct Session {
    /// A UUID, made before the log by the agent that took the request.
    #[n(0)]
    #[serde(rename = "ID")]
    pub id: String,
    /// A human-readable name.
    #[n(1)]
    #[serde(default)]
    pub name: String,
    /// The session's node. Deregistering the node invalidates the session.
    #[n(2)]
    pub node: NodeName,
    /// Nanoseconds for which its locks cannot be acquired after invalidation. An explicit release has no delay.
    #[n(3)]
    pub lock_delay: u64,
    /// What happens to the keys that the session holds.
    #[n(4)]
    pub behavior: SessionBehavior,
    /// The TTL as a Go duration. Empty means that the session does not expire.
    #[n(5)]
    #[serde(rename = "TTL", default)]
    pub ttl: String,
    /// Node checks. The session is invalidated when one becomes critical or is deregistered.
    #[n(6)]
    #[serde(default, deserialize_with = "crate::json::null_is_default")]
    pub node_checks: Vec<String>,
    /// Service checks on the session's node. They invalidate the session as `node_checks` do.
    #[n(7)]
    #[serde(default, serialize_with = "null_for_none", deserialize_with = "crate::json::null_is_default")]
    pub service_checks: Vec<ServiceCheck>,
    /// The index at which the session was created.
    #[n(8)]
    #[serde(default)]
    pub create_index: Index,
    /// The index of the session's last modification.
    #[n(9)]
    #[serde(default)]
    pub modify_index: Index,
}

impl Session {
    /// All checks that the session depends on.
    pub fn checks(&self) -> impl Iterator<Item = &str> {
        self.node_checks.iter().map(String::as_str).chain(self.service_checks.iter().map(|check| check.id.as_str()))
    }

    /// The session's TTL, if it has one. The TTL of a stored session is always valid.
    pub fn time_to_live(&self) -> Option<Duration> {
        crate::duration::parse(&self.ttl).ok().filter(|ttl| !ttl.is_zero())
    }

    /// The lock-delay that is enforced after invalidation.
    pub fn effective_lock_delay(&self) -> Duration {
        Duration::from_nanos(self.lock_delay).min(LOCK_DELAY_MAX)
    }
}

/// Go serializes a nil slice as `null`.
fn null_for_none<S: serde::Serializer>(checks: &[ServiceCheck], serializer: S) -> Result<S::Ok, S::Error> {
    if checks.is_empty() { serializer.serialize_none() } else { checks.serialize(serializer) }
}

/// Destroys a session.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct SessionDestroy {
    /// The session's id.
    #[n(0)]
    pub id: String,
    /// The session's node at authorization, empty if the session did not exist. If it has changed since, the request is
    /// rejected.
    #[n(1)]
    pub authorized_node: Option<String>,
}
