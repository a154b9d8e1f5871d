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

/// The name of the chart's container.
pub(super) const CONTAINER: &str = "consul";

pub(super) struct Release {
    pub name: String,
    pub namespace: String,
    pub servers: StatefulSet,
    pub node_agents: Option<DaemonSet>,
    /// A management token; `None` if the release has none.
    pub token: Option<String>,
    /// The label `chart`: `consul-helm`, or `ALIAS-helm` in an umbrella chart.
    chart: String,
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
        let of_helm = ListParams::default().labels(&format!("chart,release{chosen}"));
        let mut sets =
            list(&Api::<StatefulSet>::namespaced(cluster.client.clone(), namespace), of_helm, "StatefulSets").await?;
        sets.retain(|set| set.spec.as_ref().is_some_and(|spec| has_component(&spec.template, "server")));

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
        let chart = servers.labels().get("chart").cloned().unwrap_or_default();
        let of_agents = ListParams::default().labels(&format!("chart={chart},release={name}"));
        let sets =
            list(&Api::<DaemonSet>::namespaced(cluster.client.clone(), namespace), of_agents, "DaemonSets").await?;
        let node_agents =
            sets.into_iter().find(|set| set.spec.as_ref().is_some_and(|spec| has_component(&spec.template, "client")));

        let mut release = Self { name, namespace: namespace.to_owned(), servers, node_agents, token: None, chart };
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
        format!("chart={},release={}", self.chart, self.name)
    }

    /// Whether an object with these labels is the release's.
    pub(super) fn has(&self, labels: &BTreeMap<String, String>) -> bool {
        labels.get("chart") == Some(&self.chart) && labels.get("release") == Some(&self.name)
    }

    pub(super) fn replicas(&self) -> usize {
        self.servers.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1) as usize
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

    /// A file in a volume of the servers or the node agents, whose Secret may be the user's own.
    pub(super) async fn mounted_secret(&self, cluster: &Cluster, volume: &str, file: &str) -> Result<Option<String>> {
        let of_agents = self.node_agents.iter().filter_map(|set| Some(&set.spec.as_ref()?.template));
        let mut templates = self.servers.spec.iter().map(|spec| &spec.template).chain(of_agents);

        match templates.find_map(|template| secret_in(template, volume, file)) {
            Some((name, key)) => self.secret(cluster, name, key).await,
            None => Ok(None),
        }
    }

    /// The keys that may be its CA's. Only node agents mount that, but it may also be beside the certificate, or generated.
    pub(super) async fn possible_ca_keys(&self, cluster: &Cluster) -> Result<Vec<String>> {
        let mut keys = Vec::new();

        for volume in ["consul-ca-key", "consul-ca-cert"] {
            keys.extend(self.mounted_secret(cluster, volume, "tls.key").await?);
        }
        keys.extend(self.secret(cluster, &format!("{}-ca-key", self.prefix()), "tls.key").await?);
        Ok(keys)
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

/// Whether `service` leads to the API of node agents, whose restrictions and default token the servers lack.
pub(super) fn leads_only_to_node_agents(service: &Service, pods: &[Pod]) -> bool {
    let selects_server = pods.iter().any(|pod| is_server(pod) && selects(service, pod));
    !selects_server && target_ports(service).any(|port| ["8500", "http", "8501", "https"].contains(&port.as_str()))
}

/// By number or by name.
pub(super) fn target_ports(service: &Service) -> impl Iterator<Item = String> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());

    ports.map(|port| match port.target_port.clone().unwrap_or(IntOrString::Int(port.port)) {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name,
    })
}

pub(super) fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref()).filter(|labels| !labels.is_empty());
    selector.is_some_and(|labels| labels.iter().all(|(key, value)| pod.labels().get(key) == Some(value)))
}

/// The name and the key of the Secret behind a file of a volume.
fn secret_in<'a>(template: &'a PodTemplateSpec, volume: &str, file: &'a str) -> Option<(&'a str, &'a str)> {
    let volumes = template.spec.as_ref()?.volumes.as_ref()?;
    let secret = volumes.iter().find(|listed| listed.name == volume)?.secret.as_ref()?;
    let key = secret.items.iter().flatten().find(|item| item.path == file).map_or(file, |item| &item.key);

    Some((secret.secret_name.as_ref()?, key))
}

/// Older charts label only the pods with their component.
pub(super) fn component(template: &PodTemplateSpec) -> Option<&str> {
    template.metadata.as_ref()?.labels.as_ref()?.get("component").map(String::as_str)
}

/// Other charts have a component `server` too, but only Consul's agents have this label.
fn has_component(template: &PodTemplateSpec, name: &str) -> bool {
    let labels = template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
    component(template) == Some(name) && labels.is_some_and(|labels| labels.contains_key("hasDNS"))
}
