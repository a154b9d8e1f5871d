//! Which rule a request gets.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use lictor_proxy_config::Match;
use lictor_route_table as model;
use lictor_runtime::{Rng, SeededRng};

use super::*;
use crate::head::Head;
use crate::outbound::dry_run;
use crate::outbound::index::Index;
use crate::outbound::route::Route;

const SEGMENTS: [&str; 4] = ["a", "ab", "a-", "b"];
const HOSTNAMES: [&str; 5] = ["x.example", "y.x.example", "*.example", "*.x.example", "y.*"];

fn pick<T: Copy>(choices: &[T], rng: &SeededRng) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

fn any_path(rng: &SeededRng) -> String {
    let path: String = (0..rng.below(4)).map(|_| format!("/{}", pick(&SEGMENTS, rng))).collect();
    if path.is_empty() || rng.below(5) == 0 { format!("{path}/") } else { path }
}

fn any_match(rng: &SeededRng) -> Value {
    let mut conditions = match rng.below(8) {
        0 => json!({}),
        1 => json!({"PathRegex": format!("/.*{}", pick(&SEGMENTS, rng))}),
        2 | 3 => json!({"PathExact": any_path(rng)}),
        _ => json!({"PathPrefix": any_path(rng)}),
    };
    let some = |name: &str| {
        (0..rng.below(5).saturating_sub(2)).map(|at| json!({"Name": format!("{name}{at}"), "Exact": "1"})).collect()
    };
    (conditions["Header"], conditions["QueryParam"]) = (some("h"), some("q"));
    conditions["Methods"] = if rng.below(4) == 0 { json!(["PUT"]) } else { json!([]) };
    conditions
}

fn any_route(id: String, rng: &SeededRng) -> model::Route {
    let rule = |_| json!({"matches": (0..rng.below(3)).map(|_| any_match(rng)).collect::<Value>()});
    let attachment = |_| {
        let hostnames: Vec<_> = (0..rng.below(3)).map(|_| pick(&HOSTNAMES, rng)).collect();
        json!({"listener": pick(&[LISTENER, LISTENER, "other"], rng), "hostnames": hostnames})
    };
    let (rules, attachments): (Value, Value) =
        ((0..=rng.below(3)).map(rule).collect(), (0..=rng.below(2)).map(attachment).collect());
    serde_json::from_value(json!({"id": id, "created": rng.below(3), "attachments": attachments, "rules": rules}))
        .unwrap()
}

/// A request, and its host in lower case without a port.
fn any_request(rng: &SeededRng) -> (Head, &'static str) {
    let name = pick(&["x.example", "y.x.example", "z.y.x.example", "y.other", "example"], rng);
    let host = pick(&[name, &name.to_uppercase(), &format!("{name}:80"), &format!("{name}.")], rng).to_owned();
    let (method, query) = (pick(&["GET", "PUT"], rng), pick(&["", "?q0=1", "?q1=1&q0=1"], rng));
    let headers = pick(&["", "\nh0: 1", "\nh0: 1\nh1: 1"], rng);
    (head(&format!("{method} {}{query}\nhost: {host}{headers}", any_path(rng))), name)
}

/// How well the path of `conditions` fits, if they all hold. It knows only what [`any_match`] generates.
fn fit(conditions: &Match, head: &Head, by_segment: bool) -> Option<(u8, usize)> {
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    let others_hold = conditions.methods.iter().all(|it| it == head.method.as_str())
        && conditions.header.iter().all(|it| head.headers.contains_key(&it.name))
        && conditions.query_param.iter().all(|it| query.contains(&it.name));
    let prefix = conditions.path_prefix.trim_end_matches('/');
    let (holds, rank) = match conditions.path_regex.strip_prefix("/.*") {
        Some(suffix) => (path.ends_with(suffix), (1, suffix.len())),
        None if !conditions.path_exact.is_empty() => (path == conditions.path_exact, (3, 0)),
        None if !by_segment => (path.starts_with(&conditions.path_prefix), (0, 0)),
        None if prefix.is_empty() => (true, (0, 0)),
        None => (format!("{path}/").starts_with(&format!("{prefix}/")), (2, prefix.len())),
    };
    (others_hold && holds).then_some(rank)
}

fn hostname_fit(route: &model::Route, host: &str) -> Option<(u8, usize)> {
    let of_name = |name: &String| match (name.strip_prefix('*'), name.strip_suffix('*')) {
        (Some(suffix), _) => host.ends_with(suffix).then_some((2, name.len())),
        (_, Some(prefix)) => host.starts_with(prefix).then_some((1, name.len())),
        _ => (host == name).then_some((3, 0)),
    };
    let attached = route.attachments.iter().filter(|it| it.listener == LISTENER);
    attached
        .filter_map(
            |it| if it.hostnames.is_empty() { Some((0, 0)) } else { it.hostnames.iter().filter_map(of_name).max() },
        )
        .max()
}

/// Tests every match of every rule, and takes the best by the standard's order.
fn naive<'a>(routes: impl Iterator<Item = &'a model::Route>, head: &Head, host: &str) -> Option<(String, usize)> {
    let (mut matching, any) = (Vec::new(), [Match::default()]);
    for route in routes {
        for (at, rule) in route.rules.iter().enumerate() {
            for it in if rule.matches.is_empty() { &any[..] } else { &rule.matches[..] } {
                let Some(fits) = hostname_fit(route, host).zip(fit(it, head, true)) else { continue };
                let counts = (it.methods.len(), it.header.len(), it.query_param.len());
                matching.push((Reverse((fits, counts)), route.created, route.id.clone(), at));
            }
        }
    }
    matching.into_iter().min().map(|(_, _, id, at)| (id, at))
}

#[tokio::test]
async fn random_route_sets_match_as_a_naive_matcher_does_after_every_update() {
    let (gateway, rng) = (Gateway::start(), SeededRng::new(39));
    let (mut routes, mut results) = (BTreeMap::<String, model::Route>::new(), [0; 2]);
    for round in 0..150 {
        let change = |_| {
            let id = format!("HTTPRoute/shop/r{}", rng.below(12));
            let route = (rng.below(3) > 0).then(|| any_route(id.clone(), &rng));
            match &route {
                Some(route) => routes.insert(id.clone(), route.clone()),
                None => routes.remove(&id),
            };
            (format!("route/{id}"), route.map(Row::Route))
        };
        gateway.table.apply((0..=rng.below(4)).map(change).collect());
        let all: Vec<_> = routes.values().cloned().collect();
        for attempt in 0..40 {
            let ((head, host), active) = (any_request(&rng), gateway.table.active.read());
            let matched = active.listeners.get(LISTENER).and_then(|it| it.hosts.for_request(&head));
            let matched = matched.map(|it| (it.route.id.to_string(), it.position.0 as usize));
            assert_eq!(matched, naive(all.iter(), &head, host), "round {round}: {head:?}");
            results[usize::from(matched.is_some())] += 1;
            if attempt == 0 {
                let dry = dry_run::find_rule(&all, LISTENER, &crate::testing::parts(head.clone()));
                let dry = dry.map(|(route, rule)| (all[route].id.clone(), rule));
                assert_eq!(dry, matched);
            }
        }
    }
    assert!(results.iter().all(|count| *count > 100), "both outcomes occur: {results:?}");
    gateway.table.replace(Vec::new());
    assert!(gateway.table.active.read().listeners.is_empty());
}

#[test]
fn random_routers_take_their_first_matching_rule() {
    let rng = SeededRng::new(40);
    for _ in 0..100 {
        let rules: Value = (0..rng.below(12)).map(|_| json!({"matches": [any_match(&rng)]})).collect();
        let route: model::Route = serde_json::from_value(json!({"kind": "Router", "rules": rules})).unwrap();
        let compiled = Route::compile(&route, None, None);
        let index = Index::of(compiled.candidates().collect());
        for (head, _) in (0..30).map(|_| any_request(&rng)) {
            let first = route.rules.iter().position(|rule| fit(&rule.matches[0], &head, false).is_some());
            assert_eq!(index.find(&head), first, "{head:?} in {route:?}");
        }
    }
}

#[tokio::test]
async fn change_rebuilds_only_the_indexes_of_its_hostnames() {
    let gateway = Gateway::start();
    let at_host = |host: &str| {
        route_with(json!({"id": host, "attachments": [{"listener": LISTENER, "hostnames": [host]}], "rules": [{}]}))
    };
    let index = |host| gateway.table.active.read().listeners[LISTENER].hosts.get(host).unwrap().candidates().as_ptr();
    gateway.set([at_host("a"), at_host("b")]);
    let before = ["a", "b"].map(index);
    gateway.set([at_host("b"), plain_backend("web", &[])]);
    assert_eq!([index("a") == before[0], index("b") == before[1]], [true, false]);
}

#[tokio::test]
async fn rule_that_does_not_compile_responds_with_500_and_is_not_skipped() {
    let gateway = Gateway::start();
    let web = gateway.app("web").await;
    let mut broken = rule("/admin", "web");
    broken["matches"][0]["Header"] = json!([{"Name": "x-role", "Regex": "("}]);
    let later = json!({"id": "later", "kind": "Later", "rules": [rule("/later", "web")]});
    gateway.set([web.row(), route("shop", json!([broken, rule("/", "web")])), route_with(later)]);
    for (path, status) in [("/admin/users", "500"), ("/later", "500"), ("/administrators", "200")] {
        assert_eq!(gateway.status(path).await, status, "{path}");
    }
}

#[tokio::test]
async fn listener_filters_precede_a_404_and_outlast_the_listener() {
    let gateway = Gateway::start();
    let web = gateway.app("web").await;
    let header = |listeners| Row::Header(serde_json::from_value(json!({"listeners": listeners})).unwrap());
    let denying = json!([{"name": LISTENER, "filters": [{"type": "AddressList", "denied": ["127.0.0.0/8"]}]}]);
    gateway.set([web.row(), route("shop", json!([rule("/shop", "web")]))]);
    assert_eq!([gateway.status("/shop").await, gateway.status("/other").await], ["200", "404"]);
    gateway.set([header(denying)]);
    assert_eq!([gateway.status("/shop").await, gateway.status("/other").await], ["403", "403"]);
    gateway.set([header(json!([]))]);
    assert_eq!(gateway.status("/shop").await, "403", "a connection may still be draining");
}

#[tokio::test]
async fn longer_expression_is_tried_first() {
    let gateway = Gateway::start();
    let wide = gateway.app("wide").await;
    let narrow = gateway.app("narrow").await;
    let rules = [("/v1/.*", "wide"), ("/v1/[0-9]+/export", "narrow")].map(|(pattern, backend)| {
        json!({"matches": [{"PathRegex": pattern}], "backends": [{"backend": backend, "weight": 1}]})
    });
    gateway.set([wide.row(), narrow.row(), route("shop", json!(rules))]);
    assert_eq!(gateway.get("/v1/7/export").await, "200 narrow HTTP/1.1 /v1/7/export");
}
