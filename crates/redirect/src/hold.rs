//! The rules that make the application wait for a sidecar that restarts.
//!
//! They drop the kernel's refusal of a port without a listener. The caller's kernel then repeats its SYN, and its
//! resolver repeats the query.
//!
//! Invariants
//! - The reset of an open connection passes. Only a refusal has the sequence number 0.
//! - The inbound ports are not held, so that callers move to another instance at once.

use std::ops::RangeInclusive;

use crate::RedirectConfig;
use crate::rules::ranges;

/// Keeps the nftables batch within a netlink socket's default send buffer.
const RANGES_MAX: usize = 256;

/// The ports whose refusals are dropped.
#[derive(Debug)]
pub(crate) struct Holds {
    pub(crate) tcp: Vec<RangeInclusive<u16>>,
    pub(crate) udp: Option<u16>,
}

impl Holds {
    pub(crate) fn new(config: &RedirectConfig) -> Self {
        let mut tcp = vec![config.outbound_port..=config.outbound_port];
        tcp.extend(config.dns_port.map(|port| port..=port));
        tcp.extend(ranges(config.held_ports.clone()));
        tcp.truncate(RANGES_MAX);

        Self { tcp, udp: config.dns_port }
    }
}
