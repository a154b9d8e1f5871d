//! Points the release's Services and each node's host ports at Lictor, or back at Consul.
//!
//! Only a Service's selector changes, so it keeps its name, its ClusterIP and its load balancer.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use lictor_crds::pruning;
use lictor_operator::shared::Names;
use serde_json::{Map, Value, json};

use super::agent::{Agent, each};
use super::record::{OriginalService, Record};
use super::{Adoption, release};
use crate::cluster::list;
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::{Error, FILE_NAME, Result};

/// No node has this label, so a DaemonSet that selects it has no pods.
const STOPPED: &str = "lictor.dev/adopted";
/// On a switched Service, the name of the datacenter.
const ADOPTED_BY: &str = "lictor.dev/adopted-by";

pub(super) fn patch_params() -> PatchParams {
    PatchParams { field_manager: Some(FILE_NAME.to_owned()), ..PatchParams::default() }
}

pub(super) async fn services_to_lictor(adoption: &Adoption<'_>, record: &Record) -> Result<()> {
    let switch = async |(name, original): (&String, &OriginalService)| {
        let Some(service) = read_service(adoption, name).await? else { return Ok(()) };

        // An upgrade or a sync that no longer has a Service must not delete it.
        let mut annotations = pruning::protection(service.annotations());
        annotations.insert(ADOPTED_BY.to_owned(), adoption.datacenter.names.name.clone());

        // Consul's servers find each other through unready addresses. Clients need ready ones.
        let spec =
            json!({"selector": replaced(&service, &successors(adoption, original)), "publishNotReadyAddresses": false});
        patch_service(adoption, name, json!({"metadata": {"annotations": annotations}, "spec": spec})).await
    };
    each(&record.services, switch).await.map(drop)
}

pub(super) async fn services_to_consul(adoption: &Adoption<'_>, record: &Record) -> Result<()> {
    for (name, original) in &record.services {
        let Some(service) = read_service(adoption, name).await? else { continue };

        let selector = replaced(&service, &original.selector);
        let spec = json!({"selector": selector, "publishNotReadyAddresses": original.publish_not_ready_addresses});
        patch_service(adoption, name, json!({"metadata": {"annotations": {ADOPTED_BY: null}}, "spec": spec})).await?;
    }
    Ok(())
}

/// Whether `service` was switched to the datacenter, and has got labels of Consul's pods into its selector again.
pub(crate) fn is_reverted(service: &Service, names: &Names) -> bool {
    let selector = selector(service);
    // Release 0.5.0 set no annotation.
    let has_own_labels = [names.labels(), names.node_agent_labels()]
        .iter()
        .any(|labels| labels.iter().all(|(key, value)| selector.get(key) == Some(value)));
    let was_switched = has_own_labels || service.annotations().get(ADOPTED_BY) == Some(&names.name);

    was_switched && ["app", "release", "component"].iter().any(|key| selector.contains_key(*key))
}

/// The recorded Services that do not lead to Lictor.
pub(super) async fn unswitched(adoption: &Adoption<'_>, record: &Record) -> Result<Vec<String>> {
    let mut names = Vec::new();

    for (name, original) in &record.services {
        if read_service(adoption, name)
            .await?
            .is_some_and(|service| selector(&service) != successors(adoption, original))
        {
            names.push(name.clone());
        }
    }
    Ok(names)
}

/// Whether the DaemonSet of Consul may have pods.
pub(super) fn runs_consul_agents(adoption: &Adoption<'_>) -> bool {
    let pod = adoption.release.node_agents.as_ref().and_then(|set| set.spec.as_ref()?.template.spec.as_ref());
    pod.is_some_and(|pod| !pod.node_selector.as_ref().is_some_and(|labels| labels.contains_key(STOPPED)))
}

/// The labels of the pods that take over `service`.
fn successors(adoption: &Adoption<'_>, service: &OriginalService) -> BTreeMap<String, String> {
    let names = &adoption.datacenter.names;
    if service.is_of_node_agents { names.node_agent_labels() } else { names.labels() }
}

/// Checks that each node with an agent of Consul would get one of Lictor.
pub(super) async fn rehearse_node_agents(adoption: &Adoption<'_>, agents: &[Agent]) -> Result<()> {
    let hosts = BTreeSet::from_iter(agents.iter().filter(|agent| !agent.is_server()).map(Agent::host));
    if hosts.is_empty() {
        return Ok(());
    }

    // Without the gate, a pod would take the port whenever Consul's is replaced, and the import would delete its writes.
    let template = json!({"spec": {"schedulingGates": [{"name": STOPPED}]}});
    let gated = json!({"spec": {"nodeAgents": {"enabled": true, "podTemplate": template}}});
    adoption.cluster.patch(&adoption.datacenter, gated).await?;

    let cover_hosts = async || {
        let covered = BTreeSet::from_iter(lictor_agents(adoption).await?.iter().filter_map(intended_host));
        let missing = Vec::from_iter(hosts.difference(&covered));
        if !missing.is_empty() {
            let datacenter = Datacenter::from(adoption.read_datacenter().await?);
            return Err(Error::new(format!(
                "none is meant for {}: see the tolerations in spec.nodeAgents, and NodeAgentsReady: {}",
                some_of(missing),
                datacenter.message("NodeAgentsReady")
            )));
        }
        Ok(())
    };
    adoption.until("the pods of Lictor's node agents", cover_hosts).await?;

    remove_lictor_agents(adoption).await
}

pub(super) async fn remove_consul_agents(adoption: &Adoption<'_>) -> Result<()> {
    if adoption.release.node_agents.is_none() {
        return Ok(());
    }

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

pub(super) fn services(adoption: &Adoption<'_>) -> Api<Service> {
    Api::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace)
}

async fn set_node_agents(adoption: &Adoption<'_>, is_enabled: bool) -> Result<()> {
    let agents = json!({"enabled": is_enabled, "podTemplate": {"spec": {"schedulingGates": null}}});
    adoption.cluster.patch(&adoption.datacenter, json!({"spec": {"nodeAgents": agents}})).await
}

/// The node for which a DaemonSet has made `pod`.
fn intended_host(pod: &Pod) -> Option<String> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;

    terms.first()?.match_fields.as_ref()?.first()?.values.as_ref()?.first().cloned()
}

fn selector(service: &Service) -> BTreeMap<String, String> {
    service.spec.as_ref().and_then(|spec| spec.selector.clone()).unwrap_or_default()
}

/// A merge patch that turns the selector of `service` into `new`.
fn replaced(service: &Service, new: &BTreeMap<String, String>) -> Map<String, Value> {
    let removed = selector(service).into_keys().map(|key| (key, Value::Null));
    removed.chain(new.iter().map(|(key, value)| (key.clone(), value.as_str().into()))).collect()
}

/// `None` if its owner has deleted it.
async fn read_service(adoption: &Adoption<'_>, name: &str) -> Result<Option<Service>> {
    services(adoption).get_opt(name).await.map_err(Error::during(format!("read Service {name}")))
}

async fn patch_service(adoption: &Adoption<'_>, name: &str, patch: Value) -> Result<()> {
    let patched = services(adoption).patch(name, &patch_params(), &Patch::Merge(patch)).await;

    patched.map(drop).map_err(Error::during(format!("patch Service {name}")))
}

async fn patch_node_selector(adoption: &Adoption<'_>, value: Value) -> Result<()> {
    let Some(name) = adoption.release.node_agents.as_ref().map(ResourceExt::name_any) else { return Ok(()) };
    let sets = Api::<DaemonSet>::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace);

    let patch = Patch::Merge(json!({"spec": {"template": {"spec": {"nodeSelector": {STOPPED: value}}}}}));
    sets.patch(&name, &patch_params(), &patch).await.map(drop).map_err(Error::during(format!("patch DaemonSet {name}")))
}
