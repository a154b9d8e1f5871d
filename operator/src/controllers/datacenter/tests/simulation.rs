//! The datacenter and backup controllers under seeded changes, losses and faults, in virtual time.
//!
//! A seed draws a few [events](events), and the [rules](rules) are checked around every reconcile. Then the faults end,
//! and the datacenter must converge while a [user](user) does only what its conditions say.
//!
//! `LICTOR_SEEDS` sets the number of seeds, `LICTOR_FIRST_SEED` the first one, and `LICTOR_SEED` runs one verbosely.

mod attempts;
mod events;
mod jobs;
mod rules;
mod user;
mod world;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::world::World;
use super::sized;
use crate::testing::number;

/// Seeds of a small and of a full run.
const SEEDS_SMALL: u64 = 80;
const SEEDS: u64 = 2_000;
/// The most events of a seed.
const EVENTS_MAX: u64 = 6;
/// More steps than any datacenter needs to converge.
const STEPS_MAX: usize = 90;
/// The run ends after this many failed seeds.
const FAILURES_MAX: usize = 40;

#[test]
fn every_seed_upholds_the_rules_and_converges() {
    let (one, first) = (number("LICTOR_SEED"), number("LICTOR_FIRST_SEED").unwrap_or(1));
    let count = number("LICTOR_SEEDS").unwrap_or(sized(SEEDS_SMALL, SEEDS));
    let mut failed = Vec::new();
    for seed in one.map_or(first..first + count, |seed| seed..seed + 1) {
        let (steps, has_passed) = run(seed);
        if !has_passed || one.is_some() {
            println!("seed {seed}:\n  {}", steps.join("\n  "));
            println!("  replay: LICTOR_SEED={seed} cargo xtask unit operator every_seed -- --nocapture");
        }
        failed.extend((!has_passed).then_some(seed));
        if failed.len() == FAILURES_MAX {
            break;
        }
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

#[test]
fn seeds_replay_exactly() {
    for seed in 1..=sized(4, 40) {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}

/// Returns the steps, and whether the seed passed. The fakes panic too, where real servers would fail a client.
fn run(seed: u64) -> (Vec<String>, bool) {
    let steps = RefCell::new(Vec::new());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let result =
        catch_unwind(AssertUnwindSafe(|| runtime.expect("a runtime").block_on(Box::pin(simulate(seed, &steps)))));
    let mut steps = steps.into_inner();
    if let Err(panic) = &result {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        steps.push(format!("FAILED: {}", message.unwrap_or_default()));
    }
    (steps, result.is_ok())
}

async fn simulate(seed: u64, steps: &RefCell<Vec<String>>) {
    let mut world = World::new(seed, steps);
    world.begin().await;
    for _ in 0..2 + world.below(EVENTS_MAX - 1) {
        world.draw_event();
        // Most events overlap with the operation that the previous one began.
        for _ in 0..world.pick(&[0, 1, 1, 1, 2, 2, 3, 5]) {
            let fault = world.draw_fault();
            world.step(fault).await;
            if world.chance(70) {
                world.follow_conditions();
            }
        }
    }
    world.heal();
    converge(&mut world).await;
    world.finish_backups().await;
    world.assert_quiet().await;
}

async fn converge(world: &mut World<'_>) {
    for step in 0..STEPS_MAX {
        // The operations that repair the datacenter must survive faults too.
        let fault = if step < 8 { world.draw_fault() } else { None };
        if world.step(fault).await && fault.is_none() && world.has_converged() {
            return;
        }
        world.follow_conditions();
    }
    panic!("the datacenter did not converge: {}", world.messages().join(" | "));
}
