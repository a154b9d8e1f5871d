//! What a destination's intentions decide for a caller. Internal.
//!
//! The proxy, `kubectl lictor why`, `lictor intention check` and the operator's conditions all decide by this module.

use std::collections::BTreeMap;

use lictor_types::intention::{IntentionPermission, WILDCARD, decide};
use lictor_types::intention_ports::PortSelector;
use lictor_types::intention_rule::Rule;
use lictor_types::{Action, Index, Intention, SourceIntention};
use serde::Deserialize;

/// What happens to a call that no intention and no permission matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fallback {
    /// The default policy allows it.
    Allow,
    /// The default policy denies it, but the destination is in audit mode.
    Audit,
    /// The default policy denies it.
    Deny,
}

/// An intention as the HTTP API lists it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct ListedIntention {
    source_name: String,
    #[serde(default)]
    source_peer: String,
    destination_name: String,
    #[serde(default)]
    precedence: u32,
    /// Absent or empty if there are permissions or ports.
    action: Option<String>,
    permissions: Option<Vec<IntentionPermission>>,
    #[serde(default)]
    ports: Vec<PortSelector>,
    #[serde(default)]
    port_permissions: Vec<IntentionPermission>,
}

impl Fallback {
    /// `intentions` must include all that match `destination`.
    pub fn new(intentions: &[Intention], destination: &str, default_allow: bool) -> Self {
        let turns_on_audit_mode = |intention: &Intention| {
            intention.source.is_audit_mode()
                && (intention.destination == WILDCARD || intention.destination.eq_ignore_ascii_case(destination))
        };

        if default_allow {
            Self::Allow
        } else if intentions.iter().any(turns_on_audit_mode) {
            Self::Audit
        } else {
            Self::Deny
        }
    }
}

/// The intentions for local callers among those that the HTTP API has listed.
pub fn from_listing(listed: impl IntoIterator<Item = ListedIntention>) -> Vec<Intention> {
    let convert = |listed: ListedIntention| {
        let action = if listed.action.as_deref() == Some("allow") { Action::Allow } else { Action::Deny };
        let mut source = SourceIntention {
            precedence: listed.precedence,
            permissions: listed.permissions.unwrap_or_default(),
            ..SourceIntention::new(&listed.source_name, action)
        };
        source.set_port_rule(listed.ports, listed.port_permissions);

        Intention {
            destination: listed.destination_name,
            source,
            create_index: Index(0),
            modify_index: Index(0),
            meta: BTreeMap::new(),
        }
    };

    listed.into_iter().filter(|listed| listed.source_peer.is_empty()).map(convert).collect()
}

/// Whether no request of `source` passes, whatever its path, method and headers.
pub fn denies_every_request(intentions: &[Intention], source: &str, destination: &str, default_allow: bool) -> bool {
    let denies_unmatched = Fallback::new(intentions, destination, default_allow) == Fallback::Deny;
    let Some(Intention { source: deciding, .. }) = decide(intentions, source, destination) else {
        return denies_unmatched;
    };

    let rule = deciding.rule();
    match rule.permissions() {
        [] => matches!(rule, Rule::Deny | Rule::Audit),
        permissions => denies_unmatched && permissions.iter().all(|permission| permission.action == Action::Deny),
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::intention::AUDIT_SOURCE;
    use serde_json::{Value, json};

    use super::*;

    fn listed(source: &str, mut fields: Value) -> Value {
        fields["SourceName"] = source.into();
        fields["DestinationName"] = "api".into();
        fields["Precedence"] = if source == "*" { 8 } else { 9 }.into();
        fields
    }

    #[test]
    fn every_request_is_denied_only_if_no_intention_permission_or_fallback_allows_one() {
        let action = |source, action| listed(source, json!({ "Action": action }));
        let permission = |action| listed("web", json!({ "Permissions": [{ "Action": action, "HTTP": {} }] }));
        let of_peer = listed("web", json!({ "Action": "allow", "SourcePeer": "east" }));

        for (intentions, default_allow, expected) in [
            (json!([]), false, true),
            (json!([]), true, false),
            (json!([action("*", "deny")]), true, true),
            (json!([action("*", "deny"), action("web", "allow")]), false, false),
            (json!([action(AUDIT_SOURCE, "deny")]), false, false),
            (json!([action(AUDIT_SOURCE, "deny"), action("web", "deny")]), false, true),
            (json!([permission("allow")]), false, false),
            (json!([permission("deny")]), false, true),
            (json!([permission("deny")]), true, false),
            (json!([of_peer]), false, true),
            (json!([listed("web", json!({ "Ports": [80] }))]), false, false),
        ] {
            let parsed = from_listing(Vec::<ListedIntention>::deserialize(&intentions).unwrap());
            assert_eq!(denies_every_request(&parsed, "web", "api", default_allow), expected, "{intentions}");
        }
    }
}
