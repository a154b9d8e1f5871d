//! Policy resources: consul-k8s' config resources and Lictor's ACL and egress resources.
//!
//! These kinds have no Rust types. One table of [`Field`]s per kind gives the CRD's schema, the reference page, and the
//! operator's validation and translation.

mod acl;
mod defaults;
pub(crate) mod definition;
mod egress;
pub(crate) mod field;
mod gateways;
mod intentions;
mod mesh;
mod registration;
mod traffic;

pub use definition::REVISION_ANNOTATION;
#[doc(hidden)]
pub use definition::REVISION_WITH_PORTS;
pub use field::{Field, Fields, Handling, Shape};

/// The API group of consul-k8s.
pub const CONSUL_GROUP: &str = "consul.hashicorp.com";
/// Lictor's API group.
pub const LICTOR_GROUP: &str = "lictor.dev";
/// The API version of every kind.
pub const VERSION: &str = "v1alpha1";
/// Under `inject.naming: Namespaced`, the `namespace` of a service whose name has none, such as one on a machine. No
/// Kubernetes namespace has a dot.
pub const NO_NAMESPACE: &str = "service.consul";
/// The annotation of a Namespace or a ServiceIntentions that selects [`AUDIT`] or [`ENFORCE`].
pub const INTENTIONS_MODE: &str = "lictor.dev/intentions";
/// Calls that match no intention are allowed and counted.
pub const AUDIT: &str = "audit";
/// Calls that match no intention get the default policy.
pub const ENFORCE: &str = "enforce";
/// The annotation of a Namespace that selects [`PERMISSIVE`] or [`STRICT`] as the default of its services.
#[doc(hidden)]
pub const MTLS_MODE: &str = "lictor.dev/mtls";
/// Connections without mTLS are accepted too.
#[doc(hidden)]
pub const PERMISSIVE: &str = "permissive";
/// The same as no annotation.
#[doc(hidden)]
pub const STRICT: &str = "strict";
/// The annotation of a PeeringAcceptor with a number. Raising it generates a new token.
#[doc(hidden)]
pub const PEERING_VERSION: &str = "consul.hashicorp.com/peering-version";

/// A kind of policy resource. The order is that in which config entries usually depend on each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
#[allow(missing_docs, reason = "see `Kind::description`")]
pub enum Kind {
    Mesh,
    ProxyDefaults,
    ServiceDefaults,
    ServiceIntentions,
    ServiceResolver,
    ServiceSplitter,
    ServiceRouter,
    IngressGateway,
    TerminatingGateway,
    ExportedServices,
    JwtProvider,
    Registration,
    AclPolicy,
    AclToken,
    PeeringAcceptor,
    PeeringDialer,
    EgressPolicy,
}

impl Kind {
    /// All kinds, in order.
    pub const ALL: &[Self] = &[
        Self::Mesh,
        Self::ProxyDefaults,
        Self::ServiceDefaults,
        Self::ServiceIntentions,
        Self::ServiceResolver,
        Self::ServiceSplitter,
        Self::ServiceRouter,
        Self::IngressGateway,
        Self::TerminatingGateway,
        Self::ExportedServices,
        Self::JwtProvider,
        Self::Registration,
        Self::AclPolicy,
        Self::AclToken,
        Self::PeeringAcceptor,
        Self::PeeringDialer,
        Self::EgressPolicy,
    ];

    /// Finds the kind of a manifest by its `apiVersion` and `kind`.
    pub fn of(api_version: &str, name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name && kind.api_version() == api_version)
    }

    /// The manifest's `kind`.
    pub fn name(self) -> &'static str {
        self.names().0
    }

    /// The resource name in URLs and RBAC rules.
    pub fn plural(self) -> &'static str {
        self.names().1
    }

    /// The kind of config entry that the resource becomes, if any.
    pub fn entry_kind(self) -> Option<&'static str> {
        self.names().2
    }

    fn names(self) -> (&'static str, &'static str, Option<&'static str>) {
        match self {
            Self::Mesh => ("Mesh", "meshes", Some("mesh")),
            Self::ProxyDefaults => ("ProxyDefaults", "proxydefaults", Some("proxy-defaults")),
            Self::ServiceDefaults => ("ServiceDefaults", "servicedefaults", Some("service-defaults")),
            Self::ServiceIntentions => ("ServiceIntentions", "serviceintentions", Some("service-intentions")),
            Self::ServiceResolver => ("ServiceResolver", "serviceresolvers", Some("service-resolver")),
            Self::ServiceSplitter => ("ServiceSplitter", "servicesplitters", Some("service-splitter")),
            Self::ServiceRouter => ("ServiceRouter", "servicerouters", Some("service-router")),
            Self::IngressGateway => ("IngressGateway", "ingressgateways", Some("ingress-gateway")),
            Self::TerminatingGateway => ("TerminatingGateway", "terminatinggateways", Some("terminating-gateway")),
            Self::ExportedServices => ("ExportedServices", "exportedservices", Some("exported-services")),
            Self::JwtProvider => ("JWTProvider", "jwtproviders", Some("jwt-provider")),
            Self::Registration => ("Registration", "registrations", None),
            Self::AclPolicy => ("ConsulACLPolicy", "consulaclpolicies", None),
            Self::AclToken => ("ConsulACLToken", "consulacltokens", None),
            Self::PeeringAcceptor => ("PeeringAcceptor", "peeringacceptors", None),
            Self::PeeringDialer => ("PeeringDialer", "peeringdialers", None),
            Self::EgressPolicy => ("EgressPolicy", "egresspolicies", None),
        }
    }

    /// The API group.
    pub fn group(self) -> &'static str {
        if matches!(self, Self::AclPolicy | Self::AclToken | Self::EgressPolicy) { LICTOR_GROUP } else { CONSUL_GROUP }
    }

    /// The manifest's `apiVersion`.
    pub fn api_version(self) -> String {
        format!("{}/{VERSION}", self.group())
    }

    /// The name of the CustomResourceDefinition.
    pub fn definition_name(self) -> String {
        format!("{}.{}", self.plural(), self.group())
    }

    /// Whether resources of this kind live in a namespace.
    pub fn is_namespaced(self) -> bool {
        self != Self::Registration
    }

    /// Whether it is one side of a peering.
    #[doc(hidden)]
    pub fn is_peering(self) -> bool {
        matches!(self, Self::PeeringAcceptor | Self::PeeringDialer)
    }

    /// The only `metadata.name` that the kind allows, if it is a singleton.
    pub fn fixed_name(self) -> Option<&'static str> {
        match self {
            Self::Mesh => Some("mesh"),
            Self::ProxyDefaults => Some("global"),
            Self::ExportedServices => Some("default"),
            _ => None,
        }
    }

    /// What the kind is for.
    pub fn description(self) -> &'static str {
        match self {
            Self::Mesh => "Settings of the entire mesh. The name must be `mesh`.",
            Self::ProxyDefaults => "Defaults for all proxies. The name must be `global`.",
            Self::ServiceDefaults => "Protocol and proxy settings of the service with this name.",
            Self::ServiceIntentions => "Which services may call one destination service.",
            Self::ServiceResolver => "Subsets, redirect, failover and load balancing of the service with this name.",
            Self::ServiceSplitter => "Splits the requests for the service with this name by weight.",
            Self::ServiceRouter => "Routes the requests for the service with this name by path, header or method.",
            Self::IngressGateway => "Listeners of the ingress gateway with this name.",
            Self::TerminatingGateway => "Services behind the terminating gateway with this name.",
            Self::ExportedServices => "Services exported to peers. The name must be `default`.",
            Self::JwtProvider => "An issuer of JWTs, for intentions and gateways.",
            Self::Registration => "A catalog registration of a service that runs outside Kubernetes.",
            Self::AclPolicy => "The ACL policy with this name.",
            Self::AclToken => "An ACL token, delivered in a Secret.",
            Self::PeeringAcceptor => "Writes a token to a Secret, with which the peer with this name can connect.",
            Self::PeeringDialer => "Connects to the peer with this name, with the token in a Secret.",
            Self::EgressPolicy => "Which hosts outside the cluster some services may call.",
        }
    }

    /// The fields of `spec`.
    pub fn fields(self) -> Fields {
        match self {
            Self::Mesh => mesh::MESH,
            Self::ProxyDefaults => defaults::PROXY_DEFAULTS,
            Self::ServiceDefaults => defaults::SERVICE_DEFAULTS,
            Self::ServiceIntentions => intentions::SERVICE_INTENTIONS,
            Self::ServiceResolver => traffic::SERVICE_RESOLVER,
            Self::ServiceSplitter => traffic::SERVICE_SPLITTER,
            Self::ServiceRouter => traffic::SERVICE_ROUTER,
            Self::IngressGateway => gateways::INGRESS_GATEWAY,
            Self::TerminatingGateway => gateways::TERMINATING_GATEWAY,
            Self::ExportedServices => mesh::EXPORTED_SERVICES,
            Self::JwtProvider => mesh::JWT_PROVIDER,
            Self::Registration => registration::REGISTRATION,
            Self::AclPolicy => acl::POLICY,
            Self::AclToken => acl::TOKEN,
            Self::PeeringAcceptor | Self::PeeringDialer => mesh::PEERING,
            Self::EgressPolicy => egress::EGRESS_POLICY,
        }
    }
}
