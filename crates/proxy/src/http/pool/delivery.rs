//! Tells a lost host from a slow server, by the kernel's record of acknowledgements.

use std::time::Duration;

use tokio::net::TcpStream;

/// A host is silent after this many retransmission timeouts in a row, which scale with the round trip time.
const SILENT_TIMEOUTS: u8 = 2;
/// A host is silent only if it has acknowledged nothing for this long.
const SILENT_TIME: Duration = Duration::from_millis(750);
/// On a busy connection some bytes are always in flight. An acknowledgement this recent counts for them.
const RECENT: Duration = Duration::from_millis(250);

/// The start of Linux's `struct tcp_info`. The kernel fills as many bytes as are requested.
type Info = [u8; 60];
const RETRANSMITS: usize = 2;
const PROBES: usize = 3;
const UNACKED: usize = 24;
const LAST_DATA_RECV: usize = 52;
const LAST_ACK_RECV: usize = 56;

#[cfg(target_os = "linux")]
fn tcp_info(socket: &TcpStream) -> Option<Info> {
    use nix::libc;
    use nix::sys::socket::sockopt::GetStruct;

    #[derive(Clone, Copy)]
    struct TcpInfo;
    nix::getsockopt_impl!(TcpInfo, libc::IPPROTO_TCP, libc::TCP_INFO, Info, GetStruct<Info>);

    nix::sys::socket::getsockopt(socket, TcpInfo).ok()
}

#[cfg(not(target_os = "linux"))]
fn tcp_info(_: &TcpStream) -> Option<Info> {
    None
}

/// What has become of the bytes that were written to a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The peer's host acknowledges them, even if its process does not read them.
    Acknowledged,
    /// It is too early to tell.
    InFlight,
    /// The peer's host is down or cut off.
    Silent,
}

fn field(info: &Info, at: usize) -> u32 {
    u32::from_ne_bytes([info[at], info[at + 1], info[at + 2], info[at + 3]])
}

/// Whether the peer has sent data recently.
pub(super) fn is_receiving(socket: &TcpStream) -> bool {
    tcp_info(socket).is_some_and(|info| Duration::from_millis(field(&info, LAST_DATA_RECV).into()) < RECENT)
}

impl Delivery {
    pub(super) fn of(socket: &TcpStream) -> Self {
        // Without the option, keepalive still finds a lost host.
        let Some(info) = tcp_info(socket) else { return Self::Acknowledged };
        let field = |at| field(&info, at);
        let since_ack = Duration::from_millis(field(LAST_ACK_RECV).into());
        // The kernel probes when it cannot send, as with a closed window or without a route.
        match info[RETRANSMITS].max(info[PROBES]) {
            0 if field(UNACKED) == 0 || since_ack < RECENT => Self::Acknowledged,
            SILENT_TIMEOUTS.. if since_ack >= SILENT_TIME => Self::Silent,
            _ => Self::InFlight,
        }
    }
}
