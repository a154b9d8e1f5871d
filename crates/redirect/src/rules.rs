//! The rules of a pod, independent of the backend. In each chain the first matching rule decides.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use lictor_runtime::Cidr;

use crate::probe::PROBE_ADDRESS;
use crate::{Error, RedirectConfig};

/// Keeps the nftables batch within a netlink socket's default send buffer of 208 KiB.
const MAX_RULES: usize = 500;
/// The port of DNS.
pub(crate) const NAMESERVER_PORT: u16 = 53;
/// Resolvers and the kubelet use no more.
const NAME_SERVERS_MAX: usize = 3;
/// The kernel's limit for the name of an interface.
const INTERFACE_NAME_MAX: usize = 15;

/// The rules of both chains.
#[derive(Debug)]
pub(crate) struct Rules {
    /// For connections that start in the pod.
    pub(crate) output: Vec<Rule>,
    /// For connections that arrive from outside.
    pub(crate) inbound: Vec<Rule>,
}

/// Applies to a connection that meets all conditions.
#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) action: Action,
}

#[derive(Debug)]
pub(crate) enum Condition {
    /// The socket belongs to this user.
    User(u32),
    /// The route uses the loopback interface: the destination is a loopback address or one of the pod's own.
    Local,
    /// The destination of an arriving packet is none of the pod's addresses, as for a container behind a bridge in the pod.
    Forwarded,
    /// The packet has arrived on the interface of this name.
    Interface(String),
    Destination(IpNet),
    Protocol(Protocol),
    /// Destination ports. Follows a `Protocol`.
    Ports(RangeInclusive<u16>),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    /// Leaves the connection as dialled.
    Pass,
    /// Redirects to a local port. `None` keeps the port.
    Redirect(Option<u16>),
}

impl Rules {
    pub(crate) fn new(config: &RedirectConfig) -> Result<Self, Error> {
        let listeners = [
            ("outboundPort", Some(config.outbound_port)),
            ("plainInboundPort", Some(config.plain_inbound_port)),
            ("dnsPort", config.dns_port),
        ];
        if let Some((field, _)) = listeners.iter().find(|(_, port)| *port == Some(0)) {
            return Err(Error::InvalidConfig(format!("{field} must be from 1 to 65535")));
        }
        let rules = Self { output: output_rules(config)?, inbound: inbound_rules(config)? };
        // The name servers are added after admission, and must not make an admitted configuration invalid. Nor
        // must the rule for forwarded packets, which the injectors of 0.5.0 and earlier do not count.
        let count = rules.output.len() + rules.inbound.len() - 1 - dns_rules(config).len().saturating_sub(2);
        if count > MAX_RULES {
            return Err(Error::InvalidConfig(format!(
                "the exclusions need {count} rules and the limit is {MAX_RULES}: use consecutive ports or larger CIDR blocks"
            )));
        }
        Ok(rules)
    }

    /// The rules for a kernel that cannot test whether an address is its own. Every arriving connection is then inbound.
    pub(crate) fn without_forwarding(mut self) -> Self {
        self.inbound.retain(|rule| !matches!(rule.conditions[..], [Condition::Forwarded]));
        self
    }
}

fn output_rules(config: &RedirectConfig) -> Result<Vec<Rule>, Error> {
    let probe = vec![Condition::User(config.proxy_uid), Condition::Destination(IpAddr::V4(PROBE_ADDRESS).into())];
    let mut rules = vec![Rule { conditions: probe, action: Action::Redirect(None) }];
    let users = [&config.proxy_uid].into_iter().chain(&config.exclude_uids);
    rules.extend(users.map(|uid| pass(vec![Condition::User(*uid)])));
    // Before DNS: redirecting queries to a resolver inside the pod would loop through the sidecar's relay.
    rules.push(pass(vec![Condition::Local]));
    let excluded_ports = &config.exclude_outbound_ports;
    rules.extend(ranges(excluded_ports.clone()).into_iter().map(|ports| pass(to_ports(Protocol::Tcp, ports))));
    // Before the excluded destinations, so that `.consul` resolves when they contain the cluster's nameserver.
    rules.extend(dns_rules(config));
    for text in &config.exclude_outbound_cidrs {
        rules.push(pass(vec![Condition::Destination(network(text)?)]));
    }
    rules.push(redirect(vec![Condition::Protocol(Protocol::Tcp)], config.outbound_port));
    Ok(rules)
}

/// Redirects queries to the pod's own name servers only: the sidecar cannot see where a datagram was addressed.
fn dns_rules(config: &RedirectConfig) -> Vec<Rule> {
    let Some(port) = config.dns_port.filter(|_| !config.exclude_outbound_ports.contains(&NAMESERVER_PORT)) else {
        return Vec::new();
    };
    let queries_to = |server: Option<IpAddr>| {
        [Protocol::Udp, Protocol::Tcp].map(|protocol| {
            let destination = server.map(|address| Condition::Destination(address.into()));
            redirect(
                destination.into_iter().chain(to_ports(protocol, NAMESERVER_PORT..=NAMESERVER_PORT)).collect(),
                port,
            )
        })
    };
    if config.name_servers.is_empty() {
        return queries_to(None).into();
    }
    config.name_servers.iter().take(NAME_SERVERS_MAX).flat_map(|server| queries_to(Some(*server))).collect()
}

fn inbound_rules(config: &RedirectConfig) -> Result<Vec<Rule>, Error> {
    let mut rules = virtual_interface_rules(config)?;
    rules.push(pass(vec![Condition::Forwarded]));

    let open = ranges([config.sidecar_ports.as_slice(), &config.exclude_inbound_ports].concat());
    rules.extend(open.into_iter().map(|ports| pass(to_ports(Protocol::Tcp, ports))));
    rules.push(redirect(vec![Condition::Protocol(Protocol::Tcp)], config.plain_inbound_port));
    Ok(rules)
}

/// Treats what arrives on a virtual interface like the connections of the pod's own containers.
fn virtual_interface_rules(config: &RedirectConfig) -> Result<Vec<Rule>, Error> {
    // The outbound listener then has all of the pod's addresses, and would lend its identity to any caller.
    if !config.virtual_interfaces.is_empty() && config.exclude_inbound_ports.contains(&config.outbound_port) {
        return Err(Error::InvalidConfig(format!(
            "port {} cannot be excluded beside a virtual interface",
            config.outbound_port
        )));
    }

    let mut rules = Vec::new();
    for name in &config.virtual_interfaces {
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        // The pod's own interface, and those of Multus, lead to strangers.
        let is_external = name == "eth0" || name.strip_prefix("net").is_some_and(|number| number.parse::<u8>().is_ok());
        if !(1..=INTERFACE_NAME_MAX).contains(&name.len()) || !name.bytes().all(is_legal) || is_external {
            return Err(Error::InvalidConfig(format!(
                "{name:?} is not the name of an interface within the pod, like docker0"
            )));
        }

        let arriving =
            |conditions: Vec<Condition>| [Condition::Interface(name.clone())].into_iter().chain(conditions).collect();
        for ports in ranges(config.exclude_outbound_ports.clone()) {
            rules.push(pass(arriving(to_ports(Protocol::Tcp, ports))));
        }
        for block in &config.exclude_outbound_cidrs {
            rules.push(pass(arriving(vec![Condition::Destination(network(block)?)])));
        }

        let leaving = vec![Condition::Forwarded, Condition::Protocol(Protocol::Tcp)];
        rules.push(redirect(arriving(leaving), config.outbound_port));
        rules.push(pass(arriving(Vec::new())));
    }
    Ok(rules)
}

fn pass(conditions: Vec<Condition>) -> Rule {
    Rule { conditions, action: Action::Pass }
}

fn redirect(conditions: Vec<Condition>, port: u16) -> Rule {
    Rule { conditions, action: Action::Redirect(Some(port)) }
}

fn to_ports(protocol: Protocol, ports: RangeInclusive<u16>) -> Vec<Condition> {
    vec![Condition::Protocol(protocol), Condition::Ports(ports)]
}

/// Merges consecutive ports.
pub(crate) fn ranges(mut ports: Vec<u16>) -> Vec<RangeInclusive<u16>> {
    ports.sort_unstable();
    ports.chunk_by(|low, high| high - low <= 1).map(|run| run[0]..=run[run.len() - 1]).collect()
}

fn network(text: &str) -> Result<IpNet, Error> {
    let parsed = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse::<Cidr>().map(IpNet::from));
    parsed.map(|network| network.trunc()).map_err(|_| {
        Error::InvalidConfig(format!(
            "excluded destination {text:?} is not an IP address or a CIDR block like 10.0.0.0/8"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_ports_share_a_rule() {
        assert_eq!(ranges(vec![81, 65535, 80, 80, 83, 82, 9000]), [80..=83, 9000..=9000, 65535..=65535]);
    }

    #[test]
    fn invalid_config_names_the_cause() {
        let scattered: Vec<u16> = (1..=600).map(|port| port * 2).collect();
        for (text, expected) in [
            (r#"{"outboundPort":0}"#, "outboundPort must be from 1"),
            (r#"{"excludeOutboundCidrs":["10.0.0.0/33"]}"#, "\"10.0.0.0/33\" is not an IP address"),
            (r#"{"virtualInterfaces":["eth0"]}"#, "not the name of an interface within the pod"),
            (r#"{"virtualInterfaces":["br0"],"excludeInboundPorts":[15001]}"#, "cannot be excluded"),
            (r#"{"excludeUids":["root"]}"#, "expected u32"),
            (&format!(r#"{{"excludeInboundPorts":{scattered:?}}}"#), "the limit is 500"),
        ] {
            let error = RedirectConfig::from_json(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
