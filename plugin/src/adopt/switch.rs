//! Points the release's Services and each node's port 8500 at Lictor, or back at Consul.
//!
//! Only a Service's selector changes, so it keeps its name, its ClusterIP and its load balancer.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use lictor_crds::pruning;
use serde_json::{Map, Value, json};

use super::agent::{Agent, each};
use super::record::{OriginalService, Record};
use super::{Adoption, release};
use crate::cluster::list;
use crate::output::some_of;
use crate::{Error, FILE_NAME, Result};

/// No node has this label, so a DaemonSet that selects it has no pods.
const STOPPED: &str = "lictor.dev/adopted";

pub(super) fn patch_params() -> PatchParams {
    PatchParams { field_manager: Some(FILE_NAME.to_owned()), ..PatchParams::default() }
}

pub(super) async fn services_to_lictor(adoption: &Adoption<'_>, record: &Record) -> Result<()> {
    // An upgrade or a sync that no longer has a Service must not delete it.
    let kept = pruning::protection(&BTreeMap::new());

    let switch = async |(name, original): (&String, &OriginalService)| {
        let lictor = successors(adoption, original);
        // Consul's servers find each other through unready addresses. Clients need ready ones.
        let spec = json!({"selector": replaced(&original.selector, &lictor), "publishNotReadyAddresses": false});
        patch_service(adoption, name, json!({"metadata": {"annotations": kept}, "spec": spec})).await
    };
    each(&record.services, switch).await.map(drop)
}

pub(super) async fn services_to_consul(adoption: &Adoption<'_>, record: &Record) -> Result<()> {
    for (name, original) in &record.services {
        let selector = replaced(&successors(adoption, original), &original.selector);
        let spec = json!({"selector": selector, "publishNotReadyAddresses": original.publish_not_ready_addresses});
        patch_service(adoption, name, json!({"spec": spec})).await?;
    }
    Ok(())
}

/// The labels of the pods that take over `service`.
fn successors(adoption: &Adoption<'_>, service: &OriginalService) -> BTreeMap<String, String> {
    let names = &adoption.datacenter.names;
    if service.is_of_node_agents { names.node_agent_labels() } else { names.labels() }
}

/// Creates Lictor's node agents, which stay pending while Consul's have the port.
pub(super) async fn prepare_node_agents(adoption: &Adoption<'_>, agents: &[Agent]) -> Result<()> {
    let hosts = BTreeSet::from_iter(agents.iter().filter(|agent| !agent.is_server()).map(Agent::host));
    if hosts.is_empty() {
        return Ok(());
    }

    set_node_agents(adoption, true).await?;
    let cover_hosts = async || {
        let covered = BTreeSet::from_iter(lictor_agents(adoption).await?.iter().filter_map(intended_host));
        let missing = Vec::from_iter(hosts.difference(&covered));
        if !missing.is_empty() {
            return Err(Error::new(format!(
                "none is meant for {}: see the condition NodeAgentsReady, and the tolerations in spec.nodeAgents",
                some_of(missing)
            )));
        }
        Ok(())
    };
    adoption.until("the pods of Lictor's node agents", cover_hosts).await
}

pub(super) async fn remove_consul_agents(adoption: &Adoption<'_>) -> Result<()> {
    if adoption.release.node_agents.is_none() {
        return Ok(());
    }

    // A run that continues may not have done so.
    set_node_agents(adoption, true).await?;
    let mut old_pods = adoption.release.pods(adoption.cluster).await?;
    old_pods.retain(|pod| !release::is_server(pod));
    patch_node_selector(adoption, "true".into()).await?;

    // They are fenced, so nothing waits for a graceful leave.
    let agents = ListParams::default().labels(&format!("{},component=client", adoption.release.selector()));
    let deleted = pods(adoption).delete_collection(&DeleteParams::default().grace_period(1), &agents).await;
    deleted.map_err(Error::during("delete the pods of Consul's node agents"))?;

    // This frees the port before the kubelet's shortest grace period ends. If it fails, the kubelet stops them.
    let stop = async |pod: Pod| {
        if let Ok(agent) = Agent::connect(adoption, pod, None).await {
            agent.crash().await;
        }
        Ok(())
    };
    each(old_pods, stop).await.map(drop)
}

/// Lets the DaemonSet of Consul have pods again.
pub(super) async fn restore_consul_agents(adoption: &Adoption<'_>) -> Result<()> {
    patch_node_selector(adoption, Value::Null).await
}

/// Removes Lictor's node agents. Even a pending one would take the port whenever Consul's pod is replaced.
pub(super) async fn remove_lictor_agents(adoption: &Adoption<'_>) -> Result<()> {
    if adoption.release.node_agents.is_none() {
        return Ok(());
    }

    set_node_agents(adoption, false).await?;
    let are_gone = async || match lictor_agents(adoption).await?.first() {
        Some(pod) => Err(Error::new(format!("pod {} exists", pod.name_any()))),
        None => Ok(()),
    };
    adoption.until("Lictor's operator, which must run, to remove its node agents", are_gone).await
}

pub(super) async fn lictor_agents(adoption: &Adoption<'_>) -> Result<Vec<Pod>> {
    let labels = adoption.datacenter.names.node_agent_labels().into_iter().collect();
    list(&pods(adoption), ListParams::default().labels_from(&labels), "the pods of Lictor's node agents").await
}

pub(super) fn pods(adoption: &Adoption<'_>) -> Api<Pod> {
    Api::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace)
}

async fn set_node_agents(adoption: &Adoption<'_>, is_enabled: bool) -> Result<()> {
    adoption.cluster.patch(&adoption.datacenter, json!({"spec": {"nodeAgents": {"enabled": is_enabled}}})).await
}

/// The node for which a DaemonSet has made `pod`.
fn intended_host(pod: &Pod) -> Option<String> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;

    terms.first()?.match_fields.as_ref()?.first()?.values.as_ref()?.first().cloned()
}

/// A merge patch that turns the labels `old` into `new`.
fn replaced(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Map<String, Value> {
    let removed = old.keys().map(|key| (key.clone(), Value::Null));
    removed.chain(new.iter().map(|(key, value)| (key.clone(), value.as_str().into()))).collect()
}

async fn patch_service(adoption: &Adoption<'_>, name: &str, patch: Value) -> Result<()> {
    let services = Api::<Service>::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace);
    let patched = services.patch(name, &patch_params(), &Patch::Merge(patch)).await;

    patched.map(drop).map_err(Error::during(format!("patch Service {name}")))
}

async fn patch_node_selector(adoption: &Adoption<'_>, value: Value) -> Result<()> {
    let Some(name) = adoption.release.node_agents.as_ref().map(ResourceExt::name_any) else { return Ok(()) };
    let sets = Api::<DaemonSet>::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace);

    let patch = Patch::Merge(json!({"spec": {"template": {"spec": {"nodeSelector": {STOPPED: value}}}}}));
    sets.patch(&name, &patch_params(), &patch).await.map(drop).map_err(Error::during(format!("patch DaemonSet {name}")))
}
