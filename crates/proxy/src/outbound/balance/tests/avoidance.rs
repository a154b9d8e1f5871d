//! Which endpoint the default balancer avoids, under a zone preference and with streams.

use lictor_runtime::SeededRng;

use super::planned;
use crate::outbound::balance::*;

/// A caller of the default balancer, with the instances `a`, `b` and `c`.
struct Caller {
    target: Target,
    rng: SeededRng,
    now: Instant,
}

/// What an instance does with a call.
#[derive(Clone, Copy)]
enum Reply {
    Success,
    Failure,
    /// A response head, and a stream that stays open.
    Stream,
    /// A response head, and then an error in the trailers.
    LateFailure,
}

impl Caller {
    /// With `has_zones`, only `a` is in its zone.
    fn new(has_zones: bool) -> Self {
        let plan = planned(&[("a", 1, 0), ("b", 1, has_zones.into()), ("c", 1, has_zones.into())]);
        let target = Target::of(&plan, None, None, OutlierPolicy::of(OutlierDetection::default()), |_| None);

        Self { target, rng: SeededRng::new(3), now: Instant::now() }
    }

    /// Makes `count` calls to `port`, 50 ms apart. `replies` are those of `a` and of the others. Returns the host of each.
    fn call(&mut self, count: usize, port: Option<u16>, replies: [Reply; 2]) -> String {
        let mut hosts = String::new();

        for _ in 0..count {
            self.now += Duration::from_millis(50);
            let Self { ref target, now, .. } = *self;
            let endpoint = target.pick(Pick { port, ..Pick::default() }, false, now, &self.rng).unwrap();
            let host = &endpoint.address()[..1];
            hosts.push_str(host);

            let (scoring, _waiting) = Scoring::begin(target, endpoint, port, || now).unwrap();
            let reply = replies[usize::from(host != "a")];
            if !matches!(reply, Reply::Failure) {
                scoring.responded(target, endpoint, false, now, now);
            }
            if matches!(reply, Reply::LateFailure) {
                scoring.fails_late(endpoint);
            }

            match reply {
                Reply::Success => scoring.succeeded(target, endpoint, now),
                Reply::Failure | Reply::LateFailure => _ = scoring.failed(target, endpoint, now),
                Reply::Stream => {}
            }
        }
        hosts
    }

    /// How many of `count` calls to the main port `a` gets.
    fn share(&mut self, count: usize, replies: [Reply; 2]) -> usize {
        self.call(count, None, replies).matches('a').count()
    }

    fn avoided(&self) -> Vec<(&str, &str)> {
        self.target.avoided(self.now).map(|(endpoint, reason)| (endpoint.address(), reason)).collect()
    }
}

#[test]
fn bursts_at_a_path_that_is_broken_everywhere_move_hardly_a_call_out_of_the_zone() {
    for burst in 1..=40 {
        let mut caller = Caller::new(true);

        for _ in 0..10 {
            caller.share(burst, [Reply::Failure; 2]);
            assert_eq!(caller.avoided(), [], "a burst of {burst}");

            let remote = 300 - caller.share(300, [Reply::Success; 2]);
            assert!(remote <= usize::from(burst >= 5), "a burst of {burst}: {remote}");
        }
    }
}

#[test]
fn local_instance_is_avoided_once_the_others_have_done_better_and_only_at_that_port() {
    for (failing_port, sound_port) in [(None, Some(9090)), (Some(9090), None), (Some(9090), Some(9091))] {
        let mut caller = Caller::new(true);

        assert_eq!(caller.call(50, failing_port, [Reply::Failure, Reply::Success]).matches('a').count(), 6);
        assert_eq!(caller.avoided(), [("a:1", "failing")]);
        assert_eq!(caller.call(5, sound_port, [Reply::Success; 2]), "aaaaa");
    }
}

#[test]
fn instance_that_fails_streams_is_avoided_until_one_stays_open() {
    for failure in [Reply::Failure, Reply::LateFailure] {
        let mut caller = Caller::new(false);
        assert_eq!(caller.share(90, [failure, Reply::Stream]), 3);

        caller.share(60, [Reply::Stream; 2]);
        assert_eq!(caller.share(90, [Reply::Stream; 2]), 30);
    }
}

#[test]
fn avoidance_is_not_reported_without_calls() {
    let mut caller = Caller::new(false);
    caller.share(30, [Reply::Failure, Reply::Success]);
    assert_eq!(caller.avoided(), [("a:1", "failing")]);

    caller.now += Duration::from_secs(20);
    assert_eq!(caller.avoided(), []);
}

#[test]
fn watches_that_wait_at_every_instance_are_no_hangs() {
    let Caller { target, now, .. } = Caller::new(false);
    let later = |millis| now + Duration::from_millis(millis);
    let begin = |endpoint| (endpoint, Scoring::begin(&target, endpoint, None, || now).unwrap());
    let mut watches = Vec::from_iter((0..5).flat_map(|_| target.endpoints()).map(|endpoint| begin(&**endpoint)));

    // One instance happens to serve another call meanwhile.
    let (endpoint, (scoring, _)) = begin(target.endpoints().next().unwrap());
    scoring.responded(&target, endpoint, false, now, later(1));
    scoring.succeeded(&target, endpoint, later(1));

    for (endpoint, (scoring, _)) in &mut watches {
        assert!(!scoring.check_for_hang(&target, endpoint, now, Wait::Open, later(500)));
    }
}
