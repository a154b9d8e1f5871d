//! Snapshot encoding and decoding.
//!
//! A snapshot is a CBOR map of numbered sections, one per table, each an array of rows. Secondary indexes are rebuilt
//! from the rows. Unknown sections are skipped and missing ones are empty tables. Rows are in key order, so equal
//! states have equal bytes.

use std::io;

use lictor_peering::{Instance, PeerSources, Peering};
use lictor_types::acl::{AuthMethod, BindingRule, Policy, Role};
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::ca::CaRecord;
use lictor_types::command::{ClusterIdentity, ServiceClaim};
use lictor_types::config_entry::ConfigEntry;
use lictor_types::gateway::VirtualAddress;
use lictor_types::issuer::Issuer;
use lictor_types::prepared_query::PreparedQuery;
use lictor_types::token::JoinToken;
use lictor_types::{
    HealthCheck, Index, KvEntry, Node, NodeCoordinate, NodeService, ServiceIntentions, Session, Timestamp, Token,
};
use minicbor::encode::write::Writer;
use minicbor::{Decode, Decoder, Encode, Encoder};

use crate::changes::Table;
use crate::dedup::{Reply, Wording};
use crate::history::Chunk;
use crate::restore::Staged;
use crate::store::Store;
use crate::tables::Key;
use crate::tables::config_entries::Row;
use crate::tables::intentions::Destination;
use crate::tables::kv::Tombstone;
use crate::tables::nodes::node_key;

/// The format version. Later versions are rejected, because they may redefine section numbers.
const VERSION: u32 = 1;

/// Buffer size for hashing the state.
const HASHED_AT_ONCE: usize = 64 * 1024;

/// The numbers of the sections: append, never reuse.
mod section {
    pub(super) const VERSION: u32 = 0;
    pub(super) const INDEX: u32 = 1;
    pub(super) const LEADER_TIME: u32 = 2;
    pub(super) const TABLE_INDEXES: u32 = 3;
    pub(super) const KEY_INDEXES: u32 = 4;
    pub(super) const EXTINCTIONS: u32 = 5;
    pub(super) const NODES: u32 = 6;
    pub(super) const SERVICES: u32 = 7;
    pub(super) const CHECKS: u32 = 8;
    pub(super) const KV: u32 = 9;
    pub(super) const TOMBSTONES: u32 = 10;
    pub(super) const REAPED: u32 = 11;
    pub(super) const INTENTIONS: u32 = 12;
    pub(super) const TOKENS: u32 = 13;
    pub(super) const JOIN_TOKENS: u32 = 14;
    pub(super) const CLUSTER: u32 = 15;
    pub(super) const AUTHORITY: u32 = 16;
    pub(super) const REMOVED_SERVERS: u32 = 17;
    pub(super) const CLAIMS: u32 = 18;
    pub(super) const REPLIES: u32 = 19;
    pub(super) const SESSIONS: u32 = 20;
    pub(super) const LOCK_DELAYS: u32 = 21;
    pub(super) const FLOOR: u32 = 70;
    pub(super) const STAGED: u32 = 71;
    pub(super) const AUTOPILOT: u32 = 50;
    pub(super) const COORDINATES: u32 = 30;
    pub(super) const PREPARED_QUERIES: u32 = 40;
    pub(super) const CONFIG_ENTRIES: u32 = 80;
    pub(super) const VIRTUAL_ADDRESSES: u32 = 81;
    pub(super) const VIRTUAL_FREE: u32 = 82;
    pub(super) const VIRTUAL_HIGHEST: u32 = 83;
    pub(super) const POLICIES: u32 = 150;
    pub(super) const ROLES: u32 = 151;
    pub(super) const AUTH_METHODS: u32 = 152;
    pub(super) const BINDING_RULES: u32 = 153;
    pub(super) const PEERINGS: u32 = 200;
    pub(super) const IMPORTS: u32 = 201;
    pub(super) const PEER_SOURCES: u32 = 202;
    pub(super) const ISSUER: u32 = 210;
    pub(super) const WRITTEN_CA_CONFIG: u32 = 211;
    pub(super) const HISTORY_BEGUN: u32 = 220;
    pub(super) const POLICY_HISTORY: u32 = 221;
    pub(super) const KV_HISTORY: u32 = 222;
    pub(super) const LOGINS: u32 = 223;
    pub(super) const LOGIN_SUBJECTS: u32 = 224;
    pub(super) const REAPED_FLOOR: u32 = 230;
    pub(super) const REAPED_PREFIXES: u32 = 231;
    pub(super) const EXTENDED_REPLIES: u32 = 232;
    /// How many sections are always written. Sections from 150 on are omitted when empty, which keeps older states
    /// byte-identical.
    pub(super) const COUNT: u64 = 31;
}

/// Input that this release cannot read as a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The input is truncated or is not a snapshot.
    #[error("cannot read the snapshot: {0}")]
    Malformed(#[from] minicbor::decode::Error),
    /// The snapshot has a later format version.
    #[error(
        "the snapshot has version {0}, this release reads up to {VERSION}: restore it with the release that saved it"
    )]
    Version(u32),
}

/// The one encoder type for all snapshots. A second type would monomorphize every row encoder again.
type To<'a> = Encoder<Writer<&'a mut dyn io::Write>>;
type Written = Result<(), minicbor::encode::Error<io::Error>>;

impl Store {
    /// Encodes the state. Equal states produce equal bytes.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Err(error) = self.write_snapshot(&mut bytes) {
            // Writing to a Vec cannot fail, and none of our encoders returns an error.
            unreachable!("encoding to memory cannot fail: {error}");
        }
        bytes
    }

    /// The state hash that servers compare: a checksum of the snapshot without the wording of cached errors and the
    /// history of changes, which differ between releases. It is computed without buffering the snapshot.
    pub fn hash(&self) -> u32 {
        let mut sum = Sum(0);
        let mut to = io::BufWriter::with_capacity(HASHED_AT_ONCE, &mut sum);
        let state = self.without_history();
        if let Err(error) = state.write_to(&mut to, Wording::Omit).and_then(|()| io::Write::flush(&mut to)) {
            unreachable!("a checksum takes every write: {error}");
        }
        drop(to);
        sum.0
    }

    /// Decodes a snapshot.
    ///
    /// # Errors
    /// The input is not a snapshot, or has a later format version.
    pub fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let mut store = Self::new();
        store.read_part(bytes)?;
        Ok(store)
    }

    /// Streams a snapshot to `to` without buffering it.
    ///
    /// # Errors
    /// Writing to `to` fails.
    pub fn write_snapshot(&self, to: &mut dyn io::Write) -> io::Result<()> {
        self.write_to(to, Wording::Keep)
    }

    fn write_to(&self, to: &mut dyn io::Write, wording: Wording) -> io::Result<()> {
        self.write(&mut Encoder::new(Writer::new(to)), wording).map_err(|error| {
            // A server survives a full disk, which it knows by the kind.
            io::Error::new(error.as_write().map_or(io::ErrorKind::Other, io::Error::kind), error)
        })
    }

    /// Adds the rows of a snapshot, or of one part, to this state.
    ///
    /// # Errors
    /// The input is not a snapshot, or has a later format version. Some rows may already have been added.
    pub fn read_part(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let mut decoder = Decoder::new(bytes);
        let sections = decoder.map()?.ok_or_else(|| malformed("the section count is missing"))?;
        for _ in 0..sections {
            let section = decoder.u32()?;
            self.read_section(section, &mut decoder)?;
        }
        if decoder.position() != bytes.len() {
            return Err(malformed("bytes follow its end"));
        }
        Ok(())
    }

    fn write(&self, to: &mut To<'_>, wording: Wording) -> Written {
        let imported: Vec<_> = self.peerings.all_instances().collect();
        let peer_sources: Vec<_> = self.intentions.rows().filter_map(|it| Some((it.name(), it.peers()?))).collect();
        let issuer = (self.issuer_index().0 > 0).then(|| (self.issuer_index(), self.issuer())).into_iter();
        let history = &self.history;
        let [policy_history, kv_history] = [&history.policy, &history.kv].map(|log| Vec::from_iter(log.chunks()));
        let begun = history.has_begun.then_some(true).into_iter();
        let reaped_floor = self.kv.reaped_prefixes.iter().map(|prefixes| prefixes.floor);
        let reaped_prefixes = self.kv.reaped_prefixes.clone().unwrap_or_default();
        let optional = [
            self.policies.rows().len(),
            self.roles.rows().len(),
            self.auth_methods.rows().len(),
            self.binding_rules.rows().len(),
            self.peerings.rows().len(),
            imported.len(),
            peer_sources.len(),
            issuer.len(),
            self.written_ca_config().iter().len(),
            begun.len(),
            policy_history.len(),
            kv_history.len(),
            history.logins.len(),
            history.subjects.len(),
            reaped_floor.len(),
            reaped_prefixes.marks().len(),
            self.extended_replies.len(),
        ];
        to.map(section::COUNT + optional.iter().filter(|rows| **rows > 0).count() as u64)?;
        to.u32(section::VERSION)?.u32(VERSION)?;
        to.u32(section::INDEX)?.encode(self.index)?;
        to.u32(section::LEADER_TIME)?.encode(self.leader_time)?;
        rows(to, section::TABLE_INDEXES, self.indexes.tables.iter())?;
        rows(to, section::KEY_INDEXES, self.indexes.keys.iter().map(|((table, key), index)| (table, &**key, index)))?;
        rows(to, section::EXTINCTIONS, self.indexes.extinctions.iter())?;
        rows(to, section::NODES, self.nodes.rows())?;
        rows(to, section::SERVICES, self.services.rows().map(|(node, service)| (&**node, service)))?;
        rows(to, section::CHECKS, self.checks.rows().map(|(_, check)| &**check))?;
        rows(to, section::KV, self.kv.rows())?;
        rows(to, section::TOMBSTONES, self.kv.tombstones().map(|(key, tombstone)| (&**key, tombstone)))?;
        to.u32(section::REAPED)?.encode(self.kv.reaped())?;
        rows(to, section::INTENTIONS, self.intentions.rows().map(Destination::entry))?;
        rows(to, section::TOKENS, self.tokens.rows())?;
        rows(to, section::JOIN_TOKENS, self.tokens.join_tokens())?;
        to.u32(section::CLUSTER)?.encode(self.cluster())?;
        to.u32(section::AUTHORITY)?.encode(self.authority())?;
        rows(to, section::REMOVED_SERVERS, self.cluster.removed_servers.iter().map(|id| &**id))?;
        rows(
            to,
            section::CLAIMS,
            self.cluster.claims.iter().map(|(service, namespace)| ServiceClaim {
                service: service.to_string(),
                namespace: namespace.to_string(),
            }),
        )?;
        rows(to, section::REPLIES, self.replies.rows().map(|reply| reply.with(wording)))?;
        rows(to, section::SESSIONS, self.sessions.rows())?;
        rows(to, section::LOCK_DELAYS, self.lock_delays.rows().map(|(key, deadline)| (&**key, deadline)))?;
        to.u32(section::FLOOR)?.encode(self.floor)?;
        to.u32(section::STAGED)?.encode(self.staged.as_deref())?;
        to.u32(section::AUTOPILOT)?.encode(self.autopilot())?;
        rows(to, section::COORDINATES, self.coordinates.rows())?;
        rows(to, section::PREPARED_QUERIES, self.prepared_queries.rows())?;
        rows(to, section::CONFIG_ENTRIES, self.config_entries.rows())?;
        rows(to, section::VIRTUAL_ADDRESSES, self.virtual_addresses.rows())?;
        rows(to, section::VIRTUAL_FREE, self.virtual_addresses.free())?;
        to.u32(section::VIRTUAL_HIGHEST)?.u32(self.virtual_addresses.highest())?;
        some_rows(to, section::POLICIES, self.policies.rows())?;
        some_rows(to, section::ROLES, self.roles.rows())?;
        some_rows(to, section::AUTH_METHODS, self.auth_methods.rows())?;
        some_rows(to, section::BINDING_RULES, self.binding_rules.rows())?;
        some_rows(to, section::PEERINGS, self.peerings.rows().map(|row| &**row))?;
        some_rows(to, section::IMPORTS, imported.into_iter())?;
        some_rows(to, section::PEER_SOURCES, peer_sources.into_iter())?;
        some_rows(to, section::ISSUER, issuer)?;
        some_rows(to, section::WRITTEN_CA_CONFIG, self.written_ca_config().into_iter())?;
        some_rows(to, section::HISTORY_BEGUN, begun)?;
        some_rows(to, section::POLICY_HISTORY, policy_history.into_iter())?;
        some_rows(to, section::KV_HISTORY, kv_history.into_iter())?;
        some_rows(to, section::LOGINS, history.logins.iter().map(|(id, identity)| (&**id, &**identity)))?;
        some_rows(to, section::LOGIN_SUBJECTS, history.subjects.iter().map(|(id, subject)| (&**id, &**subject)))?;
        some_rows(to, section::REAPED_FLOOR, reaped_floor)?;
        some_rows(to, section::REAPED_PREFIXES, reaped_prefixes.marks())?;
        some_rows(to, section::EXTENDED_REPLIES, self.extended_replies.iter())?;
        Ok(())
    }

    fn read_section(&mut self, section: u32, from: &mut Decoder<'_>) -> Result<(), SnapshotError> {
        match section {
            section::VERSION => {
                let version = from.u32()?;
                if version > VERSION {
                    return Err(SnapshotError::Version(version));
                }
            }
            section::INDEX => self.index = from.decode()?,
            section::LEADER_TIME => self.leader_time = from.decode()?,
            section::TABLE_INDEXES => each(from, |(table, index): (Table, Index)| {
                self.indexes.tables.insert(table, index);
            })?,
            section::KEY_INDEXES => each(from, |(table, key, index): (Table, &str, Index)| {
                self.indexes.keys.insert((table, Key::from(key)), index);
            })?,
            section::EXTINCTIONS => each(from, |(table, index): (Table, Index)| {
                self.indexes.extinctions.insert(table, index);
            })?,
            section::NODES => each(from, |node: Node| self.nodes.insert(node))?,
            section::SERVICES => each(from, |(node, service): (&str, NodeService)| {
                self.services.insert(&Key::from(node), service);
            })?,
            section::CHECKS => each(from, |check: HealthCheck| {
                // A stored check always names its node.
                if let Some(node) = check.node.as_ref().map(node_key) {
                    self.checks.insert(&node, check);
                }
            })?,
            section::KV => each(from, |entry: KvEntry| self.kv.restore_entry(entry))?,
            section::TOMBSTONES => each(from, |(key, tombstone): (&str, Tombstone)| {
                self.kv.restore_tombstone(key, tombstone);
            })?,
            section::REAPED => self.kv.restore_reaped(from.decode()?),
            section::INTENTIONS => each(from, |entry: ServiceIntentions| self.intentions.restore(entry))?,
            section::TOKENS => each(from, |token: Token| self.tokens.restore(token))?,
            section::JOIN_TOKENS => each(from, |token: JoinToken| {
                self.tokens.set_join_token(token);
            })?,
            section::CLUSTER => self.cluster.identity = from.decode::<Option<ClusterIdentity>>()?.map(Into::into),
            section::AUTHORITY => self.cluster.authority = from.decode::<Option<CaRecord>>()?.map(Into::into),
            section::REMOVED_SERVERS => each(from, |id: &str| {
                self.cluster.removed_servers.insert(Key::from(id));
            })?,
            section::CLAIMS => each(from, |claim: ServiceClaim| {
                self.cluster.claims.insert(Key::from(claim.service.to_ascii_lowercase()), Key::from(claim.namespace));
            })?,
            section::SESSIONS => each(from, |session: Session| self.sessions.insert(session))?,
            section::LOCK_DELAYS => each(from, |(key, deadline): (&str, Timestamp)| {
                self.lock_delays.shut(&Key::from(key), deadline);
            })?,
            section::AUTOPILOT => self.cluster.autopilot = from.decode::<Option<AutopilotConfig>>()?.map(Into::into),
            section::REPLIES => each(from, |reply: Reply| self.replies.restore(reply))?,
            section::FLOOR => self.floor = from.decode()?,
            section::STAGED => self.staged = from.decode::<Option<Staged>>()?.map(Into::into),
            section::COORDINATES => each(from, |row: NodeCoordinate| self.coordinates.insert(row))?,
            section::PREPARED_QUERIES => each(from, |query: PreparedQuery| self.prepared_queries.insert(query))?,
            section::CONFIG_ENTRIES => {
                each(from, |entry: ConfigEntry| self.config_entries.insert(Row::new(entry).into()))?
            }
            section::VIRTUAL_ADDRESSES => each(from, |row: VirtualAddress| {
                self.virtual_addresses.insert(Key::from(row.service.to_ascii_lowercase()), row);
            })?,
            section::VIRTUAL_FREE => each(from, |offset: u32| self.virtual_addresses.restore_free(offset))?,
            section::VIRTUAL_HIGHEST => self.virtual_addresses.restore_highest(from.u32()?),
            section::POLICIES => each(from, |row: Policy| self.policies.restore(row))?,
            section::ROLES => each(from, |row: Role| self.roles.restore(row))?,
            section::AUTH_METHODS => each(from, |row: AuthMethod| self.auth_methods.restore(row))?,
            section::BINDING_RULES => each(from, |row: BindingRule| self.binding_rules.restore(row))?,
            section::PEERINGS => each(from, |row: Peering| self.peerings.insert(row))?,
            section::IMPORTS => each(from, |(peer, row): (&str, Instance)| self.peerings.restore_instance(peer, row))?,
            section::PEER_SOURCES => each(from, |(destination, peers): (&str, PeerSources)| {
                self.intentions.attach_peers(destination, peers.into());
            })?,
            section::ISSUER => each(from, |(index, issuer): (Index, Option<Issuer>)| {
                self.cluster.issuer_index = index;
                self.cluster.issuer = issuer.map(Into::into);
            })?,
            section::WRITTEN_CA_CONFIG => {
                each(from, |config: &str| self.cluster.written_ca_config = Some(config.into()))?
            }
            _ => self.read_unhashed(section, from)?,
        }
        Ok(())
    }

    /// Reads a section that [`Self::hash`] leaves out, and skips an unknown one.
    fn read_unhashed(&mut self, section: u32, from: &mut Decoder<'_>) -> Result<(), SnapshotError> {
        let history = &mut self.history;
        match section {
            section::HISTORY_BEGUN => each(from, |has_begun: bool| history.has_begun = has_begun),
            section::POLICY_HISTORY => {
                each(from, |(writer, chunk): (&str, Chunk)| history.policy.restore(writer, chunk))
            }
            section::KV_HISTORY => each(from, |(writer, chunk): (&str, Chunk)| history.kv.restore(writer, chunk)),
            section::LOGINS => each(from, |(id, identity): (&str, &str)| {
                history.logins.insert(id.into(), identity.into());
            }),
            section::LOGIN_SUBJECTS => each(from, |(id, subject): (&str, &str)| {
                history.subjects.insert(id.into(), subject.into());
            }),
            section::REAPED_FLOOR => each(from, |floor: Index| {
                self.kv.reaped_prefixes.get_or_insert_default().floor = floor;
            }),
            section::REAPED_PREFIXES => each(from, |(prefix, index): (&str, Index)| {
                self.kv.reaped_prefixes.get_or_insert_default().insert(prefix, index);
            }),
            section::EXTENDED_REPLIES => each(from, |(request_id, is_applied)| {
                self.record_extended_reply(request_id, is_applied);
            }),
            _ => Ok(from.skip()?),
        }
    }
}

/// The display name of a section.
pub fn section_name(section: u32) -> Option<&'static str> {
    Some(match section {
        section::VERSION => "Version",
        section::INDEX => "Index",
        section::LEADER_TIME => "LeaderTime",
        section::TABLE_INDEXES => "TableIndex",
        section::KEY_INDEXES => "KeyIndex",
        section::EXTINCTIONS => "Extinction",
        section::NODES => "Node",
        section::SERVICES => "Service",
        section::CHECKS => "Check",
        section::KV => "KVS",
        section::TOMBSTONES => "Tombstone",
        section::REAPED => "Reaped",
        section::INTENTIONS => "Intention",
        section::TOKENS => "ACLToken",
        section::JOIN_TOKENS => "JoinToken",
        section::CLUSTER => "Cluster",
        section::AUTHORITY => "ConnectCA",
        section::REMOVED_SERVERS => "RemovedServer",
        section::CLAIMS => "ServiceClaim",
        section::REPLIES => "Reply",
        section::SESSIONS => "Session",
        section::LOCK_DELAYS => "LockDelay",
        section::AUTOPILOT => "Autopilot",
        section::COORDINATES => "Coordinate",
        section::PREPARED_QUERIES => "PreparedQuery",
        section::FLOOR => "Floor",
        section::STAGED => "Staged",
        section::CONFIG_ENTRIES => "ConfigEntry",
        section::VIRTUAL_ADDRESSES => "ServiceVirtualIP",
        section::VIRTUAL_FREE => "FreeVirtualIP",
        section::VIRTUAL_HIGHEST => "HighestVirtualIP",
        section::POLICIES => "ACLPolicy",
        section::ROLES => "ACLRole",
        section::AUTH_METHODS => "ACLAuthMethod",
        section::BINDING_RULES => "ACLBindingRule",
        section::PEERINGS => "Peering",
        section::IMPORTS => "ImportedService",
        section::PEER_SOURCES => "PeerIntention",
        section::ISSUER => "ConnectCAIssuer",
        section::HISTORY_BEGUN => "HistoryBegun",
        section::POLICY_HISTORY => "PolicyHistory",
        section::KV_HISTORY => "KVHistory",
        section::LOGINS => "LoginIdentity",
        section::LOGIN_SUBJECTS => "LoginSubject",
        section::REAPED_FLOOR => "ReapedFloor",
        section::REAPED_PREFIXES => "ReapedPrefix",
        section::EXTENDED_REPLIES => "ExtendedReply",
        section::WRITTEN_CA_CONFIG => "ConnectCAWrittenConfig",
        _ => return None,
    })
}

fn malformed(reason: &'static str) -> SnapshotError {
    SnapshotError::Malformed(minicbor::decode::Error::message(reason))
}

/// A writer that computes a CRC32C.
struct Sum(u32);

impl io::Write for Sum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = crc32c::crc32c_append(self.0, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes one section.
fn rows<T: Encode<()>>(to: &mut To<'_>, section: u32, rows: impl ExactSizeIterator<Item = T>) -> Written {
    to.u32(section)?.array(rows.len() as u64)?;
    for row in rows {
        to.encode(row)?;
    }
    Ok(())
}

/// Writes one section if it has rows.
fn some_rows<T: Encode<()>>(to: &mut To<'_>, section: u32, some: impl ExactSizeIterator<Item = T>) -> Written {
    if some.len() == 0 { Ok(()) } else { rows(to, section, some) }
}

/// Reads one section row by row, so that it is never in memory twice.
fn each<'b, T: Decode<'b, ()>>(from: &mut Decoder<'b>, mut take: impl FnMut(T)) -> Result<(), SnapshotError> {
    for row in from.array_iter::<T>()? {
        take(row?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lictor_types::command::{KvCommand, KvVerb};
    use lictor_types::{Action, Command, Envelope, SourceIntention};

    use super::*;

    fn store() -> Store {
        let mut store = Store::new();
        let command = KvCommand { verb: KvVerb::Set, key: "a".into(), value: b"1".to_vec(), flags: 0 };
        store.apply(&Envelope {
            request_id: [1; 16],
            leader_time: Timestamp(5),
            command: Command::Kv(command),
            ahead: None,
        });
        store
    }

    #[test]
    fn hash_is_checksum_of_snapshot_and_tracks_changes() {
        let mut store = store();
        let before = store.hash();
        assert_eq!(before, crc32c::crc32c(&store.snapshot()));
        // A repeated request takes no index but advances the leader time, which changes the state.
        let index = store.index();
        let command = KvCommand { verb: KvVerb::Set, key: "a".into(), value: b"1".to_vec(), flags: 0 };
        store.apply(&Envelope {
            request_id: [1; 16],
            leader_time: Timestamp(6),
            command: Command::Kv(command),
            ahead: None,
        });
        assert_eq!(store.index(), index);
        assert_ne!(store.hash(), before);
    }

    #[test]
    fn hash_ignores_the_wording_of_errors_but_not_whether_a_command_failed() {
        use lictor_types::command::Effect;
        use lictor_types::transaction::{TransactionError, TransactionOutcome};
        use lictor_types::{ApiError, Outcome};
        let hash = |effect| {
            let mut store = store();
            store.replies.insert([2; 16], Timestamp(5), &Outcome { index: Index(3), effect });
            assert_eq!(Store::restore(&store.snapshot()).unwrap().hash(), store.hash());
            store.hash()
        };
        let refused = |text: &str| hash(Effect::Refused(ApiError::failed(text)));
        let aborted = |text: &str| {
            let errors = vec![TransactionError { op_index: 0, what: text.into() }];
            hash(Effect::Transaction(Box::new(TransactionOutcome { results: Vec::new(), errors })))
        };
        assert_eq!(refused("one wording"), refused("another"));
        assert_eq!(aborted("one wording"), aborted("another"));
        assert_eq!(aborted("short"), aborted(&"too long to cache".repeat(2_000)));
        for other in [Effect::Applied, Effect::NotApplied] {
            assert_ne!(hash(other), refused("one wording"));
        }
    }

    #[test]
    fn unknown_section_is_skipped() {
        let bytes = store().snapshot();
        let mut decoder = Decoder::new(&bytes);
        let count = decoder.map().unwrap().unwrap();
        // Append an unknown section 99 that holds a map.
        let mut encoder = Encoder::new(Vec::new());
        encoder.map(count + 1).unwrap();
        let mut later = encoder.into_writer();
        later.extend_from_slice(&bytes[decoder.position()..]);
        later.extend_from_slice(&[0x18, 99, 0xa1, 0x01, 0x62, b'h', b'i']);
        assert_eq!(Store::restore(&later).unwrap().snapshot(), bytes);
    }

    /// Names used to be case-sensitive, so older snapshots may hold duplicate entries and sources.
    #[test]
    fn merging_case_variants_preserves_denials() {
        let entry = |name: &str, sources: &[(&str, Action)]| ServiceIntentions {
            kind: ServiceIntentions::KIND.into(),
            name: name.into(),
            sources: sources.iter().map(|(name, action)| SourceIntention::new(*name, *action)).collect(),
            meta: Default::default(),
            create_index: Index(2),
            modify_index: Index(3),
        };
        let (allow, deny) = (Action::Allow, Action::Deny);
        let entries = [
            entry("Web", &[("api", deny), ("db", allow), ("pay", deny)]),
            entry("web", &[("API", allow), ("DB", allow), ("Shop", allow), ("shop", deny)]),
        ];
        let mut older = Vec::new();
        let mut encoder = To::new(Writer::new(&mut older));
        encoder.map(1).unwrap();
        rows(&mut encoder, section::INTENTIONS, entries.iter()).unwrap();
        let store = Store::restore(&older).unwrap();
        assert_eq!(store.intentions.rows().len(), 1);
        let entry = store.intentions.get("WEB").unwrap().entry();
        let sources = entry.sources.iter();
        let actions: Vec<_> = sources.map(|it| (it.name.to_lowercase(), it.action)).collect();
        assert_eq!(
            actions,
            [("api", deny), ("db", allow), ("pay", deny), ("shop", deny)].map(|it| (it.0.to_owned(), it.1))
        );
    }

    #[test]
    fn missing_section_is_empty_table() {
        let bytes = [0xa1, 0x01, 0x07];
        assert_eq!(Store::restore(&bytes).unwrap().index(), Index(7));
    }

    #[test]
    fn later_snapshot_version_is_rejected() {
        let error = Store::restore(&[0xa1, 0x00, 0x02]).err().unwrap();
        assert!(matches!(error, SnapshotError::Version(2)), "{error}");
        assert!(error.to_string().contains("version 2"), "{error}");
    }

    #[test]
    fn truncated_or_padded_snapshot_is_rejected() {
        let bytes = store().snapshot();
        for length in 0..bytes.len() {
            assert!(Store::restore(&bytes[..length]).is_err(), "{length} of {} bytes are taken", bytes.len());
        }
        assert!(Store::restore(&[&bytes[..], &[0]].concat()).is_err());
    }
}
