//! The state store and command dispatch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lictor_types::acl::{AuthMethod, BindingRule, Policy, Role};
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::ca::CaRecord;
use lictor_types::command::{ClusterIdentity, Effect};
use lictor_types::issuer::Issuer;
use lictor_types::session::TTL_MIN;
use lictor_types::token::JoinToken;
use lictor_types::{ApiError, Command, Envelope, Index, Outcome, RequestId, Timestamp, Token};

use crate::changes::{Changes, Commit};
use crate::dedup::Replies;
use crate::history::History;
use crate::indexes::Indexes;
use crate::restore::Staged;
use crate::tables::acl::AclTable;
use crate::tables::checks::Checks;
use crate::tables::cluster::Cluster;
use crate::tables::config_entries::ConfigEntries;
use crate::tables::coordinates::Coordinates;
use crate::tables::intentions::Intentions;
use crate::tables::kv::{Holders, Kv};
use crate::tables::lock_delays::LockDelays;
use crate::tables::nodes::Nodes;
use crate::tables::peerings::Peerings;
use crate::tables::prepared_queries::PreparedQueries;
use crate::tables::services::Services;
use crate::tables::sessions::Sessions;
use crate::tables::tokens::Tokens;
use crate::tables::virtual_addresses::VirtualAddresses;

/// The replicated state. A clone is cheap and is a consistent snapshot.
#[derive(Clone)]
pub struct Store {
    pub(crate) index: Index,
    pub(crate) leader_time: Timestamp,
    pub(crate) indexes: Indexes,
    pub(crate) nodes: Nodes,
    pub(crate) services: Services,
    pub(crate) checks: Checks,
    pub(crate) kv: Kv,
    pub(crate) sessions: Sessions,
    pub(crate) lock_delays: LockDelays,
    pub(crate) intentions: Intentions,
    pub(crate) tokens: Tokens,
    pub(crate) policies: AclTable<Policy>,
    pub(crate) roles: AclTable<Role>,
    pub(crate) auth_methods: AclTable<AuthMethod>,
    pub(crate) binding_rules: AclTable<BindingRule>,
    pub(crate) cluster: Cluster,
    pub(crate) coordinates: Coordinates,
    pub(crate) prepared_queries: PreparedQueries,
    pub(crate) config_entries: ConfigEntries,
    pub(crate) virtual_addresses: VirtualAddresses,
    pub(crate) peerings: Peerings,
    pub(crate) history: History,
    pub(crate) replies: Replies,
    /// The latest extended writes, oldest first, and whether each took effect.
    pub(crate) extended_replies: Arc<VecDeque<(RequestId, bool)>>,
    /// The index of the last restore. No query returns a lower one.
    pub(crate) floor: Index,
    /// A snapshot that is being restored.
    pub(crate) staged: Option<Arc<Staged>>,
}

/// The result of applying a command.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The outcome returned to the client.
    pub outcome: Outcome,
    /// The keys whose watches must be woken.
    pub changes: Changes,
}

/// The index of the empty state, and the lowest that a query returns. The first command must get a higher one, or
/// queries blocking on this index would miss it.
pub(crate) const INITIAL_INDEX: Index = Index(1);

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// The state before the first command.
    pub fn new() -> Self {
        Self {
            index: INITIAL_INDEX,
            leader_time: Timestamp::default(),
            indexes: Indexes::default(),
            nodes: Nodes::default(),
            services: Services::default(),
            checks: Checks::default(),
            kv: Kv::default(),
            sessions: Sessions::default(),
            lock_delays: LockDelays::default(),
            intentions: Intentions::default(),
            tokens: Tokens::default(),
            policies: AclTable::default(),
            roles: AclTable::default(),
            auth_methods: AclTable::default(),
            binding_rules: AclTable::default(),
            cluster: Cluster::default(),
            coordinates: Coordinates::default(),
            prepared_queries: PreparedQueries::default(),
            config_entries: ConfigEntries::default(),
            virtual_addresses: VirtualAddresses::default(),
            peerings: Peerings::default(),
            history: History::default(),
            extended_replies: Arc::default(),
            replies: Replies::default(),
            floor: Index::default(),
            staged: None,
        }
    }

    /// The index of the last operator-initiated restore, or 0.
    pub fn restored_at(&self) -> Index {
        self.floor
    }

    /// The index of the last command; of the empty state before there is one.
    pub fn index(&self) -> Index {
        self.index
    }

    /// The leader time of the last command. A repeated request advances it without taking an index, so two states are
    /// equal only if both this and the index match.
    pub fn leader_time(&self) -> Timestamp {
        self.leader_time
    }

    /// Whether a reaped tombstone counts only for its own prefixes.
    #[doc(hidden)]
    pub fn has_reaped_prefixes(&self) -> bool {
        self.kv.reaped_prefixes.is_some()
    }

    /// Turns that on. All servers must do so at the same log entry.
    #[doc(hidden)]
    pub fn begin_reaped_prefixes(&mut self) {
        self.kv.begin_reaped_prefixes();
    }

    /// Applies one committed command. The same commands produce the same state and outcomes on every server.
    ///
    /// A rejection is an ordinary outcome. A repeated request ID gets its original outcome and changes no rows.
    pub fn apply(&mut self, envelope: &Envelope) -> Applied {
        // Commands can be reordered before they reach the log, but state time must be monotonic.
        self.leader_time = self.leader_time.max(envelope.leader_time);

        if let Some(outcome) = self.replies.get(&envelope.request_id) {
            return Applied { outcome, changes: Changes::default() };
        }

        // Expiry is part of applying, so that every server removes the same rows at the same index.
        self.kv.reap(self.leader_time);
        self.lock_delays.reap(self.leader_time);
        self.tokens.reap(envelope.wall_time());
        self.reap_staged();
        self.history.expire(self.leader_time);

        self.index = self.index.next();
        let mut commit = Commit::new(self.index, self.leader_time, envelope.wall_time());
        let effect = self.dispatch(&mut commit, &envelope.command).unwrap_or_else(Effect::Refused);

        let outcome = Outcome { index: commit.at, effect };
        self.replies.insert(envelope.request_id, commit.now, &outcome);
        Applied { outcome, changes: commit.changes }
    }

    /// Dispatches a command. Each validates before its first mutation, so a rejected command changes nothing.
    pub(crate) fn dispatch(&mut self, commit: &mut Commit, command: &Command) -> Result<Effect, ApiError> {
        let indexes = &mut self.indexes;
        match command {
            Command::Register(registration) => self.register(commit, registration),
            Command::RegisterWithin(registration) => self.register_within(commit, registration),
            Command::Deregister(deregistration) => self.deregister(commit, deregistration),
            Command::Kv(operation) => {
                let holders = Holders { sessions: &self.sessions, delays: &self.lock_delays };
                self.kv.apply(commit, indexes, holders, operation)
            }
            Command::SessionCreate(session) => self.create_session(commit, session, TTL_MIN),
            Command::SessionCreateWithin(bounded) => {
                self.create_session(commit, &bounded.session, Duration::from_nanos(bounded.ttl_min_nanos))
            }
            Command::SessionDestroy(destroy) => self.destroy_session(commit, destroy),
            Command::SessionsExpire(ids) => Ok(self.expire_sessions(commit, ids)),
            Command::Transaction(transaction) => self.transact(commit, transaction),
            Command::IntentionsSet(set) => self.intentions.set_entry(commit, indexes, &self.config_entries, set),
            Command::IntentionsDelete(delete) => Ok(self.intentions.delete_entry(commit, indexes, delete)),
            Command::IntentionUpsert(upsert) => self.intentions.upsert(commit, indexes, &self.config_entries, upsert),
            Command::IntentionDelete(delete) => Ok(self.intentions.delete(commit, indexes, delete)),
            Command::TokenSet(token) => self.tokens.set(commit, token),
            Command::AclSet(set) => self.set_acl(commit, set),
            Command::AclDelete(delete) => self.delete_acl(commit, delete),
            Command::AclBootstrap(bootstrap) => self.bootstrap_acl(commit, bootstrap),
            Command::TokenDelete(accessor_id) => self.tokens.delete(accessor_id),
            Command::JoinTokenSet(token) => Ok(self.tokens.set_join_token(token.clone())),
            Command::JoinTokenUse(lookup) => self.tokens.use_join_token(lookup),
            Command::ClusterInitialize(identity) => Ok(self.cluster.initialize(identity)),
            Command::AuthorityInitialize(ca) => Ok(self.cluster.initialize_ca(commit, indexes, ca)),
            Command::ServiceClaim(claim) => {
                self.touch_namespace(commit, &claim.service);
                self.cluster.claim(claim)
            }
            Command::ServiceRelease(claim) => {
                self.touch_namespace(commit, &claim.service);
                Ok(self.cluster.release(claim))
            }
            Command::CoordinatesSet(rows) => Ok(self.set_coordinates(commit, rows)),
            Command::ServerRemoved(id) => Ok(self.cluster.remember_removed(id)),
            Command::NodeLogin(login) => self.node_login(commit, login),
            Command::AuthorityConfigure(settings) => self.cluster.configure_ca(commit, indexes, settings),
            Command::AuthorityReplace(replacement) => Ok(self.cluster.replace_ca(commit, indexes, replacement)),
            Command::LoginRenew(renewal) => self.login_renew(commit, renewal),
            Command::RestorePart(part) => self.restore_part(commit, part),
            Command::RestoreCommit(restore) => self.restore_commit(commit, restore),
            Command::RestoreAbort(id) => Ok(self.restore_abort(id)),
            Command::AutopilotSet(set) => Ok(self.cluster.set_autopilot(commit, indexes, set)),
            Command::PreparedQuerySet(set) => self.set_prepared_query(commit, set),
            Command::PreparedQueryDelete(delete) => self.prepared_queries.delete(commit, indexes, delete),
            Command::ConfigEntrySet(set) => self.set_config_entry(commit, set),
            Command::ConfigEntryDelete(delete) => self.delete_config_entry(commit, delete),
            Command::VirtualAddressesSet(set) => self.set_virtual_addresses(commit, set),
            Command::StateCompare => Ok(Effect::Applied),
        }
    }

    /// The cluster identity. `None` until the first leader sets it.
    pub fn cluster(&self) -> Option<&ClusterIdentity> {
        self.cluster.identity.as_deref()
    }

    /// The mesh CA with its sealed keys, for signing. `None` until the first leader creates it.
    pub fn authority(&self) -> Option<&CaRecord> {
        self.cluster.authority.as_deref()
    }

    /// The outside issuer of the mesh CA.
    #[doc(hidden)]
    pub fn issuer(&self) -> Option<&Issuer> {
        self.cluster.issuer.as_deref()
    }

    /// The index of the issuer's last change, or 0 if there has never been one.
    #[doc(hidden)]
    pub fn issuer_index(&self) -> Index {
        self.cluster.issuer_index
    }

    /// The CA's `Config` as a user has written it, in JSON and without secrets. `None` if the settings show the same.
    #[doc(hidden)]
    pub fn written_ca_config(&self) -> Option<&str> {
        self.cluster.written_ca_config.as_deref()
    }

    /// The autopilot configuration. `None` until the first leader sets it.
    pub fn autopilot(&self) -> Option<&AutopilotConfig> {
        self.cluster.autopilot.as_deref()
    }

    /// Whether the server with this raft ID was permanently removed.
    pub fn is_removed_server(&self, id: &str) -> bool {
        self.cluster.removed_servers.contains(id)
    }

    /// The token whose secret has this HMAC. It may have expired since the last command.
    pub fn token(&self, lookup: &[u8; 32]) -> Option<&Token> {
        self.tokens.by_lookup(lookup).map(|token| &**token)
    }

    /// The join token whose secret has this HMAC. It may have expired since the last command.
    pub fn join_token(&self, lookup: &[u8; 32]) -> Option<&JoinToken> {
        self.tokens.join_token(lookup).map(|token| &**token)
    }

    /// Each claimed service name, in lower case, with its Kubernetes namespace.
    pub fn service_claims(&self) -> impl Iterator<Item = (&str, &str)> {
        self.cluster.claims.iter().map(|(service, namespace)| (&**service, &**namespace))
    }

    /// The Kubernetes namespace that has claimed this service name, in any case.
    pub fn service_owner(&self, service: &str) -> Option<&str> {
        self.cluster.claims.get(&*service.to_ascii_lowercase()).map(|namespace| &**namespace)
    }

    /// All join tokens. Some may have expired since the last command.
    pub fn join_tokens(&self) -> impl Iterator<Item = &JoinToken> {
        self.tokens.join_tokens()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_types::command::{KvCommand, KvVerb};

    use super::*;
    use crate::tables::kv::TOMBSTONE_AGE_MAX;

    fn put(id: u64, time: u64, key: &str, value: &str) -> Envelope {
        let mut request_id = [0; 16];
        request_id[..8].copy_from_slice(&id.to_be_bytes());
        let command = KvCommand { verb: KvVerb::Set, key: key.into(), value: value.as_bytes().to_vec(), flags: 0 };
        Envelope { request_id, leader_time: Timestamp(time), command: Command::Kv(command), ahead: None }
    }

    #[test]
    fn repeated_request_gets_original_outcome_and_no_index() {
        let mut store = Store::new();
        let first = store.apply(&put(1, 0, "a", "1")).outcome;
        store.apply(&put(2, 0, "a", "2"));
        let again = store.apply(&put(1, 0, "a", "1"));
        assert_eq!(again.outcome, first);
        assert!(again.changes.is_empty());
        assert_eq!(store.index(), Index(3));
        assert_eq!(store.kv.get("a").unwrap().entry("a").value, b"2");
    }

    #[test]
    fn prefix_index_survives_tombstone_reaping() {
        let mut store = Store::new();
        store.apply(&put(1, 0, "a/1", "x"));
        store.apply(&put(2, 0, "a/2", "x"));
        let mut delete = put(3, 0, "a/2", "");
        if let Command::Kv(kv) = &mut delete.command {
            kv.verb = KvVerb::Delete;
        }
        store.apply(&delete);
        assert_eq!(store.kv.index_under("a/", &store.indexes), Index(4));
        let later = Timestamp(0).after(TOMBSTONE_AGE_MAX + Duration::from_millis(1));
        store.apply(&put(4, later.0, "b", "x"));
        assert_eq!(store.kv.tombstones().len(), 0);
        assert_eq!(store.kv.index_under("a/", &store.indexes), Index(4));
    }

    #[test]
    fn leader_time_is_monotonic() {
        let mut store = Store::new();
        store.apply(&put(1, 1000, "a", "1"));
        store.apply(&put(2, 10, "b", "1"));
        assert_eq!(store.leader_time, Timestamp(1000));
    }
}
