//! `doctor --pre`: checks a cluster before the install. It needs neither Lictor's CRDs nor its operator.

mod platform;

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::version::Info;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_crds::policy::{CONSUL_GROUP, Kind, REVISION_ANNOTATION};

use super::{cilium, installation, outcome};
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::output::{counted, some_of};
use crate::{Error, Result, pods};

/// The chart's `kubeVersion`.
const MINOR_MIN: u32 = 31;
/// Selects the Deployment of consul-k8s that runs its webhooks and controllers.
const CONSUL_K8S_LABEL: &str = "component=connect-injector";
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

pub(super) async fn check(cluster: &Cluster, server: &Info) -> Vec<Check> {
    let listed = list(&Api::<Node>::all(cluster.client.clone()), ListParams::default(), "nodes").await;
    let platform = platform::check(cluster, &server.git_version, listed.as_deref().unwrap_or_default()).await;
    let results = [
        ("kubernetes", Ok(vec![version(server)])),
        ("nodes", listed.map(|listed| vec![nodes(&listed)])),
        ("storage", storage(cluster).await),
        ("platform", platform),
        ("cilium", cilium::check_before_install(cluster).await),
        ("consul-k8s", consul_k8s(cluster).await),
        ("crds", definitions(cluster).await),
    ];
    results.into_iter().flat_map(|(name, result)| outcome(name, result)).collect()
}

fn version(server: &Info) -> Check {
    // EKS and GKE append a plus sign.
    match server.minor.trim_end_matches('+').parse::<u32>() {
        Ok(minor) if minor >= MINOR_MIN => Check::ok("kubernetes", format!("{} is supported", server.git_version)),
        _ => {
            let message = format!("{} is not 1.{MINOR_MIN} or newer", server.git_version);
            Check::failed("kubernetes", message, "upgrade the cluster")
        }
    }
}

fn nodes(nodes: &[Node]) -> Check {
    let systems = nodes.iter().filter_map(|node| node.status.as_ref()?.node_info.as_ref());
    let linux: Vec<&str> = systems.filter(|it| it.operating_system == "linux").map(|it| &*it.architecture).collect();
    let architectures = BTreeSet::from_iter(&linux);
    let message = format!("{}: {}", counted(linux.len(), "Linux node"), some_of(&architectures));
    if linux.is_empty() {
        Check::failed("nodes", "the cluster has no Linux node", "add one")
    } else if linux.iter().any(|it| !["amd64", "arm64"].contains(it)) {
        Check::warning("nodes", message, "run Lictor and meshed pods only on the amd64 and arm64 nodes")
    } else if architectures.len() > 1 {
        Check::warning("nodes", message, "push the image for both architectures, lictor-VERSION.oci.tar")
    } else {
        Check::ok("nodes", message)
    }
}

async fn storage(cluster: &Cluster) -> Result<Vec<Check>> {
    let api = Api::<StorageClass>::all(cluster.client.clone());
    let classes = list(&api, ListParams::default(), "StorageClasses").await?;
    let default = classes.iter().find(|class| class.annotations().get(DEFAULT_CLASS).is_some_and(|it| it == "true"));
    Ok(vec![match default {
        Some(class) => Check::ok("storage", format!("the default StorageClass is {}", class.name_any())),
        None => Check::warning(
            "storage",
            "no StorageClass is the default, so the servers' volumes would stay Pending",
            "set spec.servers.storage.storageClassName of the ConsulDatacenter, or make a class the default",
        ),
    }])
}

async fn consul_k8s(cluster: &Cluster) -> Result<Vec<Check>> {
    let params = ListParams::default().labels(CONSUL_K8S_LABEL);
    let mut running = list(&Api::<Deployment>::all(cluster.client.clone()), params, "Deployments").await?;
    running.retain(|it| it.spec.as_ref().and_then(|spec| spec.replicas) != Some(0));
    Ok(vec![if running.is_empty() {
        Check::ok("consul-k8s", "consul-k8s does not run in this cluster")
    } else {
        Check::warning(
            "consul-k8s",
            format!("consul-k8s runs as {}", some_of(running.iter().map(pods::qualified))),
            "follow the guide to migrating from consul-k8s; 'consul-k8s uninstall' deletes the policy resources",
        )
    }])
}

async fn definitions(cluster: &Cluster) -> Result<Vec<Check>> {
    let (api, mut foreign) = (installation::definition_api(cluster), Vec::new());
    for kind in Kind::ALL.iter().filter(|kind| kind.group() == CONSUL_GROUP) {
        let name = format!("{}.{CONSUL_GROUP}", kind.plural());
        let installed = api.get_metadata_opt(&name).await.map_err(Error::during(format!("read the CRD {name}")))?;
        foreign.extend(installed.filter(|it| !it.annotations().contains_key(REVISION_ANNOTATION)).map(|_| name));
    }
    Ok(vec![if foreign.is_empty() {
        Check::ok("crds", "no CRD of consul-k8s is installed")
    } else {
        Check::warning(
            "crds",
            format!("Helm 4 and Argo CD would conflict with or overwrite CRDs of consul-k8s: {}", some_of(foreign)),
            "install with --skip-crds (Argo CD: helm.skipCrds; Flux: install.crds: Skip), and apply only Lictor's own",
        )
        .with_command("cat crds/lictor.dev_*.yaml | kubectl apply --server-side --force-conflicts -f -")
    }])
}

#[cfg(test)]
mod tests;
