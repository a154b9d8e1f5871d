//! Generates the golden log of stamped entries.

use lictor_state::{Author, Store};
use lictor_types::acl::{AclRow, AclSet};
use lictor_types::command::KvCommand;
use lictor_types::history::Origin;
use lictor_types::{Command, Envelope, KvVerb, Timestamp, Token, encoding};
use minicbor::bytes::ByteVec;

pub(super) fn write() -> (Vec<ByteVec>, Store) {
    let token = Token { accessor_id: "accessor".into(), auth_method: "sso".into(), ..Token::default() };
    let mut origin = Origin::default();
    origin.address = Some([192, 0, 2, 1].into());
    origin.agent = Some("n1".into());
    let author = Author::of_login("sso", "ann", None, origin);
    let commands = [
        Command::AclSet(AclSet { row: AclRow::Token(token.into()), create: true, lifetime_nanos: None }.into()),
        Command::Kv(KvCommand { verb: KvVerb::Set, key: "a".into(), value: vec![1], flags: 0 }),
    ];
    let mut store = Store::new();
    let mut log = Vec::new();
    for (id, command) in (1..).zip(commands) {
        let envelope = Envelope { request_id: [id; 16], leader_time: Timestamp(1), command, ahead: None };
        let entry = author.stamp(&envelope);
        store.apply_stamped(&envelope, encoding::decode_extra(&entry));
        log.push(entry.into());
    }
    (log, store)
}
