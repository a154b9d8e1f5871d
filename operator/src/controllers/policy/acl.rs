//! Syncs `ConsulACLPolicy` and `ConsulACLToken` resources, as one of the jobs of `crate::controllers::policy`.
//!
//! ACL entries have no meta, so the end of an entry's description records its resource and datacenter.
//!
//! Invariants
//! - A policy, role or Secret that the operator did not create is never overwritten.
//! - A revoked token's secret is not used again. One that a restore has removed is created again from its Secret.

mod gateways;
mod grants;
mod issued;
mod policies;
#[cfg(test)]
mod tests;
mod tokens;

use std::time::Duration;

use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::transport::Boxed;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::controllers::ReconcileError;
use crate::controllers::datacenter::read_replication_token;
use crate::controllers::policy::gateways::declared;
use crate::controllers::policy::pass::{Job, Pass, Progress};
use crate::controllers::policy::resource::{Desired, Problem, Resource};

const KINDS: &[Kind] = &[Kind::AclPolicy, Kind::AclToken];
/// Maximum length of a policy's name on the servers.
const POLICY_NAME_BYTES_MAX: usize = 128;

/// The job.
#[derive(Default)]
pub(crate) struct Acls {
    /// Whether the last pass found neither resources nor entries of theirs.
    is_idle: bool,
}

/// The fields of a listed policy, role or token that the operator reads.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct AclEntry {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    name: String,
    description: String,
    policies: Vec<Link>,
    roles: Vec<Link>,
}

#[derive(Debug, Deserialize)]
struct Link {
    #[serde(rename = "Name", default)]
    name: String,
}

/// Validates the translated spec of the resource `name`, and completes `desired`.
pub(crate) fn check(kind: Kind, name: &str, body: &Value, desired: Desired) -> Result<Desired, Problem> {
    if kind == Kind::AclPolicy && (name.contains('.') || name.len() > POLICY_NAME_BYTES_MAX) {
        let limit = format!("at most {POLICY_NAME_BYTES_MAX} characters and no dots");
        return Err(Problem::invalid(format!("metadata.name: the name of an ACL policy has {limit}")));
    }
    let grantees = body["GrantTo"].as_array().into_iter().flatten().enumerate();
    let grantees = grantees.flat_map(|(at, grantee)| {
        let fields = [("namespace", "Namespace"), ("serviceAccount", "ServiceAccount")];
        fields.map(|(field, key)| (format!("grantTo[{at}].{field}"), &grantee[key]))
    });
    let secret = [("secretName", "SecretName"), ("secretNamespace", "SecretNamespace")];
    for (field, value) in grantees.chain(secret.map(|(field, key)| (field.to_owned(), &body[key]))) {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
        if value.as_str().is_some_and(|string| !string.bytes().all(is_allowed) || string.starts_with(['.', '-'])) {
            return Err(Problem::invalid(format!("spec.{field}: {value} is not the name of a Kubernetes object")));
        }
    }
    Ok(Desired { body: Some(body.to_string()), ..desired })
}

impl Job for Acls {
    fn name(&self) -> &'static str {
        "ACLs"
    }

    fn kinds(&self) -> &'static [Kind] {
        KINDS
    }

    fn triggers(&self) -> &'static [Kind] {
        &[Kind::AclPolicy, Kind::AclToken, Kind::IngressGateway, Kind::TerminatingGateway]
    }

    fn interval(&self) -> Duration {
        // A pass lists all tokens, one for each pod.
        Duration::from_secs(10)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}

impl Acls {
    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let Pass { snapshot, datacenter, servers, reporter } = *pass;
        let declared = declared(pass).await?;
        let has_gateways = declared.as_ref().is_some_and(|it| !it.gateways.is_empty());
        let has_resources = has_gateways || snapshot.resources_of(datacenter, KINDS).len() > 0;
        let listed = KINDS.iter().filter(|kind| snapshot.manages(datacenter, **kind)).count();
        if listed == 0 || self.is_idle && !has_resources {
            return Ok(Progress::Done);
        }
        self.is_idle = false;
        let policies: Vec<AclEntry> = servers.get("/v1/acl/policies", &[]).await?;
        let tokens: Vec<AclEntry> = servers.get("/v1/acl/tokens", &[]).await?;
        let (mut outcomes, existing) = policies::sync(pass, &policies).await?;
        if snapshot.manages(datacenter, Kind::AclPolicy) {
            // A secondary's own token is local, and policies and roles are written in the primary.
            let global = read_replication_token(&reporter.client, datacenter).await?.map(|it| servers.with_token(&it));
            let pass = &Pass { servers: global.as_ref().unwrap_or(servers), ..*pass };
            let of_gateways = gateways::sync(pass, declared.as_ref(), &policies).await?;
            grants::sync(pass, &mut outcomes, &existing, &of_gateways, &tokens).await?;
        }
        outcomes.extend(tokens::sync(pass, &tokens, &existing).await?);
        let owns = |entries: &[AclEntry], kind| entries.iter().any(|entry| entry.owner(kind, datacenter).is_some());
        let of_gateway = |policy: &AclEntry| gateways::account(policy, &datacenter.spec.datacenter).is_some();
        let has_entries =
            owns(&policies, Kind::AclPolicy) || owns(&tokens, Kind::AclToken) || policies.iter().any(of_gateway);
        self.is_idle = listed == KINDS.len() && !has_resources && !has_entries;
        Ok(reporter.report(outcomes).await)
    }
}

impl AclEntry {
    /// The resource of this kind that the operator of `datacenter` wrote the entry for.
    fn owner(&self, kind: Kind, datacenter: &ConsulDatacenter) -> Option<&str> {
        let rest =
            self.description.strip_suffix(']')?.strip_suffix(&datacenter.spec.datacenter)?.strip_suffix(" in ")?;
        rest.rsplit_once('[')?.1.strip_prefix(kind.name())?.strip_prefix(' ')
    }
}

/// An entry's description: the user's `note`, followed by what [`AclEntry::owner`] reads.
fn description(note: &str, resource: &Resource, datacenter: &ConsulDatacenter) -> String {
    let marked = format!("{note} [{} {} in {}]", resource.kind.name(), resource.id(), datacenter.spec.datacenter);
    marked.trim_start().to_owned()
}

/// The spec of a valid resource, whose fields [`check`] has verified.
fn spec<T: DeserializeOwned + Default>(resource: &Resource) -> T {
    resource.body().and_then(|body| serde_json::from_str(body).ok()).unwrap_or_default()
}
