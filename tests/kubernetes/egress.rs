//! Egress policies, with a name server and sites that the suite runs on its node: see [`internet`].

mod clients;
mod internet;
mod twin;

use serde_json::{Value, json};

use self::internet::{Caller, Internet, NAME_SERVER, Protocol};
use crate::{
    CRDS, Fixture, IMAGES, NODE,
    applications::{create_datacenter, require_parts, workload},
    fleet::IDLE,
    guide::Guide,
    harness::{DOMAIN, Harness, Outcome},
    manifests::{self, DATACENTER, INJECT, SYSTEM, Workload},
    plugin, seconds,
    suite::{Phase, phase},
};

pub(crate) const PHASES: [Phase; 10] = [
    IMAGES,
    NODE,
    CRDS,
    phase("chart", 120, crate::twin::chart),
    phase("start", 400, start),
    phase("guide", 300, guide_leads_from_seeing_to_enforcing),
    phase("clients", 400, clients::no_allowed_call_fails),
    phase("denials", 200, other_hosts_are_unreachable),
    phase("conditions", 300, mistakes_are_reported),
    phase("seeds", 1800, twin::calls_agree_with_the_model_and_why),
];

const SHOP: &str = "shop";
/// The pod with a sidecar, and the control without one.
const PAYMENTS: &str = "payments";
const PLAIN: &str = "plain";

fn start(Fixture { harness, .. }: &Fixture) -> Outcome {
    harness.apply(&manifests::namespace(SHOP))?;
    create_datacenter(
        harness,
        SYSTEM,
        DATACENTER,
        json!({"profile": "Kubernetes", "inject": {"namespaces": [SHOP], "redirect": "CNI"}}),
    )?;

    let alias = manifests::object(
        "v1",
        "Service",
        SHOP,
        "alias",
        json!({"type": "ExternalName", "externalName": "a.example.test"}),
    );
    let plain = Workload { annotations: &[(INJECT.0, "false")], ..workload(PLAIN, IDLE) };
    harness.apply(&manifests::list([alias, deployment(&workload(PAYMENTS, IDLE)), deployment(&plain)]))?;
    internet::install(harness)?;
    harness.wait_for_rollouts(SHOP, &["deployment"])
}

/// A Deployment whose pods have the suite's name server.
fn deployment(workload: &Workload<'_>) -> Value {
    let mut deployment = workload.deployment(1);
    let pod = &mut deployment["spec"]["template"]["spec"];

    pod["dnsPolicy"] = "None".into();
    pod["dnsConfig"] = json!({"nameservers": [NAME_SERVER], "searches": [format!("{SHOP}.svc.{DOMAIN}")]});
    deployment
}

fn policy(namespace: &str, name: &str, spec: Value) -> Value {
    manifests::object("lictor.dev/v1alpha1", "EgressPolicy", namespace, name, spec)
}

/// Makes `rules` the only policy, and waits until the sidecar has it.
fn enforce(harness: &Harness, name: &str, rules: Value) -> Outcome {
    harness.kubectl(&["delete", "egresspolicies", "--all", "--all-namespaces"])?;
    harness.apply(&policy(SHOP, name, json!({"allow": rules})))?;

    let reason = format!("no rule of EgressPolicy {SHOP}/{name} allows");
    harness.eventually("the sidecar to have the policy", seconds(30), || {
        why(harness, "b.example.test:443", 1, &reason).map(drop)
    })
}

fn why(harness: &Harness, target: &str, code: u8, text: &str) -> Outcome<String> {
    plugin::check(harness, &format!("why -n {SHOP} deployment/{PAYMENTS} {target}"), code, text)
}

fn require_denied(what: &str, result: Outcome<String>) -> Outcome {
    match result {
        Ok(response) => Err(format!("{what} was reached: {response}")),
        // Another failure, such as a lookup's, would show nothing about the policy.
        Err(error) if ["reset by peer", "closed the connection"].iter().any(|part| error.contains(part)) => Ok(()),
        Err(error) => Err(format!("{what} failed without a reset: {error}")),
    }
}

/// The commands of the manual's page, with calls between its steps.
fn guide_leads_from_seeing_to_enforcing(Fixture { harness, .. }: &Fixture) -> Outcome {
    let internet = Internet::start(harness)?;
    let payments = internet.caller(PAYMENTS)?;
    let mut guide = Guide::open(harness, "docs/manual/egress.md")?;
    guide.replace("example.com", "example.test");
    guide.replace("egress.yaml", &harness.scratch("egress.yaml")?.display().to_string());

    payments.call(Protocol::Tls, "api.example.test")?;
    payments.call(Protocol::Postgres, "db.example.test")?;
    guide.run("1. See the hosts")?;
    guide.run("2. Suggest a policy")?;

    harness.eventually("audit mode", seconds(30), || why(harness, "other.example.test:443", 0, "only audit mode"))?;
    payments.call(Protocol::Tls, "other.example.test")?;
    guide.run("3. Audit")?;
    guide.run("4. Enforce")?;
    guide.run("Check")?;

    payments.call(Protocol::Tls, "api.example.test")?;
    payments.call(Protocol::Postgres, "db.example.test")?;
    require_denied("another host", payments.call(Protocol::Tls, "other.example.test"))?;
    harness.eventually("the history to have the change", seconds(60), || {
        let changes = plugin::check(harness, &format!("changes -n {SHOP}"), 0, "EgressPolicy/payments")?;
        require_parts("the history", &changes, &["Enforce"])
    })
}

fn other_hosts_are_unreachable(Fixture { harness, .. }: &Fixture) -> Outcome {
    let internet = Internet::start(harness)?;
    let payments = internet.caller(PAYMENTS)?;
    let plain = internet.caller(PLAIN)?;
    enforce(harness, "only-a", json!([{"domainNames": ["a.example.test"]}]))?;
    let access_logs = json!({"accessLogs": {"enabled": true}});
    harness.apply_config([manifests::config("ProxyDefaults", SYSTEM, "global", access_logs)])?;
    payments.call(Protocol::Tls, "a.example.test")?;

    for (what, command) in [
        ("a name", Protocol::Tls.command("b.example.test")?),
        ("a database", Protocol::Postgres.command("b.example.test")?),
        ("an address", Protocol::Tls.command("192.0.2.12")?),
        ("a database's address", Protocol::Postgres.command("192.0.2.12")?),
        ("a second site by TLS", Protocol::Tls.command("other.example.test")?),
        ("a second site by HTTP", Protocol::Http.command("other.example.test")?),
        ("the default site at an allowed address", Protocol::Http.command("192.0.2.11")?),
    ] {
        plain.run(&command)?;
        require_denied(what, payments.run(&command))?;
    }

    let forged =
        |caller: &Caller<'_>| caller.run("curl -fsSk --resolve a.example.test:443:192.0.2.200 https://a.example.test");
    require_parts("the response without a sidecar", &forged(&plain)?, &["192.0.2.200"])?;
    require_parts("the response to a forged SNI", &forged(&payments)?, &["a.example.test at 192.0.2.11"])?;

    let reason = "no rule of EgressPolicy shop/only-a allows b.example.test:5432";
    why(harness, "b.example.test:5432", 1, reason)?;
    why(harness, "a.example.test:5432", 0, "allowed by spec.allow[0] of EgressPolicy shop/only-a")?;
    let log = harness.kubectl(&["logs", "-n", SHOP, &format!("deployment/{PAYMENTS}"), "-c", "lictor-sidecar"])?;
    require_parts("the sidecar's log", &log, &[reason, r#""upstream_cluster":"a.example.test:443""#])
}

fn mistakes_are_reported(Fixture { harness, .. }: &Fixture) -> Outcome {
    for (rule, form) in [
        (json!({"domainNames": ["https://api.example.test"]}), "without a scheme"),
        (json!({"domainNames": ["*example.test"]}), "*.example.com"),
        (json!({"domainNames": ["*"]}), "0.0.0.0/0"),
        (json!({"domainNames": ["192.0.2.1"]}), "under networks"),
        (json!({"networks": ["192.0.2.1"]}), "192.0.2.1/32"),
        (json!({"networks": ["192.0.2.0/33"]}), "192.0.2.0/24"),
        (json!({"networks": ["::/0"], "ports": [65536]}), "65535"),
        (json!({"ports": [443]}), "add domainNames or networks"),
    ] {
        harness.require_rejection(&policy(SHOP, "wrong", json!({"allow": [rule]})), &[form])?;
    }
    harness.require_rejection(&policy(SHOP, "wrong", json!({"services": ["web.blog"]})), &["admin namespaces"])?;

    let annotations = &[INJECT, ("lictor.dev/transparent-proxy-exclude-outbound-ports", "443")];
    harness.apply(&deployment(&Workload { annotations, ..workload("excluded", IDLE) }))?;
    for (service, expected) in [
        ("excluded", "False Bypassed pod shop/excluded-"),
        ("paymnets", "nearest is payments.shop"),
        (PAYMENTS, "True"),
    ] {
        harness.apply(&policy(SHOP, "reported", json!({"services": [service]})))?;
        wait_for_enforced(harness, expected)?;
    }
    harness.kubectl(&["delete", "-n", SHOP, "--wait=false", "deployment/excluded"])?;

    let internet = Internet::start(harness)?;
    let payments = internet.caller(PAYMENTS)?;
    payments.run("nft 'add table inet cut; add chain inet cut in { type filter hook input priority 0; }'")?;
    payments.run("nft add rule inet cut in tcp sport 8300 drop")?;
    wait_for_enforced(harness, "False Disconnected shop/payments-")?;
    payments.run("nft delete table inet cut")?;
    wait_for_enforced(harness, "True")?;

    harness.kubectl(&["delete", "egresspolicies", "--all", "--all-namespaces"])?;
    harness
        .eventually("a call without a policy", seconds(30), || payments.call(Protocol::Tls, "b.example.test").map(drop))
}

fn wait_for_enforced(harness: &Harness, expected: &str) -> Outcome {
    let path = r#"-o=jsonpath={range .status.conditions[?(@.type=="Enforced")]}{.status} {.reason} {.message}{end}"#;

    harness.eventually("the condition Enforced", seconds(60), || {
        require_parts("Enforced", &harness.kubectl(&["get", "-n", SHOP, "egresspolicy/reported", path])?, &[expected])
    })
}
