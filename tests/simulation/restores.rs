//! A snapshot is restored while sessions expire, members leave and the mesh CA rotates.
//!
//! The leader derives those writes from the state that the restore replaces, so none may change the restored state.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::mesh_ca::LEAF_LIFETIME;
use lictor_rpc::Datacenter;
use lictor_runtime::{Rng, SeededRng};
use lictor_server::archive::container::{self, Meta, Origin};
use lictor_server::datacenter::ServerDatacenter;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::archive::RestoreWrite;
use lictor_types::ca::CaSettings;
use lictor_types::rpc::Report;
use lictor_types::session::SessionBehavior;
use lictor_types::{Answer, Command, Credential, Index, Member, MemberStatus, NodeName, Operation, Query, Session};
use tokio::time::{Instant, sleep, timeout};

use crate::clients::registration;
use crate::faults::within;
use crate::network::Delay;
use crate::number;
use crate::read_your_writes::TestCluster;
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{SERVERS, Shape, address};

/// Seeds of a small and of a full run; `LICTOR_SEEDS` overrides both.
const SEEDS_SMALL: u64 = 8;
const SEEDS: u64 = 200;
const MEMBERS: usize = 40;
const SESSIONS: usize = 40;
const TTL: Duration = Duration::from_secs(2);
/// When the leader expires a session that is never renewed.
const SESSION_LIFE: Duration = Duration::from_millis(3_800);
/// The sessions expire, and the members leave, over this time. The restore begins within it.
const WINDOW: Duration = Duration::from_millis(400);
/// Timeout for the restore to be applied.
const RESTORE_LIMIT: Duration = Duration::from_secs(20);

fn seeds() -> RangeInclusive<u64> {
    match number("LICTOR_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("LICTOR_SEEDS").unwrap_or(lictor_tests::sized(SEEDS_SMALL, SEEDS)),
    }
}

#[test]
fn nothing_derived_before_a_restore_applies_after_it() {
    let mut violations = Vec::new();
    for seed in seeds() {
        for violation in on_simulated_time(seed, simulate(seed)) {
            violations.push(format!("seed {seed}: {violation}"));
        }
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The leader loses its followers while the commit is in flight. It or its successor may still apply that commit.
#[test]
fn leader_tasks_resume_after_a_commit_of_unknown_outcome() {
    for seed in seeds() {
        on_simulated_time(seed, cut_off_at_the_commit(seed));
    }
}

async fn cut_off_at_the_commit(seed: u64) {
    let rng = SeededRng::new(seed);
    let cluster = TestCluster::of(seed, Plan::of(seed).shape).await;
    let leader = cluster.servers.handle(cluster.leader).expect("it runs").datacenter;
    let state = || cluster.servers.states()[cluster.leader].clone().expect("it runs");

    let sessions = add_sessions(&leader).await;
    let id = upload(&leader, &state()).await;
    let uploaded_at = state().index();

    let cut = async {
        // The commit follows the snapshot's only part.
        while state().index() == uploaded_at {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(rng.below(3))).await;

        // Followers that cannot reach each other either elect no successor.
        let cut_off = if rng.below(2) == 0 { vec![cluster.leader] } else { Vec::from_iter(0..SERVERS) };
        for server in cut_off {
            for other in (0..SERVERS).filter(|other| *other != server) {
                cluster.cut(&address(server), &address(other));
            }
        }
        sleep(Duration::from_millis(rng.below(20_000))).await;
        cluster.network.heal();
    };
    let anonymous = Credential::anonymous();
    let both = async { tokio::join!(leader.operate(&anonymous, Operation::RestoreFinish(id)), cut) };
    let (_unknown, ()) = timeout(2 * RESTORE_LIMIT, both).await.expect("the restore begins");

    writable_at(&cluster.servers, &[cluster.leader], RESTORE_LIMIT).await.expect("a leader");
    let have_expired = || sessions.iter().all(|session| state().session(session).is_none());
    assert!(within(SESSION_LIFE + TTL, have_expired).await, "seed {seed}: the sessions do not expire");
    cluster.tasks.cancel();
}

async fn simulate(seed: u64) -> Vec<String> {
    let rng = SeededRng::new(seed);
    let cluster = TestCluster::of(seed, Shape { signs: true, ..Plan::of(seed).shape }).await;
    let leader = cluster.servers.handle(cluster.leader).expect("it runs").datacenter;
    let state = || cluster.servers.states()[cluster.leader].clone().expect("it runs");

    let members = add_members(&leader).await;
    let first_expiry = Instant::now() + SESSION_LIFE;
    let sessions = add_sessions(&leader).await;
    let saved = state();
    assert!(members.iter().all(|member| has_node(&saved, member)), "seed {seed}: a member is not in the catalog");
    let id = upload(&leader, &saved).await;

    // Several entries are in flight at once over a slow network.
    cluster.network.set_delay(Delay { least: 1_000, most: 2_000 + rng.below(30_000), spike_one_in: 0 });
    tokio::time::sleep_until(first_expiry).await;

    let is_restored = || state().restored_at() != Index(0);
    let restore_after = Duration::from_millis(50 + rng.below(WINDOW.as_millis() as u64 / 2));
    // The rotation follows the write of the settings, and the commit follows that of the snapshot.
    let rotate_after = restore_after + Duration::from_millis(rng.below(20)) - Duration::from_millis(10);
    let (left, configured_at, ()) = tokio::join!(
        leave_until(&leader, &members, is_restored),
        rotate_the_ca(&leader, rotate_after),
        restore(&leader, id, restore_after),
    );

    // A restored session lives for a full TTL, and a restored member has longer than that for its keepalive.
    sleep(TTL / 2).await;
    let restored = state();
    let mut violations = Vec::new();

    let expired = sessions.iter().filter(|session| restored.session(session).is_none()).count();
    if expired > 0 {
        violations.push(format!("{expired} restored sessions expired at once"));
    }

    let removed = left.iter().filter(|member| !has_node(&restored, member)).count();
    if removed > 0 {
        violations.push(format!("{removed} restored nodes were removed for leaves before the restore"));
    }

    // Settings that were written after the restore rightly rotate the restored CA.
    let root = |store: &Store| store.authority().map(|authority| authority.root.id.clone());
    if configured_at < restored.restored_at() && root(&restored) != root(&saved) {
        violations.push("the restored CA was rotated for settings that the restore has replaced".to_owned());
    }

    // The leader tasks must go on with the restored state.
    leader.operate(&Credential::anonymous(), Operation::Leave(members[0].clone())).await.expect("a leader");
    sleep(SESSION_LIFE).await;
    let last = state();
    if sessions.iter().any(|session| last.session(session).is_some()) || has_node(&last, &members[0]) {
        violations.push("a restored session did not expire, or a leave after the restore had no effect".to_owned());
    }

    cluster.tasks.cancel();
    violations
}

fn has_node(store: &Store, node: &NodeName) -> bool {
    let query = Authorized::system(LeaderTask::Reconcile, Query::NodeServices(node.clone()));
    matches!(store.answer(&query).answer, Answer::NodeServices(Some(_)))
}

/// Sends one keepalive for each member, from which the leader registers its node.
async fn add_members(leader: &Arc<ServerDatacenter>) -> Vec<NodeName> {
    let mut names = Vec::new();

    for number in 0..MEMBERS {
        let member = Member {
            name: format!("member-{number}").parse().expect("a legal name"),
            id: format!("00000000-0000-4000-8000-{number:012}"),
            address: "10.1.0.1".into(),
            port: 8301,
            tags: [("role".to_owned(), "node".to_owned())].into(),
            meta: Default::default(),
            status: MemberStatus::Alive,
            protocols: None,
        };
        names.push(member.name.clone());
        leader.operate(&Credential::anonymous(), Operation::Keepalive(member)).await.expect("a leader");
    }

    names
}

/// Creates sessions over [`WINDOW`], on a node that never leaves.
async fn add_sessions(leader: &Arc<ServerDatacenter>) -> Vec<String> {
    let anonymous = Credential::anonymous();
    leader.write(&anonymous, Command::Register(Box::new(registration("external")))).await.expect("a leader");

    let mut ids = Vec::new();
    let mut interval = tokio::time::interval(WINDOW / SESSIONS as u32);
    for number in 0..SESSIONS {
        let session = Session {
            id: format!("00000000-0000-4000-9000-{number:012}"),
            name: String::new(),
            node: "external".parse().expect("a legal name"),
            lock_delay: 0,
            behavior: SessionBehavior::Release,
            ttl: format!("{}s", TTL.as_secs()),
            node_checks: Vec::new(),
            service_checks: Vec::new(),
            create_index: Index(0),
            modify_index: Index(0),
        };
        ids.push(session.id.clone());

        interval.tick().await;
        leader.write(&anonymous, Command::SessionCreate(session)).await.expect("a leader");
    }

    ids
}

/// Uploads an archive of `store`, and returns the ID of the transfer.
async fn upload(leader: &Arc<ServerDatacenter>, store: &Store) -> [u8; 16] {
    let mut bytes = Vec::new();
    let meta = Meta { version: 1, lictor: Some(Origin::default()), ..Meta::default() };
    container::write(&store.for_archive(), meta, &mut bytes).expect("an archive in memory");

    let id = [7; 16];
    for operation in [Operation::RestoreOpen(id), Operation::RestoreWrite(RestoreWrite { id, piece: 0, bytes })] {
        leader.operate(&Credential::anonymous(), operation).await.expect("the upload");
    }
    id
}

async fn restore(leader: &Arc<ServerDatacenter>, id: [u8; 16], delay: Duration) {
    sleep(delay).await;

    let finished = async {
        loop {
            let report = leader.operate(&Credential::anonymous(), Operation::RestoreFinish(id)).await;
            if matches!(report.expect("the restore"), Report::Restored(Some(_), _)) {
                return;
            }
        }
    };
    timeout(RESTORE_LIMIT, finished).await.expect("the restore is applied in time");
}

/// Lets one member after the other leave. Returns those whose leave was acknowledged before the restore.
async fn leave_until(
    leader: &Arc<ServerDatacenter>,
    members: &[NodeName],
    is_restored: impl Fn() -> bool,
) -> Vec<NodeName> {
    let mut left = Vec::new();

    for member in members {
        leader.operate(&Credential::anonymous(), Operation::Leave(member.clone())).await.expect("a leader");
        if is_restored() {
            break;
        }
        left.push(member.clone());
        sleep(WINDOW / MEMBERS as u32).await;
    }

    left
}

/// Writes settings with another key size, for which the leader rotates the root. Returns the index of that write.
async fn rotate_the_ca(leader: &Arc<ServerDatacenter>, delay: Duration) -> Index {
    sleep(delay).await;

    let settings = CaSettings { leaf_seconds: LEAF_LIFETIME.as_secs(), key_bits: Some(384), ..CaSettings::default() };
    leader.write(&Credential::anonymous(), Command::AuthorityConfigure(settings)).await.expect("a leader").index
}
