//! Simulates many callers of one service, each with a default balancer of its own, in virtual time.

use std::collections::BTreeMap;
use std::ops::Range;

use lictor_runtime::SeededRng;

use super::tests::planned;
use super::*;

const HOSTS: [&str; 3] = ["0", "1", "2"];
/// Milliseconds, as are all times here.
const USUAL: u64 = 10;
const FIRST_CHECK: u64 = 500;
const DEADLINE: u64 = 3000;

/// How long a call takes, and what is wrong with its response.
type Reply = (u64, Option<Symptom>);

#[derive(Clone, Copy)]
struct Setup {
    callers: usize,
    /// The time between two calls of one caller.
    interval: u64,
    duration: u64,
    /// Whether the callers prefer the zone of instance 0.
    has_zones: bool,
}

/// A call as its instance sees it.
#[derive(Clone, Copy)]
struct Arrival {
    time: u64,
    instance: usize,
    /// The instance's other calls in progress.
    load: u64,
    /// Random, below 100.
    draw: u64,
}

const BUSY: Setup = Setup { callers: 3, interval: 5, duration: 20_000, has_zones: false };
const CROWD: Setup = Setup { callers: 300, interval: 100, duration: 20_000, has_zones: false };

fn backend(has_zones: bool) -> Backend {
    let plan = planned(&HOSTS.map(|host| (host, 1, u8::from(has_zones && host != "0"))));
    let target = Target::of(&plan, None, None, OutlierPolicy::of(OutlierDetection::default()), |_| None);

    Backend { targets: vec![target], connect_timeout: SUSPENSION, limiter: Arc::default() }
}

fn simulate(setup: Setup, serve: impl Fn(Arrival) -> Reply) -> Vec<Arrival> {
    let rng = SeededRng::new(1);
    let start = Instant::now();
    let backends = Vec::from_iter((0..setup.callers).map(|_| backend(setup.has_zones)));
    let mut arrivals = Vec::new();
    let mut loads = [0; HOSTS.len()];
    let mut results = BTreeMap::<u64, Vec<_>>::new();
    let mut ends = BTreeMap::<u64, Vec<_>>::new();

    for time in 0..setup.duration {
        let now = start + Duration::from_millis(time);

        for backend in backends.iter().skip((time % setup.interval) as usize).step_by(setup.interval as usize) {
            let (target, endpoint) = backend.pick(Pick::default(), now, &rng).expect("an instance always remains");
            let instance: usize = endpoint.address()[..1].parse().unwrap();
            let arrival = Arrival { time, instance, load: loads[instance], draw: rng.below(100) };
            let (latency, symptom) = serve(arrival);

            arrivals.push(arrival);
            loads[instance] += 1;
            results.entry(time + latency.min(FIRST_CHECK)).or_default().push((target, endpoint, now, symptom));
            ends.entry(time + latency.min(DEADLINE)).or_default().push((instance, endpoint.wait()));
        }

        for (target, endpoint, sent, mut symptom) in results.remove(&time).unwrap_or_default() {
            if symptom.is_none() {
                symptom = target.is_slow(endpoint, now - sent, now).then_some(Symptom::Slowness);
                endpoint.observe_latency(now - sent);
            }
            target.observe_result(endpoint, symptom, sent, now);
            if symptom == Some(Symptom::Failure) {
                target.observe_failure(endpoint, now, &rng);
            } else {
                target.observe_success(endpoint);
            }
        }
        for (instance, _waiting) in ends.remove(&time).unwrap_or_default() {
            loads[instance] -= 1;
        }
    }
    arrivals
}

/// The percentage of the calls in `period` that `instance` gets.
fn share(arrivals: &[Arrival], instance: usize, period: Range<u64>) -> f64 {
    let calls = arrivals.iter().filter(|arrival| period.contains(&arrival.time));
    100.0 * calls.clone().filter(|arrival| arrival.instance == instance).count() as f64 / calls.count() as f64
}

/// Asserts the share of each of `instances` in every second from the third on.
#[track_caller]
fn assert_steady(arrivals: &[Arrival], instances: Range<usize>, expected: Range<f64>) {
    for instance in instances {
        let shares =
            Vec::from_iter((2..20).map(|second| share(arrivals, instance, second * 1000..(second + 1) * 1000)));
        assert!(shares.iter().all(|share| expected.contains(share)), "instance {instance}: {shares:.0?}");
    }
}

#[test]
fn calls_leave_a_sick_instance_within_two_seconds_and_return() {
    for sick in [(0, Some(Symptom::Failure)), (0, Some(Symptom::Overload)), (50 * USUAL, None), (u64::MAX, None)] {
        for (has_zones, onset) in [(false, 0), (false, 2000), (true, 0), (true, 2000)] {
            let is_sick = |call: Arrival| call.instance == 0 && (onset..12_000).contains(&call.time);
            let calls = simulate(Setup { has_zones, ..BUSY }, |call| if is_sick(call) { sick } else { (USUAL, None) });

            let [during, after] = [onset + 2000..12_000, 16_000..20_000].map(|period| share(&calls, 0, period));
            let usual = if has_zones { 99.0 } else { 33.0 };
            assert!(during < 1.0 && after > usual, "{sick:?} from {onset}, zones: {has_zones}: {during}, then {after}");
        }
    }
}

#[test]
fn instance_that_fails_half_of_its_calls_fast_is_left() {
    let fails = |call: Arrival| call.instance == 0 && call.draw < 50;
    let calls = simulate(BUSY, |call| if fails(call) { (0, Some(Symptom::Failure)) } else { (100, None) });

    assert_steady(&calls, 0..1, 0.0..5.0);
}

#[test]
fn trouble_that_all_instances_share_moves_no_calls() {
    for trouble in [(800, None), (0, Some(Symptom::Failure)), (0, Some(Symptom::Overload))] {
        for percent in [0, 2, 15, 100] {
            let serve = |call: Arrival| if call.draw < percent { trouble } else { (USUAL, None) };

            let even = share(&simulate(BUSY, serve), 0, 0..20_000);
            let local = share(&simulate(Setup { has_zones: true, ..BUSY }, serve), 0, 0..20_000);
            assert!((31.0..36.0).contains(&even) && local > 85.0, "{percent} % of {trouble:?}: {even}, {local}");
        }
    }
}

#[test]
fn hundreds_of_callers_do_not_herd() {
    // Each instance slows down with its load, and two cannot do the work of three.
    assert_steady(&simulate(CROWD, |call| (USUAL + call.load * 9 / 10, None)), 0..3, 30.0..37.0);

    // All are beyond their capacity, and shed the excess.
    let shedding = |call: Arrival| if call.load >= 40 { (0, Some(Symptom::Overload)) } else { (50, None) };
    assert_steady(&simulate(CROWD, shedding), 0..3, 28.0..39.0);

    // One is much faster than the others, or much slower.
    assert_steady(&simulate(CROWD, |call| (if call.instance == 0 { 1 } else { 80 }, None)), 0..3, 30.0..37.0);
    assert_steady(&simulate(CROWD, |call| (if call.instance == 0 { 200 } else { USUAL }, None)), 1..3, 45.0..52.0);
}

#[test]
fn new_instance_gets_more_concurrent_requests_as_it_responds() {
    let backend = backend(false);
    let target = &backend.targets[0];
    let now = Instant::now();
    let rng = SeededRng::new(1);
    let respond = |instance: usize, count| {
        for _ in 0..count {
            target.observe_result(&target.members[instance].endpoint, None, now, now);
        }
    };
    respond(1, 1000);
    respond(2, 1000);

    let concurrent = [0, 20, 200].map(|responses| {
        respond(0, responses);
        let _burst = Vec::from_iter((0..60).map(|_| backend.pick(Pick::default(), now, &rng).unwrap().1.wait()));
        target.members[0].endpoint.waiting()
    });
    assert_eq!(concurrent, [1, 6, 20]);
}
