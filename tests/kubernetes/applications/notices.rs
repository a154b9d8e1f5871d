//! What the mesh cannot protect, or would cut off, is named with its fix: by admission or an Event, and by `doctor`.

use serde_json::{Value, json};

use super::{SHOP, apply_with_warnings, require_parts, service, stateful_set, workload};
use crate::{
    Fixture,
    fleet::IDLE,
    harness::{Harness, Outcome},
    manifests::{self, API, INJECT, SYSTEM, Workload},
    plugin::{self, QUICK},
    seconds,
};

/// The reason of an Event, a part of its note, and a part of the finding of `doctor`.
const NOTICES: [(&str, &str, &str); 6] = [
    ("InjectionWarning", "calls for the Ingress \"site\"", "Ingress shop/site"),
    ("InjectionWarning", "by a Prometheus without a sidecar", "port 9102"),
    ("MembersDenied", "{name: peers, action: allow}", "the calls between the pods of \"peers\""),
    ("IdentityShared", "deployment/toolbox and", "are both the service \"broker\""),
    ("NetworkPolicyIncomplete", "20200", "20200"),
    ("SidecarNotStarted", "8300", "8300"),
];

pub(crate) fn each_has_its_fix(Fixture { harness, .. }: &Fixture) -> Outcome {
    let mut site = workload("site", API).pod();
    site["spec"]["containers"][0]["ports"] = json!([{"containerPort": 9094, "protocol": "UDP"}]);

    let objects = [exposed_site(), members(), shared_label(), incomplete_policies()].concat();
    harness.with_objects(objects, || {
        let warnings = apply_with_warnings(harness, &site)?;
        require_parts("the admission warning", &warnings, &["UDP port 9094 is neither encrypted"])?;
        harness.apply(&workload("confined", IDLE).pod())?;

        NOTICES.iter().try_for_each(|(reason, note, _)| wait_for_event(harness, reason, note))?;

        let (_, doctor) = plugin::run(harness, QUICK, &["doctor", "-n", SYSTEM])?;
        let findings = doctor.out.split_whitespace().collect::<Vec<_>>().join(" ");
        require_parts("doctor", &findings, &NOTICES.map(|(_, _, finding)| finding))?;
        require_parts("doctor", &findings, &["UDP port 9094 of pod"])?;

        harness.kubectl(&["delete", "-n", SHOP, "--wait=false", "pod/site", "pod/confined"]).map(drop)
    })
}

fn wait_for_event(harness: &Harness, reason: &str, note: &str) -> Outcome {
    harness.eventually(&format!("the Event {reason}"), seconds(120), || {
        let selector = format!("--field-selector=reason={reason}");
        require_parts("the Events", &harness.kubectl(&["get", "events", "-n", SHOP, &selector])?, &[note])
    })
}

/// A Service behind an Ingress, with a port for a ServiceMonitor.
fn exposed_site() -> Vec<Value> {
    let backend = json!({"defaultBackend": {"service": {"name": "site", "port": {"name": "web"}}}});

    vec![
        service("site", &[("web", 80, 8080), ("metrics", 9102, 9102)]),
        manifests::object("networking.k8s.io/v1", "Ingress", SHOP, "site", backend),
    ]
}

/// Members that call each other, and have no intention.
fn members() -> Vec<Value> {
    let [headless, mut set] = stateful_set("peers", 2, manifests::container("server", API), &[("peer", 8080, 8080)]);
    let client = manifests::container("client", &["client", "http://peers-0.peers:8080"]);
    set["spec"]["template"]["spec"]["containers"] = json!([manifests::container("server", API), client]);

    vec![headless, set]
}

/// A server and a toolbox with one `app.kubernetes.io/name`.
fn shared_label() -> Vec<Value> {
    let mut objects = vec![service("broker", &[("client", 4222, 8080)])];

    for (name, arguments) in [("broker", API), ("toolbox", IDLE)] {
        let mut deployment = workload(name, arguments).deployment(1);
        deployment["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"] = "broker".into();
        objects.push(deployment);
    }
    objects
}

/// A policy that admits a scraper only at the application's port, and one that admits only DNS.
fn incomplete_policies() -> Vec<Value> {
    let policy = |app: &str, direction: &str, port: Value| {
        let spec = json!({"podSelector": {"matchLabels": {"app": app}}, direction: [{"ports": [port]}]});
        manifests::object("networking.k8s.io/v1", "NetworkPolicy", SHOP, app, spec)
    };
    let annotations = &[INJECT, ("prometheus.io/scrape", "true"), ("prometheus.io/port", "8080")];

    vec![
        policy("measured", "ingress", json!({"port": 8080})),
        policy("confined", "egress", json!({"port": 53, "protocol": "UDP"})),
        Workload { annotations, with_port: true, ..workload("measured", API) }.pod(),
    ]
}
