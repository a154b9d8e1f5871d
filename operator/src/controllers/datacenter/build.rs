//! Builds a datacenter's desired resources. Pure: the same input yields the same objects.

mod config;
pub(super) mod extra_config;
mod network;
pub(super) mod node_agents;
mod policies;
mod recovery_job;
mod stateful_set;
mod wan;

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, Service, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ApiResource;
use kube::{Resource, ResourceExt};
use lictor_crds::pruning;
use lictor_crds::v1alpha1::{ConsulDatacenter, DeletionPolicy};
use serde::Serialize;
use serde_json::{Value, json};

use self::extra_config::Agents;
pub(super) use self::extra_config::needs_agent_token;
pub(super) use self::recovery_job::recovery_job;
pub(super) use self::stateful_set::{MAY_BOOTSTRAP, allows_bootstrap, bootstraps, config_digest};
use super::fetch::{Observed, ObservedSecret, SecretData};
use super::keys::{self, Keys};
use super::state::{RECORD, Record};
use super::validate::ValidationError;
use crate::k8s::names::{Names, owned_metadata, retained_labels};
use crate::settings::OperatorSettings;

/// The annotation that keeps a pod from the injector. A sidecar would wait for the servers that it holds up.
const NO_INJECTION: (&str, &str) = ("lictor.dev/inject", "false");
/// The annotation of a Secret that replaces a lost one. It is part of the servers' digest, so that they restart.
const REGENERATED: &str = "lictor.dev/regenerated";

/// The desired resources of a datacenter.
pub(super) struct Desired {
    pub retained_secrets: Vec<RetainedSecret>,
    /// What the server pods need before they start.
    pub objects: Vec<Object>,
    /// All Services. The datacenter's other Services are deleted.
    pub services: Vec<Service>,
    pub stateful_set: Object,
    /// Whether its pod template has a field that this release does not know.
    pub has_unknown_field: bool,
}

/// An object of any kind, ready for server-side apply.
pub(super) struct Object {
    pub resource: ApiResource,
    pub name: String,
    pub body: Value,
}

/// A Secret whose data is not part of the apply, so that no apply can remove it.
pub(super) struct RetainedSecret {
    pub metadata: ObjectMeta,
    /// The data, if this reconcile generated or changed it.
    pub data: Option<BTreeMap<String, ByteString>>,
    /// The Secret as it was read.
    pub stored: Option<ObservedSecret>,
}

/// How many servers there are.
#[derive(Clone, Copy)]
pub(super) struct Size {
    /// The members of the datacenter.
    pub servers: i32,
    pub pods: Pods,
}

/// What the servers may do about their state.
#[derive(Clone, Copy)]
pub(super) struct Bootstrap<'a> {
    pub record: &'a Record,
    /// Whether servers with empty volumes may form a new cluster.
    pub is_allowed: bool,
    pub has_leader: bool,
    /// Whether a server has a Raft configuration.
    pub has_data: bool,
}

/// The server pods that run.
#[derive(Clone, Copy)]
pub(super) enum Pods {
    /// This many, from ordinal 0. Hibernation and most of a recovery run none.
    First(i32),
    /// The pod with this ordinal: the survivor of a recovery.
    Only(i32),
}

impl Object {
    pub(super) fn of<K: Resource<DynamicType = ()> + Serialize>(object: &K) -> Self {
        Self { resource: ApiResource::erase::<K>(&()), name: object.name_any(), body: json!(object) }
    }
}

/// Checks `podTemplate` and `extraConfig`. Returns a warning for each setting that has no effect.
pub(crate) fn check(
    datacenter: &ConsulDatacenter,
    settings: &OperatorSettings,
) -> Result<Vec<String>, ValidationError> {
    // Building the template is what validates `podTemplate`.
    let (_, unknown) = stateful_set::template(datacenter, settings, String::new())?;
    let mut warnings =
        extra_config::check_config(datacenter, Agents::Servers, "").map_err(ValidationError::InvalidConfig)?;

    warnings.extend(unknown.map(|unknown| {
        format!(
            "spec.servers.podTemplate: this release does not know {}, and leaves it to the API server",
            unknown.first
        )
    }));
    Ok(warnings)
}

/// Builds every object of `datacenter`.
pub(super) fn build(
    datacenter: &ConsulDatacenter,
    settings: &OperatorSettings,
    observed: &Observed,
    keys: &Keys,
    size: Size,
    bootstrap: Bootstrap<'_>,
) -> Result<Desired, ValidationError> {
    let names = Names::new(datacenter);

    let mut retained_secrets = vec![
        retained_secret(datacenter, names.server_ca(), &keys.server_ca, &observed.keys.server_ca),
        retained_secret(datacenter, names.seal_key(), &keys.seal_key, &observed.keys.seal_key),
        retained_secret(datacenter, names.bootstrap_token(), &keys.bootstrap_token, &observed.keys.bootstrap_token),
    ];
    let mut regenerated = Vec::new();
    for secret in &mut retained_secrets {
        if let Some(regeneration) = annotate(secret, bootstrap.record, observed) {
            regenerated.push(regeneration);
        }
    }
    retained_secrets.extend(wan::secret(datacenter, &keys.federation, &observed.keys.wan_state));

    let account = ServiceAccount { metadata: owned_metadata(datacenter, names.server()), ..ServiceAccount::default() };
    let mut objects = vec![
        Object::of(&server_tls_secret(datacenter, &names, keys)),
        Object::of(&account),
        Object::of(&config::server(datacenter, size.servers, bootstrap.is_allowed)),
        Object::of(&config::login(datacenter)),
        Object::of(&policies::disruption_budget(datacenter)),
        Object::of(&wan::admit_peers(datacenter, &keys.federation, policies::network_policy(datacenter))),
    ];
    if let Some(token) = &keys.dns_token {
        objects.push(Object::of(&token_secret(datacenter, names.dns_token(), "dns", token)));
    }
    if let Some(token) = &keys.agent_token {
        objects.push(Object::of(&token_secret(datacenter, agent_token_secret(&names), "agent", token)));
    }

    // The digest is in the pod template, so a change of it starts a rolling update.
    let digest = config::digest(datacenter, keys, &regenerated, Agents::Servers.secret_config(&observed.keys));
    let (template, unknown) = stateful_set::template(datacenter, settings, digest)?;
    let mut stateful_set = stateful_set::stateful_set(datacenter, template, size.pods, observed.stateful_set.as_ref());
    stateful_set::restart_to_bootstrap(&mut stateful_set, observed, bootstrap);

    let services = [network::services(datacenter), wan::services(datacenter, size.servers)].concat();

    let mut stateful_set = Object::of(&stateful_set);
    if let Some(unknown) = &unknown {
        unknown.restore(&mut stateful_set.body["spec"]["template"]);
    }

    Ok(Desired { retained_secrets, objects, services, stateful_set, has_unknown_field: unknown.is_some() })
}

fn server_tls_secret(datacenter: &ConsulDatacenter, names: &Names, keys: &Keys) -> Secret {
    let mut secret = owned_secret(datacenter, names.server_tls(), &keys.server_tls.data);
    let annotations = keys.server_tls.annotations.iter().map(|(key, value)| ((*key).to_owned(), value.clone()));
    secret.annotations_mut().extend(annotations);
    secret
}

/// A Secret with `token`, and with a configuration file that makes it the servers' `acl.tokens.<kind>`.
fn token_secret(datacenter: &ConsulDatacenter, name: String, kind: &str, token: &str) -> Secret {
    let configuration = json!({ "acl": { "tokens": { kind: token } } }).to_string();
    let data = keys::secret([("token", token), (&format!("{kind}.json"), configuration.as_str())]);
    owned_secret(datacenter, name, &data)
}

/// The Secret with the servers' agent token.
pub(super) fn agent_token_secret(names: &Names) -> String {
    format!("{}-agent-token", names.server())
}

/// Annotates a Secret with the record. Returns a value that is unique to its regeneration, if it replaces a lost one.
fn annotate(secret: &mut RetainedSecret, record: &Record, observed: &Observed) -> Option<String> {
    let regenerated = match &secret.stored {
        Some(stored) => stored.annotations.get(REGENERATED).cloned(),
        // Only servers that exist already have a digest, so a first Secret gets no value.
        None => config_digest(observed).map(str::to_owned),
    };

    let annotations = secret.metadata.annotations.get_or_insert_default();
    annotations.insert(RECORD.to_owned(), record.value());
    if let Some(value) = &regenerated {
        annotations.insert(REGENERATED.to_owned(), value.clone());
    }

    regenerated
}

/// Whether the operator has generated this Secret in place of a lost one, and has not updated the servers yet.
pub(super) fn is_just_regenerated(secret: &ObservedSecret, observed: &Observed) -> bool {
    secret.annotations.get(REGENERATED).is_some_and(|digest| config_digest(observed) == Some(digest))
}

/// A Secret that is deleted with its datacenter.
pub(super) fn owned_secret(datacenter: &ConsulDatacenter, name: String, data: &SecretData) -> Secret {
    Secret { metadata: owned_metadata(datacenter, name), data: Some(bytes(data)), ..Secret::default() }
}

/// Keys follow the volumes' deletion policy, because the data is unreadable without them.
fn retained_secret(
    datacenter: &ConsulDatacenter,
    name: String,
    data: &Option<SecretData>,
    stored: &Option<ObservedSecret>,
) -> RetainedSecret {
    let mut metadata = owned_metadata(datacenter, name);
    if datacenter.spec.deletion_policy == DeletionPolicy::Retain {
        metadata.owner_references = None;
    }

    // Under either policy, because a restore or `--cascade=orphan` removes the owner.
    let annotations = stored.as_ref().map(|stored| stored.annotations.clone()).unwrap_or_default();
    metadata.annotations = Some(pruning::protection(&annotations));
    metadata.labels = Some(retained_labels(&Names::new(datacenter)));

    RetainedSecret { metadata, data: data.as_ref().map(bytes), stored: stored.clone() }
}

fn bytes(data: &SecretData) -> BTreeMap<String, ByteString> {
    data.iter().map(|(key, value)| (key.clone(), ByteString(value.clone()))).collect()
}
