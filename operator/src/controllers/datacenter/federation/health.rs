//! Probes the other datacenters through this one's servers, and computes the `Federated` condition.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use http::Method;
use lictor_crds::v1alpha1::{ConsulDatacenter, FederatedDatacenter};
use serde_json::Value;

use super::{FEDERATED, Problem};
use crate::controllers::datacenter::Pass;
use crate::controllers::datacenter::conditions::Condition;

/// The `maxItems` of `status.federation`, less those of `spec.federation.secondaries`.
const UNLISTED_MAX: usize = 32;

/// What the other datacenters responded.
pub(super) struct Report {
    has_leader: bool,
    own: Option<MeshRoot>,
    /// For each datacenter, its mesh root, or why it did not respond.
    probes: BTreeMap<String, Result<MeshRoot, String>>,
}

#[derive(PartialEq, Eq)]
struct MeshRoot {
    id: String,
    trust_domain: String,
}

/// Asks every other datacenter for its mesh root. That tests gossip, RPC and the certificates, and needs no token.
pub(super) async fn check(pass: &Pass<'_>) -> Report {
    let mut names: BTreeSet<String> = listed(pass.datacenter).cloned().collect();
    let Some((servers, leader)) = pass.leader() else {
        let probes = names.into_iter().map(|name| (name, Err(String::new())));
        return Report { has_leader: false, own: None, probes: probes.collect() };
    };
    let (servers, own) = (servers.anonymous(), &pass.datacenter.spec.datacenter);
    let in_catalog = servers.at(leader).get("/v1/catalog/datacenters").await.unwrap_or_default();
    let in_catalog = in_catalog.as_array().into_iter().flatten().filter_map(Value::as_str);
    names.extend(in_catalog.filter(|name| name != own).take(UNLISTED_MAX).map(str::to_owned));
    let root_of = async |name: &str| {
        let roots = servers.at(leader).query(Method::GET, "/v1/connect/ca/roots", &[("dc", name)]).await;
        let roots = roots.map_err(|error| error.to_string())?;
        let field = |key: &str| roots[key].as_str().unwrap_or_default().to_owned();
        Ok(MeshRoot { id: field("ActiveRootID"), trust_domain: field("TrustDomain") })
    };
    let own_root = root_of(own).await;
    let roots = join_all(names.iter().map(|name| root_of(name))).await;
    Report { has_leader: true, own: own_root.ok(), probes: names.iter().cloned().zip(roots).collect() }
}

impl Report {
    pub(super) fn reaches(&self, datacenter: &str) -> bool {
        self.probes.get(datacenter).is_some_and(Result::is_ok)
    }

    /// The trust domains of this datacenter and of another, if both responded.
    pub(super) fn trust_domains(&self, datacenter: &str) -> Option<(&str, &str)> {
        Some((&self.own.as_ref()?.trust_domain, &self.probes.get(datacenter)?.as_ref().ok()?.trust_domain))
    }

    pub(super) fn datacenters(&self) -> Vec<FederatedDatacenter> {
        let entry = |name: &String| FederatedDatacenter { datacenter: name.clone(), reachable: self.reaches(name) };
        self.probes.keys().map(entry).collect()
    }

    /// The first of `problems`, else what is wrong with a datacenter that the spec names.
    pub(super) fn condition(&self, datacenter: &ConsulDatacenter, problems: Vec<Problem>) -> Condition {
        if let Some((reason, message)) = problems.into_iter().next() {
            return Condition::new(FEDERATED, false, reason, message);
        }
        if !self.has_leader {
            return Condition {
                holds: None,
                ..Condition::new(FEDERATED, false, "NoLeader", "no server reports a leader")
            };
        }
        let probes: Vec<_> = listed(datacenter).filter_map(|name| self.probes.get_key_value(name)).collect();
        if let Some((name, Err(why))) = probes.iter().find(|(_, probe)| probe.is_err()) {
            let fix = "check that it runs and awaits no restore, that both have the same gossip key and the primary's \
                       CA, and that the servers reach each other on ports 8300 and 8302, or through their mesh gateways";
            return Condition::new(FEDERATED, false, "Unreachable", format!("{name} does not respond ({why}): {fix}"));
        }
        if let Some((name, _)) = probes.iter().find(|(_, probe)| probe.as_ref().ok() != self.own.as_ref()) {
            let message = format!(
                "{name} and this datacenter do not share a mesh root yet; if that lasts, see its condition Federated"
            );
            return Condition::new(FEDERATED, false, "MeshRootDiffers", message);
        }
        let names: Vec<_> = probes.iter().map(|(name, _)| name.as_str()).collect();
        Condition::new(FEDERATED, true, "AllReachable", format!("federated with {}", names.join(", ")))
    }
}

/// The primary of a secondary, or the secondaries of a primary.
fn listed(datacenter: &ConsulDatacenter) -> impl Iterator<Item = &String> {
    let federation = &datacenter.spec.federation;
    let primary = federation.primary.iter().map(|primary| &primary.datacenter);
    primary.chain(federation.secondaries.iter().map(|secondary| &secondary.datacenter))
}
