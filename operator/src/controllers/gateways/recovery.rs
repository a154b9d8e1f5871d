//! What a new leader takes over from its predecessor: the last valid settings and certificates of each Gateway. Pure.
//!
//! The route table has what gateways serve, and a team cannot write it. The settings of pods and Service are in an
//! annotation of the Deployment.

use std::collections::BTreeMap;

use lictor_gateway_api::Workload;
use lictor_route_table::{Certificate, Header};
use lictor_types::namespaced;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::state::State;

/// A Gateway's scope, as it is stored.
pub(super) struct Published {
    pub mesh_name: String,
    pub header: Header,
    pub certificates: Vec<Certificate>,
}

/// The content of the annotation.
#[derive(Serialize, Deserialize)]
struct Recorded {
    parameters: Value,
    addresses: Vec<String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// The annotation for `workload`.
pub(super) fn record(workload: &Workload) -> String {
    let Workload { parameters, addresses, labels, annotations, .. } = workload.clone();
    json!(Recorded { parameters, addresses, labels, annotations }).to_string()
}

/// `workload` with the settings in `annotation`, if that is valid.
pub(super) fn restore(mut workload: Workload, annotation: &str) -> Option<Workload> {
    let recorded: Recorded = serde_json::from_str(annotation).ok()?;
    workload.parameters = recorded.parameters;
    workload.addresses = recorded.addresses;
    workload.labels = recorded.labels;
    workload.annotations = recorded.annotations;
    Some(workload)
}

impl State {
    /// Takes the scopes of the datacenter `id`, before this leader has written any. Only the first call counts.
    pub(super) fn recover(&mut self, id: &str, scopes: impl FnOnce() -> Vec<Published>) {
        if self.datacenters.get_mut(id).is_none_or(|it| std::mem::replace(&mut it.is_recovered, true)) {
            return;
        }
        let by_uid: BTreeMap<_, _> = self.origins.iter().map(|(key, origin)| (&origin.uid, key)).collect();
        for scope in scopes() {
            let is_member =
                |name: &str| self.namespaces.get(name).is_some_and(|it| it.datacenter.as_deref() == Some(id));
            let Some(&key) = by_uid.get(&scope.header.uid).filter(|key| is_member(&key.namespace)) else { continue };
            if !self.gateways.contains_key(key) {
                let name = namespaced::split(&scope.mesh_name).map_or(&*scope.mesh_name, |(_, name)| name);
                self.model.recover_settings(key, name, &scope.header);
            }
            self.inherited.insert(key.clone(), scope.certificates);
        }
    }

    /// Offers the stored certificates of each Gateway that has its key by now. Returns whether there were any.
    pub(super) fn recover_certificates(&mut self) -> bool {
        let before = self.inherited.len();
        self.inherited.retain(|key, certificates| {
            let Some(gateway) = self.gateways.get(key) else { return false };
            let Some(sealing_key) = gateway.key() else { return true };
            for Certificate { id, chain, sealed_key, .. } in certificates.drain(..) {
                let open = || sealing_key.unseal_private_key(&sealed_key, &gateway.workload.uid, &id).ok();
                self.model.recover_certificate(key, &id, chain, || String::from_utf8(open()?.to_vec()).ok());
            }
            false
        });
        self.inherited.len() < before
    }
}
