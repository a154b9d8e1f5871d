//! Seeded changes of the objects that the operator publishes.

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::NAMESPACE;
use crate::harness::{Harness, Outcome};
use crate::manifests;

/// The label `app` of the pod whose injection is compared.
pub(super) const SELECTED: &str = "probe";
const NAMES: [&str; 4] = ["orders", "payments", "search", "stock"];

/// Creates or replaces an intention, a Service and a protocol, and deletes another one of each.
pub(super) fn make(harness: &Harness, rng: &SeededRng) -> Outcome {
    let first = rng.below(NAMES.len() as u64) as usize;
    let written = NAMES[first];
    let deleted = NAMES[(first + 1 + rng.below(NAMES.len() as u64 - 1) as usize) % NAMES.len()];

    let action = ["allow", "deny"][rng.below(2) as usize];
    let source = format!("caller-{}", rng.below(1000));
    let protocol = ["tcp", "http", "grpc"][rng.below(3) as usize];
    // Only one Service selects the pod, so that it has a name.
    let app = if written == NAMES[0] { SELECTED } else { written };

    harness.apply(&manifests::list([
        intention(written, &source, action),
        manifests::service(NAMESPACE, written, app, 80, 8080),
        manifests::config("ServiceDefaults", NAMESPACE, written, json!({"protocol": protocol})),
    ]))?;
    delete(harness, deleted)
}

pub(super) fn intention(destination: &str, source: &str, action: &str) -> Value {
    let spec = json!({"destination": {"name": destination}, "sources": [{"name": source, "action": action}]});

    manifests::config("ServiceIntentions", NAMESPACE, destination, spec)
}

pub(super) fn delete(harness: &Harness, name: &str) -> Outcome {
    let kinds = "serviceintentions,services,servicedefaults";

    harness.kubectl(&["delete", kinds, name, "-n", NAMESPACE, "--ignore-not-found", "--wait=false"]).map(drop)
}
