//! Tests of a Raft cluster's guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use futures_util::future::join_all;
use lictor_config::RaftLog;
use lictor_eventually::{eventually, holds};
use lictor_runtime::fs::{Crash, Fault, MemoryFs, RealFs};
use lictor_runtime::{Bug, PeerIdentity, SystemRng, Tasks};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};
use tokio_util::codec::FramedWrite;

use super::harness::{
    Machine, Network, Node, WAIT_TIMEOUT, five, leader_of, members, settings, three, with_compaction,
};
use crate::raft::wire::{self, Request};
use crate::raft::{
    Consensus, DataDirectory, Dependencies, Drive, FormerVoters, MembershipError, ProposeError, ReadError, Role,
    RoleCounters, ServeError, Server, ServerId, Settings, codec,
};

fn texts(node: &Node) -> Vec<String> {
    node.held().into_iter().map(|envelope| String::from_utf8(envelope).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn three_servers_agree_on_one_order() {
    let (_network, nodes) = three(settings()).await;
    let before = nodes[0].consensus.status().last_log;
    let outcomes = join_all((0..500).map(|number| {
        let node = &nodes[0];
        async move { node.propose(&format!("write {number}")).await }
    }))
    .await;
    assert!(outcomes.iter().all(Result::is_ok), "{:?}", outcomes.iter().find(|outcome| outcome.is_err()));
    let entries = nodes[0].consensus.status().last_log - before;
    assert!(entries < 50, "who waits shares an entry, but 500 writes took {entries}");
    for node in &nodes {
        node.catch_up(&nodes[0]).await;
        assert_eq!(texts(node), texts(&nodes[0]));
    }
    assert_eq!(texts(&nodes[0]).len(), 500);
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_write_and_names_leader() {
    let (_network, nodes) = three(settings()).await;
    let Err(ProposeError::NotLeader(Some(leader))) = nodes[1].propose("x").await else { panic!("it took the write") };
    assert_eq!((leader.id, leader.address), (nodes[0].id, nodes[0].server.address.clone()));
    assert_eq!(nodes[0].consensus.status().role, Role::Leader);
    assert_eq!(nodes[1].consensus.status().role, Role::Follower);
    assert_eq!(nodes[1].consensus.membership().voters.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn server_recovers_after_losing_unsynced_data() {
    let (_network, mut nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    nodes[2].kill().await;
    nodes[0].propose("meanwhile").await.unwrap();
    nodes[2] = nodes[2].restart().await;
    nodes[2].catch_up(&nodes[0]).await;
    assert_eq!(texts(&nodes[2]), ["before", "meanwhile"]);
}

/// openraft ee460f37: entries and votes were acknowledged before they were durable.
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_cluster_wide_power_loss() {
    let (_network, mut nodes) = three(settings()).await;
    for round in 0..3 {
        for write in 0..10 {
            nodes[0].propose(&format!("{round}.{write}")).await.unwrap();
        }
        for node in &nodes {
            node.kill().await;
        }
        for node in &mut nodes {
            *node = node.restart().await;
        }
        let leader = leader_of(&nodes).await;
        nodes.swap(0, leader);
        nodes[0].consensus.read_barrier().await.unwrap();
        assert_eq!(texts(&nodes[0]).len(), (round + 1) * 10);
    }
}

#[tokio::test(start_paused = true)]
async fn failover_completes_within_two_seconds() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    nodes[0].kill().await;
    let died = Instant::now();
    let leader = nodes[1].leader_not(Some(nodes[0].id)).await;
    let next = nodes.iter().find(|node| node.id == leader.id).unwrap();
    eventually("the new leader to know", WAIT_TIMEOUT, || holds(next.consensus.is_leader())).await;
    next.propose("after").await.unwrap();
    assert!(died.elapsed() < Duration::from_millis(2_500), "{:?}", died.elapsed());
    assert_eq!(texts(next), ["before", "after"]);
    let back = nodes[0].restart().await;
    back.catch_up(next).await;
    assert_eq!(texts(&back), ["before", "after"]);
}

/// No simulation seed covers this: a leader must not use its lease before an entry of its own term has established what
/// its predecessor committed.
#[tokio::test(start_paused = true)]
async fn new_leader_uses_lease_only_after_entry_of_its_term() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    let before = *nodes[0].consensus.inner.applied.borrow();
    nodes[0].kill().await;
    let leader = nodes[1].leader_not(Some(nodes[0].id)).await;
    let next = nodes.iter().find(|node| node.id == leader.id).unwrap();
    eventually("the new leader to read alone", WAIT_TIMEOUT, || holds(next.consensus.lease_valid())).await;
    assert!(!next.consensus.lease_valid_with(before) && !next.consensus.lease_valid_with(None));
}

#[tokio::test(start_paused = true)]
async fn a_new_server_gets_a_snapshot_and_then_a_vote() {
    let settings = with_compaction(40, 0);
    let (network, nodes) = three(settings.clone()).await;
    let leader = &nodes[0];
    for number in 0..400 {
        leader.propose(&format!("write {number} {}", "x".repeat(3_000))).await.unwrap();
    }
    eventually("a snapshot", WAIT_TIMEOUT, || holds(leader.consensus.status().snapshot > 300)).await;
    let new = Node::start(&network, 9, MemoryFs::new(), settings).await;
    assert!(!new.consensus.is_initialized().await);
    leader.consensus.add_learner(new.id, new.server.clone()).await.unwrap();
    new.catch_up(leader).await;
    assert_eq!(texts(&new), texts(leader));
    assert!(new.consensus.status().snapshot > 300, "it came by a snapshot: {:?}", new.consensus.status());
    assert_eq!(new.consensus.membership().learners[0].id, new.id);
    let voters: BTreeSet<_> = nodes.iter().map(|it| it.id).chain([new.id]).collect();
    leader.consensus.change_voters(voters, FormerVoters::Learn).await.unwrap();
    assert_eq!(leader.consensus.membership().voters.len(), 4);
    new.kill().await;
    let new = new.restart().await;
    assert_eq!(texts(&new)[..300], texts(leader)[..300], "a restart begins with the snapshot");
}

#[tokio::test(start_paused = true)]
async fn with_an_interval_a_snapshot_waits_for_its_time_and_for_enough_entries() {
    const INTERVAL: Duration = Duration::from_secs(30);
    let mut settings = with_compaction(40, 0);
    settings.kept_short.snapshot_interval = Some(INTERVAL);
    let (_network, nodes) = three(settings).await;
    let begin = Instant::now();
    for number in 0..100 {
        nodes[0].propose(&format!("write {number}")).await.unwrap();
    }
    assert!(begin.elapsed() < INTERVAL / 2, "the writes themselves took {:?}", begin.elapsed());
    assert!(nodes.iter().all(|node| node.consensus.status().snapshot == 0), "it was not time yet");
    sleep(2 * INTERVAL + Duration::from_secs(1)).await;
    let taken: Vec<u64> = nodes.iter().map(|node| node.consensus.status().snapshot).collect();
    assert!(taken.iter().all(|index| *index >= 100), "{taken:?}");
    for number in 0..30 {
        nodes[0].propose(&format!("few {number}")).await.unwrap();
    }
    sleep(4 * INTERVAL).await;
    let after: Vec<u64> = nodes.iter().map(|node| node.consensus.status().snapshot).collect();
    assert_eq!(after, taken, "there was not enough to take one of");
}

#[tokio::test(start_paused = true)]
async fn compaction_settings_reload_at_runtime() {
    let (_network, nodes) = three(settings()).await;
    let leader = &nodes[0].consensus;
    for number in 0..400 {
        nodes[0].propose(&format!("write {number}")).await.unwrap();
    }
    let first = || leader.inner.metrics.borrow_watched().purged.map_or(0, |last| last.index() + 1);
    sleep(Duration::from_secs(1)).await;
    assert_eq!((leader.status().snapshot, first()), (0, 0), "so few are no reason to take one");
    leader.keep_log_short(RaftLog { snapshot_threshold: 300, ..RaftLog::default() });
    eventually("a snapshot", WAIT_TIMEOUT, || holds(leader.status().snapshot >= 400)).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(first(), 0, "all that it holds is retained for followers");
    leader.keep_log_short(RaftLog { snapshot_threshold: 300, trailing_logs: 100, snapshot_interval: None });
    eventually("a shorter log", WAIT_TIMEOUT, || holds(first() > 0)).await;
    assert_eq!(first(), leader.status().snapshot + 1 - 100);
}

#[tokio::test(start_paused = true)]
async fn a_read_barrier_on_any_server_sees_every_earlier_write() {
    let (_network, nodes) = three(settings()).await;
    for number in 0..20 {
        nodes[0].propose(&format!("{number}")).await.unwrap();
        for node in &nodes {
            node.consensus.read_barrier().await.unwrap();
            assert_eq!(texts(node).len(), number + 1);
        }
    }
    eventually("the lease", WAIT_TIMEOUT, || holds(nodes[0].consensus.lease_valid())).await;
    nodes[0].consensus.lease_read().await.unwrap();
    assert!(!nodes[1].consensus.lease_valid());
    assert!(matches!(nodes[1].consensus.lease_read().await, Err(ReadError::NotLeader(Some(_)))));
    assert!(nodes[1].consensus.last_contact() < Duration::from_millis(500));
}

#[tokio::test(start_paused = true)]
async fn lease_read_waits_for_commit_index_sent_to_followers() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    let leader = &nodes[0].consensus;
    eventually("the lease", WAIT_TIMEOUT, || holds(leader.lease_valid())).await;
    leader.lease_read().await.unwrap();
    // Simulate a follower that received the next commit index and applied it before the leader.
    leader.inner.links.announced_commit.store(leader.applied() + 1, std::sync::atomic::Ordering::SeqCst);
    let early = tokio::time::timeout(Duration::from_millis(50), leader.lease_read()).await;
    assert!(early.is_err(), "it responded before it had applied what others may have shown");
    let (read, written) = tokio::join!(leader.lease_read(), nodes[0].propose("next"));
    assert!(read.is_ok() && written.is_ok());
    assert_eq!(texts(&nodes[0]), ["before", "next"]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_reads_and_writes_nothing() {
    let (network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    network.isolate(&nodes[0].server.address);
    let next = nodes[1].leader_not(Some(nodes[0].id)).await;
    // From the moment another can lead, the old one must not trust its lease.
    assert!(!nodes[0].consensus.lease_valid());
    assert!(nodes[0].consensus.read_barrier().await.is_err());
    assert!(nodes[0].propose("lost").await.is_err());
    let next = nodes.iter().find(|node| node.id == next.id).unwrap();
    eventually("the new leader to know", WAIT_TIMEOUT, || holds(next.consensus.is_leader())).await;
    next.propose("after").await.unwrap();
    network.heal();
    eventually("the old leader to follow", WAIT_TIMEOUT, || holds(nodes[0].consensus.status().role == Role::Follower))
        .await;
    nodes[0].catch_up(next).await;
    assert_eq!(texts(&nodes[0]), ["before", "after"]);
}

#[tokio::test(start_paused = true)]
async fn server_without_quorum_reports_no_leader() {
    let silence = Duration::from_secs(2);
    // The survivor is first the leader, then a follower.
    for left in [0, 2] {
        let (_network, nodes) = three(settings()).await;
        nodes[0].propose("before").await.unwrap();
        eventually("it to know the leader", WAIT_TIMEOUT, || holds(nodes[left].consensus.is_led(silence))).await;
        for lost in nodes.iter().filter(|node| node.id != nodes[left].id) {
            lost.kill().await;
        }
        eventually("it to miss the leader", WAIT_TIMEOUT, || holds(!nodes[left].consensus.is_led(silence))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn follower_of_a_leader_without_a_quorum_reports_no_leader_until_the_quorum_returns() {
    let silence = Duration::from_secs(2);
    let (network, mut nodes) = five(settings()).await;
    let leader = leader_of(&nodes).await;
    nodes.swap(0, leader);
    nodes[0].propose("before").await.unwrap();
    let follower = &nodes[1].consensus;

    for lost in &nodes[2..] {
        network.isolate(&lost.server.address);
    }
    eventually("it to miss the leader", WAIT_TIMEOUT, || holds(!follower.is_led(silence))).await;

    // The leader probes several times meanwhile.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(60) {
        assert!(!follower.is_led(silence), "after {:?}", begun.elapsed());
        sleep(Duration::from_millis(100)).await;
    }
    assert!(nodes[0].consensus.is_leader() && follower.last_contact() > Duration::from_secs(60));

    network.heal();
    eventually("it to know a leader", WAIT_TIMEOUT, || holds(follower.is_led(silence))).await;
}

#[tokio::test(start_paused = true)]
async fn follower_read_does_not_wait_for_dead_leader() {
    let (network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    nodes[1].consensus.read_barrier().await.unwrap();
    network.silence(&nodes[0].server.address);
    let begun = Instant::now();
    while nodes[1].consensus.read_barrier().await.is_err() {
        sleep(Duration::from_millis(25)).await;
    }
    assert!(begun.elapsed() < settings().deadline / 2, "it took {:?}", begun.elapsed());
    assert_eq!(texts(&nodes[1]), ["before"]);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_was_cut_off_comes_back_without_an_election() {
    let (network, nodes) = three(settings()).await;
    let term = nodes[0].consensus.status().term;
    network.isolate(&nodes[2].server.address);
    sleep(Duration::from_secs(20)).await;
    nodes[0].propose("meanwhile").await.unwrap();
    network.heal();
    nodes[2].catch_up(&nodes[0]).await;
    sleep(Duration::from_secs(5)).await;
    for node in &nodes {
        assert_eq!(node.consensus.status().term, term, "pre-vote keeps the term unchanged");
    }
    assert!(nodes[0].consensus.is_leader());
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_on_request() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    let began = Instant::now();
    nodes[0].consensus.transfer_leader(Some(nodes[1].id)).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    assert!(!nodes[0].consensus.lease_valid());
    eventually("the new leader to know", WAIT_TIMEOUT, || holds(nodes[1].consensus.is_leader())).await;
    nodes[1].propose("after").await.unwrap();
    assert!(matches!(nodes[0].consensus.transfer_leader(None).await, Err(MembershipError::NotLeader(_))));
}

#[tokio::test(start_paused = true)]
async fn members_are_removed_with_leader_last() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].consensus.remove(nodes[2].id).await.unwrap();
    assert_eq!(nodes[0].consensus.membership().voters.len(), 2);
    assert!(matches!(nodes[0].consensus.remove(nodes[2].id).await, Err(MembershipError::Refused(_))));
    nodes[2].kill().await;
    nodes[0].consensus.remove(nodes[0].id).await.unwrap();
    nodes[1].leader_not(Some(nodes[0].id)).await;
    eventually("the new leader to know", WAIT_TIMEOUT, || holds(nodes[1].consensus.is_leader())).await;
    nodes[1].propose("alone").await.unwrap();
    assert_eq!(nodes[1].consensus.membership().voters.len(), 1);
}

/// openraft #1246: a cluster of one did not apply its log again.
#[tokio::test(start_paused = true)]
async fn a_cluster_of_one_applies_its_log_again_after_a_restart() {
    let network = Network::default();
    let mut node = Node::start(&network, 1, MemoryFs::new(), settings()).await;
    node.consensus.initialize(members([&node])).await.unwrap();
    node.leader_not(None).await;
    for number in 0..30 {
        node.propose(&format!("{number}")).await.unwrap();
    }
    // It becomes the leader again without any peer.
    sleep(Duration::from_secs(10)).await;
    assert!(node.consensus.lease_valid());
    assert!(node.consensus.initialize(members([&node])).await.is_err());
    node.kill().await;
    node = node.restart().await;
    node.leader_not(None).await;
    node.consensus.read_barrier().await.unwrap();
    assert_eq!(texts(&node).len(), 30);
    assert!(node.consensus.is_initialized().await);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_writes_until_there_is_room() {
    let network = Network::default();
    let node = Node::start(&network, 1, MemoryFs::new(), settings()).await;
    node.consensus.initialize(members([&node])).await.unwrap();
    node.leader_not(None).await;
    node.propose("first").await.unwrap();
    node.fs.set_capacity(Some(600 << 10));
    let mut refused = None;
    for number in 0..40 {
        if let Err(error) = node.propose(&format!("{number} {}", "x".repeat(20 << 10))).await {
            refused = Some(error);
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(refused, Some(ProposeError::NoSpace));
    assert!(node.consensus.fatal().borrow().is_none());
    node.fs.set_capacity(None);
    sleep(Duration::from_secs(2)).await;
    node.propose("again").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_does_not_fit_never_stops_raft() {
    outlast_a_disk_without_room_for_a_snapshot(true).await;
}

#[tokio::test(start_paused = true)]
async fn first_snapshot_that_does_not_fit_never_stops_raft() {
    outlast_a_disk_without_room_for_a_snapshot(false).await;
}

async fn outlast_a_disk_without_room_for_a_snapshot(has_snapshot: bool) {
    let node = Node::start(&Network::default(), 1, MemoryFs::new(), with_compaction(16, 0)).await;
    node.consensus.initialize(members([&node])).await.unwrap();
    node.leader_not(None).await;
    let snapshot_after_writes = async |seconds| {
        for _ in 0..16 {
            node.propose("write").await.unwrap();
        }
        sleep(Duration::from_secs(seconds)).await;
        node.consensus.status().snapshot
    };
    // The log allocates its spare segment meanwhile.
    sleep(Duration::from_secs(1)).await;
    let first = if has_snapshot { snapshot_after_writes(1).await } else { 0 };

    node.fs.set_capacity(Some(0));
    assert_eq!(snapshot_after_writes(1).await, first);
    // Over an hour of attempts, without the timers' ticks in between.
    for _ in 0..750 {
        tokio::time::advance(Duration::from_secs(5)).await;
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(*node.consensus.fatal().borrow(), None);

    node.fs.set_capacity(None);
    assert!(snapshot_after_writes(10).await > first);
}

#[tokio::test(start_paused = true)]
async fn leader_with_full_disk_steps_down_and_recovers() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("first").await.unwrap();
    nodes[0].fs.set_capacity(Some(600 << 10));
    for number in 0..200 {
        if nodes[0].propose(&format!("{number} {}", "x".repeat(20 << 10))).await.is_err() {
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    nodes[1].leader_not(Some(nodes[0].id)).await;
    let leader = if nodes[1].consensus.is_leader() { &nodes[1] } else { &nodes[2] };
    leader.propose("meanwhile").await.unwrap();
    // It still serves stale reads of what it has applied.
    assert!(texts(&nodes[0]).contains(&"first".to_owned()));
    sleep(Duration::from_secs(5)).await;
    assert!(!nodes[0].consensus.is_leader() && nodes[0].consensus.fatal().borrow().is_none());
    nodes[0].fs.set_capacity(None);
    nodes[0].catch_up(leader).await;
    assert!(texts(&nodes[0]).contains(&"meanwhile".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_fails_is_fatal_and_the_others_go_on() {
    let (_network, nodes) = three(settings()).await;
    nodes[0].propose("before").await.unwrap();
    nodes[0].fs.fail_from(0, Fault::Device);
    let doubtful = nodes[0].propose("doubtful").await;
    assert!(matches!(doubtful, Err(ProposeError::Unavailable(_))), "others may have it: {doubtful:?}");
    eventually("the failure to be reported", WAIT_TIMEOUT, || holds(nodes[0].consensus.fatal().borrow().is_some()))
        .await;
    assert!(matches!(nodes[0].propose("refused").await, Err(ProposeError::Fatal(_))));
    nodes[1].leader_not(Some(nodes[0].id)).await;
}

#[tokio::test(start_paused = true)]
async fn excessive_proposals_are_rejected() {
    let settings = Settings { proposal_queue: 4, ..settings() };
    let (_network, nodes) = three(settings).await;
    let outcomes = join_all((0..100).map(|_| nodes[0].propose("x"))).await;
    assert!(outcomes.contains(&Err(ProposeError::Overloaded { limit: 4 })));
    assert!(outcomes.iter().any(Result::is_ok));
    let large = "x".repeat(Settings::default().entry_bytes);
    assert!(matches!(nodes[0].propose(&large).await, Err(ProposeError::TooLarge { .. })));
}

#[tokio::test(start_paused = true)]
async fn only_servers_addressing_this_server_are_served() {
    let (_network, nodes) = three(settings()).await;
    let (_near, far) = tokio::io::duplex(1024);
    let client = PeerIdentity::Client { node: "a".to_owned() };
    assert!(matches!(nodes[0].consensus.serve(&client, Box::new(far)).await, Err(ServeError::Refused(_))));
    let (near, far) = tokio::io::duplex(1024);
    drop(near);
    assert!(nodes[0].consensus.serve(&PeerIdentity::Server, Box::new(far)).await.is_ok());
    let (_near, far) = tokio::io::duplex(1024);
    let silent = nodes[0].consensus.serve(&PeerIdentity::Server, Box::new(far)).await;
    assert!(matches!(silent, Err(ServeError::TooSlow(_))), "{silent:?}");
}

/// Sends a hello and returns the server's result.
async fn greet(node: &Node, to: ServerId, version: u32, cluster: Option<&str>) -> Result<(), ServeError> {
    let (near, far) = tokio::io::duplex(1024);
    let cluster = cluster.map(str::to_owned);
    let hello = Request::Hello { version, from: [5; 16].into(), to: to.0.into(), cluster, is_only_voter: None };
    let mut sink = FramedWrite::new(near, wire::framing());
    sink.send(Bytes::from(codec::encode(&hello))).await.unwrap();
    drop(sink);
    node.consensus.serve(&PeerIdentity::Server, Box::new(far)).await
}

#[tokio::test(start_paused = true)]
async fn a_stream_for_another_server_version_or_cluster_is_refused() {
    let (_network, nodes) = three(settings()).await;
    let is_refused = async |to: &Node, version, cluster| {
        matches!(greet(&nodes[0], to.id, version, cluster).await, Err(ServeError::Refused(_)))
    };
    assert!(is_refused(&nodes[0], wire::VERSION, Some("ours")).await, "this server has no cluster ID yet");

    nodes[0].directory.set_cluster_id("ours").unwrap();
    greet(&nodes[0], nodes[0].id, wire::VERSION, Some("ours")).await.unwrap();
    assert!(is_refused(&nodes[1], wire::VERSION, Some("ours")).await);
    assert!(is_refused(&nodes[0], wire::VERSION + 1, Some("ours")).await);
    assert!(is_refused(&nodes[0], wire::VERSION, Some("other")).await);
    assert!(is_refused(&nodes[0], wire::VERSION, None).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_works_with_threads_and_real_files() {
    let path = std::env::temp_dir().join(format!("lictor-consensus-{}", std::process::id()));
    let settings = Settings { drive: Drive::Threads, ..with_compaction(100, 10_000) };
    for round in 0..2 {
        let machine = Arc::new(Machine::default());
        let directory = DataDirectory::open(Arc::new(RealFs), &path, &SystemRng).unwrap();
        let id = directory.server_id();
        let dependencies = Dependencies {
            directory: Arc::new(directory),
            transport: Network::default().transport("alone"),
            machine: machine.clone(),
            tasks: Tasks::new(),
            roles: RoleCounters::default(),
        };
        let consensus = Consensus::start(settings.clone(), dependencies).await.unwrap();
        if round == 0 {
            let server = Server { name: "alone".to_owned(), address: "alone:8300".to_owned() };
            consensus.initialize(BTreeMap::from([(id, server)])).await.unwrap();
        }
        consensus.leader().wait_for(Option::is_some).await.unwrap();
        for _ in 0..40 {
            let outcomes = join_all((0..50).map(|_| consensus.propose(b"write".to_vec()))).await;
            assert!(outcomes.iter().all(Result::is_ok));
        }
        consensus.read_barrier().await.unwrap();
        assert_eq!(machine.0.lock().len(), (round + 1) * 2_000);
        consensus.shutdown().await;
    }
    std::fs::remove_dir_all(&path).unwrap();
}

#[tokio::test(start_paused = true)]
async fn injected_faults_are_detected() {
    let injected = Bug::AckBeforeFsync.inject();
    let (_network, mut nodes) = three(settings()).await;
    nodes[0].propose("acknowledged").await.unwrap();
    for node in &nodes {
        node.kill().await;
    }
    nodes[0] = nodes[0].restart().await;
    sleep(Duration::from_secs(5)).await;
    assert!(texts(&nodes[0]).is_empty(), "it was never synced");

    drop(injected);
    let _injected = Bug::ReadWithoutQuorum.inject();
    let (network, nodes) = three(settings()).await;
    network.isolate(&nodes[0].server.address);
    assert!(nodes[0].consensus.read_barrier().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn servers_survive_disks_torn_at_random() {
    for seed in 0..6 {
        let rng = lictor_runtime::SeededRng::new(seed);
        let (_network, mut nodes) = three(with_compaction(30, 10)).await;
        let mut acknowledged = 0;
        for round in 0..4 {
            let outcomes = join_all((0..60).map(|number| {
                let node = &nodes[0];
                async move {
                    sleep(Duration::from_millis(number)).await;
                    node.propose(&format!("{round}.{number}")).await
                }
            }))
            .await;
            acknowledged += outcomes.iter().filter(|outcome| outcome.is_ok()).count();
            for node in &nodes {
                node.fs.crash(Crash::Random(&rng));
                node.kill().await;
            }
            for node in &mut nodes {
                *node = node.restart().await;
            }
            let leader = leader_of(&nodes).await;
            nodes.swap(0, leader);
            nodes[0].consensus.read_barrier().await.unwrap();
            assert!(texts(&nodes[0]).len() >= acknowledged, "seed {seed}, round {round}");
        }
        nodes[1].catch_up(&nodes[0]).await;
        assert_eq!(texts(&nodes[1]), texts(&nodes[0]), "seed {seed}");
        for node in &nodes {
            node.kill().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn follower_whose_disk_hangs_is_out_of_contact() {
    let (_network, nodes) = three(settings()).await;
    sleep(Duration::from_millis(20)).await;

    nodes[2].fs.set_latency(Duration::from_secs(60));
    nodes[0].propose("written").await.unwrap();
    sleep(Duration::from_secs(2)).await;

    let progress = nodes[0].consensus.status().progress;
    let silence = |node: &Node| progress[&node.id].contact.unwrap();
    assert!(silence(&nodes[1]) < Duration::from_millis(200), "{progress:?}");
    assert!(silence(&nodes[2]) >= Duration::from_secs(2), "{progress:?}");
}
