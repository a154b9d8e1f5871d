//! Small scenarios that stand for their kinds, and instances that are really sick.

use std::ops::Range;

use super::run::{Balancer, Outcome, run};
use super::scenario::{Cache, Deadline, Distribution, Disturbance, Paths, Scenario, Sickness};
use super::{FAILURE_TOLERANCE, Sample, confirmed_violations, seeds};

/// Two instances with two workers each, which calls of 50 ms keep 60 % busy.
fn service(disturbance: Disturbance) -> Scenario {
    Scenario {
        seed: 1,
        instances: 2,
        workers: 2,
        queue: 2048,
        callers: 1,
        has_zones: false,
        rate: 48.0,
        load: 0.6,
        distribution: Distribution::Constant,
        paths: Paths::Equal,
        broken_share: 0.0,
        cache: None,
        deadline: Deadline { seconds: 60.0, is_of_route: false, is_propagated: false },
        disturbances: vec![disturbance],
    }
}

/// Three instances with workers to spare. They get 500 calls a second, which take 10 ms. The first gets sick.
fn sick_service(sickness: Sickness) -> Scenario {
    let mut scenario = service(Disturbance::Sickness(sickness));
    scenario.instances = 3;
    scenario.workers = 100;
    scenario.rate = 500.0;
    scenario.load = 1.0 / 60.0;
    scenario.deadline.seconds = 2.0;
    scenario
}

/// The percentage of the calls in `period` that the first instance gets.
fn share(outcomes: &[Outcome], period: Range<f64>) -> f64 {
    let sample = Sample::new(outcomes, &period);

    100.0 * sample.calls_of(0) as f64 / sample.latencies.len() as f64
}

/// When the first instance is sick.
fn sickness(scenario: &Scenario) -> Range<f64> {
    scenario.lives()[0].sicknesses[0].0.clone()
}

#[track_caller]
fn assert_harmless(scenario: &Scenario) {
    assert_eq!(confirmed_violations(scenario), [""; 0]);
}

#[test]
fn pause_of_a_busy_instance_starts_no_oscillation() {
    assert_harmless(&service(Disturbance::Pause(1.0)));
}

#[test]
fn varying_service_times_start_no_oscillation() {
    let scenario = service(Disturbance::None);

    assert_harmless(&Scenario { distribution: Distribution::Exponential, load: 0.7, rate: 56.0, ..scenario });
}

#[test]
fn long_pause_does_not_time_out_the_calls_of_the_other_instance() {
    let deadline = Deadline { seconds: 1.15, is_of_route: true, is_propagated: false };

    assert_harmless(&Scenario { queue: 128, rate: 157.0, load: 0.9, deadline, ..service(Disturbance::Pause(4.0)) });
}

#[test]
fn cold_cache_gets_its_share() {
    let cache = Some(Cache { pages: 300, miss_factor: 80.0, miss_is_work: false });

    assert_harmless(&Scenario { rate: 45.0, load: 0.01, cache, ..service(Disturbance::ScaleUp) });
}

#[test]
fn replacement_takes_its_long_calls_at_once() {
    assert_harmless(&Scenario { workers: 8, rate: 2.4, ..service(Disturbance::Rollout(1)) });
}

#[test]
fn alternating_cheap_and_dear_calls_are_shared_evenly() {
    let scenario = Scenario { paths: Paths::Alternating, workers: 8, load: 0.12, ..service(Disturbance::None) };

    let share = share(&run(&scenario, 0, Balancer::Default), 0.0..scenario.start_of(1));
    assert!((49.0..51.0).contains(&share), "{share}");
}

#[test]
fn instance_that_redirects_at_once_attracts_no_calls() {
    for instances in [2, 3, 5] {
        let scenario = Scenario { instances, load: 0.2, ..sick_service(Sickness::Redirects) };

        let share = share(&run(&scenario, 0, Balancer::Default), sickness(&scenario));
        assert!(share < 100.0 / instances as f64 + 0.5, "one of {instances}: {share}");
    }
}

#[test]
fn calls_leave_a_failing_or_hanging_instance_within_two_seconds_and_return() {
    for kind in [Sickness::Fails(1.0), Sickness::Hangs] {
        for (instances, has_zones, usual) in [(2, false, 49.0), (3, false, 33.0), (3, true, 99.0)] {
            let scenario = Scenario { instances, has_zones, ..sick_service(kind) };
            let outcomes = run(&scenario, 0, Balancer::Default);
            let Range { start, end } = sickness(&scenario);

            let during = share(&outcomes, start + 2.0..end);
            let after = share(&outcomes, end + 2.0..end + 10.0);
            assert!(during < 1.0 && after > usual, "{kind:?}, {instances}, zones: {has_zones}: {during}, then {after}");
        }
    }
}

#[test]
fn instance_that_hangs_is_left_although_the_others_are_slow_too() {
    for (seconds, deadline, is_of_route) in [(1.2, 2.0, true), (0.4, 1.5, false), (2.0, 60.0, false)] {
        let mut scenario = Scenario { rate: 5.0, load: seconds * 5.0 / 300.0, ..sick_service(Sickness::Hangs) };
        scenario.deadline = Deadline { seconds: deadline, is_of_route, is_propagated: false };
        let Range { start, end } = sickness(&scenario);

        let share = share(&run(&scenario, 0, Balancer::Default), start + 40.0..end);
        assert!(share < 1.0, "calls of {seconds} s: {share}");
    }
}

#[test]
fn instance_that_fails_half_of_its_calls_is_left() {
    for has_zones in [false, true] {
        let scenario = Scenario { has_zones, ..sick_service(Sickness::Fails(0.5)) };

        let share = share(&run(&scenario, 0, Balancer::Default), sickness(&scenario));
        assert!(share < 5.0, "zones: {has_zones}: {share}");
    }
}

#[test]
fn instance_that_is_fifty_times_slower_keeps_a_small_share() {
    for broken_share in [0.0, 0.05] {
        let scenario = Scenario { broken_share, ..sick_service(Sickness::Slow(50.0)) };

        let share = share(&run(&scenario, 0, Balancer::Default), sickness(&scenario));
        assert!((1.0..10.0).contains(&share), "{broken_share} fail everywhere: {share}");
    }
}

#[test]
fn trials_of_a_quiet_caller_back_off() {
    let scenario = Scenario { rate: 1.0, load: 0.0001, ..sick_service(Sickness::Fails(1.0)) };
    let outcomes = run(&scenario, 0, Balancer::Default);
    let Range { start, end } = sickness(&scenario);

    let during = share(&outcomes, start + 120.0..end);
    let after = share(&outcomes, end + 310.0..end + 1000.0);
    assert!(during < 1.0 && after > 33.0, "{during}, then {after}");
}

#[test]
fn sick_instance_fails_no_more_calls_than_under_round_robin_with_ejection() {
    let kinds = [Sickness::Fails(1.0), Sickness::Fails(0.5), Sickness::Hangs, Sickness::Redirects];
    let mut failures = Vec::new();

    for (seed, kind) in seeds(8, 400).zip(kinds.into_iter().cycle()) {
        let mut scenario = Scenario { disturbances: vec![Disturbance::Sickness(kind)], ..Scenario::draw(seed) };
        // The other instances can take over its work.
        scenario.load /= 2.0;
        // Beside more shared failures, ejection is quicker to take out such an instance, and sound ones too.
        if kind == Sickness::Fails(0.5) {
            scenario.broken_share = scenario.broken_share.min(0.02);
        }

        let failed = |balancer| {
            let outcomes = Vec::from_iter((0..4).flat_map(|sample| run(&scenario, sample, balancer)));
            Sample::new(&outcomes, &(0.0..f64::INFINITY)).failure_share()
        };

        let [ours, control] = [Balancer::Default, Balancer::Ejecting].map(failed);
        if ours > control + FAILURE_TOLERANCE {
            failures.push(format!("{scenario:?}: {ours:.3} fail, against {control:.3}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
