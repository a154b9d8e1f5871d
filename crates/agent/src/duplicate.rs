//! Holds back a client while another one runs with its name and node ID, as after a machine was cloned.
//!
//! The servers cannot distinguish the two, so each would remove the other's services. An agent that has only moved to
//! another address gets no response from its old one, and goes on.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_agent_core::Agent;
use lictor_runtime::fs::{RealFs, write_whole};
use lictor_types::{Answer, Consistency, Query, QueryOptions};
use tokio::time::{sleep, timeout};

/// The file in the data directory with the gossip address at which the agent last ran.
const ADDRESS_FILE: &str = "last-address";
/// Timeout of each step. The first keepalive waits for them, and must not be late because a server is.
const STEP_LIMIT: Duration = Duration::from_secs(2);
/// Interval between pings of the other agent.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The other agent counts as gone after this many pings in a row without a response, which outlasts its restart.
const MISSES_MAX: u32 = 5;
/// Pings between log lines.
const PINGS_PER_LOG: u32 = 30;

/// Returns once no other agent has this one's identity. `is_duplicate` is set meanwhile.
pub(crate) async fn wait_until_unique(agent: &Agent, is_duplicate: &AtomicBool) {
    let config = agent.config.load_full();
    let Some(own) = config.gossip.lan.map(|pool| pool.advertise) else { return };
    let file = config.data_dir.as_ref().map(|directory| directory.join(ADDRESS_FILE));

    // A copied data directory names the original even if ACLs hide the catalog, or no server responds.
    let stored = file.as_deref().and_then(|file| lictor_runtime::text::read(file).ok()?.trim().parse().ok());
    let registered = timeout(STEP_LIMIT, registered_address(agent, own.port())).await.ok().flatten();
    for other in BTreeSet::from_iter([stored, registered].into_iter().flatten().filter(|other| *other != own)) {
        wait_until_gone(agent, other, is_duplicate).await;
    }

    if let Some(file) = file.filter(|_| stored != Some(own)) {
        let write = move || write_whole(&RealFs, &file, own.to_string().as_bytes());
        agent.tasks.spawn(async move {
            if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                tracing::warn!(%error, "failed to write the agent's address to its data directory");
            }
        });
    }
}

/// Returns once no agent with this one's name responds at `other`.
async fn wait_until_gone(agent: &Agent, other: SocketAddr, is_duplicate: &AtomicBool) {
    let Ok(pool) = timeout(STEP_LIMIT, agent.pools.lan_opened()).await else { return };
    if !pool.has_namesake_at(other, STEP_LIMIT).await {
        return;
    }

    is_duplicate.store(true, Ordering::Relaxed);
    let mut pings = 0u32;
    let mut misses = 0;
    while misses < MISSES_MAX {
        if pings.is_multiple_of(PINGS_PER_LOG) {
            tracing::error!(
                node = %agent.identity.node_name,
                %other,
                "another live agent has this node name and ID, so this one registers nothing until that one stops. If \
                 this machine is a clone, stop this agent, empty its data directory and give it another name with -node"
            );
        }

        sleep(PING_INTERVAL).await;
        pings = pings.wrapping_add(1);
        misses = if pool.has_namesake_at(other, STEP_LIMIT).await { 0 } else { misses + 1 };
    }

    tracing::info!(%other, "the other agent with this node name has stopped; taking its place");
    is_duplicate.store(false, Ordering::Relaxed);
}

/// The address at which the catalog has this node, with the gossip `port`.
async fn registered_address(agent: &Agent, port: u16) -> Option<SocketAddr> {
    let identity = &agent.identity;
    let token = agent.tokens.agent();
    let options = QueryOptions { consistency: Consistency::Stale, block: None };
    let read = agent.datacenter.read(&token, Query::NodeServices(identity.node_name.clone()), options).await.ok()?;
    let Answer::NodeServices(Some(registered)) = read.answer else { return None };

    let node = registered.node;
    if !node.id.eq_ignore_ascii_case(&identity.node_id) {
        return None;
    }
    Some(SocketAddr::new(node.address.parse().ok()?, port))
}
