//! Reads what an invalid spec restricts, so that one mistake does not drop the denial beside it. Pure.
//!
//! Invariant: a part that cannot be read denies all that it may have been meant to restrict.

use lictor_crds::policy::Kind;
use lictor_proxy_config::guards::EXT_AUTHZ;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::CLOSED_EXTENSION;
use serde_json::{Value, json};

use super::mesh_restrictions;
use super::resource::Desired;
use super::translate::is_empty;

/// The fields of ServiceDefaults and ProxyDefaults that reject calls.
const GUARDS: [&str; 3] = ["rateLimits", "externalAuth", "envoyExtensions"];
const MODE: &str = "mutualTLSMode";
/// The fields of a JWTProvider that decide which JWTs are valid, beside its keys.
const JWT_CONDITIONS: [&str; 3] = ["issuer", "audiences", "clockSkewSeconds"];
/// `{"keys":[]}`, in base64.
pub(super) const NO_KEYS: &str = "eyJrZXlzIjpbXX0=";

/// A valid spec that restricts at least as much as `spec`. `read` translates a spec, if it is valid.
pub(super) fn restrictions(kind: Kind, spec: &Value, read: &dyn Fn(&Value) -> Option<Desired>) -> Option<Desired> {
    match kind {
        Kind::ServiceIntentions => intentions(spec, read),
        Kind::ServiceDefaults | Kind::ProxyDefaults => defaults(spec, read),
        Kind::Mesh => read(&mesh_restrictions::of_spec(spec, &|spec| read(spec).is_some())),
        Kind::JwtProvider => jwt_provider(spec, read),
        // Without its rules it allows nothing, and unreadable services may have been any that it can select.
        Kind::EgressPolicy => {
            let mode = if spec["mode"] == "Audit" { "Audit" } else { "Enforce" };
            read(&json!({ "services": spec["services"], "mode": mode }))
                .or_else(|| read(&json!({ "services": ["*"], "mode": mode })))
        }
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
    for source in spec["sources"].as_array().into_iter().flatten() {
        let only_allows = source["action"] == "allow"
            && source["ports"].is_null()
            && [&source["permissions"], &spec["jwt"]].into_iter().all(is_empty);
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

    let closed = json!({ "destination": destination, "sources": [{ "name": WILDCARD, "action": "deny" }] });
    if sources.is_empty() {
        // It restricts only by what it removes from the stored entry. No valid spec is without sources.
        return read(&closed).map(|desired| Desired { body: None, ..desired });
    }

    read_sources(&sources).or_else(|| read(&closed))
}

fn defaults(spec: &Value, read: &dyn Fn(&Value) -> Option<Desired>) -> Option<Desired> {
    let is_strict = !is_empty(&spec[MODE]) && spec[MODE] != "permissive";
    let mut closed = json!({ MODE: if is_strict { json!("strict") } else { spec[MODE].clone() } });

    let mut guarded = closed.clone();
    for field in GUARDS.into_iter().filter(|field| !is_empty(&spec[field])) {
        guarded[field] = spec[field].clone();
    }

    // An optional extension that sidecars would skip restricts nothing.
    let restricts = |extension: &Value| extension["required"] == true || extension["name"] == EXT_AUTHZ;
    if let Some(extensions) = guarded.get_mut("envoyExtensions").and_then(Value::as_array_mut) {
        extensions.retain(restricts);
    }

    closed["envoyExtensions"] = json!([{ "name": CLOSED_EXTENSION, "required": true }]);
    read(&guarded).or_else(|| read(&closed))
}

fn jwt_provider(spec: &Value, read: &dyn Fn(&Value) -> Option<Desired>) -> Option<Desired> {
    let mut restrictions = json!({ "jsonWebKeySet": spec["jsonWebKeySet"] });
    for field in JWT_CONDITIONS.into_iter().filter(|field| !spec[field].is_null()) {
        restrictions[field] = spec[field].clone();
    }

    read(&restrictions).or_else(|| read(&json!({ "jsonWebKeySet": { "local": { "jwks": NO_KEYS } } })))
}
