//! Reads the rate limits in a proxy's `Config`, where a registration and `proxy-defaults` may spell them in any way.

use lictor_types::policy::proxy_config::RATE_LIMITS;
use serde::{Deserialize, Serialize};

use crate::{Match, Settings};

/// A token bucket of each instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RateLimit {
    /// Empty for all requests, and for TCP connections.
    pub paths: Match,
    /// Above 0.
    pub per_second: u32,
    /// 0 for `per_second`.
    pub burst: u32,
}

impl RateLimit {
    /// Those of the routes, and then that of the instance.
    pub(super) fn read_all(config: &Settings<'_>) -> Vec<Self> {
        let limits = config.within(RATE_LIMITS).and_then(|limits| limits.within("InstanceLevel")).unwrap_or_default();

        limits.rows("Routes").chain([limits]).filter_map(|limit| Self::read(&limit)).collect()
    }

    fn read(limit: &Settings<'_>) -> Option<Self> {
        let [path_exact, path_prefix, path_regex] =
            ["PathExact", "PathPrefix", "PathRegex"].map(|key| limit.text(key).to_owned());
        Some(Self {
            paths: Match { path_exact, path_prefix, path_regex, ..Match::default() },
            per_second: limit.positive("RequestsPerSecond")?,
            burst: limit.number("RequestsMaxBurst").unwrap_or_default(),
        })
    }
}
