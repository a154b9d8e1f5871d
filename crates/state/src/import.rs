//! Imports rows from another system with their original indexes, so that a client's check-and-set cannot match a
//! different version of a key by accident.
//!
//! Invariants
//! - A row is imported through the command that would create it, so it passes the same validation as a user's write.

use lictor_types::acl::{AclRow, AclSet};
use lictor_types::{ApiError, Command, Index, KvEntry, Timestamp};

use crate::access::{Authorized, LeaderTask};
use crate::authorize::needs_of_command;
use crate::changes::{Commit, Table};
use crate::store::Store;

/// When a row was created and modified in the source system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dates {
    /// The create index.
    pub made: Index,
    /// The modify index.
    pub changed: Index,
    /// The modification time, for rows that record one.
    pub time: Timestamp,
}

impl Store {
    /// The base state for an import. It retains only the cluster's own data and its members' login and join tokens.
    pub fn for_import(&self) -> Self {
        let mut cluster = self.cluster.clone();
        // Left unset so that the commit preserves the current mesh CA.
        cluster.authority = None;
        let mut left = Self { index: self.index, leader_time: self.leader_time, cluster, ..Self::new() };
        for token in self.tokens.rows().filter(|it| it.login_node.is_some()) {
            left.tokens.restore(token.clone());
        }
        for token in self.tokens.join_tokens() {
            left.tokens.set_join_token(token.clone());
        }
        left
    }

    /// Advances the index to the source's last index. No imported row is newer, and blocking queries resume from it.
    pub fn import_index(&mut self, last: Index) {
        self.index = self.index.max(last);
    }

    /// Imports a key without its lock.
    pub fn import_key(&mut self, entry: KvEntry) {
        let modify_index = entry.modify_index.min(self.index);
        self.kv.restore_entry(KvEntry { session: None, modify_index, ..entry });
    }

    /// Records that ACLs were bootstrapped at this index.
    pub fn import_bootstrap(&mut self, at: Index) {
        self.indexes.tables.insert(Table::Bootstrap, at.min(self.index));
    }

    /// Imports the row that `command` creates.
    ///
    /// # Errors
    /// The row is invalid. The state is unchanged.
    pub fn import(&mut self, command: &mut Command, dates: Dates) -> Result<(), ApiError> {
        if let Command::AclSet(set) = command {
            self.drop_dangling_links(set);
        }
        needs_of_command(self, Authorized::system(LeaderTask::Restore, ()).rules(), command)?;
        let changed = dates.changed.min(self.index);
        let mut commit = Commit { made: dates.made, ..Commit::new(changed, self.leader_time, dates.time) };
        self.dispatch(&mut commit, command)?;
        Ok(())
    }

    /// Drops links to deleted roles and policies. Consul retains them, but they grant nothing.
    fn drop_dangling_links(&self, set: &mut AclSet) {
        let policies = match &mut set.row {
            AclRow::Role(role) => &mut role.policies,
            AclRow::Token(token) => {
                token.roles.retain(|link| self.roles.get(&link.id).is_some());
                &mut token.policies
            }
            _ => return,
        };
        policies.retain(|link| self.policy(&link.id).is_some());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lictor_types::acl::{Link, Policy};
    use lictor_types::archive::{RestoreCommit, RestorePart};
    use lictor_types::command::{ClusterIdentity, Effect, ServiceClaim};
    use lictor_types::{CaRecord, Envelope, Token};
    use serde_json::json;

    use super::*;
    use crate::tables::Key;

    const ID: &str = "11111111-1111-4111-8111-111111111111";

    fn import(store: &mut Store, mut command: Command, made: u64, changed: u64) -> Result<(), ApiError> {
        store.import(&mut command, Dates { made: Index(made), changed: Index(changed), time: Timestamp(7000) })
    }

    fn register(registration: serde_json::Value) -> Command {
        Command::Register(serde_json::from_value(registration).unwrap())
    }

    fn token(accessor_id: &str, lookup: u8, policies: Vec<Link>) -> Token {
        Token { accessor_id: accessor_id.into(), lookup: [lookup; 32], policies, ..Token::default() }
    }

    fn access(row: AclRow) -> Command {
        Command::AclSet(Box::new(AclSet { row, create: true, lifetime_nanos: None }))
    }

    #[test]
    fn import_preserves_indexes_and_drops_dangling_links() {
        let mut store = Store::new();
        store.import_index(Index(9));
        import(&mut store, register(json!({"Node": "n1", "Address": "10.0.0.1"})), 5, 10).unwrap();
        let service = json!({"Node": "n1", "SkipNodeUpdate": true, "Service": {"Service": "web"}});
        import(&mut store, register(service), 6, 7).unwrap();
        let policy = Policy { id: ID.into(), name: "p".into(), ..Policy::default() };
        import(&mut store, access(AclRow::Policy(Box::new(policy))), 2, 3).unwrap();
        let links = vec![Link::to(ID), Link::to("22222222-2222-4222-8222-222222222222")];
        import(&mut store, access(AclRow::Token(Box::new(token("t", 1, links)))), 3, 4).unwrap();

        let node = store.nodes.get("n1").unwrap();
        assert_eq!((node.create_index, node.modify_index), (Index(5), Index(9)), "no row is newer than the state");
        let service = store.services.get(&Key::from("n1"), "web").unwrap();
        assert_eq!((service.create_index, service.modify_index), (Index(6), Index(7)));
        let token = store.token_of("t").unwrap();
        assert_eq!((token.create_index, token.modify_index, token.create_time), (Index(3), Index(4), Timestamp(7000)));
        assert_eq!(token.policies, [Link::to(ID)]);
        assert_eq!(store.index(), Index(9));
    }

    #[test]
    fn import_rejects_invalid_rows() {
        let mut store = Store::new();
        let check = json!({"Node": "n1", "Address": "a", "Check": {"Name": "c", "ServiceID": "absent"}});
        let refused = import(&mut store, register(check), 1, 2).unwrap_err();
        assert!(refused.text.contains("Unknown service ID 'absent'"), "{refused}");
        let nameless = Policy { id: ID.into(), ..Policy::default() };
        assert!(import(&mut store, access(AclRow::Policy(Box::new(nameless))), 1, 2).is_err());
        assert_eq!(store.snapshot(), Store::new().snapshot());
    }

    #[test]
    fn import_retains_member_tokens_and_drops_user_data() {
        let mut store = Store::new();
        let mut number = 0;
        let mut apply = |command| {
            number += 1;
            store.apply(&Envelope { request_id: [number; 16], leader_time: Timestamp(5), command, ahead: None });
        };
        apply(Command::ClusterInitialize(ClusterIdentity { cluster_id: "c".into(), seal_key_id: "k".into() }));
        apply(Command::ServiceClaim(ServiceClaim { service: "web".into(), namespace: "apps".into() }));
        apply(Command::TokenSet(Box::new(Token { login_node: Some("n1".into()), ..token("member", 1, Vec::new()) })));
        apply(Command::TokenSet(Box::new(token("person", 2, Vec::new()))));
        let left = store.for_import();
        assert!(left.token_of("member").is_some() && left.token_of("person").is_none());
        assert_eq!(left.cluster(), store.cluster());
        assert_eq!(left.cluster.claims, store.cluster.claims);
        assert_eq!(left.index(), store.index());
    }

    /// The CA may be renewed during the import, and new leaf certificates must not lose their issuer.
    #[test]
    fn import_preserves_mesh_ca() {
        let ca = |id: &str| {
            let root = json!({"ID": id, "Name": id, "SerialNumber": 1, "SigningKeyID": id, "NotBefore": "", "NotAfter": "",
                "RootCert": "", "IntermediateCerts": null, "Active": true, "PrivateKeyType": "ec", "PrivateKeyBits": 256,
                "CreateIndex": 1, "ModifyIndex": 1});
            Some(Arc::new(CaRecord {
                trust_domain: "c.consul".into(),
                root: serde_json::from_value(root).unwrap(),
                intermediate_pem: String::new(),
                sealed_root_key: Vec::new(),
                sealed_intermediate_key: Vec::new(),
                settings: None,
                retired: None,
            }))
        };
        let mut store = Store::new();
        store.cluster.authority = ca("before");
        let bytes = store.for_import().snapshot();
        store.cluster.authority = ca("renewed");
        let id = [1; 16];
        let part = Command::RestorePart(RestorePart { id, sequence: 0, bytes, continues: false });
        for (number, command) in [part, Command::RestoreCommit(RestoreCommit { id, parts: 1 })].into_iter().enumerate()
        {
            let request_id = [number as u8; 16];
            let envelope = Envelope { request_id, leader_time: Timestamp(5), command, ahead: None };
            assert_eq!(store.apply(&envelope).outcome.effect, Effect::Applied);
        }
        assert_eq!(store.authority().unwrap().root.id, "renewed");
    }
}
