//! The history of changes, which `apply` records together with each change.
//!
//! Invariants
//! - Only an entry with a [`Stamp`] is recorded, so every server records the same.
//! - A repeated request, a rejected one and one that changes nothing leave no record.
//! - No secret and no KV value is recorded.
//! - The history is not in the state hash, so a released server, which skips stamps, never seems to diverge.

mod log;
mod query;
mod stamp;
mod subject;
#[cfg(test)]
mod tests;
mod view;

use imbl::OrdMap;
use lictor_types::acl::AclRow;
use lictor_types::command::Effect;
use lictor_types::history::{Actor, Difference, ReportedChange, difference, kind};
use lictor_types::reserved_keys::folder_of;
use lictor_types::transaction::{TransactionKvVerb, TransactionOperation};
use lictor_types::{Command, Envelope, KvVerb, Timestamp, encoding};

use crate::extension::{ExtendedChange, ExtendedEnvelope};
use crate::store::{Applied, Store};
use crate::tables::Key;
pub(crate) use log::Chunk;
use log::{Log, Record};
pub use stamp::{Author, Stamp};
use subject::Subject;
pub use view::{Unreadable, View};

const MIB: usize = 1024 * 1024;
const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;
const DELETE_TREE: &str = "delete-tree";

#[derive(Clone)]
pub(crate) struct History {
    /// Whether a stamped entry has been applied, which shows that every server supported them.
    pub(crate) has_begun: bool,
    /// Everything but KV.
    pub(crate) policy: Log,
    pub(crate) kv: Log,
    /// The verified identity of each login's token, by accessor. Its description can be edited.
    pub(crate) logins: OrdMap<Key, Key>,
    /// The claim `sub` of the logins that have one, by accessor.
    pub(crate) subjects: OrdMap<Key, Key>,
}

impl Default for History {
    fn default() -> Self {
        Self {
            has_begun: false,
            policy: Log::new(16 * MIB, 400 * DAY_MILLIS),
            kv: Log::new(4 * MIB, 30 * DAY_MILLIS),
            logins: OrdMap::new(),
            subjects: OrdMap::new(),
        }
    }
}

impl History {
    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.policy.expire(now);
        self.kv.expire(now);
    }

    /// Adds the history of a restored snapshot. A restore erases no record.
    pub(crate) fn merged(&self, restored: Self, now: Timestamp) -> Self {
        Self {
            has_begun: self.has_begun,
            policy: self.policy.merged(&restored.policy, now),
            kv: self.kv.merged(&restored.kv, now),
            logins: restored.logins,
            subjects: restored.subjects,
        }
    }
}

/// A log entry's payload, as the history sees it.
#[doc(hidden)]
pub trait Recorded {
    /// Whether it needs a stamp.
    fn is_recorded(&self) -> bool;

    /// The values of its subject that need a [`View`], before and after the change.
    fn unreadable<'a>(&'a self, store: &'a Store) -> Vec<Unreadable<'a>>;
}

impl Recorded for Command {
    fn is_recorded(&self) -> bool {
        matches!(self, Self::RestoreCommit(_)) || kv_writes(self).next().is_some() || Subject::of(self).is_some()
    }

    fn unreadable<'a>(&'a self, store: &'a Store) -> Vec<Unreadable<'a>> {
        let mut values = Subject::of(self).map(|subject| subject.unreadable(store)).unwrap_or_default();
        match self {
            Self::AclSet(set) => {
                if let AclRow::AuthMethod(method) = &set.row {
                    values.push(Unreadable::MethodConfig(&method.sealed_config));
                }
            }
            Self::AuthorityReplace(replacement) => values.push(Unreadable::Chain(&replacement.record.intermediate_pem)),
            _ => {}
        }

        values
    }
}

impl Recorded for ExtendedChange {
    fn is_recorded(&self) -> bool {
        Subject::of_extended(self).is_some()
    }

    fn unreadable<'a>(&'a self, store: &'a Store) -> Vec<Unreadable<'a>> {
        let Self::Issuer(change) = self else { return Vec::new() };

        let mut values = Subject::Ca.unreadable(store);
        values.extend(change.issuer.iter().flat_map(subject::unreadable_of_issuer));
        values.extend(change.replacement.iter().map(|next| Unreadable::Chain(&next.record.intermediate_pem)));
        values
    }
}

/// The action and key of each KV write of `command`, except those of the operator's tables.
fn kv_writes(command: &Command) -> impl Iterator<Item = (&'static str, &str)> {
    let single = if let Command::Kv(kv) = command { Some(kv) } else { None };
    let single = single.map(|kv| match kv.verb {
        KvVerb::Delete | KvVerb::DeleteCas(_) => ("delete", kv.key.as_str()),
        KvVerb::DeleteTree => (DELETE_TREE, kv.key.as_str()),
        _ => ("set", kv.key.as_str()),
    });
    let operations = if let Command::Transaction(it) = command { &it.operations[..] } else { &[] };
    let several = operations.iter().filter(|it| !it.is_read()).filter_map(|operation| {
        let TransactionOperation::Kv(kv) = operation else { return None };
        Some(match kv.verb {
            TransactionKvVerb::Delete | TransactionKvVerb::DeleteCas => ("delete", kv.key.as_str()),
            TransactionKvVerb::DeleteTree => (DELETE_TREE, kv.key.as_str()),
            _ => ("set", kv.key.as_str()),
        })
    });
    single.into_iter().chain(several).filter(|(_, key)| folder_of(key).is_none())
}

impl Store {
    /// Whether every server has once supported the history.
    #[doc(hidden)]
    pub fn has_history(&self) -> bool {
        self.history.has_begun
    }

    /// Like [`Store::apply`], and records the change if there is a `stamp`.
    #[doc(hidden)]
    pub fn apply_stamped(&mut self, envelope: &Envelope, stamp: Option<Stamp<'_>>) -> Applied {
        let Some(stamp) = stamp else { return self.apply(envelope) };
        self.history.has_begun = true;
        let time = envelope.wall_time();
        if let Some(subject) = Subject::of(&envelope.command) {
            let applied = self.record(&subject, stamp, time, |store| store.apply(envelope));
            self.remember_login(&envelope.command, stamp, &applied);
            return applied;
        }
        let before = self.index;
        let applied = self.apply(envelope);
        if let Some(reported) = stamp.details().reported {
            self.record_reported(reported, stamp);
        }

        let record = |kind, name, action| Record::new(self.index, time, kind, name, action, stamp.actor);
        if matches!(envelope.command, Command::RestoreCommit(_)) {
            if self.index != before && applied.outcome.effect == Effect::Applied {
                self.history.policy.push(kind::SNAPSHOT, &record(kind::SNAPSHOT, "", "restore"), self.leader_time);
            }
            return applied;
        }
        for (action, key) in kv_writes(&envelope.command) {
            let mut touched = applied.changes.kv_keys();
            if touched.any(|it| it == key || action == DELETE_TREE && it.starts_with(key)) {
                self.history.kv.push(stamp.writer, &record(kind::KV, key, action), self.leader_time);
            }
        }
        applied
    }

    /// Like [`Store::apply_stamped`].
    #[doc(hidden)]
    pub fn apply_extended_stamped(&mut self, envelope: &ExtendedEnvelope, stamp: Option<Stamp<'_>>) -> Applied {
        self.history.has_begun |= stamp.is_some();
        match Subject::of_extended(&envelope.change).zip(stamp) {
            Some((subject, stamp)) => {
                self.record(&subject, stamp, envelope.wall_time, |it| it.apply_extended(envelope))
            }
            None => self.apply_extended(envelope),
        }
    }

    /// Records how `apply` changes `subject`.
    fn record(
        &mut self,
        subject: &Subject<'_>,
        stamp: Stamp<'_>,
        time: Timestamp,
        apply: impl FnOnce(&mut Self) -> Applied,
    ) -> Applied {
        let views = stamp.details().views;
        let before = subject.describe(self, &views);
        let applied = apply(self);
        let after = subject.describe(self, &views);

        let differences: Vec<Difference> =
            difference::between(before.as_ref().map(|it| &it.fields), after.as_ref().map(|it| &it.fields));
        let (action, object) = match (before, after) {
            (None, Some(after)) => ("create", after),
            (Some(before), None) => ("delete", before),
            (Some(_), Some(after)) if !differences.is_empty() => ("update", after),
            _ => return applied,
        };
        let record = Record::new(self.index, time, subject.kind(), &object.name, action, stamp.actor);
        let record = Record { namespace: &object.namespace, differences, ..record };
        // The operator writes for all namespaces, and one token may both issue tokens and write intentions.
        let namespace = if stamp.is_shared { record.namespace } else { "" };
        self.history.policy.push(&format!("{} {} {namespace}", stamp.writer, record.kind), &record, self.leader_time);
        applied
    }

    /// The operator repeats a report whose response it has missed.
    fn record_reported(&mut self, reported: ReportedChange, stamp: Stamp<'_>) {
        let ReportedChange { requested_at, name, namespace, action, differences, .. } = reported;
        let record = Record::new(self.index, Timestamp(requested_at), kind::KUBERNETES, &name, &action, stamp.actor);
        let record = Record { namespace: &namespace, differences, ..record };

        let writer = format!("{} {} {namespace}", stamp.writer, record.kind);
        if !self.history.policy.has_recent(&writer, &record) {
            self.history.policy.push(&writer, &record, self.leader_time);
        }
    }

    fn remember_login(&mut self, command: &Command, stamp: Stamp<'_>, applied: &Applied) {
        let Command::AclSet(set) = command else { return };
        let AclRow::Token(token) = &set.row else { return };
        if !stamp.is_login || applied.outcome.effect != Effect::Applied {
            return;
        }

        let actor: Actor = encoding::decode(stamp.actor).unwrap_or_default();
        for (names, name) in [(&mut self.history.logins, actor.identity), (&mut self.history.subjects, actor.subject)] {
            // The names of deleted tokens are dropped in batches.
            if names.len() > 2 * self.tokens.rows().len() {
                *names = names.clone().into_iter().filter(|(id, _)| self.tokens.get(id).is_some()).collect();
            }

            if let Some(name) = name {
                names.insert(Key::from(&*token.accessor_id), Key::from(name));
            }
        }
    }
}
