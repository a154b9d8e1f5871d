//! Translates the rules into nftables messages that replace `table inet lictor`.
//!
//! Constants are those of `linux/netfilter/nf_tables.h`. Every expression uses register 1, which holds 16 bytes.

pub(crate) mod marks;

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use rustix::io::Errno;

use crate::Error;
use crate::hold::Holds;
use crate::netlink::{self, Attributes, Message, NLM_F_APPEND, NLM_F_CREATE};
use crate::rules::{Action, Condition, Protocol, Rule, Rules};

const TABLE: &str = "lictor";
const CHAIN_OUTPUT: &str = "output";
/// The loopback interface has this index in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
const NFT_MSG_NEWRULE: u16 = 6;
const NF_INET_PRE_ROUTING: u32 = 0;
const NF_INET_LOCAL_OUT: u32 = 3;
const NF_INET_POST_ROUTING: u32 = 4;
const NF_IP_PRI_NAT_DST: i32 = -100;
const NF_IP_PRI_NAT_SRC: i32 = 100;
/// Before connection tracking, which would end the tracked attempt and undo the redirection of the port.
const NF_IP_PRI_RAW: i32 = -300;
const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_META_OIF: u32 = 5;
const NFT_META_IIFNAME: u32 = 6;
const NFT_META_SKUID: u32 = 10;
const NFT_META_NFPROTO: u32 = 15;
const NFT_META_L4PROTO: u32 = 16;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_CMP_LTE: u32 = 3;
const NFT_CMP_GTE: u32 = 5;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_FIB_F_DADDR: u32 = 2;
const RTN_LOCAL: u32 = 2;
const NFT_NAT_SNAT: u32 = 0;

/// The offset of the source address in an IPv4 header.
const IPV4_SOURCE: u32 = 12;
/// Offsets in a TCP or UDP header.
const SOURCE_PORT: u32 = 0;
const DESTINATION_PORT: u32 = 2;
const TCP_SEQUENCE: u32 = 4;
const TCP_FLAGS: u32 = 13;
const TCP_RST: u8 = 0x04;
/// For ICMP and ICMPv6: the protocol, the type and code of "port unreachable", and the offset of the quoted UDP header.
const PORT_UNREACHABLE: [(u8, [u8; 2], u32); 2] = [(1, [3, 3], 8 + 20), (58, [1, 4], 8 + 40)];

/// An expression's name and its attributes.
type Expression = (&'static str, Attributes);

pub(crate) fn apply(rules: &Rules) -> Result<(), Error> {
    commit(&messages(rules))
}

/// Adds the chain `hold` to the table that [`apply`] has created.
pub(crate) fn hold(holds: &Holds) -> Result<(), Error> {
    const CHAIN: &str = "hold";
    let mut messages = vec![chain(CHAIN, "filter", NF_INET_LOCAL_OUT, NF_IP_PRI_RAW)];

    for ports in &holds.tcp {
        let mut refusal = condition(&Condition::Protocol(Protocol::Tcp));
        refusal.extend([transport(TCP_FLAGS, 1), and(&[TCP_RST]), compare(NFT_CMP_EQ, &[TCP_RST])]);
        refusal.extend([transport(TCP_SEQUENCE, 4), compare(NFT_CMP_EQ, &[0; 4])]);
        refusal.extend(port_in(SOURCE_PORT, ports));
        refusal.push(verdict(NF_DROP));
        messages.push(rule(CHAIN, refusal));
    }

    for (protocol, kind, quoted) in PORT_UNREACHABLE {
        let Some(port) = holds.udp else { break };
        let mut refusal = vec![meta(NFT_META_L4PROTO), compare(NFT_CMP_EQ, &[protocol])];
        refusal.extend(condition(&Condition::Local));
        refusal.extend([transport(0, 2), compare(NFT_CMP_EQ, &kind)]);
        refusal.extend(port_in(quoted + DESTINATION_PORT, &(port..=port)));
        refusal.push(verdict(NF_DROP));
        messages.push(rule(CHAIN, refusal));
    }

    commit(&messages)
}

/// Adds the chain `callers`, with the rule of [`crate::callers`] for each address of the pod.
pub(crate) fn restore_callers(proxy_uid: u32, addresses: &[Ipv4Addr]) -> Result<(), Error> {
    const CHAIN: &str = "callers";
    let mut messages = vec![chain(CHAIN, "nat", NF_INET_POST_ROUTING, NF_IP_PRI_NAT_SRC)];
    let source = |length| payload(NFT_PAYLOAD_NETWORK_HEADER, IPV4_SOURCE, length);

    for pod in addresses {
        let conditions =
            [Condition::Local, Condition::User(proxy_uid), Condition::Destination(IpAddr::V4(*pod).into())];
        let mut restore = Vec::from_iter(conditions.iter().flat_map(condition));
        restore.extend([source(1), compare(NFT_CMP_EQ, &[127])]);
        restore.extend([source(4), compare(NFT_CMP_NEQ, &Ipv4Addr::LOCALHOST.octets())]);

        // The register still holds the source.
        restore.extend([bitwise(&[0, 255, 255, 255], &[pod.octets()[0], 0, 0, 0]), translate_source()]);
        messages.push(rule(CHAIN, restore));
    }

    commit(&messages)
}

fn commit(messages: &[Message]) -> Result<(), Error> {
    netlink::commit(messages).map_err(|error| match Errno::from_io_error(&error) {
        Some(Errno::PERM) => Error::NotPermitted,
        // No nfnetlink, no nf_tables, or no module for the chain type or an expression.
        Some(Errno::PROTONOSUPPORT | Errno::AFNOSUPPORT | Errno::OPNOTSUPP | Errno::NOENT) => {
            Error::NftablesUnavailable(error)
        }
        _ => Error::Nftables(error),
    })
}

fn messages(rules: &Rules) -> Vec<Message> {
    // Deleting a missing table is an error, so the batch adds it first.
    let mut messages = vec![table(NFT_MSG_NEWTABLE), table(NFT_MSG_DELTABLE), table(NFT_MSG_NEWTABLE)];
    let chains = [(CHAIN_OUTPUT, NF_INET_LOCAL_OUT, &rules.output), ("inbound", NF_INET_PRE_ROUTING, &rules.inbound)];
    for (name, hook, rules) in chains {
        messages.push(chain(name, "nat", hook, NF_IP_PRI_NAT_DST));
        for Rule { conditions, action: decision } in rules {
            messages.push(rule(name, conditions.iter().flat_map(condition).chain(action(*decision))));
        }
    }
    messages
}

fn table(kind: u16) -> Message {
    const NAME: u16 = 1;
    Message { kind, flags: 0, attributes: Attributes::default().text(NAME, TABLE) }
}

fn chain(name: &str, kind: &str, hook: u32, priority: i32) -> Message {
    const CHAIN_TABLE: u16 = 1;
    const NAME: u16 = 3;
    const HOOK: u16 = 4;
    const TYPE: u16 = 7;
    const HOOK_NUMBER: u16 = 1;
    const HOOK_PRIORITY: u16 = 2;
    let hook = Attributes::default().number(HOOK_NUMBER, hook).number(HOOK_PRIORITY, priority.cast_unsigned());
    let attributes =
        Attributes::default().text(CHAIN_TABLE, TABLE).text(NAME, name).nested(HOOK, hook).text(TYPE, kind);
    Message { kind: NFT_MSG_NEWCHAIN, flags: NLM_F_CREATE, attributes }
}

fn rule(chain: &str, expressions: impl IntoIterator<Item = Expression>) -> Message {
    const RULE_TABLE: u16 = 1;
    const CHAIN: u16 = 2;
    const EXPRESSIONS: u16 = 4;
    const LIST_ELEMENT: u16 = 1;
    const EXPRESSION_NAME: u16 = 1;
    const EXPRESSION_DATA: u16 = 2;
    let list = expressions.into_iter().fold(Attributes::default(), |list, (name, data)| {
        list.nested(LIST_ELEMENT, Attributes::default().text(EXPRESSION_NAME, name).nested(EXPRESSION_DATA, data))
    });
    let attributes = Attributes::default().text(RULE_TABLE, TABLE).text(CHAIN, chain).nested(EXPRESSIONS, list);
    Message { kind: NFT_MSG_NEWRULE, flags: NLM_F_CREATE | NLM_F_APPEND, attributes }
}

fn condition(condition: &Condition) -> Vec<Expression> {
    let is = |key, value: &[u8]| vec![meta(key), compare(NFT_CMP_EQ, value)];
    let destination = |family, offset, network: &[u8], mask: &[u8]| {
        let address = payload(NFT_PAYLOAD_NETWORK_HEADER, offset, network.len() as u32);
        let mut expressions = is(NFT_META_NFPROTO, &[family]);
        expressions.extend([address, and(mask), compare(NFT_CMP_EQ, network)]);
        expressions
    };
    match condition {
        Condition::User(uid) => is(NFT_META_SKUID, &uid.to_ne_bytes()),
        Condition::Local => is(NFT_META_OIF, &LOOPBACK_INDEX.to_ne_bytes()),
        Condition::Forwarded => vec![destination_type(), compare(NFT_CMP_NEQ, &RTN_LOCAL.to_ne_bytes())],
        Condition::Interface(name) => is(NFT_META_IIFNAME, format!("{name}\0").as_bytes()),
        Condition::Destination(IpNet::V4(it)) => {
            destination(NFPROTO_IPV4, 16, &it.addr().octets(), &it.netmask().octets())
        }
        Condition::Destination(IpNet::V6(it)) => {
            destination(NFPROTO_IPV6, 24, &it.addr().octets(), &it.netmask().octets())
        }
        Condition::Protocol(Protocol::Tcp) => is(NFT_META_L4PROTO, &[6]),
        Condition::Protocol(Protocol::Udp) => is(NFT_META_L4PROTO, &[17]),
        Condition::Ports(ports) => port_in(DESTINATION_PORT, ports),
    }
}

/// Tests the port at `offset` of the transport header.
fn port_in(offset: u32, ports: &RangeInclusive<u16>) -> Vec<Expression> {
    let port = transport(offset, 2);
    let (first, last) = (ports.start().to_be_bytes(), ports.end().to_be_bytes());
    if first == last {
        vec![port, compare(NFT_CMP_EQ, &first)]
    } else {
        vec![port, compare(NFT_CMP_GTE, &first), compare(NFT_CMP_LTE, &last)]
    }
}

fn transport(offset: u32, length: u32) -> Expression {
    payload(NFT_PAYLOAD_TRANSPORT_HEADER, offset, length)
}

fn verdict(code: u32) -> Expression {
    const DATA_VERDICT: u16 = 2;
    const VERDICT_CODE: u16 = 1;
    let verdict = Attributes::default().number(VERDICT_CODE, code);
    immediate(NFT_REG_VERDICT, Attributes::default().nested(DATA_VERDICT, verdict))
}

fn action(action: Action) -> Vec<Expression> {
    const REDIRECT_PORT_REGISTER: u16 = 1;
    match action {
        Action::Pass => vec![verdict(NF_ACCEPT)],
        Action::Redirect(None) => vec![("redir", Attributes::default())],
        Action::Redirect(Some(port)) => vec![
            immediate(NFT_REG_1, value(&port.to_be_bytes())),
            ("redir", Attributes::default().number(REDIRECT_PORT_REGISTER, NFT_REG_1)),
        ],
    }
}

// The attributes of these expressions are numbered from 1, in the order of their enums in the header.

/// `NFTA_META_{DREG, KEY}`.
fn meta(key: u32) -> Expression {
    ("meta", Attributes::default().number(1, NFT_REG_1).number(2, key))
}

/// `NFTA_FIB_{DREG, RESULT, FLAGS}`.
fn destination_type() -> Expression {
    ("fib", Attributes::default().number(1, NFT_REG_1).number(2, NFT_FIB_RESULT_ADDRTYPE).number(3, NFTA_FIB_F_DADDR))
}

/// `NFTA_PAYLOAD_{DREG, BASE, OFFSET, LEN}`.
fn payload(base: u32, offset: u32, length: u32) -> Expression {
    ("payload", Attributes::default().number(1, NFT_REG_1).number(2, base).number(3, offset).number(4, length))
}

/// `NFTA_CMP_{SREG, OP, DATA}`.
fn compare(operator: u32, bytes: &[u8]) -> Expression {
    ("cmp", Attributes::default().number(1, NFT_REG_1).number(2, operator).nested(3, value(bytes)))
}

fn and(mask: &[u8]) -> Expression {
    bitwise(mask, &vec![0; mask.len()])
}

/// `NFTA_BITWISE_{SREG, DREG, LEN, MASK, XOR}`.
fn bitwise(mask: &[u8], xor: &[u8]) -> Expression {
    let registers = Attributes::default().number(1, NFT_REG_1).number(2, NFT_REG_1).number(3, mask.len() as u32);
    ("bitwise", registers.nested(4, value(mask)).nested(5, value(xor)))
}

/// `NFTA_NAT_{TYPE, FAMILY, REG_ADDR_MIN}`.
fn translate_source() -> Expression {
    ("nat", Attributes::default().number(1, NFT_NAT_SNAT).number(2, NFPROTO_IPV4.into()).number(3, NFT_REG_1))
}

/// `NFTA_IMMEDIATE_{DREG, DATA}`.
fn immediate(register: u32, data: Attributes) -> Expression {
    ("immediate", Attributes::default().number(1, register).nested(2, data))
}

/// `NFTA_DATA_VALUE`.
fn value(bytes: &[u8]) -> Attributes {
    Attributes::default().bytes(1, bytes)
}
