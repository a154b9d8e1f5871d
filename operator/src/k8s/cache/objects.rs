//! The trimmed forms of namespaces, Services and pods.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Namespace, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use lictor_pod::PodConfig;
use lictor_redirect::{DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT, RedirectConfig};

use super::sync_fields::{ServiceKind, SyncFields};
use crate::k8s::labels::parse_bool;
use crate::k8s::labels::{DERIVED_NAME, HEALTH_PORT, IDENTITY_VOLUME, READINESS, SIDECAR, WARNINGS};
use crate::k8s::names::INJECTED_LABEL;
use crate::k8s::pod_spec::named_ports;

/// Prefixes of the namespace annotations that the operator reads.
const NAMESPACE_ANNOTATIONS: [&str; 2] = ["lictor.dev/", "openshift.io/sa.scc."];
/// Labels of a Service that names no mesh service.
const SERVICE_IGNORE: [&str; 2] = ["lictor.dev/service-ignore", "consul.hashicorp.com/service-ignore"];
/// Kubernetes' default for `sessionAffinityConfig.clientIP.timeoutSeconds`.
const AFFINITY_TIMEOUT_SECONDS: u32 = 10_800;
/// The sidecar's HTTP port, unless the pod has moved it.
const HTTP_PORT: u16 = 8500;

/// The fields of a namespace that the operator reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CachedNamespace {
    /// Its name.
    pub name: String,
    /// All labels.
    pub labels: BTreeMap<String, String>,
    /// The annotations under `lictor.dev/`, and OpenShift's UID range.
    pub annotations: BTreeMap<String, String>,
}

/// The fields of a Service that the operator reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CachedService {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The pod selector; empty if the Service selects no pods.
    pub selector: BTreeMap<String, String>,
    /// One ClusterIP per address family.
    pub cluster_ips: Vec<IpAddr>,
    /// Whether `clusterIP` is `None`.
    pub is_headless: bool,
    /// Whether it has the label `service-ignore`.
    pub is_ignored: bool,
    /// `publishNotReadyAddresses`.
    pub publishes_not_ready: bool,
    /// Whether `sessionAffinity` is `ClientIP`.
    pub has_session_affinity: bool,
    /// The timeout of that affinity; `None` without one.
    pub affinity_timeout_seconds: Option<u32>,
    /// Whether `internalTrafficPolicy` is `Local`.
    pub is_node_local: bool,
    /// The TCP ports.
    pub ports: Vec<CachedServicePort>,
    /// The `appProtocol` of each TCP port that has one.
    pub(crate) app_protocols: BTreeMap<u16, String>,
    /// The node port of each TCP port that has one.
    pub(crate) node_ports: BTreeMap<u16, u16>,
    /// The pods' ports that the annotations `prometheus.io/scrape` and `prometheus.io/port` tell Prometheus to scrape.
    pub(crate) scraped_ports: Vec<TargetPort>,
    /// The ports that the API server calls. Only `Caches::with_plain_callers` sets them.
    pub(crate) api_server_ports: Vec<u16>,
    /// The targets that an ingress controller calls, each with the name of its Ingress. That function sets them too.
    pub(crate) ingress_ports: Vec<(String, TargetPort)>,
    /// The UDP and SCTP ports, such as `UDP port 53`.
    pub(crate) other_ports: Vec<String>,
    pub(crate) sync: SyncFields,
}

/// A TCP port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedServicePort {
    /// Its name; empty if it has none.
    pub name: String,
    /// The port on the ClusterIP.
    pub port: u16,
    /// The port on the pods.
    pub target: TargetPort,
}

/// A Service's `targetPort`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetPort {
    /// A port number.
    Number(u16),
    /// The name of a container port.
    Name(String),
}

/// The fields of a pod that the operator reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedPod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    /// The named TCP ports of its containers and native sidecars.
    pub named_ports: Vec<(String, u16)>,
    /// False for a pod that only got warnings from the injector.
    pub is_injected: bool,
    /// Namespace and name of its ConsulDatacenter.
    pub datacenter: Option<(String, String)>,
    /// Its addresses, the primary one first.
    pub ips: Vec<IpAddr>,
    /// Name and main port of each service, in the order of their inbound ports. Empty for a pure client.
    pub services: Vec<(String, u16)>,
    /// The name of the first service, which a pure client has too.
    pub identity: Option<String>,
    /// The ports of the first service besides its main port.
    pub mesh_ports: Vec<u16>,
    /// The ports of the sidecar's listeners, except for the inbound mTLS ports. They are never mesh ports.
    pub sidecar_ports: Vec<u16>,
    /// The inbound ports that the redirection rules leave open to plain connections.
    pub unredirected_ports: Vec<u16>,
    /// The port of the metrics listener and that of the application's metrics, if the sidecar merges them.
    pub merged_metrics: Option<(u16, u16)>,
    /// Its controller, such as `deployment/web`.
    pub workload: Option<Box<str>>,
    /// Whether its traffic is redirected.
    pub is_transparent: bool,
    /// What its rules exclude from outbound redirection: the last part of the first such annotation's name.
    pub outbound_exclusion: Option<&'static str>,
    /// Whether its DNS queries pass the sidecar.
    pub redirects_dns: bool,
    /// The `Ready` condition.
    pub is_ready: bool,
    /// Whether the `Ready` condition has changed since the init containers completed.
    pub was_ready: bool,
    pub is_terminating: bool,
    /// Whether a controller replaces the pod after a deletion.
    pub is_controlled: bool,
    /// Whether the sidecar has passed its startup probe, and so has registered.
    pub has_registered: bool,
    /// Whether the sidecar runs every probe that the pod's readiness depends on.
    pub probes_itself: bool,
    /// The exit code of the sidecar's previous run, while it has not started since.
    pub sidecar_exit_code: Option<i32>,
    pub node: Option<Box<str>>,
    /// The creation time in Unix seconds.
    pub created_at: i64,
    /// The injector's warnings.
    pub warnings: Option<String>,
    /// Present if the service name was derived from the Services at admission.
    pub derived_name: Option<Box<DerivedName>>,
}

/// A service name, and the inputs from which it was derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DerivedName {
    pub name: String,
    pub service_account: String,
    pub labels: BTreeMap<String, String>,
}

impl CachedService {
    /// Whether the Service selects a pod of its namespace that has these labels.
    pub fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        !self.selector.is_empty() && self.selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    }

    /// `spec.type`.
    pub fn service_type(&self) -> &'static str {
        match self.sync.kind {
            ServiceKind::ClusterIp => "ClusterIP",
            ServiceKind::NodePort => "NodePort",
            ServiceKind::LoadBalancer(_) => "LoadBalancer",
            ServiceKind::ExternalName(_) => "ExternalName",
        }
    }

    /// The target of an `ExternalName` Service, without a trailing dot.
    pub fn external_name(&self) -> Option<&str> {
        if let ServiceKind::ExternalName(target) = &self.sync.kind { Some(target) } else { None }
    }

    /// The `appProtocol` of the TCP port with the number `port`.
    pub fn app_protocol(&self, port: u16) -> Option<&str> {
        self.app_protocols.get(&port).map(String::as_str)
    }

    /// The node port of the TCP port with the number `port`.
    pub fn node_port(&self, port: u16) -> Option<u16> {
        self.node_ports.get(&port).copied()
    }
}

impl CachedPod {
    /// Whether its sidecar receives the connections to the application's `port`.
    pub(crate) fn redirects(&self, port: u16) -> bool {
        self.is_transparent && !self.unredirected_ports.contains(&port)
    }
}

impl From<&Namespace> for CachedNamespace {
    fn from(namespace: &Namespace) -> Self {
        let mut annotations = namespace.annotations().clone();
        annotations.retain(|key, _| NAMESPACE_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix)));
        Self { name: namespace.name_any(), labels: namespace.labels().clone(), annotations }
    }
}

impl From<&Service> for CachedService {
    fn from(service: &Service) -> Self {
        let spec = service.spec.as_ref();
        let is_external = spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName"));
        let addresses = spec.into_iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
        let ports = spec.into_iter().flat_map(|spec| spec.ports.iter().flatten());
        let ports: Vec<_> = ports.filter_map(|port| Some((tcp_port(port)?, port))).collect();
        let has_session_affinity = spec.is_some_and(|spec| spec.session_affinity.as_deref() == Some("ClientIP"));
        let timeout = spec.and_then(|spec| spec.session_affinity_config.as_ref()?.client_ip.as_ref()?.timeout_seconds);
        let timeout = timeout.and_then(|seconds| seconds.try_into().ok()).unwrap_or(AFFINITY_TIMEOUT_SECONDS);
        let ignore = SERVICE_IGNORE.iter().find_map(|key| service.labels().get(*key));
        Self {
            namespace: service.namespace().unwrap_or_default(),
            name: service.name_any(),
            selector: spec.and_then(|spec| spec.selector.clone()).filter(|_| !is_external).unwrap_or_default(),
            // A headless Service has the address "None".
            cluster_ips: addresses.filter_map(|address| address.parse().ok()).collect(),
            is_headless: spec.is_some_and(|spec| spec.cluster_ip.as_deref() == Some("None")),
            is_ignored: ignore.and_then(|value| parse_bool(value)) == Some(true),
            publishes_not_ready: spec.is_some_and(|spec| spec.publish_not_ready_addresses == Some(true)),
            has_session_affinity,
            affinity_timeout_seconds: has_session_affinity.then_some(timeout),
            is_node_local: spec.is_some_and(|spec| spec.internal_traffic_policy.as_deref() == Some("Local")),
            app_protocols: ports.iter().filter_map(|(tcp, it)| Some((tcp.port, it.app_protocol.clone()?))).collect(),
            node_ports: ports.iter().filter_map(|(tcp, it)| Some((tcp.port, it.node_port?.try_into().ok()?))).collect(),
            scraped_ports: scraped_ports(service, ports.iter().map(|(tcp, _)| &tcp.target)),
            ports: ports.into_iter().map(|(tcp, _)| tcp).collect(),
            api_server_ports: Vec::new(),
            ingress_ports: Vec::new(),
            other_ports: spec.into_iter().flat_map(|spec| spec.ports.iter().flatten()).filter_map(other_port).collect(),
            sync: service.into(),
        }
    }
}

impl From<&Pod> for CachedPod {
    fn from(pod: &Pod) -> Self {
        let status = pod.status.as_ref();
        let condition = |kind: &str| status?.conditions.iter().flatten().find(|it| it.type_ == kind);
        let changed = |kind: &str| Some(condition(kind)?.last_transition_time.as_ref()?.0);
        let is_true = |kind: &str| condition(kind).is_some_and(|it| it.status == "True");
        let sidecar = status.and_then(|it| it.init_container_statuses.iter().flatten().find(|it| it.name == SIDECAR));
        let has_registered = sidecar.is_some_and(|it| it.started == Some(true));
        let previous_run = sidecar.and_then(|it| it.last_state.as_ref()?.terminated.as_ref());
        let derived_name = pod.annotations().get(DERIVED_NAME).map(|name| DerivedName {
            name: name.clone(),
            service_account: pod.spec.as_ref().and_then(|it| it.service_account_name.clone()).unwrap_or_default(),
            labels: pod.labels().clone(),
        });
        let container =
            pod.spec.as_ref().and_then(|it| it.init_containers.iter().flatten().find(|it| it.name == SIDECAR));
        let variable = |name: &str| container?.env.iter().flatten().find(|it| it.name == name)?.value.as_deref();
        // A pod of release 0.1.0 has no such variable.
        let config = variable(lictor_pod::CONFIG_VARIABLE).and_then(|string| serde_json::from_str(string).ok());
        let config: PodConfig = config.unwrap_or_default();
        let flags = container.into_iter().flat_map(|it| it.args.iter().flatten());
        let services: Vec<_> = flags.filter_map(|flag| service_of(flag)).collect();
        let rules = variable(lictor_redirect::CONFIG_VARIABLE);
        let redirect = rules.and_then(|string| serde_json::from_str::<RedirectConfig>(string).ok());
        let outbound_exclusion = redirect.as_ref().and_then(outbound_exclusion);
        let redirects_dns = redirect.as_ref().is_some_and(|rules| rules.dns_port.is_some());
        let open_ports = redirect.map(|rules| [rules.sidecar_ports, rules.exclude_inbound_ports].concat());
        let ips = status.into_iter().flat_map(|status| status.pod_ips.iter().flatten());
        Self {
            namespace: pod.namespace().unwrap_or_default(),
            name: pod.name_any(),
            uid: pod.uid().unwrap_or_default(),
            labels: pod.labels().clone(),
            named_ports: pod.spec.as_ref().map(named_ports).unwrap_or_default(),
            is_injected: pod.labels().get(INJECTED_LABEL).is_some_and(|value| value == "true"),
            datacenter: datacenter_of(pod),
            ips: ips.filter_map(|it| it.ip.parse().ok()).collect(),
            identity: services.first().map(|(name, _)| name.clone()),
            services: if config.is_client_only { Vec::new() } else { services },
            sidecar_ports: sidecar_ports(&config),
            unredirected_ports: open_ports.unwrap_or_default(),
            merged_metrics: config.metrics.and_then(|metrics| Some((metrics.port, metrics.application?.0))),
            workload: workload(pod),
            mesh_ports: config.mesh_ports,
            is_transparent: rules.is_some(),
            outbound_exclusion,
            redirects_dns,
            is_ready: is_true("Ready"),
            was_ready: is_true("Initialized") && changed("Ready") > changed("Initialized"),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
            is_controlled: pod.owner_references().iter().any(|owner| owner.controller == Some(true)),
            has_registered,
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).map(Box::from),
            probes_itself: pod.annotations().get(READINESS).is_some_and(|value| value == "sidecar"),
            sidecar_exit_code: previous_run.map(|run| run.exit_code).filter(|_| !has_registered),
            created_at: pod.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            warnings: pod.annotations().get(WARNINGS).cloned(),
            derived_name: derived_name.map(Box::new),
        }
    }
}

/// Reads the datacenter from the audience of the pod's token: `lictor://NAMESPACE/NAME[/services/...]`.
pub fn datacenter_of(pod: &Pod) -> Option<(String, String)> {
    let volume = pod.spec.as_ref()?.volumes.iter().flatten().find(|volume| volume.name == IDENTITY_VOLUME)?;
    let token = volume.projected.as_ref()?.sources.as_ref()?.first()?.service_account_token.as_ref()?;
    let mut segments = token.audience.as_ref()?.strip_prefix("lictor://")?.split('/');
    Some((segments.next()?.to_owned(), segments.next()?.to_owned()))
}

fn outbound_exclusion(rules: &RedirectConfig) -> Option<&'static str> {
    let exclusions = [
        ("outbound-ports", rules.exclude_outbound_ports.len()),
        ("outbound-cidrs", rules.exclude_outbound_cidrs.len()),
        ("uids", rules.exclude_uids.len()),
    ];

    exclusions.into_iter().find(|(_, count)| *count > 0).map(|(name, _)| name)
}

fn other_port(port: &ServicePort) -> Option<String> {
    let protocol = port.protocol.as_deref().filter(|protocol| *protocol != "TCP")?;
    Some(format!("{protocol} port {}", port.port))
}

/// The pod's controller as kubectl names it, such as `deployment/web`.
fn workload(pod: &Pod) -> Option<Box<str>> {
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true))?;
    let revision = pod.labels().get("pod-template-hash").filter(|_| owner.kind == "ReplicaSet");

    Some(match revision.and_then(|hash| owner.name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => format!("deployment/{deployment}").into(),
        None => format!("{}/{}", owner.kind.to_ascii_lowercase(), owner.name).into(),
    })
}

fn scraped_ports<'a>(service: &Service, targets: impl Iterator<Item = &'a TargetPort>) -> Vec<TargetPort> {
    let annotation = |key: &str| service.annotations().get(key).map(|value| value.trim());
    if annotation("prometheus.io/scrape") != Some("true") {
        return Vec::new();
    }
    let port = annotation("prometheus.io/port").and_then(|port| port.parse().ok());
    port.map_or_else(|| targets.cloned().collect(), |port| vec![TargetPort::Number(port)])
}

fn sidecar_ports(config: &PodConfig) -> Vec<u16> {
    let (http, dns) = (config.http_port.unwrap_or(HTTP_PORT), config.dns_port.unwrap_or(DNS_PORT));
    let optional = config.metrics.iter().map(|it| it.port).chain(config.graceful.iter().map(|it| it.port));
    [http, dns, OUTBOUND_PORT, PLAIN_INBOUND_PORT, HEALTH_PORT]
        .into_iter()
        .chain(optional)
        .chain(config.liveness_port)
        .collect()
}

fn service_of(flag: &str) -> Option<(String, u16)> {
    let (name, port) = flag.strip_prefix("-service=")?.split_once(':')?;
    Some((name.to_owned(), port.parse().ok()?))
}

fn tcp_port(port: &ServicePort) -> Option<CachedServicePort> {
    let number = u16::try_from(port.port).ok().filter(|_| port.protocol.as_deref().is_none_or(|it| it == "TCP"))?;
    let target = match &port.target_port {
        None | Some(IntOrString::Int(0)) => TargetPort::Number(number),
        Some(IntOrString::Int(target)) => TargetPort::Number(u16::try_from(*target).ok()?),
        Some(IntOrString::String(name)) => TargetPort::Name(name.clone()),
    };
    Some(CachedServicePort { name: port.name.clone().unwrap_or_default(), port: number, target })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn service_has_the_details_of_its_tcp_ports_and_its_affinity() {
        let cached = |spec| CachedService::from(&serde_json::from_value::<Service>(json!({ "spec": spec })).unwrap());
        let tcp = json!({ "port": 53, "nodePort": 30053, "appProtocol": "http" });
        let udp = json!({ "port": 53, "nodePort": 30054, "protocol": "UDP", "appProtocol": "dns" });
        let service = cached(json!({ "type": "NodePort", "ports": [tcp, udp], "sessionAffinity": "ClientIP" }));
        assert_eq!((service.app_protocol(53), service.node_port(53)), (Some("http"), Some(30053)));
        assert_eq!((service.service_type(), service.affinity_timeout_seconds), ("NodePort", Some(10_800)));
        let timeout = json!({ "clientIP": { "timeoutSeconds": 60 } });
        let short = cached(json!({ "sessionAffinity": "ClientIP", "sessionAffinityConfig": timeout }));
        assert_eq!(short.affinity_timeout_seconds, Some(60));
        let alias = cached(json!({ "type": "ExternalName", "externalName": "api.shop." }));
        assert_eq!((alias.external_name(), alias.affinity_timeout_seconds), (Some("api.shop"), None));
    }

    #[test]
    fn pure_client_has_an_identity_and_its_sidecars_actual_ports() {
        let config = json!({ "isClientOnly": true, "dnsPort": 20_700, "metrics": { "port": 9102, "path": "/" } });
        let rules = json!({ "sidecarPorts": [20_000, 9102], "excludeInboundPorts": [9090] });
        let env = [("LICTOR_POD", config), ("LICTOR_REDIRECT", rules)];
        let env = env.map(|(name, value)| json!({ "name": name, "value": value.to_string() }));
        let sidecar = json!({ "name": SIDECAR, "args": ["-service=job:9"], "env": env });
        let pod = json!({ "spec": { "containers": [], "initContainers": [sidecar] } });
        let pod = CachedPod::from(&serde_json::from_value::<Pod>(pod).unwrap());
        assert_eq!((pod.identity.as_deref(), pod.services.len()), (Some("job"), 0));
        assert_eq!(pod.sidecar_ports, [8500, 20_700, 15_001, 15_006, 20_001, 9102]);
        assert_eq!(pod.unredirected_ports, [20_000, 9102, 9090]);
    }
}
