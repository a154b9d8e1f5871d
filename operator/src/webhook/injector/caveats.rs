//! The warnings about what the mesh does not do for a transparent pod, whatever its mTLS mode. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Container, PodSpec};
use lictor_redirect::RedirectConfig;

use crate::k8s::cache::CachedService;
use crate::k8s::pod_spec::{init_containers, running_containers};

/// The options of `nc` that take a value.
const NETCAT_VALUED: [&str; 4] = ["-w", "-i", "-p", "-s"];

/// Names the declared UDP and SCTP ports, which pass the sidecar.
pub(super) fn unprotected_ports(spec: &PodSpec, selecting: &[&CachedService]) -> Option<String> {
    let declared = running_containers(spec).flat_map(|container| container.ports.iter().flatten());
    let declared = declared.filter_map(|port| {
        let protocol = port.protocol.as_deref().filter(|protocol| *protocol != "TCP")?;
        Some(format!("{protocol} port {}", port.container_port))
    });

    let mut ports: BTreeSet<String> = declared.collect();
    // A Service's ports mostly repeat those of the containers.
    if ports.is_empty() {
        ports.extend(selecting.iter().flat_map(|service| service.other_ports.iter().cloned()));
    }

    (!ports.is_empty()).then(|| {
        format!(
            "the mesh proxies only TCP, so traffic to {} is neither encrypted nor subject to intentions: restrict it with \
             a NetworkPolicy, or configure the application to use TCP",
            Vec::from_iter(ports).join(", ")
        )
    })
}

/// Names the init containers that wait for a TCP connection which the sidecar accepts at once.
/// `headless` has the namespace's headless Services, whose names resolve to pods.
pub(super) fn idle_waits(spec: &PodSpec, rules: &RedirectConfig, headless: &[&str]) -> Vec<String> {
    let mut warnings = Vec::new();
    for container in init_containers(spec) {
        let words = words(container);
        let is_redirected = |port: Option<u16>| port.is_none_or(|port| !rules.exclude_outbound_ports.contains(&port));
        // The sidecar refuses a connection only to a Service whose name it has resolved.
        let names_a_pod = |host: &str| host.split('.').take(2).any(|label| headless.contains(&label));
        let is_refused = |host: &str| rules.dns_port.is_some() && may_be_service(host) && !names_a_pod(host);

        if let Some((host, _)) =
            awaited(&words).into_iter().find(|(host, port)| is_redirected(*port) && !is_refused(host))
        {
            warnings.push(format!(
                "the init container {:?} waits for a connection to {host}, but the sidecar accepts that at once: wait for \
                 a response, as pg_isready or curl does, or list the port in the pod annotation \
                 lictor.dev/transparent-proxy-exclude-outbound-ports",
                container.name
            ));
        }
    }
    warnings
}

/// The words of the container's command line and script, with the literal variables replaced.
fn words(container: &Container) -> Vec<String> {
    let parts = container.command.iter().chain(&container.args).flatten();
    let split = parts.flat_map(|part| part.split(|letter: char| letter.is_whitespace() || ";&|<>\"'".contains(letter)));

    let expand = |word: &str| {
        let name = word.strip_prefix('$')?.trim_matches(['{', '}', '(', ')']);
        container.env.iter().flatten().find(|variable| variable.name == name)?.value.clone()
    };
    split.filter(|word| !word.is_empty()).map(|word| expand(word).unwrap_or_else(|| word.to_owned())).collect()
}

/// The host and port of each `nc -z`, `/dev/tcp/`, `wait-for-it` and `dockerize -wait tcp://`.
fn awaited(words: &[String]) -> Vec<(&str, Option<u16>)> {
    fn split(address: &str, separator: char) -> Option<(&str, Option<u16>)> {
        address.rsplit_once(separator).map(|(host, port)| (host, port.parse().ok()))
    }

    let mut awaited = Vec::new();
    for (at, word) in words.iter().enumerate() {
        let rest = &words[at + 1..];
        let program = word.rsplit('/').next().unwrap_or_default();

        awaited.extend(if let Some(address) = word.strip_prefix("/dev/tcp/") {
            split(address, '/')
        } else if ["nc", "ncat", "netcat"].contains(&program) {
            netcat_target(rest)
        } else if program.starts_with("wait-for") || word == "-wait" {
            let address = rest.iter().take(3).map(|word| word.strip_prefix("tcp://").unwrap_or(word));
            address.filter(|address| !address.contains("://")).find_map(|address| split(address, ':'))
        } else {
            None
        });
    }
    awaited
}

/// The target in the arguments of `nc`, if they only test the port.
fn netcat_target(arguments: &[String]) -> Option<(&str, Option<u16>)> {
    let mut is_scan = false;
    let mut arguments = arguments.iter();

    while let Some(argument) = arguments.next() {
        if !argument.starts_with('-') {
            let port = arguments.next().and_then(|port| port.parse().ok());
            // Options may also follow the port.
            is_scan |= arguments.take_while(|word| word.starts_with('-')).any(|word| word.contains('z'));
            return is_scan.then_some((argument.as_str(), port));
        }

        is_scan |= argument.contains('z');
        if NETCAT_VALUED.iter().any(|option| argument.ends_with(&option[1..])) {
            arguments.next();
        }
    }
    None
}

/// False for an address, for Kubernetes' variable with one, and for a name that is surely outside the cluster.
fn may_be_service(host: &str) -> bool {
    let labels = Vec::from_iter(host.split('.'));

    match host.parse::<IpAddr>() {
        // The sidecar does not receive a connection within the pod.
        Ok(address) => address.is_loopback(),
        Err(_) if host.contains("_SERVICE_HOST") => false,
        Err(_) => labels.len() <= 2 || labels.contains(&"svc") || host.contains('$'),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wait_that_the_sidecar_cannot_refuse_is_named() {
        let mut rules = RedirectConfig::default();
        rules.exclude_outbound_ports = vec![3306];
        let warns = |script: &str, rules: &RedirectConfig| {
            let env = json!([{"name": "DB", "value": "db.example.com"}]);
            let container = json!({"name": "wait", "command": ["sh", "-c", script], "env": env});
            let spec = serde_json::from_value(json!({"containers": [], "initContainers": [container]})).unwrap();
            !idle_waits(&spec, rules, &["members"]).is_empty()
        };

        for (script, expected) in [
            ("until nc -z db 5432; do sleep 1; done", false),
            ("until nc -zv -w 2 db.shop.svc.cluster.local 5432; do sleep 1; done", false),
            ("until nc -z -w2 10.0.0.7 5432; do sleep 1; done", true),
            ("while ! /bin/nc -vzw 2 \"${DB}\" 5432; do sleep 1; done", true),
            ("until nc -z $DB_SERVICE_HOST 5432; do sleep 1; done", true),
            ("until nc -z db.example.com 3306; do sleep 1; done", false),
            ("until nc 10.0.0.7 5432 -v -z; do sleep 1; done", true),
            ("until nc -z zk-0.members 2181; do sleep 1; done", true),
            ("echo PING | nc db.example.com 6379", false),
            ("until echo > /dev/tcp/db.example.com/5432; do sleep 1; done", true),
            ("./wait-for-it.sh -t 0 db.example.com:5432", true),
            ("dockerize -wait tcp://db.example.com:5432", true),
            ("dockerize -wait http://db.example.com:80", false),
        ] {
            assert_eq!(warns(script, &rules), expected, "{script}");
        }

        rules.dns_port = None;
        assert!(warns("until nc -z db 5432; do sleep 1; done", &rules));
    }
}
