//! Under drawn policies, each real call agrees with a reference model, with `why`, and if it passes, with the same call
//! from a pod without a sidecar.

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::{
    PAYMENTS, PLAIN, SHOP,
    internet::{Internet, Protocol},
    policy, require_denied, why,
};
use crate::{
    Fixture,
    harness::{Harness, Outcome, parse},
    manifests::SYSTEM,
    plugin::{self, QUICK},
    reports, seconds,
};

const SEEDS: u64 = 12;
const CALLS: usize = 8;

/// What is dialled, the name that TLS and HTTP count as, the target of its CNAME, and the last octet of its address. No
/// two hosts share an address, so earlier lookups decide nothing.
const HOSTS: [(&str, &str, &str, u8); 5] = [
    ("a.example.test", "a.example.test", "", 11),
    ("alias", "a.example.test", "", 11),
    ("b.example.test", "b.example.test", "", 12),
    ("x.y.b.example.test", "x.y.b.example.test", "", 13),
    ("www.example.test", "www.example.test", "target.example.test", 14),
];
const DESTINATIONS: [&str; 9] = [
    "a.example.test",
    "B.Example.test.",
    "*.b.example.test",
    "*.example.test",
    "www.example.test",
    "target.example.test",
    "192.0.2.12/31",
    "192.0.2.14/32",
    "0.0.0.0/0",
];

/// One policy. Each rule is a destination and a port, or none for all.
#[derive(Debug)]
struct Drawn {
    namespace: &'static str,
    is_audit: bool,
    rules: Vec<(&'static str, Option<u16>)>,
}

fn pick<T: Copy>(rng: &SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Drawn {
    fn new(rng: &SeededRng, namespace: &'static str) -> Self {
        let rule = |_| (pick(rng, &DESTINATIONS), pick(rng, &[None, None, Some(443), Some(5432)]));

        Self { namespace, is_audit: rng.below(4) == 0, rules: (0..rng.below(5)).map(rule).collect() }
    }

    /// Its first rule allows a marker, by which the test sees that the sidecar has it.
    fn manifest(&self, seed: u64) -> Value {
        let marker = json!({"domainNames": ["*.marker.example.test"], "ports": [1]});
        let rules = self.rules.iter().map(|(destination, port)| {
            let field = if destination.contains('/') { "networks" } else { "domainNames" };
            json!({field: [destination], "ports": Vec::from_iter(port)})
        });
        let mode = if self.is_audit { "Audit" } else { "Enforce" };
        let allow = Vec::from_iter([marker].into_iter().chain(rules));

        policy(
            self.namespace,
            &format!("seed-{seed}"),
            json!({"services": ["payments.shop"], "mode": mode, "allow": allow}),
        )
    }

    /// The model.
    fn allows(&self, (_, name, target, octet): (&str, &str, &str, u8), port: u16, states_name: bool) -> bool {
        let matches = |destination: &str, name: &str| {
            let destination = destination.trim_end_matches('.').to_lowercase();
            name == destination || destination.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
        };

        self.rules.iter().filter(|(_, only)| only.is_none_or(|only| only == port)).any(|(destination, _)| {
            match *destination {
                "0.0.0.0/0" => true,
                "192.0.2.12/31" => [12, 13].contains(&octet),
                "192.0.2.14/32" => octet == 14,
                _ => matches(destination, name) || !states_name && matches(destination, target),
            }
        })
    }
}

pub(super) fn calls_agree_with_the_model_and_why(Fixture { harness, .. }: &Fixture) -> Outcome {
    let internet = Internet::start(harness)?;
    let mut passed = 0;
    let mut calls = 0;

    for seed in reports::seeds(SEEDS)? {
        passed += run_seed(harness, &internet, seed).map_err(|error| format!("seed {seed}: {error}"))?;
        calls += CALLS;
    }

    harness.log(&format!("summary: {calls} calls agree with the model and with why; {passed} of them pass"));
    Ok(())
}

/// Returns how many calls have passed.
fn run_seed(harness: &Harness, internet: &Internet<'_>, seed: u64) -> Outcome<usize> {
    let rng = &SeededRng::new(seed);
    let namespaces = pick(rng, &[&[SHOP][..], &[SHOP], &[SYSTEM], &[SYSTEM, SHOP]]);
    let policies = Vec::from_iter(namespaces.iter().map(|namespace| Drawn::new(rng, namespace)));

    harness.kubectl(&["delete", "egresspolicies", "--all", "--all-namespaces"])?;
    policies.iter().try_for_each(|drawn| harness.apply(&drawn.manifest(seed)))?;
    let expected = Vec::from_iter(namespaces.iter().map(|namespace| format!("{namespace}/seed-{seed}")));
    harness.eventually("the sidecar to have the policies", seconds(30), || {
        let output = why(harness, "m.marker.example.test:1", 0, "is allowed by")?;
        let named = Vec::from_iter(output.split_whitespace().filter(|word| word.contains("/seed-")));

        if named == expected { Ok(()) } else { Err(output) }
    })?;

    let payments = internet.caller(PAYMENTS)?;
    let plain = internet.caller(PLAIN)?;
    let mut passed = 0;
    for _ in 0..CALLS {
        let host = pick(rng, &HOSTS);
        let protocol = pick(rng, &[Protocol::Http, Protocol::Tls, Protocol::Postgres]);
        let port = protocol.port();
        let description = format!("{protocol:?} to {} under {policies:?}", host.0);
        let passes = |states_name| policies.iter().all(|drawn| drawn.is_audit || drawn.allows(host, port, states_name));

        let result = payments.call(protocol, host.0);
        if !passes(protocol != Protocol::Postgres) {
            require_denied(&description, result)?;
        } else if result == Ok(plain.call(protocol, host.0)?) {
            passed += 1;
        } else {
            return Err(format!("{description} differs from the call without a sidecar: {result:?}"));
        }

        let expected = match (passes(false), passes(true)) {
            (false, false) => "failed",
            _ if policies.iter().all(|drawn| drawn.allows(host, port, true)) => "ok",
            _ => "warning",
        };
        let target = format!("{}:{port}", host.0);
        let (_, output) =
            plugin::run(harness, QUICK, &["why", "-n", SHOP, "deployment/payments", &target, "-o", "json"])?;
        let report = parse(&output.out)?;
        let step = report["checks"].as_array().into_iter().flatten().find(|check| check["name"] == "egress");
        if step.is_none_or(|step| step["result"] != expected) {
            return Err(format!("for {description}, the step egress should be {expected}: {report:#}"));
        }
    }
    Ok(passed)
}
