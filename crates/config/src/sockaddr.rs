//! The functions of go-sockaddr templates: a source of host addresses followed by a pipeline of filters.
//!
//! ```text
//! {{ GetPrivateInterfaces | include "network" "10.0.0.0/8" | limit 1 | attr "address" }}
//! ```
//!
//! An unsupported function or argument is an error that lists the alternatives; nothing is silently skipped.

use std::cmp::Ordering;
use std::net::IpAddr;

use lictor_runtime::Cidr;
use regex::Regex;

use crate::template::Value;

/// An address of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    /// The network interface that has the address.
    pub interface: String,
    /// The address.
    pub address: IpAddr,
    /// The network's prefix length.
    pub prefix: u8,
    /// The interface is up.
    pub is_up: bool,
    /// Whether the default route uses this interface.
    pub is_default: bool,
}

impl HostAddress {
    /// Whether the address is routable.
    pub(crate) fn is_forwardable(&self) -> bool {
        match self.address {
            IpAddr::V4(four) => {
                !(four.is_loopback() || four.is_link_local() || four.is_multicast() || four.is_unspecified())
            }
            IpAddr::V6(six) => {
                !(six.is_loopback() || six.is_unicast_link_local() || six.is_multicast() || six.is_unspecified())
            }
        }
    }

    fn has(&self, flag: &str) -> Result<bool, String> {
        Ok(match flag {
            "up" => self.is_up,
            "loopback" => self.address.is_loopback(),
            "multicast" => self.address.is_multicast(),
            "unspecified" => self.address.is_unspecified(),
            "forwardable" => self.is_forwardable(),
            "global unicast" => !self.address.is_loopback() && !self.address.is_multicast() && !self.is_link_local(),
            "link-local unicast" => self.is_link_local(),
            _ => {
                return Err(format!(
                    "unknown flag {flag:?}: use up, loopback, forwardable, \"global unicast\", \"link-local \
                     unicast\", multicast or unspecified"
                ));
            }
        })
    }

    fn is_link_local(&self) -> bool {
        match self.address {
            IpAddr::V4(four) => four.is_link_local(),
            IpAddr::V6(six) => six.is_unicast_link_local(),
        }
    }

    /// Whether the address is in a network that this RFC defines.
    fn is_of(&self, rfc: &str) -> Result<bool, String> {
        let known = RFCS.iter().find(|(number, _)| *number == rfc);
        let (_, networks) = known.ok_or_else(|| {
            let served: Vec<&str> = RFCS.iter().map(|(number, _)| *number).collect();
            format!("unsupported RFC {rfc}: use one of {}", served.join(", "))
        })?;
        Ok(networks.iter().filter_map(|network| network.parse::<Cidr>().ok()).any(|it| it.holds(self.address)))
    }

    /// Whether the address is in a special-purpose network (RFC 6890).
    pub(crate) fn is_private(&self) -> bool {
        self.is_of("6890").unwrap_or(false)
    }

    fn attribute(&self, name: &str) -> Result<String, String> {
        Ok(match name {
            "address" | "host" => self.address.to_string(),
            "name" => self.interface.clone(),
            "type" => if self.address.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned(),
            "mask_bits" => self.prefix.to_string(),
            "size" => self.network_size(),
            "network" => self.network().to_string(),
            _ => {
                return Err(format!("unknown attribute {name:?}: use address, name, type, size, mask_bits or network"));
            }
        })
    }

    /// Returns the number of host bits.
    fn host_bits(&self) -> u32 {
        let all = if self.address.is_ipv4() { 32 } else { 128 };
        all - u32::from(self.prefix).min(all)
    }

    /// The first address of its network.
    fn network(&self) -> IpAddr {
        let host_bits = self.host_bits();
        match self.address {
            IpAddr::V4(four) => (u32::MAX.checked_shl(host_bits).unwrap_or(0) & u32::from(four)).to_be_bytes().into(),
            IpAddr::V6(six) => (u128::MAX.checked_shl(host_bits).unwrap_or(0) & u128::from(six)).to_be_bytes().into(),
        }
    }

    /// Adds `offset` to the `address` or the `network`. A negative network offset counts from the network's end.
    fn plus(&self, operand: &str, offset: i64) -> Result<IpAddr, String> {
        let bits = |address| match address {
            IpAddr::V4(four) => u128::from(u32::from(four)),
            IpAddr::V6(six) => u128::from(six),
        };
        // Sign extension makes the wrapping addition subtract.
        let offset = i128::from(offset).cast_unsigned();
        let sum = match operand {
            "address" => bits(self.address).wrapping_add(offset),
            "network" => bits(self.network()) | (offset & u128::MAX.checked_shr(128 - self.host_bits()).unwrap_or(0)),
            _ => return Err(format!("math {operand:?} is not supported: use address or network")),
        };
        Ok(if self.address.is_ipv4() { (sum as u32).to_be_bytes().into() } else { sum.to_be_bytes().into() })
    }

    /// How many addresses its network has.
    fn network_size(&self) -> String {
        let size = 1_u128.checked_shl(self.host_bits()).map(|size| size.to_string());
        // Two to the power of 128.
        size.unwrap_or_else(|| "340282366920938463463374607431768211456".to_owned())
    }
}

/// The networks of commonly used RFCs.
const RFCS: &[(&str, &[&str])] = &[
    ("1918", &["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]),
    ("3927", &["169.254.0.0/16"]),
    ("4193", &["fc00::/7"]),
    ("4291", &["::/128", "::1/128", "fe80::/10", "ff00::/8"]),
    ("6598", &["100.64.0.0/10"]),
    (
        "6890",
        &[
            "0.0.0.0/8",
            "10.0.0.0/8",
            "100.64.0.0/10",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.0.0.0/24",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "192.168.0.0/16",
            "198.18.0.0/15",
            "198.51.100.0/24",
            "203.0.113.0/24",
            "240.0.0.0/4",
            "::/128",
            "::1/128",
            "64:ff9b::/96",
            "100::/64",
            "2001::/23",
            "2001:db8::/32",
            "2002::/16",
            "fc00::/7",
            "fe80::/10",
        ],
    ),
];

/// Calls the function and arguments in `step` on the list `input`, if any, for a host with the addresses `all`.
///
/// # Errors
/// The function or an argument is unsupported.
pub(crate) fn call(step: &[String], input: Option<Vec<HostAddress>>, all: &[HostAddress]) -> Result<Value, String> {
    match input {
        None => source(step, all),
        Some(addresses) => applied(addresses, step),
    }
}

fn source(step: &[String], all: &[HostAddress]) -> Result<Value, String> {
    let arguments: Vec<&str> = step.iter().map(String::as_str).collect();
    let routed = |is_private: bool| -> Vec<HostAddress> {
        let mut routed: Vec<HostAddress> = all.iter().filter(|it| it.is_up && it.is_forwardable()).cloned().collect();
        routed
            .sort_by(|one, other| by("default", one, other).then(by("type", one, other)).then(by("size", one, other)));
        routed.retain(|it| it.is_private() == is_private);
        routed
    };
    let text = |addresses: Vec<HostAddress>, all: bool| {
        let limit = if all { addresses.len() } else { 1 };
        let texts: Vec<String> = addresses.iter().take(limit).map(|it| it.address.to_string()).collect();
        Value::Text(texts.join(" "))
    };
    Ok(match arguments.as_slice() {
        ["GetAllInterfaces"] => Value::Addresses(all.to_vec()),
        ["GetDefaultInterfaces"] => Value::Addresses(all.iter().filter(|it| it.is_default).cloned().collect()),
        ["GetPrivateInterfaces"] => Value::Addresses(routed(true)),
        ["GetPublicInterfaces"] => Value::Addresses(routed(false)),
        [name @ ("GetPrivateIP" | "GetPrivateIPs")] => text(routed(true), name.ends_with('s')),
        [name @ ("GetPublicIP" | "GetPublicIPs")] => text(routed(false), name.ends_with('s')),
        [name @ ("GetInterfaceIP" | "GetInterfaceIPs"), interface] => {
            let mut of_it: Vec<HostAddress> = all.iter().filter(|it| it.interface == *interface).cloned().collect();
            // The name is a regular expression. An exact match wins, so that `eth1` never selects `eth10`.
            if of_it.is_empty() {
                let pattern = Regex::new(interface).map_err(|error| format!("{interface:?}: {error}"))?;
                of_it.extend(all.iter().filter(|it| it.is_forwardable() && pattern.is_match(&it.interface)).cloned());
            }
            of_it.sort_by(|one, other| by("type", one, other).then(by("size", one, other)));
            text(of_it, name.ends_with('s'))
        }
        [name @ ("include" | "exclude" | "sort" | "limit" | "offset" | "unique" | "math" | "attr" | "join"), ..] => {
            return Err(format!("{name} needs a list of addresses, for example from GetAllInterfaces"));
        }
        _ => {
            return Err("a template begins with GetAllInterfaces, GetDefaultInterfaces, GetPrivateInterfaces, \
                        GetPublicInterfaces, GetPrivateIP, GetPublicIP or GetInterfaceIP \"NAME\""
                .into());
        }
    })
}

fn applied(mut addresses: Vec<HostAddress>, step: &[String]) -> Result<Value, String> {
    let arguments: Vec<&str> = step.iter().map(String::as_str).collect();
    let number = |text: &str| text.parse::<i64>().map_err(|_| format!("{text:?} is not a number"));
    match arguments.as_slice() {
        [filter @ ("include" | "exclude"), selector, argument] => {
            let mut retained = Vec::new();
            for address in addresses {
                if is_selected(&address, selector, argument)? == (*filter == "include") {
                    retained.push(address);
                }
            }
            return Ok(Value::Addresses(retained));
        }
        ["sort", keys] => {
            let keys: Vec<&str> = keys.split(',').map(str::trim).collect();
            for key in &keys {
                let name = key.trim_start_matches(['+', '-']);
                if !SORTED_BY.contains(&name) {
                    return Err(format!("unknown sort key {name:?}: use {}", SORTED_BY.join(", ")));
                }
            }
            addresses.sort_by(|one, other| {
                keys.iter().fold(Ordering::Equal, |order, key| {
                    let of_key = by(key.trim_start_matches(['+', '-']), one, other);
                    order.then(if key.starts_with('-') { of_key.reverse() } else { of_key })
                })
            });
        }
        ["limit", count] => addresses.truncate(number(count)?.try_into().unwrap_or(0)),
        ["offset", count] => {
            let count = number(count)?;
            // A negative offset counts from the end.
            let skipped = if count < 0 { addresses.len() as i64 + count } else { count };
            addresses.drain(..(skipped.max(0) as usize).min(addresses.len()));
        }
        ["unique", attribute] => {
            let mut seen = Vec::new();
            for address in &addresses {
                seen.push(address.attribute(attribute)?);
            }
            let mut position = 0;
            addresses.retain(|_| {
                position += 1;
                !seen[..position - 1].contains(&seen[position - 1])
            });
        }
        ["math", operand, offset] => {
            for address in &mut addresses {
                address.address = address.plus(operand, number(offset)?)?;
            }
        }
        ["attr", attribute] => {
            return Ok(Value::Text(
                addresses.first().map(|it| it.attribute(attribute)).transpose()?.unwrap_or_default(),
            ));
        }
        ["join", attribute, separator] => {
            let texts: Result<Vec<String>, String> = addresses.iter().map(|it| it.attribute(attribute)).collect();
            return Ok(Value::Text(texts?.join(separator)));
        }
        _ => {
            return Err(format!(
                "{:?} is not supported: use include, exclude, sort, limit, offset, unique, math, attr or join, \
                 each with its arguments",
                arguments.join(" ")
            ));
        }
    }
    Ok(Value::Addresses(addresses))
}

/// The supported sort keys.
const SORTED_BY: [&str; 6] = ["address", "default", "name", "private", "size", "type"];

/// Compares two addresses by `key`. Default-route, IPv4, larger-network and private addresses sort first.
fn by(key: &str, one: &HostAddress, other: &HostAddress) -> Ordering {
    match key {
        "address" => one.address.cmp(&other.address),
        "default" => other.is_default.cmp(&one.is_default),
        "name" => one.interface.cmp(&other.interface),
        "private" => other.is_private().cmp(&one.is_private()),
        "size" => one.prefix.cmp(&other.prefix),
        "type" => one.address.is_ipv6().cmp(&other.address.is_ipv6()),
        _ => Ordering::Equal,
    }
}

fn is_selected(address: &HostAddress, selector: &str, argument: &str) -> Result<bool, String> {
    let matches = |text: &str| {
        Regex::new(argument).map(|pattern| pattern.is_match(text)).map_err(|error| format!("{argument:?}: {error}"))
    };
    let any = |holds: &dyn Fn(&str) -> Result<bool, String>| {
        argument.split('|').try_fold(false, |any, one| Ok(holds(one.trim())? || any))
    };
    match selector.to_ascii_lowercase().as_str() {
        "address" => matches(&address.address.to_string()),
        "name" => matches(&address.interface),
        "flag" | "flags" => argument.split('|').try_fold(true, |all, flag| Ok(address.has(flag.trim())? && all)),
        "network" => any(&|network| Ok(network.parse::<Cidr>()?.holds(address.address))),
        "rfc" => any(&|rfc| address.is_of(rfc)),
        "size" => any(&|size| Ok(size.trim_start_matches('/') == address.prefix.to_string())),
        "type" => any(&|kind| match kind.to_ascii_lowercase().as_str() {
            "ip" => Ok(true),
            "ipv4" => Ok(address.address.is_ipv4()),
            "ipv6" => Ok(address.address.is_ipv6()),
            _ => Err(format!("unknown type {argument:?}: use ip, ipv4 or ipv6")),
        }),
        _ => Err(format!("unknown selector {selector:?}: use address, name, flags, network, rfc, size or type")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(interface: &str, text: &str, is_default: bool) -> HostAddress {
        let (address, prefix) = text.split_once('/').unwrap();
        HostAddress {
            interface: interface.into(),
            address: address.parse().unwrap(),
            prefix: prefix.parse().unwrap(),
            is_up: interface != "down0",
            is_default,
        }
    }

    fn evaluate(template: &str, all: &[HostAddress]) -> Result<String, String> {
        crate::template::render(&format!("{{{{ {template} }}}}"), all)
    }

    fn machine() -> Vec<HostAddress> {
        vec![
            address("lo", "127.0.0.1/8", false),
            address("lo", "::1/128", false),
            address("eth1", "10.2.0.1/24", false),
            address("eth0", "10.1.2.3/16", true),
            address("eth0", "fd00::3/64", true),
            address("eth0", "fe80::3/64", true),
            address("eth2", "8.8.4.4/24", false),
            address("down0", "10.9.0.1/8", false),
        ]
    }

    #[test]
    fn templates_resolve_to_host_addresses() {
        for (template, rendered) in [
            ("GetPrivateIP", "10.1.2.3"),
            ("GetPrivateIPs", "10.1.2.3 fd00::3 10.2.0.1"),
            ("GetPublicIP", "8.8.4.4"),
            ("GetInterfaceIP \"eth1\"", "10.2.0.1"),
            ("GetInterfaceIP `eth0`", "10.1.2.3"),
            (r#"GetInterfaceIP "^ens|^eth\\d$""#, "10.1.2.3"),
            (r#"attr "address" (GetAllInterfaces | include "network" "10.7.0.0/16|8.8.0.0/16")"#, "8.8.4.4"),
            (r#"GetPrivateInterfaces | math "network" "+2" | attr "address""#, "10.1.0.2"),
            (r#"GetPrivateInterfaces | math "network" "-2" | attr "address""#, "10.1.255.254"),
            (r#"GetPrivateInterfaces | math "address" "-4" | attr "address""#, "10.1.1.255"),
            (r#"range GetPrivateInterfaces | include "type" "IPv4" }}{{ . | attr "name" }} {{ end"#, "eth0 eth1"),
            (
                r#"with $all := GetPublicInterfaces -}} {{- range $all }}{{ attr "address" . }}{{ end }}{{ end"#,
                "8.8.4.4",
            ),
            (r#"$own := GetPrivateIP }}{{/* note */}}{{ $own }}:{{ $own"#, "10.1.2.3:10.1.2.3"),
            ("GetInterfaceIP \"lo\"", "127.0.0.1"),
            ("GetPrivateInterfaces | include \"network\" \"10.2.0.0/16\" | attr \"address\"", "10.2.0.1"),
            ("GetPrivateInterfaces | include \"type\" \"IPv6\" | attr \"address\"", "fd00::3"),
            ("GetPrivateInterfaces|exclude \"name\" \"^eth0$\"|attr \"name\"", "eth1"),
            (
                "GetAllInterfaces | include \"name\" \"^eth\" | include \"flags\" \"forwardable|up\" | sort \"-address\" | \
              include \"type\" \"IPv4\" | limit 2 | join \"address\" \",\"",
                "10.2.0.1,10.1.2.3",
            ),
            ("GetAllInterfaces | include \"rfc\" \"1918|6598\" | sort \"size,name\" | attr \"address\"", "10.9.0.1"),
            ("GetAllInterfaces | include \"flags\" \"loopback\" | offset 1 | attr \"address\"", "::1"),
            ("GetDefaultInterfaces | exclude \"rfc\" \"4291\" | unique \"name\" | join \"network\" \" \"", "10.1.0.0"),
            ("GetPrivateInterfaces | attr \"size\"", "65536"),
            ("GetPrivateInterfaces | attr \"mask_bits\"", "16"),
            ("GetPrivateInterfaces | include \"type\" \"IPv6\" | attr \"network\"", "fd00::"),
            ("GetPrivateInterfaces | include \"type\" \"IPv6\" | attr \"size\"", "18446744073709551616"),
        ] {
            assert_eq!(evaluate(template, &machine()).as_deref(), Ok(rendered), "{template}");
        }
    }

    #[test]
    fn unsupported_template_is_explained() {
        for (template, wrong) in [
            ("", "is missing"),
            ("GetInterfaceIP", "begins with"),
            ("GetAllInterfaces", "must end in an attribute"),
            ("GetAllInterfaces | math \"mask\" \"+5\"", "is not supported"),
            ("range GetAllInterfaces", "{{ end }} is missing"),
            ("attr \"address\" (GetAllInterfaces", "is not closed"),
            ("$none", "is not defined"),
            ("GetAllInterfaces | include \"rfc\" \"9999\" | attr \"address\"", "RFC 9999"),
            ("GetAllInterfaces | include \"colour\" \"red\" | attr \"address\"", "unknown selector"),
            ("GetAllInterfaces | include \"name\" \"(\" | attr \"address\"", "\"(\""),
            ("GetAllInterfaces | include \"network\" \"10.0.0.0/40\" | attr \"address\"", "10.0.0.0/40"),
            ("GetAllInterfaces | sort \"age\" | attr \"address\"", "unknown sort key"),
            ("GetAllInterfaces | limit \"x\" | attr \"address\"", "not a number"),
            ("GetAllInterfaces | attr \"mac\"", "unknown attribute"),
            ("GetPrivateIP | attr \"address\"", "needs a list of addresses"),
            ("GetInterfaceIP \"eth0", "a quote"),
        ] {
            let problem = evaluate(template, &machine()).unwrap_err();
            assert!(problem.contains(wrong), "{template}: {problem}");
        }
    }
}
