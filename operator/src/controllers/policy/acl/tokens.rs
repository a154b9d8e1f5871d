//! Syncs `ConsulACLToken` resources to ACL tokens and Secrets. A token's accessor ID is its resource's UID.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};
use lictor_crds::policy::Kind;
use lictor_runtime::{Rng, SystemRng};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AclEntry, description, issued, spec};
use crate::controllers::ReconcileError;
use crate::controllers::policy::authorize::{Decision, Owners, authorize};
use crate::controllers::policy::owned_secret::{self, Content, OWNER};
use crate::controllers::policy::pass::{Pass, split_rejection};
use crate::controllers::policy::resource::{Problem, Reason, Resource, split_id};
use crate::controllers::policy::status::{Outcome, stored_in};
use crate::k8s::digest::digest;

const KINDS: &[Kind] = &[Kind::AclToken];
/// The Secret's annotation with a digest of the token that the operator wrote, which shows an edit.
const DIGEST: &str = "lictor.dev/token-digest";
/// The Secret's key.
const KEY: &str = "token";

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TokenSpec {
    policies: BTreeSet<String>,
    service_identities: BTreeSet<String>,
}

/// Syncs all tokens. `policies` names the policies that exist.
pub(super) async fn sync<'a>(
    pass: &Pass<'a>,
    tokens: &[AclEntry],
    policies: &BTreeSet<String>,
) -> Result<Vec<Outcome<'a>>, ReconcileError> {
    let Pass { snapshot, datacenter, servers, .. } = *pass;
    for token in tokens {
        let Some(owner) = token.owner(Kind::AclToken, datacenter) else { continue };
        let owner_state =
            snapshot.owner_state(datacenter, Kind::AclToken, owner, &|resource| resource.uid == token.accessor_id);
        if pass.may_delete(Kind::AclToken, owner, owner_state).await? {
            // The resource was applied again while its token was valid, so the new one keeps the value.
            if snapshot.resources_of(datacenter, KINDS).any(|resource| resource.id() == owner) {
                issued::forget(pass, owner).await?;
            }
            let user = pass.user_of_deletion(Kind::AclToken, owner).await;
            servers.delete(&format!("/v1/acl/token/{}", token.accessor_id), &user.query(&[])).await?;
            tracing::info!(accessor_id = token.accessor_id, owner, "revoked ACL token");
        }
    }
    let accessors: BTreeSet<_> = tokens.iter().map(|token| token.accessor_id.as_str()).collect();
    let holds = |resource: &Resource| accessors.contains(resource.uid.as_str());
    let mut outcomes = Vec::new();
    for Decision { resource, verdict, .. } in authorize(snapshot, datacenter, KINDS, &Owners::new(), &holds) {
        let written = match verdict {
            Ok(()) => match write(pass, resource, holds(resource), policies).await {
                Err(ReconcileError::Kubernetes(kube::Error::Api(status))) => {
                    let message = format!("failed to access Secret {}: {}", resource.target, status.message);
                    Err(Problem::new(Reason::SecretError, message))
                }
                Err(ReconcileError::Servers(error)) => split_rejection(Err(error))?,
                written => written?,
            },
            Err(problem) => Err(problem),
        };
        let is_written = written == Ok(true);
        outcomes.push(Outcome { is_written, ..Outcome::new(resource, written.map(|_| stored_in(datacenter))) });
    }
    Ok(outcomes)
}

/// Makes token and Secret agree with the spec and with each other. Returns whether that took a write.
async fn write(
    pass: &Pass<'_>,
    resource: &Resource,
    exists: bool,
    policies: &BTreeSet<String>,
) -> Result<Result<bool, Problem>, ReconcileError> {
    let (namespace, name) = split_id(&resource.target);
    let secrets = Api::<Secret>::namespaced(pass.reporter.client.clone(), namespace);
    let secret = secrets.get_opt(name).await?;
    if secret.as_ref().is_some_and(|secret| secret.annotations().get(OWNER) != Some(&resource.id())) {
        let message = format!(
            "Secret {} belongs to someone else: change spec.secretName, or delete the Secret if nothing needs it",
            resource.target
        );
        return Ok(Err(Problem::new(Reason::Conflict, message)));
    }
    let path = format!("/v1/acl/token/{}", resource.uid);
    let token: Value = if exists { pass.servers.get(&path, &[]).await? } else { Value::Null };
    let delivered = secret.as_ref().and_then(|secret| str::from_utf8(&secret.data.as_ref()?.get(KEY)?.0).ok());
    let is_delivered = delivered.is_some_and(|it| token["SecretID"] == it);
    // `None` for a Secret of release 0.2.0.
    let is_unedited =
        secret.as_ref().and_then(|secret| Some(*secret.annotations().get(DIGEST)? == digest(&json!(delivered))));
    let is_recorded = match delivered {
        Some(value) => issued::is_recorded(pass, &resource.id(), value).await?,
        None => false,
    };
    let reusable = delivered.filter(|value| !is_recorded && is_unedited.unwrap_or(!exists && is_uuid(value)));
    if exists && !is_delivered {
        let user = pass.user_of_write(&[resource]).await;
        pass.servers.delete(&path, &user.query(&[])).await?;
        tracing::info!(resource = resource.id(), "revoked ACL token, because its Secret does not have it");
    }

    let spec: TokenSpec = spec(resource);
    if let Some(missing) = spec.policies.difference(policies).next() {
        let message = format!("spec.policies: the ACL policy {missing:?} does not exist: create it");
        return Ok(Err(Problem::new(Reason::ConsulAgentError, message)));
    }
    let entries =
        |key: &str, names: &BTreeSet<String>| names.iter().map(|name| json!({ key: name })).collect::<Value>();
    let mut request = json!({
        "AccessorID": resource.uid,
        "Description": description("", resource, pass.datacenter),
        "Policies": entries("Name", &spec.policies),
        "ServiceIdentities": entries("ServiceName", &spec.service_identities),
    });
    let Some(value) = delivered.filter(|_| is_delivered) else {
        // Created first, so that a pod never starts with a token that the servers do not know.
        let value = reusable.map_or_else(|| SystemRng.uuid(), str::to_owned);
        request["SecretID"] = value.as_str().into();
        let user = pass.user_of_write(&[resource]).await;
        pass.servers.put("/v1/acl/token", &user.query(&[]), &request).await?;
        deliver(&secrets, resource, &value, secret.as_ref()).await?;
        issued::record(pass, &resource.id(), &value).await?;
        tracing::info!(
            resource = resource.id(),
            secret = resource.target,
            is_new = reusable.is_none(),
            "issued ACL token"
        );
        return Ok(Ok(true));
    };
    if is_unedited != Some(true) {
        deliver(&secrets, resource, value, secret.as_ref()).await?;
    }
    if !is_recorded {
        issued::record(pass, &resource.id(), value).await?;
    }
    if is_current(&token, &request) {
        return Ok(Ok(false));
    }
    let user = pass.user_of_write(&[resource]).await;
    pass.servers.put(&path, &user.query(&[]), &request).await?;
    Ok(Ok(true))
}

fn is_uuid(value: &str) -> bool {
    value.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && value.bytes().all(|it| it == b'-' || it.is_ascii_hexdigit())
}

/// Whether `token` grants what `request` does, and no more.
fn is_current(token: &Value, request: &Value) -> bool {
    let names = |of: &Value, list: &str, key: &str| -> BTreeSet<String> {
        of[list].as_array().into_iter().flatten().map(|entry| entry[key].to_string()).collect()
    };
    let lists = [
        ("Policies", "Name"),
        ("ServiceIdentities", "ServiceName"),
        ("Roles", "Name"),
        ("NodeIdentities", "NodeName"),
        ("TemplatedPolicies", "TemplateName"),
    ];
    token["Description"] == request["Description"]
        && lists.iter().all(|(list, key)| names(token, list, key) == names(request, list, key))
}

async fn deliver(
    secrets: &Api<Secret>,
    resource: &Resource,
    token: &str,
    old: Option<&Secret>,
) -> Result<(), ReconcileError> {
    let content = Content { id: &resource.target, key: KEY, value: token, annotation: (DIGEST, digest(&json!(token))) };
    owned_secret::write(secrets, resource, content, old).await?;
    Ok(())
}
