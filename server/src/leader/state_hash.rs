//! Compares the servers' state hashes every thousand log entries, and at least once a minute if anything has changed.
//!
//! A server that differs from the majority is logged as an error and counts as unhealthy until it matches again.
//! If no hash has a majority, all responding servers count as unhealthy, and the log names none as the faulty one.
//! Hashing costs as much as serializing the state, so it is limited to 1% of the time: the pause after a comparison is
//! at least 100 times the hash's duration.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use lictor_state::access::LeaderTask;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response, StateHash};
use lictor_types::{ApiError, Command, Credential, Index, Outcome};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::datacenter::ServerDatacenter;
use crate::features::REAPED_PREFIXES;
use crate::raft::{Member, ServerId};
use crate::state_hash::RESPONSE_TIMEOUT;

/// Interval between checks for a due comparison.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a comparison, as a multiple of the hash's duration.
const DELAY_FACTOR: u32 = 100;
/// Interval between repeated log lines for the same divergence.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The RPC timeout's margin over the peer's own wait.
const ON_THE_WAY: Duration = Duration::from_secs(2);

/// The servers that diverged in the latest comparisons.
#[derive(Default)]
pub(crate) struct StateHashTable(Mutex<ComparisonLog>);

#[derive(Default)]
struct ComparisonLog {
    differing: BTreeMap<ServerId, Divergence>,
    comparisons: u64,
    logged: Option<(BTreeSet<ServerId>, Instant)>,
}

struct Divergence {
    index: Index,
    /// False after a tie, in which the server's state may be the correct one.
    is_outvoted: bool,
}

impl StateHashTable {
    /// Clears the table when leadership is lost.
    pub(crate) fn end(&self) {
        let mut log = self.0.lock();
        log.differing.clear();
        log.logged = None;
    }

    /// The index at which this server differed, unless it was found equal since.
    pub(crate) fn differs_at(&self, server: ServerId) -> Option<Index> {
        self.0.lock().differing.get(&server).map(|divergence| divergence.index)
    }

    /// How many servers differ.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().differing.len()
    }

    fn has_tie(&self) -> bool {
        self.0.lock().differing.values().any(|divergence| !divergence.is_outvoted)
    }

    /// Records a comparison. Servers that did not respond keep their status, and removed servers are dropped. Returns
    /// the divergent servers to log.
    fn note(&self, index: Index, hashes: &BTreeMap<ServerId, u32>, members: &BTreeSet<ServerId>) -> BTreeSet<ServerId> {
        let now = Instant::now();
        let wrong = differing(hashes);
        let is_outvoted = majority(hashes).is_some();

        let mut log = self.0.lock();
        log.comparisons += 1;
        log.differing.retain(|id, _| members.contains(id) && !hashes.contains_key(id));
        log.differing.extend(wrong.iter().map(|id| (*id, Divergence { index, is_outvoted })));

        let is_logged = log.logged.as_ref().is_some_and(|(logged, at)| *logged == wrong && at.elapsed() < LOG_INTERVAL);
        if is_logged {
            return BTreeSet::new();
        }
        log.logged = Some((wrong.clone(), now));
        wrong
    }
}

/// The hash of more than half of the responding servers.
fn majority(hashes: &BTreeMap<ServerId, u32>) -> Option<u32> {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for hash in hashes.values() {
        *counts.entry(*hash).or_default() += 1;
    }

    counts.iter().find(|(_, count)| **count * 2 > hashes.len()).map(|(hash, _)| *hash)
}

/// The servers that differ from the majority. Without a majority hash, all count as divergent.
fn differing(hashes: &BTreeMap<ServerId, u32>) -> BTreeSet<ServerId> {
    let right = majority(hashes);
    hashes.iter().filter(|(_, hash)| Some(**hash) != right).map(|(id, _)| *id).collect()
}

/// Compares state hashes while this server is the leader.
pub(crate) async fn compare(datacenter: &ServerDatacenter) {
    let settings = datacenter.settings.equality;
    let (mut begun, mut delay) = (Instant::now(), Duration::ZERO);
    let mut entries = datacenter.consensus.applied();
    // The last index compared in this term. A new leader does not know of earlier comparisons.
    let mut compared = Index(0);
    loop {
        tokio::time::sleep(LOOK_INTERVAL.min(settings.interval / 2)).await;
        // A server that returns can decide a tie, and no write may follow its return.
        let is_pending = datacenter.published.load().index() != compared || datacenter.state_hashes.has_tie();
        let is_due = begun.elapsed() >= settings.interval
            || datacenter.consensus.applied().saturating_sub(entries) >= settings.entries;
        if !is_pending || !is_due || begun.elapsed() < delay {
            continue;
        }
        begun = Instant::now();
        entries = datacenter.consensus.applied();
        match compare_once(datacenter).await {
            Ok(index) => compared = index,
            Err(error) => tracing::debug!(%error, "state hash comparison failed"),
        }
        delay = datacenter.hasher.took().saturating_mul(DELAY_FACTOR);
    }
}

/// Comparisons are frequent enough to begin [`REAPED_PREFIXES`] before a tombstone expires. Each repeats that, for a
/// server that was rolled back in between.
async fn propose_comparison(datacenter: &ServerDatacenter) -> Result<Outcome, ApiError> {
    let has_begun = datacenter.published.look(|store| store.has_reaped_prefixes());

    if has_begun || datacenter.features.common().await.contains(REAPED_PREFIXES) {
        datacenter.writer.compare_and_begin(REAPED_PREFIXES).await
    } else {
        datacenter.writer.write_as(LeaderTask::Compare, Command::StateCompare).await
    }
}

/// Runs one comparison and returns its index.
async fn compare_once(datacenter: &ServerDatacenter) -> Result<Index, ApiError> {
    let index = propose_comparison(datacenter).await?.index;
    let Some(own) = datacenter.hasher.of(index, RESPONSE_TIMEOUT).await else { return Ok(index) };
    let members = datacenter.consensus.membership();
    let members: Vec<Member> = members.voters.into_iter().chain(members.learners).collect();
    let own_id = datacenter.consensus.id();
    let name_of = |id: ServerId| members.iter().find(|it| it.id == id).map_or("unknown", |it| &it.server.name);
    let comparison = StateHash {
        index,
        hash: own,
        leader: name_of(own_id).to_owned(),
        wait_millis: RESPONSE_TIMEOUT.as_millis() as u64,
    };
    let others = members.iter().filter(|it| it.id != own_id).map(|it| fetch_hash(datacenter, it, &comparison));
    let mut hashes: BTreeMap<ServerId, u32> = join_all(others).await.into_iter().flatten().collect();
    hashes.insert(own_id, own);
    datacenter.server_metrics.states_compared.increment();

    let ids = members.iter().map(|member| member.id).collect();
    let unlogged = datacenter.state_hashes.note(index, &hashes, &ids);
    for _ in &unlogged {
        datacenter.server_metrics.states_differed.increment();
    }

    match majority(&hashes) {
        Some(right) => {
            // Contrast with the leader if possible, because this is the leader's log.
            let agrees = |id: &ServerId| hashes[id] == right;
            let other = Some(own_id).filter(agrees).or_else(|| hashes.keys().copied().find(agrees));
            let other = other.map_or("unknown", name_of);

            for wrong in unlogged {
                let (server, hash) = (name_of(wrong), hashes[&wrong]);
                tracing::error!(
                    index = index.0,
                    server,
                    other,
                    "the states of two servers differ at the same log index: {server} has {hash:08x}, {other} and the \
                     majority have {right:08x}. Stop {server}, empty its data directory and restart it"
                );
            }
        }
        None if unlogged.is_empty() => {}
        None => {
            let listed: Vec<_> = hashes.iter().map(|(id, hash)| format!("{} has {hash:08x}", name_of(*id))).collect();
            tracing::error!(
                index = index.0,
                "the states of the servers differ at the same log index, and no majority agrees: {}. {} of {} servers \
                 responded. Copy their data directories and empty none yet: a server that is missing here can decide \
                 the next comparison",
                listed.join(", "),
                hashes.len(),
                members.len()
            );
        }
    }
    Ok(index)
}

/// Requests another server's hash; `None` if it is unavailable.
async fn fetch_hash(datacenter: &ServerDatacenter, member: &Member, comparison: &StateHash) -> Option<(ServerId, u32)> {
    // A server of release 0.1.0 rejects this operation, and so takes no part.
    let body = RequestBody::Operate(Operation::CompareStateV2(comparison.clone()));
    let request = Request::between_servers(Credential::anonymous(), body);
    match datacenter.peers.call(&member.server.address, request, RESPONSE_TIMEOUT + ON_THE_WAY).await {
        Ok(Response::Report(Report::StateHash(hash))) => hash.map(|hash| (member.id, hash)),
        Ok(_) | Err(_) => None,
    }
}

/// The results of a server's state hash comparisons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparisons {
    /// The number of comparisons that it ran as leader.
    pub count: u64,
    /// The raft ids of the servers that differ, with the index at which they did.
    pub differing: BTreeMap<String, Index>,
}

impl ServerDatacenter {
    /// The results of the comparisons that this server ran as leader.
    pub fn comparisons(&self) -> Comparisons {
        let log = self.state_hashes.0.lock();
        let differing = log.differing.iter().map(|(id, divergence)| (id.to_string(), divergence.index)).collect();
        Comparisons { count: log.comparisons, differing }
    }

    /// The raft ids of those differing servers against which a majority agreed.
    #[doc(hidden)]
    pub fn outvoted_servers(&self) -> BTreeSet<String> {
        let log = self.state_hashes.0.lock();
        log.differing.iter().filter(|(_, divergence)| divergence.is_outvoted).map(|(id, _)| id.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(of: &[(u8, u32)]) -> BTreeMap<ServerId, u32> {
        of.iter().map(|(id, hash)| (ServerId([*id; 16]), *hash)).collect()
    }

    fn ids(of: &[u8]) -> BTreeSet<ServerId> {
        of.iter().map(|id| ServerId([*id; 16])).collect()
    }

    #[test]
    fn minority_diverges_and_all_diverge_without_majority() {
        assert_eq!(differing(&hashes(&[(1, 7), (2, 7), (3, 7)])), ids(&[]));
        assert_eq!(differing(&hashes(&[(1, 7), (2, 8), (3, 7)])), ids(&[2]));
        assert_eq!(differing(&hashes(&[(1, 8), (2, 7), (3, 7)])), ids(&[1]));
        assert_eq!(differing(&hashes(&[(1, 7), (2, 8)])), ids(&[1, 2]));
        assert_eq!(differing(&hashes(&[(1, 7), (2, 8), (3, 9)])), ids(&[1, 2, 3]));
        assert_eq!(differing(&hashes(&[(1, 7), (2, 7), (3, 8), (4, 9), (5, 7)])), ids(&[3, 4]));
        assert_eq!(differing(&hashes(&[(1, 7)])), ids(&[]));
    }

    #[tokio::test(start_paused = true)]
    async fn divergence_is_retained_until_match_or_removal() {
        let table = StateHashTable::default();
        let members = ids(&[1, 2, 3]);
        assert_eq!(table.note(Index(5), &hashes(&[(1, 7), (2, 8), (3, 7)]), &members), ids(&[2]));
        assert_eq!(table.note(Index(6), &hashes(&[(1, 7), (2, 8), (3, 7)]), &members), ids(&[]), "it is logged once");
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!(table.note(Index(7), &hashes(&[(1, 7), (2, 8), (3, 7)]), &members), ids(&[2]), "and again");
        assert_eq!(table.note(Index(8), &hashes(&[(1, 7), (3, 7)]), &members), ids(&[]));
        assert_eq!(
            table.differs_at(ServerId([2; 16])),
            Some(Index(7)),
            "a server that did not respond keeps its status"
        );
        table.note(Index(9), &hashes(&[(1, 7), (2, 7), (3, 7)]), &members);
        assert_eq!(table.count(), 0);
        table.note(Index(10), &hashes(&[(1, 7), (2, 7), (3, 8)]), &members);
        table.note(Index(11), &hashes(&[(1, 7), (2, 7)]), &ids(&[1, 2]));
        assert_eq!(table.count(), 0, "it was replaced");
    }
}
