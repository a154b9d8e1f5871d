//! One rule of an egress policy, with the syntax of Kubernetes' ClusterNetworkPolicy.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use lictor_types::traffic::is_host_name;
use serde::{Deserialize, Serialize};

use super::index::keys_of;

/// Destinations that may be called.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Rule {
    /// Exact names.
    hosts: BTreeSet<String>,
    /// What follows the `*` of each wildcard, with its dot.
    suffixes: BTreeSet<String>,
    networks: Vec<Network>,
    /// Empty for every port.
    ports: BTreeSet<u16>,
}

/// A name of at least two labels, in lower case. `*.` before them stands for one or more further labels.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DomainName(String);

/// A CIDR block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub struct Network(IpNet);

impl Rule {
    pub fn new(names: Vec<DomainName>, networks: Vec<Network>, ports: BTreeSet<u16>) -> Self {
        let mut rule = Self { networks, ports, ..Self::default() };
        for DomainName(name) in names {
            match name.strip_prefix('*') {
                Some(suffix) => rule.suffixes.insert(suffix.to_owned()),
                None => rule.hosts.insert(name),
            };
        }

        rule
    }

    pub fn has_names(&self) -> bool {
        !self.hosts.is_empty() || !self.suffixes.is_empty()
    }

    pub(super) fn destinations(&self) -> usize {
        self.hosts.len() + self.suffixes.len() + self.networks.len()
    }

    /// Its exact names, and the suffixes of its wildcards.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().chain(&self.suffixes).map(String::as_str)
    }

    /// `name` is in lower case.
    pub fn allows_name(&self, name: &str, port: u16) -> bool {
        self.has_port(port) && keys_of(name).any(|key| self.hosts.contains(key) || self.suffixes.contains(key))
    }

    pub fn allows_address(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();

        self.has_port(address.port()) && self.networks.iter().any(|network| network.0.contains(&ip))
    }

    pub(super) fn has_port(&self, port: u16) -> bool {
        self.ports.is_empty() || self.ports.contains(&port)
    }
}

impl FromStr for DomainName {
    type Err = String;

    fn from_str(written: &str) -> Result<Self, String> {
        let name = written.strip_suffix('.').unwrap_or(written).to_ascii_lowercase();
        let domain = name.strip_prefix("*.").unwrap_or(&name);
        if is_host_name(domain) && domain.contains('.') {
            return Ok(Self(name));
        }

        let fix = if name.parse::<IpAddr>().is_ok() || name.parse::<Network>().is_ok() {
            "list an address under networks, such as 192.0.2.1/32"
        } else if name == "*" {
            "to allow every host, list 0.0.0.0/0 and ::/0 under networks"
        } else if !name.is_ascii() {
            "write an international name in Punycode, such as xn--bcher-kva.example"
        } else {
            "write api.example.com or *.example.com, without a scheme, a port or a path"
        };
        Err(format!("{written:?} is not a domain name: {fix}"))
    }
}

impl FromStr for Network {
    type Err = String;

    fn from_str(written: &str) -> Result<Self, String> {
        // Not `IpNet::from_str`: it accepts octets with leading zeros, which other tools read as octal.
        let parse = |(address, prefix): (&str, &str)| {
            // A connection's address is never in the mapped form, so such a block would match nothing.
            let address = address.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address)?;
            IpNet::new(address, prefix.parse().ok()?).ok()
        };

        match written.split_once('/').and_then(parse) {
            Some(block) => Ok(Self(block.trunc())),
            None => Err(format!("{written:?} is not a CIDR block: write 192.0.2.0/24, 192.0.2.1/32 or 2001:db8::/32")),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Self {
        Self(address.to_canonical().into())
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(written: String) -> Result<Self, String> {
        written.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}
