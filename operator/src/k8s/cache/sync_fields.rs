//! The fields of Services, EndpointSlices and nodes that only catalog sync reads.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Service, ServicePort};
use kube::{Resource, ResourceExt};

/// Annotation of a mirror: `namespace/name` of its ConsulDatacenter.
#[doc(hidden)]
pub const MIRROR_OWNER: &str = "lictor.dev/sync-owner";
/// Annotation of a mirror: its own `namespace/name`. A user's copy has another, and so is not a mirror.
#[doc(hidden)]
pub const MIRROR_NAME: &str = "lictor.dev/sync-object";
/// Annotation of a mirror that outlives its ConsulDatacenter.
pub(crate) const MIRROR_RETAINED: (&str, &str) = ("lictor.dev/sync-deletion-policy", "Retain");
/// The label of every mirrored Service, as consul-k8s sets it.
pub(crate) const MIRROR_LABEL: (&str, &str) = ("consul", "true");
/// The annotation of every mirrored Service, which keeps other tools from syncing it back.
pub(crate) const MIRROR_ANNOTATION: (&str, &str) = ("consul.hashicorp.com/service-sync", "false");
/// Prefixes of the sync annotations. The later one wins.
const PREFIXES: [&str; 2] = ["consul.hashicorp.com/", "lictor.dev/"];
/// The sync annotations, besides `service-meta-KEY`.
const ANNOTATIONS: [&str; 5] = ["service-sync", "service-name", "service-port", "service-tags", "service-weight"];

/// What catalog sync reads of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncFields {
    pub uid: Box<str>,
    /// The creation time in Unix seconds.
    pub created_at: i64,
    pub kind: ServiceKind,
    pub external_ips: Box<[String]>,
    /// The ports of all protocols.
    pub ports: Box<[SyncPort]>,
    /// The sync annotations, without their prefix and trimmed.
    pub annotations: BTreeMap<String, String>,
    pub mirror: Option<Box<Mirror>>,
}

/// The type of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ServiceKind {
    #[default]
    ClusterIp,
    NodePort,
    /// With its ingress addresses.
    LoadBalancer(Box<[String]>),
    /// With its target.
    ExternalName(Box<str>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyncPort {
    pub name: Box<str>,
    pub port: u16,
    pub node_port: Option<u16>,
}

/// Marks a Service or an EndpointSlice that the sync to Kubernetes created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mirror {
    /// `namespace/name` of the ConsulDatacenter.
    pub owner: String,
    pub name: String,
    pub resource_version: String,
    /// Whether it has [`MIRROR_LABEL`] and [`MIRROR_ANNOTATION`].
    pub is_labelled: bool,
    /// Whether it has [`MIRROR_RETAINED`].
    pub is_retained: bool,
}

/// The first address of each type that a node has.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CachedNode {
    pub external_ip: Option<String>,
    pub internal_ip: Option<String>,
}

impl From<&Service> for SyncFields {
    fn from(service: &Service) -> Self {
        let spec = service.spec.as_ref();
        let kind = match spec.and_then(|spec| spec.type_.as_deref()) {
            Some("NodePort") => ServiceKind::NodePort,
            Some("LoadBalancer") => {
                let ingress = service.status.as_ref().and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
                let addresses = ingress.into_iter().flatten().filter_map(|it| it.ip.as_ref().or(it.hostname.as_ref()));
                ServiceKind::LoadBalancer(addresses.cloned().collect())
            }
            Some("ExternalName") => {
                let target = spec.and_then(|spec| spec.external_name.as_deref()).unwrap_or_default();
                ServiceKind::ExternalName(target.trim_end_matches('.').into())
            }
            _ => ServiceKind::ClusterIp,
        };
        let port = |port: &ServicePort| {
            let name = port.name.as_deref().unwrap_or_default().into();
            let node_port = port.node_port.and_then(|number| number.try_into().ok());
            Some(SyncPort { name, port: port.port.try_into().ok()?, node_port })
        };
        let mut annotations = BTreeMap::new();
        for prefix in PREFIXES {
            let all = service.annotations().iter().filter_map(|(key, value)| Some((key.strip_prefix(prefix)?, value)));
            let read = all.filter(|(key, _)| ANNOTATIONS.contains(key) || key.starts_with("service-meta-"));
            annotations.extend(read.map(|(key, value)| (key.to_owned(), value.trim().to_owned())));
        }
        // `kubectl apply` of a user's Service merges it into a mirror of that name, and keeps the annotations.
        let has_selector = spec.is_some_and(|spec| spec.selector.as_ref().is_some_and(|it| !it.is_empty()));
        Self {
            uid: service.uid().unwrap_or_default().into(),
            created_at: service.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            kind,
            external_ips: spec.and_then(|spec| spec.external_ips.clone()).unwrap_or_default().into(),
            ports: spec.into_iter().flat_map(|spec| spec.ports.iter().flatten()).filter_map(port).collect(),
            annotations,
            mirror: Mirror::of(service).filter(|_| !has_selector),
        }
    }
}

impl Mirror {
    pub(super) fn of(object: &impl Resource) -> Option<Box<Self>> {
        let (annotations, has) =
            (object.annotations(), |pairs: &BTreeMap<String, String>, (key, value): (&str, &str)| {
                pairs.get(key).is_some_and(|actual| actual == value)
            });
        let (owner, name) = (annotations.get(MIRROR_OWNER)?.clone(), object.name_any());
        has(annotations, (MIRROR_NAME, &format!("{}/{name}", object.namespace()?))).then(|| {
            let is_labelled = has(object.labels(), MIRROR_LABEL) && has(annotations, MIRROR_ANNOTATION);
            let (resource_version, is_retained) =
                (object.resource_version().unwrap_or_default(), has(annotations, MIRROR_RETAINED));
            Box::new(Self { owner, name, resource_version, is_labelled, is_retained })
        })
    }
}

impl From<&Node> for CachedNode {
    fn from(node: &Node) -> Self {
        let address = |kind: &str| {
            let addresses = node.status.as_ref()?.addresses.as_ref()?;
            Some(addresses.iter().find(|it| it.type_ == kind)?.address.clone())
        };
        Self { external_ip: address("ExternalIP"), internal_ip: address("InternalIP") }
    }
}
