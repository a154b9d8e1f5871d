//! Writes the desired resources with server-side apply. Requires a client.
//!
//! An object is read first, and not written if neither it nor its desired state changed since the last apply.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use kube::api::{DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use super::Pass;
use super::build::{self, Desired, MAY_BOOTSTRAP, Object, RetainedSecret};
use super::reconcile_cache::LastApplied;
use crate::k8s::digest::digest;
use crate::k8s::error::{ApiError, brief};
use crate::k8s::json::typed;
use crate::k8s::names::FIELD_MANAGER;

/// Field manager for the data of retained Secrets. It differs from the manager that applies, so applying such a
/// Secret without data does not remove the data.
const KEYS_MANAGER: &str = "lictor-operator-keys";

/// The result of applying the desired resources.
#[derive(Clone, Debug)]
pub(super) struct Applied {
    /// The StatefulSet, with its status.
    pub stateful_set: StatefulSet,
    /// Cluster IP of the DNS Service.
    pub dns_address: Option<String>,
    /// An alias whose name another Service has.
    pub taken_alias: Option<String>,
}

/// Applies all resources, Secrets first: a server must not start before its permanent keys are stored.
pub(super) async fn apply(pass: &Pass<'_>, desired: &Desired) -> Result<Applied, ApiError> {
    let Desired { retained_secrets, objects, services, stateful_set, .. } = desired;

    // Beside a certificate of the lost CA, the new CA would look like a saved copy that overwrote the live one.
    if pass.observed.keys.server_ca.is_none() && pass.observed.keys.server_tls.is_some() {
        let name = pass.names.server_tls();
        let deleted = pass.api::<Secret>().delete(&name, &DeleteParams::default()).await;
        deleted.map_err(ApiError::of("delete Secret", &name))?;
    }

    for secret in retained_secrets {
        put_retained(pass, secret).await?;
    }
    for object in objects {
        put(pass, object).await?;
    }

    prune_services(pass, services).await?;
    let mut dns_address = None;
    let mut taken_alias = None;
    for service in services {
        let name = service.name_any();
        if is_foreign_alias(pass, &name).await? {
            taken_alias = Some(name);
            continue;
        }

        let applied = put(pass, &Object::of(service)).await?;
        if name == pass.names.dns() {
            dns_address = applied.data["spec"]["clusterIP"].as_str().map(str::to_owned);
        }
    }

    let applied = put(pass, stateful_set).await?;
    let stateful_set = typed(&json!(applied))
        .map_err(|error| ApiError::of("decode StatefulSet", &stateful_set.name)(kube::Error::SerdeError(error)))?;

    Ok(Applied { stateful_set, dns_address, taken_alias })
}

/// Why the API server would reject `object`, by a dry run. `None` if it would not, or has accepted it before.
pub(super) async fn rejection(
    pass: &Pass<'_>,
    Object { resource, name, body }: &Object,
) -> Result<Option<String>, ApiError> {
    let key = format!("{} {name}", resource.kind);
    let last = pass.context.cache.with(pass.datacenter, |entry| entry.applied.get(&key).cloned());
    if last.is_some_and(|last| last.digest == digest(body)) {
        return Ok(None);
    }

    let objects = Api::<DynamicObject>::namespaced_with(pass.context.client.clone(), &pass.names.namespace, resource);
    let params = PatchParams::apply(FIELD_MANAGER).force().dry_run();
    match objects.patch(name, &params, &Patch::Apply(body)).await {
        Ok(_) => Ok(None),
        // Server-side apply reports a field that its schema lacks with the status 500.
        Err(kube::Error::Api(status))
            if matches!(status.code, 400 | 422) || status.message.contains("not declared in schema") =>
        {
            Ok(Some(brief(&kube::Error::Api(status))))
        }
        Err(error) => Err(ApiError::of("apply as a dry run", &key)(error)),
    }
}

/// Takes the servers' permission to bootstrap away, and changes nothing else. A reconcile that applies no objects still
/// reports the new state, which the loss of all volumes must then not replace.
pub(super) async fn forbid_bootstrap(pass: &Pass<'_>) -> Result<(), ApiError> {
    let params = PatchParams::default();

    let config_maps = pass.api::<ConfigMap>();
    let name = pass.names.server_config();
    let stored = config_maps.get_opt(&name).await.map_err(ApiError::of("read ConfigMap", &name))?;
    let config = stored.and_then(|stored| serde_json::from_str::<Value>(stored.data?.get("server.json")?).ok());
    if let Some(mut config) = config
        && config["bootstrap_expect"].as_u64() > Some(0)
    {
        config["bootstrap_expect"] = json!(0);
        let patch = Patch::Merge(json!({ "data": { "server.json": format!("{config:#}\n") } }));
        config_maps.patch(&name, &params, &patch).await.map_err(ApiError::of("update ConfigMap", &name))?;
    }

    if build::allows_bootstrap(&pass.observed) == Some(true) {
        let name = pass.names.server();
        let patch = json!({ "metadata": { "annotations": { MAY_BOOTSTRAP: "false" } } });
        let patched = pass.api::<StatefulSet>().patch(&name, &params, &Patch::Merge(patch)).await;
        patched.map_err(ApiError::of("annotate StatefulSet", &name))?;
    }

    Ok(())
}

/// Writes new or changed data, unless the Secret has changed since it was read. Then applies the metadata.
async fn put_retained(pass: &Pass<'_>, secret: &RetainedSecret) -> Result<(), ApiError> {
    let RetainedSecret { metadata, data, stored } = secret;
    let name = metadata.name.clone().unwrap_or_default();
    let field_manager = Some(KEYS_MANAGER.to_owned());

    match (data, stored) {
        (None, _) => {}
        (Some(data), None) => {
            let mut secret = Secret { data: Some(data.clone()), ..Secret::default() };
            secret.metadata.name = Some(name.clone());
            // Without them, the next reconcile would take the Secret for that of an earlier datacenter.
            secret.metadata.annotations.clone_from(&metadata.annotations);

            let params = PostParams { field_manager, ..PostParams::default() };
            pass.api::<Secret>().create(&params, &secret).await.map_err(ApiError::of("create Secret", &name))?;
        }
        (Some(data), Some(stored)) => {
            let mut patch = json!({ "metadata": { "resourceVersion": stored.resource_version }, "data": data });
            // A merge patch removes a key only if it is null.
            for key in stored.data.keys().filter(|key| !data.contains_key(*key)) {
                patch["data"][key] = Value::Null;
            }

            let params = PatchParams { field_manager, ..PatchParams::default() };
            let patched = pass.api::<Secret>().patch(&name, &params, &Patch::Merge(patch)).await;
            patched.map_err(ApiError::of("update Secret", &name))?;
        }
    }

    let without_data = Secret { metadata: metadata.clone(), ..Secret::default() };
    put(pass, &Object::of(&without_data)).await?;
    Ok(())
}

/// An alias such as `consul-server` may still belong to the installation that this one replaces.
async fn is_foreign_alias(pass: &Pass<'_>, name: &String) -> Result<bool, ApiError> {
    if !pass.datacenter.spec.expose.aliases.contains(name) {
        return Ok(false);
    }

    let stored = pass.api::<Service>().get_opt(name).await.map_err(ApiError::of("read Service", name))?;
    Ok(stored.is_some_and(|service| !pass.manages(&service.metadata)))
}

/// Applies `object` unless it is up to date, and returns it as stored.
pub(super) async fn put(pass: &Pass<'_>, Object { resource, name, body }: &Object) -> Result<DynamicObject, ApiError> {
    let objects = Api::<DynamicObject>::namespaced_with(pass.context.client.clone(), &pass.names.namespace, resource);
    let key = format!("{} {name}", resource.kind);
    let digest = digest(body);

    // The digest shows that the desired object is unchanged, and the resource version that the stored one is.
    let last = pass.context.cache.with(pass.datacenter, |entry| entry.applied.get(&key).cloned());
    if let Some(last) = last
        && last.digest == digest
        && let Some(stored) = objects.get_opt(name).await.map_err(ApiError::of("read", &key))?
        && stored.resource_version() == last.resource_version
    {
        return Ok(stored);
    }

    let params = PatchParams::apply(FIELD_MANAGER).force();
    let stored = objects.patch(name, &params, &Patch::Apply(body)).await.map_err(ApiError::of("apply", &key))?;

    let applied = LastApplied { digest, resource_version: stored.resource_version() };
    pass.context.cache.with(pass.datacenter, |entry| entry.applied.insert(key, applied));
    Ok(stored)
}

/// Deletes the datacenter's Services that are no longer desired, or that need another cluster IP, which is immutable.
async fn prune_services(pass: &Pass<'_>, desired: &[Service]) -> Result<(), ApiError> {
    let services = pass.api::<Service>();
    let selected = ListParams::default().labels(&pass.names.selector_text());
    let observed = services.list(&selected).await.map_err(ApiError::of("list the Services of", &pass.names.name))?;

    let cluster_ip = |service: &Service| service.spec.as_ref().and_then(|spec| spec.cluster_ip.clone());
    for service in observed {
        let name = service.name_any();
        let fits = |desired: &Service| {
            desired.name_any() == name && cluster_ip(desired).is_none_or(|fixed| Some(fixed) == cluster_ip(&service))
        };

        if pass.manages(&service.metadata) && !desired.iter().any(fits) {
            let deleted = services.delete(&name, &same_uid(service.uid())).await;
            deleted.map_err(ApiError::of("delete Service", &name))?;
        }
    }

    Ok(())
}

/// Parameters that delete only the object with this UID, not a successor with its name.
pub(super) fn same_uid(uid: Option<String>) -> DeleteParams {
    DeleteParams::background().preconditions(Preconditions { uid, resource_version: None })
}
