//! The servers' StatefulSet.
//!
//! Pods start in parallel, because servers need each other to become ready. The update strategy is `OnDelete`: the
//! operator decides when to replace each pod (see `rolling_update`).

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetOrdinals, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
    StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{
    ConfigMapVolumeSource, Container, ContainerPort, HTTPGetAction, KeyToPath, Lifecycle, LifecycleHandler,
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PodSecurityContext, PodSpec, PodTemplateSpec, Probe,
    ResourceRequirements, SeccompProfile, SecretVolumeSource, SleepAction, TCPSocketAction, TopologySpreadConstraint,
    Volume, VolumeMount, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;
use lictor_crds::v1alpha1::{ConsulDatacenter, DeletionPolicy, ImagePullPolicy};

use super::config::{
    AGENT_CONFIG_DIRECTORY, CONFIG_DIRECTORY, DATA_DIRECTORY, DNS_CONFIG_DIRECTORY, LOGIN_DIRECTORY, SEAL_DIRECTORY,
    SECRET_CONFIG_DIRECTORY, TLS_DIRECTORY, USER_CONFIG_DIRECTORY, WAN_CONFIG_DIRECTORY,
};
use super::extra_config::Agents;
use super::{Bootstrap, NO_INJECTION, Pods, agent_token_secret, needs_agent_token};
use crate::controllers::datacenter::fetch::Observed;
use crate::controllers::datacenter::validate::ValidationError;
use crate::k8s::cluster;
use crate::k8s::container::{BINARY, USER_ID, confined, field, key_exchange_variable, port};
use crate::k8s::names::{DNS_PORT, HTTP_PORT, HTTPS_PORT, Names, RPC_PORT, SERVERS_MAX, owned_metadata};
use crate::k8s::pod_template::{UnknownFields, merged_with_unknown};
use crate::settings::OperatorSettings;

/// File mode of mounted Secrets: readable only by the owner and the servers' group.
const SECRET_MODE: i32 = 0o440;
/// Time for a server to hand over leadership and close its log.
const GRACE_SECONDS: i64 = 30;
/// How long a terminating server keeps serving, until every node has removed it from the Services.
const DRAIN_SECONDS: i64 = 5;
/// Annotation with the digest of the servers' configuration.
const CONFIG_DIGEST: &str = "lictor.dev/config-digest";
/// Annotation of the StatefulSet: whether the servers' configuration lets them bootstrap.
pub(in crate::controllers::datacenter) const MAY_BOOTSTRAP: &str = "lictor.dev/may-bootstrap";
/// Annotation of the pod template: how often the servers were restarted to bootstrap.
const BOOTSTRAPS: &str = "lictor.dev/bootstraps";
/// Requests for the resources that the spec does not mention. A BestEffort leader on a busy node misses heartbeats.
const DEFAULT_REQUESTS: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "128Mi")];

/// Builds the servers' StatefulSet. `existing` supplies the immutable claim size.
pub(super) fn stateful_set(
    datacenter: &ConsulDatacenter,
    template: PodTemplateSpec,
    pods: Pods,
    existing: Option<&StatefulSet>,
) -> StatefulSet {
    let names = Names::new(datacenter);
    let when_deleted = match datacenter.spec.deletion_policy {
        DeletionPolicy::Retain => "Retain",
        DeletionPolicy::Delete => "Delete",
    };
    let (replicas, ordinals) = match pods {
        Pods::First(count) => (count, None),
        Pods::Only(ordinal) => (1, Some(StatefulSetOrdinals { start: Some(ordinal) })),
    };
    StatefulSet {
        metadata: owned_metadata(datacenter, names.server()),
        spec: Some(StatefulSetSpec {
            service_name: Some(names.server()),
            replicas: Some(replicas),
            ordinals,
            pod_management_policy: Some("Parallel".to_owned()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                ..StatefulSetUpdateStrategy::default()
            }),
            selector: LabelSelector { match_labels: Some(names.selector()), ..LabelSelector::default() },
            template,
            volume_claim_templates: Some(vec![claim(datacenter, &names, existing)]),
            persistent_volume_claim_retention_policy: Some(StatefulSetPersistentVolumeClaimRetentionPolicy {
                when_deleted: Some(when_deleted.to_owned()),
                when_scaled: Some("Retain".to_owned()),
            }),
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

/// Changes the pod template when servers that may not bootstrap are allowed to, or must expect another number of
/// servers, because they read both at startup.
/// Forbidding it again restarts nothing: a server with a log never bootstraps, and one that loses it restarts anyway.
pub(super) fn restart_to_bootstrap(set: &mut StatefulSet, observed: &Observed, bootstrap: Bootstrap<'_>) {
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or_default();
    let expects_others = !bootstrap.has_data && ![0, replicas].contains(&observed.replicas());
    let is_outdated = allows_bootstrap(observed) == Some(false) || expects_others;
    let must_restart = is_outdated && bootstrap.is_allowed && !bootstrap.has_leader;
    let count = bootstraps(observed).saturating_add(must_restart.into());
    set.annotations_mut().insert(MAY_BOOTSTRAP.to_owned(), bootstrap.is_allowed.to_string());
    if let Some(pod) = set.spec.as_mut().and_then(|spec| spec.template.metadata.as_mut()).filter(|_| count > 0) {
        pod.annotations.get_or_insert_default().insert(BOOTSTRAPS.to_owned(), count.to_string());
    }
}

/// Whether the existing servers may bootstrap, if their StatefulSet says.
pub(in crate::controllers::datacenter) fn allows_bootstrap(observed: &Observed) -> Option<bool> {
    observed.stateful_set.as_ref()?.annotations().get(MAY_BOOTSTRAP)?.parse().ok()
}

/// How often the existing servers were restarted to bootstrap.
pub(in crate::controllers::datacenter) fn bootstraps(observed: &Observed) -> u32 {
    template_annotation(observed, BOOTSTRAPS).and_then(|count| count.parse().ok()).unwrap_or_default()
}

/// The digest of the configuration in the existing StatefulSet.
pub(in crate::controllers::datacenter) fn config_digest(observed: &Observed) -> Option<&str> {
    template_annotation(observed, CONFIG_DIGEST)
}

fn template_annotation<'a>(observed: &'a Observed, key: &str) -> Option<&'a str> {
    let metadata = observed.stateful_set.as_ref()?.spec.as_ref()?.template.metadata.as_ref()?;
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Builds the servers' pod template, with the spec's patch.
pub(super) fn template(
    datacenter: &ConsulDatacenter,
    settings: &OperatorSettings,
    config_digest: String,
) -> Result<(PodTemplateSpec, Option<UnknownFields>), ValidationError> {
    let names = Names::new(datacenter);
    let annotations = [(CONFIG_DIGEST, config_digest.as_str()), NO_INJECTION];
    let annotations = Some(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    let template = PodTemplateSpec {
        metadata: Some(ObjectMeta { labels: Some(names.labels()), annotations, ..ObjectMeta::default() }),
        spec: Some(pod(datacenter, settings, &names)),
    };
    match &datacenter.spec.servers.pod_template {
        Some(patch) => merged_with_unknown(&template, patch).map_err(ValidationError::InvalidPodTemplate),
        None => Ok((template, None)),
    }
}

/// Claim templates are immutable, so an existing template keeps its size and the claims are expanded directly.
fn claim(datacenter: &ConsulDatacenter, names: &Names, existing: Option<&StatefulSet>) -> PersistentVolumeClaim {
    let storage = &datacenter.spec.servers.storage;
    let fixed = || -> Option<Quantity> {
        let template = existing?.spec.as_ref()?.volume_claim_templates.as_ref()?.first()?;
        template.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage").cloned()
    };
    let size = fixed().unwrap_or_else(|| storage.size.clone());
    PersistentVolumeClaim {
        metadata: ObjectMeta { name: Some("data".to_owned()), labels: Some(names.selector()), ..ObjectMeta::default() },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            storage_class_name: storage.storage_class_name.clone(),
            resources: Some(VolumeResourceRequirements {
                requests: Some(BTreeMap::from([("storage".to_owned(), size)])),
                ..VolumeResourceRequirements::default()
            }),
            ..PersistentVolumeClaimSpec::default()
        }),
        ..PersistentVolumeClaim::default()
    }
}

fn pod(datacenter: &ConsulDatacenter, settings: &OperatorSettings, names: &Names) -> PodSpec {
    let user = (!cluster::current().assigns_uids).then_some(USER_ID);
    PodSpec {
        node_selector: Some(BTreeMap::from([("kubernetes.io/os".to_owned(), "linux".to_owned())])),
        service_account_name: Some(names.server()),
        termination_grace_period_seconds: Some(GRACE_SECONDS),
        security_context: Some(PodSecurityContext {
            run_as_non_root: Some(true),
            run_as_user: user,
            run_as_group: user,
            fs_group: user,
            fs_group_change_policy: Some("OnRootMismatch".to_owned()),
            seccomp_profile: Some(SeccompProfile { type_: "RuntimeDefault".to_owned(), ..SeccompProfile::default() }),
            ..PodSecurityContext::default()
        }),
        topology_spread_constraints: Some(vec![
            spread(names, "kubernetes.io/hostname"),
            spread(names, "topology.kubernetes.io/zone"),
        ]),
        containers: vec![container(datacenter, settings, names)],
        volumes: Some(volumes(datacenter, names)),
        ..PodSpec::default()
    }
}

/// Spreads servers on a best-effort basis, so that a single-node cluster still works.
fn spread(names: &Names, topology_key: &str) -> TopologySpreadConstraint {
    TopologySpreadConstraint {
        max_skew: 1,
        topology_key: topology_key.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        label_selector: Some(LabelSelector { match_labels: Some(names.selector()), ..LabelSelector::default() }),
        ..TopologySpreadConstraint::default()
    }
}

fn container(datacenter: &ConsulDatacenter, settings: &OperatorSettings, names: &Names) -> Container {
    let drain = LifecycleHandler { sleep: Some(SleepAction { seconds: DRAIN_SECONDS }), ..LifecycleHandler::default() };
    let mut env = vec![
        field("POD_NAME", "metadata.name"),
        field("POD_NAMESPACE", "metadata.namespace"),
        field("POD_IP", "status.podIP"),
    ];
    env.extend(key_exchange_variable(datacenter.spec.post_quantum));

    let mut container = Container {
        name: "server".to_owned(),
        image: Some(datacenter.spec.image.clone().unwrap_or_else(|| settings.image.clone())),
        image_pull_policy: datacenter.spec.image_pull_policy.map(ImagePullPolicy::as_str).map(str::to_owned),
        command: Some(vec![BINARY.to_owned()]),
        args: Some(vec![
            "agent".to_owned(),
            format!("-config-dir={CONFIG_DIRECTORY}"),
            format!("-config-dir={SECRET_CONFIG_DIRECTORY}"),
            format!("-data-dir={DATA_DIRECTORY}"),
            "-node=$(POD_NAME)".to_owned(),
            "-advertise=$(POD_IP)".to_owned(),
            format!("-advertise-server-address=$(POD_NAME).{}:{RPC_PORT}", names.server_host()),
        ]),
        env: Some(env),
        ports: Some(vec![port("server", RPC_PORT), port("https", HTTPS_PORT)]),
        startup_probe: Some(Probe { period_seconds: Some(2), failure_threshold: Some(60), ..listening() }),
        liveness_probe: Some(Probe { period_seconds: Some(10), failure_threshold: Some(6), ..listening() }),
        readiness_probe: Some(Probe {
            http_get: Some(HTTPGetAction {
                path: Some("/v1/agent/ready".to_owned()),
                port: IntOrString::Int(HTTPS_PORT),
                scheme: Some("HTTPS".to_owned()),
                ..HTTPGetAction::default()
            }),
            period_seconds: Some(2),
            timeout_seconds: Some(2),
            failure_threshold: Some(3),
            ..Probe::default()
        }),
        lifecycle: Some(Lifecycle { pre_stop: Some(drain), ..Lifecycle::default() }),
        resources: Some(resources(datacenter)),
        security_context: Some(confined()),
        volume_mounts: Some(vec![
            mount("data", DATA_DIRECTORY, false),
            mount("config", CONFIG_DIRECTORY, true),
            mount("secret-config", SECRET_CONFIG_DIRECTORY, true),
            mount("login", LOGIN_DIRECTORY, true),
            mount("tls", TLS_DIRECTORY, true),
            mount("seal", SEAL_DIRECTORY, true),
        ]),
        ..Container::default()
    };
    container.ports.get_or_insert_default().extend(datacenter.spec.expose.http.then(|| port("http", HTTP_PORT)));
    if datacenter.spec.dns.enabled {
        container.args.get_or_insert_default().push(format!("-config-dir={DNS_CONFIG_DIRECTORY}"));
        container.volume_mounts.get_or_insert_default().push(mount("dns-config", DNS_CONFIG_DIRECTORY, true));
        let udp = ContainerPort { protocol: Some("UDP".to_owned()), ..port("dns-udp", DNS_PORT) };
        container.ports.get_or_insert_default().extend([port("dns-tcp", DNS_PORT), udp]);
    }
    if needs_agent_token(datacenter) {
        container.args.get_or_insert_default().push(format!("-config-dir={AGENT_CONFIG_DIRECTORY}"));
        container.volume_mounts.get_or_insert_default().push(mount("agent-config", AGENT_CONFIG_DIRECTORY, true));
    }
    if super::wan::has_config(datacenter) {
        container.args.get_or_insert_default().push(format!("-config-file={WAN_CONFIG_DIRECTORY}/$(POD_NAME).json"));
        container.volume_mounts.get_or_insert_default().push(mount("wan-config", WAN_CONFIG_DIRECTORY, true));
    }
    // It comes last, because it may replace the operator's token for DNS.
    if datacenter.spec.config_secret_name.is_some() {
        container.args.get_or_insert_default().push(format!("-config-dir={USER_CONFIG_DIRECTORY}"));
        container.volume_mounts.get_or_insert_default().push(mount("user-config", USER_CONFIG_DIRECTORY, true));
    }
    container
}

fn resources(datacenter: &ConsulDatacenter) -> ResourceRequirements {
    let resources = &datacenter.spec.servers.resources;
    let mut requests = resources.requests.clone();
    // Kubernetes defaults a request to its limit.
    for (name, amount) in DEFAULT_REQUESTS.into_iter().filter(|(name, _)| !resources.limits.contains_key(*name)) {
        requests.entry(name.to_owned()).or_insert_with(|| Quantity(amount.to_owned()));
    }
    let some = |map: BTreeMap<String, Quantity>| (!map.is_empty()).then_some(map);
    ResourceRequirements {
        requests: some(requests),
        limits: some(resources.limits.clone()),
        ..ResourceRequirements::default()
    }
}

fn listening() -> Probe {
    let tcp_socket = Some(TCPSocketAction { port: IntOrString::Int(HTTPS_PORT), ..TCPSocketAction::default() });
    Probe { tcp_socket, timeout_seconds: Some(2), ..Probe::default() }
}

fn volumes(datacenter: &ConsulDatacenter, names: &Names) -> Vec<Volume> {
    let config = |name: &str, config_map: String| Volume {
        name: name.to_owned(),
        config_map: Some(ConfigMapVolumeSource { name: config_map, ..ConfigMapVolumeSource::default() }),
        ..Volume::default()
    };
    let secret = |name: &str, secret: String, files: &[&str]| Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret),
            default_mode: Some(SECRET_MODE),
            items: Some(
                files
                    .iter()
                    .map(|file| KeyToPath { key: (*file).to_owned(), path: (*file).to_owned(), mode: None })
                    .collect(),
            ),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    };
    let mut volumes = vec![
        config("config", names.server_config()),
        config("login", names.login()),
        // Mount only `acl.json`: the configuration directory must not contain the bare token file.
        secret("secret-config", names.bootstrap_token(), &["acl.json"]),
        secret("tls", names.server_tls(), &["ca.crt", "tls.crt", "tls.key"]),
        secret("seal", names.seal_key(), &["seal.key"]),
    ];
    volumes.extend(datacenter.spec.dns.enabled.then(|| secret("dns-config", names.dns_token(), &["dns.json"])));
    if needs_agent_token(datacenter) {
        volumes.push(secret("agent-config", agent_token_secret(names), &["agent.json"]));
    }
    if super::wan::has_config(datacenter) {
        // Not the state itself, which holds CA keys.
        let files: Vec<_> = (0..SERVERS_MAX).map(|ordinal| names.wan_config(ordinal)).collect();
        volumes.push(secret("wan-config", names.wan_state(), &files.iter().map(String::as_str).collect::<Vec<_>>()));
    }
    if let Some(name) = &datacenter.spec.config_secret_name {
        volumes.push(secret("user-config", name.clone(), &[Agents::Servers.secret_key()]));
    }
    volumes
}

fn mount(name: &str, path: &str, read_only: bool) -> VolumeMount {
    VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    }
}
