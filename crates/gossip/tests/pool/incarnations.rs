//! Incarnation rules: left members stay left, live members refute accusations, and joins reach every member.

use std::collections::HashSet;

use lictor_gossip::wire::kind;
use lictor_gossip::wire::swim::{Accusation, Alive};
use lictor_gossip::{Change, Core, Event, Status, Timing, push_pull_interval};
use lictor_runtime::Rng;

use crate::large::{large, members, serialize};
use crate::simulation::{RecordedEvent, Simulation, address, name, old_alive};
use crate::{SECOND, from_environment, seed, status};

#[test]
fn stale_alive_does_not_resurrect_left_member() {
    let _guard = serialize();
    no_resurrection(members());
}

/// The failure detector drops left members after a full probe round, which in a large pool outlasts the test.
#[test]
fn stale_alive_does_not_resurrect_forgotten_member() {
    no_resurrection(100);
}

fn no_resurrection(count: usize) {
    let mut sim = Simulation::formed(seed(), count, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    // Partition ten members while others leave. Their stale view must not resurrect the leavers.
    for number in 90..100 {
        sim.side[number] = 1;
    }
    let leavers = [3, 4, 5];
    for leaver in leavers {
        sim.with(leaver, |core, now| core.leave(now));
    }
    sim.run(15 * SECOND);
    let records: Vec<_> =
        leavers.iter().map(|it| sim.cores[*it].as_ref().expect("the core exists").own_record()).collect();
    for leaver in leavers {
        assert!(sim.events.iter().any(|it| it.by == leaver && matches!(it.event, Event::Gone)));
        sim.kill(leaver);
    }
    // Long enough that the failure detector of a hundred forgets them.
    sim.run(130 * SECOND);
    for leaver in leavers {
        assert_eq!(status(&sim, leaver, 10), Some(Status::Left));
    }
    let healed = sim.now;
    for number in 90..100 {
        sim.side[number] = 0;
    }
    for (record, to) in records.iter().zip([20, 30, 40]) {
        sim.inject(to, &old_alive(record, 1));
        // A stale `alive` with a previous address.
        let (node, meta, versions, mut packet) = (record.name(), record.meta(), record.versions(), Vec::new());
        Alive { incarnation: 1, node, address: address(count + to), meta, versions }.encode(&mut packet);
        sim.inject(to + 1, &packet);
    }
    sim.run((300 * SECOND).max(2 * push_pull_interval(Timing::lan().push_pull_interval, count)));
    let names: HashSet<String> = leavers.iter().map(|it| name(*it)).collect();
    for recorded in sim.events.iter().filter(|it| it.at > healed) {
        if let Some(raised) = recorded.changed(Change::Joined) {
            assert!(!names.contains(&raised), "{raised} was resurrected at {} by a stale message", recorded.by);
        }
    }
    for by in sim.living() {
        for leaver in leavers {
            assert_eq!(status(&sim, leaver, by), Some(Status::Left), "{leaver} as {by} sees it");
        }
        let known = sim.cores[by].as_ref().expect("the member is running").members();
        assert_eq!(known.filter(|it| it.status == Status::Alive).count(), count - leavers.len(), "as {by} sees it");
    }
}

#[test]
fn restarted_dead_or_left_member_rejoins_within_seconds() {
    let mut sim = Simulation::formed(seed(), 50, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    sim.with(7, |core, now| core.leave(now));
    sim.kill(8);
    sim.run(15 * SECOND);
    sim.kill(7);
    // Past the time that the failure detector remembers them.
    sim.run(120 * SECOND);
    assert_eq!((status(&sim, 7, 20), status(&sim, 8, 20)), (Some(Status::Left), Some(Status::Failed)));
    for number in [7, 8] {
        sim.restart(number);
        sim.with(number, |core, now| core.join(now, &[address(30)], false));
    }
    sim.run(5 * SECOND);
    for by in sim.living() {
        for number in [7, 8] {
            assert_eq!(status(&sim, number, by), Some(Status::Alive), "{number} as {by} sees it");
        }
    }
}

#[test]
fn false_accusation_is_refuted_everywhere() {
    let _guard = serialize();
    let mut sim = large(Timing::lan());
    sim.run(5 * SECOND);
    let lies = sim.now;
    for victim in [11, 12, 13] {
        let mut packet = Vec::new();
        let node = name(victim);
        Accusation { incarnation: 1, node: &node, from: "node-00099" }.encode(kind::SUSPECT, &mut packet);
        sim.inject(100, &packet);
    }
    sim.run(60 * SECOND);
    assert!(
        !sim.events.iter().any(|it| it.at > lies && it.changed(Change::Failed).is_some()),
        "a suspicion is not a death"
    );
    let mut packet = Vec::new();
    Accusation { incarnation: 9, node: &name(14), from: "node-00099" }.encode(kind::DEAD, &mut packet);
    sim.inject(100, &packet);
    sim.run(20 * SECOND);
    for by in sim.living() {
        for victim in 11..15 {
            assert_eq!(status(&sim, victim, by), Some(Status::Alive), "{victim} as {by} sees it");
        }
    }
}

/// Lifeguard's buddy system. Broadcasts are disabled, and the first direct warning is due only after the test.
#[test]
fn probe_carries_suspicion_to_suspect() {
    let timing = Timing { gossip_nodes: 0, packet_size: 0, suspicion: 60, ..Timing::lan() };
    let mut sim = Simulation::formed(seed(), 2, timing, |_| {});
    let mut packet = Vec::new();
    Accusation { incarnation: 1, node: &name(1), from: &name(0) }.encode(kind::SUSPECT, &mut packet);
    sim.inject(0, &packet);
    sim.run(3 * SECOND);
    let metrics = sim.cores[1].as_ref().expect("the member is running").figures();
    assert!(metrics.queued_rumours > 0, "it has nothing to refute: {metrics:?}");
}

/// With ten thousand members, a hundred of them stalled at any time, refutations got lost among suspicions and caused
/// 41 false deaths.
#[test]
fn stalled_member_that_missed_refutation_declares_no_death() {
    // Disable push/pull, which would deliver the refutation.
    let never = 86_400 * SECOND;
    let mut sim = Simulation::formed(
        seed(),
        20,
        Timing { push_pull_interval: never, reconnect_interval: never, ..Timing::lan() },
        |_| {},
    );
    let (deaf, victim, mut packet) = (3, 11, Vec::new());
    Accusation { incarnation: 1, node: &name(victim), from: &name(1) }.encode(kind::SUSPECT, &mut packet);
    sim.side[deaf] = 1;
    sim.inject(victim, &packet);
    sim.run(3 * SECOND);
    sim.side[deaf] = 0;
    sim.inject(deaf, &packet);
    sim.stalled[deaf] = sim.now + 60 * SECOND;
    sim.run(70 * SECOND);
    let is_death = |recorded: &&RecordedEvent| recorded.changed(Change::Failed) == Some(name(victim));
    assert_eq!(sim.events.iter().filter(is_death).count(), 0);
}

#[test]
fn missed_refutation_arrives_through_third_member() {
    let mut sim = Simulation::formed(seed(), 20, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    let (deaf, victim) = (3, 11);
    sim.side[deaf] = 1;
    // The victim refutes; all but the partitioned member learn its new incarnation.
    let node = name(victim);
    let lie = |kind, incarnation| {
        let mut packet = Vec::new();
        Accusation { incarnation, node: &node, from: "node-00001" }.encode(kind, &mut packet);
        packet
    };
    sim.inject(victim, &lie(kind::SUSPECT, 1));
    sim.run(3 * SECOND);
    sim.side[deaf] = 0;
    // The broadcast has finished, so only a push/pull can deliver it.
    sim.run(120 * SECOND);
    let before = sim.now;
    sim.inject(deaf, &lie(kind::DEAD, 1));
    sim.run(SECOND);
    let is_fooled = |recorded: &&crate::simulation::RecordedEvent| {
        recorded.by == deaf
            && recorded.at >= before
            && recorded.changed(Change::Failed).as_deref() == Some(node.as_str())
    };
    assert_eq!(sim.events.iter().filter(is_fooled).count(), 0, "it does not know that this was refuted");
}

#[test]
fn members_that_join_one_by_one_know_each_other() {
    let mut sim = Simulation::new(seed(), Timing::lan(), |_| {});
    let count = from_environment("LICTOR_GOSSIP_JOINS", crate::sized(100, 300));
    for number in 0..count {
        sim.add();
        if number > 0 {
            let other = sim.rng.below(number as u64) as usize;
            sim.with(number, |core, now| core.join(now, &[address(other)], false));
        }
        // Ten a second, or all within a minute.
        sim.run((SECOND / 10).min(60 * SECOND / count as u32));
    }
    let joined = sim.now;
    let limit = joined + 5 * push_pull_interval(Timing::lan().push_pull_interval, count);
    // Missed broadcasts are repaired by the next push/pull.
    while !sim.cores.iter().flatten().all(|core| core.living_count() == count) {
        assert!(sim.now < limit, "all know all after some push/pulls");
        sim.run(SECOND);
    }
    println!(
        "\nsummary: gossip: {count} members joined in {:.0} s, and knew each other {:.0} s later",
        joined.as_secs_f64() - 1.0,
        (sim.now - joined).as_secs_f64()
    );
    let joined = sim.events.iter().filter(|it| matches!(it.event, Event::Joined { reached: 1, .. })).count();
    assert_eq!(joined, count - 1);
}

#[test]
fn pools_merging_through_one_member_converge_immediately() {
    for seed in 0..200 {
        let mut sim = Simulation::new(seed, Timing::lan(), |_| {});
        let join = |sim: &mut Simulation, from: usize, to: usize| {
            sim.with(from, |core, now| core.join(now, &[address(to)], false));
            sim.run(SECOND);
        };
        (0..5).for_each(|_| {
            sim.add();
        });
        join(&mut sim, 1, 0);
        join(&mut sim, 3, 2);
        join(&mut sim, 4, 2);
        // Only member 0 knows both pools, so member 1 depends on its broadcasts alone.
        join(&mut sim, 0, 2);
        let living: Vec<usize> = sim.cores.iter().flatten().map(Core::living_count).collect();
        assert_eq!(living, [5; 5], "seed {seed}");
    }
}

#[test]
fn push_pull_delivers_refutation_lost_over_udp() {
    let mut sim = Simulation::formed(seed(), 2, Timing::lan(), |_| {});
    sim.loss_per_mille = 1_000;
    let accused = name(0);
    let accuse = |kind: u8| {
        let mut packet = Vec::new();
        Accusation { incarnation: 1, node: &accused, from: "node-00099" }.encode(kind, &mut packet);
        packet
    };
    sim.inject(0, &accuse(kind::SUSPECT));
    sim.run(70 * SECOND);
    sim.inject(1, &accuse(kind::DEAD));
    sim.run(SECOND);
    assert!(!sim.events.iter().any(|it| it.changed(Change::Failed).is_some()), "it refuted that long ago");
}

#[test]
fn uniformly_slow_members_stop_suspecting_each_other() {
    let count = 200;
    let mut sim = Simulation::formed(seed(), count, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    // Model a shared overloaded host, where a round trip exceeds the probe interval.
    sim.delay = 1_100 * SECOND / 1_000;
    sim.run(60 * SECOND);
    let (settled, packets, seconds) = (sim.now, sim.packets, 60);
    sim.run(seconds as u32 * SECOND);
    let each = (sim.packets - packets) as f64 / (count as u64 * seconds) as f64;
    let failed = sim.events.iter().filter(|it| it.at > settled && it.changed(Change::Failed).is_some()).count();
    println!("{each:.2} packets per member and second, {failed} failure events");
    assert!(each < 2.5, "{each:.1} packets per member and second: they still accuse and refute");
    assert_eq!(failed, 0, "all live");
}
