//! Picks under each policy, priority and state of the endpoints.

mod avoidance;

use lictor_runtime::SeededRng;

use super::*;

/// A target whose endpoints are given as host, weight and priority.
pub(super) fn planned(endpoints: &[(&str, u32, u8)]) -> plan::Target {
    let endpoint = |&(host, weight, priority): &(&str, u32, u8)| plan::Endpoint {
        host: host.into(),
        port: 1,
        is_healthy: weight > 0,
        weight,
        priority,
    };
    let endpoints = Some(endpoints.iter().map(endpoint).collect());
    plan::Target {
        service: "web".into(),
        subset: String::new(),
        datacenter: "dc1".into(),
        sni: String::new(),
        endpoints,
    }
}

fn outliers() -> OutlierPolicy {
    OutlierPolicy::of(OutlierDetection { max_failures: Some(1), max_ejection_percent: Some(100), ..Default::default() })
}

fn backend(balancing: Balancing, targets: &[&[(&str, u32, u8)]]) -> Backend {
    let target = |it: &&[_]| Target::of(&planned(it), None, Some(balancing), outliers(), |_| None);
    Backend { targets: targets.iter().map(target).collect(), connect_timeout: SUSPENSION, limiter: Arc::default() }
}

/// The hosts of `count` picks, sorted.
fn picks(backend: &Backend, pick: Pick<'_>, count: usize) -> String {
    let rng = SeededRng::new(3);
    let picked = (0..count).filter_map(|_| backend.pick(pick, Instant::now(), &rng));
    let mut hosts: Vec<_> = picked.map(|(_, endpoint)| &endpoint.address()[..1]).collect();
    hosts.sort_unstable();
    hosts.concat()
}

fn endpoint(backend: &Backend, at: usize) -> Arc<Endpoint> {
    Arc::clone(&backend.targets[0].members[at].endpoint)
}

#[test]
fn round_robin_follows_weights_exactly_and_skips_unhealthy_endpoints() {
    let equal = backend(Balancing::RoundRobin, &[&[("a", 1, 0), ("b", 1, 0), ("c", 0, 0)]]);
    assert_eq!(picks(&equal, Pick::default(), 4), "aabb");
    let weighted = backend(Balancing::RoundRobin, &[&[("a", 3, 0), ("b", 1, 0), ("c", 2, 0)]]);
    assert_eq!(picks(&weighted, Pick::default(), 6), "aaabcc");
}

#[test]
fn preferred_endpoint_gets_all_calls_until_it_fails() {
    let backend = backend(Balancing::RoundRobin, &[&[("10.0.0.1", 1, 0), ("203.0.113.1", 1, 0)]]);
    let preferred = ["203.0.113.1:1".parse().unwrap()];
    let pick = Pick { preferred: Some(&preferred), ..Pick::default() };
    assert_eq!(picks(&backend, pick, 4), "2222");
    endpoint(&backend, 1).failed(Instant::now());
    assert_eq!(picks(&backend, pick, 4), "1111");
}

#[test]
fn hedged_attempt_takes_no_turn_of_the_round_robin() {
    let backend = backend(Balancing::RoundRobin, &[&[("a", 1, 0), ("b", 1, 0), ("c", 1, 0), ("d", 1, 0)]]);
    let excluded = [endpoint(&backend, 0)];
    let mut firsts = [(); 4].map(|()| {
        picks(&backend, Pick { excluded: &excluded, ..Pick::default() }, 1);
        picks(&backend, Pick::default(), 1)
    });
    firsts.sort();
    assert_eq!(firsts.concat(), "abcd");
}

#[test]
fn slow_endpoint_keeps_its_keys_and_its_target_but_a_lost_one_does_not() {
    let backend = backend(Balancing::Maglev, &[&[("a", 1, 0), ("b", 1, 0)], &[("f", 1, 0)]]);
    let hashed = Pick { hash: Some(7), ..Pick::default() };
    let owner = picks(&backend, hashed, 1);
    let [slow, other] = if owner == "a" { [0, 1] } else { [1, 0] }.map(|at| endpoint(&backend, at));
    slow.mark_silent(Silence::Slow);
    assert_eq!(picks(&backend, hashed, 1), owner);
    assert_eq!(picks(&backend, Pick::default(), 9), other.address()[..1].repeat(9));
    other.mark_silent(Silence::Lost);
    assert_eq!(picks(&backend, Pick::default(), 9), owner.repeat(9));
    slow.mark_silent(Silence::Lost);
    assert_eq!(picks(&backend, hashed, 1), "f");
    slow.end_silence();
    assert_eq!(picks(&backend, hashed, 1), owner);
}

#[test]
fn least_request_avoids_the_loaded_endpoint() {
    let backend = backend(Balancing::LeastRequest { choices: None }, &[&[("a", 1, 0), ("b", 1, 0), ("c", 1, 0)]]);
    let _load = endpoint(&backend, 1).take();
    let picked = picks(&backend, Pick::default(), 30);
    assert!(picked.contains('a') && picked.contains('c') && !picked.contains('b'), "{picked}");
}

#[test]
fn hash_sticks_to_one_endpoint_until_it_is_excluded() {
    for balancing in [Balancing::RingHash { minimum: 64, maximum: 64 }, Balancing::Maglev] {
        let backend = backend(balancing, &[&[("a", 1, 0), ("b", 1, 0), ("c", 1, 0)]]);
        let pick = Pick { hash: Some(1 << 62), ..Pick::default() };
        let owner = [Arc::clone(backend.pick(pick, Instant::now(), &SeededRng::new(1)).unwrap().1)];
        assert_eq!(picks(&backend, pick, 9), owner[0].address()[..1].repeat(9));
        let others = picks(&backend, Pick { excluded: &owner, ..pick }, 9);
        assert!(others == others[..1].repeat(9) && !owner[0].address().starts_with(&others[..1]), "{others}");
        let unhashed = picks(&backend, Pick::default(), 30);
        assert!(unhashed.starts_with('a') && unhashed.ends_with('c'), "{unhashed}");
    }
}

#[test]
fn traffic_moves_to_the_next_zone_and_then_to_the_failover_target() {
    let backend = backend(Balancing::RoundRobin, &[&[("a", 1, 1), ("b", 1, 0)], &[("f", 1, 0)]]);
    let (far, near, rng) = (endpoint(&backend, 0), endpoint(&backend, 1), SeededRng::new(1));
    assert_eq!(picks(&backend, Pick::default(), 2), "bb");
    let both = [Arc::clone(&near), Arc::clone(&far)];
    assert_eq!(picks(&backend, Pick { avoided: &both[..1], ..Pick::default() }, 2), "aa");
    assert_eq!(picks(&backend, Pick { avoided: &both, ..Pick::default() }, 2), "bb", "a retry does not fail over");
    assert!(backend.targets[0].observe_failure(&near, Instant::now(), &rng));
    assert_eq!(picks(&backend, Pick::default(), 2), "aa");
    far.failed(Instant::now());
    assert_eq!(picks(&backend, Pick::default(), 2), "ff");
    backend.targets[1].members[0].endpoint.failed(Instant::now());
    assert_eq!(picks(&backend, Pick::default(), 2), "aa", "a suspended endpoint is better than none");
}

#[test]
fn session_stays_with_its_endpoint_until_that_is_unusable() {
    let all = [("1.0.0.1", 1, 0), ("2.0.0.1", 1, 0), ("3.0.0.1", 1, 0)];
    let (one, three) = (backend(Balancing::RoundRobin, &[&all[..1]]), backend(Balancing::RoundRobin, &[&all]));
    let affinity = Affinity::default();
    let pick = Pick { affinity: Some(&affinity), ..Pick::default() };
    assert_eq!(picks(&one, pick, 1), "1");
    assert_eq!(picks(&three, pick, 4), "1111", "new instances take no session");
    let first = [endpoint(&three, 0)];
    assert_eq!(picks(&three, Pick { avoided: &first, ..pick }, 2), "11");
    let moved = picks(&three, Pick { excluded: &first, ..pick }, 1);
    assert!(moved != "1" && picks(&three, pick, 4) == moved.repeat(4), "{moved}");
    assert_eq!(picks(&one, pick, 1), "1", "a backend without that instance");
}

#[test]
fn ejection_leaves_other_ports_alone() {
    let backend = backend(Balancing::RoundRobin, &[&[("a", 1, 0), ("b", 1, 0)]]);
    assert!(backend.targets[0].observe_failure(&endpoint(&backend, 0), Instant::now(), &SeededRng::new(1)));
    let other_port = Pick { ignores_ejection: true, ..Pick::default() };
    assert_eq!([Pick::default(), other_port].map(|pick| picks(&backend, pick, 2)), ["bb", "ab"]);
}

#[test]
fn endpoints_survive_updates_and_unknown_instances() {
    let before = backend(Balancing::Random, &[&[("a", 1, 0), ("b", 1, 0)]]);
    let earlier = |id: &TargetId| before.targets.iter().find(|it| it.id == *id);
    let next = |plan: &plan::Target| Target::of(plan, None, Some(Balancing::Random), outliers(), earlier);
    let changed = planned(&[("b", 2, 0)]);
    assert!(Arc::ptr_eq(&next(&changed).members[0].endpoint, &endpoint(&before, 1)));
    assert_eq!(next(&plan::Target { endpoints: None, ..changed.clone() }).size(), 2);
    let other = next(&plan::Target { service: "api".into(), ..changed });
    assert!(!Arc::ptr_eq(&other.members[0].endpoint, &endpoint(&before, 1)), "a pool belongs to one identity");
}
