//! The entries that close a service while a restriction of it cannot be stored. Pure.
//!
//! Invariant: such an entry allows no call that the desired one denies. Beyond a namespace's budget, it is at most one
//! source or extension larger than the stored one.

use lictor_crds::policy::Kind;
use lictor_peering::PeerSources;
use lictor_proxy_config::guards::{CLOSED, Guards};
use lictor_types::intention::WILDCARD;
use lictor_types::{Action, SourceIntention};
use serde::Deserialize;
use serde_json::{Value, json};

use super::entry::{self, intentions_json, sources_json};
use super::resource::{Desired, Problem};
use super::salvage::NO_KEYS;
use super::{guards, mesh_restrictions, peer_sources, wildcards};

const MODE: &str = "MutualTLSMode";
const KEYS: &str = "JSONWebKeySet";
/// The fields of a JWT provider that decide which JWTs are valid.
const JWT_CONDITIONS: [&str; 4] = [KEYS, "Issuer", "Audiences", "ClockSkewSeconds"];

/// A normalized entry that stands in for a desired one.
pub(super) struct Closing {
    pub body: String,
    /// What it denies, as the end of a condition's message.
    effect: &'static str,
}

impl Closing {
    /// For an entry that exceeds its budget. `None` if it restricts nothing more than the `stored` one.
    pub(super) fn over_budget(kind: Kind, name: &str, desired: &str, stored: Option<&str>) -> Option<Self> {
        match kind {
            Kind::ServiceDefaults | Kind::ProxyDefaults => Self::of_defaults(kind, name, desired, stored),
            Kind::ServiceIntentions => Self::with_unchanged_sources(desired, stored),
            Kind::Mesh => Self::of_mesh(name, desired, stored),
            // Without a stored provider, what needs it is denied already.
            Kind::JwtProvider => Self::of_jwt_provider(name, desired, stored?),
            _ => None,
        }
    }

    /// For what can be read of an invalid entry.
    pub(super) fn invalid(kind: Kind, name: &str, salvaged: &str, stored: Option<&str>) -> Option<Self> {
        let closing = Self::over_budget(kind, name, salvaged, stored);
        if !name.ends_with(WILDCARD) {
            return closing;
        }

        // A wildcard in place of the new denials would close every service.
        let is_applied = local_sources(Some(salvaged)).len() == local_sources(stored).len();
        let effect = "its invalid sources are denied, and all callers if such a source has no valid name";
        (closing.is_some() || is_applied).then(|| Self { body: salvaged.to_owned(), effect })
    }

    /// For invalid intentions of which no source can be read, so that they allow none of those that they have `stored`.
    /// `merge` adds the current sources of the namespace's wildcard.
    pub(super) fn without_sources(
        name: &str,
        stored: &str,
        merge: impl FnOnce(String) -> Option<String>,
    ) -> Option<Self> {
        let denied = entry::with_denied(stored, |source| wildcards::origin(source, name).destination == name)?;

        Some(Self { body: merge(denied)?, effect: "its stored sources are denied" })
    }

    /// For an entry that the servers reject, usually because of the service's protocol.
    pub(super) fn rejected(kind: Kind, name: &str, desired: &str, stored: Option<&str>) -> Option<Self> {
        match kind {
            Kind::ServiceIntentions => {
                // The servers have accepted the stored sources.
                let stored = local_sources(stored);
                let body = entry::with_denied(desired, |source| {
                    (!source.permissions.is_empty() || source.port_rule().is_some()) && !stored.contains(source)
                })?;
                Some(Self { body, effect: "the sources that have new permissions or ports are denied" })
            }
            _ => Self::over_budget(kind, name, desired, stored),
        }
    }

    /// Adds what is denied to the reason why the desired entry is not stored.
    pub(super) fn explain(&self, problem: Problem) -> Problem {
        Problem::new(problem.reason, format!("{}; until then, {}", problem.message, self.effect))
    }

    /// The last good entry, with what restricts more in the desired one.
    fn of_defaults(kind: Kind, name: &str, desired: &str, stored: Option<&str>) -> Option<Self> {
        let desired: Value = desired.parse().ok()?;
        let mut body = stored.map_or(Some(json!({})), |stored| stored.parse::<Value>().ok())?;
        let mut extensions = body["EnvoyExtensions"].as_array().cloned().unwrap_or_default();
        let was_closed = extensions.iter().any(|extension| extension["Name"] == CLOSED);
        extensions.retain(|extension| extension["Name"] != CLOSED);
        body["EnvoyExtensions"] = extensions.clone().into();

        let restrictions = |body: &Value| {
            let Guards { rate_limits, authorizers, denials, .. } = guards::of(name, body);
            (rate_limits, authorizers, denials)
        };
        let has_new_guards =
            restrictions(&desired) != Default::default() && restrictions(&desired) != restrictions(&body);
        let mode = desired[MODE].as_str().unwrap_or_default();
        let is_stricter = body[MODE] != mode && (body[MODE] == "permissive" || mode == "strict");
        if is_stricter {
            body[MODE] = mode.into();
        }

        let is_unreadable = desired["EnvoyExtensions"][0]["Name"] == CLOSED;
        let effect = if has_new_guards && kind == Kind::ProxyDefaults && !is_unreadable {
            // Closing every service of the mesh would do more harm than these, which deny where they cannot apply.
            body["EnvoyExtensions"] = desired["EnvoyExtensions"].clone();
            "only its extensions apply"
        } else if has_new_guards {
            extensions.push(json!({ "Name": CLOSED, "Required": true }));
            body["EnvoyExtensions"] = extensions.into();
            if kind == Kind::ProxyDefaults {
                "all calls in the mesh are denied"
            } else {
                "all calls of the service are denied"
            }
        } else if is_stricter {
            "only its mutualTLSMode applies"
        } else if was_closed {
            "the last good entry applies"
        } else {
            return None;
        };

        Self::normalized(kind, name, body, effect)
    }

    fn of_mesh(name: &str, desired: &str, stored: Option<&str>) -> Option<Self> {
        let mut body = stored.map_or(Some(json!({})), |stored| stored.parse::<Value>().ok())?;
        let before = body.clone();
        mesh_restrictions::tighten(&mut body, &desired.parse().ok()?);

        // A stored entry may be the result of an earlier pass, so the message stays.
        if stored.is_none() && body == before {
            return None;
        }
        Self::normalized(Kind::Mesh, name, body, "only the settings that restrict more than the last good entry apply")
    }

    fn of_jwt_provider(name: &str, desired: &str, stored: &str) -> Option<Self> {
        let (desired, mut body): (Value, Value) = (desired.parse().ok()?, stored.parse().ok()?);
        if desired[KEYS]["Local"]["JWKS"] == NO_KEYS {
            body[KEYS] = desired[KEYS].clone();
            return Self::normalized(Kind::JwtProvider, name, body, "it accepts no JWT");
        }

        for field in JWT_CONDITIONS {
            body[field] = desired[field].clone();
        }
        Self::normalized(Kind::JwtProvider, name, body, "only its keys, issuer, audiences and clock skew apply")
    }

    fn normalized(kind: Kind, name: &str, mut body: Value, effect: &'static str) -> Option<Self> {
        // The stored form has no empty field.
        body.as_object_mut()?.retain(|_, value| !value.is_null() && *value != "" && *value != json!([]));
        Some(Self { body: entry::normalize(kind, name, body, Desired::default()).ok()?.body?, effect })
    }

    fn with_unchanged_sources(desired: &str, stored: Option<&str>) -> Option<Self> {
        let name = desired.parse::<Value>().ok()?["Name"].as_str()?.to_owned();
        let (mut sources, mut is_restricted) = unchanged(local_sources(Some(desired)), &local_sources(stored));

        let mut stored_peers = peer_sources::of(stored);
        let mut peers = PeerSources::new();
        for (peer, of_peer) in peer_sources::of(Some(desired)) {
            let (of_peer, restricts) = unchanged(of_peer, &stored_peers.remove(&peer).unwrap_or_default());
            is_restricted |= restricts;
            if !of_peer.is_empty() {
                peers.insert(peer, of_peer);
            }
        }
        if !is_restricted && stored_peers.is_empty() {
            return None;
        }

        // The servers store no entry without a source.
        if sources.is_empty() && peers.is_empty() {
            sources.push(SourceIntention::new(WILDCARD, Action::Deny));
        }
        let body = peer_sources::add(&name, Some(intentions_json(&name, &sources_json(&name, sources))), &peers)?;
        Some(Self { body, effect: "only the sources that are stored and unchanged may call" })
    }
}

fn local_sources(body: Option<&str>) -> Vec<SourceIntention> {
    let entry = body.and_then(|body| body.parse::<Value>().ok()).unwrap_or_default();
    Vec::<SourceIntention>::deserialize(&entry["Sources"]).unwrap_or_default()
}

/// The sources that are both desired and stored, and whether the others restrict anything. In place of the new
/// restrictions, one wildcard denies.
fn unchanged(desired: Vec<SourceIntention>, stored: &[SourceIntention]) -> (Vec<SourceIntention>, bool) {
    let allows_all = |source: &SourceIntention| source.action_of_all() == Some(Action::Allow);
    let removes_one = stored.iter().any(|source| !desired.contains(source));
    let (mut sources, new): (Vec<_>, Vec<_>) = desired.into_iter().partition(|source| stored.contains(source));

    let adds_one = !new.iter().all(allows_all);
    if adds_one {
        sources.retain(|source| !source.name.ends_with(WILDCARD));
        sources.push(SourceIntention::new(WILDCARD, Action::Deny));
    }
    (sources, adds_one || removes_one)
}
