//! Replication from the primary datacenter: policies, roles, global tokens, config entries, intentions and the mesh
//! roots.
//!
//! ```text
//!  local write ──> local leader ──write──> primary datacenter
//!                       ^                          │
//!                       └── replicates, responds ──┘ <── also for writes made in the primary
//! ```
//!
//! Invariants
//! - A table is replicated only if it is fully visible: a row is never deleted because ACLs hid it in the primary.
//! - Replication rounds are serialized, so an older copy never overwrites a newer one.
//! - Replicated data stays in effect while the primary datacenter is unreachable.
//! - Nothing is replicated from a primary whose trust domain has changed, until a user confirms the new one.

mod catch_up;
mod trust_domain;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use lictor_agent_core::tokens::AgentTokens;
use lictor_peering::PeeredIntentions;
use lictor_rpc::Datacenter;
use lictor_rpc::extension::{ExtendedCommand, ExtendedResponse};
use lictor_rpc::forward::Forwarder;
use lictor_runtime::Backoff;
use lictor_runtime::transport::Boxed;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::acl::{AclDelete, AclKind, AclQuery, AclRow, AclSet, AclWhich, Link, Policy, Role};
use lictor_types::command::{Effect, IntentionsDelete, IntentionsSet};
use lictor_types::config_entry::{ConfigEntryDelete, ConfigEntryKey, ConfigEntrySet};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Replication as ReplicationStatus, RequestBody, WriteRequest};
use lictor_types::token::{ANONYMOUS_ACCESSOR, HIDDEN_SECRET};
use lictor_types::{
    Answer, ApiError, Block, Command, ConfigEntry, ConfigKind, Consistency, Credential, Index, Outcome, Query,
    QueryOptions, Timestamp, Token,
};
use parking_lot::Mutex;

use self::catch_up::CatchUp;
use crate::acl::{RESERVED, seal_secret};
use crate::datacenter::{ServerDatacenter, written};
use crate::leader::ca;
use crate::peering::IntentionReplication;

/// The minimum interval between rounds, for data that changes constantly or an unreachable primary.
const ROUND_DELAY: Duration = Duration::from_secs(1);
/// The blocking query's timeout, after which everything is compared again.
const WAIT: Duration = Duration::from_secs(300);
/// The timeout after a failed round. The local state store may reject the data until something changes.
const RETRY: Backoff = Backoff { shortest: ROUND_DELAY, longest: Duration::from_secs(30) };
/// Rows that are written at once.
const WRITES_AT_ONCE: usize = 32;

/// This server's replication state.
#[derive(Default)]
pub(crate) struct Replication {
    /// The source of the replication token; unset until the agent has started.
    tokens: OnceLock<Arc<AgentTokens>>,
    /// Serializes replication rounds.
    round: tokio::sync::Mutex<()>,
    status: Mutex<ReplicationStatus>,
    catch_up: Mutex<CatchUp>,
    /// Why the primary is refused, if it was at the last contact.
    refusal: Mutex<Option<ApiError>>,
}

/// A unit of replication, in dependency order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Access,
    Config(ConfigKind),
    Intentions,
    /// The mesh roots. The signing keys under them are generated locally.
    Roots,
}

/// The parts that are validated against each other, in dependency order: protocols, routing, then intentions.
const LINKED: [Part; 8] = [
    Part::Config(ConfigKind::Mesh),
    Part::Config(ConfigKind::ProxyDefaults),
    Part::Config(ConfigKind::ServiceDefaults),
    Part::Config(ConfigKind::ServiceResolver),
    Part::Config(ConfigKind::ServiceSplitter),
    Part::Config(ConfigKind::ServiceRouter),
    Part::Config(ConfigKind::IngressGateway),
    Part::Intentions,
];

impl Part {
    fn all() -> impl Iterator<Item = Self> {
        [Self::Access, Self::Roots].into_iter().chain(ConfigKind::ALL.map(Self::Config)).chain([Self::Intentions])
    }

    /// The queries that fetch this part. The first one's index grows with every change to it.
    fn queries(self) -> Vec<Query> {
        let access = |kind| Query::Acl(AclQuery { kind, which: AclWhich::All });
        match self {
            Self::Access => [AclKind::Policy, AclKind::Role, AclKind::Token].map(access).into(),
            Self::Config(kind) => vec![Query::ConfigEntries(kind)],
            Self::Intentions => vec![Query::ServiceIntentionsList],
            Self::Roots => vec![Query::CaRoots],
        }
    }
}

/// A row without its datacenter-specific fields.
#[derive(Clone, Debug, PartialEq)]
enum Row {
    Access(AclRow),
    Config(ConfigEntry),
    Intentions(PeeredIntentions),
}

/// Indexes rows by key. Names are lowercased, so an entry whose case changed is replaced instead of deleted first.
fn rows(answer: Answer) -> Result<BTreeMap<String, Row>, ApiError> {
    let none = Index(0);
    Ok(match answer {
        Answer::Acl(rows) => rows.into_iter().filter_map(common).collect(),
        Answer::ConfigEntries(entries) => {
            let common = entries.into_iter().map(|it| ConfigEntry { create_index: none, modify_index: none, ..it });
            common.map(|entry| (entry.name.to_ascii_lowercase(), Row::Config(entry))).collect()
        }
        Answer::ServiceIntentionsList(entries) => {
            entries.into_iter().map(|entry| intentions_row(entry.into())).collect()
        }
        _ => return Err(ApiError::failed("unexpected response from the primary datacenter")),
    })
}

fn intentions_row(mut intentions: PeeredIntentions) -> (String, Row) {
    let entry = &mut intentions.entry;
    entry.create_index = Index(0);
    entry.modify_index = Index(0);
    for source in &mut entry.sources {
        source.created_at = Timestamp(0);
        source.updated_at = Timestamp(0);
    }
    (entry.name.to_ascii_lowercase(), Row::Intentions(intentions))
}

/// Normalizes an ACL row; `None` if it is not replicated.
fn common(row: AclRow) -> Option<(String, Row)> {
    let by_id = |links: Vec<Link>| links.into_iter().map(|link| Link::to(link.id)).collect();
    let (create_index, modify_index) = (Index(0), Index(0));
    let (id, row) = match row {
        AclRow::Policy(it) if !it.id.starts_with(RESERVED) => {
            (it.id.clone(), AclRow::Policy(Box::new(Policy { create_index, modify_index, ..*it })))
        }
        AclRow::Role(it) => {
            let policies = by_id(it.policies);
            (it.id.clone(), AclRow::Role(Box::new(Role { policies, create_index, modify_index, ..*it })))
        }
        AclRow::Token(it) if is_common(&it) => {
            let (policies, roles) = (by_id(it.policies), by_id(it.roles));
            // Every datacenter creates its own anonymous token.
            let create_time = if it.accessor_id == ANONYMOUS_ACCESSOR { Timestamp(0) } else { it.create_time };
            let token = Token { policies, roles, create_time, create_index, modify_index, ..*it };
            (token.accessor_id.clone(), AclRow::Token(Box::new(token)))
        }
        _ => return None,
    };
    Some((id, Row::Access(row)))
}

/// A row's name, if names are unique in its table.
fn name_of(row: &Row) -> Option<&str> {
    match row {
        Row::Access(AclRow::Policy(it)) => Some(&it.name),
        Row::Access(AclRow::Role(it)) => Some(&it.name),
        _ => None,
    }
}

/// Returns the rows whose name another row needs, renamed to their id. Otherwise two rows that swapped names would
/// conflict forever.
fn without_names_of_others(held: &BTreeMap<String, Row>, desired: &BTreeMap<String, Row>) -> Vec<Row> {
    let owners: BTreeMap<&str, &String> = desired.iter().filter_map(|(id, row)| Some((name_of(row)?, id))).collect();
    let is_of_another = |id: &String, row: &Row| {
        let owner = name_of(row).and_then(|name| owners.get(name));
        owner.is_some_and(|owner| *owner != id)
    };
    let renamed = held.iter().filter(|(id, row)| desired.contains_key(*id) && is_of_another(id, row));
    let renamed = renamed.filter_map(|(id, row)| match row {
        Row::Access(AclRow::Policy(it)) => {
            Some(AclRow::Policy(Box::new(Policy { name: id.clone(), ..Policy::clone(it) })))
        }
        Row::Access(AclRow::Role(it)) => Some(AclRow::Role(Box::new(Role { name: id.clone(), ..Role::clone(it) }))),
        _ => None,
    });
    renamed.map(Row::Access).collect()
}

/// Returns whether a token is global.
fn is_common(token: &Token) -> bool {
    !token.local && token.login_node.is_none()
}

/// The error for a replication token that lacks permissions. It is the same for every part, so it is logged once.
fn blind() -> ApiError {
    ApiError::permission_denied(
        "the token for replication (acl.tokens.replication) may not see everything in the primary datacenter: it \
         needs acl = \"write\", mesh = \"read\" and, for every service, policy = \"read\" with intentions = \"read\"",
    )
}

fn removal(row: Row) -> Command {
    let access = |kind, id| Command::AclDelete(AclDelete { kind, id });
    match row {
        Row::Access(AclRow::Policy(it)) => access(AclKind::Policy, it.id),
        Row::Access(AclRow::Role(it)) => access(AclKind::Role, it.id),
        Row::Access(AclRow::Token(it)) => access(AclKind::Token, it.accessor_id),
        Row::Access(AclRow::AuthMethod(it)) => access(AclKind::AuthMethod, it.name),
        Row::Access(AclRow::BindingRule(it)) => access(AclKind::BindingRule, it.id),
        Row::Config(ConfigEntry { kind, name, .. }) => {
            Command::ConfigEntryDelete(ConfigEntryDelete { key: ConfigEntryKey { kind, name }, cas: None })
        }
        Row::Intentions(it) => Command::IntentionsDelete(IntentionsDelete { name: it.entry.name, cas: None }),
    }
}

/// Replicates from the primary datacenter while this server is the leader.
pub(crate) async fn run(datacenter: &ServerDatacenter) {
    if datacenter.settings.primary.is_some() {
        // Another leader may have replicated since this server's last term.
        *datacenter.replication.refusal.lock() = None;
        join_all(Part::all().map(|part| follow(datacenter, part))).await;
    }
}

async fn follow(datacenter: &ServerDatacenter, part: Part) {
    let (mut seen, mut failures) = (Index(0), 0);
    loop {
        let wait = if failures == 0 { WAIT } else { RETRY.after(failures, &*datacenter.rng) };
        // Reset the index, so that everything is replicated as soon as an unreachable primary returns.
        let before = std::mem::take(&mut seen);
        let copied = async {
            seen = datacenter.changed_at_primary(part, before, wait).await?;
            datacenter.copy(part).await
        };
        match copied.await {
            Ok(()) => failures = 0,
            Err(error) => {
                datacenter.replication.failed(part, &error, datacenter.now());
                // An unreachable primary does not grow the backoff, so the first round after it returns is retried
                // promptly.
                failures = if seen == Index(0) { 0 } else { failures + 1 };
            }
        }
        tokio::time::sleep(ROUND_DELAY).await;
    }
}

impl Replication {
    fn credential(&self) -> Credential {
        self.tokens.get().map(|tokens| tokens.replication()).unwrap_or_default()
    }

    /// Whether the primary's trust domain has changed, and no user has confirmed that.
    pub(crate) fn refuses_primary(&self) -> bool {
        self.refusal.lock().is_some()
    }

    fn failed(&self, part: Part, error: &ApiError, now: Timestamp) {
        // A primary that has lost its state also denies the replication token, which would hide the cause.
        let error = self.refusal.lock().clone().unwrap_or_else(|| error.clone());
        let mut status = self.status.lock();
        if status.last_error <= status.last_success || status.error != error.text {
            tracing::warn!(?part, %error, "replication from the primary datacenter failed; serving previously replicated data");
        }
        (status.last_error, status.error) = (Some(now), error.text.clone());
    }
}

impl ServerDatacenter {
    /// Sets the source of the replication token for requests to the primary datacenter.
    pub fn ask_primary_with(&self, tokens: Arc<AgentTokens>) {
        // A server has one agent, so this is set once.
        let _ = self.replication.tokens.set(tokens);
    }

    fn primary(&self) -> Result<Arc<Forwarder>, ApiError> {
        let primary = self.settings.primary.as_deref().unwrap_or(&self.settings.datacenter);
        self.remote_datacenters.way_to(primary)
    }

    /// The replication source and status. After a restore, it has no success until all policy is replicated again.
    pub(crate) fn replication_status(&self) -> ReplicationStatus {
        let mut status = self.replication.status.lock().clone();
        status.source.clone_from(&self.settings.primary);

        let restored_at = self.published.look(Store::restored_at);
        if !self.replication.catch_up.lock().is_complete(restored_at) {
            status.last_success = None;
        }
        status
    }

    /// In a secondary datacenter, returns the replicated part that `command` changes, if any.
    pub(crate) fn replicated_part(&self, command: &Command) -> Option<Part> {
        self.settings.primary.as_ref()?;
        let held_is_common = |accessor: &str| self.published.look(|store| store.token_of(accessor).map(is_common));
        let part = match command {
            Command::AclSet(set) => match &set.row {
                AclRow::Token(token) if !held_is_common(&token.accessor_id).unwrap_or_else(|| is_common(token)) => {
                    return None;
                }
                AclRow::AuthMethod(_) | AclRow::BindingRule(_) => return None,
                AclRow::Policy(_) | AclRow::Role(_) | AclRow::Token(_) => Part::Access,
            },
            Command::AclDelete(delete) => match delete.kind {
                AclKind::Token if held_is_common(&delete.id) == Some(false) => return None,
                AclKind::AuthMethod | AclKind::BindingRule => return None,
                AclKind::Policy | AclKind::Role | AclKind::Token => Part::Access,
            },
            Command::ConfigEntrySet(it) => Part::Config(it.entry.kind),
            Command::ConfigEntryDelete(it) => Part::Config(it.key.kind),
            Command::IntentionsSet(_)
            | Command::IntentionsDelete(_)
            | Command::IntentionUpsert(_)
            | Command::IntentionDelete(_) => Part::Intentions,
            _ => return None,
        };
        Some(part)
    }

    /// Forwards a write to the primary datacenter, idempotently, then replicates it so that the caller can read it
    /// here.
    pub(crate) async fn write_to_primary(
        &self,
        part: Part,
        credential: &Credential,
        write: WriteRequest,
    ) -> Result<Outcome, ApiError> {
        if self.replication.refuses_primary() {
            self.verify_primary(&*self.primary()?).await?;
        }
        let outcome =
            self.primary()?.pass_on(credential, RequestBody::Write(Box::new(write))).await.and_then(written)?;
        // Read-your-writes: replicate before acknowledging.
        if !matches!(outcome.effect, Effect::Refused(_))
            && let Err(error) = self.copy(part).await
        {
            self.replication.failed(part, &error, self.now());
            let text =
                format!("the write succeeded in the primary datacenter but is not replicated here yet: {}", error.text);
            return Err(ApiError::failed(text));
        }
        Ok(Outcome { index: self.published.load().index(), ..outcome })
    }

    /// Like [`Self::write_to_primary`], for an extended command that changes intentions.
    pub(crate) async fn execute_at_primary(
        &self,
        credential: &Credential,
        command: ExtendedCommand,
    ) -> ExtendedResponse {
        let primary = self.primary()?;
        self.verify_primary(&*primary).await?;
        let outcome = primary.execute(credential, command).await?;
        self.copy_intentions().await.map(|()| outcome)
    }

    /// In a secondary datacenter, replicates the intentions now.
    pub(crate) async fn copy_intentions(&self) -> Result<(), ApiError> {
        if self.settings.primary.is_none() {
            return Ok(());
        }
        let late = |error| {
            ApiError::failed(format!("the primary datacenter's intentions are not replicated here yet: {error}"))
        };
        Box::pin(self.copy(Part::Intentions)).await.map_err(late)
    }

    /// Blocks until a part's index in the primary exceeds `seen`, or for `wait`, and returns the index.
    async fn changed_at_primary(&self, part: Part, seen: Index, wait: Duration) -> Result<Index, ApiError> {
        let block = (seen.0 > 0).then_some(Block { after: seen, wait_millis: wait.as_millis() as u64 });
        let freshness = QueryOptions { consistency: Consistency::Default, block };
        let Some(query) = part.queries().into_iter().next() else { return Ok(seen) };
        Ok(self.primary()?.read(&self.replication.credential(), query, freshness).await?.index)
    }

    /// Replicates a part. If the state store rejects it, a dependency may be missing or a dependent may still exist, so
    /// this replicates the linked parts and retries.
    async fn copy(&self, part: Part) -> Result<(), ApiError> {
        let copied = self.copy_alone(part).await;
        let is_refused = copied.as_ref().is_err_and(|error| error.kind == ErrorKind::Failed);
        if !is_refused || self.replication.refuses_primary() || !LINKED.contains(&part) {
            return copied;
        }
        for other in LINKED.into_iter().filter(|other| *other != part) {
            // That part's own task logs its errors.
            let _ = self.copy_alone(other).await;
        }
        self.copy_alone(part).await
    }

    async fn copy_alone(&self, part: Part) -> Result<(), ApiError> {
        self.copy_from(&*self.primary()?, part).await
    }

    async fn copy_from(&self, primary: &dyn Datacenter, part: Part) -> Result<(), ApiError> {
        let credential = self.replication.credential();
        if part == Part::Roots {
            let followed = ca::follow_primary(self, primary, &credential).await;
            return followed.map_err(|error| if error.kind == ErrorKind::Forbidden { blind() } else { error });
        }
        let _round = self.replication.round.lock().await;
        let restored_at = self.published.look(Store::restored_at);

        // Before and after each read, because the primary may be restored or replaced between any two requests.
        self.verify_primary(primary).await?;
        for query in part.queries() {
            let read = primary.read(&credential, query.clone(), QueryOptions::default()).await?;
            let mut desired = rows(read.answer)?;
            // Read second, so that an entry that has just got a peer's denial is not copied without it.
            if part == Part::Intentions {
                desired.extend(
                    self.peerings.peered_intentions_of(primary, &credential).await?.into_iter().map(intentions_row),
                );
            }
            self.verify_primary(primary).await?;
            let hidden = |row: &Row| matches!(row, Row::Access(AclRow::Token(it)) if it.secret == HIDDEN_SECRET);
            if read.filtered_by_acls || desired.values().any(hidden) {
                return Err(blind());
            }
            self.copy_rows(desired, query).await?;
            if part == Part::Access {
                self.replication.status.lock().index = read.index;
            }
        }

        self.replication.catch_up.lock().record(restored_at, part);
        self.replication.status.lock().last_success = Some(self.now());
        Ok(())
    }

    async fn copy_rows(&self, desired: BTreeMap<String, Row>, query: Query) -> Result<(), ApiError> {
        let store = self.published.load();
        let peered = if query == Query::ServiceIntentionsList { store.peered_intentions(None).1 } else { Vec::new() };
        let mut answer = self.published.answer(&store, &Authorized::system(LeaderTask::Replicate, query)).answer;
        drop(store);
        self.unseal(&mut answer)?;
        let mut held = rows(answer)?;
        held.extend(peered.into_iter().map(intentions_row));
        let mut refused = None;
        let mut sets = Vec::new();
        for (id, row) in desired.iter().filter(|(id, row)| held.get(*id) != Some(row)) {
            match row {
                Row::Intentions(it) if !it.peers.is_empty() => {
                    refused = self.peerings.replicate_peered_intentions(it.clone()).await.err().or(refused);
                }
                _ => sets.push(self.setting(row, !held.contains_key(id))?),
            }
        }
        let renamed = without_names_of_others(&held, &desired);
        let renamed = renamed.iter().map(|row| self.setting(row, false)).collect::<Result<Vec<Command>, ApiError>>()?;
        let removals = held.into_iter().filter(|(id, _)| !desired.contains_key(id)).map(|(_, row)| removal(row));
        // Delete first, to free names for the new rows.
        for commands in [removals.collect(), renamed, sets] {
            let mut written = stream::iter(commands)
                .map(|command| self.writer.write_as(LeaderTask::Replicate, command))
                .buffer_unordered(WRITES_AT_ONCE);
            while let Some(outcome) = written.next().await {
                if let Effect::Refused(error) = outcome?.effect {
                    refused = Some(error);
                }
            }
        }
        refused.map_or(Ok(()), Err)
    }

    /// The command that writes a replicated row locally.
    fn setting(&self, row: &Row, create: bool) -> Result<Command, ApiError> {
        Ok(match row {
            Row::Access(AclRow::Token(token)) => Command::TokenSet(Box::new(Token {
                lookup: self.seal.token_lookup(&token.secret),
                sealed_secret: seal_secret(&self.seal, &token.secret)?,
                secret: String::new(),
                ..Token::clone(token)
            })),
            Row::Access(row) => Command::AclSet(Box::new(AclSet { row: row.clone(), create, lifetime_nanos: None })),
            Row::Config(entry) => Command::ConfigEntrySet(Box::new(ConfigEntrySet { entry: entry.clone(), cas: None })),
            Row::Intentions(it) => Command::IntentionsSet(IntentionsSet { entry: it.entry.clone(), cas: None }),
        })
    }
}

impl IntentionReplication for ServerDatacenter {
    fn replicate_now(&self) -> Boxed<'_, Result<(), ApiError>> {
        Box::pin(self.copy_intentions())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    /// Regression: each policy was rejected for the other's name, which also blocked role and token replication.
    #[tokio::test(start_paused = true)]
    async fn policies_that_swapped_names_are_replicated() {
        let server = testing::server().await;
        for names in [["readers", "writers"], ["writers", "readers"]] {
            let policy = |(id, name): (&str, &str)| {
                AclRow::Policy(Box::new(Policy { id: id.into(), name: name.into(), ..Policy::default() }))
            };
            let desired = rows(Answer::Acl(["p1", "p2"].into_iter().zip(names).map(policy).collect())).unwrap();
            let query = Query::Acl(AclQuery { kind: AclKind::Policy, which: AclWhich::All });
            server.datacenter.cluster.fresh().await.unwrap();
            server.datacenter.copy_rows(desired, query.clone()).await.unwrap();

            let store = server.datacenter.published.load();
            let stored = rows(store.answer(&Authorized::system(LeaderTask::Replicate, query)).answer).unwrap();
            let stored: Vec<_> = stored.iter().map(|(id, row)| (id.as_str(), name_of(row))).collect();
            assert_eq!(stored, [("p1", Some(names[0])), ("p2", Some(names[1]))]);
        }
    }

    #[test]
    fn datacenter_specific_fields_are_ignored() {
        let token = |id: &str| Token { accessor_id: id.into(), secret: "s".into(), ..Token::default() };
        let row = |token: Token| AclRow::Token(Box::new(token));
        let named = Link { id: "p".into(), name: "as it is called there".into() };
        let there = Token { policies: vec![named], modify_index: Index(7), ..token("common") };
        let here = Token { policies: vec![Link::to("p")], modify_index: Index(9), ..token("common") };
        let of_login = Token { login_node: Some("n1".into()), ..token("login") };
        let rows_here = vec![row(here), row(Token { local: true, ..token("local") }), row(of_login)];
        let builtin = Policy { id: lictor_types::acl::GLOBAL_MANAGEMENT.into(), ..Policy::default() };
        let rows_there = vec![row(there), AclRow::Policy(Box::new(builtin))];
        let of = |list| rows(Answer::Acl(list)).unwrap();
        assert_eq!(of(rows_here), of(rows_there));
        assert_eq!(of(vec![row(token("common"))]).len(), 1);
        assert!(rows(Answer::Keys(Vec::new())).is_err(), "a response of another type is not an empty table");
    }
}
