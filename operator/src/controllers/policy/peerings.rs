//! The job that syncs `PeeringAcceptor` and `PeeringDialer` resources.
//!
//! A peering records its resource and its token in its meta, so a pass needs no memory of an earlier one.
//!
//! Invariants
//! - A missing Secret or a bad token leaves a working peering alone.
//! - A peering or a Secret that the resource did not create is never overwritten.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};
use lictor_crds::policy::{Kind, PEERING_VERSION};
use lictor_peering::names::is_label;
use lictor_peering::token::Token;
use lictor_pod::gateway::GatewayKind;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Rng, SystemRng};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::authorize::{Decision, Owners, authorize};
use super::enforcement::SharedSurvey;
use super::gateways;
use super::owned_secret::{self, Content};
use super::pass::{Job, Pass, Progress};
use super::resource::{Desired, Problem, Reason, Resource};
use super::status::{Outcome, TokenStatus, stored_in};
use crate::controllers::ReconcileError;
use crate::k8s::digest::digest;
use crate::servers::{Request, ServerError, decode};

const KINDS: &[Kind] = &[Kind::PeeringAcceptor, Kind::PeeringDialer];
/// The meta key with the resource's kind and ID.
const OWNER: &str = "lictor-owner";
/// The meta key with a random ID of an acceptor's token, or a digest of a dialer's.
const TOKEN: &str = "lictor-token";
/// The meta key with the [`PEERING_VERSION`] of an acceptor's token.
const VERSION: &str = "lictor-token-version";
/// The meta key of a token that was generated before the servers ran with a mesh gateway.
const BEFORE_GATEWAY: &str = "lictor-token-before-gateway";
/// The Secret's annotation that ties its token to [`TOKEN`]. It differs after an edit, a restore or an interrupted pass.
const TOKEN_DIGEST: &str = "lictor.dev/peering-token-digest";
/// How long the servers may take to reach a peer.
const DIAL_LIMIT: Duration = Duration::from_secs(8);

/// The job.
pub(super) struct Peerings {
    survey: SharedSurvey,
    /// Whether the last pass observed neither resources nor peerings of theirs.
    is_idle: bool,
}

/// A peering on the servers. All fields are empty if there is none.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Stored {
    name: String,
    state: String,
    last_error: String,
    meta: BTreeMap<String, String>,
}

/// Where a resource's token is. As JSON, this is the resource's body.
#[derive(Default, Serialize, Deserialize)]
struct SecretKeyRef {
    /// The name of a Secret in the resource's namespace.
    name: String,
    key: String,
}

/// One valid resource, with its peering and its Secret.
struct Side<'a> {
    pass: &'a Pass<'a>,
    resource: &'a Resource,
    stored: &'a Stored,
    /// The resource's [`PEERING_VERSION`], or 0 without that annotation.
    version: u64,
    secrets: Api<Secret>,
    secret_ref: SecretKeyRef,
    secret: Option<Secret>,
}

/// The result of syncing a resource's token.
struct Synced {
    /// Whether a token was generated or dialled with.
    is_written: bool,
    token: TokenStatus,
}

/// Validates the translated spec of the resource `name`, and completes `desired`.
pub(super) fn check(name: &str, body: &Value, desired: Desired) -> Result<Desired, Problem> {
    if !is_label(name) {
        return Err(Problem::invalid("metadata.name: the name of a peer has at most 63 characters and no dots"));
    }

    // The translation has checked that both are strings.
    let secret = &body["Peer"]["Secret"];
    let secret_ref = SecretKeyRef {
        name: secret["Name"].as_str().unwrap_or_default().to_owned(),
        key: secret["Key"].as_str().unwrap_or_default().to_owned(),
    };
    if !secret_ref.name.split('.').all(is_label) {
        return Err(Problem::invalid(format!("spec.peer.secret.name: {} is not the name of a Secret", secret["Name"])));
    }

    Ok(Desired { body: Some(json!(secret_ref).to_string()), ..desired })
}

impl Job for Peerings {
    fn name(&self) -> &'static str {
        "peerings"
    }

    fn kinds(&self) -> &'static [Kind] {
        KINDS
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}

impl Peerings {
    pub(super) fn new(survey: SharedSurvey) -> Self {
        Self { survey, is_idle: false }
    }

    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let Pass { snapshot, datacenter, servers, reporter } = *pass;
        let has_resources = snapshot.resources_of(datacenter, KINDS).len() > 0;
        if self.is_idle && !has_resources {
            return Ok(Progress::Done);
        }

        let peerings: Vec<Stored> = match servers.get("/v1/peerings", &[]).await {
            // The servers are of an earlier release.
            Err(ServerError::Refused { status: 404, .. }) => Vec::new(),
            listed => listed?,
        };
        self.is_idle = !has_resources && peerings.iter().all(|peering| peering.owner().is_none());

        delete_orphans(pass, &peerings).await?;

        let stored_for = |resource: &Resource| {
            peerings.iter().find(|peering| peering.name == resource.name).cloned().unwrap_or_default()
        };
        let holds = |resource: &Resource| stored_for(resource).is_owned_by(resource);
        let mut syncs = Vec::new();
        for decision in authorize(snapshot, datacenter, KINDS, &Owners::new(), &holds) {
            syncs.push(self.sync_resource(pass, stored_for(decision.resource), decision));
        }

        // Concurrently, because an unreachable peer takes seconds.
        let outcomes = join_all(syncs).await;
        Ok(reporter.report(outcomes).await)
    }

    async fn sync_resource<'a>(&self, pass: &Pass<'_>, stored: Stored, decision: Decision<'a>) -> Outcome<'a> {
        let Decision { resource, verdict, .. } = decision;
        let synced = match verdict {
            Ok(()) => self.sync_token(pass, resource, &stored).await,
            Err(problem) => Err(problem),
        };

        let mut outcome = Outcome::new(resource, Ok(stored_in(pass.datacenter)));
        match synced {
            Ok(Synced { is_written, token }) => {
                outcome.is_written = is_written;
                outcome.token = Some(token);
            }
            Err(problem) => outcome.synced = Err(problem),
        }

        // `stored` was read before the dial, so its state is that of the previous token.
        let is_redialled = outcome.is_written && resource.kind == Kind::PeeringDialer;
        let peering = if stored.is_owned_by(resource) && !is_redialled { stored } else { Stored::default() };
        outcome.active = Some(peering.activity());

        outcome
    }

    /// Generates an acceptor's token, or dials with a dialer's, unless that is done.
    async fn sync_token(&self, pass: &Pass<'_>, resource: &Resource, stored: &Stored) -> Result<Synced, Problem> {
        let mut side = Side::read(pass, resource, stored).await?;

        let is_written = match resource.kind {
            Kind::PeeringDialer => side.dial().await?,
            _ => side.accept().await.map_err(|problem| self.explain(pass, problem))?,
        };

        Ok(Synced { is_written, token: side.status() })
    }

    /// Names the mesh gateway's trouble, if that is why the servers generate no token.
    fn explain(&self, pass: &Pass<'_>, problem: Problem) -> Problem {
        if problem.reason != Reason::ConsulAgentError {
            return problem;
        }

        let declared = gateways::declarations(pass).gateways;
        let cause = match declared.iter().find(|gateway| gateway.kind == GatewayKind::Mesh) {
            None => Some("set spec.gateways.mesh of the ConsulDatacenter".to_owned()),
            Some(_) if !gateways::may_run(pass.datacenter) => Some("set the chart value gateways.enabled".to_owned()),
            Some(gateway) => self.survey.failure_of(&gateway.mesh_name),
        };

        match cause {
            Some(cause) => Problem::new(Reason::NoGateway, format!("no mesh gateway runs: {cause}")),
            None => problem,
        }
    }
}

/// Deletes each peering that a resource has created and no longer claims.
async fn delete_orphans(pass: &Pass<'_>, peerings: &[Stored]) -> Result<(), ReconcileError> {
    let Pass { snapshot, datacenter, servers, .. } = *pass;
    for peering in peerings {
        let Some((kind, id)) = peering.owner() else { continue };

        let owner_state = snapshot.owner_state(datacenter, kind, id, &|resource| resource.name == peering.name);
        if pass.may_delete(kind, id, owner_state).await? {
            let user = pass.user_of_deletion(kind, id).await;
            servers.delete(&format!("/v1/peering/{}", peering.name), &user.query(&[])).await?;
            tracing::info!(peer = peering.name, owner = id, "deleted peering");
        }
    }

    Ok(())
}

impl Stored {
    /// The kind and the ID of the resource that has created it. `None` if a client of the HTTP API has.
    fn owner(&self) -> Option<(Kind, &str)> {
        let (kind_name, id) = self.meta.get(OWNER)?.split_once(' ')?;
        let kind = KINDS.iter().find(|kind| kind.name() == kind_name)?;
        Some((*kind, id))
    }

    fn is_owned_by(&self, resource: &Resource) -> bool {
        self.owner() == Some((resource.kind, &resource.id()))
    }

    /// The `Active` condition.
    fn activity(&self) -> Result<(), Problem> {
        let message = match self.state.as_str() {
            "ACTIVE" => return Ok(()),
            "PENDING" => "waiting for the peer to dial with the token",
            "TERMINATED" => "the peer has deleted the peering; peer again with a new token",
            _ if !self.last_error.is_empty() => &self.last_error,
            _ => "the peer is not connected",
        };
        Err(Problem::new(Reason::Disconnected, message))
    }
}

impl<'a> Side<'a> {
    async fn read(pass: &'a Pass<'a>, resource: &'a Resource, stored: &'a Stored) -> Result<Self, Problem> {
        let exists = !stored.name.is_empty();
        if exists && !stored.is_owned_by(resource) {
            let creator = stored.meta.get(OWNER).map_or("a client of the HTTP API", String::as_str);
            let message =
                format!("{creator} has created the peering {:?}: delete that, or use another name", stored.name);
            return Err(Problem::new(Reason::Conflict, message));
        }

        let Ok(version) = resource.peering_version.as_deref().map_or(Ok(0), str::parse) else {
            return Err(Problem::invalid(format!("metadata.annotations[{PEERING_VERSION}]: must be a whole number")));
        };

        // `check` has written the body of every valid resource.
        let secret_ref: SecretKeyRef = serde_json::from_str(resource.body().unwrap_or_default()).unwrap_or_default();
        let secrets = Api::namespaced(pass.reporter.client.clone(), &resource.namespace);
        let secret = secrets.get_opt(&secret_ref.name).await.map_err(|error| secret_error(&secret_ref.name, &error))?;

        Ok(Self { pass, resource, stored, version, secrets, secret_ref, secret })
    }

    /// The token in the Secret.
    fn token(&self) -> Option<&str> {
        let data = self.secret.as_ref()?.data.as_ref()?;
        let value = data.get(&self.secret_ref.key)?;
        str::from_utf8(&value.0).ok().map(str::trim)
    }

    fn annotation(&self, key: &str) -> Option<&String> {
        self.secret.as_ref()?.annotations().get(key)
    }

    /// Generates a token unless the Secret has the current one. Returns whether it did.
    async fn accept(&mut self) -> Result<bool, Problem> {
        let SecretKeyRef { name, key } = &self.secret_ref;

        // The owner's ID lacks its kind, so the digest excludes the Secret of an AclToken with the same name.
        let is_own = self.annotation(owned_secret::OWNER) == Some(&self.resource.id())
            && self.annotation(TOKEN_DIGEST).is_some();
        if self.secret.is_some() && !is_own {
            let message = format!(
                "Secret {name} belongs to someone else: change spec.peer.secret.name, or delete the Secret if nothing needs it"
            );
            return Err(Problem::new(Reason::Conflict, message));
        }

        if self.has_current_token() {
            if !self.predates_gateway() {
                return Ok(false);
            }
            if !self.servers_use_gateway() {
                return Err(awaits_restart());
            }
        }

        let token_id = SystemRng.uuid();
        let response = self.post("/v1/peering/token", &token_id, "").await?;
        let token = response["PeeringToken"].as_str().unwrap_or_default();

        let id = format!("{}/{name}", self.resource.namespace);
        let annotation = (TOKEN_DIGEST, token_digest(Some(&token_id), Some(token)));
        let content = Content { id: &id, key, value: token, annotation };
        let written = owned_secret::write(&self.secrets, self.resource, content, self.secret.as_ref()).await;
        self.secret = Some(written.map_err(|error| secret_error(name, &error))?);

        if self.bypasses_gateway() && !self.servers_use_gateway() {
            return Err(awaits_restart());
        }
        Ok(true)
    }

    /// Whether the servers run with `spec.gateways.mesh`. They read it only when they start.
    fn servers_use_gateway(&self) -> bool {
        let datacenter = self.pass.datacenter;
        let mut conditions = datacenter.status.iter().flat_map(|status| &status.conditions);
        let is_rolled_out = conditions.any(|condition| {
            condition.type_ == "RolloutComplete"
                && condition.status == "True"
                && condition.observed_generation == datacenter.metadata.generation
        });

        datacenter.spec.gateways.mesh.is_some() && is_rolled_out
    }

    /// Whether the Secret's token has addresses inside the cluster, although the datacenter has a mesh gateway.
    fn bypasses_gateway(&self) -> bool {
        let is_in_cluster = |address: &String| address.split(['.', ':']).any(|label| label == "svc");
        let token = self.token().and_then(|token| Token::decode(token).ok());

        self.pass.datacenter.spec.gateways.mesh.is_some()
            && token.is_some_and(|token| token.addresses().iter().any(is_in_cluster))
    }

    /// Whether no peer has used the Secret's token, and it bypasses the gateway only because it is older.
    fn predates_gateway(&self) -> bool {
        let is_older = self.stored.meta.get(BEFORE_GATEWAY).is_some_and(|value| value == "true");

        is_older && self.stored.state == "PENDING" && self.bypasses_gateway()
    }

    /// Whether the Secret has the acceptor's latest token, and the peer has not deleted the peering.
    fn has_current_token(&self) -> bool {
        let Stored { meta, state, .. } = self.stored;
        let expected_digest = token_digest(meta.get(TOKEN).map(String::as_str), self.token());
        let is_delivered = self.annotation(TOKEN_DIGEST) == Some(&expected_digest);
        let is_latest = meta.get(VERSION).and_then(|version| version.parse().ok()) >= Some(self.version);

        is_delivered && is_latest && state != "TERMINATED"
    }

    /// Dials with the Secret's token unless the peering comes from it. Returns whether it did.
    async fn dial(&self) -> Result<bool, Problem> {
        let Some(token) = self.token() else {
            let SecretKeyRef { name, key } = &self.secret_ref;
            let message =
                format!("there is no Secret {name} with the key {key:?}: copy it from the acceptor's cluster");
            return Err(Problem::new(Reason::SecretError, message));
        };

        let token_id = digest(&json!(token));
        if self.stored.meta.get(TOKEN) == Some(&token_id) {
            return Ok(false);
        }

        self.post("/v1/peering/establish", &token_id, token).await?;
        Ok(true)
    }

    /// Creates or updates the peering, with the resource and the token's ID in its meta.
    async fn post(&self, path: &str, token_id: &str, token: &str) -> Result<Value, Problem> {
        let owner = format!("{} {}", self.resource.kind.name(), self.resource.id());
        let mut meta = json!({ OWNER: owner, TOKEN: token_id, VERSION: self.version.to_string() });
        if self.resource.kind == Kind::PeeringAcceptor && !self.servers_use_gateway() {
            meta[BEFORE_GATEWAY] = "true".into();
        }
        let body = json!({ "PeerName": self.resource.name, "Meta": meta, "PeeringToken": token });

        let user = self.pass.user_of_write(&[self.resource]).await;
        let query = user.query(&[]);
        let request =
            Request { method: Method::POST, wait: DIAL_LIMIT, ..Request::put(path, &query, body.to_string()) };

        let response = self.pass.servers.send(request).await.map_err(server_error)?;
        decode(path, &response.body).map_err(server_error)
    }

    fn status(&self) -> TokenStatus {
        let SecretKeyRef { name, key } = &self.secret_ref;
        let version = self.secret.as_ref().and_then(ResourceExt::resource_version).unwrap_or_default();
        let secret = json!({ "name": name, "key": key, "backend": "kubernetes", "resourceVersion": version });

        TokenStatus { secret: Some(secret), latest_peering_version: Some(self.version) }
    }
}

/// The value of [`TOKEN_DIGEST`].
fn token_digest(token_id: Option<&str>, token: Option<&str>) -> String {
    digest(&json!([token_id, token]))
}

fn awaits_restart() -> Problem {
    let message = "the token has addresses inside the cluster, and is replaced once the servers have restarted for \
                   spec.gateways.mesh: wait for the ConsulDatacenter's condition RolloutComplete";
    Problem::new(Reason::NoGateway, message)
}

fn server_error(error: ServerError) -> Problem {
    match error {
        ServerError::Refused { message, .. } => Problem::new(Reason::ConsulAgentError, message),
        error => Problem::new(Reason::ConsulAgentError, error.to_string()),
    }
}

fn secret_error(name: &str, error: &kube::Error) -> Problem {
    let cause = if let kube::Error::Api(status) = error { status.message.clone() } else { error.to_string() };
    Problem::new(Reason::SecretError, format!("failed to access Secret {name}: {cause}"))
}
