//! Real processes live through the expiry of each credential, with any part stopped across it or restored from a backup.
//!
//! Every part that still holds a valid credential returns by itself, a revoked one never does, and whatever needs a
//! person was announced by a gauge and a warning. `LICTOR_FIRST_SEED` and `LICTOR_SEEDS` select other seeds.

mod life;
mod world;

use std::ops::Range;
use std::path::Path;

use lictor_tests::guide::Guide;
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::released::V0_6_0;
use lictor_tests::size::setting;
use lictor_tests::{sized, skipped};
use life::{Event, Fault, Life, start_parts};
use parking_lot::Mutex;
use world::{Outcome, Part, World};

/// A life mostly waits.
const LIVES_AT_ONCE: usize = 10;

/// The faults of each seed's life, or why it could not be lived.
fn live(binary: &Path, seeds: Range<u64>) -> Vec<(u64, Outcome<Vec<Fault>>)> {
    let seeds = Mutex::new(seeds);
    let results = Mutex::new(Vec::new());
    let next_seed = || seeds.lock().next();

    std::thread::scope(|scope| {
        for _ in 0..LIVES_AT_ONCE {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let faults = Life::draw(seed).faults(binary);
                    println!("seed {seed}: {:?}: {faults:?}", Life::draw(seed));
                    results.lock().push((seed, faults));
                }
            });
        }
    });
    results.into_inner()
}

/// A running server, client agent and sidecar. `None` if this machine cannot shift clocks.
fn running_world() -> Option<World> {
    let mut world = World::new(&lictor()).inspect_err(|reason| skipped("shifted clocks", reason)).ok()?;

    start_parts(&mut world, 90).expect("the parts start");
    Some(world)
}

#[test]
fn every_part_with_a_valid_credential_returns() {
    if let Err(reason) = World::new(&lictor()) {
        return skipped("shifted clocks", &reason);
    }
    let first = setting("LICTOR_FIRST_SEED").unwrap_or(0);
    let count = setting("LICTOR_SEEDS").unwrap_or(sized(1, 50));

    let mut results = live(&lictor(), first..first + count);

    results.retain(|(_, faults)| !faults.as_ref().is_ok_and(Vec::is_empty));
    assert!(results.is_empty(), "{results:#?}");
    println!("summary: {count} lives of up to five years, in which every part returned");
}

#[test]
#[ignore = "left to --full: needs the binary of release 0.6.0"]
fn same_seeds_find_the_faults_of_0_6_0() {
    let results = live(&V0_6_0.binary(), 0..50);
    let faults: Vec<&Fault> = results.iter().flat_map(|(_, faults)| faults.iter().flatten()).collect();

    let is_after_weekend = |fault: &&Fault| {
        fault.part == Some(Part::Client)
            && matches!(fault.event, Event::Outage { off, .. } if off.contains(&Part::Client))
    };
    let is_after_restore =
        |fault: &&Fault| fault.part == Some(Part::Sidecar) && matches!(fault.event, Event::Restore { .. });
    for (name, found) in [
        ("a client that was off", faults.iter().copied().find(is_after_weekend)),
        ("a sidecar after a restore", faults.iter().copied().find(is_after_restore)),
        ("an expiry without a warning", faults.iter().copied().find(|fault| fault.part.is_none())),
    ] {
        let Fault { event, evidence, .. } = found.unwrap_or_else(|| panic!("no seed finds {name}"));
        println!("summary: 0.6.0 fails for {name}, after {event:?}: {}", evidence.lines().last().unwrap_or_default());
    }
}

#[test]
fn guide_replaces_the_server_ca_without_a_restart() {
    let Some(mut world) = running_world() else { return };
    let mut guide = Guide::open("vms/replace-ca.md", "");
    guide.install("lictor-config", &world.path("lictor-config"));

    let running = [Part::Server, Part::Client, Part::Sidecar];
    let wait_for_reloads = |world: &mut World, count| {
        for part in running {
            world.wait_for_log(part, "reloaded CA certificates", count, START_LIMIT).expect("a reload");
        }
    };

    guide.follow("1. Create the next CA");
    guide.follow("2. Trust both CAs");
    wait_for_reloads(&mut world, 0);
    guide.follow("3. Give each server a certificate of the next CA");
    world.wait_for_log(Part::Server, "reloaded TLS certificate", 0, START_LIMIT).expect("a reload");
    guide.follow("4. Remove the old CA");
    wait_for_reloads(&mut world, 1);
    running.iter().try_for_each(|part| world.serves(*part)).expect("no part has stopped serving");

    // Only a new connection verifies the new certificate.
    world.stop(Part::Server);
    world.start(Part::Server);
    for part in running {
        world.wait_until_serving(part, START_LIMIT).expect("it trusts the new CA");
    }
}

#[test]
fn certificate_that_its_ca_shortens_is_reported() {
    let Ok(world) = World::new(&lictor()).inspect_err(|reason| skipped("shifted clocks", reason)) else { return };
    let create = || world.run("lictor-config", "tls cert create -server").expect("a certificate");
    assert!(!create().contains("instead of"));

    world.set_clock((1825 - 29) * 24 * 3600 - 3600);
    assert!(create().contains("valid for 29 days instead of 365"));
}

#[test]
fn client_agent_serves_its_leaf_without_servers_until_it_expires() {
    const LEAF: &str = "GET /v1/agent/connect/ca/leaf/web";
    let Some(mut world) = running_world() else { return };
    let leaf = world.send(Part::Client, LEAF).expect("a certificate");

    world.stop(Part::Server);
    assert_eq!(world.send(Part::Client, LEAF).as_ref(), Ok(&leaf));

    // It is due for renewal.
    world.set_clock(70 * 3600);
    assert_eq!(world.send(Part::Client, LEAF), Ok(leaf));

    world.set_clock(73 * 3600);
    world.send(Part::Client, LEAF).expect_err("it has expired");
}
