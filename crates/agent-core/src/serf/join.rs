//! Joins and rejoins the gossip pools.
//!
//! An agent that is alone in its pool tries the entries of `retry_join` and the members that the servers report. It
//! keeps trying while it is alone, so a partitioned pool heals.

use std::sync::Arc;
use std::time::Duration;

use lictor_config::Join;
use lictor_gossip::{Change, Core, Event, Gossip, GossipError, Status};
use lictor_runtime::Backoff;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{Member, MemberStatus, duration};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use super::router::{is_server, members_that_serve};
use super::{PoolKind, Pools, node_of_wan};
use crate::agent::Agent;

/// Initial backoff after a failed join.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Without `retry_join`, a client warns after this many failed joins, and then once per [`WARN_EVERY`].
const WARN_AFTER: u32 = 2;
const WARN_EVERY: u32 = 20;
/// Interval between checks for whether this member is alone.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// Server-reported members to try per attempt. Any one of them knows the entire pool.
const MEMBERS_PER_ATTEMPT: u64 = 2;
/// Interval between checks for local servers that are missing from the WAN pool.
const WAN_LOOK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the agent in the LAN pool. Reports a fatal error if the first join does not succeed within `retry_max`
/// intervals.
pub(super) async fn keep_joined(pools: Arc<Pools>, agent: Arc<Agent>, fatal: watch::Sender<Option<String>>) {
    let (join, gossips) = {
        let config = agent.config.load();
        (config.join.clone(), config.gossip.lan.is_some())
    };
    // Early attempts are faster than `retry_interval`, so limit the total time instead of their number.
    let join_timeout = join.retry_interval.saturating_mul(join.retry_max);
    let gives_up = join.retry_max > 0 && !join.retry_join.is_empty() && gossips;
    // A client that fetches its gossip keys has no pool until it has logged in.
    let longest = if gives_up { join_timeout } else { Duration::MAX };
    let Ok(pool) = tokio::time::timeout(longest, pools.lan_opened()).await else {
        fatal.send_replace(Some(gave_up(&join.retry_join, join_timeout)));
        return;
    };
    // A server's key is the cluster's, also while it is alone. A client's is proven by its first join.
    if agent.identity.server {
        pools.persist_joined_key().await;
    }

    let backoff = Backoff { shortest: BACKOFF_MIN, longest: join.retry_interval };
    let begun = Instant::now();
    let (mut failures, mut joined) = (0, false);
    let mut has_reached_others = !agent.identity.server || join.retry_join.is_empty();
    loop {
        // A client whose pool has no server still counts as alone.
        let is_joined = !is_alone(&pool).await && (agent.identity.server || pools.hears_a_server().await);
        if is_joined {
            if failures > 0 || !joined {
                tracing::info!("joined the LAN gossip pool");
            }
            if !joined && !agent.identity.server {
                pools.persist_joined_key().await;
            }
            (failures, joined) = (0, true);
            pools.joined.send_replace(true);
            tokio::time::sleep(LOOK_INTERVAL).await;
            // Another server may have joined this one first, while those of `retry_join` were not up yet.
            if !has_reached_others {
                has_reached_others = attempt(&pools, &join.retry_join).await.is_ok();
            }
            leave_minority(&pools, &pool, &agent).await;
            continue;
        }
        match look_for_others(&pools, &agent, &join).await {
            // The agent may only have reached itself.
            Ok(reached) => {
                tracing::debug!(reached, "joined members of the gossip pool");
                has_reached_others = true;
                pools.joined.send_replace(true);
            }
            Err(error) => {
                // An agent with no join addresses and no known members is the first member.
                if join.retry_join.is_empty() {
                    pools.joined.send_replace(true);
                    // The first attempts may only have come before the servers were up.
                    if !agent.identity.server && !join.servers.is_empty() && failures % WARN_EVERY == WARN_AFTER {
                        tracing::warn!(
                            %error,
                            "failed to join the LAN gossip pool through server_addresses, retrying: check that the \
                             gossip key (encrypt) matches the servers' key and that their gossip port is reachable"
                        );
                    }
                } else {
                    tracing::warn!(
                        %error,
                        attempt = failures + 1,
                        "failed to join the LAN gossip pool, retrying: check that the retry_join addresses are \
                         reachable and that the gossip key (encrypt) matches the servers' key"
                    );
                }
                if !joined && gives_up && begun.elapsed() >= join_timeout {
                    fatal.send_replace(Some(gave_up(&join.retry_join, join_timeout)));
                    return;
                }
            }
        }
        tokio::time::sleep(backoff.after(failures, &*agent.rng)).await;
        failures = failures.saturating_add(1);
    }
}

/// Joins the pool of the other servers if this server's has too few members to be theirs. New servers that start
/// together may have reached only each other, and are then never alone.
async fn leave_minority(pools: &Pools, pool: &Gossip, agent: &Agent) {
    if !agent.identity.server {
        return;
    }
    let Ok(Report::Status(status)) = agent.datacenter.operate(&agent.tokens.agent(), Operation::Status).await else {
        return;
    };

    let Ok(living) = pool.with_core(|core, _| core.living_count()).await else { return };
    if status.leader.is_none() || living > status.servers.len() / 2 {
        return;
    }

    let join = agent.config.load().join.clone();
    if let Err(error) = look_for_others(pools, agent, &join).await {
        tracing::debug!(%error, "failed to join the LAN gossip pool of the other servers");
    }
}

fn gave_up(named: &[String], join_timeout: Duration) -> String {
    let (named, join_timeout) = (named.join(", "), duration::format(join_timeout));
    format!(
        "agent: max join retry exhausted, exiting: none of {named} accepted the join within {join_timeout}; check the \
         addresses and the gossip key (encrypt)"
    )
}

/// Tries `retry_join`, then the servers' hosts on the local gossip port, then members that the servers report. It joins
/// all servers at once, so a later agent merges all earlier ones and no two separate pools form.
async fn look_for_others(pools: &Pools, agent: &Agent, join: &Join) -> Result<usize, GossipError> {
    let attempted = attempt(pools, &join.retry_join).await;
    if attempted.is_ok() {
        return attempted;
    }
    let hosts = join.servers.iter().filter_map(|address| address.rsplit_once(':')).map(|(host, _)| host.to_owned());
    let joined = attempt(pools, &hosts.collect::<Vec<_>>()).await;
    if joined.is_ok() {
        return joined;
    }
    let reported = reported_addresses(agent).await;
    if !reported.is_empty() {
        return attempt(pools, &reported).await;
    }
    if join.retry_join.is_empty() { joined } else { attempted }
}

async fn attempt(pools: &Pools, addresses: &[String]) -> Result<usize, GossipError> {
    if addresses.is_empty() {
        return Err(GossipError::Join(vec!["no address is known".into()]));
    }
    pools.join(PoolKind::Lan, addresses).await
}

pub(super) async fn is_alone(pool: &Gossip) -> bool {
    // A stopped pool has nothing to join.
    pool.with_core(|core, _| core.living_count() < 2).await.unwrap_or_default()
}

/// Returns the gossip addresses of a few members, as reported by the servers.
async fn reported_addresses(agent: &Agent) -> Vec<String> {
    let Ok(Report::Members(mut members)) = agent.datacenter.operate(&agent.tokens.agent(), Operation::Members).await
    else {
        return Vec::new();
    };
    members.retain(|it| it.status == MemberStatus::Alive && it.port != 0 && it.name != agent.identity.node_name);
    // Pick at random, or agents that start together would all sync the full pool from the servers.
    let count = members.len() as u64;
    let chosen = (0..count.min(MEMBERS_PER_ATTEMPT)).map(|_| agent.rng.below(count) as usize);
    chosen.filter_map(|index| members.get(index)).map(address_of).collect()
}

fn address_of(member: &Member) -> String {
    let host = if member.address.contains(':') { format!("[{}]", member.address) } else { member.address.clone() };
    format!("{host}:{}", member.port)
}

/// Keeps a server in the WAN pool. It joins `retry_join_wan` until it knows a server of another datacenter, and always
/// joins the servers in its own LAN pool.
pub(super) async fn keep_wan_joined(pools: Arc<Pools>, agent: Arc<Agent>, fatal: watch::Sender<Option<String>>) {
    let wan = pools.wan_opened().await;
    let lan = pools.lan_opened().await;
    let mut events = lan.events();
    let config = agent.config.load().gossip.clone();
    let mut joined = config.retry_join_wan.is_empty();
    // After one successful join, later failures are never fatal.
    let mut was_reached = false;
    let (mut rounds, mut next_round) = (0, Instant::now());
    loop {
        if !joined && Instant::now() >= next_round {
            match pools.join(PoolKind::Wan, &config.retry_join_wan).await {
                Ok(reached) => {
                    was_reached = true;
                    // All servers may share one list, so this server may only have reached itself.
                    let own = agent.identity.datacenter.clone();
                    joined =
                        wan.with_core(move |core, _| knows_remote_datacenter(core, &own)).await.unwrap_or_default();
                    if joined {
                        tracing::info!(reached, "joined the WAN gossip pool");
                    }
                }
                Err(error) if !was_reached && config.retry_max_wan > 0 && rounds >= config.retry_max_wan => {
                    tracing::warn!(%error, "failed to join the WAN gossip pool through retry_join_wan; giving up");
                    let join_timeout = config.retry_interval_wan * config.retry_max_wan;
                    fatal.send_replace(Some(gave_up(&config.retry_join_wan, join_timeout)));
                    return;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to join the WAN gossip pool through retry_join_wan; retrying")
                }
            }
            (rounds, next_round) = (rounds + 1, Instant::now() + config.retry_interval_wan);
        }
        let missing = missing_in_wan(&lan, &wan, &agent).await;
        if !missing.is_empty()
            && let Err(error) = wan.join(&missing, true).await
        {
            tracing::debug!(%error, "failed to join local servers in the WAN gossip pool");
        }
        // Check again on timeout or when a server joins.
        let _ = tokio::time::timeout(WAN_LOOK_INTERVAL, until_a_server_came(&mut events)).await;
    }
}

/// Whether the WAN pool has an alive server outside the datacenter `own`.
fn knows_remote_datacenter(core: &Core, own: &str) -> bool {
    let is_remote = |name: &str| node_of_wan(name).is_some_and(|(_, datacenter)| datacenter != own);
    core.members().any(|it| it.status == Status::Alive && is_remote(it.record.name()))
}

/// Waits for a server to join. Ignores clients, thousands of which may join at once.
async fn until_a_server_came(events: &mut broadcast::Receiver<Event>) {
    loop {
        match events.recv().await {
            Ok(Event::Member { change: Change::Joined, member }) if is_server(&member.record) => return,
            Err(RecvError::Lagged(_)) => return,
            Ok(_) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Returns the WAN addresses of alive LAN servers that are not alive in the WAN pool.
async fn missing_in_wan(lan: &Gossip, wan: &Gossip, agent: &Agent) -> Vec<String> {
    let members = wan.with_core(|core, _| {
        let living = core.members().filter(|it| it.status == Status::Alive);
        living.map(|it| it.record.name().to_owned()).collect::<Vec<_>>()
    });
    let members = members.await.unwrap_or_default();
    let here = |name: &str| {
        members
            .iter()
            .filter_map(|it| node_of_wan(it))
            .any(|(node, dc)| node == name && dc == agent.identity.datacenter)
    };
    let servers = lan.with_core(|core, _| members_that_serve(core).collect::<Vec<_>>()).await.unwrap_or_default();
    servers
        .iter()
        .filter(|it| it.status == MemberStatus::Alive && !here(it.name.as_str()))
        .filter_map(|it| {
            let port = it.tags.get("wan_join_port")?.parse().ok()?;
            Some(address_of(&Member { port, ..it.clone() }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lictor_gossip::{Config, RecordPool};
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_runtime::{Resolver, SystemRng, Tasks};
    use lictor_types::Answer;

    use super::*;
    use crate::testing::agent;

    #[tokio::test(start_paused = true)]
    async fn client_that_cannot_log_in_gives_up_after_retry_max() {
        let client = r#"bind_addr = "10.0.0.7" retry_join = ["10.0.0.8"] retry_max = 2 retry_interval = "1s"
            login_token_file = "/token" tls { defaults { ca_file = "/ca" } }"#;
        let agent = agent(&FakeDatacenter::answering(at(1, Answer::Keys(Vec::new()))), client);
        let (resolver, rng, tasks) = (Resolver::from_system(), Arc::new(SystemRng), Tasks::new());
        let pools = Pools::new(&agent.config.load(), &agent.identity, resolver, rng, &tasks);
        let fatal = watch::Sender::new(None);
        let ended = tokio::time::timeout(Duration::from_secs(60), keep_joined(pools, agent, fatal.clone())).await;
        let error = fatal.borrow().clone().unwrap_or_default();
        assert!(ended.is_ok() && error.contains("none of 10.0.0.8"), "{error}");
    }

    /// A server once read the tags of all members for every client that joined.
    #[tokio::test]
    async fn only_server_join_triggers_wan_check() {
        let (events, mut receiver) = broadcast::channel(2);
        for (role, is_a_reason) in [("node", false), ("consul", true)] {
            let mut config = Config::new("a", "127.0.0.1:1".parse().unwrap());
            config.tags.insert("role".into(), role.into());
            let core = Core::new(config, Arc::new(SystemRng), RecordPool::new(), Duration::ZERO).unwrap();
            events.send(Event::Member { change: Change::Joined, member: core.member("a").unwrap() }).unwrap();
            assert_eq!(until_a_server_came(&mut receiver).now_or_never().is_some(), is_a_reason, "{role}");
        }
    }

    #[test]
    fn reaching_only_own_datacenter_is_not_a_wan_join() {
        let records = RecordPool::new();
        let server = |name: &str| {
            let config = Config::new(name, "127.0.0.1:1".parse().unwrap());
            Core::new(config, Arc::new(SystemRng), records.clone(), Duration::ZERO).unwrap()
        };
        let mut core = server("a.dc1");
        for (name, is_joined) in [("a.dc1", false), ("b.dc1", false), ("a.dc2", true)] {
            core.assume_members(&[server(name).own_record()]);
            assert_eq!(knows_remote_datacenter(&core, "dc1"), is_joined, "{name}");
        }
    }
}
