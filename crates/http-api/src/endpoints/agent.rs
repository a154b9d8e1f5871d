//! `/v1/agent`: this agent's identity, version and member list.

use std::collections::BTreeMap;

use lictor_agent_core::agent::{Agent, CONSUL_VERSION, LICTOR_VERSION};
use lictor_agent_core::serf;
use lictor_filter::rows;
use lictor_types::member::PROTOCOLS;
use lictor_types::rpc::{Operation, Report, Status};
use lictor_types::{ApiError, Member, Requirement, Resource};
use serde::Serialize;
use serde_json::{Value, json};

use super::{agent_stats, debug_config};
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::Caller;
use crate::filter_params;

/// The build date that the API reports. It is fixed because builds are reproducible.
const BUILD_DATE: &str = "1970-01-01T00:00:01Z";

/// Envoy versions tested against the agent's xDS server. Nomad starts the first one.
const ENVOY_RELEASES: [&str; 1] = ["1.40.2"];

/// A member as Consul's API shows it.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct MemberJson<'a> {
    name: &'a str,
    addr: &'a str,
    port: u16,
    tags: &'a BTreeMap<String, String>,
    status: u8,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
}

impl<'a> From<&'a Member> for MemberJson<'a> {
    fn from(member: &'a Member) -> Self {
        let [protocol_min, protocol_max, protocol_cur, delegate_min, delegate_max, delegate_cur] =
            member.protocols.unwrap_or(PROTOCOLS);
        Self {
            name: member.name.as_str(),
            addr: &member.address,
            port: member.port,
            tags: &member.tags,
            status: member.status.number(),
            protocol_min,
            protocol_max,
            protocol_cur,
            delegate_min,
            delegate_max,
            delegate_cur,
        }
    }
}

/// `GET /v1/agent/members`: the members whose nodes the caller may read. Merges this agent's gossip pool with the
/// non-gossiping members known to the servers. With `?wan`, lists the servers of all datacenters.
pub(crate) async fn members(caller: Caller) -> HandlerResult {
    let chosen = filter_params::filter(&caller.params, rows::member).await?;
    let needed = |member: &Member| Requirement::read(Resource::Node, member.name.as_str());
    let (members, filtered) = caller.visible(known_members(&caller).await?, needed).await?;
    filter_params::evaluate(&caller.params, || {
        let matching = members.iter().filter(|member| chosen.as_ref().is_none_or(|it| it.matches(member)));
        caller.json_list(&matching.map(MemberJson::from).collect::<Vec<_>>(), filtered)
    })
    .await?
}

async fn known_members(caller: &Caller) -> Result<Vec<Member>, HttpError> {
    let pools = &caller.state.agent.pools;
    if caller.params.has("wan") {
        return Ok(pools.wan_members().await);
    }
    let mut members: BTreeMap<_, _> =
        pools.members().await.into_iter().map(|member| (member.name.clone(), member)).collect();
    let reported = match members.is_empty() {
        true => caller.operate(Operation::Members).await,
        false => caller.operate_soon(Operation::Members).await,
    };
    match reported {
        Ok(Report::Members(reported)) => {
            for member in reported {
                members.entry(member.name.clone()).or_insert(member);
            }
        }
        Ok(_) => return unexpected(),
        // An agent that gossips can list members without a server.
        Err(failure) if members.is_empty() => return Err(failure),
        Err(HttpError(error)) => tracing::debug!(%error, "failed to fetch non-gossiping members from the servers"),
    }
    Ok(members.into_values().collect())
}

/// `GET /v1/agent/version`.
pub(crate) async fn version(caller: Caller) -> HandlerResult {
    #[derive(Serialize)]
    struct Version {
        #[serde(rename = "SHA")]
        sha: &'static str,
        #[serde(rename = "BuildDate")]
        build_date: &'static str,
        #[serde(rename = "HumanVersion")]
        human_version: &'static str,
        #[serde(rename = "FIPS")]
        fips: &'static str,
    }
    caller.json(&Version { sha: "", build_date: BUILD_DATE, human_version: CONSUL_VERSION, fips: "" })
}

/// `GET /v1/agent/self`.
pub(crate) async fn this(caller: Caller) -> HandlerResult {
    let agent = &caller.state.agent;
    caller.require(Requirement::read(Resource::Agent, agent.identity.node_name.as_str())).await?;
    // The agent can describe itself even when no server is reachable.
    let status = match caller.operate_soon(Operation::Status).await {
        Ok(Report::Status(status)) => Ok(status),
        Ok(_) => return unexpected(),
        Err(HttpError(error)) => Err(error),
    };
    let mut description = description(agent, &status, &agent.pools.wan_members().await);
    if let (true, Ok(status)) = (agent.identity.server, &status)
        && let Some(log) = &status.log
    {
        description["Stats"]["raft"] = agent_stats::of_raft(status, log);
    }
    for (name, pool) in [("serf_lan", agent.pools.lan()), ("serf_wan", agent.pools.wan())] {
        // A stopped pool has no stats.
        if let Some(pool) = pool
            && let Ok((stats, coordinate)) = pool.with_core(|core, _| (core.stats(), core.coordinate())).await
        {
            description["Stats"][name] =
                stats.into_iter().map(|(key, value)| (key.to_owned(), Value::from(value))).collect();
            if name == "serf_lan" {
                description["Coord"] = serde_json::to_value(serf::as_coordinate(&coordinate)).unwrap_or_default();
            }
        }
    }
    caller.json(&description)
}

fn description(agent: &Agent, status: &Result<Status, ApiError>, wan: &[Member]) -> Value {
    let identity = &agent.identity;
    let ports = &agent.config.load().ports;
    json!({
        "Config": {
            "Datacenter": identity.datacenter,
            "PrimaryDatacenter": agent.config.load().primary(),
            "NodeName": identity.node_name,
            "NodeID": identity.node_id,
            "Revision": "",
            "Server": identity.server,
            "Version": CONSUL_VERSION,
            "BuildDate": BUILD_DATE,
        },
        "DebugConfig": debug_config::of(agent),
        "Coord": null,
        "Member": MemberJson::from(&identity.member()),
        "Stats": {
            "agent": agent_stats::of_agent(agent),
            "build": {
                "version": CONSUL_VERSION,
                "revision": "",
                "prerelease": "",
                "lictor": LICTOR_VERSION,
                // The operator compares these with the keys of the login rules that it writes.
                "features": lictor_types::features::reported(),
            },
            "consul": agent_stats::of_servers(agent, status, wan),
            "runtime": agent_stats::of_runtime(),
        },
        "Meta": agent.local.node().meta,
        "xDS": {
            "SupportedProxies": { "envoy": ENVOY_RELEASES },
            "Port": debug_config::port(ports.grpc_tls.or(ports.grpc)),
            "Ports": { "Plaintext": debug_config::port(ports.grpc), "TLS": debug_config::port(ports.grpc_tls) },
        },
    })
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::Answer;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn version_reports_compatible_consul_version() {
        let got = Tested::responding(at(1, Answer::Keys(Vec::new()))).get("/v1/agent/version").await;
        let shown: Value = serde_json::from_str(&got.body).unwrap();
        assert_eq!(shown, json!({"SHA": "", "BuildDate": BUILD_DATE, "HumanVersion": CONSUL_VERSION, "FIPS": ""}));
    }

    #[tokio::test]
    async fn self_reports_xds_ports() {
        for (ports, expected) in [
            ("", json!({"Port": -1, "Ports": {"Plaintext": -1, "TLS": -1}})),
            ("ports { grpc = 8502 }", json!({"Port": 8502, "Ports": {"Plaintext": 8502, "TLS": -1}})),
        ] {
            let got = Tested::configured(at(1, Answer::Keys(Vec::new())), ports).get("/v1/agent/self").await;
            let mut shown: Value = serde_json::from_str(&got.body).unwrap();
            let releases = shown["xDS"].as_object_mut().unwrap().remove("SupportedProxies").unwrap();
            assert!(releases["envoy"][0].is_string(), "{releases}");
            assert_eq!(shown["xDS"], expected, "{ports}");
        }
    }
}
