//! Egress policies: which hosts outside the cluster a pod may call (design/decisions/0120). Internal.
//!
//! ```text
//! EgressPolicy ─> Spec ─> Policy, as a row of its namespace's scope ─> Selected, for one pod ─> Verdict
//! ```
//!
//! Invariant: a row that a reader cannot decode completely allows nothing.

mod decision;
mod index;
mod rule;
mod spec;
#[cfg(test)]
mod tests;

use lictor_types::namespaced::split;
use lictor_types::route_table::Scope;
use serde::{Deserialize, Serialize};

pub use decision::{Connection, Greeting, Lookup, Selected, Verdict, may_be_named};
pub use rule::{DomainName, Network, Rule};
pub use spec::{LIST_MAX, Spec};

/// The prefix of the keys of all egress scopes. No Kubernetes namespace has an underscore, so no Service has such a scope.
pub const KEY_PREFIX: &str = "lictor/routes/service/_egress/";
/// The name of the scope that has the policies of all admin namespaces. Any other scope has the name of its namespace.
pub const ADMIN_SCOPE: &str = "_admin";
/// Precedes the `NAMESPACE/NAME` of a policy in the name of its row.
pub const ROW_PREFIX: &str = "policy/";
/// Selects every namespace, or every service.
pub const ANY: &str = "*";

/// The scope of a namespace, or the [`ADMIN_SCOPE`].
pub fn scope(name: &str) -> Scope {
    Scope::service("_egress", name)
}

/// One row. A stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Policy {
    /// `NAMESPACE/NAME` of its resource.
    #[serde(skip)]
    pub id: String,
    pub services: Vec<Selector>,
    pub mode: Mode,
    pub allow: Vec<Rule>,
}

/// The pods of one service, or of several with [`ANY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Selector {
    pub namespace: String,
    /// Without the namespace.
    pub name: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Mode {
    #[default]
    Enforce,
    /// Connections are only counted.
    Audit,
}

impl Policy {
    /// A policy that allows nothing.
    pub fn closed(id: &str, services: Vec<Selector>) -> Self {
        Self { id: id.to_owned(), services, mode: Mode::Enforce, allow: Vec::new() }
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::json!(self).to_string().into_bytes()
    }

    /// # Errors
    /// The row is invalid, or of a newer release.
    pub fn decode(id: &str, row: &[u8]) -> Result<Self, serde_json::Error> {
        Ok(Self { id: id.to_owned(), ..serde_json::from_slice(row)? })
    }

    /// What replaces a row that does not decode. It selects every pod unless the row's own selection can be read.
    pub fn closed_like(id: &str, row: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Selection {
            services: Vec<Selector>,
            mode: String,
        }

        match serde_json::from_slice::<Selection>(row) {
            Ok(Selection { services, mode }) if mode == "Audit" => {
                Self { mode: Mode::Audit, ..Self::closed(id, services) }
            }
            Ok(Selection { services, .. }) => Self::closed(id, services),
            Err(_) => Self::closed(id, vec![Selector::new(ANY, ANY)]),
        }
    }

    /// Whether it applies to a pod of `namespace` that has the mesh service `service`.
    pub fn selects(&self, namespace: &str, service: &str) -> bool {
        self.services.iter().any(|selector| selector.selects(namespace, service))
    }

    /// The names and networks that count against its namespace's budget.
    pub fn destinations(&self) -> usize {
        self.allow.iter().map(Rule::destinations).sum()
    }
}

impl Selector {
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// `service` is a mesh name under any naming.
    pub fn selects(&self, namespace: &str, service: &str) -> bool {
        let short_name = split(service).filter(|(owner, _)| *owner == namespace).map_or(service, |(_, name)| name);
        let is_named = [service, short_name].iter().any(|name| name.eq_ignore_ascii_case(&self.name));

        (self.namespace == ANY || self.namespace == namespace) && (self.name == ANY || is_named)
    }
}
