//! Name conflicts, admission rules and reconnect timeouts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use lictor_gossip::wire::serf::encode_conflict_response;
use lictor_gossip::{Core, Event, QueryOptions, Status, Timing};

use crate::simulation::{Simulation, address, name};
use crate::{SECOND, seed, status};

/// Another process takes the name of member 3, and joins by member 0.
fn clone_of_the_third(seed: u64, count: usize) -> (Simulation, usize) {
    let mut sim = Simulation::formed(seed, count, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    let clone = sim.add();
    let mut config = lictor_gossip::Config::new(name(3), address(clone));
    config.compress = false;
    let (records, rng) = (lictor_gossip::RecordPool::new(), sim.rng.clone());
    let core = lictor_gossip::Core::new(config, rng, records, sim.now).expect("a core");
    sim.cores[clone] = Some(core);
    sim.with(clone, |core, now| core.join(now, &[address(0)], false));
    (sim, clone)
}

/// The address at which each other member sees the name as alive.
fn holders(sim: &Simulation, of: usize, besides: &[usize]) -> Vec<Option<SocketAddr>> {
    let others = sim.living().into_iter().filter(|by| !besides.contains(by));
    let member = |by: usize| sim.cores[by].as_ref().and_then(|core| core.member(&name(of)));
    others.map(|by| member(by).filter(|it| it.status == Status::Alive).map(|it| it.record.address())).collect()
}

#[test]
fn first_holder_keeps_conflicting_name_until_it_dies() {
    for count in [4, 5, 20] {
        for seed in 0..20 {
            let (mut sim, clone) = clone_of_the_third(seed, count);
            sim.run(60 * SECOND);
            let what = format!("seed {seed}, {count} members");
            assert_eq!(holders(&sim, 3, &[3, clone]), vec![Some(address(3)); count - 1], "the first, {what}");
            sim.kill(3);
            sim.run(240 * SECOND);
            assert_eq!(holders(&sim, 3, &[clone]), vec![Some(address(clone)); count - 1], "the second, {what}");
        }
    }
}

#[test]
fn name_conflict_is_reported_with_both_addresses_once_a_minute() {
    let (mut sim, clone) = clone_of_the_third(seed(), 5);
    sim.run(600 * SECOND);
    let conflicts = sim.events.iter().filter_map(|it| match &it.event {
        Event::Conflict { name, holder, other } if it.by == clone => Some((name.as_str(), *holder, *other)),
        _ => None,
    });
    let conflicts: Vec<_> = conflicts.collect();
    assert!((2..=10).contains(&conflicts.len()), "{conflicts:?}");
    assert!(conflicts.iter().all(|it| *it == (name(3).as_str(), address(clone), address(3))), "{conflicts:?}");
}

#[test]
fn conflict_query_gets_responses_from_all_but_holder() {
    let mut sim = Simulation::formed(seed(), 5, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    let start_query =
        |core: &mut Core, now| core.query(now, "_serf_conflict", name(3).as_bytes(), &QueryOptions::default());
    sim.with(0, start_query).expect("the query fits in a packet");
    sim.run(10 * SECOND);
    let record = sim.cores[0].as_ref().and_then(|core| core.member(&name(3))).expect("known").record;
    let mut response = Vec::new();
    encode_conflict_response(&name(3), address(3), &record.tags(), 1, record.versions(), &mut response);
    let responses: BTreeMap<&str, &[u8]> = sim
        .events
        .iter()
        .filter_map(|it| match &it.event {
            Event::QueryAnswered { from, payload, .. } if it.by == 0 => Some((from.as_str(), payload.as_slice())),
            _ => None,
        })
        .collect();
    let others = [0, 1, 2, 4].map(name);
    let expected: BTreeMap<&str, &[u8]> = others.iter().map(|it| (it.as_str(), response.as_slice())).collect();
    assert_eq!(responses, expected);
}

#[test]
fn node_keeps_name_after_address_change() {
    let mut sim = Simulation::formed(seed(), 20, Timing::lan(), |config| {
        config.tags.insert("id".into(), format!("id of {}", config.name));
    });
    sim.run(5 * SECOND);
    // A pod is replaced within a second, before the failure is detected.
    sim.kill(3);
    sim.run(SECOND / 2);
    let moved = sim.add();
    let mut config = lictor_gossip::Config::new(name(3), address(moved));
    config.tags.insert("id".into(), format!("id of {}", name(3)));
    let (records, rng) = (lictor_gossip::RecordPool::new(), sim.rng.clone());
    sim.cores[moved] = Some(lictor_gossip::Core::new(config, rng, records, sim.now).expect("a core"));
    sim.with(moved, |core, now| core.join(now, &[address(8)], false));
    sim.run(40 * SECOND);
    assert!(!sim.events.iter().any(|it| matches!(it.event, Event::Conflict { .. })), "no name conflict is reported");
    for by in sim.living().into_iter().filter(|by| *by != moved) {
        let member = sim.cores[by].as_ref().and_then(|core| core.member(&name(3))).expect("known");
        assert_eq!((member.status, member.record.address()), (Status::Alive, address(moved)), "as {by} sees it");
    }
}

#[test]
fn outside_suspicion_fails_a_stopped_member_and_spares_a_live_one() {
    let mut sim = Simulation::formed(seed(), 5, Timing::wan(), |_| {});
    sim.run(5 * SECOND);
    sim.kill(3);
    // Member 4 can only refute through the others.
    sim.severed = Some([0, 4]);
    for suspect in [0, 3, 4] {
        sim.with(0, |core, now| core.suspect_within(now, &name(suspect), 3 * SECOND));
    }
    sim.run(5 * SECOND);
    for by in [0, 1, 2] {
        let seen = [0, 3, 4].map(|of| status(&sim, of, by));
        assert_eq!(seen, [Status::Alive, Status::Failed, Status::Alive].map(Some), "as {by} sees it");
    }
}

#[test]
fn other_datacenter_is_rejected_and_untagged_member_is_accepted() {
    let mut sim = Simulation::formed(seed(), 5, Timing::lan(), |config| {
        config.datacenter = Some("dc1".into());
        let datacenter = match &config.name {
            it if *it == name(5) => Some("dc2"),
            it if *it == name(6) => None,
            _ => Some("DC1"),
        };
        config.tags.extend(datacenter.map(|it| ("dc".to_owned(), it.to_owned())));
    });
    for _ in 0..2 {
        let other = sim.add();
        sim.with(other, |core, now| core.join(now, &[address(0)], false));
    }
    sim.run(20 * SECOND);
    let knows = |by: usize, of: usize| sim.cores[by].as_ref().is_some_and(|core| core.member(&name(of)).is_some());
    assert!((0..5).all(|by| !knows(by, 5) && knows(by, 6) && knows(by, 4)));
}

#[test]
fn member_outside_allowed_cidrs_is_rejected() {
    let mut sim = Simulation::formed(seed(), 5, Timing::lan(), |config| {
        let blocks = (0..5).map(|number| format!("{}/32", address(number).ip()).parse().expect("a block"));
        config.allowed = blocks.collect();
    });
    sim.run(5 * SECOND);
    let stranger = sim.add();
    sim.with(stranger, |core, now| core.join(now, &[address(0)], false));
    sim.run(30 * SECOND);
    for by in 0..5 {
        assert!(status(&sim, stranger, by).is_none(), "the stranger as {by} sees it");
        assert_eq!(status(&sim, 0, by), Some(Status::Alive));
    }
}

#[test]
fn failed_member_is_reaped_after_its_advertised_timeout() {
    let timing = Timing { reap_interval: 5 * SECOND, reconnect_timeout: 3600 * SECOND, ..Timing::lan() };
    let mut sim = Simulation::formed(seed(), 5, timing, |config| {
        config.kept_for = Some(|tags| tags.get("kept")?.parse().ok().map(Duration::from_secs));
        if config.name == name(3) {
            config.tags.insert("kept".into(), "60".into());
        }
    });
    sim.run(5 * SECOND);
    sim.kill(3);
    sim.kill(4);
    sim.run(40 * SECOND);
    assert_eq!((status(&sim, 3, 0), status(&sim, 4, 0)), (Some(Status::Failed), Some(Status::Failed)));
    sim.run(90 * SECOND);
    assert_eq!((status(&sim, 3, 0), status(&sim, 4, 0)), (None, Some(Status::Failed)));
}

#[test]
fn member_with_the_local_node_id_is_not_admitted() {
    let (mut sim, first) = (Simulation::formed(seed(), 2, Timing::lan(), |_| {}), 2);
    for id in ["40e4a748-2192", "40E4A748-2192", "another"] {
        let member = sim.add();
        let mut config = lictor_gossip::Config::new(name(member), address(member));
        config.compress = false;
        config.tags.insert("id".into(), id.into());
        let (records, rng) = (lictor_gossip::RecordPool::new(), sim.rng.clone());
        sim.cores[member] = Some(Core::new(config, rng, records, sim.now).expect("a core"));
        sim.with(member, |core, now| core.join(now, &[address(if member == first { 0 } else { first })], false));
        sim.run(5 * SECOND);
    }
    let knows = |member| sim.cores[first].as_ref().and_then(|core| core.member(&name(member))).is_some();
    assert_eq!([knows(first + 1), knows(first + 2)], [false, true]);
}
