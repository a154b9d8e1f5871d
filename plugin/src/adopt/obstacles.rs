//! What would make a client fail, or pass where it must not, after the switch. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use lictor_crds::v1alpha1::Decision;
use serde_json::{Value, json};

use super::release::{self, Release};
use super::running::{Member, Running};
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::pods;

const DNS_PORTS: [&str; 3] = ["8600", "dns-tcp", "dns-udp"];

/// The pods that cannot be fenced.
pub(super) fn of_pods(release: &Release, pods: &[Pod]) -> Vec<String> {
    let mut obstacles = Vec::new();

    let replicas = release.replicas();
    let servers = pods.iter().filter(|pod| release::is_server(pod)).count();
    if servers != replicas {
        obstacles.push(format!("Consul has {servers} of {replicas} servers: wait until all run"));
    }

    for pod in pods {
        let name = pod.name_any();
        let shares_processes = pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_pid == Some(true) || spec.share_process_namespace == Some(true));

        if !pods::is_ready(pod) {
            obstacles.push(format!("pod {name} is not ready, so it cannot be fenced: repair it"));
        } else if pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) {
            obstacles.push(format!("pod {name} has hostNetwork, so its node's clients pass the fence: disable that"));
        } else if shares_processes || release::config_directory(pod).is_none() {
            obstacles.push(format!("pod {name} differs from the chart's in its volume config or its process 1"));
        }
    }

    obstacles
}

/// The members that could write past the fence, and that cannot join Lictor.
pub(super) fn of_members(members: &[Member], agents: &[Running], datacenters: &[String]) -> Vec<String> {
    let mut obstacles = Vec::new();

    let is_outside = |member: &&Member| member.is_alive() && !agents.iter().any(|agent| agent.node_name == member.name);
    for Member { name, addr, .. } in members.iter().filter(is_outside) {
        obstacles.push(format!(
            "the agent {name} ({addr}) is outside the release, and cannot join Lictor: run 'consul leave' there, adopt, and \
             then start Lictor with its configuration, as in \"Join a machine\" in the manual"
        ));
    }

    if datacenters.len() > 1 {
        obstacles.push(format!("Consul federates ({}), and Lictor cannot join that", some_of(datacenters)));
    }

    obstacles
}

/// The settings that the datacenter must share with Consul, whose running configuration is `config`.
pub(super) fn of_settings(datacenter: &Datacenter, config: &Running) -> Vec<String> {
    let mut obstacles = Vec::new();

    let name = config.datacenter.as_str();
    if name != datacenter.spec.datacenter {
        obstacles.push(format!("Consul's datacenter is {name}: create the ConsulDatacenter with that spec.datacenter"));
    }

    let domain = config.domain.trim_end_matches('.');
    if domain != "consul" {
        obstacles.push(format!("Consul's DNS domain is {domain}, and Lictor's is always consul"));
    }

    for (is_opened, what, patch) in [
        (datacenter.spec.expose.http && !config.http.is_open(), "plain HTTP", json!({"expose": {"http": false}})),
        (datacenter.spec.dns.enabled && !config.dns.is_open(), "DNS", json!({"dns": {"enabled": false}})),
    ] {
        if is_opened {
            let fix = datacenter.patch_command(&patch);
            obstacles.push(format!("Consul's servers serve no {what}, and the datacenter does: {fix}"));
        }
    }

    let allows = config.allows_by_default();
    if allows != (datacenter.spec.acl.default_policy == Decision::Allow) {
        let policy = if allows { "allow" } else { "deny" };
        let fix = datacenter.patch_command(&json!({"acl": {"defaultPolicy": policy}}));
        obstacles.push(format!("Consul's default for a request is {policy}, and the datacenter's is not: {fix}"));
    }

    obstacles
}

/// What the datacenter lacks to serve the ports of `services`.
pub(super) fn of_services(
    datacenter: &Datacenter,
    release: &Release,
    services: &[Service],
    server: &Running,
) -> BTreeSet<String> {
    let spec = &datacenter.spec;
    let mut obstacles = BTreeSet::new();

    for service in services {
        let name = service.name_any();
        let mut require = |is_met: bool, what: &str, patch: Value| {
            if !is_met {
                obstacles.insert(format!("Service {name} serves {what}: {}", datacenter.patch_command(&patch)));
            }
        };

        for target in release::target_ports(service) {
            match target.as_str() {
                "8500" | "http" if server.http.is_open() => {
                    require(spec.expose.http, "plain HTTP", json!({"expose": {"http": true}}))
                }
                // The servers' Service has these ports in every release.
                port if DNS_PORTS.contains(&port) && server.dns.is_open() && name != release.servers.name_any() => {
                    require(spec.dns.enabled, "DNS", json!({"dns": {"enabled": true}}));
                }
                _ => {}
            }
        }
        if name.ends_with("-ui") {
            require(spec.expose.ui, "the UI", json!({"expose": {"ui": true}}));
        }
    }

    obstacles
}

/// The `services` that no selector can move. `consul` has the release's pods, and `lictor` the datacenter's servers.
pub(super) fn of_selectors(services: &[Service], consul: &[Pod], lictor: &[Pod]) -> Vec<String> {
    let mut obstacles = Vec::new();

    for service in services {
        let name = service.name_any();
        if lictor.iter().any(|pod| release::selects(service, pod)) {
            obstacles.push(format!(
                "Service {name} already leads to Lictor's servers too: remove its labels from spec.servers.podTemplate, \
                 and save what its clients have written there"
            ));
        }

        let selects_node_agent = consul.iter().any(|pod| !release::is_server(pod) && release::selects(service, pod));
        let is_local =
            service.spec.as_ref().is_some_and(|spec| spec.internal_traffic_policy.as_deref() == Some("Local"));

        if release::leads_only_to_node_agents(service, consul) {
            if release::target_ports(service).any(|port| DNS_PORTS.contains(&port.as_str())) {
                obstacles.push(format!(
                    "Service {name} leads to node agents, and Lictor's serve no DNS: move those ports to another Service"
                ));
            }
        } else if selects_node_agent && is_local {
            obstacles.push(format!(
                "Service {name} will lead to the servers, which not every node has: set its internalTrafficPolicy to Cluster"
            ));
        }
    }

    obstacles
}

/// The policies that protect or admit Consul's `pods` by labels that `lictor`, those of its servers, lack.
pub(super) fn of_policies(
    policies: &[NetworkPolicy],
    pods: &[Pod],
    lictor: &BTreeMap<String, String>,
) -> Option<String> {
    let is_only_consul = |selector: &LabelSelector| {
        Selector::try_from(selector.clone())
            .is_ok_and(|selector| !selector.matches(lictor) && pods.iter().any(|pod| selector.matches(pod.labels())))
    };

    let mut names = Vec::new();
    for policy in policies {
        let Some(spec) = &policy.spec else { continue };
        let is_beside_consul = pods.iter().any(|pod| pod.namespace() == policy.namespace());

        let sources = spec.ingress.iter().flatten().flat_map(|rule| rule.from.iter().flatten());
        let destinations = spec.egress.iter().flatten().flat_map(|rule| rule.to.iter().flatten());
        let peers = sources.chain(destinations).filter(|peer| is_beside_consul || peer.namespace_selector.is_some());

        let protected = spec.pod_selector.iter().filter(|_| is_beside_consul);
        if protected.chain(peers.filter_map(|peer| peer.pod_selector.as_ref())).any(is_only_consul) {
            names.push(pods::qualified(policy));
        }
    }

    if names.is_empty() {
        return None;
    }
    Some(format!(
        "NetworkPolicies select Consul's pods and not Lictor's ({}): add the same rules for the label \
         app.kubernetes.io/name=lictor, and pass --ignore-network-policies",
        some_of(names)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn each_live_member_outside_the_release_is_named() {
        let member = |(name, status)| from_value(json!({"Name": name, "Addr": "192.0.2.1", "Status": status})).unwrap();
        let members = [("n1", 1), ("vm-1", 1), ("vm-2", 3)].map(member);
        let obstacles = of_members(&members, &[from_value(json!({"NodeName": "n1"})).unwrap()], &[]);

        assert!(matches!(&obstacles[..], [only] if only.contains("vm-1 (192.0.2.1)")), "{obstacles:?}");
    }

    #[test]
    fn policy_that_would_miss_lictor_is_named() {
        let consul = from_value(json!({"metadata": {"namespace": "consul", "labels": {"app": "consul"}}})).unwrap();
        let lictor = [("app.kubernetes.io/name".to_owned(), "lictor".to_owned())].into();
        let by_label = json!({"matchLabels": {"app": "consul"}});

        for (namespace, spec, is_named) in [
            ("consul", json!({"podSelector": by_label}), true),
            ("consul", json!({"podSelector": {}}), false),
            ("vault", json!({"podSelector": by_label}), false),
            ("vault", json!({"egress": [{"to": [{"podSelector": by_label}]}]}), false),
            ("vault", json!({"egress": [{"to": [{"podSelector": by_label, "namespaceSelector": {}}]}]}), true),
        ] {
            let policy = from_value(json!({"metadata": {"name": "p", "namespace": namespace}, "spec": spec})).unwrap();
            let obstacle = of_policies(&[policy], std::slice::from_ref(&consul), &lictor);
            assert_eq!(obstacle.is_some(), is_named, "{namespace}: {spec}");
        }
    }

    #[test]
    fn service_that_no_selector_can_move_is_named() {
        let pod = |labels| from_value::<Pod>(json!({"metadata": {"labels": labels}})).unwrap();
        let consul = [pod(json!({"component": "server", "role": "store"})), pod(json!({"component": "client"}))];
        let lictor = [pod(json!({"role": "store"}))];
        let node_agents = json!({"component": "client"});

        for (selector, ports, policy, expected) in [
            (&json!({"role": "store"}), &[8500][..], "Cluster", "leads to Lictor's servers too"),
            (&node_agents, &[8500, 8600], "Cluster", "serve no DNS"),
            (&node_agents, &[8600], "Local", "internalTrafficPolicy"),
            (&node_agents, &[8600], "Cluster", ""),
            (&node_agents, &[8500, 8502], "Local", ""),
        ] {
            let ports = Value::from_iter(ports.iter().map(|port| json!({"port": port})));
            let spec = json!({"selector": selector, "ports": ports, "internalTrafficPolicy": policy});
            let obstacles = of_selectors(&[from_value(json!({"spec": spec})).unwrap()], &consul, &lictor).concat();

            assert!(obstacles.contains(expected) && obstacles.is_empty() == expected.is_empty(), "{spec}: {obstacles}");
        }
    }
}
