//! Applies `spec.nodeAgents`, or removes what it created.
//!
//! Invariants
//! - A failure here never fails the reconcile. It is reported in the condition `NodeAgentsReady`.
//! - An object that the datacenter does not own is neither overwritten nor deleted.
//! - The condition is stored before anything is created, and goes last. Without it there is nothing to remove.

mod certificate;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::Method;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::ResourceExt;
use kube::api::ListParams;
use lictor_crds::v1alpha1::NodeAgents;
use lictor_runtime::error_chain;
use serde_json::{Value, json};

use self::certificate::Certificate;
use super::acl::Acls;
use super::build::extra_config::{Agents, check_config, check_secret};
use super::build::node_agents::{CONFIG, JOIN_TOKEN, config, daemon_set};
use super::build::{Object, owned_secret};
use super::conditions::{self, Condition};
use super::server_ca::CaState;
use super::status::Outcome;
use super::{Pass, apply, is_edited, keys};
use crate::k8s::cache::hosts::Host;
use crate::k8s::error::{ApiError, chain};
use crate::servers::ServerError;

const CONDITION: &str = "NodeAgentsReady";
const JOIN_TOKENS: &str = "/v1/operator/join-token";
/// Keys of the Secret that only the operator reads.
const AGENT_TOKEN: &str = "agent-token";
const JOIN_TOKEN_ID: &str = "join-token-id";
const ISSUED_FOR: &str = "issued-for";
/// The longest wait for the first list of the nodes.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// A third of a join token's lifetime.
const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);
/// Where Kubernetes numbers the templates of a DaemonSet: on the DaemonSet, and on each of its pods.
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
const TEMPLATE_GENERATION_LABEL: &str = "pod-template-generation";
/// Maximum pods that the condition names.
const NAMED_MAX: usize = 5;

/// The reason and message of a condition that is False.
struct Problem(&'static str, String);

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Self {
        Self("ApplyFailed", chain(&error))
    }
}

impl From<ServerError> for Problem {
    fn from(error: ServerError) -> Self {
        Self("ApplyFailed", format!("failed to sync the agents' tokens: {}", error_chain::format(&error)))
    }
}

pub(super) async fn sync(pass: &Pass<'_>, outcome: &mut Outcome) {
    let has_condition = conditions::previous(pass.datacenter, CONDITION).is_some();
    let result = match (pass.datacenter.spec.enabled_node_agents(), &outcome.status.server_ca) {
        (Some(agents), Some(ca_pem)) if has_condition => install(pass, agents, ca_pem).await,
        (Some(_), _) => Err(waiting()),
        (None, _) if !has_condition => return,
        (None, _) => match remove(pass).await {
            Ok(()) => return outcome.status.conditions.retain(|condition| condition.type_ != CONDITION),
            Err(problem) => Err(problem),
        },
    };
    outcome.conditions.push(match result {
        Ok(outdated) if outdated.is_empty() => Condition::new(CONDITION, true, "Running", "every agent is ready"),
        Ok(outdated) => Condition::new(CONDITION, true, "AgentsOutdated", outdated_message(outdated)),
        Err(Problem(reason, message)) => Condition::new(CONDITION, false, reason, message),
    });
}

/// Returns the names of the pods that run an earlier template.
async fn install(pass: &Pass<'_>, agents: &NodeAgents, ca_pem: &str) -> Result<Vec<String>, Problem> {
    let name = pass.names.node_agent();
    let (set, secret) = stored(pass).await?;
    if !set.iter().map(|it| &it.metadata).chain(secret.iter().map(|it| &it.metadata)).all(|it| pass.manages(it)) {
        return Err(Problem(
            "NameTaken",
            format!("the DaemonSet or Secret {name} belongs to something else: move it to another name"),
        ));
    }

    validate(pass, agents).await.map_err(|cause| Problem("InvalidConfig", cause))?;
    sync_secret(pass, agents, secret.as_ref(), ca_pem).await?;

    let secret_config = Agents::NodeAgents.secret_config(&pass.observed.keys);
    let desired = daemon_set(pass.datacenter, agents, &pass.context.settings.image, secret_config)
        .map_err(|cause| Problem("InvalidPodTemplate", format!("invalid spec.nodeAgents.podTemplate: {cause}")))?;
    let applied = apply::put(pass, &desired).await?;
    let [ready, wanted] =
        ["numberReady", "desiredNumberScheduled"].map(|it| applied.data["status"][it].as_u64().unwrap_or(0));
    if ready == 0 || ready < wanted {
        let advice = "the namespace must allow host ports, and the agents' ports must be free on each node";
        return Err(Problem("Pending", format!("{ready} of {wanted} agents are ready; {advice}")));
    }

    let status = &applied.data["status"];
    let is_observed = status["observedGeneration"].as_i64() == applied.metadata.generation;
    if is_observed && status["updatedNumberScheduled"].as_u64() >= Some(wanted) {
        return Ok(Vec::new());
    }
    outdated_pods(pass, applied.annotations().get(TEMPLATE_GENERATION_ANNOTATION)).await
}

async fn validate(pass: &Pass<'_>, agents: &NodeAgents) -> Result<(), String> {
    if agents.http == Some(false) && !agents.https {
        return Err("the agents would serve nothing: set spec.nodeAgents.https or spec.nodeAgents.http".to_owned());
    }

    let warnings = check_config(pass.datacenter, Agents::NodeAgents, "")
        .map_err(|cause| format!("invalid spec.nodeAgents.extraConfig: {cause}"))?;
    if is_edited(pass.datacenter) {
        for warning in warnings {
            pass.warning("ConfigIgnored", &format!("spec.nodeAgents.extraConfig: {warning}")).await;
        }
    }

    check_secret(pass.datacenter, &pass.observed.keys, Agents::NodeAgents)
}

/// The cluster's nodes, which stay cached for as long as they are needed.
async fn hosts(pass: &Pass<'_>, are_needed: bool) -> Result<Vec<Arc<Host>>, Problem> {
    let cache = &pass.context.hosts;
    pass.context.cache.with(pass.datacenter, |entry| entry.hosts = are_needed.then(|| cache.demand()));
    if !are_needed {
        return Ok(Vec::new());
    }

    let _either = tokio::time::timeout(LIST_TIMEOUT, cache.synced()).await;
    cache.listed().ok_or_else(|| Problem("Pending", "waiting for the list of the nodes".to_owned()))
}

fn https_certificate(
    pass: &Pass<'_>,
    hosts: &[Arc<Host>],
    stored: Option<Certificate>,
) -> Result<Certificate, Problem> {
    let ca_state = pass.observed.keys.server_ca.as_ref().and_then(|secret| CaState::read(&secret.data).ok());
    let addresses = hosts.iter().flat_map(|host| host.addresses.iter().copied()).collect();

    match certificate::complete(pass.datacenter, &ca_state.ok_or_else(waiting)?, addresses, stored, pass.now) {
        Ok(Some(certificate)) => Ok(certificate),
        Ok(None) => {
            let fix = "use spec.tls.caSecretName instead of issuerRef";
            Err(Problem("InvalidConfig", format!("spec.nodeAgents.https needs the key of the server CA: {fix}")))
        }
        Err(error) => Err(Problem("ApplyFailed", format!("failed to issue the agents' certificate: {error}"))),
    }
}

fn stored_certificate(secret: Option<&Secret>) -> Option<Certificate> {
    let [chain, key, issued_for] = ["tls.crt", "tls.key", ISSUED_FOR].map(|key| entry(secret, key));
    Some(Certificate { chain: chain?, key: key?, issued_for: issued_for? })
}

/// The agents' pods that were not made from the DaemonSet's template of `generation`.
async fn outdated_pods(pass: &Pass<'_>, generation: Option<&String>) -> Result<Vec<String>, Problem> {
    let selector = ListParams::default().labels_from(&pass.names.node_agent_labels().into_iter().collect());
    let pods = pass.api::<Pod>().list_metadata(&selector).await;
    let pods = pods.map_err(ApiError::of("list the pods of DaemonSet", &pass.names.node_agent()))?;

    let outdated = pods.iter().filter(|pod| pod.labels().get(TEMPLATE_GENERATION_LABEL) != generation);
    Ok(outdated.map(ResourceExt::name_any).collect())
}

fn outdated_message(mut pods: Vec<String>) -> String {
    pods.sort();
    let unnamed = pods.split_off(pods.len().min(NAMED_MAX)).len();
    let more = if unnamed > 0 { format!(" and {unnamed} more") } else { String::new() };

    format!(
        "every agent is ready, but these run an earlier image or configuration: {}{more}; drain each one's node and \
         delete the pod, whose services must then register again",
        pods.join(", ")
    )
}

/// Also replaces a join token that is about to expire, or that a restore has removed.
async fn sync_secret(
    pass: &Pass<'_>,
    agents: &NodeAgents,
    secret: Option<&Secret>,
    ca_pem: &str,
) -> Result<(), Problem> {
    let acls = Acls::of(pass).ok_or_else(waiting)?;
    let agent_token = entry(secret, AGENT_TOKEN).unwrap_or_else(|| pass.context.random.uuid());
    let hosts = hosts(pass, agents.https || agents.use_node_name).await?;

    // Without `https` it is retained, because outdated pods need it to restart.
    let mut certificate = stored_certificate(secret);
    if agents.https {
        certificate = Some(https_certificate(pass, &hosts, certificate)?);
    }

    let store = async |id: &str, join_token: &str| {
        let config = config(pass.datacenter, &agent_token).to_string();
        let mut data = keys::secret([
            (CONFIG, &*config),
            ("ca.crt", ca_pem),
            (AGENT_TOKEN, &agent_token),
            (JOIN_TOKEN, join_token),
            (JOIN_TOKEN_ID, id),
        ]);
        if let Some(Certificate { chain, key, issued_for }) = &certificate {
            data.extend(keys::secret([("tls.crt", chain.as_str()), ("tls.key", key), (ISSUED_FOR, issued_for)]));
        }

        apply::put(pass, &Object::of(&owned_secret(pass.datacenter, pass.names.node_agent(), &data))).await
    };
    let current = join_token(pass, secret).await?;
    match (&current, entry(secret, JOIN_TOKEN)) {
        (Some((id, end)), Some(token)) if *end > pass.now + RENEW_BEFORE => drop(store(id, &token).await?),
        _ => {
            let created = call(pass, Method::PUT, "", json!({ "Reusable": true })).await?;
            let [id, token] = ["ID", "SecretID"].map(|field| created[field].as_str().unwrap_or_default());
            let stored = store(id, token).await;
            revoke(pass, if stored.is_ok() { current.map(|(old, _)| old) } else { Some(id.to_owned()) }).await?;
            stored?;
        }
    }

    let names = Vec::from_iter(hosts.iter().filter(|_| agents.use_node_name).map(|host| host.name.as_str()));
    Ok(acls.sync_node_agent_token(&pass.datacenter.spec.datacenter, &names, Some(&agent_token)).await?)
}

async fn remove(pass: &Pass<'_>) -> Result<(), Problem> {
    hosts(pass, false).await?;

    let name = pass.names.node_agent();
    let (set, secret) = stored(pass).await?;
    if let Some(set) = set.filter(|it| pass.manages(&it.metadata)) {
        let deleted = pass.api::<DaemonSet>().delete(&name, &apply::same_uid(set.uid())).await;
        deleted.map_err(ApiError::of("delete DaemonSet", &name))?;
    }
    Acls::of(pass).ok_or_else(waiting)?.sync_node_agent_token(&pass.datacenter.spec.datacenter, &[], None).await?;
    if let Some(secret) = secret.filter(|it| pass.manages(&it.metadata)) {
        revoke(pass, join_token(pass, Some(&secret)).await?.map(|(id, _)| id)).await?;
        let deleted = pass.api::<Secret>().delete(&name, &apply::same_uid(secret.uid())).await;
        deleted.map_err(ApiError::of("delete Secret", &name))?;
    }
    Ok(())
}

async fn stored(pass: &Pass<'_>) -> Result<(Option<DaemonSet>, Option<Secret>), ApiError> {
    let name = pass.names.node_agent();
    let set = pass.api::<DaemonSet>().get_opt(&name).await.map_err(ApiError::of("read DaemonSet", &name))?;
    Ok((set, pass.api::<Secret>().get_opt(&name).await.map_err(ApiError::of("read Secret", &name))?))
}

fn entry(secret: Option<&Secret>, key: &str) -> Option<String> {
    String::from_utf8(secret?.data.as_ref()?.get(key)?.0.clone()).ok().filter(|it| !it.is_empty())
}

/// The ID and the expiry of the Secret's join token, if the servers have it.
async fn join_token(pass: &Pass<'_>, secret: Option<&Secret>) -> Result<Option<(String, SystemTime)>, Problem> {
    let Some(id) = entry(secret, JOIN_TOKEN_ID) else { return Ok(None) };
    let listed = call(pass, Method::GET, "", Value::Null).await?;
    let token = listed.as_array().into_iter().flatten().find(|it| it["ID"] == id);
    let end = token.and_then(|it| it["ExpirationTime"].as_str()?.parse::<jiff::Timestamp>().ok());
    Ok(end.map(|end| (id, SystemTime::UNIX_EPOCH + end.as_duration().unsigned_abs())))
}

async fn revoke(pass: &Pass<'_>, id: Option<String>) -> Result<(), Problem> {
    let Some(id) = id else { return Ok(()) };
    call(pass, Method::DELETE, &format!("/{id}"), Value::Null).await.map(drop)
}

async fn call(pass: &Pass<'_>, method: Method, suffix: &str, body: Value) -> Result<Value, Problem> {
    let (servers, leader) = pass.leader().ok_or_else(waiting)?;
    Ok(servers.at(leader).send(method, &format!("{JOIN_TOKENS}{suffix}"), body).await?)
}

fn waiting() -> Problem {
    Problem("Pending", "waiting for the servers".to_owned())
}
