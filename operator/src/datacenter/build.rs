//! Builds a datacenter's desired resources. Pure: the same input yields the same objects.

mod config;
mod network;
mod policies;
mod stateful_set;

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, Service, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ApiResource;
use kube::{Resource, ResourceExt};
use lictor_crds::datacenter::{ConsulDatacenter, DeletionPolicy};
use serde::Serialize;
use serde_json::{Value, json};

use super::fetch::{Observed, SecretData};
use super::keys::{self, Keys, RetainedData};
use crate::names::{Names, RENEW_AFTER, owned_metadata, retained_metadata};
use crate::settings::OperatorSettings;

/// The desired resources of a datacenter.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Desired {
    pub retained_secrets: Vec<RetainedSecret>,
    /// What the server pods need before they start.
    pub objects: Vec<Object>,
    /// All Services. The datacenter's other Services are deleted.
    pub services: Vec<Service>,
    pub stateful_set: Object,
}

/// An object of any kind, ready for server-side apply.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Object {
    pub resource: ApiResource,
    pub name: String,
    pub body: Value,
}

/// A Secret whose data is written only on creation.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RetainedSecret {
    pub metadata: ObjectMeta,
    /// The data, if this reconcile generated it.
    pub data: Option<BTreeMap<String, ByteString>>,
}

impl Object {
    pub(super) fn of<K: Resource<DynamicType = ()> + Serialize>(object: &K) -> Self {
        Self { resource: ApiResource::erase::<K>(&()), name: object.name_any(), body: json!(object) }
    }
}

/// Builds every object of `datacenter`.
pub(super) fn build(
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
    let mut server_tls = owned_secret(datacenter, names.server_tls(), &keys.server_tls);
    server_tls.annotations_mut().insert(RENEW_AFTER.to_owned(), keys.renew_after.clone());
    let account = ServiceAccount { metadata: owned_metadata(datacenter, names.server()), ..ServiceAccount::default() };
    let mut objects = vec![
        Object::of(&server_tls),
        Object::of(&account),
        Object::of(&config::server(datacenter)),
        Object::of(&config::login(datacenter)),
        Object::of(&policies::disruption_budget(datacenter)),
        Object::of(&policies::network_policy(datacenter)),
    ];
    if let Some(token) = &keys.dns_token {
        let configuration = json!({ "acl": { "tokens": { "dns": token } } }).to_string();
        let data = keys::secret([("token", token.as_str()), ("dns.json", configuration.as_str())]);
        objects.push(Object::of(&owned_secret(datacenter, names.dns_token(), &data)));
    }
    let digest = config::digest(datacenter, keys);
    Desired {
        retained_secrets: retained_secrets
            .into_iter()
            .map(|(name, kept)| retained_secret(datacenter, name, kept))
            .collect(),
        objects,
        services: network::services(datacenter),
        stateful_set: Object::of(&stateful_set::stateful_set(
            datacenter,
            settings,
            found.stateful_set.as_ref(),
            digest,
        )),
    }
}

fn owned_secret(datacenter: &ConsulDatacenter, name: String, data: &SecretData) -> Secret {
    Secret { metadata: owned_metadata(datacenter, name), data: Some(bytes(data)), ..Secret::default() }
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
