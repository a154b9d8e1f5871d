//! Reads what an invalid spec restricts, so that one mistake does not drop the denial beside it. Pure.
//!
//! Invariant: a part that cannot be read denies all that it may have been meant to restrict.

use lictor_crds::policy::Kind;
use lictor_proxy_config::guards::CLOSED;
use lictor_types::intention::WILDCARD;
use serde_json::{Value, json};

use super::resource::Desired;
use super::translate::is_empty;

/// The fields of ServiceDefaults and ProxyDefaults that reject calls.
const GUARDS: [&str; 3] = ["rateLimits", "externalAuth", "envoyExtensions"];
const MODE: &str = "mutualTLSMode";

/// A valid spec that restricts at least as much as `spec`. `read` translates a spec, if it is valid.
pub(super) fn restrictions(kind: Kind, spec: &Value, read: &dyn Fn(&Value) -> Option<Desired>) -> Option<Desired> {
    match kind {
        Kind::ServiceIntentions => intentions(spec, read),
        Kind::ServiceDefaults | Kind::ProxyDefaults => defaults(kind, spec, read),
        _ => None,
    }
}

fn intentions(spec: &Value, read: &dyn Fn(&Value) -> Option<Desired>) -> Option<Desired> {
    let destination = &spec["destination"];
    let read_sources =
        |sources: &[Value]| read(&json!({ "destination": destination, "jwt": spec["jwt"], "sources": sources }));

    let is_valid = |source: &Value| {
        read_sources(std::slice::from_ref(source)).is_some_and(|desired| desired.peer_problem.is_none())
    };
    let denial = |source: &Value| json!({ "name": source["name"], "peer": source["peer"], "action": "deny" });

    let mut sources: Vec<Value> = Vec::new();
    for source in spec["sources"].as_array()? {
        let only_allows = source["action"] == "allow"
            && [&source["permissions"], &source["ports"], &spec["jwt"]].into_iter().all(is_empty);
        let salvaged = match is_valid(source) {
            true => source.clone(),
            false if only_allows => continue,
            false => denial(source),
        };

        match sources.iter_mut().find(|earlier| denial(earlier) == denial(source)) {
            Some(earlier) if *earlier == salvaged => {}
            Some(earlier) => *earlier = denial(source),
            None => sources.push(salvaged),
        }
    }
    if sources.is_empty() {
        return None;
    }

    let closed = json!({ "destination": destination, "sources": [{ "name": WILDCARD, "action": "deny" }] });
    read_sources(&sources).or_else(|| read(&closed))
}

fn defaults(kind: Kind, spec: &Value, read: &dyn Fn(&Value) -> Option<Desired>) -> Option<Desired> {
    let is_strict = !is_empty(&spec[MODE]) && spec[MODE] != "permissive";
    let mut closed = json!({ MODE: if is_strict { json!("strict") } else { spec[MODE].clone() } });

    let mut guarded = closed.clone();
    for field in GUARDS.into_iter().filter(|field| !is_empty(&spec[field])) {
        guarded[field] = spec[field].clone();
    }

    // Closing every service of the mesh would do more harm than the mistake.
    if kind == Kind::ServiceDefaults {
        closed["envoyExtensions"] = json!([{ "name": CLOSED, "required": true }]);
    }
    read(&guarded).or_else(|| read(&closed))
}
