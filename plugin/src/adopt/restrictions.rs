//! Finds the restrictions of the HTTP API that would lock this command or the operator out of Lictor's agents. Pure.

use std::net::{IpAddr, Ipv4Addr};

use lictor_config::Cidr;
use lictor_operator::shared::Agents;

use super::settings::{Observed, noun};

/// The paths that the kubelet and this command request of every agent.
const NEEDED: &str = "/v1/agent/ready /v1/agent/services /v1/status/leader";
/// The further ones that the operator requests of a server.
const NEEDED_OF_SERVERS: &str = "/v1/acl/policy /v1/acl/token /v1/operator/autopilot /v1/operator/join-token \
    /v1/operator/keyring /v1/operator/raft";

pub(super) fn obstacles(agent: &Observed, agents: Agents) -> Vec<String> {
    let noun = noun(agents);
    let mut obstacles = Vec::new();

    let mut paths = Vec::from_iter(NEEDED.split_whitespace());
    // A port-forward comes from loopback.
    let mut writers = vec![(IpAddr::from(Ipv4Addr::LOCALHOST), "127.0.0.0/8, from which this command writes")];
    if agents == Agents::Servers {
        paths.extend(NEEDED_OF_SERVERS.split_whitespace());

        // The operator's pod may be on any node, so a server's address stands for the pods' network.
        let address = agent.pod.status.as_ref().and_then(|status| status.pod_ip.as_ref()?.parse().ok());
        writers.extend(address.map(|address| (address, "the pods' network, from which the operator writes")));
    }

    for blocked in strings(agent, "http_config.block_endpoints") {
        if let Some(path) = paths.iter().find(|path| path.starts_with(blocked)) {
            obstacles
                .push(format!("Lictor needs {path}: remove {blocked} from http_config.block_endpoints of the {noun}"));
        }
    }

    let networks = strings(agent, "http_config.allow_write_http_from");
    for (address, missing) in writers {
        let is_allowed = |network: &&str| network.parse::<Cidr>().is_ok_and(|network| network.holds(address));
        if !networks.is_empty() && !networks.iter().any(is_allowed) {
            obstacles.push(format!("add to http_config.allow_write_http_from of the {noun} {missing}"));
        }
    }

    obstacles
}

fn strings<'a>(agent: &'a Observed, key: &str) -> Vec<&'a str> {
    let items = agent.sources.values.get(key).and_then(|value| value.as_array());
    items.into_iter().flatten().filter_map(|item| item.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use lictor_config::flat;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn restriction_that_excludes_the_command_or_the_operator_is_an_obstacle() {
        for (config, expected) in [
            ("", [0, 0]),
            (r#"allow_write_http_from = ["127.0.0.0/8", "10.1.0.0/16"] block_endpoints = ["/v1/event"]"#, [0, 0]),
            (r#"allow_write_http_from = ["10.0.0.0/8"]"#, [1, 1]),
            (r#"allow_write_http_from = ["127.0.0.0/8"]"#, [1, 0]),
            (r#"block_endpoints = ["/v1/operator"]"#, [1, 0]),
            (r#"block_endpoints = ["/v1/agent"]"#, [1, 1]),
        ] {
            let agent = Observed {
                pod: from_value(json!({"status": {"podIP": "10.1.0.1"}})).unwrap(),
                running: from_value(json!({})).unwrap(),
                sources: flat::merge(flat::parse(&format!("http_config {{ {config} }}"))),
            };

            let counts = [Agents::Servers, Agents::NodeAgents].map(|agents| obstacles(&agent, agents).len());
            assert_eq!(counts, expected, "{config}");
        }
    }
}
