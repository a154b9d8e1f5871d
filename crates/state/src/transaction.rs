//! Atomic multi-operation transactions.
//!
//! Operations run in order on a draft, which is a cheap clone of the state, and each sees the effects of earlier ones.
//! The draft becomes the state only if none fails. Its changes are published together, so no reader or watch sees a
//! partial transaction.
//!
//! Invariants
//! - Every operation is attempted even after a failure, so the result reports all errors.
//! - Permissions are checked twice with the same traversal: by the authorizer on its snapshot, and by `apply` against
//!   what was granted, because rows may have changed in between.

use std::borrow::Cow;

use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::transaction::{
    CheckOperation, KvOperation, NodeOperation, RowVerb, ServiceOperation, TransactionError, TransactionKvVerb,
    TransactionOperation, TransactionOutcome, TransactionResult,
};
use lictor_types::{
    ApiError, CheckId, Command, Deregistration, Index, KvEntry, Node, NodeName, Registration, Requirement, Resource,
    ServiceId, Transaction,
};

use crate::access::Rules;
use crate::access::reserved_keys::{hide_results, named_folders};
use crate::authorize::{needs_of_deregistration, needs_of_registration};
use crate::changes::Commit;
use crate::query::Filter;
use crate::store::Store;
use crate::tables::checks::check_id;
use crate::tables::kv::{Content, Holders, Locking};
use crate::tables::nodes::node_key;

/// The error message of a failed operation.
type What = String;

impl Store {
    pub(crate) fn transact(&mut self, commit: &mut Commit, transaction: &Transaction) -> Result<Effect, ApiError> {
        let refused = |errors| Ok(Effect::Transaction(Box::new(TransactionOutcome { results: Vec::new(), errors })));
        if !transaction.denied.is_empty() {
            return refused(transaction.denied.clone());
        }
        let mut draft = self.clone();
        let mut changes = Commit::new(commit.at, commit.now, commit.wall);
        let mut outcome = TransactionOutcome::default();
        for (at, operation) in transaction.operations.iter().enumerate() {
            if let Some(granted) = &transaction.granted {
                let allows = |need: &Requirement| granted.contains(need);
                let needs = draft.needs_of_operation(operation, allows).unwrap_or_default();
                if let Some(need) = needs.iter().find(|need| !granted.contains(need)) {
                    return Err(ApiError::new(
                        ErrorKind::Conflict,
                        format!(
                            "the target of operation {at} changed concurrently, and it now also requires {need}: retry"
                        ),
                    ));
                }
            }
            match draft.operate(&mut changes, operation) {
                Ok(results) => outcome.results.extend(results),
                Err(what) => outcome.errors.push(TransactionError { op_index: at as u64, what }),
            }
        }
        if !outcome.errors.is_empty() {
            return refused(outcome.errors);
        }
        *self = draft;
        commit.changes.merge(changes.changes);
        Ok(Effect::Transaction(Box::new(outcome)))
    }

    /// Authorizes a transaction: returns the denied operations and the permissions that the others require.
    pub(crate) fn authorize_transaction(
        &self,
        rules: &Rules,
        operations: &[TransactionOperation],
    ) -> TransactionGrants {
        let mut draft = self.clone();
        let (at, now) = (self.index.next(), self.leader_time);
        let mut changes = Commit::new(at, now, now);
        let mut grants = TransactionGrants::default();
        for (at, operation) in operations.iter().enumerate() {
            // An invalid operation fails with its own error when it is applied.
            let needs = draft.needs_of_operation(operation, |need| rules.allows(need)).unwrap_or_default();
            match needs.iter().find_map(|need| rules.require(need).err()) {
                Some(denial) => grants.denied.push(TransactionError { op_index: at as u64, what: denial.text }),
                None => {
                    grants.granted.extend(needs);
                    let _tried = draft.operate(&mut changes, operation);
                }
            }
        }
        grants.granted.sort();
        grants.granted.dedup();
        grants
    }

    /// The permissions that an operation requires, given the current rows. Where either of two suffices, `allows` picks
    /// the one the caller has.
    fn needs_of_operation(
        &self,
        operation: &TransactionOperation,
        allows: impl Fn(&Requirement) -> bool,
    ) -> Result<Vec<Requirement>, ApiError> {
        use TransactionKvVerb as Kv;
        let one = |need| Ok(vec![need]);
        match operation {
            TransactionOperation::Kv(it) => match it.verb {
                // Filtered row by row.
                Kv::GetTree => Ok(Vec::new()),
                Kv::Get | Kv::GetOrEmpty | Kv::CheckIndex | Kv::CheckSession | Kv::CheckNotExists => {
                    one(Requirement::read(Resource::Key, it.key.as_str()))
                }
                Kv::DeleteTree => one(Requirement::write(Resource::KeyPrefix, it.key.as_str())),
                Kv::Set | Kv::Cas | Kv::Lock | Kv::Unlock | Kv::Delete | Kv::DeleteCas => {
                    one(Requirement::write(Resource::Key, it.key.as_str()))
                }
            },
            TransactionOperation::Node(it) => match it.verb {
                RowVerb::Get => {
                    let name = self.stored_node(&it.node).map_or_else(|| it.node.name.clone(), |stored| stored.name);
                    one(Requirement::read(Resource::Node, name.as_str()))
                }
                RowVerb::Set | RowVerb::Cas => {
                    // A no-op write still needs write permission, because the result reveals the row.
                    let mut needs = needs_of_registration(self, &registration_of_node(&it.node))?;
                    needs.push(Requirement::write(Resource::Node, it.node.name.as_str()));
                    Ok(needs)
                }
                RowVerb::Delete | RowVerb::DeleteCas => one(Requirement::write(Resource::Node, it.node.name.as_str())),
            },
            TransactionOperation::Service(it) => match it.verb {
                RowVerb::Get => {
                    let stored = self.services.get(&node_key(&it.node), it.service.id_text());
                    let name = stored.map_or(it.service.name.as_str(), |stored| stored.name.as_str());
                    one(Requirement::read(Resource::Service, name))
                }
                RowVerb::Set | RowVerb::Cas => needs_of_registration(self, &registration_of_service(it)),
                RowVerb::Delete | RowVerb::DeleteCas => {
                    one(needs_of_deregistration(self, allows, &deregistration(&it.node, it.service.id.clone(), None)))
                }
            },
            TransactionOperation::Check(it) => match it.verb {
                RowVerb::Get => {
                    let stored = self.checks.get(&node_key(&it.node), check_id(&it.check));
                    one(match stored.filter(|stored| !stored.service_name.is_empty()) {
                        Some(stored) => Requirement::read(Resource::Service, stored.service_name.as_str()),
                        None => Requirement::read(Resource::Node, it.node.as_str()),
                    })
                }
                RowVerb::Set | RowVerb::Cas => needs_of_registration(self, &registration_of_check(it)),
                RowVerb::Delete | RowVerb::DeleteCas => {
                    let what = deregistration(&it.node, None, it.check.check_id.clone());
                    one(needs_of_deregistration(self, allows, &what))
                }
            },
            TransactionOperation::SessionDelete(id) => Ok(self
                .session(id)
                .map(|session| Requirement::write(Resource::Session, session.node.as_str()))
                .into_iter()
                .collect()),
        }
    }

    /// Runs a read-only transaction.
    pub(crate) fn look_up(&self, filter: &mut Filter<'_>, operations: &[TransactionOperation]) -> TransactionOutcome {
        let mut outcome = TransactionOutcome::default();
        for (at, operation) in operations.iter().enumerate() {
            let rules = filter.rules;
            let needs = self.needs_of_operation(operation, |need| rules.allows(need)).unwrap_or_default();
            let found = match needs.iter().find_map(|need| rules.require(need).err()) {
                Some(denial) => Err(denial.text),
                None => self.look(operation),
            };
            match found {
                Ok(results) => outcome.results.extend(results),
                Err(what) => outcome.errors.push(TransactionError { op_index: at as u64, what }),
            }
        }
        hide_results(&mut outcome.results, &named_folders(operations));
        outcome.results.retain(|result| match result {
            TransactionResult::Kv(entry) => filter.may_read(Resource::Key, &entry.key),
            _ => true,
        });
        if !outcome.errors.is_empty() {
            outcome.results.clear();
        }
        outcome
    }

    /// Runs one read-only operation.
    fn look(&self, operation: &TransactionOperation) -> Result<Vec<TransactionResult>, What> {
        match operation {
            TransactionOperation::Kv(it) => self.look_at_key(it),
            TransactionOperation::Node(it) => match self.stored_node(&it.node) {
                Some(node) => Ok(vec![TransactionResult::Node(node)]),
                None => Err(format!("node {:?} doesn't exist", it.node.name.as_str())),
            },
            TransactionOperation::Service(it) => match self.services.get(&node_key(&it.node), it.service.id_text()) {
                Some(service) => Ok(vec![TransactionResult::Service(Box::new((**service).clone()))]),
                None => Err(format!("service {:?} on node {:?} doesn't exist", it.service.id_text(), it.node.as_str())),
            },
            TransactionOperation::Check(it) => match self.checks.get(&node_key(&it.node), check_id(&it.check)) {
                Some(check) => Ok(vec![TransactionResult::Check(Box::new((**check).clone()))]),
                None => Err(format!("check {:?} on node {:?} doesn't exist", check_id(&it.check), it.node.as_str())),
            },
            TransactionOperation::SessionDelete(_) => Err("not a read-only operation".into()),
        }
    }

    fn look_at_key(&self, it: &KvOperation) -> Result<Vec<TransactionResult>, What> {
        use TransactionKvVerb as Verb;
        let key = it.key.as_str();
        let found = self.kv.get(key);
        match it.verb {
            Verb::Get => match found {
                Some(stored) => Ok(vec![TransactionResult::Kv(stored.entry(key))]),
                None => Err(format!("key {key:?} doesn't exist")),
            },
            Verb::GetOrEmpty => {
                let entry = found.map_or_else(|| empty_entry(key), |stored| stored.entry(key));
                Ok(vec![TransactionResult::Kv(entry)])
            }
            Verb::GetTree => {
                Ok(self.kv.under(key).map(|(key, stored)| TransactionResult::Kv(stored.entry(key))).collect())
            }
            Verb::CheckIndex => match found {
                None => Err(format!("failed to check index, key {key:?} doesn't exist")),
                Some(entry) if entry.modify_index != it.index => Err(format!(
                    "failed index check for key {key:?}, current modify index {} != {}",
                    entry.modify_index, it.index
                )),
                Some(stored) => Ok(vec![TransactionResult::Kv(stored.without_value(key))]),
            },
            Verb::CheckSession => match found {
                None => Err(format!("failed to check session, key {key:?} doesn't exist")),
                Some(stored) if stored.holder() != it.session => Err(format!(
                    "failed session check for key {key:?}, current session {:?} != {:?}",
                    stored.holder(),
                    it.session
                )),
                Some(stored) => Ok(vec![TransactionResult::Kv(stored.without_value(key))]),
            },
            Verb::CheckNotExists => match found {
                Some(_) => Err(format!("key {key:?} exists")),
                None => Ok(Vec::new()),
            },
            _ => Err("not a read-only operation".into()),
        }
    }

    /// Applies one operation to a draft. After an error the draft must be discarded, though later operations may still
    /// be tried on it.
    fn operate(
        &mut self,
        commit: &mut Commit,
        operation: &TransactionOperation,
    ) -> Result<Vec<TransactionResult>, What> {
        if operation.is_read() {
            return self.look(operation);
        }
        match operation {
            TransactionOperation::Kv(it) => self.operate_on_key(commit, it),
            TransactionOperation::Node(it) => self.operate_on_node(commit, it),
            TransactionOperation::Service(it) => self.operate_on_service(commit, it),
            TransactionOperation::Check(it) => self.operate_on_check(commit, it),
            TransactionOperation::SessionDelete(id) => {
                self.end_session(commit, id);
                Ok(Vec::new())
            }
        }
    }

    fn operate_on_key(&mut self, commit: &mut Commit, it: &KvOperation) -> Result<Vec<TransactionResult>, What> {
        use TransactionKvVerb as Verb;
        let key = it.key.as_str();
        if key.is_empty() && it.verb != Verb::DeleteTree {
            return Err("Missing key name".into());
        }
        let content = Content { key, value: &it.value, flags: it.flags };
        let (kv, indexes) = (&mut self.kv, &mut self.indexes);
        match it.verb {
            Verb::Set => kv.set(commit, indexes, content),
            Verb::Cas if !kv.set_if(commit, indexes, content, it.index) => {
                return Err(format!("failed to set key {key:?}, index is stale"));
            }
            Verb::Lock => {
                let holders = Holders { sessions: &self.sessions, delays: &self.lock_delays };
                match kv.lock(commit, indexes, holders, content, &it.session).map_err(|denial| denial.text)? {
                    Locking::Taken => {}
                    Locking::HeldByOther => return Err(format!("failed to lock key {key:?}, lock is already held")),
                    Locking::Delayed => return Err(format!("failed to lock key {key:?} due to lock delay")),
                }
            }
            Verb::Unlock if !kv.unlock(commit, indexes, content, &it.session).map_err(|denial| denial.text)? => {
                return Err(format!("failed to unlock key {key:?}, lock isn't held, or is held by another session"));
            }
            Verb::Delete => kv.remove(commit, indexes, key),
            Verb::DeleteTree => kv.remove_under(commit, indexes, key),
            Verb::DeleteCas if !kv.remove_if(commit, indexes, key, it.index) => {
                return Err(format!("failed to delete key {key:?}, index is stale"));
            }
            _ => {}
        }
        Ok(self
            .kv
            .get(key)
            .filter(|_| it.verb != Verb::DeleteTree)
            .map(|stored| TransactionResult::Kv(stored.without_value(key)))
            .into_iter()
            .collect())
    }

    /// Looks up a node by its ID if it has one, otherwise by name.
    fn stored_node(&self, node: &Node) -> Option<Node> {
        let found = if node.id.is_empty() { self.nodes.get(&node_key(&node.name)) } else { self.nodes.by_id(&node.id) };
        found.map(|node| (**node).clone())
    }

    fn operate_on_node(&mut self, commit: &mut Commit, it: &NodeOperation) -> Result<Vec<TransactionResult>, What> {
        let key = node_key(&it.node.name);
        let name = it.node.name.as_str();
        let stored = self.nodes.get(&key).map(|node| node.modify_index);
        match it.verb {
            RowVerb::Cas if stored.unwrap_or_default() != it.node.modify_index => {
                return Err(format!("failed to set node {name:?}, index is stale"));
            }
            RowVerb::DeleteCas if stored != Some(it.node.modify_index) => {
                return Err(format!("failed to delete node {name:?}, index is stale"));
            }
            RowVerb::Get => {}
            RowVerb::Set | RowVerb::Cas => {
                self.register(commit, &registration_of_node(&it.node)).map_err(|denial| denial.text)?;
            }
            RowVerb::Delete | RowVerb::DeleteCas => {
                self.deregister(commit, &deregistration(&it.node.name, None, None)).map_err(|denial| denial.text)?;
            }
        }
        Ok(self.nodes.get(&key).map(|node| TransactionResult::Node((**node).clone())).into_iter().collect())
    }

    fn operate_on_service(
        &mut self,
        commit: &mut Commit,
        it: &ServiceOperation,
    ) -> Result<Vec<TransactionResult>, What> {
        let (node, id) = (node_key(&it.node), it.service.id_text());
        let stored = self.services.get(&node, id).map(|service| service.modify_index);
        let stale =
            |what: &str| format!("failed to {what} service {id:?} on node {:?}, index is stale", it.node.as_str());
        match it.verb {
            RowVerb::Cas if stored.unwrap_or_default() != it.service.modify_index => return Err(stale("set")),
            RowVerb::DeleteCas if stored != Some(it.service.modify_index) => return Err(stale("delete")),
            RowVerb::Get => {}
            RowVerb::Set | RowVerb::Cas => {
                self.require_node(&it.node)?;
                self.register(commit, &registration_of_service(it)).map_err(|denial| denial.text)?;
            }
            RowVerb::Delete | RowVerb::DeleteCas => {
                let id = id.parse().map_err(|error| format!("{error}"))?;
                self.deregister(commit, &deregistration(&it.node, Some(id), None)).map_err(|denial| denial.text)?;
            }
        }
        let stored = self.services.get(&node, id);
        Ok(stored.map(|service| TransactionResult::Service(Box::new((**service).clone()))).into_iter().collect())
    }

    fn operate_on_check(&mut self, commit: &mut Commit, it: &CheckOperation) -> Result<Vec<TransactionResult>, What> {
        let (node, id) = (node_key(&it.node), check_id(&it.check));
        let stored = self.checks.get(&node, id).map(|check| check.modify_index);
        let stale =
            |what: &str| format!("failed to {what} check {id:?} on node {:?}, index is stale", it.node.as_str());
        match it.verb {
            RowVerb::Cas if stored.unwrap_or_default() != it.check.modify_index => return Err(stale("set")),
            RowVerb::DeleteCas if stored != Some(it.check.modify_index) => return Err(stale("delete")),
            RowVerb::Get => {}
            RowVerb::Set | RowVerb::Cas => {
                self.require_node(&it.node)?;
                self.register(commit, &registration_of_check(it)).map_err(|denial| denial.text)?;
            }
            RowVerb::Delete | RowVerb::DeleteCas => {
                let what = deregistration(&it.node, None, it.check.check_id.clone());
                if what.check_id.is_none() {
                    return Err("Missing check ID".into());
                }
                self.deregister(commit, &what).map_err(|denial| denial.text)?;
            }
        }
        let stored = self.checks.get(&node, id);
        Ok(stored.map(|check| TransactionResult::Check(Box::new((**check).clone()))).into_iter().collect())
    }

    fn require_node(&self, name: &NodeName) -> Result<(), What> {
        match self.nodes.get(&node_key(name)) {
            Some(_) => Ok(()),
            None => Err("Missing node registration".into()),
        }
    }
}

/// The result of authorizing a transaction.
#[derive(Default)]
pub(crate) struct TransactionGrants {
    pub(crate) granted: Vec<Requirement>,
    pub(crate) denied: Vec<TransactionError>,
}

/// Removes the KV results that the caller may not read.
pub(crate) fn filter_results(rules: &Rules, outcome: &mut TransactionOutcome) {
    outcome.results.retain(|result| match result {
        TransactionResult::Kv(entry) => rules.allows(&Requirement::read(Resource::Key, entry.key.as_str())),
        _ => true,
    });
}

fn empty_entry(key: &str) -> KvEntry {
    KvEntry {
        lock_index: 0,
        key: key.into(),
        flags: 0,
        value: Vec::new(),
        session: None,
        create_index: Index(0),
        modify_index: Index(0),
    }
}

/// The nodes that a command registers, alone or within a transaction.
pub fn registered_nodes(command: &Command) -> Vec<Cow<'_, Registration>> {
    match command {
        Command::Register(it) => vec![Cow::Borrowed(it)],
        Command::RegisterWithin(it) => vec![Cow::Borrowed(&it.registration)],
        Command::Transaction(it) => {
            let written = it.operations.iter().filter_map(|operation| match operation {
                TransactionOperation::Node(it) if matches!(it.verb, RowVerb::Set | RowVerb::Cas) => Some(&it.node),
                _ => None,
            });
            written.map(|node| Cow::Owned(registration_of_node(node))).collect()
        }
        _ => Vec::new(),
    }
}

fn registration_of_node(node: &Node) -> Registration {
    Registration {
        id: node.id.clone(),
        node: node.name.clone(),
        address: node.address.clone(),
        datacenter: node.datacenter.clone(),
        tagged_addresses: node.tagged_addresses.clone(),
        node_meta: node.meta.clone(),
        skip_node_update: false,
        locality: node.locality.clone(),
        ..registration_on(&node.name)
    }
}

/// A registration on a node that leaves the node as it is.
fn registration_on(node: &NodeName) -> Registration {
    Registration {
        id: String::new(),
        node: node.clone(),
        address: String::new(),
        datacenter: String::new(),
        tagged_addresses: Default::default(),
        node_meta: Default::default(),
        service: None,
        check: None,
        checks: Vec::new(),
        skip_node_update: true,
        locality: None,
    }
}

fn registration_of_service(it: &ServiceOperation) -> Registration {
    Registration { service: Some(it.service.clone()), ..registration_on(&it.node) }
}

fn registration_of_check(it: &CheckOperation) -> Registration {
    Registration { check: Some(it.check.clone()), ..registration_on(&it.node) }
}

fn deregistration(node: &NodeName, service_id: Option<ServiceId>, check_id: Option<CheckId>) -> Deregistration {
    Deregistration { node: node.clone(), service_id, check_id, authorized_service: None }
}
