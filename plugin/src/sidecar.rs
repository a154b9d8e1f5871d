//! What a pod's manifest and status say about its sidecar.

mod trim;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::shared::{HEALTH_PORT, HTTP_PORT, INJECTED_LABEL, Names, SIDECAR, datacenter_of};
use lictor_pod::PodConfig;
use lictor_pod::gateway::OWNER_LABEL;
use lictor_redirect::RedirectConfig;

use crate::cluster::{Cluster, list, list_with};
use crate::datacenter::Datacenter;
use crate::servers::Servers;
use crate::tunnel::{Pods, Remote};
use crate::{Error, Result};

/// Field selector of the pods that have not terminated.
pub(crate) const UNFINISHED: &str = "status.phase!=Succeeded,status.phase!=Failed";

/// The sidecar's variable with the server CAs that it trusts.
const CA_VARIABLE: &str = "LICTOR_CA_PEM";

/// An injected pod, or the pod of a gateway. Displays as `namespace/name`.
#[derive(Clone, Debug)]
pub(crate) struct Sidecar {
    pub pod: Pod,
    pub datacenter: Names,
    pub container: Container,
}

/// A local port that leads to a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Upstream {
    pub name: String,
    pub address: IpAddr,
    pub port: u16,
    pub datacenter: Option<String>,
    /// Whether `name` is that of a prepared query.
    pub is_query: bool,
}

impl Sidecar {
    pub(crate) fn of(pod: Pod) -> Option<Self> {
        let (namespace, name) = datacenter_of(&pod)?;
        let container = pod.spec.as_ref()?.init_containers.iter().flatten().find(|it| it.name == SIDECAR)?.clone();
        Some(Self { pod, datacenter: Names { namespace, name }, container })
    }

    /// The datacenter's unfinished pods in all namespaces, [trimmed](Self::trimmed).
    pub(crate) async fn all(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Self>> {
        Self::all_with(cluster, datacenter, Self::trimmed).await
    }

    /// What `reduce` returns for each of those pods.
    pub(crate) async fn all_with<T>(
        cluster: &Cluster,
        datacenter: &Datacenter,
        reduce: fn(Self) -> T,
    ) -> Result<Vec<T>> {
        let params = ListParams::default().labels(&format!("{INJECTED_LABEL}=true")).fields(UNFINISHED);
        let own = |pod| Self::of(pod).filter(|sidecar| sidecar.datacenter == datacenter.names).map(reduce);

        list_with(&Api::<Pod>::all(cluster.client.clone()), params, "the injected pods", own).await
    }

    /// A started sidecar of the namespace, preferably one that is ready and stays.
    pub(crate) async fn any(cluster: &Cluster, is_chosen: impl Fn(&Self) -> bool) -> Result<Self> {
        let api = Api::<Pod>::namespaced(cluster.client.clone(), cluster.namespace());
        let params = ListParams::default().labels(&format!("{INJECTED_LABEL}=true")).fields(UNFINISHED);
        let sidecars = list(&api, params, "the injected pods").await?.into_iter().filter_map(Self::of);
        let started = sidecars.filter(|sidecar| sidecar.has_started() && is_chosen(sidecar));
        let best = started.min_by_key(|sidecar| (sidecar.is_terminating(), !sidecar.is_ready()));
        best.ok_or_else(|| Error::new(format!("no sidecar runs in {}: start a pod with one", cluster.namespace())))
    }

    /// The port of its HTTP API.
    pub(crate) fn http_port(&self) -> u16 {
        self.config().http_port.unwrap_or(HTTP_PORT as u16)
    }

    /// The namespace's unfinished pods of the gateway whose owner has this UID, or of all gateways.
    pub(crate) async fn gateways(cluster: &Cluster, owner: Option<&str>) -> Result<Vec<Self>> {
        let selector = owner.map_or(OWNER_LABEL.to_owned(), |uid| format!("{OWNER_LABEL}={uid}"));
        let api = Api::<Pod>::namespaced(cluster.client.clone(), cluster.namespace());
        let pods =
            list(&api, ListParams::default().labels(&selector).fields(UNFINISHED), "the pods of gateways").await?;
        let gateway = |pod: Pod| {
            let (namespace, name) = datacenter_of(&pod)?;
            let container = pod.spec.as_ref()?.containers.iter().find(|it| runs_gateway(it))?.clone();
            Some(Self { pod, datacenter: Names { namespace, name }, container })
        };
        Ok(pods.into_iter().filter_map(gateway).collect())
    }

    pub(crate) fn is_gateway(&self) -> bool {
        runs_gateway(&self.container)
    }

    pub(crate) fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(crate) fn image(&self) -> &str {
        self.container.image.as_deref().unwrap_or_default()
    }

    /// The first service, under whose identity the pod calls others.
    pub(crate) fn service(&self) -> &str {
        self.flags("service=").next().and_then(|flag| flag.split(':').next()).unwrap_or_default()
    }

    /// The mesh name and main port of each service. A pod without a port has a placeholder.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&str, u16)> {
        self.flags("service=").filter_map(|flag| {
            let mut parts = flag.split(':');
            Some((parts.next()?, parts.next()?.parse().ok()?))
        })
    }

    pub(crate) fn config(&self) -> PodConfig {
        // A pod of release 0.1.0 has no such variable.
        self.variable(lictor_pod::CONFIG_VARIABLE).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    pub(crate) fn upstreams(&self) -> Vec<Upstream> {
        let config = self.config();
        let upstream = |flag: &str| {
            let mut parts = flag.split(':');
            let (name, port) = (parts.next()?.to_owned(), parts.next()?.parse().ok()?);
            let address = config.upstream_addresses.get(&port).copied().unwrap_or(IpAddr::from([127, 0, 0, 1]));
            let (datacenter, is_query) = (parts.next().map(str::to_owned), config.prepared_queries.contains(&port));
            Some(Upstream { name, address, port, datacenter, is_query })
        };
        self.flags("upstream=").filter_map(upstream).collect()
    }

    /// The rules of a transparent pod.
    pub(crate) fn redirect(&self) -> Option<RedirectConfig> {
        serde_json::from_str(self.variable(lictor_redirect::CONFIG_VARIABLE)?).ok()
    }

    /// Whether inbound connections to `port` are redirected to the sidecar.
    pub(crate) fn intercepts(&self, port: u16) -> bool {
        self.redirect().is_some_and(|it| !it.sidecar_ports.contains(&port) && !it.exclude_inbound_ports.contains(&port))
    }

    /// The user that the sidecar runs as.
    pub(crate) fn uid(&self) -> Option<u32> {
        let declared = || self.container.security_context.as_ref()?.run_as_user?.try_into().ok();
        self.redirect().map(|rules| rules.proxy_uid).or_else(declared)
    }

    /// Whether the sidecar has every certificate of this PEM bundle.
    pub(crate) fn trusts(&self, bundle: &str) -> bool {
        let own = self.variable(CA_VARIABLE).unwrap_or_default();
        bundle.split_inclusive("-----END CERTIFICATE-----").all(|certificate| own.contains(certificate.trim()))
    }

    /// Whether the sidecar has logged in and registered.
    pub(crate) fn has_started(&self) -> bool {
        self.state().is_some_and(|state| state.started == Some(true))
    }

    /// Whether it also holds valid leaf certificates and is not draining.
    pub(crate) fn is_ready(&self) -> bool {
        self.state().is_some_and(|state| state.ready)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    pub(crate) async fn connect_to_health_port(&self, cluster: &Cluster) -> Result<Servers> {
        let pods = Pods::Named(self.pod.name_any());
        Servers::connect_to(cluster, Remote { namespace: self.namespace().to_owned(), pods, port: HEALTH_PORT }, None)
            .await
    }

    pub(crate) fn logs_command(&self) -> String {
        format!("kubectl -n {} logs {} -c {}", self.namespace(), self.pod.name_any(), self.container.name)
    }

    pub(crate) fn state(&self) -> Option<&ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let mut states = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
        states.find(|state| state.name == self.container.name)
    }

    fn flags(&self, prefix: &'static str) -> impl Iterator<Item = &str> {
        self.container.args.iter().flatten().filter_map(move |flag| flag.trim_start_matches('-').strip_prefix(prefix))
    }

    fn variable(&self, name: &str) -> Option<&str> {
        self.container.env.iter().flatten().find(|variable| variable.name == name)?.value.as_deref()
    }
}

impl fmt::Display for Sidecar {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace(), self.pod.name_any())
    }
}

fn runs_gateway(container: &Container) -> bool {
    container.args.iter().flatten().next().is_some_and(|command| command == "gateway")
}

/// The controller that `kubectl rollout restart` takes, such as `deployment/web`.
pub(crate) fn workload(pod: &impl ResourceExt) -> Option<String> {
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true))?;
    match owner.kind.as_str() {
        "ReplicaSet" => {
            let name = owner.name.strip_suffix(pod.labels().get("pod-template-hash")?)?.strip_suffix('-')?;
            Some(format!("deployment/{name}"))
        }
        "StatefulSet" | "DaemonSet" => Some(format!("{}/{}", owner.kind.to_lowercase(), owner.name)),
        _ => None,
    }
}

/// The commands that replace these pods, one per line. A pod that no rollout replaces gets a comment.
pub(crate) fn restart_commands<'a, P: ResourceExt + 'a>(pods: impl IntoIterator<Item = &'a P>) -> String {
    let command = |pod: &P| {
        let namespace = pod.namespace().unwrap_or_default();
        match workload(pod) {
            Some(workload) => format!("kubectl -n {namespace} rollout restart {workload}"),
            None => format!("# recreate the pod {namespace}/{}", pod.name_any()),
        }
    };
    Vec::from_iter(pods.into_iter().map(command).collect::<BTreeSet<_>>()).join("\n")
}
