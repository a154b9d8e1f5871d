//! Batched UDP I/O with `recvmmsg` and `sendmmsg`.
//!
//! Invariants
//! - One call receives at most [`PACKETS_MAX`] packets of up to [`QUERY_BYTES_MAX`] bytes. Longer packets are
//!   dropped.
//! - A packet that fails to send does not block the others.
//! - On a wildcard socket, a response is sent from the address that was queried: clients reject any other source.

#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux has the system calls that use these"))]

use std::io;
use std::net::IpAddr;
#[cfg(target_os = "linux")]
use std::{io::IoSlice, io::IoSliceMut, os::fd::AsRawFd};

use nix::sys::socket::{ControlMessageOwned, SockaddrStorage};
#[cfg(target_os = "linux")]
use nix::{
    cmsg_space,
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{ControlMessage, MsgFlags, MultiHeaders, recvmmsg, sendmmsg, setsockopt, sockopt},
};
use socket2::Socket;
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Packets in one call.
pub(crate) const PACKETS_MAX: usize = 32;
/// Bytes of the largest question over UDP.
pub(crate) const QUERY_BYTES_MAX: usize = 4096;
/// Capacity that a send buffer retains between batches.
const RETAINED_BYTES_MAX: usize = 4096;

/// Enables packet info on a wildcard socket, so that the kernel reports each packet's destination address.
#[cfg(target_os = "linux")]
pub(crate) fn enable_packet_info(socket: &Socket, bound: IpAddr) -> io::Result<()> {
    match bound {
        IpAddr::V4(address) if address.is_unspecified() => setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?,
        IpAddr::V6(address) if address.is_unspecified() => setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        _ => {}
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn enable_packet_info(_: &Socket, _: IpAddr) -> io::Result<()> {
    Err(lictor_runtime::needs_linux("serving DNS"))
}

/// The sender of a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddr {
    address: SockaddrStorage,
    /// The local address that the packet was sent to. `None` unless the socket is bound to a wildcard.
    local_ip: Option<IpAddr>,
}

impl ClientAddr {
    /// The address without its port.
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        let four = self.address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        four.or_else(|| self.address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    }
}

/// A batch of received packets.
pub(crate) struct ReceiveBatch {
    buffer: Vec<u8>,
    packets: Vec<(usize, usize, ClientAddr)>,
}

impl ReceiveBatch {
    pub(crate) fn new() -> Self {
        Self { buffer: vec![0; PACKETS_MAX * QUERY_BYTES_MAX], packets: Vec::with_capacity(PACKETS_MAX) }
    }

    /// Waits for packets and receives one batch.
    pub(crate) async fn receive(&mut self, socket: &UdpSocket) -> io::Result<()> {
        loop {
            socket.readable().await?;
            match socket.try_io(Interest::READABLE, || self.take(socket)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn take(&mut self, _: &UdpSocket) -> io::Result<()> {
        Err(lictor_runtime::needs_linux("serving DNS"))
    }

    #[cfg(target_os = "linux")]
    fn take(&mut self, socket: &UdpSocket) -> io::Result<()> {
        self.packets.clear();
        let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(PACKETS_MAX, Some(cmsg_space!(in6_pktinfo)));
        let buffers = self.buffer.chunks_exact_mut(QUERY_BYTES_MAX).map(|buffer| [IoSliceMut::new(buffer)]);
        let mut buffers: Vec<[IoSliceMut<'_>; 1]> = buffers.collect();
        let flags = MsgFlags::MSG_DONTWAIT;
        let came = recvmmsg(socket.as_raw_fd(), &mut headers, buffers.iter_mut(), flags, None)?;
        for (buffer, packet) in came.enumerate() {
            if let Some(address) = packet.address
                && !packet.flags.contains(MsgFlags::MSG_TRUNC)
            {
                let client_addr = ClientAddr { address, local_ip: packet.cmsgs()?.find_map(address_in) };
                self.packets.push((buffer * QUERY_BYTES_MAX, packet.bytes, client_addr));
            }
        }
        Ok(())
    }

    /// The received packets and their senders.
    pub(crate) fn packets(&self) -> impl Iterator<Item = (&[u8], ClientAddr)> {
        self.packets.iter().map(|(begin, length, from)| (&self.buffer[*begin..begin + length], *from))
    }
}

fn address_in(message: ControlMessageOwned) -> Option<IpAddr> {
    match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())),
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
        _ => None,
    }
}

/// A batch of packets to send.
#[derive(Default)]
pub(crate) struct SendBatch {
    /// Send buffers. The first `addresses.len()` are in use.
    buffers: Vec<Vec<u8>>,
    addresses: Vec<Option<SockaddrStorage>>,
    /// The local source address of each packet.
    sources: Vec<Option<IpAddr>>,
}

impl SendBatch {
    /// The buffer for the next packet. [`SendBatch::add`] commits it.
    pub(crate) fn next_buffer(&mut self) -> &mut Vec<u8> {
        let next = self.addresses.len();
        if self.buffers.len() == next {
            self.buffers.push(Vec::new());
        }
        &mut self.buffers[next]
    }

    /// Commits the current buffer as a packet to `client_addr`.
    pub(crate) fn add(&mut self, client_addr: ClientAddr) {
        self.addresses.push(Some(client_addr.address));
        self.sources.push(client_addr.local_ip);
    }

    /// The number of queued packets.
    pub(crate) fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Queues a packet.
    pub(crate) fn push(&mut self, bytes: Vec<u8>, client_addr: ClientAddr) {
        *self.next_buffer() = bytes;
        self.add(client_addr);
    }

    /// Sends all of them.
    pub(crate) async fn send(&mut self, socket: &UdpSocket) {
        let mut sent = 0;
        while sent < self.addresses.len() {
            match socket.try_io(Interest::WRITABLE, || self.give(socket, sent)) {
                Ok(count) => sent += count.max(1),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if socket.writable().await.is_err() {
                        break;
                    }
                }
                Err(error) => {
                    // Skip the packet that failed; the rest may still succeed.
                    tracing::debug!(%error, "failed to send DNS response");
                    sent += 1;
                }
            }
        }
        self.addresses.clear();
        self.sources.clear();
        self.buffers.truncate(PACKETS_MAX);
        self.buffers.iter_mut().for_each(|buffer| {
            buffer.clear();
            buffer.shrink_to(RETAINED_BYTES_MAX);
        });
    }

    #[cfg(not(target_os = "linux"))]
    fn give(&self, _: &UdpSocket, _: usize) -> io::Result<usize> {
        Err(lictor_runtime::needs_linux("serving DNS"))
    }

    /// Sends the run of packets that share the first one's source address, since one call can set only one.
    #[cfg(target_os = "linux")]
    fn give(&self, socket: &UdpSocket, from: usize) -> io::Result<usize> {
        let source = self.sources[from];
        let alike = self.sources[from..].iter().take(PACKETS_MAX).take_while(|it| **it == source).count();
        let chosen = from..from + alike;
        let packets: Vec<[IoSlice<'_>; 1]> =
            self.buffers[chosen.clone()].iter().map(|buffer| [IoSlice::new(buffer)]).collect();
        let send = |beside: &[ControlMessage<'_>], room: Option<Vec<u8>>| {
            let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(alike, room);
            let (addresses, flags) = (&self.addresses[chosen], MsgFlags::MSG_DONTWAIT);
            let went = sendmmsg(socket.as_raw_fd(), &mut headers, packets.iter(), addresses, beside, flags)?;
            Ok(went.count())
        };
        match source {
            None => send(&[], None),
            Some(IpAddr::V4(address)) => {
                let address = in_addr { s_addr: u32::from_ne_bytes(address.octets()) };
                let info = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: in_addr { s_addr: 0 } };
                send(&[ControlMessage::Ipv4PacketInfo(&info)], Some(cmsg_space!(in_pktinfo)))
            }
            Some(IpAddr::V6(address)) => {
                let info = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: address.octets() }, ipi6_ifindex: 0 };
                send(&[ControlMessage::Ipv6PacketInfo(&info)], Some(cmsg_space!(in6_pktinfo)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pair() -> (UdpSocket, UdpSocket) {
        let [one, two] = [UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap()];
        one.connect(two.local_addr().unwrap()).await.unwrap();
        (one, two)
    }

    #[tokio::test]
    async fn batches_preserve_client_addresses() {
        let (client, server) = pair().await;
        let mut queries = ReceiveBatch::new();
        let mut responses = SendBatch::default();
        for round in 0..3_u8 {
            for number in 0..PACKETS_MAX as u8 {
                client.send(&[round, number, 7]).await.unwrap();
            }
            let mut came = 0;
            while came < PACKETS_MAX {
                queries.receive(&server).await.unwrap();
                for (packet, from) in queries.packets() {
                    assert_eq!(from.ip(), Some([127, 0, 0, 1].into()));
                    responses.next_buffer().extend_from_slice(packet);
                    responses.add(from);
                    came += 1;
                }
            }
            let address = "127.0.0.1:9".parse::<std::net::SocketAddrV4>().unwrap().into();
            responses.push(b"one more".to_vec(), ClientAddr { address, local_ip: None });
            responses.send(&server).await;
            let mut buffer = [0; 16];
            for number in 0..PACKETS_MAX as u8 {
                let length = client.recv(&mut buffer).await.unwrap();
                assert_eq!(buffer[..length], [round, number, 7]);
            }
        }
    }

    #[tokio::test]
    async fn response_comes_from_queried_address() {
        for (bound, destination, client_addr) in [
            ("0.0.0.0:0", "127.0.0.2", "127.0.0.1:0"),
            ("[::]:0", "::1", "[::1]:0"),
            ("[::]:0", "127.0.0.3", "127.0.0.1:0"),
        ] {
            let bound: std::net::SocketAddr = bound.parse().unwrap();
            let socket = Socket::new(socket2::Domain::for_address(bound), socket2::Type::DGRAM, None).unwrap();
            socket.set_nonblocking(true).unwrap();
            enable_packet_info(&socket, bound.ip()).unwrap();
            socket.bind(&bound.into()).unwrap();
            let server = UdpSocket::from_std(socket.into()).unwrap();
            let Ok(client) = UdpSocket::bind(client_addr).await else { continue };
            // A connected socket drops packets from any other address.
            client
                .connect((destination.parse::<IpAddr>().unwrap(), server.local_addr().unwrap().port()))
                .await
                .unwrap();
            client.send(b"x").await.unwrap();
            let (mut queries, mut responses) = (ReceiveBatch::new(), SendBatch::default());
            queries.receive(&server).await.unwrap();
            queries.packets().for_each(|(packet, from)| responses.push(packet.to_vec(), from));
            responses.send(&server).await;
            let mut buffer = [0; 16];
            let received = tokio::time::timeout(std::time::Duration::from_secs(5), client.recv(&mut buffer)).await;
            assert_eq!(received.expect(destination).unwrap(), 1);
        }
    }

    #[tokio::test]
    async fn oversized_packet_is_dropped_and_send_failure_is_skipped() {
        let (client, server) = pair().await;
        client.send(&[1; QUERY_BYTES_MAX + 1]).await.unwrap();
        client.send(&[2; QUERY_BYTES_MAX]).await.unwrap();
        let (mut queries, mut lengths) = (ReceiveBatch::new(), Vec::new());
        let mut responses = SendBatch::default();
        while lengths.is_empty() {
            queries.receive(&server).await.unwrap();
            for (packet, from) in queries.packets() {
                lengths.push(packet.len());
                // Longer than any packet can be.
                responses.push(vec![0; 70_000], from);
                responses.push(vec![3], from);
            }
        }
        assert_eq!(lengths, [QUERY_BYTES_MAX]);
        responses.send(&server).await;
        let mut buffer = [0; 16];
        assert_eq!(client.recv(&mut buffer).await.unwrap(), 1);
    }
}
