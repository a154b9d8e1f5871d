//! The ports of intentions: which of a destination's ports a source may call. Internal.
//!
//! In JSON a source with ports has `Ports` and no `Action`, and its permissions are named `PortPermissions`. A client
//! that drops both fields writes back an invalid source, and not one that reaches more ports.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::intention::IntentionPermission;

/// Kubernetes' limit on the name of a Service's port.
const NAME_BYTES_MAX: usize = 63;

/// One of a source's `Ports`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged, try_from = "WrittenPort")]
#[non_exhaustive]
pub enum PortSelector {
    /// The port at which the application listens.
    Number(u16),
    /// The name of a container's or a Service's port.
    Name(String),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "a port must be a number or a name")]
enum WrittenPort {
    Number(i64),
    String(String),
}

/// What a source with ports may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct PortRule {
    /// The source is denied at all others.
    pub ports: Vec<PortSelector>,
    /// They decide on each request at those ports. Without any, every call is allowed there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub permissions: Vec<IntentionPermission>,
}

/// What a pod and its Services declare about the ports of one mesh service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeclaredPorts {
    /// Each name with each number that it is given to.
    names: BTreeSet<(String, u16)>,
    /// The ports that have HTTP, besides the main one.
    pub http: BTreeSet<u16>,
}

/// Why a name opens no port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    #[error("no port has that name")]
    Unknown,
    #[error("the ports {0} and {1} both have that name")]
    Ambiguous(u16, u16),
}

impl FromStr for PortSelector {
    type Err = String;

    fn from_str(written: &str) -> Result<Self, String> {
        if let Ok(number) = written.parse::<i64>() {
            let port = u16::try_from(number).ok().filter(|port| *port != 0);
            return port.map(Self::Number).ok_or_else(|| format!("port {number} is not between 1 and 65535"));
        }

        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        // A range such as `8000-8010` must not pass for a name.
        let has_letter = written.bytes().any(|byte| byte.is_ascii_lowercase());
        if has_letter && written.len() <= NAME_BYTES_MAX && written.bytes().all(is_allowed) {
            return Ok(Self::Name(written.to_owned()));
        }
        Err(format!("port {written:?} is neither one number nor a name of lowercase letters, digits and '-'"))
    }
}

impl TryFrom<WrittenPort> for PortSelector {
    type Error = String;

    fn try_from(written: WrittenPort) -> Result<Self, String> {
        match written {
            WrittenPort::Number(number) => number.to_string().parse(),
            WrittenPort::String(string) => string.parse(),
        }
    }
}

impl fmt::Display for PortSelector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(out),
            Self::Name(name) => name.fmt(out),
        }
    }
}

/// `ports`, separated by commas.
pub fn describe(ports: &[PortSelector]) -> String {
    Vec::from_iter(ports.iter().map(PortSelector::to_string)).join(", ")
}

impl DeclaredPorts {
    /// From the `names` in a pod, of which the main ports of its other services are `foreign`.
    pub fn new(names: impl IntoIterator<Item = (String, u16)>, http: &[u16], foreign: &[u16]) -> Self {
        let names = names.into_iter().filter(|(_, number)| !foreign.contains(number));

        Self { names: names.collect(), http: http.iter().copied().collect() }
    }

    /// The port that `selector` opens.
    pub fn resolve(&self, selector: &PortSelector) -> Result<u16, NameError> {
        let name = match selector {
            PortSelector::Number(number) => return Ok(*number),
            PortSelector::Name(name) => name,
        };

        let mut numbers = self.names.iter().filter(|(declared, _)| declared == name).map(|(_, number)| *number);
        match (numbers.next(), numbers.next()) {
            (Some(number), None) => Ok(number),
            (Some(one), Some(other)) => Err(NameError::Ambiguous(one, other)),
            (None, _) => Err(NameError::Unknown),
        }
    }

    /// Whether one of `selectors` opens `port`.
    pub fn selects(&self, selectors: &[PortSelector], port: u16) -> bool {
        selectors.iter().any(|selector| self.resolve(selector) == Ok(port))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::intention::AUDIT_SOURCE;
    use crate::intention_rule::PORTS_META_KEY;
    use crate::{Action, SourceIntention};

    fn confined(source: Value, ports: Value) -> Result<SourceIntention, String> {
        let mut source: SourceIntention = serde_json::from_value(source).unwrap();
        source.confine_to(serde_json::from_value(ports).map_err(|error| error.to_string())?)?;
        Ok(source)
    }

    #[test]
    fn source_with_ports_is_a_denial_for_every_other_reader() {
        let permissions = json!([{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]);
        for written in [json!({"Name": "web", "Action": "allow"}), json!({"Name": "web", "Permissions": permissions})] {
            let source = confined(written.clone(), json!(["http", 9102, "9000"])).unwrap();
            assert_eq!(source.action_of_all(), Some(Action::Deny));

            let read = json!(source);
            assert_eq!(read["Ports"], json!(["http", 9102, 9000]));
            assert_eq!(read["PortPermissions"], written["Permissions"]);
            assert_eq!(["Action", "Permissions", "LegacyMeta"].map(|field| read.get(field)), [None; 3]);
            assert_eq!(serde_json::from_value::<SourceIntention>(read).unwrap(), source);
        }
    }

    #[test]
    fn unreadable_rule_denies_and_is_retained() {
        let stored =
            json!({"Name": "web", "Action": "deny", "LegacyMeta": {PORTS_META_KEY: r#"{"Ports":[1],"Later":1}"#}});
        let source: SourceIntention = serde_json::from_value(stored.clone()).unwrap();

        assert_eq!(source.port_rule(), None);
        assert_eq!(json!(source)["LegacyMeta"], stored["LegacyMeta"]);
    }

    #[test]
    fn mistakes_are_named() {
        let allow = || json!({"Name": "web", "Action": "allow"});
        for (source, ports, expected) in [
            (json!({"Name": "web", "Action": "deny"}), json!([80]), "with the action 'deny'"),
            (json!({"Name": AUDIT_SOURCE, "Action": "allow"}), json!([80]), "on the source lictor.audit"),
            (json!({"Name": "web", "Permissions": [{"Action": "allow"}]}), json!([80]), "Permissions[0].HTTP"),
            (allow(), json!([0]), "between 1 and 65535"),
            (allow(), json!([65_536]), "between 1 and 65535"),
            (allow(), json!(["8000-8010"]), "neither one number nor a name"),
            (allow(), json!(["*"]), "neither one number nor a name"),
            (allow(), json!([{"port": 80}]), "a number or a name"),
            (allow(), Value::from_iter(1..=65), "the limit is 64"),
        ] {
            let error = confined(source, ports).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn name_opens_a_port_only_if_it_has_exactly_one() {
        let names = [("http", 8080), ("http", 8080), ("http", 7070), ("metrics", 9102), ("metrics", 9103)];
        let declared = DeclaredPorts::new(names.map(|(name, number)| (name.to_owned(), number)), &[], &[7070]);

        assert_eq!(
            ["http", "metrics", "grpc", "5432"].map(|written| declared.resolve(&written.parse().unwrap())),
            [Ok(8080), Err(NameError::Ambiguous(9102, 9103)), Err(NameError::Unknown), Ok(5432)]
        );
    }
}
