//! `grantTo`: gives policies to the sidecars of a ServiceAccount.
//!
//! Each ServiceAccount with a grant has one ACL role. The servers link it to a pod's token at login, and the operator
//! links it to the tokens of pods that logged in earlier. Changing the role therefore reaches all pods at once.
//! A secondary datacenter in this cluster gets roles of its own, and its pods' tokens are updated through `?dc=`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_types::acl::service_account_role;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AclEntry, spec};
use crate::controllers::ReconcileError;
use crate::controllers::policy::pass::{Pass, split_rejection};
use crate::controllers::policy::resource::{Problem, Reason};
use crate::controllers::policy::snapshot::reaches;
use crate::controllers::policy::status::Outcome;
use crate::k8s::names::INJECTED_LABEL;
use crate::servers::{Query, ServerError, User};

/// A login token's description is this, followed by its node.
const LOGIN_PREFIX: &str = "token created via login of ";

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantSpec {
    grant_to: Vec<Grantee>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Grantee {
    namespace: String,
    service_account: String,
    /// Whether its pods are those of a gateway, which have no sidecar.
    #[serde(skip)]
    is_gateway: bool,
}

/// A role as it should be.
#[derive(Default)]
struct Role {
    /// `None` if the role only retains the grants of resources with a bad update.
    grantee: Option<Grantee>,
    /// The secondary datacenter whose pods get it.
    secondary: Option<String>,
    policies: BTreeSet<String>,
}

/// Syncs the roles with the policy resources in `outcomes`, and records failures there. `existing` names all policies.
/// `of_gateways` has the policies of gateways, each with its ServiceAccount in the datacenter's namespace.
pub(super) async fn sync(
    pass: &Pass<'_>,
    outcomes: &mut [Outcome<'_>],
    existing: &BTreeSet<String>,
    of_gateways: &BTreeMap<String, String>,
    tokens: &[AclEntry],
) -> Result<(), ReconcileError> {
    let datacenter = &pass.datacenter.spec.datacenter;
    let description = format!("Grants of ConsulACLPolicy resources in {datacenter}");
    let stored: Vec<AclEntry> = pass.servers.get("/v1/acl/roles", &[]).await?;
    let mut roles: BTreeMap<String, Role> = BTreeMap::new();
    let mut synced = BTreeSet::new();
    for resource in outcomes.iter().filter(|outcome| outcome.synced.is_ok()).map(|outcome| outcome.resource) {
        synced.insert(resource.name.as_str());
        for grantee in spec::<GrantSpec>(resource).grant_to {
            let secondaries = pass.snapshot.secondaries_with(pass.datacenter, &grantee.namespace);
            for secondary in secondaries.into_iter().map(Some).chain([None]) {
                let home = secondary.unwrap_or(datacenter);
                let name = service_account_role(home, &grantee.namespace, &grantee.service_account);
                let role = roles.entry(name).or_default();
                role.policies.insert(resource.name.clone());
                (role.grantee, role.secondary) = (Some(grantee.clone()), secondary.map(str::to_owned));
            }
        }
    }
    for (policy, account) in of_gateways {
        let namespace = pass.datacenter.namespace().unwrap_or_default();
        let role = roles.entry(service_account_role(datacenter, &namespace, account)).or_default();
        role.policies.insert(policy.clone());
        role.grantee = Some(Grantee { namespace, service_account: account.clone(), is_gateway: true });
    }
    // A resource that is not synced keeps its last good grants.
    let listed = &pass.snapshot.kinds[&lictor_crds::policy::Kind::AclPolicy].resources;
    let is_retained = |policy: &String| {
        existing.contains(policy) && !synced.contains(policy.as_str()) && listed.iter().any(|it| it.name == *policy)
    };
    for role in stored.iter().filter(|role| role.description == description) {
        let retained: Vec<_> = role.policies.iter().map(|link| link.name.clone()).filter(is_retained).collect();
        if retained.is_empty() && !roles.contains_key(&role.name) {
            let user = user_of(pass, &role.policies.iter().map(|link| link.name.clone()).collect()).await;
            pass.servers.delete(&format!("/v1/acl/role/{}", role.id), &user.query(&[])).await?;
        } else {
            roles.entry(role.name.clone()).or_default().policies.extend(retained);
        }
    }
    for (name, role) in &roles {
        let mut result = write(pass, name, role, &description, stored.iter().find(|it| it.name == *name)).await?;
        if let (Ok(()), Some(grantee)) = (&result, &role.grantee) {
            result = match &role.secondary {
                None => link_running_pods(pass, name, grantee, tokens, &[]).await?,
                Some(secondary) => link_remote_pods(pass, name, grantee, secondary).await,
            };
        }
        if let Err(problem) = result {
            if role.grantee.as_ref().is_some_and(|it| it.is_gateway) {
                tracing::warn!(role = name, error = problem.message, "failed to grant a gateway its permissions");
            }
            let affected = outcomes.iter_mut().filter(|it| role.policies.contains(&it.resource.name));
            affected.filter(|it| it.synced.is_ok()).for_each(|outcome| outcome.synced = Err(problem.clone()));
        }
    }
    Ok(())
}

async fn write(
    pass: &Pass<'_>,
    name: &str,
    role: &Role,
    description: &str,
    stored: Option<&AclEntry>,
) -> Result<Result<(), Problem>, ServerError> {
    let path = match stored {
        None => "/v1/acl/role".to_owned(),
        Some(stored) if stored.description != description => {
            let message =
                format!("spec.grantTo: the ACL role {name:?} was not created by the operator: delete it first");
            return Ok(Err(Problem::new(Reason::Conflict, message)));
        }
        Some(stored) if stored.policies.iter().map(|it| it.name.clone()).collect::<BTreeSet<_>>() == role.policies => {
            return Ok(Ok(()));
        }
        Some(stored) => format!("/v1/acl/role/{}", stored.id),
    };
    let policies: Vec<_> = role.policies.iter().map(|policy| json!({ "Name": policy })).collect();
    let request = json!({ "Name": name, "Description": description, "Policies": policies });
    let linked = stored.iter().flat_map(|it| &it.policies).map(|link| link.name.clone()).collect();
    let user = user_of(pass, &(&role.policies ^ &linked)).await;
    Ok(split_rejection(pass.servers.put(&path, &user.query(&[]), &request).await)?.map(drop))
}

/// The user who has changed the grants of one of `policies`.
async fn user_of(pass: &Pass<'_>, policies: &BTreeSet<String>) -> User {
    let resources = pass.snapshot.resources_of(pass.datacenter, &[lictor_crds::policy::Kind::AclPolicy]);
    pass.user_of_write(&Vec::from_iter(resources.filter(|it| policies.contains(&it.name)).map(AsRef::as_ref))).await
}

/// A secondary that is down does not fail the pass. Its pods get the role once it is back.
async fn link_remote_pods(pass: &Pass<'_>, role: &str, grantee: &Grantee, secondary: &str) -> Result<(), Problem> {
    if !reaches(pass.datacenter, secondary) {
        return Ok(());
    }
    let query = [("dc", secondary)];
    let linked = async {
        // Until the role is replicated, the secondary refuses a link to it.
        let roles: Vec<AclEntry> = pass.servers.get("/v1/acl/roles", &query).await?;
        if !roles.iter().any(|it| it.name == role) {
            return Ok(Ok(()));
        }
        let tokens: Vec<AclEntry> = pass.servers.get("/v1/acl/tokens", &query).await?;
        link_running_pods(pass, role, grantee, &tokens, &query).await
    };
    linked.await.unwrap_or_else(|error| {
        let message = format!("spec.grantTo: failed to update the tokens of the pods in {secondary}: {error}");
        Err(Problem::new(Reason::ConsulAgentError, message))
    })
}

async fn link_running_pods(
    pass: &Pass<'_>,
    role: &str,
    Grantee { namespace, service_account, is_gateway }: &Grantee,
    tokens: &[AclEntry],
    query: Query<'_>,
) -> Result<Result<(), Problem>, ReconcileError> {
    let labels = format!("{INJECTED_LABEL}={}", !is_gateway);
    let fields = format!("spec.serviceAccountName={service_account}");
    let selector = ListParams::default().labels(&labels).fields(&fields);
    let pods = Api::<Pod>::namespaced(pass.reporter.client.clone(), namespace).list_metadata(&selector).await?;
    let logins: BTreeSet<_> = pods.iter().map(|pod| format!("{LOGIN_PREFIX}{}.{namespace}", pod.name_any())).collect();
    for token in tokens {
        if !logins.contains(&token.description) || token.roles.iter().any(|link| link.name == role) {
            continue;
        }
        match link(pass, token, role, query).await {
            // The token is gone, because its pod has left since the list.
            Ok(()) | Err(ServerError::Refused { status: 403 | 404, .. }) => {}
            Err(ServerError::Refused { message, .. }) => {
                let message = format!(
                    "spec.grantTo: failed to update the token of a pod in {namespace:?}, which servers of release 0.1.0 \
                     cannot do: {message}"
                );
                return Ok(Err(Problem::new(Reason::ConsulAgentError, message)));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Ok(()))
}

async fn link(pass: &Pass<'_>, token: &AclEntry, role: &str, query: Query<'_>) -> Result<(), ServerError> {
    let path = format!("/v1/acl/token/{}", token.accessor_id);
    let mut request: Value = pass.servers.get(&path, query).await?;
    let mut roles = request["Roles"].as_array().cloned().unwrap_or_default();
    roles.push(json!({ "Name": role }));
    request["Roles"] = roles.into();
    // An update keeps the stored expiration, which the response shows rounded.
    request["ExpirationTime"] = Value::Null;
    pass.servers.put(&path, query, &request).await.map(drop)
}
