//! Passes the mesh CA's signing requests to cert-manager, and reports on any outside issuer.
//!
//! Invariants
//! - A failure here never fails the reconcile. It is reported in the condition `MeshIssuerReady`.
//! - The servers decide when to renew, and verify the chain. The operator sees no key.

use std::time::{Duration, SystemTime};

use http::Method;
use k8s_openapi::ByteString;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::IssuerRef;
use lictor_types::issuer::{self, IssuerStatus};
use serde::Deserialize;
use serde_json::{Value, json};

use super::conditions::Condition;
use super::status::Outcome;
use super::{Pass, apply};
use crate::k8s::digest::digest;
use crate::k8s::error::chain;
use crate::k8s::names::owned_metadata;
use crate::servers::ServerError;

const CONDITION: &str = "MeshIssuerReady";
/// Annotation with a digest of the spec that was requested, which a webhook may have added to.
const REQUESTED: &str = "lictor.dev/issued-for";
/// cert-manager never retries a request that has failed, so it is replaced at this age.
const RETRY_AFTER: Duration = Duration::from_secs(300);

pub(super) async fn sync(pass: &Pass<'_>, outcome: &mut Outcome) {
    let desired = pass.datacenter.spec.mesh_issuer_ref.as_ref();
    let observed = match read(pass).await {
        Ok(observed) => observed,
        // Servers before 0.4.0.
        Err(error) if error.status() == Some(404) => None,
        // Other conditions report unreachable servers.
        Err(_) => return,
    };
    let may_write =
        !pass.datacenter.spec.paused && pass.datacenter.status.as_ref().is_some_and(|it| it.has_its_state());
    let condition = match (desired, observed) {
        (None, None) => return outcome.status.conditions.retain(|condition| condition.type_ != CONDITION),
        (Some(desired), observed) if may_write => advance(pass, desired, observed.unwrap_or_default()).await,
        (None, Some(observed)) if may_write && !observed.name.is_empty() => {
            write(pass, Method::DELETE, "", Value::Null).await.map(|()| pending("returning to a generated root"))
        }
        (_, observed) => Ok(describe(&observed.unwrap_or_default())),
    };
    outcome.conditions.push(condition.unwrap_or_else(failed));
}

fn describe(status: &IssuerStatus) -> Condition {
    let current = match &*status.not_after {
        "" => "the previous CA still signs".to_owned(),
        time => format!("the issuer's certificate expires at {time}"),
    };
    match status {
        _ if !status.error.is_empty() => failed(format!("{}; {current}", status.error)),
        _ if !status.request.is_empty() => pending(format!("a signing request awaits the issuer; {current}")),
        _ if status.installing || status.not_after.is_empty() => pending(current),
        _ => Condition::new(CONDITION, true, "Issued", current),
    }
}

async fn advance(pass: &Pass<'_>, desired: &IssuerRef, mut status: IssuerStatus) -> Result<Condition, String> {
    let kind = desired.kind.as_deref().unwrap_or("Issuer");
    let selected = format!("{kind}.{}/{}", desired.group.as_deref().unwrap_or("cert-manager.io"), desired.name);
    if status.name != selected {
        write(pass, Method::PUT, "/request", json!({ "Name": selected })).await?;
        status = read(pass).await.map_err(|error| chain(&error))?.unwrap_or_default();
    }
    if status.request.is_empty() {
        return Ok(describe(&status));
    }
    let name = format!("{}-mesh-ca", pass.names.name);
    let spec = json!({
        "request": ByteString(status.request.into_bytes()),
        "issuerRef": desired,
        "isCA": true,
        "usages": ["cert sign", "crl sign", "digital signature"],
        "duration": format!("{}s", status.lifetime_seconds),
    });
    let context = |message: String| format!("CertificateRequest {name} for {selected}: {message}");
    request(pass, &name, spec).await.map(|progress| pending(context(progress))).map_err(context)
}

/// Takes the next step of a CertificateRequest, and describes its progress.
async fn request(pass: &Pass<'_>, name: &str, spec: Value) -> Result<String, String> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "CertificateRequest"));
    let requests = Api::<DynamicObject>::namespaced_with(pass.context.client.clone(), &pass.names.namespace, &resource);
    let unavailable = |error: kube::Error| format!("{error}; check that cert-manager is installed and running");
    let requested = digest(&spec);
    if let Some(stored) = requests.get_opt(name).await.map_err(unavailable)? {
        if !pass.owns(&stored.metadata) {
            return Err("it belongs to something else: delete it".into());
        }
        if stored.annotations().get(REQUESTED) == Some(&requested) {
            let progress = install(pass, &stored.data["status"]).await;
            if progress.is_ok()
                || stored.creation_timestamp().is_none_or(|it| pass.now < SystemTime::from(it.0) + RETRY_AFTER)
            {
                return progress;
            }
        }
        requests.delete(name, &apply::same_uid(stored.uid())).await.map_err(unavailable)?;
    }
    let mut object = DynamicObject::new(name, &resource).data(json!({ "spec": spec }));
    object.metadata = owned_metadata(pass.datacenter, name.to_owned());
    object.annotations_mut().insert(REQUESTED.into(), requested);
    requests.create(&PostParams::default(), &object).await.map_err(unavailable)?;
    Ok("created".into())
}

async fn install(pass: &Pass<'_>, status: &Value) -> Result<String, String> {
    let pem = |field: &str| String::from_utf8(ByteString::deserialize(&status[field]).ok()?.0).ok();
    if let Some(certificate) = pem("certificate") {
        let chain = format!("{certificate}\n{}", pem("ca").unwrap_or_default());
        return write(pass, Method::PUT, "/chain", json!({ "Chain": chain })).await.map(|()| "signed".into());
    }
    let ready =
        status["conditions"].as_array().into_iter().flatten().find(|it| it["type"] == "Ready").unwrap_or(&Value::Null);
    let message = ready["message"].as_str().unwrap_or("it awaits approval, or its issuer's controller").to_owned();
    if matches!(ready["reason"].as_str(), Some("Failed" | "Denied")) { Err(message) } else { Ok(message) }
}

async fn read(pass: &Pass<'_>) -> Result<Option<IssuerStatus>, ServerError> {
    let status = send(pass, Method::GET, "", Value::Null).await?;
    serde_json::from_value(status)
        .map_err(|error| ServerError::Decode { path: issuer::PATH.into(), reason: error.to_string() })
}

async fn write(pass: &Pass<'_>, method: Method, suffix: &str, body: Value) -> Result<(), String> {
    send(pass, method, suffix, body).await.map(drop).map_err(|error| match error.status() {
        Some(404) => "spec.meshIssuerRef needs servers of release 0.4.0 or later".into(),
        _ => chain(&error),
    })
}

async fn send(pass: &Pass<'_>, method: Method, suffix: &str, body: Value) -> Result<Value, ServerError> {
    let (servers, leader) = pass.leader().ok_or_else(|| ServerError::Unavailable("there is no leader".into()))?;
    servers.at(leader).send(method, &format!("{}{suffix}", issuer::PATH), body).await
}

fn pending(message: impl Into<String>) -> Condition {
    Condition::new(CONDITION, false, "Pending", message.into())
}

fn failed(message: String) -> Condition {
    Condition::new(CONDITION, false, "Failed", message)
}
