//! `/v1/agent/join`, `leave`, `force-leave` and `reload`: manual membership and lifecycle operations.
//!
//! With gossip, join and force-leave have Serf's semantics. Without gossip, join adds no member: it only checks that
//! the address belongs to one, and fails otherwise.

use axum::response::Response;
use lictor_agent_core::serf::PoolKind;
use lictor_gossip::{Gossip, Status};
use lictor_types::rpc::{ForceLeave, Operation, Report};
use lictor_types::{ApiError, Requirement, Resource};

use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, PathSuffix};

/// `PUT /v1/agent/force-leave/NODE`: removes a failed member from the member list and the catalog immediately. With
/// `?wan`, removes a server of any datacenter from the WAN pool.
pub(crate) async fn force_leave(caller: Caller, PathSuffix(node): PathSuffix) -> HandlerResult {
    caller.require(Requirement::write(Resource::Operator, "")).await?;
    let prune = caller.params.has("prune");
    let agent = &caller.state.agent;
    let datacenter = &agent.identity.datacenter;
    if caller.params.has("wan") {
        let Some(pool) = agent.pools.wan() else {
            return Err(ApiError::failed("Must be a server to force-leave a node from the WAN cluster.").into());
        };
        // WAN member names carry a datacenter suffix.
        let name = if node.contains('.') { node } else { format!("{node}.{datacenter}") };
        // A force-leave without `?wan` may already have marked it as left.
        let is_gone = remove_failed(&pool, &name, prune).await? || has_left(&pool, &name).await;
        return if is_gone { Ok(Response::default()) } else { Err(no_node(&name)) };
    }
    let node = own_name(&node, datacenter).to_owned();
    match caller.operate(Operation::ForceLeave(ForceLeave { node: node.clone(), prune })).await {
        Ok(Report::Done) => Ok(Response::default()),
        Ok(_) => unexpected(),
        // Only this pool knows the member, or there is no leader. Broadcast the leave, and the leader will learn of it
        // through gossip.
        Err(failure) => match agent.pools.lan() {
            Some(pool) if remove_failed(&pool, &node, prune).await? => Ok(Response::default()),
            _ => Err(failure),
        },
    }
}

/// Strips the `.DATACENTER` suffix if it names the local datacenter.
fn own_name<'a>(node: &'a str, datacenter: &str) -> &'a str {
    match node.rsplit_once('.') {
        Some((name, of)) if of.eq_ignore_ascii_case(datacenter) && !name.is_empty() => name,
        _ => node,
    }
}

fn no_node(name: &str) -> HttpError {
    ApiError::failed(format!("agent: No node found with name '{name}'")).into()
}

async fn has_left(pool: &Gossip, name: &str) -> bool {
    let members = pool.members().await.unwrap_or_default();
    members.iter().any(|member| member.status == Status::Left && member.record.name().eq_ignore_ascii_case(name))
}

/// Marks a failed member of `pool` as left. With `prune`, also accepts one that has already left. Returns false if
/// there is no such member.
async fn remove_failed(pool: &Gossip, name: &str, prune: bool) -> Result<bool, HttpError> {
    let members = pool.members().await.unwrap_or_default();
    let found = members.iter().find(|member| member.record.name().eq_ignore_ascii_case(name));
    let gone = |status: Status| matches!((status, prune), (Status::Failed, _) | (Status::Left, true));
    let Some(found) = found.filter(|member| gone(member.status)) else { return Ok(false) };
    let removed = pool.remove(found.record.name(), prune).await;
    removed.map_err(|error| ApiError::failed(format!("failed to remove {name} from the gossip pool: {error}")))?;
    Ok(true)
}

/// `PUT /v1/agent/join/ADDRESS`: joins the pool of the member with this address; with `?wan`, the WAN pool.
pub(crate) async fn join(caller: Caller, PathSuffix(address): PathSuffix) -> HandlerResult {
    let agent = &caller.state.agent;
    caller.require(Requirement::write(Resource::Agent, agent.identity.node_name.as_str())).await?;
    let (kind, pool) = match caller.params.has("wan") {
        true => (PoolKind::Wan, agent.pools.wan()),
        false => (PoolKind::Lan, agent.pools.lan()),
    };
    if pool.is_some() {
        let joined = agent.pools.join(kind, std::slice::from_ref(&address)).await;
        return match joined {
            Ok(_) => Ok(Response::default()),
            Err(error) => Err(ApiError::failed(format!("1 error occurred:\n\t* {error}\n\n")).into()),
        };
    }
    if kind == PoolKind::Wan {
        return Err(
            ApiError::failed("agent: WAN gossip is off: only servers with ports.serf_wan enabled can join").into()
        );
    }
    let members = agent.datacenter.operate(&agent.tokens.agent(), Operation::Members).await?;
    let Report::Members(members) = members else { return unexpected() };
    let host = host(&address);
    let is_member = host == agent.identity.address
        || members.iter().any(|member| {
            member.status == lictor_types::MemberStatus::Alive
                && (member.address == host || member.name.as_str().eq_ignore_ascii_case(host))
        });
    if is_member {
        return Ok(Response::default());
    }
    Err(ApiError::failed(format!(
        "1 error occurred:\n\t* Failed to join {address}: no living member of {} has this address. An agent discovers its \
         datacenter at startup: add one of the servers to retry_join\n\n",
        agent.identity.datacenter
    ))
    .into())
}

/// `PUT /v1/agent/leave`: leaves the cluster gracefully, responds, then exits.
pub(crate) async fn leave(caller: Caller) -> HandlerResult {
    let agent = &caller.state.agent;
    caller.require(Requirement::write(Resource::Agent, agent.identity.node_name.as_str())).await?;
    agent.orders.leave().await?;
    Ok(Response::default())
}

/// `PUT /v1/agent/reload`: reloads the configuration. An invalid configuration changes nothing.
pub(crate) async fn reload(caller: Caller) -> HandlerResult {
    let agent = &caller.state.agent;
    caller.require(Requirement::write(Resource::Agent, agent.identity.node_name.as_str())).await?;
    agent.orders.reload().await?;
    Ok(Response::default())
}

/// The host of `host`, `host:port` or `[host]:port`.
fn host(address: &str) -> &str {
    if let Some(rest) = address.strip_prefix('[') {
        return rest.split(']').next().unwrap_or_default();
    }
    match address.split_once(':') {
        Some((host, port)) if !port.contains(':') => host,
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_datacenter_suffix_is_stripped() {
        let own = |node| own_name(node, "dc1");
        assert_eq!(
            [own("n1.dc1"), own("n1.DC1"), own("n1"), own("n1.dc2"), own(".dc1")],
            ["n1", "n1", "n1", "n1.dc2", ".dc1"]
        );
    }

    #[test]
    fn host_is_parsed_with_and_without_port() {
        for (address, expected) in [
            ("10.0.0.1", "10.0.0.1"),
            ("10.0.0.1:8301", "10.0.0.1"),
            ("[::1]:8301", "::1"),
            ("2001:db8::1", "2001:db8::1"),
            ("web-1.apps", "web-1.apps"),
        ] {
            assert_eq!(host(address), expected);
        }
    }
}
