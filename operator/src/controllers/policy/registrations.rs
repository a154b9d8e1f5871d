//! The job that syncs `Registration` resources to the catalog.
//!
//! An instance records its resource and a hash of the spec in its meta. Only the hash is compared, so that an external
//! monitor can update the check.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_client::encode_path;
use lictor_crds::policy::Kind;
use lictor_runtime::transport::Boxed;
use lictor_types::Registration;
use lictor_types::namespace_wildcard::NAMESPACE_META;
use lictor_types::namespaced::split;
use serde::Deserialize;
use serde_json::{Value, json};

use super::authorize::{Decision, Owners, authorize};
use super::catalog::{self, Instance};
use super::pass::{Job, Pass, Progress, split_rejection};
use super::resource::{Desired, Problem, Resource};
use super::status::{Outcome, stored_in};
use crate::controllers::ReconcileError;
use crate::servers::{ServerError, Servers};

const KINDS: &[Kind] = &[Kind::Registration];
/// The meta key with the resource's name. Keys of service meta cannot contain `.` or `/`.
const OWNER: &str = "lictor-registration";
/// The meta key with the hash of the spec.
const HASH: &str = "lictor-registration-hash";

/// The job.
#[derive(Default)]
pub(super) struct Registrations {
    /// Whether the last pass found neither resources nor instances.
    is_idle: bool,
}

/// Validates a translated spec, and completes `desired`.
pub(super) fn check(mut body: Value, desired: Desired) -> Result<Desired, Problem> {
    if body["Address"].as_str().is_none_or(str::is_empty) && body["SkipNodeUpdate"] != true {
        return Err(Problem::invalid("spec.address: required unless skipNodeUpdate is true"));
    }
    if body["Service"]["Port"].as_i64().is_some_and(|port| u16::try_from(port).is_err()) {
        return Err(Problem::invalid("spec.service.port: must be from 0 to 65535"));
    }
    // The operator has already selected the datacenter by it.
    body["Datacenter"] = "".into();
    Registration::deserialize(&body).map_err(|error| Problem::invalid(format!("spec: {error}")))?;
    Ok(Desired { body: Some(body.to_string()), ..desired })
}

/// The lower-case name of the service, if the Registration assigns it to the namespace in that name.
pub(super) fn assigned_name(resource: &Resource) -> Option<String> {
    let body: Value = resource.body()?.parse().ok()?;
    let name = body["Service"]["Service"].as_str()?.to_ascii_lowercase();
    (body["Service"]["Meta"][NAMESPACE_META] == split(&name)?.0).then_some(name)
}

impl Job for Registrations {
    fn name(&self) -> &'static str {
        "registrations"
    }

    fn kinds(&self) -> &'static [Kind] {
        KINDS
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(10)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}

impl Registrations {
    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let Pass { snapshot, datacenter, servers, reporter } = *pass;
        let has_resources = snapshot.resources_of(datacenter, KINDS).len() > 0;
        if !snapshot.manages(datacenter, Kind::Registration) || self.is_idle && !has_resources {
            return Ok(Progress::Done);
        }
        self.is_idle = false;
        let target = |instance: &Instance| format!("{}/{}", instance.node, instance.service_id).to_ascii_lowercase();
        let observed = catalog::search(servers, &format!("{OWNER:?} in ServiceMeta")).await?;
        let instances: BTreeMap<_, _> = observed.into_iter().map(|instance| (target(&instance), instance)).collect();
        for (target, instance) in &instances {
            let owner = instance.meta(OWNER).unwrap_or_default();
            let owner_state =
                snapshot.owner_state(datacenter, Kind::Registration, owner, &|resource| resource.target == *target);
            if pass.may_delete(Kind::Registration, owner, owner_state).await? {
                let request = json!({ "Node": instance.node, "ServiceID": instance.service_id });
                servers.put("/v1/catalog/deregister", &[], &request).await?;
                tracing::info!(instance = target, owner, "deregistered instance");
            }
        }
        let meta = |resource: &Resource, key: &str| instances.get(&resource.target)?.meta(key);
        let holds = |resource: &Resource| meta(resource, OWNER) == Some(&resource.name);
        let mut outcomes = Vec::new();
        for Decision { resource, verdict, .. } in authorize(snapshot, datacenter, KINDS, &Owners::new(), &holds) {
            let mut outcome = Outcome::new(resource, verdict.map(|()| stored_in(datacenter)));
            if outcome.synced.is_ok() && !(holds(resource) && meta(resource, HASH) == Some(&hash(resource))) {
                match split_rejection(register(servers, resource).await)? {
                    Ok(()) => outcome.is_written = true,
                    Err(problem) => outcome.synced = Err(problem),
                }
            }
            outcomes.push(outcome);
        }
        self.is_idle = !has_resources && instances.is_empty();
        Ok(reporter.report(outcomes).await)
    }
}

/// Registers the instance, and removes the checks that an earlier spec gave it.
async fn register(servers: &Servers, resource: &Resource) -> Result<(), ServerError> {
    let mut request: Value = resource.body().and_then(|body| body.parse().ok()).unwrap_or_default();
    let meta = &mut request["Service"]["Meta"];
    meta["external-source"] = "kubernetes".into();
    meta[OWNER] = resource.name.as_str().into();
    meta[HASH] = hash(resource).into();
    servers.put("/v1/catalog/register", &[], &request).await?;

    let id_or_name = |of: &Value, id: &str, name: &str| {
        [id, name].into_iter().find_map(|key| of[key].as_str().filter(|string| !string.is_empty())).map(str::to_owned)
    };
    let (service, desired_check) =
        (id_or_name(&request["Service"], "ID", "Service"), id_or_name(&request["Check"], "CheckID", "Name"));
    let node = request["Node"].as_str().unwrap_or_default();
    let checks: Vec<Value> = servers.get(&format!("/v1/health/node/{}", encode_path(node)), &[]).await?;
    for check in checks {
        if check["ServiceID"].as_str() == service.as_deref() && check["CheckID"].as_str() != desired_check.as_deref() {
            servers.put("/v1/catalog/deregister", &[], &json!({ "Node": node, "CheckID": check["CheckID"] })).await?;
        }
    }
    Ok(())
}

/// FNV-1a of the spec, which is the same in every release.
fn hash(resource: &Resource) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    format!("{:016x}", resource.body().unwrap_or_default().bytes().fold(0xcbf2_9ce4_8422_2325, step))
}
