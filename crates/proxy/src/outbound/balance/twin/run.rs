//! Plays a scenario in virtual time. Each caller has the product's own balancer and outlier detection.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_proxy_config::{self as plan, Balancing, OutlierDetection};
use lictor_runtime::SeededRng;
use tokio::time::Instant;

use super::attempt::Attempt;
use super::instance::{Instance, Status};
use super::scenario::{Call, Life, Scenario};
use crate::outbound::balance::{Backend, OutlierPolicy, Pick, SUSPENSION, Target, Wait};

/// When a proxy first looks at a request without a response, and how long it goes on looking.
const FIRST_CHECK: f64 = 0.5;
const LAST_CHECK: f64 = 64.0;
/// For how long a request counts as load.
const WAIT_MAX: f64 = 16.0;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Balancer {
    Default,
    /// It never takes an instance out.
    RoundRobin,
    /// Round robin with the default outlier detection.
    Ejecting,
}

/// What became of a call.
#[derive(Clone, Copy)]
pub(super) struct Outcome {
    pub(super) call: Call,
    pub(super) instance: usize,
    /// In seconds. Infinite for a call that has failed.
    pub(super) latency: f64,
}

/// What a caller's proxy sees next of a request.
enum Event {
    /// It has no response after these seconds.
    Check(f64),
    Response(Status),
    Deadline,
}

struct Pending<'a> {
    attempt: Attempt<'a>,
    call: Call,
    /// Its response or its deadline, whichever is first.
    end: (f64, Option<Status>),
}

struct Caller {
    rng: SeededRng,
    /// One for each version of the list of instances. A caller compiles only those that it calls.
    backends: Vec<OnceCell<Backend>>,
}

/// Runs one `sample` of the scenario's calls.
pub(super) fn run(scenario: &Scenario, sample: u64, balancer: Balancer) -> Vec<Outcome> {
    let lives = scenario.lives();
    let mut instances = Vec::from_iter(lives.iter().map(|life| Instance::new(scenario, life)));
    let mut changes = Vec::from_iter(lives.iter().flat_map(|life| [life.listed.start, life.listed.end]));
    changes.sort_by(f64::total_cmp);
    changes.dedup();

    let callers = Vec::from_iter((0..scenario.callers).map(|number| Caller {
        rng: SeededRng::new(scenario.seed << 24 | sample << 16 | number as u64),
        backends: Vec::from_iter(changes.iter().map(|_| OnceCell::new())),
    }));

    let origin = Instant::now();
    let instant = |time: f64| origin + Duration::from_secs_f64(time);
    let mut pending = BTreeMap::<(Instant, usize), (Event, Pending<'_>)>::new();
    let mut outcomes = Vec::new();

    for (number, call) in scenario.calls(sample).into_iter().enumerate() {
        let now = instant(call.time);
        while let Some(next) = pending.first_entry().filter(|next| next.key().0 <= now) {
            let ((then, number), (event, request)) = next.remove_entry();
            let rng = &callers[request.call.caller].rng;

            if let Some((time, event, request)) = request.advance(event, scenario, then, rng) {
                pending.insert((instant(time), number), (event, request));
            }
        }

        let caller = &callers[call.caller];
        let version = changes.partition_point(|change| *change <= call.time) - 1;
        let backend = caller.backend(version, || planned(&lives, scenario.zone_of(call.caller), call.time), balancer);
        let (target, endpoint) = backend.pick(Pick::default(), now, &caller.rng).expect("an instance always remains");
        let instance: usize = endpoint.address().trim_end_matches(":1").parse().unwrap();

        let deadline = call.time + scenario.deadline.seconds;
        let response = instances[instance].serve(&call).filter(|(time, _)| *time < deadline);
        let latency = match response {
            Some((time, Status::Ok)) => time - call.time,
            _ => f64::INFINITY,
        };
        outcomes.push(Outcome { call, instance, latency });

        let end = response.map_or((deadline, None), |(time, status)| (time, Some(status)));
        let request = Pending { attempt: Attempt::begin(target, endpoint, now), call, end };
        let (time, event) = request.next_event(FIRST_CHECK);
        pending.insert((instant(time), number), (event, request));
    }
    outcomes
}

/// The instances that a caller in `zone` knows at `time`. Each has its number as its host.
fn planned(lives: &[Life], zone: usize, time: f64) -> plan::Target {
    let listed = lives.iter().enumerate().filter(|(_, life)| life.listed.contains(&time));
    let endpoints = listed.map(|(number, life)| plan::Endpoint {
        host: number.to_string(),
        port: 1,
        is_healthy: true,
        weight: 1,
        priority: u8::from(life.zone != zone),
    });

    plan::Target {
        service: "web".into(),
        subset: String::new(),
        datacenter: "dc1".into(),
        sni: String::new(),
        endpoints: Some(endpoints.collect()),
    }
}

impl Caller {
    fn backend(&self, version: usize, plan: impl FnOnce() -> plan::Target, balancer: Balancer) -> &Backend {
        self.backends[version].get_or_init(|| {
            let earlier = self.backends[..version].iter().rev().find_map(OnceCell::get);
            let balancing = (balancer != Balancer::Default).then_some(Balancing::RoundRobin);
            let enforcing_percent = (balancer == Balancer::RoundRobin).then_some(0);
            let outliers = OutlierPolicy::of(OutlierDetection { enforcing_percent, ..OutlierDetection::default() });
            let target = Target::of(&plan(), None, balancing, outliers, |_| earlier.map(|backend| &backend.targets[0]));

            Backend { targets: vec![target], connect_timeout: SUSPENSION, limiter: Arc::default() }
        })
    }
}

impl Pending<'_> {
    /// The check after `wait` seconds, unless the request ends before it.
    fn next_event(&self, wait: f64) -> (f64, Event) {
        match self.end {
            (end, _) if wait <= LAST_CHECK && self.call.time + wait < end => {
                (self.call.time + wait, Event::Check(wait))
            }
            (end, Some(status)) => (end, Event::Response(status)),
            (end, None) => (end, Event::Deadline),
        }
    }

    /// Reports `event` to the balancer. Returns the request's next event, if it has one.
    fn advance(
        mut self,
        event: Event,
        scenario: &Scenario,
        now: Instant,
        rng: &SeededRng,
    ) -> Option<(f64, Event, Self)> {
        match event {
            Event::Check(wait) => {
                self.attempt.check(Wait::Open, now);
                if wait >= WAIT_MAX {
                    self.attempt.stop_waiting();
                }

                let (time, event) = self.next_event(wait * 2.0);
                return Some((time, event, self));
            }
            Event::Response(Status::ServerError) => self.attempt.fail(false, now, rng),
            Event::Response(status) => self.attempt.respond(status == Status::Ok, now),
            Event::Deadline if scenario.deadline.is_of_route => self.attempt.fail(true, now, rng),
            Event::Deadline => self.attempt.check(Wait::Cancelled, now),
        }
        None
    }
}
