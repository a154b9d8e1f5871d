//! Restarts Consul's agents with their listeners for clients on loopback, or with the chart's configuration again.
//!
//! Consul cannot be made read-only, and must still give its snapshot. A restart also closes the open connections.
//! It is that of a crash, in the same pod: a new pod has another address, and a graceful stop may leave the cluster.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::Api;
use kube::api::Patch;
use serde_json::{Value, json};

use super::Adoption;
use super::agent::{Agent, each};
use super::release::{ConfigDirectory, config_directory};
use super::switch::patch_params;
use crate::{Error, Result};

/// Consul reads a directory in lexical order, and the last file wins.
const FILE: &str = "zz-lictor-fence.json";
/// A change of a pod makes its kubelet refresh the volumes at once, instead of within a minute.
const REFRESH_ANNOTATION: &str = "lictor.dev/fence-refresh";
const LOOPBACK: &str = "127.0.0.1";

/// Whether any agent is fenced, or restarts.
pub(super) async fn is_begun(agents: &[Agent]) -> bool {
    !each(agents, Agent::is_fenced).await.is_ok_and(|fenced| !fenced.contains(&true))
}

/// Adds the fence to the configuration, which has no effect before a restart.
pub(super) async fn prepare(adoption: &Adoption<'_>, agents: &[Agent]) -> Result<()> {
    let server = Agent::server(agents)?;
    let config = adoption.until("Consul's configuration", async || server.config().await).await?;

    // A quicker election shortens the interruption.
    let mut fence = json!({
        "addresses": {"http": LOOPBACK, "https": LOOPBACK, "grpc": LOOPBACK},
        "performance": {"raft_multiplier": 1},
    });
    // An older Consul would not start with this key.
    if config.get("GRPCTLSAddrs").is_some() {
        fence["addresses"]["grpc_tls"] = LOOPBACK.into();
    }

    let directories = each(agents, async |agent| directory(agent)).await?;
    write(adoption, directories.into_iter().map(|directory| directory.config_map), fence.to_string().into()).await?;
    until_mounted(adoption, agents, true).await
}

/// Removes the fence from the ConfigMaps that have it, which has no effect before a restart.
pub(super) async fn withdraw(adoption: &Adoption<'_>, config_maps: &BTreeSet<String>) -> Result<()> {
    write(adoption, config_maps.iter().cloned(), Value::Null).await
}

/// Waits until each agent has the file of the fence, or lacks it.
pub(super) async fn until_mounted(adoption: &Adoption<'_>, agents: &[Agent], is_fenced: bool) -> Result<()> {
    let pods = Api::<Pod>::namespaced(adoption.cluster.client.clone(), &adoption.release.namespace);

    let refresh = async |agent: &Agent| {
        let test = format!("test {}-f '{}/{FILE}'", if is_fenced { "" } else { "! " }, directory(agent)?.path);
        let is_current = async || {
            let Err(error) = agent.shell(&test).await else { return Ok(()) };

            // The kubelet may see the pod's change before the ConfigMap's, so each attempt makes another.
            let mark = adoption.started.elapsed().as_secs().to_string();
            let patch = Patch::Merge(json!({"metadata": {"annotations": {REFRESH_ANNOTATION: mark}}}));
            let patched = pods.patch(&agent.name(), &patch_params(), &patch).await;
            patched.map_err(Error::during(format!("annotate pod {}", agent.name())))?;
            Err(error)
        };
        adoption.until(&format!("the configuration of pod {}", agent.name()), is_current).await
    };
    each(agents, refresh).await.map(drop)
}

/// Restarts the agents that are not yet as desired, and waits until all are and have a leader.
pub(super) async fn restart(adoption: &Adoption<'_>, agents: &[Agent], is_fenced: bool) -> Result<()> {
    let stop = async |agent: &Agent| {
        let what = format!("pod {} to respond", agent.name());
        if adoption.until(&what, async || agent.is_fenced().await).await? != is_fenced {
            // Go exits on this signal even as process 1. The command may die with it, so only the result counts.
            let _either = agent.shell("kill -QUIT 1").await;
        }
        Ok(())
    };
    each(agents, stop).await?;

    let confirm = async |agent: &Agent| {
        let is_desired = async || {
            if agent.is_fenced().await? != is_fenced {
                return Err(Error::new("its listeners are unchanged; other configuration may set `addresses`"));
            }
            Ok(())
        };
        adoption.until(&format!("the restart of pod {}", agent.name()), is_desired).await
    };
    each(agents, confirm).await?;

    let server = Agent::server(agents)?;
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
