//! Writes the Secret in which a resource delivers a token.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};

use super::resource::{Resource, split_id};

/// The Secret's annotation with the resource that it belongs to.
pub(super) const OWNER: &str = "lictor.dev/owner";

pub(super) struct Content<'a> {
    /// `namespace/name`.
    pub id: &'a str,
    pub key: &'a str,
    pub value: &'a str,
    pub annotation: (&'static str, String),
}

/// Writes the Secret, unless it has changed since `old` was read.
pub(super) async fn write(
    secrets: &Api<Secret>,
    resource: &Resource,
    content: Content<'_>,
    old: Option<&Secret>,
) -> Result<Secret, kube::Error> {
    let Content { id, key, value, annotation } = content;
    let (namespace, name) = split_id(id);
    // An owner reference cannot cross namespaces.
    let owner = (namespace == resource.namespace).then(|| OwnerReference {
        api_version: resource.kind.api_version(),
        kind: resource.kind.name().to_owned(),
        name: resource.name.clone(),
        uid: resource.uid.clone(),
        ..OwnerReference::default()
    });
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            annotations: Some(BTreeMap::from([
                (OWNER.to_owned(), resource.id()),
                (annotation.0.to_owned(), annotation.1),
            ])),
            owner_references: owner.map(|owner| vec![owner]),
            resource_version: old.and_then(ResourceExt::resource_version),
            ..ObjectMeta::default()
        },
        data: Some(BTreeMap::from([(key.to_owned(), ByteString(value.into()))])),
        ..Secret::default()
    };
    match old {
        Some(_) => secrets.patch(name, &PatchParams::default(), &Patch::Merge(&secret)).await,
        None => secrets.create(&PostParams::default(), &secret).await,
    }
}
