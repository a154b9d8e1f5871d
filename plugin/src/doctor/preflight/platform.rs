//! Recognizes the Kubernetes distribution, and names the chart values that it needs.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::doctor::installation::definition_api;
use crate::{Error, Result};

const NAME: &str = "platform";
/// OpenShift's version string and nodes may look like any other.
const OPENSHIFT_CRD: &str = "clusterversions.config.openshift.io";
const MULTUS_CRD: &str = "network-attachment-definitions.k8s.cni.cncf.io";
const USE_CNI: &str = "install with cni.enabled=true, and set spec.inject.redirect: CNI in the ConsulDatacenter";

/// `nodes` is empty if the user may not list them.
pub(super) async fn check(cluster: &Cluster, version: &str, nodes: &[Node]) -> Result<Vec<Check>> {
    let is_openshift = has_definition(cluster, OPENSHIFT_CRD).await?;
    let platform = if is_openshift { Some("openshift") } else { detect(version, nodes) };
    let mut checks = vec![match platform {
        Some("k3s") if !nodes.iter().any(runs_flannel) => {
            Check::ok(NAME, "k3s with another pod network than its own: leave the chart's platform at auto")
        }
        Some(platform) => Check::ok(NAME, format!("install with --set platform={platform}")),
        None => Check::ok(NAME, "no distribution with its own settings: leave the chart's platform at auto"),
    }];
    if is_openshift {
        checks.push(Check::warning(NAME, "OpenShift rejects the init container of transparent mode", USE_CNI));
    } else if has_definition(cluster, MULTUS_CRD).await? {
        let message = "Multus is installed, and the CNI plugin cannot be chained to it";
        checks.push(Check::warning(NAME, message, "if you set cni.enabled=true, also set cni.multus=true"));
    }
    let mut systems = nodes.iter().filter_map(|node| node.status.as_ref()?.node_info.as_ref());
    if systems.any(|it| it.os_image.starts_with("Container-Optimized OS")) {
        let message = "Container-Optimized OS has lacked nftables, which the init container of transparent mode needs";
        checks.push(Check::warning(NAME, message, format!("if lictor-net fails, {USE_CNI}")));
    }
    if platform == Some("eks") && replaces_vpc_cni(cluster).await? {
        let message = "without the VPC CNI, the API server of EKS may not reach the webhook at a pod's address";
        checks.push(Check::warning(
            NAME,
            message,
            "if the pods are on an overlay network, set injector.hostNetwork=true",
        ));
    }
    Ok(checks)
}

/// The chart's `platform`, except for OpenShift.
fn detect(version: &str, nodes: &[Node]) -> Option<&'static str> {
    let of_node = |node: &Node| {
        let provider = node.spec.as_ref().and_then(|spec| spec.provider_id.as_deref()).unwrap_or_default();
        let is_aks = node.labels().contains_key("kubernetes.azure.com/cluster");
        is_aks.then_some("aks").or(provider.starts_with("kind://").then_some("kind"))
    };
    let suffixes = [("-eks", "eks"), ("-gke", "gke"), ("+k3s", "k3s")];
    let of_version = suffixes.into_iter().find(|(suffix, _)| version.contains(suffix));
    of_version.map(|(_, platform)| platform).or_else(|| nodes.iter().find_map(of_node))
}

fn runs_flannel(node: &Node) -> bool {
    node.annotations().contains_key("flannel.alpha.coreos.com/backend-type")
}

async fn has_definition(cluster: &Cluster, name: &str) -> Result<bool> {
    let definition = definition_api(cluster).get_metadata_opt(name).await;
    Ok(definition.map_err(Error::during(format!("read the CRD {name}")))?.is_some())
}

/// EKS Auto Mode has no `aws-node` either, so another pod network must show itself.
async fn replaces_vpc_cni(cluster: &Cluster) -> Result<bool> {
    let listed = list(&Api::<DaemonSet>::all(cluster.client.clone()), ListParams::default(), "DaemonSets").await?;
    let has = |name: &str| listed.iter().any(|it| it.name_any() == name);
    Ok(!has("aws-node") && ["calico-node", "cilium", "kube-flannel-ds", "weave-net"].into_iter().any(has))
}
