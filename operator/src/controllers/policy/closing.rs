//! The entries that close a service while a restriction of it cannot be stored. Pure.
//!
//! Invariant: such an entry allows no call that the desired one denies. Beyond a namespace's budget, it is at most one
//! source or extension larger than the stored one.

use lictor_crds::policy::Kind;
use lictor_peering::PeerSources;
use lictor_proxy_config::guards::Guards;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{
    CLOSED_EXTENSION, CommonDefaults, EnvoyExtension, JwtProvider, Mesh, MutualTlsMode, Verbatim,
};
use lictor_types::{Action, SourceIntention};
use serde_json::Value;

use super::normalized::{self, IntentionsBody};
use super::resource::{Desired, Problem};
use super::salvage::NO_KEYS;
use super::{entry, guards, mesh_restrictions, wildcards};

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
                let body =
                    entry::with_denied(desired, |source| source.rule().action().is_none() && !stored.contains(source))?;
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
        let is_closed = |extension: &Verbatim<EnvoyExtension>| extension.name == CLOSED_EXTENSION;
        let mut body: Verbatim<CommonDefaults> = normalized::view(stored.unwrap_or_default());
        let was_closed = body.envoy_extensions.iter().any(is_closed);
        body.edit(|body| body.envoy_extensions.retain(|extension| !is_closed(extension)));

        let restrictions = |body: &str| {
            let Guards { rate_limits, authorizers, denials, .. } = guards::of(name, &normalized::any_view(kind, body));
            (rate_limits, authorizers, denials)
        };
        let has_new_guards = restrictions(desired) != Default::default()
            && restrictions(desired) != restrictions(&body.to_value().to_string());

        let CommonDefaults { mutual_tls_mode: mode, envoy_extensions: extensions, .. } = normalized::view(desired);
        let is_stricter = body.mutual_tls_mode != mode
            && (body.mutual_tls_mode == MutualTlsMode::Permissive || mode == MutualTlsMode::Strict);
        if is_stricter {
            body.edit(|body| body.mutual_tls_mode = mode);
        }

        let is_unreadable = extensions.first().is_some_and(is_closed);
        let effect = if has_new_guards && kind == Kind::ProxyDefaults && !is_unreadable {
            // Closing every service of the mesh would do more harm than these, which deny where they cannot apply.
            body.edit(|body| body.envoy_extensions = extensions);
            "only its extensions apply"
        } else if has_new_guards {
            body.edit(|body| body.envoy_extensions.push(EnvoyExtension::closed()));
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

        Self::normalized(kind, name, body.to_value(), effect)
    }

    fn of_mesh(name: &str, desired: &str, stored: Option<&str>) -> Option<Self> {
        let mut body: Verbatim<Mesh> = normalized::view(stored.unwrap_or_default());
        body.edit(|body| mesh_restrictions::tighten(body, &normalized::view(desired)));

        // A stored entry may be the result of an earlier pass, so the message stays.
        if stored.is_none() && body.json().is_empty() {
            return None;
        }
        let effect = "only the settings that restrict more than the last good entry apply";
        Self::normalized(Kind::Mesh, name, body.to_value(), effect)
    }

    fn of_jwt_provider(name: &str, desired: &str, stored: &str) -> Option<Self> {
        let desired: JwtProvider = normalized::view(desired);
        let mut body: Verbatim<JwtProvider> = normalized::view(stored);

        let effect = body.edit(|body| {
            body.key_set = desired.key_set;
            if body.key_set.local.jwks == NO_KEYS {
                return "it accepts no JWT";
            }

            // With the keys, these decide which JWTs are valid.
            body.issuer = desired.issuer;
            body.audiences = desired.audiences;
            body.clock_skew_seconds = desired.clock_skew_seconds;
            "only its keys, issuer, audiences and clock skew apply"
        });
        Self::normalized(Kind::JwtProvider, name, body.to_value(), effect)
    }

    fn normalized(kind: Kind, name: &str, body: Value, effect: &'static str) -> Option<Self> {
        Some(Self { body: entry::normalize(kind, name, body, Desired::default()).ok()?.body?, effect })
    }

    fn with_unchanged_sources(desired: &str, stored: Option<&str>) -> Option<Self> {
        let desired = IntentionsBody::parse(desired);
        let stored = IntentionsBody::parse(stored.unwrap_or_default());
        let (mut sources, mut is_restricted) = unchanged(desired.sources, &stored.sources);

        let mut stored_peers = stored.peer_sources;
        let mut peers = PeerSources::new();
        for (peer, of_peer) in desired.peer_sources {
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
        let body = IntentionsBody { name: desired.name, sources, peer_sources: peers }.into_json()?;
        Some(Self { body, effect: "only the sources that are stored and unchanged may call" })
    }
}

fn local_sources(body: Option<&str>) -> Vec<SourceIntention> {
    IntentionsBody::parse(body.unwrap_or_default()).sources
}

/// The sources that are both desired and stored, and whether the others restrict anything. In place of the new
/// restrictions, one wildcard denies.
fn unchanged(desired: Vec<SourceIntention>, stored: &[SourceIntention]) -> (Vec<SourceIntention>, bool) {
    let allows_all = |source: &SourceIntention| source.rule().action() == Some(Action::Allow);
    let removes_one = stored.iter().any(|source| !desired.contains(source));
    let (mut sources, new): (Vec<_>, Vec<_>) = desired.into_iter().partition(|source| stored.contains(source));

    let adds_one = !new.iter().all(allows_all);
    if adds_one {
        sources.retain(|source| !source.name.ends_with(WILDCARD));
        sources.push(SourceIntention::new(WILDCARD, Action::Deny));
    }
    (sources, adds_one || removes_one)
}
