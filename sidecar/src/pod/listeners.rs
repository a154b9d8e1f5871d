//! Lists the listening TCP sockets of the pod's network namespace, without connecting to any.
//!
//! `sock_diag(7)` visits only listening sockets. `/proc/net/tcp` visits every connection of the node, so it is the
//! fallback for kernels without that interface.

#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux has the system calls that use these"))]

use std::io;
use std::net::{IpAddr, SocketAddr};

use lictor_pod::listeners::Listener;
#[cfg(target_os = "linux")]
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

/// Maximum listeners. Sockets that share an address count once.
const LISTENERS_MAX: usize = 1024;

// From `linux/netlink.h`, `linux/sock_diag.h` and `linux/inet_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const HEADER_LENGTH: usize = 16;
const REQUEST_LENGTH: usize = HEADER_LENGTH + 56;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u32 = 10;
/// The kernel's largest message to a reader whose buffer is no larger.
const REPLY_MAX: usize = 8192;

/// The listeners of all containers.
///
/// # Errors
/// The kernel lists none, although the sidecar itself listens, or more than `LISTENERS_MAX`.
pub(crate) fn list() -> io::Result<Vec<Listener>> {
    let complete = |listeners: Vec<Listener>| match listeners.len() {
        0 => Err(io::Error::other("the kernel lists no listening socket")),
        1..=LISTENERS_MAX => Ok(listeners),
        _ => Err(io::Error::other(format!("more than {LISTENERS_MAX} sockets listen"))),
    };
    by_netlink().ok().filter(|listeners| !listeners.is_empty()).map_or_else(by_procfs, Ok).and_then(complete)
}

#[cfg(not(target_os = "linux"))]
fn by_netlink() -> io::Result<Vec<Listener>> {
    Err(lictor_runtime::needs_linux("listing sockets"))
}

#[cfg(target_os = "linux")]
fn by_netlink() -> io::Result<Vec<Listener>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;
    let (mut listeners, mut reply) = (Vec::new(), [0; REPLY_MAX]);
    for family in [AF_INET, AF_INET6] {
        send(&socket, &request(family), SendFlags::empty())?;
        loop {
            // The kernel fills the next reply during the previous call, so this never has to wait.
            let (length, _) = recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
            let is_done = parse_reply(&reply[..length], &mut listeners);
            if is_done.ok_or_else(|| io::Error::other("sock_diag failed"))? {
                break;
            }
        }
    }
    Ok(listeners)
}

/// `nlmsghdr` and `inet_diag_req_v2`.
fn request(family: u8) -> [u8; REQUEST_LENGTH] {
    let mut request = [0; REQUEST_LENGTH];
    request[..4].copy_from_slice(&(REQUEST_LENGTH as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST_DUMP.to_ne_bytes());
    request[16..18].copy_from_slice(&[family, IPPROTO_TCP]);
    request[20..24].copy_from_slice(&(1_u32 << TCP_LISTEN).to_ne_bytes());
    request
}

/// Adds each `inet_diag_msg`, and returns whether the dump is complete. `None` if the kernel reports an error.
fn parse_reply(mut reply: &[u8], listeners: &mut Vec<Listener>) -> Option<bool> {
    while !reply.is_empty() {
        let length = u32::from_ne_bytes(field(reply, 0)?) as usize;
        let body = reply.get(HEADER_LENGTH..length)?;
        match u16::from_ne_bytes(field(reply, 4)?) {
            NLMSG_DONE => return (field(body, 0)? == [0; 4]).then_some(true),
            SOCK_DIAG_BY_FAMILY => {}
            _ => return None,
        }
        let is_ipv4 = *body.first()? == AF_INET;
        let ip = if is_ipv4 { IpAddr::from(field::<4>(body, 8)?) } else { IpAddr::from(field::<16>(body, 8)?) };
        let address = SocketAddr::new(ip, u16::from_be_bytes(field(body, 4)?));
        add(listeners, Listener::new(address, u32::from_ne_bytes(field(body, 64)?)));
        reply = reply.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Some(false)
}

fn field<const LENGTH: usize>(bytes: &[u8], offset: usize) -> Option<[u8; LENGTH]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn by_procfs() -> io::Result<Vec<Listener>> {
    // The second file is missing where IPv6 is turned off.
    let tables =
        [std::fs::read_to_string("/proc/net/tcp")?, std::fs::read_to_string("/proc/net/tcp6").unwrap_or_default()];
    let mut listeners = Vec::new();
    tables.iter().flat_map(|table| table.lines()).filter_map(parse_line).for_each(|it| add(&mut listeners, it));
    Ok(listeners)
}

fn parse_line(line: &str) -> Option<Listener> {
    let columns: Vec<&str> = line.split_whitespace().take(8).collect();
    let [_, local, _, "0A", _, _, _, uid] = columns[..] else { return None };
    let (ip, port) = local.split_once(':')?;
    // Each 32 bits of the address are printed as a number in the host's byte order.
    let part = |start| Some(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..ip.len()).step_by(8).map(part).collect::<Option<Vec<_>>>()?.concat();
    let ip = field::<16>(&bytes, 0).map(IpAddr::from).or_else(|| field::<4>(&bytes, 0).map(IpAddr::from))?;
    Some(Listener::new(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), uid.parse().ok()?))
}

fn add(listeners: &mut Vec<Listener>, listener: Listener) {
    if listeners.len() <= LISTENERS_MAX && !listeners.contains(&listener) {
        listeners.push(listener);
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use lictor_proxy::io::socket::BoundPort;

    use super::*;

    #[tokio::test]
    async fn both_interfaces_list_listening_sockets_with_their_user() {
        // More than one reply holds.
        let addresses = ["127.0.1.2:0", "[::1]:0"].repeat(100);
        let open: Vec<_> = addresses.iter().map(|address| TcpListener::bind(address).unwrap()).collect();
        let bound = BoundPort::bind("127.0.1.3:0".parse().unwrap()).unwrap();
        let uid = rustix::process::geteuid().as_raw();
        for listeners in [by_netlink().unwrap(), by_procfs().unwrap()] {
            for socket in &open {
                assert!(listeners.contains(&Listener::new(socket.local_addr().unwrap(), uid)), "{socket:?}");
            }
            assert!(listeners.iter().all(|listener| listener.address != bound.address()));
        }
    }
}
