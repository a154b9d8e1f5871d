//! Limits on the identities of a login token, which Consul's rule language cannot express.
//!
//! Invariants
//! - The service identities of every login token write only the instances and checks of its own node, and no mesh
//!   gateway for peers.
//! - Those of a restricted token also write no config entry and no gateway but an API gateway, list only its own
//!   node and services, and read no check output of other nodes.
//! - Policies and roles are never limited, so an administrator can grant more.
//! - The limits apply before the log and to reads, never in `apply`, so servers of all releases apply the same entries.

use std::borrow::Cow;

use lictor_types::gateway::{KIND_API_GATEWAY, destinations_query};
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::transaction::{RowVerb, TransactionOperation};
use lictor_types::{Command, ConfigKind, NodeName, NodeService, Query, Requirement, Token};

use super::Rules;
use super::grant::Limits;

/// The `auth_method` of a restricted login token. No update can change that field, and no auth method can have this name.
pub const RESTRICTED_LOGIN: &str = "lictor:pod";

fn is_restricted(token: &Token) -> bool {
    token.auth_method == RESTRICTED_LOGIN
}

impl Rules {
    /// The rules that authorize `command`.
    pub(super) fn for_command(&self, command: &Command) -> Cow<'_, Self> {
        let Some(token) = self.grant.login_token() else {
            return self.limited(Limits { no_catalog_reads: self.is_viewer(), ..Limits::default() });
        };
        let no_service_writes = !is_own_registration(token, command);
        // A transaction can also read checks.
        let no_catalog_reads = is_restricted(token) && matches!(command, Command::Transaction(_));
        self.limited(Limits { no_service_writes, no_catalog_reads })
    }

    /// The rules that authorize and filter `query`.
    pub(super) fn for_query(&self, query: &Query) -> Cow<'_, Self> {
        let no_catalog_reads = self.is_restricted() && is_listing(query);
        self.limited(Limits { no_catalog_reads, ..Limits::default() })
    }

    /// The rules that filter recent traffic. A workload's login token sees only its own, even if it is not restricted.
    pub fn for_listing(&self) -> Cow<'_, Self> {
        let is_workload = self.grant.login_token().is_some_and(|token| !token.service_identities.is_empty());
        self.limited(Limits { no_catalog_reads: is_workload || self.is_viewer(), ..Limits::default() })
    }

    /// Whether the token views a namespace.
    #[doc(hidden)]
    pub fn is_viewer(&self) -> bool {
        self.grant.viewer().is_some()
    }

    /// Whether the token is that of a viewer of `namespace`.
    pub(crate) fn views_namespace(&self, namespace: &str) -> bool {
        self.grant.viewer().is_some_and(|viewer| viewer.namespace == namespace)
    }

    /// Whether `service` is of the namespace that the token views.
    pub(crate) fn views(&self, service: &str) -> bool {
        self.grant.viewer().is_some_and(|viewer| viewer.has_service(service))
    }

    /// Whether a service's instances are returned without the output, notes and definitions of their checks.
    pub(crate) fn hides_check_details(&self) -> bool {
        self.is_restricted()
            && !self.limited(Limits { no_catalog_reads: true, ..Limits::default() }).reads_every_instance()
    }

    /// Whether the caller may read what peers export. Our rules do not name a peer's services, so as in Consul it takes
    /// read on everything, or the token of any service.
    pub(crate) fn reads_imports(&self, is_listing: bool) -> bool {
        self.reads_every_instance() || !(is_listing && self.is_restricted()) && self.grant.writes_any_service()
    }

    /// The end of a denial's message, if only the limits deny `requirement`.
    pub(super) fn denial_hint(&self, requirement: &Requirement) -> &'static str {
        if self.is_viewer() {
            ": this token only views one namespace. Apply policy as Kubernetes resources"
        } else if !self.limited(Limits::default()).allows(requirement) {
            ""
        } else if self.is_restricted() {
            ": a pod's token covers only the pod's own registration. Apply policy as Kubernetes resources, or grant \
             more with a ConsulACLPolicy"
        } else {
            ": a login token writes only the instances and checks of its own node. Grant more with an ACL policy"
        }
    }

    fn is_restricted(&self) -> bool {
        self.grant.login_token().is_some_and(is_restricted) || self.is_viewer()
    }

    fn limited(&self, limits: Limits) -> Cow<'_, Self> {
        match self.grant.with_limits(limits) {
            Some(grant) => Cow::Owned(Self { caller: self.caller.clone(), grant }),
            None => Cow::Borrowed(self),
        }
    }
}

/// Whether the token's service identities may authorize `command`.
fn is_own_registration(token: &Token, command: &Command) -> bool {
    let is_own = |node: &NodeName| token.login_node.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(node.as_str()));
    // The catalog sends the traffic of other services to every other kind of gateway.
    let is_allowed = |service: &NodeService| {
        let is_ordinary = matches!(service.kind.as_str(), "" | KIND_CONNECT_PROXY | KIND_API_GATEWAY);
        is_ordinary || !is_restricted(token) && !crate::tables::services::serves_peers(service)
    };
    match command {
        Command::Register(it) => is_own(&it.node) && it.service.as_ref().is_none_or(is_allowed),
        Command::Deregister(it) => is_own(&it.node),
        Command::Transaction(it) => it.operations.iter().all(|operation| match operation {
            TransactionOperation::Service(it) => it.verb == RowVerb::Get || is_own(&it.node) && is_allowed(&it.service),
            TransactionOperation::Check(it) => it.verb == RowVerb::Get || is_own(&it.node),
            // Service identities grant none of these.
            TransactionOperation::Node(_) | TransactionOperation::Kv(_) | TransactionOperation::SessionDelete(_) => {
                true
            }
        }),
        // As in Consul, a service identity writes its service's config entries.
        _ => !is_restricted(token),
    }
}

/// Whether `query` lists what a proxy needs only of its own node and services.
fn is_listing(query: &Query) -> bool {
    match query {
        // Any pod may call a destination, through the gateway that links it.
        Query::ConfigEntries(ConfigKind::TerminatingGateway) => false,
        Query::Selected(it) => is_listing(&it.query) && *query != destinations_query(),
        Query::Nodes(_)
        | Query::Services(_)
        | Query::NodeServices(_)
        | Query::Overview(_)
        | Query::HealthNode(_)
        | Query::HealthChecks(_)
        | Query::HealthState(_)
        | Query::Coordinates
        | Query::CoordinatesOf(_)
        | Query::ConfigEntries(_)
        | Query::Transaction(_) => true,
        _ => false,
    }
}
