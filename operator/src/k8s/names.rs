//! Names and labels of a datacenter's resources. No other module derives them.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};
use lictor_crds::v1alpha1::ConsulDatacenter;

use crate::k8s::cluster;

/// Name of the leader election Lease, in the operator's namespace.
pub(crate) const LEASE: &str = "lictor-operator";
/// Name of the Secret with the webhook's certificate, in the operator's namespace.
pub(crate) const CERTIFICATE_SECRET: &str = "lictor-injector-tls";
/// The field manager of everything the operator applies.
pub(crate) const FIELD_MANAGER: &str = "lictor-operator";
/// Port of server RPC.
pub(crate) const RPC_PORT: i32 = 8300;
/// Where the mesh gateway passes peers on to.
pub(crate) const PEERING_PORT: i32 = 8503;
/// Port of WAN gossip.
pub(crate) const WAN_PORT: u16 = 8302;
/// The most servers that a datacenter can have.
pub(crate) const SERVERS_MAX: i32 = 5;
/// Port of HTTPS.
pub(crate) const HTTPS_PORT: i32 = 8501;
/// Port of plain HTTP.
pub const HTTP_PORT: i32 = 8500;
/// Port of DNS.
pub(crate) const DNS_PORT: i32 = 8600;
/// The domain of service DNS names.
pub const DNS_DOMAIN: &str = "consul";
/// Label selector for resources that the operator manages.
pub(crate) const MANAGED_SELECTOR: &str = "app.kubernetes.io/managed-by=lictor-operator";
/// The label that tells which tool manages an object.
pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// Argo CD takes an object that has this label and no owner for a part of the Application of that name.
pub(crate) const INSTANCE_LABEL: &str = "app.kubernetes.io/instance";
/// Has the datacenter's name in its place, on an object that may lack an owner.
pub(crate) const DATACENTER_LABEL: &str = "lictor.dev/datacenter";
/// Label of pods that have a sidecar.
pub const INJECTED_LABEL: &str = "lictor.dev/injected";
/// Annotation with the renewal time of the certificate in a Secret.
pub(crate) const RENEW_AFTER: &str = "lictor.dev/renew-after";

/// The names of everything that belongs to one `ConsulDatacenter`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    /// Namespace of the resource and all its objects.
    pub namespace: String,
    /// Name of the resource.
    pub name: String,
}

impl Names {
    /// The mesh gateway's Deployment, Service and ServiceAccount.
    pub(crate) fn mesh_gateway(&self) -> String {
        format!("{}-mesh-gateway", self.name)
    }

    /// The names that belong to `datacenter`.
    pub fn new(datacenter: &ConsulDatacenter) -> Self {
        Self { namespace: datacenter.namespace().unwrap_or_default(), name: datacenter.name_any() }
    }

    /// `NAMESPACE/NAME`.
    pub(crate) fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// StatefulSet, headless Service and ServiceAccount of the servers.
    pub fn server(&self) -> String {
        format!("{}-server", self.name)
    }

    /// Service for HTTP API clients. It routes only to ready servers.
    pub(crate) fn client(&self) -> String {
        format!("{}-client", self.name)
    }

    /// ConfigMap with the servers' configuration.
    pub(crate) fn server_config(&self) -> String {
        format!("{}-server-config", self.name)
    }

    /// ConfigMap that maps ServiceAccounts to service identities.
    pub(crate) fn login(&self) -> String {
        format!("{}-login", self.name)
    }

    /// Secret with certificate and key of the server CA.
    pub(crate) fn server_ca(&self) -> String {
        format!("{}-server-ca", self.name)
    }

    /// Secret with the servers' certificate.
    pub(crate) fn server_tls(&self) -> String {
        format!("{}-server-tls", self.name)
    }

    /// Secret with the key that decrypts sealed state.
    pub fn seal_key(&self) -> String {
        format!("{}-seal-key", self.name)
    }

    /// Secret with the initial management token.
    pub fn bootstrap_token(&self) -> String {
        format!("{}-bootstrap-token", self.name)
    }

    /// Secret in which cert-manager stores the servers' certificate.
    pub(crate) fn issued(&self) -> String {
        format!("{}-server-issued", self.name)
    }

    /// Secret with the state of gossip key rotation.
    pub(crate) fn gossip(&self) -> String {
        format!("{}-gossip", self.name)
    }

    /// Secret with the state of federation.
    pub(crate) fn wan_state(&self) -> String {
        format!("{}-wan-state", self.name)
    }

    /// The key of that Secret with the configuration of the server of this ordinal.
    pub(crate) fn wan_config(&self, ordinal: i32) -> String {
        format!("{}.json", self.pod(ordinal))
    }

    /// Service of type `LoadBalancer` for the server of this ordinal.
    pub(crate) fn wan(&self, ordinal: i32) -> String {
        format!("{}-wan-{ordinal}", self.name)
    }

    /// Secret with the credentials of a secondary. Its name may have `_`, which a Secret's may not, and has no `.`.
    pub(crate) fn federation(&self, secondary: &str) -> String {
        format!("{}-federation-{}", self.name, secondary.replace('_', "."))
    }

    /// Service for DNS queries.
    pub(crate) fn dns(&self) -> String {
        format!("{}-dns", self.name)
    }

    /// Secret with the token of DNS queries.
    pub(crate) fn dns_token(&self) -> String {
        format!("{}-dns-token", self.name)
    }

    /// Secret with the token that reads the servers' metrics.
    pub(crate) fn metrics_token(&self) -> String {
        format!("{}-metrics-token", self.name)
    }

    /// DaemonSet and Secret of the node agents.
    pub(crate) fn node_agent(&self) -> String {
        format!("{}-agent", self.name)
    }

    /// ConfigMap with the Grafana dashboard.
    pub(crate) fn dashboard(&self) -> String {
        format!("{}-dashboard", self.name)
    }

    /// ServiceMonitor of the servers.
    pub(crate) fn servers_monitor(&self) -> String {
        format!("{}-servers", self.name)
    }

    /// PodMonitor of the gateways.
    pub(crate) fn gateways_monitor(&self) -> String {
        format!("{}-gateways", self.name)
    }

    /// PodMonitor of the sidecars.
    pub(crate) fn sidecars_monitor(&self) -> String {
        format!("{}-sidecars", self.name)
    }

    /// PodMonitor of the operator.
    pub(crate) fn operator_monitor(&self) -> String {
        format!("{}-operator", self.name)
    }

    /// PrometheusRule with the alerts.
    pub(crate) fn alerts(&self) -> String {
        format!("{}-alerts", self.name)
    }

    /// The server pod of this ordinal.
    pub(crate) fn pod(&self, ordinal: i32) -> String {
        format!("{}-server-{ordinal}", self.name)
    }

    /// The PersistentVolumeClaim of the server of this ordinal.
    pub(crate) fn claim(&self, ordinal: i32) -> String {
        format!("data-{}", self.pod(ordinal))
    }

    /// DNS name that resolves to all servers, ready or not.
    pub(crate) fn server_host(&self) -> String {
        format!("{}.{}.svc.{}", self.server(), self.namespace, cluster::current().domain)
    }

    /// DNS name of one server pod.
    pub(crate) fn pod_host(&self, ordinal: i32) -> String {
        format!("{}.{}", self.pod(ordinal), self.server_host())
    }

    /// DNS names in the servers' certificate, given the names of further Services.
    pub(crate) fn certificate_names(&self, aliases: &[String]) -> Vec<String> {
        let mut names = vec!["localhost".to_owned()];
        for service in [self.server(), self.client()].into_iter().chain(aliases.iter().cloned()) {
            let in_namespace = format!("{service}.{}", self.namespace);
            let host = format!("{in_namespace}.svc.{}", cluster::current().domain);
            names.extend([service, in_namespace.clone(), format!("{in_namespace}.svc"), host]);
        }
        names.push(format!("*.{}", self.server_host()));
        names
    }

    /// The audience that restricts a ServiceAccount token to this datacenter.
    #[doc(hidden)]
    pub fn audience(&self) -> String {
        format!("lictor://{}/{}", self.namespace, self.name)
    }

    /// Labels that select the server pods.
    pub(crate) fn selector(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("app.kubernetes.io/name".to_owned(), "lictor".to_owned()),
            (INSTANCE_LABEL.to_owned(), self.name.clone()),
            ("app.kubernetes.io/component".to_owned(), "server".to_owned()),
        ])
    }

    /// Labels of the node agents' pods.
    #[doc(hidden)]
    pub fn node_agent_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.labels();
        labels.insert("app.kubernetes.io/component".to_owned(), "agent".to_owned());
        labels
    }

    /// The selector as a string.
    pub fn selector_text(&self) -> String {
        self.selector().iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
    }

    /// Labels of every object. They also select the servers that take requests.
    #[doc(hidden)]
    pub fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.selector();
        labels.insert(MANAGED_BY.to_owned(), FIELD_MANAGER.to_owned());
        labels
    }
}

/// Metadata of an object that is garbage-collected with its datacenter.
pub(crate) fn owned_metadata(datacenter: &ConsulDatacenter, name: String) -> ObjectMeta {
    let names = Names::new(datacenter);
    ObjectMeta {
        name: Some(name),
        labels: Some(names.labels()),
        namespace: Some(names.namespace),
        owner_references: Some(vec![owner(datacenter)]),
        ..ObjectMeta::default()
    }
}

/// Labels of an object that may lack an owner.
pub(crate) fn retained_labels(names: &Names) -> BTreeMap<String, String> {
    let mut labels = names.labels();
    labels.remove(INSTANCE_LABEL);
    labels.insert(DATACENTER_LABEL.to_owned(), names.name.clone());
    labels
}

fn owner(datacenter: &ConsulDatacenter) -> OwnerReference {
    OwnerReference {
        api_version: ConsulDatacenter::api_version(&()).into_owned(),
        kind: ConsulDatacenter::kind(&()).into_owned(),
        name: datacenter.name_any(),
        uid: datacenter.uid().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(false),
    }
}
