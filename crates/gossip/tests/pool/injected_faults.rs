//! Injects known bugs to show that the pool simulation detects them.

use lictor_gossip::wire::kind;
use lictor_gossip::wire::swim::Accusation;
use lictor_gossip::{KeyOperation, Keyring, Status, Timing};
use lictor_runtime::Bug;

use crate::simulation::{Simulation, name, old_alive};
use crate::{SECOND, seed, status};

/// Members of each pool.
const COUNT: usize = 10;

/// A scenario that returns whether its guarantee held.
type Guarantee = fn() -> bool;

/// Each guarantee, with the injected bugs that must break it.
const GUARANTEES: &[(Guarantee, &[Bug])] = &[
    (false_suspicion_is_refuted, &[Bug::IncarnationReused, Bug::RefutationLost]),
    (left_member_stays_left, &[Bug::LeftIsRaised]),
    (member_that_missed_key_change_stays_alive, &[Bug::OldKeysDropped]),
];

fn pool() -> Simulation {
    let mut sim = Simulation::formed(seed(), COUNT, Timing::lan(), |_| {});
    sim.run(5 * SECOND);
    sim
}

/// Whether every running member sees `of` with this status.
fn all_see(sim: &Simulation, of: usize, expected: Status) -> bool {
    sim.living().into_iter().all(|by| status(sim, of, by) == Some(expected))
}

fn false_suspicion_is_refuted() -> bool {
    let (mut sim, mut lie) = (pool(), Vec::new());
    Accusation { incarnation: 1, node: &name(3), from: &name(4) }.encode(kind::SUSPECT, &mut lie);
    sim.inject(5, &lie);
    sim.run(60 * SECOND);
    all_see(&sim, 3, Status::Alive)
}

fn left_member_stays_left() -> bool {
    let mut sim = pool();
    sim.with(3, |core, now| core.leave(now));
    sim.run(15 * SECOND);
    let record = sim.cores[3].as_ref().expect("the core exists").own_record();
    sim.kill(3);
    sim.inject(5, &old_alive(&record, 1));
    sim.run(5 * SECOND);
    all_see(&sim, 3, Status::Left)
}

fn member_that_missed_key_change_stays_alive() -> bool {
    let (old, new) = ([1u8; 32], [2u8; 32]);
    let mut sim = Simulation::formed(seed(), COUNT, Timing::lan(), move |config| {
        config.keyring = Some(Keyring::new(&[old]).expect("a key"));
    });
    sim.run(5 * SECOND);
    sim.with(0, |core, now| core.change_keys(now, KeyOperation::Install, &new, 0)).expect("room for a query");
    sim.run(10 * SECOND);
    // Partition the member until the query is no longer rebroadcast.
    sim.side[3] = 1;
    sim.with(0, |core, now| core.change_keys(now, KeyOperation::Use, &new, 0)).expect("room for a query");
    sim.run(10 * SECOND);
    sim.side[3] = 0;
    sim.run(90 * SECOND);
    all_see(&sim, 3, Status::Alive)
}

#[test]
fn every_injected_bug_is_caught() {
    for (guarantee, bugs) in GUARANTEES {
        assert!(guarantee(), "{bugs:?}: the guarantee fails without an injected bug");
        for bug in *bugs {
            let _injected = bug.inject();
            assert!(!guarantee(), "{bug:?} was not seen");
        }
    }
}
