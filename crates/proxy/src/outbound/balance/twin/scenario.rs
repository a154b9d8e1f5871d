//! A service, its callers and what happens to it, drawn from a seed. Times are seconds from the start.

use std::ops::Range;

use lictor_runtime::{Rng, SeededRng};

const ZONES: usize = 3;
const EPISODES: usize = 2;
/// An episode has enough calls for a p99, and outlasts a default ejection.
const EPISODE_CALLS: f64 = 6000.0;
const EPISODE_SECONDS: f64 = 90.0;

/// The traffic of one run, and its disturbances.
#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    /// The instances at the start.
    pub(super) instances: usize,
    pub(super) workers: usize,
    /// The calls that may wait for a worker. Further ones get 503.
    pub(super) queue: usize,
    pub(super) callers: usize,
    /// Whether each caller prefers the instances of its zone.
    pub(super) has_zones: bool,
    /// The calls of all callers in a second. They do not wait for responses.
    pub(super) rate: f64,
    /// How busy the workers of the busiest zone are, while their caches are cold.
    pub(super) load: f64,
    pub(super) distribution: Distribution,
    pub(super) paths: Paths,
    /// The share of calls to a path that fails at every instance.
    pub(super) broken_share: f64,
    pub(super) cache: Option<Cache>,
    pub(super) deadline: Deadline,
    /// One for each episode.
    pub(super) disturbances: Vec<Disturbance>,
}

/// How service times vary around their mean.
#[derive(Clone, Copy, Debug)]
pub(super) enum Distribution {
    Constant,
    Exponential,
    LogNormal,
}

/// The mix of cheap calls and dear ones, which take [`Paths::DEAR`] times as long.
#[derive(Clone, Copy, Debug)]
pub(super) enum Paths {
    Equal,
    /// With the share of the dear ones.
    Mixed(f64),
    /// Each caller makes a cheap call and a dear one in turn, but repeats one in a hundred. Without that, round robin could
    /// give one instance all dear calls, which is far more than the scenario's load.
    Alternating,
}

/// Each instance caches a page when it first serves it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cache {
    pub(super) pages: usize,
    /// How many times as long a miss takes.
    pub(super) miss_factor: f64,
    /// Whether a miss occupies its worker. Otherwise it waits for an origin, as in nginx.
    pub(super) miss_is_work: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    pub(super) seconds: f64,
    /// Whether it is the route's timeout, which the proxy counts as a failure. Otherwise the client cancels.
    pub(super) is_of_route: bool,
    /// Whether an instance skips a queued call whose deadline has passed.
    pub(super) is_propagated: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Disturbance {
    None,
    /// One instance does nothing for these seconds, as in a garbage collection.
    Pause(f64),
    /// One instance is added.
    ScaleUp,
    /// Up to this many instances are replaced, one at a time. Each new one starts before the old one leaves.
    Rollout(usize),
    /// One instance is sick for the first quarter of the episode.
    Sickness(Sickness),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Sickness {
    /// It fails this share of its calls at once.
    Fails(f64),
    Hangs,
    /// It responds with 302 at once.
    Redirects,
    /// It takes this many times as long.
    Slow(f64),
}

/// What happens to one instance.
#[derive(Clone)]
pub(super) struct Life {
    pub(super) zone: usize,
    /// When its callers know it.
    pub(super) listed: Range<f64>,
    /// In order.
    pub(super) pauses: Vec<Range<f64>>,
    pub(super) sicknesses: Vec<(Range<f64>, Sickness)>,
}

/// One call, whichever instance gets it.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) time: f64,
    pub(super) caller: usize,
    /// Its service time at a sound instance with a warm cache.
    pub(super) work: f64,
    pub(super) page: usize,
    pub(super) is_broken: bool,
    /// Uniform below 1. Decides whether an instance that fails some calls fails this one.
    pub(super) luck: f64,
}

struct Dice(SeededRng);

impl Paths {
    const DEAR: f64 = 40.0;
}

impl Scenario {
    pub(super) fn draw(seed: u64) -> Self {
        let dice = Dice(SeededRng::new(seed));
        let instances = dice.one_of(&[2, 2, 2, 3, 3, 3, 4, 5, 6, 9, 20, 50]);
        let workers = dice.one_of(&[1, 2, 2, 4, 16, 64]);

        let mut scenario = Self {
            seed,
            instances,
            workers,
            queue: workers * dice.one_of(&[16, 64, 1024]),
            callers: dice.one_of(&[1, 1, 1, 2, 3, 10, 60, 500]),
            has_zones: instances >= ZONES && dice.chance(0.3),
            rate: dice.logarithmic(4.0..200.0),
            load: dice.one_of(&[0.05, 0.3, 0.6, 0.6, 0.7, 0.8, 0.9]),
            distribution: dice.one_of(&[Distribution::Constant, Distribution::Exponential, Distribution::LogNormal]),
            paths: dice.one_of(&[
                Paths::Equal,
                Paths::Equal,
                Paths::Mixed(0.05),
                Paths::Mixed(0.5),
                Paths::Alternating,
            ]),
            broken_share: dice.one_of(&[0.0, 0.0, 0.0, 0.02, 0.15]),
            cache: None,
            deadline: Deadline { seconds: 0.0, is_of_route: dice.chance(0.5), is_propagated: dice.chance(0.5) },
            disturbances: Vec::new(),
        };

        // A call takes at most some seconds.
        scenario.rate = scenario.rate.max(scenario.rate * scenario.service_time() / 4.0).min(200.0);
        scenario.deadline.seconds = (scenario.service_time() * dice.one_of(&[50.0, 1000.0])).clamp(1.0, 60.0);

        if dice.chance(0.3) {
            // Round robin fills a cache within a quarter of an episode.
            let pages = (scenario.rate * scenario.episode() / 20.0 / instances as f64) as usize;
            let miss_factor = dice.one_of(&[2.0, 5.0, 40.0]);
            let miss_is_work = scenario.service_time() * miss_factor > 4.0 || dice.chance(0.5);
            scenario.cache = Some(Cache { pages: pages.max(1), miss_factor, miss_is_work });
        }

        for _ in 0..EPISODES {
            let disturbance = match dice.below(8) {
                0 => Disturbance::None,
                1..=3 => Disturbance::Pause(dice.logarithmic(0.3..10.0)),
                4 | 5 => Disturbance::ScaleUp,
                _ => Disturbance::Rollout(dice.one_of(&[1, 3, 10])),
            };
            scenario.disturbances.push(disturbance);
        }
        scenario
    }

    /// The mean service time that gives the busiest zone its load.
    pub(super) fn service_time(&self) -> f64 {
        let zones = if self.has_zones { ZONES } else { 1 };
        let in_zone = |count: usize, zone: usize| (zone..count).step_by(zones).count() as f64;
        let busiest = (0..zones).map(|zone| in_zone(self.callers, zone) / in_zone(self.instances, zone));
        let calls_per_instance = self.rate * busiest.fold(0.0, f64::max) / self.callers as f64;
        let cold_factor = self.cache.filter(|cache| cache.miss_is_work).map_or(1.0, |cache| cache.miss_factor);

        self.load * self.workers as f64 / calls_per_instance / cold_factor
    }

    /// The length of an episode. Its disturbance is over after a quarter of it.
    pub(super) fn episode(&self) -> f64 {
        (EPISODE_CALLS / self.rate).max(EPISODE_SECONDS)
    }

    /// When an episode begins. Undisturbed traffic precedes the first.
    pub(super) fn start_of(&self, episode: usize) -> f64 {
        self.episode() * (0.25 + episode as f64)
    }

    pub(super) fn zone_of(&self, caller_or_instance: usize) -> usize {
        if self.has_zones { caller_or_instance % ZONES } else { 0 }
    }

    /// The instances at the start, and then the later ones.
    pub(super) fn lives(&self) -> Vec<Life> {
        let life = |zone, from| Life { zone, listed: from..f64::INFINITY, pauses: Vec::new(), sicknesses: Vec::new() };
        let mut lives = Vec::from_iter((0..self.instances).map(|number| life(self.zone_of(number), 0.0)));

        for (episode, disturbance) in self.disturbances.iter().enumerate() {
            let start = self.start_of(episode);
            let span = self.episode() / 4.0;
            let listed = Vec::from_iter((0..lives.len()).filter(|number| lives[*number].listed.contains(&start)));

            match *disturbance {
                Disturbance::None => {}
                Disturbance::Pause(seconds) => lives[listed[0]].pauses.push(start..start + seconds),
                Disturbance::Sickness(sickness) => lives[listed[0]].sicknesses.push((start..start + span, sickness)),
                Disturbance::ScaleUp => lives.push(life(0, start)),
                Disturbance::Rollout(count) => {
                    let step = span / count.min(listed.len()) as f64;
                    for (turn, old) in listed.into_iter().take(count).enumerate() {
                        let begin = start + step * turn as f64;
                        lives[old].listed.end = begin + (step / 2.0).min(2.0);
                        lives.push(life(lives[old].zone, begin));
                    }
                }
            }
        }
        lives
    }

    /// All calls, in the order of a Poisson process. Each `sample` has others.
    pub(super) fn calls(&self, sample: u64) -> Vec<Call> {
        let dice = Dice(SeededRng::new(!(self.seed << 8 | sample)));
        let service_time = self.service_time();
        let end = self.start_of(self.disturbances.len());
        let mut was_dear = vec![false; self.callers];
        let mut calls = Vec::new();
        let mut time = dice.exponential() / self.rate;

        while time < end {
            let caller = dice.below(self.callers);
            let (is_dear, dear_share) = match self.paths {
                Paths::Equal => (false, 0.0),
                Paths::Mixed(share) => (dice.chance(share), share),
                Paths::Alternating => (was_dear[caller] == dice.chance(0.01), 0.5),
            };
            was_dear[caller] = is_dear;

            let path_factor = if is_dear { Paths::DEAR } else { 1.0 } / (1.0 + dear_share * (Paths::DEAR - 1.0));
            calls.push(Call {
                time,
                caller,
                work: service_time * path_factor * dice.factor(self.distribution),
                page: dice.below(self.cache.map_or(1, |cache| cache.pages)),
                is_broken: dice.chance(self.broken_share),
                luck: dice.uniform(),
            });
            time += dice.exponential() / self.rate;
        }
        calls
    }
}

impl Dice {
    fn below(&self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    fn one_of<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Above 0 and below 1.
    fn uniform(&self) -> f64 {
        (self.below(1 << 30) as f64 + 0.5) / f64::from(1 << 30)
    }

    fn chance(&self, probability: f64) -> bool {
        self.uniform() < probability
    }

    fn logarithmic(&self, range: Range<f64>) -> f64 {
        range.start * (range.end / range.start).powf(self.uniform())
    }

    fn exponential(&self) -> f64 {
        -self.uniform().ln()
    }

    /// A value with the mean 1.
    fn factor(&self, distribution: Distribution) -> f64 {
        match distribution {
            Distribution::Constant => 1.0,
            Distribution::Exponential => self.exponential(),
            Distribution::LogNormal => {
                // Box and Muller's transform.
                let normal = (2.0 * self.exponential()).sqrt() * (std::f64::consts::TAU * self.uniform()).cos();
                (normal - 0.5).exp()
            }
        }
    }
}
