//! The version, the features and the zone of each server. They are looked up once per pod.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use lictor_crds::v1alpha1::Member;

use super::status::Outcome;
use super::{Pass, features, fetch};
use crate::k8s::error::chain;

const ZONE: &str = "topology.kubernetes.io/zone";

/// What has been learned about one pod.
#[derive(Clone, Default)]
pub(super) struct PodFacts {
    version: Option<String>,
    /// Separated by commas. Empty for a server that reports none.
    features: Option<String>,
    /// `Some(None)` if the node has no zone.
    zone: Option<Option<String>>,
}

/// Sets `status.members`, and reports a server that is too old for the spec. One that is down keeps its last version
/// and zone.
pub(super) async fn observe(pass: &Pass<'_>, outcome: &mut Outcome) {
    let Pass { context, datacenter, observation, .. } = pass;
    let cached = context.cache.with(datacenter, |entry| entry.pods.clone());
    let (mut members, mut pods) = (Vec::new(), BTreeMap::new());
    for (ordinal, server) in (0..).zip(&observation.servers) {
        let mut facts = PodFacts::default();
        if let Some((pod, uid)) = pass.observed.pod(&server.name).and_then(|pod| Some((pod, pod.uid()?))) {
            facts = cached.get(&uid).cloned().unwrap_or_default();
            // A terminating pod's successor has the same address.
            if facts.version.is_none()
                && server.has_leader
                && pod.metadata.deletion_timestamp.is_none()
                && let Some((version, features)) = build(pass, ordinal).await
            {
                (facts.version, facts.features) = (version, Some(features));
            }
            if let Some(reported) = facts.features.as_ref().filter(|_| outcome.too_old.is_none()) {
                outcome.too_old = features::check(datacenter, &server.name, reported);
            }
            if facts.zone.is_none() {
                facts.zone = zone(pass, pod).await;
            }
            pods.insert(uid, facts.clone());
        }
        let before = datacenter.status.iter().flat_map(|status| &status.members).find(|it| it.name == server.name);
        members.push(Member {
            name: server.name.clone(),
            healthy: server.has_leader,
            leader: observation.leader() == Some(server.name.as_str()),
            voter: observation.voters().any(|peer| peer.node == server.name),
            address: server.address.clone(),
            version: facts.version.or_else(|| before?.version.clone()),
            zone: facts.zone.unwrap_or_else(|| before?.zone.clone()),
        });
    }
    context.cache.with(datacenter, |entry| entry.pods = pods);
    outcome.status.members = members;
}

/// The version and the features that a server reports.
async fn build(pass: &Pass<'_>, ordinal: i32) -> Option<(Option<String>, String)> {
    let agent = pass.servers.as_ref()?.at(ordinal).get("/v1/agent/self").await;
    let agent =
        agent.inspect_err(|error| tracing::debug!(%error, ordinal, "failed to read a server's version")).ok()?;
    let build = &agent["Stats"]["build"];
    let version = build["lictor"].as_str().or(agent["Meta"]["lictor-version"].as_str());
    Some((version.map(str::to_owned), build["features"].as_str().unwrap_or_default().to_owned()))
}

/// `None` while the pod is not scheduled, or if its node cannot be read.
async fn zone(pass: &Pass<'_>, pod: &Pod) -> Option<Option<String>> {
    let node = fetch::node(&pass.context.client, pod).await;
    let node =
        node.inspect_err(|error| tracing::debug!(error = chain(error), "failed to read a node's zone")).ok()??;
    Some(node.labels().get(ZONE).cloned())
}
