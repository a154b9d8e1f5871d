//! Finds a datacenter's credentials, and retains a controller's connections between its passes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use lictor_crds::v1alpha1::ConsulDatacenter;

use super::{Connector, Credentials, RequestPolicy, Servers};
use crate::k8s::names::Names;

/// One controller's connections to one datacenter.
pub(crate) struct Pool {
    client: kube::Client,
    connector: Arc<dyn Connector>,
    policy: RequestPolicy,
    servers: Option<Servers>,
}

/// Whether the datacenter has had a leader, and so has a CA and a management token.
pub(crate) fn is_bootstrapped(datacenter: &ConsulDatacenter) -> bool {
    datacenter.status.as_ref().is_some_and(|status| status.bootstrapped && status.server_ca.is_some())
}

/// Whether the operator can and may write to the datacenter's servers now.
pub(crate) fn is_writable(datacenter: &ConsulDatacenter) -> bool {
    let is_managed = !datacenter.spec.paused && datacenter.metadata.deletion_timestamp.is_none();
    let has_leader = datacenter.status.as_ref().is_some_and(|status| status.leader.is_some());
    is_managed && is_bootstrapped(datacenter) && has_leader && datacenter.has_its_state()
}

impl Pool {
    pub(crate) fn new(client: kube::Client, connector: Arc<dyn Connector>, policy: RequestPolicy) -> Self {
        Self { client, connector, policy, servers: None }
    }

    /// The servers of a bootstrapped datacenter. Reads the token again and reconnects when the CA or the number of
    /// servers has changed, or a server has rejected the token.
    pub(crate) async fn servers(&mut self, datacenter: &ConsulDatacenter) -> Result<&Servers, kube::Error> {
        let ca_pem = datacenter.status.as_ref().and_then(|status| status.server_ca.as_deref()).unwrap_or_default();
        let replicas = datacenter.spec.servers.replicas;
        let is_current = |it: &Servers| {
            it.credentials.ca_pem == ca_pem && it.replicas == replicas && !it.is_token_rejected.load(Ordering::Relaxed)
        };
        if let Some(servers) = self.servers.take().filter(is_current) {
            return Ok(self.servers.insert(servers));
        }
        let names = Names::new(datacenter);
        let secrets = Api::<Secret>::namespaced(self.client.clone(), &names.namespace);
        let secret = secrets.get(&names.bootstrap_token()).await?;
        let token = secret.data.and_then(|mut data| data.remove("token")).unwrap_or_default();
        let token = String::from_utf8_lossy(&token.0).trim().to_owned();
        let credentials = Credentials { ca_pem: ca_pem.to_owned(), token, is_management: true };
        Ok(self.servers.insert(Servers::new(self.connector.clone(), names, credentials, replicas, self.policy)))
    }
}
