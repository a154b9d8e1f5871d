//! Restarts Consul's agents with their listeners for clients on loopback, or with the chart's configuration again.
//!
//! Consul cannot be made read-only, and must still give its snapshot. A restart also closes the open connections.
//! It is that of a crash, in the same pod: a new pod has another address, and a graceful stop may leave the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{DeleteParams, Patch};
use kube::{Api, Resource};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::agent::{Agent, each};
use super::release::{ConfigDirectory, config_directory};
use super::running::Member;
use super::switch::{self, patch_params};
use super::{Adoption, obstacles};
use crate::output::some_of;
use crate::{Error, Result};

/// Consul reads a directory in lexical order, and the last file wins.
pub(super) const FILE: &str = "zz-lictor-fence.json";
/// A change of a pod makes its kubelet refresh the volumes at once, instead of within a minute.
const REFRESH_ANNOTATION: &str = "lictor.dev/fence-refresh";
const LOOPBACK: &str = "127.0.0.1";
/// How often an agent is sent the signal to stop, and how long it has to do so.
const SIGNALS_MAX: usize = 3;
const SIGNAL_INTERVAL: Duration = Duration::from_secs(5);

/// Makes each server take a snapshot. It then restarts from that, instead of replaying its log after the election.
pub(super) async fn shorten_restart(agents: &[Agent]) {
    for server in agents.iter().filter(|agent| agent.is_server()) {
        // With `stale`, a follower does not forward the request. A failure only costs time.
        let _either = server.client.get_bytes("/v1/snapshot", &[("stale", "")]).await;
    }
}

/// Adds the fence to the configuration, which has no effect before a restart. Returns the agents that may lack it,
/// including those that have started since `agents` were listed.
pub(super) async fn prepare(adoption: &Adoption<'_>, agents: &[Agent]) -> Result<Vec<Agent>> {
    let server = Agent::server(agents)?;
    let config = adoption.until("Consul's configuration", async || server.config().await).await?;

    let gossip = create_gossip_service(adoption).await?;

    // A quicker election shortens the interruption.
    let mut fence = json!({
        "addresses": {"http": LOOPBACK, "https": LOOPBACK, "grpc": LOOPBACK},
        "performance": {"raft_multiplier": 1},
        "retry_join": [format!("{gossip}:{}", config.gossip_port)],
        "retry_interval": "2s",
    });
    // An older Consul would not start with this key.
    if config.grpc_tls.is_some() {
        fence["addresses"]["grpc_tls"] = LOOPBACK.into();
    }

    let directories = each(agents, async |agent| directory(agent)).await?;
    write(adoption, directories.into_iter().map(|directory| directory.config_map), fence.to_string().into()).await?;

    let agents = Agent::wait_for_all(adoption).await?;
    each(&agents, |agent| until_mounted(adoption, agent, true)).await?;
    Ok(agents)
}

/// Restarts the agents behind the fence that [`prepare`] has given them.
pub(super) async fn raise(adoption: &Adoption<'_>, agents: &[Agent]) -> Result<()> {
    each(agents, |agent| restart(adoption, agent, true)).await?;
    until_led(adoption, Agent::server(agents)?).await
}

/// Fails if Consul has a member that is not one of `agents`, and so may have accepted a write.
pub(super) async fn verify(agents: &[Agent]) -> Result<()> {
    let configs = each(agents, Agent::config).await?;
    let members: Vec<Member> = Agent::server(agents)?.get("/v1/agent/members").await?;

    match obstacles::of_members(&members, &configs, &[]).pop() {
        Some(obstacle) => Err(Error::new(obstacle)),
        None => Ok(()),
    }
}

/// Removes the fence from `config_maps`, and restarts each pod that has it. No pod waits for another.
pub(super) async fn lift(adoption: &Adoption<'_>, config_maps: &BTreeSet<String>) -> Result<()> {
    write(adoption, config_maps.iter().cloned(), Value::Null).await?;

    let mut pods = adoption.until("Consul's pods", async || adoption.release.pods(adoption.cluster).await).await?;
    // A pod that has not started will read the configuration without the fence.
    pods.retain(|pod| pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running")));

    let reopen = async |pod: Pod| {
        let agent = Agent::connect(adoption, pod, adoption.release.token.clone()).await?;
        until_mounted(adoption, &agent, false).await?;
        restart(adoption, &agent, false).await?;
        Ok::<_, Error>(agent)
    };
    let results = each(pods, async |pod| Ok(reopen(pod).await)).await?;

    let errors = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err()));
    if !errors.is_empty() {
        return Err(Error::new(some_of(errors.into_iter().map(ToString::to_string))));
    }
    until_led(adoption, Agent::server(&Vec::from_iter(results.into_iter().flatten()))?).await?;

    let name = gossip_service(adoption);
    let deleted = switch::services(adoption).delete(&name, &DeleteParams::default()).await;
    match deleted.map_err(Error::during(format!("delete Service {name}"))) {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Replaced servers find each other through a Service, and their own will lead to Lictor. Returns the new one's host.
async fn create_gossip_service(adoption: &Adoption<'_>) -> Result<String> {
    let servers = &adoption.release.servers;
    let name = gossip_service(adoption);
    let selector = servers.spec.as_ref().map(|spec| &spec.selector.match_labels);
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": name,
            "ownerReferences": [servers.owner_ref(&())],
            "annotations": {"consul.hashicorp.com/service-sync": "false"},
        },
        "spec": {"clusterIP": "None", "publishNotReadyAddresses": true, "selector": selector},
    });

    let applied = switch::services(adoption).patch(&name, &patch_params(), &Patch::Apply(service)).await;
    applied.map_err(Error::during(format!("create Service {name}")))?;
    Ok(format!("{name}.{}.svc", adoption.release.namespace))
}

fn gossip_service(adoption: &Adoption<'_>) -> String {
    format!("{}-fenced-consul", adoption.datacenter.names.name)
}

/// Waits until `agent` has the file of the fence, or lacks it.
async fn until_mounted(adoption: &Adoption<'_>, agent: &Agent, is_fenced: bool) -> Result<()> {
    let test = format!("test {}-f '{}/{FILE}'", if is_fenced { "" } else { "! " }, directory(agent)?.path);

    let is_current = async || {
        let Err(error) = agent.shell(&test).await else { return Ok(()) };

        // The kubelet may see the pod's change before the ConfigMap's, so each attempt makes another.
        let mark = adoption.started.elapsed().as_secs().to_string();
        let patch = Patch::Merge(json!({"metadata": {"annotations": {REFRESH_ANNOTATION: mark}}}));
        let patched = switch::pods(adoption).patch(&agent.name(), &patch_params(), &patch).await;
        patched.map_err(Error::during(format!("annotate pod {}", agent.name())))?;
        Err(error)
    };
    adoption.until(&format!("the configuration of pod {}", agent.name()), is_current).await
}

/// Restarts `agent` unless it is as desired, and waits until it is.
async fn restart(adoption: &Adoption<'_>, agent: &Agent, is_fenced: bool) -> Result<()> {
    let signals = Mutex::new(Vec::<Instant>::new());

    let is_desired = async || {
        if agent.config().await?.is_fenced() == is_fenced {
            return Ok(());
        }

        // The command that sends the signal may fail without a trace.
        let mut signals = signals.lock().await;
        if signals.len() < SIGNALS_MAX && signals.last().is_none_or(|sent| sent.elapsed() > SIGNAL_INTERVAL) {
            agent.crash().await;
            signals.push(Instant::now());
        }
        Err(Error::new("its listeners are unchanged; other configuration may set `addresses`"))
    };
    adoption.until(&format!("the restart of pod {}", agent.name()), is_desired).await
}

async fn until_led(adoption: &Adoption<'_>, server: &Agent) -> Result<()> {
    let has_leader = async || {
        if server.get::<String>("/v1/status/leader").await?.is_empty() {
            return Err(Error::new("it has none"));
        }
        Ok(())
    };
    adoption.until("Consul's leader", has_leader).await
}

pub(super) fn directory(agent: &Agent) -> Result<ConfigDirectory> {
    config_directory(&agent.pod).ok_or_else(|| {
        Error::new(format!("pod {} has no ConfigMap in its volume config, as the chart has", agent.name()))
    })
}

async fn write(adoption: &Adoption<'_>, names: impl Iterator<Item = String>, content: Value) -> Result<()> {
    let config_maps = Api::<ConfigMap>::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace);
    let patch = Patch::Merge(json!({"data": {FILE: content}}));

    for name in BTreeSet::from_iter(names) {
        let patched = config_maps.patch(&name, &patch_params(), &patch).await;
        patched.map_err(Error::during(format!("patch ConfigMap {name}")))?;
    }
    Ok(())
}
