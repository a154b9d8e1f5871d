//! The Kubernetes objects that run one gateway of any kind. Pure.
//!
//! Invariant: the pod template names no listener, so a change of the ports rewrites only the Service.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use lictor_crds::v1alpha1::{ConsulDatacenter, GatewayParametersSpec, ServiceType};
use lictor_pod::PodConfig;
use lictor_pod::gateway::{
    ACCEPT_SECONDS, GatewayKind, HEALTH_PORT, KEY_FILE, MESH_PORT, NAME_LABEL, OWNER_LABEL, READY_PATH, STARTED_PATH,
    TERMINATING_PORT,
};
use lictor_types::{duration, namespaced};
use serde_json::{Value, json};

use crate::k8s::container::{
    BINARY, IDENTITY_DIRECTORY, USER_ID, confined, document, identity_volume, key_exchange_variable, login_variables,
    port,
};
use crate::k8s::json::typed;
use crate::k8s::labels::{IDENTITY_VOLUME, INJECTED_BY};
use crate::k8s::names::{FIELD_MANAGER, INJECTED_LABEL, MANAGED_BY, Names, RPC_PORT};
use crate::k8s::{cluster, pod_template};

/// The pod annotation with the fingerprint of the key, so that a new key replaces the pods.
const KEY_ID: &str = "lictor.dev/key-id";
/// The annotation of a Deployment or DaemonSet with the last valid settings, for a new leader.
pub(super) const SETTINGS: &str = "lictor.dev/settings";
/// A Service needs a port, and a Gateway without valid listeners must retain its address. Nothing listens on this one.
const PLACEHOLDER_PORT: u16 = 9;
/// Startup timeout, after which the kubelet restarts the gateway.
const START_LIMIT_SECONDS: u32 = 120;
/// How long a new pod is ready before an old one stops. Load balancers need this time to notice it.
const MIN_READY_SECONDS: u32 = 5;
/// The default of `drainTimeout`.
const DRAIN_SECONDS: u64 = 60;
/// What a pod needs after its drain, to leave the catalog and exit.
const EXIT_SECONDS: u64 = 10;

/// One gateway.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub kind: GatewayKind,
    pub namespace: String,
    /// The name of the Deployment, the ServiceAccount and the PodDisruptionBudget.
    pub name: String,
    /// The name of the Service, if there is one.
    pub service_name: Option<String>,
    pub mesh_name: String,
    pub owner: OwnerReference,
    pub login: Arc<Login>,
    /// The Service's TCP ports.
    pub ports: Vec<u16>,
    pub external_ips: Vec<String>,
    pub load_balancer_ip: Option<String>,
    /// Of every object and pod. The operator's own labels win.
    pub labels: BTreeMap<String, String>,
    /// Of every object and pod.
    pub annotations: BTreeMap<String, String>,
    pub parameters: GatewayParametersSpec,
    /// The name of each Secret to mount, and its directory.
    pub secrets: Vec<(String, String)>,
    /// The fingerprint of the key in [`key_secret`]. Only a Gateway of Gateway API has one.
    pub key_id: Option<String>,
    /// The annotation [`SETTINGS`]. Only a Gateway of Gateway API has one.
    pub settings: Option<String>,
    /// Where peers reach a mesh gateway.
    pub wan_address: Option<(String, u16)>,
}

/// What a gateway's pod needs of its datacenter.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Login {
    datacenter: String,
    /// `NAMESPACE/NAME` of the ConsulDatacenter.
    resource: String,
    server_address: String,
    /// It names no service, so the ServiceAccount decides the identity under every naming.
    audience: String,
    server_ca: String,
    image: String,
    pull_policy: Option<&'static str>,
    post_quantum: Option<bool>,
}

/// A kind of object that a workload has, in the order in which to create them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Secret,
    ServiceAccount,
    Service,
    Deployment,
    DaemonSet,
    PodDisruptionBudget,
}

/// The name of the Secret with the key of the workload `name`.
pub(super) fn key_secret(name: &str) -> String {
    format!("{name}-gateway-key")
}

impl Login {
    /// `None` until the datacenter has a CA. `image` is the operator's.
    pub(crate) fn of(datacenter: &ConsulDatacenter, image: &str) -> Option<Self> {
        let names = Names::new(datacenter);
        Some(Self {
            datacenter: datacenter.spec.datacenter.clone(),
            resource: names.full_name(),
            server_address: format!("{}:{RPC_PORT}", names.server_host()),
            audience: names.audience(),
            server_ca: datacenter.status.as_ref()?.server_ca.clone()?,
            image: datacenter.spec.image.as_deref().unwrap_or(image).to_owned(),
            pull_policy: datacenter.spec.image_pull_policy.map(|policy| policy.as_str()),
            post_quantum: datacenter.spec.post_quantum,
        })
    }
}

impl Part {
    pub(super) const ALL: [Self; 6] = [
        Self::Secret,
        Self::ServiceAccount,
        Self::Service,
        Self::Deployment,
        Self::DaemonSet,
        Self::PodDisruptionBudget,
    ];

    /// The API version, the kind and its plural.
    pub(super) fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Secret => ("v1", "Secret", "secrets"),
            Self::ServiceAccount => ("v1", "ServiceAccount", "serviceaccounts"),
            Self::Service => ("v1", "Service", "services"),
            Self::Deployment => ("apps/v1", "Deployment", "deployments"),
            Self::DaemonSet => ("apps/v1", "DaemonSet", "daemonsets"),
            Self::PodDisruptionBudget => ("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"),
        }
    }
}

impl Workload {
    /// A gateway with the default parameters, and a Service of its own name.
    pub(crate) fn new(
        kind: GatewayKind,
        namespace: &str,
        name: &str,
        mesh_name: &str,
        owner: OwnerReference,
        login: Arc<Login>,
    ) -> Self {
        Self {
            kind,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            service_name: Some(name.to_owned()),
            mesh_name: mesh_name.to_owned(),
            owner,
            login,
            ports: Vec::new(),
            external_ips: Vec::new(),
            load_balancer_ip: None,
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
            parameters: GatewayParametersSpec::default(),
            secrets: Vec::new(),
            key_id: None,
            settings: None,
            wan_address: None,
        }
    }

    /// The name of the object of this kind, if the workload has one.
    pub(super) fn name_of(&self, part: Part) -> Option<String> {
        match part {
            Part::Secret => (self.kind == GatewayKind::Api).then(|| key_secret(&self.name)),
            Part::Service => self.service_name.clone(),
            Part::DaemonSet => self.parameters.daemon_set.then(|| self.name.clone()),
            Part::Deployment | Part::PodDisruptionBudget if self.parameters.daemon_set => None,
            Part::ServiceAccount | Part::Deployment => Some(self.name.clone()),
            // The budget of a single pod would either allow its eviction or block every drain.
            Part::PodDisruptionBudget => self.parameters.replicas.is_none_or(|it| it > 1).then(|| self.name.clone()),
        }
    }

    /// All objects but the key's Secret. The error says which parameter is wrong.
    pub(super) fn objects(&self) -> Result<Vec<(Part, String, Value)>, String> {
        let mut objects = Vec::new();
        for part in Part::ALL {
            let Some(name) = self.name_of(part).filter(|_| part != Part::Secret) else { continue };
            let mut object = self.metadata(part, &name);
            match part {
                Part::Secret => {}
                Part::ServiceAccount => object["automountServiceAccountToken"] = false.into(),
                Part::Service => object["spec"] = self.service(),
                // Its pods would advertise their own addresses, which may be a stranger's in the peer's cluster.
                Part::Deployment | Part::DaemonSet if self.kind == GatewayKind::Mesh && self.wan_address.is_none() => {
                    continue;
                }
                Part::Deployment | Part::DaemonSet => object["spec"] = self.pod_set()?,
                Part::PodDisruptionBudget => {
                    let selector = json!({ "matchLabels": self.selector() });
                    object["spec"] = json!({ "maxUnavailable": 1, "unhealthyPodEvictionPolicy": "AlwaysAllow", "selector": selector });
                }
            }
            objects.push((part, name, without_nulls(object)));
        }
        Ok(objects)
    }

    /// An object with only its type and metadata.
    pub(super) fn metadata(&self, part: Part, name: &str) -> Value {
        let ((api_version, kind, _), mut annotations) = (part.names(), self.annotations.clone());
        match part {
            Part::Service => annotations.extend(self.parameters.service.annotations.clone()),
            // Annotations make other controllers copy or rewrite a Secret.
            Part::Secret => annotations.clear(),
            Part::Deployment | Part::DaemonSet => {
                annotations.extend(self.settings.clone().map(|it| (SETTINGS.to_owned(), it)))
            }
            _ => {}
        }
        json!({
            "apiVersion": api_version,
            "kind": kind,
            "metadata": {
                "name": name,
                "namespace": self.namespace,
                "labels": self.common_labels(),
                "annotations": annotations,
                "ownerReferences": [self.owner],
            },
        })
    }

    fn selector(&self) -> Value {
        json!({ NAME_LABEL: self.name })
    }

    fn common_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        labels.insert(NAME_LABEL.to_owned(), self.name.clone());
        labels.insert(OWNER_LABEL.to_owned(), self.owner.uid.clone());
        labels.insert(MANAGED_BY.to_owned(), FIELD_MANAGER.to_owned());
        labels
    }

    fn service(&self) -> Value {
        let settings = &self.parameters.service;
        let is_balanced = settings.type_ == ServiceType::LoadBalancer;
        let is_external = settings.type_ != ServiceType::ClusterIp || !self.external_ips.is_empty();
        let ports = if self.ports.is_empty() { &[PLACEHOLDER_PORT][..] } else { &self.ports[..] };
        let port = |port: &u16| {
            let fixed = settings.node_ports.iter().find(|it| it.port == i64::from(*port));
            let node_port = fixed.filter(|_| settings.type_ != ServiceType::ClusterIp).map(|it| it.node_port);
            let name = format!("tcp-{port}");
            let target = if self.kind == GatewayKind::Mesh { MESH_PORT } else { *port };
            json!({ "name": name, "port": port, "targetPort": target, "nodePort": node_port, "protocol": "TCP" })
        };
        // For a NodePort Service the API server rejects them, which is better than an open port.
        let ranges = Some(&settings.load_balancer_source_ranges).filter(|it| is_external && !it.is_empty());
        json!({
            "type": settings.type_,
            "selector": self.selector(),
            "ports": ports.iter().map(port).collect::<Vec<_>>(),
            "externalIPs": Some(&self.external_ips).filter(|it| !it.is_empty()),
            "externalTrafficPolicy": settings.external_traffic_policy.as_ref().filter(|_| is_external),
            "loadBalancerClass": settings.load_balancer_class.as_ref().filter(|_| is_balanced),
            "loadBalancerSourceRanges": ranges,
            "ipFamilyPolicy": settings.ip_family_policy,
            "loadBalancerIP": self.load_balancer_ip.as_ref().filter(|_| is_balanced),
        })
    }

    /// The spec of the Deployment or DaemonSet.
    fn pod_set(&self) -> Result<Value, String> {
        let delay = seconds("drainDelay", self.parameters.drain_delay.as_deref())?.unwrap_or(ACCEPT_SECONDS);
        let drain = seconds("drainTimeout", self.parameters.drain_timeout.as_deref())?.unwrap_or(DRAIN_SECONDS);
        let mut template = without_nulls(self.pod(delay, drain));
        if let Some(patch) = &self.parameters.pod_template {
            if patch["spec"]["hostNetwork"] == true {
                fit_host_network(&mut template["spec"], &patch["spec"]);
            }
            let base = typed(&template).map_err(|error| error.to_string())?;
            template = json!(pod_template::merged(&base, patch).map_err(|cause| format!("podTemplate: {cause}"))?);
        }
        let mut ports = template["spec"]["containers"][0]["ports"].as_array().into_iter().flatten();
        // A second pod could not have the node's ports, so a rollout that waits for it may never end.
        let update = if template["spec"]["hostNetwork"] == true || ports.any(|it| it["hostPort"].is_number()) {
            json!({ "maxUnavailable": 1, "maxSurge": 0 })
        } else {
            json!({ "maxUnavailable": 0, "maxSurge": "25%" })
        };
        let strategy = if self.parameters.daemon_set { "updateStrategy" } else { "strategy" };
        Ok(json!({
            "replicas": self.parameters.replicas.filter(|_| !self.parameters.daemon_set),
            "selector": { "matchLabels": self.selector() },
            strategy: { "type": "RollingUpdate", "rollingUpdate": update },
            "minReadySeconds": MIN_READY_SECONDS,
            "revisionHistoryLimit": 2,
            "template": template,
        }))
    }

    fn pod(&self, delay: u64, drain: u64) -> Value {
        let (mut labels, mut annotations) = (self.common_labels(), self.annotations.clone());
        // With this label the pod is in the pod cache, so its node is deregistered promptly after a crash.
        labels.insert(INJECTED_LABEL.to_owned(), "false".to_owned());
        annotations.retain(|key, _| !key.ends_with("/connect-inject"));
        annotations.insert("lictor.dev/inject".to_owned(), "false".to_owned());
        annotations.insert("consul.hashicorp.com/connect-inject".to_owned(), "false".to_owned());
        annotations.insert(INJECTED_BY.to_owned(), self.login.resource.clone());
        annotations.extend(self.key_id.clone().map(|id| (KEY_ID.to_owned(), id)));
        let user = (!cluster::current().assigns_uids).then_some(USER_ID);
        let spread = |key: &str| {
            let selector = json!({ "matchLabels": self.selector() });
            json!({ "maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": selector })
        };
        let (mut volumes, mut mounts) = (vec![json!(identity_volume(&self.login.audience))], Vec::new());
        let mut mount =
            |name: &str, path: &str| mounts.push(json!({ "name": name, "mountPath": path, "readOnly": true }));
        mount(IDENTITY_VOLUME, IDENTITY_DIRECTORY);
        let key = self.name_of(Part::Secret).zip(KEY_FILE.rsplit_once('/').map(|(directory, _)| directory.to_owned()));
        for (at, (secret, directory)) in key.iter().chain(&self.secrets).enumerate() {
            let name = format!("lictor-secret-{at}");
            mount(&name, directory);
            volumes.push(json!({ "name": name, "secret": { "secretName": secret, "defaultMode": 0o444 } }));
        }
        json!({
            "metadata": { "labels": labels, "annotations": annotations },
            "spec": {
                "serviceAccountName": self.name,
                "automountServiceAccountToken": false,
                "enableServiceLinks": false,
                "terminationGracePeriodSeconds": delay + drain + EXIT_SECONDS,
                "nodeSelector": { "kubernetes.io/os": "linux" },
                "securityContext": {
                    "runAsNonRoot": true,
                    "runAsUser": user,
                    "runAsGroup": user,
                    "seccompProfile": { "type": "RuntimeDefault" },
                    "sysctls": [{ "name": "net.ipv4.ip_unprivileged_port_start", "value": "0" }],
                },
                "topologySpreadConstraints": [spread("kubernetes.io/hostname"), spread("topology.kubernetes.io/zone")],
                "containers": [self.container(&mounts, delay, drain)],
                "volumes": volumes,
            },
        })
    }

    fn container(&self, mounts: &[Value], delay: u64, drain: u64) -> Value {
        let Login { datacenter, server_address, server_ca, image, pull_policy, .. } = &*self.login;
        let mut args = self.kind.arguments(&self.mesh_name);
        args.push(format!("--datacenter={datacenter}"));
        args.push(format!("--server-address={server_address}"));
        args.push(format!("--login-token-file={IDENTITY_DIRECTORY}/token"));
        args.extend([format!("--accept-seconds={delay}"), format!("--drain-seconds={drain}")]);
        args.extend(self.parameters.workers.map(|count| format!("--worker-threads={count}")));
        let mut config = PodConfig::default();
        // The web UI groups namespaced services by this key.
        config
            .meta
            .extend(namespaced::split(&self.mesh_name).map(|it| ("lictor-namespace".to_owned(), it.0.to_owned())));
        config.wan_address.clone_from(&self.wan_address);
        let mut env = login_variables(server_ca);
        env.push(document(lictor_pod::CONFIG_VARIABLE, &config));
        env.extend(key_exchange_variable(self.login.post_quantum));
        let mut ports = vec![port("lictor-health", HEALTH_PORT.into())];
        ports.extend((self.kind == GatewayKind::Terminating).then(|| port("lictor-mesh-0", TERMINATING_PORT.into())));
        let probe = |path: &str, period: u32, failures: u32| {
            let get = json!({ "path": path, "port": HEALTH_PORT });
            json!({ "httpGet": get, "timeoutSeconds": 2, "periodSeconds": period, "failureThreshold": failures })
        };
        let defaults = || json!({ "requests": { "cpu": "20m", "memory": "32Mi" }, "limits": { "memory": "512Mi" } });
        json!({
            "name": "gateway",
            "image": image,
            "imagePullPolicy": pull_policy,
            "command": [BINARY],
            "args": args,
            "env": env,
            "ports": ports,
            "resources": self.parameters.resources.as_ref().map_or_else(defaults, |it| json!(it)),
            "startupProbe": probe(STARTED_PATH, 1, START_LIMIT_SECONDS),
            "readinessProbe": probe(READY_PATH, 2, 5),
            "securityContext": confined(),
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": mounts,
        })
    }
}

/// A duration, rounded up.
fn seconds(field: &str, value: Option<&str>) -> Result<Option<u64>, String> {
    let parsed = value.map(duration::parse).transpose().map_err(|cause| format!("{field}: {cause}"))?;
    Ok(parsed.map(|it| it.as_secs() + u64::from(it.subsec_nanos() > 0)))
}

/// In the host's network a pod may set no sysctl of the network. Ports below 1024 then need a capability, which
/// Kubernetes grants only to root. That applies unless `patch` chooses the user.
fn fit_host_network(pod: &mut Value, patch: &Value) {
    pod["dnsPolicy"] = "ClusterFirstWithHostNet".into();
    pod["securityContext"]["sysctls"] = Value::Null;
    if ["runAsUser", "runAsNonRoot"].iter().all(|field| patch["securityContext"][field].is_null()) {
        pod["securityContext"]["runAsNonRoot"] = false.into();
        pod["securityContext"]["runAsUser"] = 0.into();
        pod["containers"][0]["securityContext"]["capabilities"]["add"] = json!(["NET_BIND_SERVICE"]);
    }
}

/// A server-side apply would own a field that is null.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            fields.into_iter().filter(|(_, it)| !it.is_null()).map(|(key, it)| (key, without_nulls(it))).collect()
        }
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        other => other,
    }
}
