//! Properties of large pools: 1,000 members, or `LICTOR_GOSSIP_MEMBERS`.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lictor_gossip::{Change, Core, Event, KeyOperation, Keyring, Status, Timing, suspicion_timeout};
use lictor_runtime::Rng;

use crate::simulation::{Simulation, name};
use crate::{SECOND, from_environment, processor_time, seed, sized};

/// How many members the pools here have.
pub(crate) fn members() -> usize {
    from_environment("LICTOR_GOSSIP_MEMBERS", 1_000)
}

/// Pool size for the tests whose cost grows fastest. A small run uses 300 members.
fn members_of_slow_tests() -> usize {
    from_environment("LICTOR_GOSSIP_MEMBERS", sized(300, 1_000))
}

/// From this size on, tests run serially because two pools would exhaust memory.
const ONE_AT_A_TIME: usize = 3_000;

pub(crate) fn serialize() -> Option<MutexGuard<'static, ()>> {
    static SERIAL: Mutex<()> = Mutex::new(());
    (members() >= ONE_AT_A_TIME).then(|| SERIAL.lock().unwrap_or_else(PoisonError::into_inner))
}

pub(crate) fn large(timing: Timing) -> Simulation {
    Simulation::formed(seed(), members(), timing, |_| {})
}

/// RSS of this process in bytes.
fn resident() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    4096 * text.split(' ').nth(1).and_then(|it| it.parse::<usize>().ok()).unwrap_or_default()
}

/// The given quantile, in seconds.
fn within(sorted: &[Duration], share: f64) -> f64 {
    sorted[((sorted.len() - 1) as f64 * share) as usize].as_secs_f64()
}

#[test]
fn idle_member_costs_two_packets_and_one_wakeup_per_second() {
    let _guard = serialize();
    let before = resident();
    let (mut sim, count) = (large(Timing::lan()), members() as u64);
    sim.run(5 * SECOND);
    let (packets, bytes, streamed, woken) = (sim.packets, sim.bytes, sim.streamed, sim.woken);
    let clocks = |sim: &Simulation| sim.cores.iter().flatten().map(Core::seen_clocks).collect::<Vec<_>>();
    let (seconds, seen, began) = (30, clocks(&sim), processor_time());
    sim.run(seconds as u32 * SECOND);
    let took = processor_time() - began;
    let each = |after: u64, before: u64| (after - before) as f64 / (count * seconds) as f64;
    let (packets, woken) = (each(sim.packets, packets), each(sim.woken, woken));
    println!(
        "\nsummary: gossip: {count} idle members: {packets:.2} packets with {:.0} B, {:.0} B by streams and {woken:.2} wakes \
         per member and second; {} KB each; {:.1}x real time",
        each(sim.bytes, bytes),
        each(sim.streamed, streamed),
        resident().saturating_sub(before) / 1024 / members(),
        seconds as f64 / took.as_secs_f64()
    );
    // One ping and one ack, plus an occasional indirect probe.
    assert!((1.9..2.2).contains(&packets), "{packets} packets");
    // The probe, plus other timers about every 30 s.
    assert!(woken < 1.3, "{woken} wakes");
    // Only events and clock changes cause snapshot writes.
    assert!(sim.events.is_empty(), "nothing happens: {:?}", sim.events.first());
    assert!(clocks(&sim) == seen, "a clock has moved: an idle member would write to its disk");
}

#[test]
fn failures_are_detected_in_time_without_false_positives() {
    let _guard = serialize();
    let (mut sim, count) = (large(Timing::lan()), members());
    let began = processor_time();
    sim.run(10 * SECOND);
    let victims: Vec<usize> = (0..5).map(|it| 7 + it * count / 6).collect();
    let (killed, bytes) = (sim.now, sim.bytes);
    for victim in &victims {
        sim.kill(*victim);
    }
    sim.run(60 * SECOND);
    let took = processor_time() - began;

    let mut known: HashMap<String, Vec<Duration>> = HashMap::new();
    for recorded in &sim.events {
        if let Some(name) = recorded.changed(Change::Failed) {
            known.entry(name).or_default().push(recorded.at - killed);
        }
    }
    let dead: HashSet<String> = victims.iter().map(|it| name(*it)).collect();
    assert_eq!(known.keys().cloned().collect::<HashSet<_>>(), dead, "seed {}", seed());
    for (victim, times) in &known {
        assert_eq!(times.len(), count - victims.len(), "{victim} is not known dead to all");
    }
    let mut times: Vec<Duration> = known.into_values().flatten().collect();
    times.sort_unstable();
    // In memberlist, a probe detects a failure within 1.58 intervals plus 0.5 s on average, and confirmations reduce
    // the suspicion timeout to its minimum. Allow 12 s for an unlucky probe order.
    let shortest = suspicion_timeout(4, count, SECOND);
    let (first, last) = (times[0], times[times.len() - 1]);
    println!(
        "\nsummary: gossip: {count} members, 5 die: known after {:.1} s at first, {:.1} s for half, {:.1} s for 99 % and {:.1} s \
         for all (the shortest suspicion: {:.1} s); {:.0} B per member and second meanwhile; {:.1}x real time",
        first.as_secs_f64(),
        within(&times, 0.5),
        within(&times, 0.99),
        last.as_secs_f64(),
        shortest.as_secs_f64(),
        (sim.bytes - bytes) as f64 / (60 * count) as f64,
        70.0 / took.as_secs_f64()
    );
    assert!(first >= shortest, "a member was declared dead before it could refute: {first:?} < {shortest:?}");
    assert!(last <= shortest + 12 * SECOND, "the last knew after {last:?}; the shortest is {shortest:?}");
}

/// Returns an event's latency to each member and the bytes sent.
fn spread(timing: Timing) -> (Vec<Duration>, u64) {
    let mut sim = large(timing);
    sim.run(5 * SECOND);
    let (sent_at, bytes) = (sim.now, sim.bytes);
    sim.with(3, |core, now| core.user_event(now, "deploy", b"1.2.3", false)).expect("a short event");
    sim.run(10 * SECOND);
    let quiet = sim.bytes - bytes;
    let mut times: Vec<Duration> = sim
        .events
        .iter()
        .filter(|it| matches!(&it.event, Event::User { name, .. } if name == "deploy"))
        .map(|it| it.at - sent_at)
        .collect();
    assert_eq!(times.len(), members(), "every member receives it once");
    times.sort_unstable();
    (times, quiet)
}

#[test]
fn event_reaches_all_once_and_faster_than_fixed_ticks() {
    let _guard = serialize();
    let (eager, eager_bytes) = spread(Timing::lan());
    let (beat, beat_bytes) = spread(Timing { eager: None, ..Timing::lan() });
    println!(
        "\nsummary: gossip: {} members: an event at half after {:.2} s, at 99 % after {:.2} s, at all after {:.2} s in {} KB (on \
         memberlist's beat {:.2} s, {:.2} s and {:.2} s, {} KB)",
        members(),
        within(&eager, 0.5),
        within(&eager, 0.99),
        within(&eager, 1.0),
        eager_bytes / 1024,
        within(&beat, 0.5),
        within(&beat, 0.99),
        within(&beat, 1.0),
        beat_bytes / 1024
    );
    // Five rounds with a fan-out of three reach 1,000 members. Piggybacking on probes alone takes seconds.
    let rounds = 5 * Timing::lan().gossip_interval;
    assert!(eager.last() <= Some(&rounds), "{:?} are more than five rounds", eager.last());
    assert!(eager.last() < beat.last(), "{:?} is not sooner than {:?}", eager.last(), beat.last());
    assert!(eager_bytes <= beat_bytes + beat_bytes / 10, "{eager_bytes} bytes are more than {beat_bytes}");
}

#[test]
fn packet_loss_and_stalls_cause_no_false_deaths() {
    let _guard = serialize();
    let count = members_of_slow_tests();
    let mut sim = Simulation::formed(seed(), count, Timing::lan(), |_| {});
    sim.loss_per_mille = 10;
    // Each round stalls a different 1% of the members for 5 s. Runs for two minutes, or one in very large pools.
    let rounds = if count < ONE_AT_A_TIME { 24 } else { 12 };
    let (mut stalls, began) = (0, processor_time());
    for _ in 0..rounds {
        for _ in 0..count / 100 {
            let number = sim.rng.below(count as u64) as usize;
            sim.stalled[number] = sim.now + 5 * SECOND;
            stalls += 1;
        }
        sim.run(5 * SECOND);
    }
    sim.run(60 * SECOND);
    let held: Vec<String> = sim.events.iter().filter_map(|it| it.changed(Change::Failed)).collect();
    println!(
        "\nsummary: gossip: {count} members, 1 % loss, 1 % stalled for 5 s, {stalls} stalls: {} false deaths; {:.1}x real time",
        held.iter().collect::<HashSet<_>>().len(),
        (5 * rounds + 60) as f64 / (processor_time() - began).as_secs_f64()
    );
    assert!(held.is_empty(), "seed {}: declared dead: {held:?}", seed());
}

#[test]
fn key_rotation_under_packet_loss_does_not_split_pool() {
    let _guard = serialize();
    let (old, new) = ([1u8; 32], [2u8; 16]);
    let count = members();
    let mut sim = Simulation::formed(seed(), count, Timing::lan(), move |config| {
        config.keyring = Some(Keyring::new(&[old]).expect("a key"));
    });
    let began = processor_time();
    sim.loss_per_mille = 20;
    sim.run(10 * SECOND);
    let mut attempts = Vec::new();
    for (operation, key) in
        [(KeyOperation::Install, &new[..]), (KeyOperation::Use, &new[..]), (KeyOperation::Remove, &old[..])]
    {
        // Retry until all members confirm, as an operator would.
        let mut rounds = 0;
        loop {
            rounds += 1;
            assert!(rounds < 10, "{operation:?} was not done by all");
            let query = sim.with(5, |core, now| core.change_keys(now, operation, key, 3)).expect("room for a query");
            let end = sim.now + 30 * SECOND;
            sim.run_until(end, |sim| {
                sim.events.iter().any(|it| matches!(&it.event, Event::Keys { query: it, .. } if *it == query))
            });
            let done = sim.events.iter().any(
                |it| matches!(&it.event, Event::Keys { query: it, report } if *it == query && report.is_complete()),
            );
            if done {
                break;
            }
        }
        attempts.push(rounds);
        sim.run(10 * SECOND);
    }
    for by in sim.living() {
        let core = sim.cores[by].as_ref().expect("the member is running");
        assert_eq!(core.keys().len(), 1);
        assert_eq!(core.living_count(), count, "as {by} sees it");
    }
    assert!(!sim.events.iter().any(|it| it.changed(Change::Failed).is_some()));
    println!(
        "\nsummary: gossip: {count} members, 2 % loss: a key installed, used and the old one removed in {attempts:?} rounds and {:.0} \
         s; {:.1}x real time",
        sim.now.as_secs_f64(),
        sim.now.as_secs_f64() / (processor_time() - began).as_secs_f64()
    );
}

#[test]
fn partitioned_minority_rejoins_after_heal() {
    let _guard = serialize();
    let count = members_of_slow_tests();
    cut(count, from_environment("LICTOR_GOSSIP_CUT", (count / 10).min(100)));
}

#[test]
fn even_partition_heals() {
    cut(100, 50);
}

/// Partitions `one_side` members until each side declares the other dead, then heals the partition.
fn cut(count: usize, one_side: usize) {
    let (mut sim, began) = (Simulation::formed(seed(), count, Timing::lan(), |_| {}), processor_time());
    sim.run(5 * SECOND);
    sim.side[..one_side].fill(1);
    let pairs = 2 * one_side * (count - one_side);
    // The minority's health scores rise first, so it probes eight times slower and gets no confirmations.
    let longest = 8 * 6 * suspicion_timeout(4, count, SECOND);
    let held = until_all(&mut sim, pairs, Change::Failed, longest);
    sim.side.fill(0);
    let whole = until_all(&mut sim, pairs, Change::Joined, 180 * SECOND);
    sim.run(30 * SECOND);
    for by in sim.living() {
        let core = sim.cores[by].as_ref().expect("the member is running");
        assert_eq!(core.members().filter(|it| it.status == Status::Alive).count(), count, "as {by} sees it");
    }
    println!(
        "\nsummary: gossip: {count} members, {one_side} of them cut off: each side held the other for dead after {:.0} s, and \
         was one with it {:.0} s after the cut healed; {:.1}x real time",
        held.as_secs_f64(),
        whole.as_secs_f64(),
        sim.now.as_secs_f64() / (processor_time() - began).as_secs_f64()
    );
}

/// Runs until `count` such member events have occurred, and returns the elapsed time.
fn until_all(sim: &mut Simulation, count: usize, change: Change, limit: Duration) -> Duration {
    let (from, mut looked, mut sent_at) = (sim.now, sim.events.len(), 0);
    while sent_at < count {
        assert!(sim.now - from < limit, "{sent_at} of {count} times {change:?} in {limit:?}");
        sim.run(SECOND);
        sent_at += sim.events[looked..].iter().filter(|it| it.changed(change).is_some()).count();
        looked = sim.events.len();
    }
    sim.now - from
}
