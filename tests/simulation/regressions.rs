//! Regressions from other systems involving delayed messages, one-way links and snapshots, run with seeds biased
//! towards those faults. `design/testing.md` lists them all.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_types::rpc::Report;
use lictor_types::session::SessionBehavior;
use lictor_types::{Answer, Block, Command, Consistency, Credential, Index, Operation, Query, QueryOptions, Session};
use tokio::time::{Instant, sleep, sleep_until};

use crate::clients::registration;
use crate::faults::Bias;
use crate::read_your_writes::{KEY, TestCluster, put};
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{SERVERS, address};
use crate::{checked, number};

/// Seeds of each kind in a full run.
const SEEDS: u64 = 6;
/// A seed has only a few strangers, of many combinations of data and flags.
const STRANGER_SEEDS: u64 = 60;

fn all_well(bias: Bias, change: impl Fn(&mut Plan)) {
    for seed in 1..=lictor_tests::sized(1, SEEDS) {
        // Use different seeds from the main simulation.
        let mut plan = Plan::of(1_000_000 + seed);
        plan.bias = bias;
        change(&mut plan);
        let report = checked(plan);
        assert_eq!(report.violations, Vec::<String>::new(), "seed {}", plan.seed);
        assert_eq!(report.undecided, 0, "an undecided history does not count as a pass");
        assert!(report.acknowledged > 100, "seed {}: {} operations", plan.seed, report.acknowledged);
    }
}

/// openraft cecb5de8, fbbf37b1, #1500: responses that arrived after a log truncation were counted for the new entries.
#[test]
fn openraft_cecb5de8_fbbf37b1_1500_late_responses_after_truncation_form_no_quorum() {
    all_well(Bias::Reversions, |_| {});
}

/// openraft #1747: lease reads were served during a leadership transfer.
#[test]
fn openraft_1747_no_stale_read_during_leadership_transfer() {
    all_well(Bias::Transfers, |_| {});
}

/// openraft #1892, #1808, #1828: snapshots conflicted with log entries and membership.
#[test]
fn openraft_1892_1808_1828_snapshots_work_with_fully_purged_logs() {
    all_well(Bias::Snapshots, |plan| {
        plan.shape.snapshot_entries = 15;
        plan.shape.trailing_logs = 0;
    });
}

/// Servers join, are promoted, lose their disks and are removed under other faults. RethinkDB 2.2.3 and others had
/// split brains here.
#[test]
fn members_change_under_faults() {
    all_well(Bias::Members, |_| {});
}

/// Ours: a follower that was restored from an older copy of its data directory never caught up.
#[test]
fn follower_restored_from_a_backup_rejoins_as_a_new_server() {
    for seed in 1..=lictor_tests::sized(1, SEEDS) {
        let report = checked(Plan { bias: Bias::Backups, ..Plan::of(1_000_000 + seed) });
        assert_eq!(report.violations, Vec::<String>::new(), "seed {}", report.seed);
        assert!(report.member_changes > 0, "seed {}: no restored server was replaced", report.seed);
    }
}

/// Ours: beside an emptied server with `-bootstrap`, the majority exited, forwarded its writes there, or joined it.
#[test]
fn no_stranger_harms_the_majority() {
    let seeds = match number("LICTOR_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("LICTOR_SEEDS").unwrap_or(lictor_tests::sized(4, STRANGER_SEEDS)),
    };

    let mut problems = Vec::new();
    for seed in seeds {
        let report = checked(Plan { bias: Bias::Strangers, talk: number("LICTOR_SEED").is_some(), ..Plan::of(seed) });
        problems.extend(report.violations.iter().take(3).map(|violation| format!("seed {seed}: {violation:.400}")));
        if report.strangers == 0 || report.undecided > 0 {
            problems.push(format!("seed {seed} had no stranger, or an undecided history, so it does not count"));
        }
    }

    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Consul, at scale: a watch on a constantly changing key overloaded its client and server.
#[test]
fn consul_scale_hot_key_watch_is_rate_limited() {
    const WRITES: usize = 500;
    on_simulated_time(3, async {
        let cluster = TestCluster::begin().await;
        let datacenter = cluster.servers.handle(cluster.leader).expect("it runs").datacenter;
        let writes = async {
            for number in 1..=WRITES {
                put(&*datacenter, &number.to_string()).await;
            }
        };
        let watches = async {
            let (mut responses, mut after) = (0_u128, Index(1));
            loop {
                let freshness = QueryOptions {
                    consistency: Consistency::Default,
                    block: Some(Block { after, wait_millis: 60_000 }),
                };
                let read = datacenter.read(&Credential::anonymous(), Query::KvGet(KEY.into()), freshness).await;
                let read = read.expect("a response");
                (responses, after) = (responses + 1, read.index);
                let Answer::KvEntry(Some(entry)) = read.answer else { continue };
                if entry.value == WRITES.to_string().into_bytes() {
                    return responses;
                }
            }
        };
        let begin = Instant::now();
        let ((), responses) = tokio::join!(writes, watches);
        let hundredths = begin.elapsed().as_millis() / 10;
        assert!(responses <= hundredths + 2, "{responses} responses in {hundredths} hundredths of a second");
        assert!(responses > 20, "{responses} responses to {WRITES} writes");
        cluster.tasks.cancel();
    });
}

/// Ours: a deposed leader renewed a session after the new leader confirmed its state. The new leader, which owns the
/// session timers, then expired the session before its TTL.
#[test]
fn session_is_renewed_by_leader_that_owns_its_timer() {
    const TTL: Duration = Duration::from_secs(10);
    on_simulated_time(4, async {
        let cluster = TestCluster::begin().await;
        let anonymous = Credential::anonymous();
        let former = cluster.servers.handle(cluster.leader).expect("it runs").datacenter;
        let node = Command::Register(Box::new(registration("n1")));
        former.write(&anonymous, node).await.expect("a leader");
        let session = Session {
            id: "00000000-0000-4000-8000-000000000001".into(),
            name: String::new(),
            node: "n1".parse().expect("a legal name"),
            lock_delay: 0,
            behavior: SessionBehavior::Release,
            ttl: format!("{}s", TTL.as_secs()),
            node_checks: Vec::new(),
            service_checks: Vec::new(),
            create_index: Index(0),
            modify_index: Index(0),
        };
        let id = session.id.clone();
        former.write(&anonymous, Command::SessionCreate(session)).await.expect("a leader");

        let others: Vec<usize> = (0..SERVERS).filter(|server| *server != cluster.leader).collect();
        let each =
            |change: &dyn Fn(&str, &str)| others.iter().for_each(|it| change(&address(cluster.leader), &address(*it)));
        each(&|former, other| cluster.cut(former, other));
        writable_at(&cluster.servers, &others, Duration::from_secs(30)).await.expect("another server is leader");
        // An unrenewed session expires within twice its TTL.
        sleep(TTL * 6 / 5).await;
        // Saturate the in-flight quorum checks, so that the next one queues and reaches the new leader.
        let freshness = QueryOptions { consistency: Consistency::Consistent, block: None };
        for reader in 0..10 {
            let former = Arc::clone(&former);
            cluster.tasks.spawn(async move {
                sleep(Duration::from_millis(20 * reader)).await;
                drop(former.read(&Credential::anonymous(), Query::KvGet(KEY.into()), freshness).await);
            });
        }
        let renewal = async {
            sleep(Duration::from_millis(200)).await;
            let sent_at = Instant::now();
            (sent_at, former.operate(&anonymous, Operation::RenewSession(id.clone())).await)
        };
        let repaired = async {
            sleep(Duration::from_millis(250)).await;
            each(&|former, other| cluster.repair(former, other));
        };
        let ((sent_at, renewed), ()) = tokio::join!(renewal, repaired);
        assert!(matches!(renewed, Ok(Report::Session(Some(_)))), "{renewed:?}");
        sleep_until(sent_at + TTL).await;
        let state = cluster.servers.states()[others[0]].clone().expect("it runs");
        assert!(state.session(&id).is_some(), "it ended before its TTL was over");
        cluster.tasks.cancel();
    });
}
