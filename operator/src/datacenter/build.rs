//! Builds a datacenter's desired resources. Pure: the same input yields the same objects.

mod config;
mod network;
mod policies;
mod stateful_set;

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;
use lictor_crds::datacenter::{ConsulDatacenter, DeletionPolicy};

use super::fetch::{Observed, SecretData};
use super::keys::{Keys, RetainedData};
use crate::names::{Names, RENEW_AFTER, owned_metadata, retained_metadata};
use crate::settings::OperatorSettings;

/// The desired resources of a datacenter.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Desired {
    pub retained_secrets: Vec<RetainedSecret>,
    pub server_tls: Secret,
    pub service_account: ServiceAccount,
    pub config_maps: [ConfigMap; 2],
    pub services: [Service; 2],
    pub disruption_budget: PodDisruptionBudget,
    pub network_policy: NetworkPolicy,
    pub stateful_set: StatefulSet,
    pub volume_growth: Vec<VolumeGrowth>,
}

/// A Secret whose data is written only on creation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RetainedSecret {
    pub metadata: ObjectMeta,
    /// The data, if this reconcile generated it.
    pub data: Option<BTreeMap<String, ByteString>>,
}

/// A PersistentVolumeClaim that is smaller than the spec requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeGrowth {
    pub namespace: String,
    pub claim: String,
    pub size: String,
}

/// Builds every object of `datacenter`.
pub(crate) fn build(
    datacenter: &ConsulDatacenter,
    settings: &OperatorSettings,
    found: &Observed,
    keys: &Keys,
) -> Desired {
    let names = Names::of(datacenter);
    let retained_secrets = [
        (names.server_ca(), &keys.server_ca),
        (names.seal_key(), &keys.seal_key),
        (names.bootstrap_token(), &keys.bootstrap_token),
    ];
    let mut tls_metadata = owned_metadata(datacenter, names.server_tls());
    tls_metadata.annotations = Some(BTreeMap::from([(RENEW_AFTER.to_owned(), keys.renew_after.clone())]));
    Desired {
        retained_secrets: retained_secrets
            .into_iter()
            .map(|(name, kept)| retained_secret(datacenter, name, kept))
            .collect(),
        server_tls: Secret { metadata: tls_metadata, data: Some(bytes(&keys.server_tls)), ..Secret::default() },
        service_account: ServiceAccount {
            metadata: owned_metadata(datacenter, names.server()),
            ..ServiceAccount::default()
        },
        config_maps: [config::server(datacenter), config::login(datacenter)],
        services: [network::headless(datacenter), network::client(datacenter)],
        disruption_budget: policies::disruption_budget(datacenter),
        network_policy: policies::network_policy(datacenter),
        stateful_set: stateful_set::stateful_set(datacenter, settings, found.stateful_set.as_ref()),
        volume_growth: volume_growth(datacenter, found),
    }
}

/// Keys follow the volumes' deletion policy, because the data is unreadable without them.
fn retained_secret(datacenter: &ConsulDatacenter, name: String, kept: &RetainedData) -> RetainedSecret {
    let metadata = match datacenter.spec.deletion_policy {
        DeletionPolicy::Retain => retained_metadata(datacenter, name),
        DeletionPolicy::Delete => owned_metadata(datacenter, name),
    };
    RetainedSecret { metadata, data: kept.fresh.then(|| bytes(&kept.data)) }
}

fn bytes(data: &SecretData) -> BTreeMap<String, ByteString> {
    data.iter().map(|(key, value)| (key.clone(), ByteString(value.clone()))).collect()
}

/// Claims whose requested size differs from the spec. The schema forbids shrinking, so every difference is an
/// expansion. An unbound claim cannot be expanded and is left to a later reconcile.
fn volume_growth(datacenter: &ConsulDatacenter, found: &Observed) -> Vec<VolumeGrowth> {
    let wanted = &datacenter.spec.servers.storage.size;
    let requested = |claim: &k8s_openapi::api::core::v1::PersistentVolumeClaim| {
        claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage").cloned()
    };
    found
        .claims
        .iter()
        .filter(|claim| claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound"))
        .filter(|claim| requested(claim).is_some_and(|size| size != *wanted))
        .map(|claim| VolumeGrowth {
            namespace: claim.namespace().unwrap_or_default(),
            claim: claim.name_any(),
            size: wanted.0.clone(),
        })
        .collect()
}
