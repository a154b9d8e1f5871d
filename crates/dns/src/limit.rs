//! Per-source UDP limits on query rate and response size. Responses are larger than queries and source addresses can be
//! spoofed, so an unlimited server would be an amplifier. No I/O: time is an argument.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum sources tracked. When the table is full, it is cleared and counting restarts.
const SOURCES_MAX: usize = 16_384;
/// The rate limit window.
const WINDOW: Duration = Duration::from_secs(1);

/// Maximum size of the UDP response to a `question`-byte query from `source`: `most` times the query, or unlimited if
/// `most` is 0. Private sources are exempt, because spoofing one cannot target an outside host.
pub(crate) fn response_bytes_max(source: Option<IpAddr>, question: usize, most: u32) -> usize {
    if most == 0 || source.is_none_or(is_near) {
        return usize::MAX;
    }
    question.saturating_mul(most as usize)
}

/// Whether an address is loopback or private, and so not routed on the internet.
fn is_near(source: IpAddr) -> bool {
    match source.to_canonical() {
        IpAddr::V4(four) => {
            // 100.64.0.0/10, carrier-grade NAT space. Pod networks use it too.
            let is_shared = four.octets()[0] == 100 && four.octets()[1] & 0b1100_0000 == 64;
            four.is_loopback() || four.is_private() || four.is_link_local() || is_shared
        }
        IpAddr::V6(six) => six.is_loopback() || six.is_unique_local() || six.is_unicast_link_local(),
    }
}

/// Counts questions by source.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    counted: Mutex<Counted>,
}

#[derive(Debug, Default)]
struct Counted {
    since: Option<Instant>,
    questions: HashMap<IpAddr, u32>,
}

impl Sources {
    /// Admits at most `limit` queries per second from `source`; 0 means unlimited. Loopback is exempt: a local process
    /// could do worse anyway.
    pub(crate) fn admit(&self, source: IpAddr, limit: u32, now: Instant) -> bool {
        if limit == 0 || source.is_loopback() {
            return true;
        }
        let mut counted = self.counted.lock();
        let over = counted.since.is_none_or(|since| now.duration_since(since) >= WINDOW);
        if over || counted.questions.len() >= SOURCES_MAX {
            counted.questions.clear();
            counted.since = Some(now);
        }
        let count = counted.questions.entry(source).or_default();
        *count += 1;
        *count <= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amplification_is_limited_for_public_sources() {
        let bytes = |source: &str| response_bytes_max(Some(source.parse().unwrap()), 40, 10);
        for far in ["8.8.8.8", "100.128.0.1", "172.32.0.1", "2001:db8::1", "::ffff:8.8.8.8"] {
            assert_eq!(bytes(far), 400, "{far}");
        }
        for near in
            ["127.0.0.1", "10.0.0.1", "172.16.0.1", "192.168.1.1", "169.254.0.1", "100.64.0.1", "::1", "fd00::1"]
        {
            assert_eq!(bytes(near), usize::MAX, "{near}");
        }
        assert_eq!(bytes("fe80::1"), usize::MAX);
        assert_eq!(bytes("::ffff:10.0.0.1"), usize::MAX);
        assert_eq!(response_bytes_max(Some([8, 8, 8, 8].into()), 40, 0), usize::MAX, "no limit");
    }

    #[tokio::test(start_paused = true)]
    async fn rate_limit_is_per_source() {
        let sources = Sources::default();
        let (now, one, two) = (Instant::now(), IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let admitted = |source, now| (0..20).filter(|_| sources.admit(source, 5, now)).count();
        assert_eq!((admitted(one, now), admitted(two, now)), (5, 5));
        assert_eq!(admitted(one, now + WINDOW), 5, "a second later");
        assert_eq!(admitted([127, 0, 0, 1].into(), now), 20, "this machine");
        assert_eq!((0..20).filter(|_| sources.admit(one, 0, now)).count(), 20, "no limit");
    }
}
