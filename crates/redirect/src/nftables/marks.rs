//! The sets and rules behind [`Mark`].

use super::{
    CHAIN_OUTPUT, DESTINATION_PORT, Expression, NF_ACCEPT, NF_DROP, NF_INET_LOCAL_OUT, NF_IP_PRI_RAW, NFPROTO_IPV4,
    NFPROTO_IPV6, NFT_CMP_EQ, NFT_CMP_NEQ, NFT_META_NFPROTO, NFT_META_SKUID, NFT_PAYLOAD_NETWORK_HEADER, NFT_REG_1,
    TABLE, TCP_FLAGS, and, chain, commit, compare, condition, meta, payload, port_in, rule, transport, verdict,
};
use crate::Error;
use crate::marks::{Mark, PORTS};
use crate::netlink::{Attributes, Message, NLM_F_CREATE};
use crate::rules::{Condition, NAMESERVER_PORT, Protocol};

const CHAIN: &str = "marks";
/// Four times the addresses that a sidecar uses, because expired ones leave late.
const SET_SIZE: u32 = 4096;

const NFT_MSG_NEWSET: u16 = 9;
const NFT_SET_TIMEOUT: u32 = 0x10;
const NFT_SET_EVAL: u32 = 0x20;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
const NFT_DYNSET_OP_DELETE: u32 = 2;
const NFT_REJECT_TCP_RST: u32 = 1;
const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;

/// The destination address in one family's header.
struct Family {
    suffix: &'static str,
    protocol: u8,
    offset: u32,
    length: u32,
    /// The type by which `nft` prints the set.
    key_type: u32,
}

const FAMILIES: [Family; 2] = [
    Family { suffix: "4", protocol: NFPROTO_IPV4, offset: 16, length: 4, key_type: 7 },
    Family { suffix: "6", protocol: NFPROTO_IPV6, offset: 24, length: 16, key_type: 8 },
];

/// Adds the sets and their rules to the table. Only `proxy_uid` can change the sets.
pub(crate) fn add(proxy_uid: u32) -> Result<(), Error> {
    let mut messages = vec![chain(CHAIN, "filter", NF_INET_LOCAL_OUT, NF_IP_PRI_RAW)];
    let sent_by_proxy = |ports| {
        let mut expressions = condition(&Condition::User(proxy_uid));
        expressions.extend(condition(&Condition::Protocol(Protocol::Udp)));
        expressions.extend(port_in(DESTINATION_PORT, &ports));
        expressions
    };

    for family in &FAMILIES {
        for (mark, stem) in [(Mark::Unready, "unready"), (Mark::Bypassed, "bypassed")] {
            let name = format!("{stem}{}", family.suffix);
            messages.push(set(&name, messages.len() as u32, family, mark));

            for (is_set, operation) in [(true, NFT_DYNSET_OP_UPDATE), (false, NFT_DYNSET_OP_DELETE)] {
                let mut update = sent_by_proxy(mark.port(is_set)..=mark.port(is_set));
                update.extend(family.destination());
                update.push(change_set(&name, operation));
                messages.push(rule(CHAIN, update));
            }

            messages.push(effect(mark, &name, family, proxy_uid));
        }
    }

    // A rule of its own, because a full set ends the rule that updates it.
    let mut discard = sent_by_proxy(PORTS);
    discard.push(verdict(NF_DROP));
    messages.push(rule(CHAIN, discard));

    commit(&messages)
}

/// The rule that applies `mark` to the addresses in the set `name`.
fn effect(mark: Mark, name: &str, family: &Family, proxy_uid: u32) -> Message {
    let mut expressions = Vec::new();
    match mark {
        Mark::Unready => {
            // The flags come first: all but one packet of a connection end there.
            expressions.extend(condition(&Condition::Protocol(Protocol::Tcp)));
            expressions.extend([transport(TCP_FLAGS, 1), and(&[TCP_SYN | TCP_ACK]), compare(NFT_CMP_EQ, &[TCP_SYN])]);
            expressions.extend([meta(NFT_META_SKUID), compare(NFT_CMP_NEQ, &proxy_uid.to_ne_bytes())]);
            expressions.extend(family.destination());
            expressions.extend([lookup(name), ("reject", Attributes::default().number(1, NFT_REJECT_TCP_RST))]);
            rule(CHAIN, expressions)
        }
        Mark::Bypassed => {
            expressions.extend(condition(&Condition::Protocol(Protocol::Udp)));
            expressions.extend(port_in(DESTINATION_PORT, &(NAMESERVER_PORT..=NAMESERVER_PORT)));
            expressions.extend(family.destination());
            expressions.extend([lookup(name), verdict(NF_ACCEPT)]);
            // Without the flag that appends, the rule precedes the redirection.
            Message { flags: NLM_F_CREATE, ..rule(CHAIN_OUTPUT, expressions) }
        }
    }
}

impl Family {
    /// Loads the destination address, and ends the rule for the other family.
    fn destination(&self) -> [Expression; 3] {
        let address = payload(NFT_PAYLOAD_NETWORK_HEADER, self.offset, self.length);

        [meta(NFT_META_NFPROTO), compare(NFT_CMP_EQ, &[self.protocol]), address]
    }
}

/// `id` must be unique within the batch.
fn set(name: &str, id: u32, family: &Family, mark: Mark) -> Message {
    const SET_TABLE: u16 = 1;
    const NAME: u16 = 2;
    const FLAGS: u16 = 3;
    const KEY_TYPE: u16 = 4;
    const KEY_LENGTH: u16 = 5;
    const DESCRIPTION: u16 = 9;
    const ID: u16 = 10;
    const TIMEOUT: u16 = 11;
    const DESCRIPTION_SIZE: u16 = 1;

    let attributes = Attributes::default()
        .text(SET_TABLE, TABLE)
        .text(NAME, name)
        .number(FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL)
        .number(KEY_TYPE, family.key_type)
        .number(KEY_LENGTH, family.length)
        .nested(DESCRIPTION, Attributes::default().number(DESCRIPTION_SIZE, SET_SIZE))
        .number(ID, id)
        .bytes(TIMEOUT, &(mark.lifetime().as_secs() * 1000).to_be_bytes());
    Message { kind: NFT_MSG_NEWSET, flags: NLM_F_CREATE, attributes }
}

/// `NFTA_DYNSET_{SET_NAME, OP, SREG_KEY}`.
fn change_set(name: &str, operation: u32) -> Expression {
    ("dynset", Attributes::default().text(1, name).number(3, operation).number(4, NFT_REG_1))
}

/// `NFTA_LOOKUP_{SET, SREG}`.
fn lookup(name: &str) -> Expression {
    ("lookup", Attributes::default().text(1, name).number(2, NFT_REG_1))
}
