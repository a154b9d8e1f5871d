//! Lets a sidecar without privileges put addresses into the sets of its pod's rules.
//!
//! The sidecar sends an empty datagram to the address. A rule updates the set by the datagram's port, and drops it.
//!
//! Invariants
//! - No datagram leaves the pod: a [`Marker`] exists only where the rules drop them.
//! - A mark expires by itself, so that a sidecar that has stopped leaves none.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The ports of all marks.
pub(crate) const PORTS: RangeInclusive<u16> = 15_002..=15_005;

/// What the rules do with a marked address.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mark {
    /// A ClusterIP without a ready endpoint: the application's connections are refused.
    Unready,
    /// A name server: the application's queries go there, and not to the sidecar.
    Bypassed,
}

/// Proof that the pod's rules have the sets, and that they accept marks from the calling user.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Marker;

impl Mark {
    /// How long the mark lasts unless it is set again.
    pub fn lifetime(self) -> Duration {
        match self {
            Self::Unready => Duration::from_secs(3),
            // It must outlast the restart of the sidecar's container.
            Self::Bypassed => Duration::from_secs(20),
        }
    }

    /// The port of the datagram that sets the mark, or else clears it.
    pub(crate) fn port(self, is_set: bool) -> u16 {
        let first = match self {
            Self::Unready => *PORTS.start(),
            Self::Bypassed => *PORTS.start() + 2,
        };

        if is_set { first } else { first + 1 }
    }
}

impl Marker {
    /// `None` under the rules of an earlier release, and under iptables.
    pub fn detect() -> Option<Self> {
        // The kernel reports a datagram that a rule has dropped. Without the rule, this one stays on loopback.
        let sent = send(Ipv4Addr::LOCALHOST.into(), Mark::Unready.port(false));

        sent.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied).then_some(Self)
    }

    /// Sets `mark` on `address`, or clears it.
    pub fn update(self, mark: Mark, address: IpAddr, is_set: bool) {
        // The drop is an error too. After a real one, the mark is missing or lasts for its lifetime.
        let _dropped = send(address, mark.port(is_set));
    }
}

fn send(address: IpAddr, port: u16) -> io::Result<()> {
    let any = if address.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };

    UdpSocket::bind((any, 0))?.send_to(&[], (address, port)).map(drop)
}
