//! Lets the application see its callers' addresses.
//!
//! A sidecar has no capability to bind another host's address. For the caller A.B.C.D it binds 127.B.C.D, and a rule
//! restores the first byte from the pod's own address.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};

use nix::ifaddrs::getifaddrs;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};

use crate::probe::{CONNECT_TIMEOUT, PROBE_ADDRESS};

/// Pods have one address for each network. The limit bounds the rules.
const ADDRESSES_MAX: usize = 8;

/// The IPv4 addresses of the calling thread's network namespace, without those of loopback.
pub(crate) fn pod_addresses() -> Vec<Ipv4Addr> {
    let interfaces = getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));

    addresses.filter(|address| !address.is_loopback()).take(ADDRESSES_MAX).collect()
}

/// Whether the rules restore the source of the calling user's connections to `pod`, the pod's address.
#[doc(hidden)]
pub fn restores_callers(pod: Ipv4Addr) -> bool {
    let [_, second, third, fourth] = PROBE_ADDRESS.octets();
    let expected = Ipv4Addr::new(pod.octets()[0], second, third, fourth);

    observed_source(pod).is_ok_and(|source| source == expected)
}

/// The address from which a listener at `pod` sees a connection from [`PROBE_ADDRESS`].
fn observed_source(pod: Ipv4Addr) -> io::Result<std::net::IpAddr> {
    let listener = TcpListener::bind((pod, 0))?;

    let client = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    sockopt::set_socket_timeout(&client, sockopt::Timeout::Send, Some(CONNECT_TIMEOUT))?;
    bind(&client, &SocketAddrV4::new(PROBE_ADDRESS, 0))?;
    connect(&client, &listener.local_addr()?)?;

    // The timeout of a listener's reads applies to `accept`.
    sockopt::set_socket_timeout(&listener, sockopt::Timeout::Recv, Some(CONNECT_TIMEOUT))?;
    Ok(listener.accept()?.1.ip())
}
