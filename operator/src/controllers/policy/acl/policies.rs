//! Syncs `ConsulACLPolicy` resources to ACL policies of the same names.

use std::collections::BTreeSet;

use lictor_crds::policy::Kind;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AclEntry, description, spec};
use crate::controllers::ReconcileError;
use crate::controllers::policy::authorize::{Decision, Owners, authorize};
use crate::controllers::policy::pass::{Pass, split_rejection};
use crate::controllers::policy::resource::{Problem, Reason, Resource};
use crate::controllers::policy::status::{Outcome, stored_in};
use crate::servers::ServerError;

const KINDS: &[Kind] = &[Kind::AclPolicy];

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PolicySpec {
    rules: String,
    description: String,
}

/// Returns the outcomes, and the names of all policies that exist afterwards.
pub(super) async fn sync<'a>(
    pass: &Pass<'a>,
    policies: &[AclEntry],
) -> Result<(Vec<Outcome<'a>>, BTreeSet<String>), ReconcileError> {
    let Pass { snapshot, datacenter, servers, .. } = *pass;
    let named = |resource: &Resource| policies.iter().find(|policy| policy.name == resource.name);
    let holds = |it: &Resource| named(it).and_then(|policy| policy.owner(it.kind, datacenter)) == Some(&it.id());
    let mut existing: BTreeSet<_> = policies.iter().map(|policy| policy.name.clone()).collect();
    let mut outcomes = Vec::new();
    for Decision { resource, verdict, .. } in authorize(snapshot, datacenter, KINDS, &Owners::new(), &holds) {
        let written = match verdict {
            Ok(()) => write(pass, resource, named(resource)).await?,
            Err(problem) => Err(problem),
        };
        let is_written = written == Ok(true);
        existing.extend(is_written.then(|| resource.name.clone()));
        outcomes.push(Outcome { is_written, ..Outcome::new(resource, written.map(|_| stored_in(datacenter))) });
    }
    for policy in policies {
        let Some(owner) = policy.owner(Kind::AclPolicy, datacenter) else { continue };
        let is_taken_over = outcomes.iter().any(|it| it.synced.is_ok() && it.resource.name == policy.name);
        let owner_state =
            snapshot.owner_state(datacenter, Kind::AclPolicy, owner, &|resource| resource.name == policy.name);
        if !is_taken_over && pass.may_delete(Kind::AclPolicy, owner, owner_state).await? {
            let user = pass.user_of_deletion(Kind::AclPolicy, owner).await;
            servers.delete(&format!("/v1/acl/policy/{}", policy.id), &user.query(&[])).await?;
            existing.remove(&policy.name);
            tracing::info!(policy = policy.name, owner, "deleted ACL policy");
        }
    }
    Ok((outcomes, existing))
}

/// Creates or updates the policy. Returns whether that was necessary.
async fn write(
    pass: &Pass<'_>,
    resource: &Resource,
    stored: Option<&AclEntry>,
) -> Result<Result<bool, Problem>, ServerError> {
    let spec: PolicySpec = spec(resource);
    let description = description(&spec.description, resource, pass.datacenter);
    let mut path = "/v1/acl/policy".to_owned();
    if let Some(stored) = stored {
        if stored.owner(resource.kind, pass.datacenter).is_none() && !resource.status.was_stored_in(pass.datacenter) {
            let message = format!(
                "the ACL policy {:?} was not created by a resource: choose another name, because deleting it takes it from its tokens",
                stored.name
            );
            return Ok(Err(Problem::new(Reason::ExternallyManagedConfigError, message)));
        }
        path = format!("{path}/{}", stored.id);
        let policy: Value = pass.servers.get(&path, &[]).await?;
        let is_everywhere = policy["Datacenters"].as_array().is_none_or(Vec::is_empty);
        if policy["Rules"] == spec.rules && stored.description == description && is_everywhere {
            return Ok(Ok(false));
        }
    }
    let request = json!({ "Name": resource.name, "Description": description, "Rules": spec.rules });
    let user = pass.user_of_write(&[resource]).await;
    let written = split_rejection(pass.servers.put(&path, &user.query(&[]), &request).await)?;
    Ok(written.map(|_| true).map_err(|problem| match problem.message.split_once("Failed to parse ACL rules: ") {
        Some((_, cause)) => Problem::invalid(format!("spec.rules: {cause}")),
        None => problem,
    }))
}
