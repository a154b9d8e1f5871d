//! Encodes a batch of nfnetlink messages and sends it to the kernel, which commits all of it or nothing.
//!
//! Headers use the host's byte order; integers in attributes are big-endian. Constants are those of
//! `linux/netlink.h` and `linux/netfilter/nfnetlink.h`.

#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux has the system calls that use these"))]

use std::io;

#[cfg(target_os = "linux")]
use rustix::io::Errno;
#[cfg(target_os = "linux")]
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

pub(crate) const NLM_F_CREATE: u16 = 0x400;
pub(crate) const NLM_F_APPEND: u16 = 0x800;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 0x8000;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFPROTO_UNSPEC: u8 = 0;
const NFPROTO_INET: u8 = 1;
/// Length of `nlmsghdr` and `nfgenmsg` together.
const HEADERS_LENGTH: usize = 20;

/// A list of encoded attributes.
#[derive(Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        // The largest attribute is one rule's expressions: a few hundred bytes.
        self.0.extend((4 + value.len() as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(crate) fn nested(self, kind: u16, inner: Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }
}

/// An nftables request for the `inet` family.
pub(crate) struct Message {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) attributes: Attributes,
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn commit(_: &[Message]) -> io::Result<()> {
    Err(lictor_runtime::needs_linux("nftables"))
}

/// Commits the messages as one transaction, and returns the kernel's first error.
#[cfg(target_os = "linux")]
pub(crate) fn commit(messages: &[Message]) -> io::Result<()> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::NETFILTER))?;
    // The kernel processes the batch inside `send`, so every reply is queued when it returns.
    send(&socket, &encode(messages), SendFlags::empty())?;
    let mut is_acknowledged = false;
    // Only the start of a reply matters: `nlmsghdr`, then the negated errno.
    let mut reply = [0; 20];
    loop {
        match recv(&socket, &mut reply[..], RecvFlags::DONTWAIT) {
            Ok((20, _)) if reply[4..6] == NLMSG_ERROR.to_ne_bytes() => {
                match i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]) {
                    0 => is_acknowledged = true,
                    code => return Err(io::Error::from_raw_os_error(-code)),
                }
            }
            // ENOBUFS: more messages failed than the receive buffer holds. The first error is still queued.
            Ok(_) | Err(Errno::NOBUFS) => {}
            Err(Errno::AGAIN) if is_acknowledged => return Ok(()),
            Err(Errno::AGAIN) => return Err(io::Error::other("the kernel did not acknowledge the batch")),
            Err(error) => return Err(error.into()),
        }
    }
}

fn encode(messages: &[Message]) -> Vec<u8> {
    let mut batch = Vec::new();
    let mut push = |kind: u16, flags: u16, family: u8, resource: u16, body: &[u8]| {
        batch.extend(((HEADERS_LENGTH + body.len()) as u32).to_ne_bytes());
        batch.extend(kind.to_ne_bytes());
        batch.extend((flags | NLM_F_REQUEST).to_ne_bytes());
        // Sequence number and port ID: the socket carries this batch only.
        batch.extend([0; 8]);
        batch.extend([family, 0]);
        batch.extend(resource.to_be_bytes());
        batch.extend(body);
    };
    push(NFNL_MSG_BATCH_BEGIN, 0, NFPROTO_UNSPEC, NFNL_SUBSYS_NFTABLES, &[]);
    for (index, Message { kind, flags, attributes }) in messages.iter().enumerate() {
        // The kernel reports every failure without the flag.
        let ack = if index + 1 == messages.len() { NLM_F_ACK } else { 0 };
        push((NFNL_SUBSYS_NFTABLES << 8) | kind, flags | ack, NFPROTO_INET, 0, &attributes.0);
    }
    push(NFNL_MSG_BATCH_END, 0, NFPROTO_UNSPEC, NFNL_SUBSYS_NFTABLES, &[]);
    batch
}
