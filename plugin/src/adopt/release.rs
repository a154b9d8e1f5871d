//! The objects of Consul's Helm release, found by the chart's labels.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::{Container, Pod, PodTemplateSpec, Secret, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::Flags;
use crate::cluster::{Cluster, list};
use crate::output::some_of;
use crate::{Error, Result};

const CHART: &str = "chart=consul-helm";
/// The name of the chart's container.
pub(super) const CONTAINER: &str = "consul";

pub(super) struct Release {
    pub name: String,
    pub namespace: String,
    pub servers: StatefulSet,
    pub node_agents: Option<DaemonSet>,
    /// A management token; `None` if the release has none.
    pub token: Option<String>,
    /// The CA of its HTTPS listeners, as PEM.
    pub ca: Option<String>,
}

/// The ConfigMap of an agent's configuration directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConfigDirectory {
    pub config_map: String,
    pub path: String,
}

impl Release {
    pub(super) async fn find(cluster: &Cluster, namespace: &str, flags: &Flags) -> Result<Self> {
        let chosen = flags.release.as_ref().map(|name| format!(",release={name}")).unwrap_or_default();
        let of_servers = ListParams::default().labels(&format!("{CHART},component=server{chosen}"));
        let sets = list(&Api::<StatefulSet>::namespaced(cluster.client.clone(), namespace), of_servers, "StatefulSets")
            .await?;

        let servers = match <[StatefulSet; 1]>::try_from(sets) {
            Ok([servers]) => servers,
            Err(sets) if sets.is_empty() => {
                return Err(Error::new(format!(
                    "the namespace {namespace} has no servers of Consul's Helm chart: create the datacenter in their \
                     namespace, because a Service selects only the pods of its own"
                )));
            }
            Err(sets) => {
                let names = some_of(sets.iter().filter_map(|set| set.labels().get("release")));
                return Err(Error::new(format!("several releases have servers: choose among {names} with --release")));
            }
        };

        let name = servers.labels().get("release").cloned().unwrap_or_default();
        let of_agents = ListParams::default().labels(&format!("{CHART},release={name}"));
        let sets =
            list(&Api::<DaemonSet>::namespaced(cluster.client.clone(), namespace), of_agents, "DaemonSets").await?;
        // Older charts label only the pods with their component.
        let is_client = |set: &DaemonSet| {
            let labels = set.spec.as_ref().map(|spec| template_labels(&spec.template)).unwrap_or_default();
            labels.get("component").is_some_and(|component| component == "client")
        };
        let node_agents = sets.into_iter().find(is_client);

        let mut release = Self { name, namespace: namespace.to_owned(), servers, node_agents, token: None, ca: None };
        release.ca = match ca_secret(&release.servers) {
            Some((name, key)) => release.secret(cluster, &name, &key).await?,
            None => None,
        };
        release.token = match &flags.consul_token_file {
            Some(path) => Some(std::fs::read_to_string(path).map_err(Error::during("read --consul-token-file"))?),
            None => release.secret(cluster, &format!("{}-bootstrap-acl-token", release.prefix()), "token").await?,
        };
        release.token = release.token.map(|token| token.trim().to_owned());
        Ok(release)
    }

    /// How the names of its objects begin.
    pub(super) fn prefix(&self) -> String {
        let servers = self.servers.name_any();
        servers.strip_suffix("-server").unwrap_or(&servers).to_owned()
    }

    /// Selects its objects.
    pub(super) fn selector(&self) -> String {
        format!("{CHART},release={}", self.name)
    }

    /// The pods of the servers and then of the node agents, except those that are being deleted.
    pub(super) async fn pods(&self, cluster: &Cluster) -> Result<Vec<Pod>> {
        let params = ListParams::default().labels(&format!("{},component in (server,client)", self.selector()));
        let mut pods =
            list(&Api::<Pod>::namespaced(cluster.client.clone(), &self.namespace), params, "Consul's pods").await?;

        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
        pods.sort_by_key(|pod| (!is_server(pod), pod.name_any()));
        Ok(pods)
    }

    /// The Services that lead to its servers or node agents, also those that are not the chart's.
    pub(super) async fn services(&self, cluster: &Cluster) -> Result<Vec<Service>> {
        let pods = self.pods(cluster).await?;
        let selects_consul = |service: &Service| pods.iter().any(|pod| selects(service, pod));

        let api = Api::<Service>::namespaced(cluster.client.clone(), &self.namespace);
        Ok(list(&api, ListParams::default(), "Services").await?.into_iter().filter(selects_consul).collect())
    }

    async fn secret(&self, cluster: &Cluster, name: &str, key: &str) -> Result<Option<String>> {
        let secret = Api::<Secret>::namespaced(cluster.client.clone(), &self.namespace).get_opt(name).await;
        let secret = secret.map_err(Error::during(format!("read Secret {name}")))?;

        Ok(secret.and_then(|secret| String::from_utf8(secret.data?.remove(key)?.0).ok()))
    }
}

pub(super) fn is_server(pod: &Pod) -> bool {
    pod.labels().get("component").is_some_and(|component| component == "server")
}

pub(super) fn container(pod: &Pod) -> Option<&Container> {
    pod.spec.as_ref()?.containers.iter().find(|container| container.name == CONTAINER)
}

/// Where the chart mounts its own configuration.
pub(super) fn config_directory(pod: &Pod) -> Option<ConfigDirectory> {
    let volume = pod.spec.as_ref()?.volumes.iter().flatten().find(|volume| volume.name == "config")?;
    let mount = container(pod)?.volume_mounts.iter().flatten().find(|mount| mount.name == volume.name)?;

    Some(ConfigDirectory { config_map: volume.config_map.as_ref()?.name.clone(), path: mount.mount_path.clone() })
}

/// Lictor's node agents serve no DNS, so a Service with any other port than HTTP must lead to its servers.
pub(super) fn leads_only_to_node_agents(service: &Service, pods: &[Pod]) -> bool {
    let selects_server = pods.iter().any(|pod| is_server(pod) && selects(service, pod));
    !selects_server && target_ports(service).all(|port| port == "8500" || port == "http")
}

/// By number or by name.
pub(super) fn target_ports(service: &Service) -> impl Iterator<Item = String> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());

    ports.map(|port| match port.target_port.clone().unwrap_or(IntOrString::Int(port.port)) {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name,
    })
}

fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()).filter(|labels| !labels.is_empty());
    selector.is_some_and(|labels| labels.iter().all(|(key, value)| pod.labels().get(key) == Some(value)))
}

/// The name and the key of the Secret with the CA's certificate, which may be the user's own.
fn ca_secret(servers: &StatefulSet) -> Option<(String, String)> {
    let volumes = servers.spec.as_ref()?.template.spec.as_ref()?.volumes.as_ref()?;
    let secret = volumes.iter().find(|volume| volume.name == "consul-ca-cert")?.secret.as_ref()?;
    let key = secret.items.iter().flatten().next().map_or("tls.crt", |item| &item.key);

    Some((secret.secret_name.clone()?, key.to_owned()))
}

fn template_labels(template: &PodTemplateSpec) -> BTreeMap<String, String> {
    template.metadata.as_ref().and_then(|metadata| metadata.labels.clone()).unwrap_or_default()
}
