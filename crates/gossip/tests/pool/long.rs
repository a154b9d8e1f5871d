//! Soak test: 100 members with packet loss and one stalled member at all times.

use std::time::Duration;

use lictor_gossip::{Change, Timing};
use lictor_runtime::Rng;

use crate::simulation::Simulation;
use crate::{SECOND, from_environment, processor_time, seed, sized};

const MEMBERS: usize = 100;
const STALL: Duration = Duration::from_secs(5);
/// Number of stalls between scans for false deaths.
const LOOK: u32 = 60;

#[test]
fn soak_with_loss_and_stalls_has_no_false_deaths() {
    let minutes = match from_environment("LICTOR_GOSSIP_HOURS", 0) as u32 {
        0 => sized(10, 60),
        hours => hours * 60,
    };
    let (mut sim, began) = (Simulation::formed(seed(), MEMBERS, Timing::lan(), |_| {}), processor_time());
    sim.loss_per_mille = 10;
    let (end, mut stalls, mut dead) = (sim.now + minutes * 60 * SECOND, 0, Vec::new());
    while sim.now < end {
        for _ in 0..LOOK {
            // 1% of the members is stalled at any time.
            let number = sim.rng.below(MEMBERS as u64) as usize;
            sim.stalled[number] = sim.now + STALL;
            stalls += 1;
            sim.run(STALL);
        }
        dead.extend(sim.events.drain(..).filter_map(|it| Some((it.at, it.by, it.changed(Change::Failed)?))));
    }
    sim.run(60 * SECOND);
    println!(
        "\nsummary: gossip: {MEMBERS} members, 1 % loss, one always stalled for 5 s, {minutes} min: {stalls} stalls, {} false deaths; \
         {:.0}x real time",
        dead.len(),
        sim.now.as_secs_f64() / (processor_time() - began).as_secs_f64()
    );
    assert!(dead.is_empty(), "seed {}: declared dead: {dead:?}", seed());
    for by in sim.living() {
        let core = sim.cores[by].as_ref().expect("the member is running");
        assert_eq!(core.living_count(), MEMBERS, "as {by} sees it");
        for queue in ["intent_queue", "event_queue", "query_queue"] {
            assert!(core.stats().contains(&(queue, "0".to_owned())), "{queue} of {by} is not empty");
        }
    }
}
