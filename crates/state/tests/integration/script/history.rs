//! Generates the golden log of stamped entries.

use lictor_state::{Author, Store, Unreadable, View};
use lictor_types::acl::{AclRow, AclSet};
use lictor_types::command::KvCommand;
use lictor_types::history::{Origin, ReportedChange};
use lictor_types::{Command, Envelope, KvVerb, Timestamp, Token, encoding};
use minicbor::bytes::ByteVec;

pub(super) fn write() -> (Vec<ByteVec>, Store) {
    write_as(None, None)
}

/// With what 0.5.0 adds to a stamp and to the snapshot.
pub(super) fn write_details() -> (Vec<ByteVec>, Store) {
    let mut reported = ReportedChange::default();
    reported.requested_at = 1;
    reported.name = "HTTPRoute/web".into();
    reported.action = "delete".into();
    write_as(Some("u-1"), Some(reported))
}

fn write_as(subject: Option<&str>, reported: Option<ReportedChange>) -> (Vec<ByteVec>, Store) {
    let token = Token { accessor_id: "accessor".into(), auth_method: "sso".into(), ..Token::default() };
    let mut origin = Origin::default();
    origin.address = Some([192, 0, 2, 1].into());
    origin.agent = Some("n1".into());
    let mut author = Author::of_login("sso", "ann", subject, origin);
    if let Some(reported) = reported {
        author.report(reported);
        author.add_view(View::new(Unreadable::Chain("PEM"), &"shown".into(), [("a".into(), "b".into())].into()));
    }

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
