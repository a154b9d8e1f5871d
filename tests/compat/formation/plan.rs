//! A seeded way to start servers: their bootstrap flags, their join addresses, and the order of starts and restarts.

use std::collections::BTreeSet;
use std::time::Duration;

use lictor_runtime::{Rng, SeededRng, shuffle};

/// Servers that start this far apart start together, as those of one compose file do.
const SHORT: Duration = Duration::from_millis(200);
/// Long enough for the running servers to bootstrap, if they can.
const LONG: Duration = Duration::from_secs(7);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flag {
    None,
    Bootstrap,
    Expect(usize),
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) flag: Flag,
    /// The servers in its `-retry-join`, which may include itself.
    pub(super) joins: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Start(usize),
    /// kill -9, and a start with the same data.
    Restart(usize),
    Wait(Duration),
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) servers: Vec<Server>,
    pub(super) steps: Vec<Step>,
}

impl Plan {
    pub(super) fn draw(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let below = |bound: usize| rng.below(bound as u64) as usize;
        let count = [1, 2, 3, 3, 3, 3, 4, 5, 5, 6, 7][below(11)];
        let expect = Flag::Expect(if below(2) == 0 { count } else { 1 + below(count) });

        let flags = below(6);
        let flag = |server: usize| match flags {
            0 | 1 => expect,
            2 => {
                if server == 0 {
                    expect
                } else {
                    Flag::None
                }
            }
            3 => {
                if server == 0 {
                    Flag::Bootstrap
                } else {
                    Flag::None
                }
            }
            4 => {
                if server == 0 {
                    Flag::Bootstrap
                } else {
                    expect
                }
            }
            _ => [Flag::None, Flag::Bootstrap, expect, expect, Flag::Expect(1 + below(count))][below(5)],
        };

        let topology = below(6);
        let joins = |server: usize| match topology {
            0 => Vec::from_iter((server > 0).then_some(0)),
            1 => Vec::from_iter(0..count),
            2 => Vec::from_iter((0..count).filter(|other| *other != server)),
            3 => Vec::from_iter(server.checked_sub(1)),
            4 => vec![(server + 1) % count],
            _ => Vec::from_iter((0..count).filter(|_| below(2) == 0)),
        };
        let servers = Vec::from_iter((0..count).map(|server| Server { flag: flag(server), joins: joins(server) }));

        let mut order = Vec::from_iter(0..count);
        shuffle(&mut order, &rng);
        let mut steps = Vec::new();
        for (position, server) in order.iter().enumerate() {
            steps.push(Step::Start(*server));
            match below(8) {
                0 => steps.push(Step::Wait(LONG)),
                1..=3 => steps.push(Step::Wait(SHORT)),
                _ => {}
            }
            if below(5) == 0 {
                steps.push(Step::Restart(order[below(position + 1)]));
            }
        }

        Self { servers, steps }
    }

    /// Whether each server can learn of all earlier ones when it starts. The join addresses of those that start first
    /// must lead to one of them, and those of each later one to an earlier one.
    pub(super) fn know_of_each_other(&self) -> bool {
        let mut earlier = BTreeSet::new();

        for steps in self.steps.split(|step| *step == Step::Wait(LONG)) {
            let started = |step: &Step| if let Step::Start(server) = step { Some(*server) } else { None };
            let together = BTreeSet::from_iter(steps.iter().filter_map(started));
            let running = &earlier | &together;
            let reached = Vec::from_iter(together.iter().map(|server| self.reached_from(*server, &running)));

            let is_connected = if earlier.is_empty() {
                together.iter().any(|common| reached.iter().all(|servers| servers.contains(common)))
            } else {
                reached.iter().all(|servers| !servers.is_disjoint(&earlier))
            };
            if !is_connected {
                return false;
            }
            earlier = running;
        }

        true
    }

    /// The `running` servers to which join addresses lead from `server`, and itself.
    fn reached_from(&self, server: usize, running: &BTreeSet<usize>) -> BTreeSet<usize> {
        let mut reached = BTreeSet::new();
        let mut next = vec![server];

        while let Some(server) = next.pop() {
            if running.contains(&server) && reached.insert(server) {
                next.extend(&self.servers[server].joins);
            }
        }
        reached
    }
}
