//! Finds Lictor's servers, and restarts them with their new configuration. They have no client yet, so all restart at
//! once.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::TlsPhase;

use super::agent::each;
use super::tls::ServerTls;
use super::{Adoption, switch};
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::servers::{Servers, remote};
use crate::{Error, Result, pods};

const REVISION_LABEL: &str = "controller-revision-hash";

/// Returns once each server is ready, runs the current template, and is accepted by a client of Consul's CA.
pub(super) async fn outdated_servers(adoption: &Adoption<'_>, tls: Option<&ServerTls>) -> Result<()> {
    let is_applied = async || {
        let datacenter = Datacenter::from(adoption.read_datacenter().await?);
        let signs_with_old_ca = datacenter.status.tls.as_ref().is_some_and(|tls| tls.phase == TlsPhase::TrustBoth);
        if !datacenter.is_observed || (tls.is_some() && signs_with_old_ca) {
            return Err(Error::new(format!("it has not applied the change; {}", datacenter.message("TLSReady"))));
        }
        Ok(datacenter)
    };
    let datacenter = adoption.until("Lictor's operator", is_applied).await?;

    datacenter.require_active()?;
    if datacenter.reason("TLSReady") == "CaUnusable" {
        return Err(Error::new(datacenter.message("TLSReady")));
    }

    adoption.until("the servers' StatefulSet", async || current_revision(adoption).await).await?;
    if require_current(adoption, tls).await.is_err() {
        let deleted = switch::pods(adoption)
            .delete_collection(&DeleteParams::default().grace_period(1), &servers(adoption))
            .await;
        deleted.map_err(Error::during("delete the pods of Lictor's servers"))?;
    }
    adoption.until("Lictor's servers", async || require_current(adoption, tls).await).await
}

async fn require_current(adoption: &Adoption<'_>, tls: Option<&ServerTls>) -> Result<()> {
    let revision = current_revision(adoption).await?;
    let mut current = server_pods(adoption).await?;
    current.retain(|pod| {
        pods::is_ready(pod)
            && pod.metadata.deletion_timestamp.is_none()
            && pod.labels().get(REVISION_LABEL) == Some(&revision)
    });

    let desired = adoption.datacenter.spec.servers.replicas;
    if current.len() < desired as usize {
        return Err(Error::new(format!("{} of {desired} are ready with the new configuration", current.len())));
    }

    if let Some(tls) = tls {
        for pod in current {
            tls.handshake(adoption, pod.name_any()).await?;
        }
    }
    Ok(())
}

async fn current_revision(adoption: &Adoption<'_>) -> Result<String> {
    let names = &adoption.datacenter.names;
    let sets = Api::<StatefulSet>::namespaced(adoption.cluster.client.clone(), &names.namespace);
    let set = sets.get(&names.server()).await.map_err(Error::during("read the servers' StatefulSet"))?;

    let status = set.status.filter(|status| status.observed_generation == set.metadata.generation);
    status.and_then(|status| status.update_revision).ok_or_else(|| Error::new("Kubernetes has not seen its change"))
}

pub(super) async fn server_pods(adoption: &Adoption<'_>) -> Result<Vec<Pod>> {
    list(&switch::pods(adoption), servers(adoption), "the servers' pods").await
}

/// Connects to each server that is ready.
pub(super) async fn ready_servers(adoption: &Adoption<'_>, token: Option<String>) -> Result<Vec<Servers>> {
    let mut ready = server_pods(adoption).await?;
    ready.retain(pods::is_ready);

    connect_each(adoption, ready, token).await?.into_iter().collect()
}

pub(super) async fn connect_each(
    adoption: &Adoption<'_>,
    servers: Vec<Pod>,
    token: Option<String>,
) -> Result<Vec<Result<Servers>>> {
    // A tunnel would report each attempt to reach a server that has stopped.
    let quiet = Cluster { note: |_| {}, ..adoption.cluster.clone() };
    let connect = async |pod: Pod| {
        Ok(Servers::connect_to(&quiet, remote(&adoption.datacenter, Some(pod.name_any())), token.clone()).await)
    };

    each(servers, connect).await
}

fn servers(adoption: &Adoption<'_>) -> ListParams {
    ListParams::default().labels(&adoption.datacenter.names.selector_text())
}
