//! Host properties that supply configuration defaults.

use std::net::{IpAddr, Ipv4Addr};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

use crate::sockaddr::HostAddress;
use crate::template;

/// The properties of the host that defaults depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The host name, which is the default node name.
    pub name: String,
    /// The machine id, which is private to the host; empty if there is none.
    pub machine_id: String,
    /// Private IPv4 addresses, from which the default advertise address is chosen when binding `0.0.0.0`.
    pub private_addresses: Vec<Ipv4Addr>,
    /// All addresses, for go-sockaddr templates.
    pub addresses: Vec<HostAddress>,
}

impl Host {
    /// Inspects this host. Unavailable properties are left empty and cause an error only if they are needed.
    pub fn of_this_machine() -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let default = default_interface(&read("/proc/net/route"), &read("/proc/net/ipv6_route"));
        let addresses: Vec<HostAddress> = getifaddrs()
            .into_iter()
            .flatten()
            .filter_map(|interface| host_address(&interface, default.as_deref()))
            .collect();
        let name = read("/proc/sys/kernel/hostname").trim().to_owned();
        let machine_id = read("/etc/machine-id").trim().to_owned();
        Self { name, machine_id, private_addresses: private_addresses(&addresses), addresses }
    }

    /// Returns the routable IPv6 addresses, from which the default advertise address is chosen when binding `::`.
    pub(crate) fn reachable_sixes(&self) -> Vec<IpAddr> {
        let reachable = self.addresses.iter().filter(|it| it.address.is_ipv6() && it.is_up && it.is_forwardable());
        reachable.map(|it| it.address).collect()
    }

    /// Renders the go-sockaddr templates in `text`.
    ///
    /// # Errors
    /// A template is malformed or unsupported.
    pub(crate) fn render(&self, text: &str) -> Result<String, String> {
        template::render(text, &self.addresses)
    }
}

fn host_address(interface: &InterfaceAddress, default: Option<&str>) -> Option<HostAddress> {
    let prefix = match interface.netmask.as_ref().and_then(ip_of) {
        Some(IpAddr::V4(mask)) => mask.to_bits().leading_ones(),
        Some(IpAddr::V6(mask)) => mask.to_bits().leading_ones(),
        None => 0,
    };
    Some(HostAddress {
        interface: interface.interface_name.clone(),
        address: ip_of(interface.address.as_ref()?)?,
        // At most 128.
        prefix: prefix as u8,
        is_up: interface.flags.contains(InterfaceFlags::IFF_UP),
        is_default: default == Some(&interface.interface_name),
    })
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let four = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    four.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

/// Returns the interface of the default route, preferring IPv4.
fn default_interface(routes: &str, routes_of_six: &str) -> Option<String> {
    let fields = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let of_four = routes.lines().skip(1).map(fields).find_map(|fields| {
        let (name, network, mask) = (fields.first()?, fields.get(1)?, fields.get(7)?);
        (network == "00000000" && mask == "00000000").then(|| name.clone())
    });
    of_four.or_else(|| {
        routes_of_six.lines().map(fields).find_map(|fields| {
            let (network, prefix, name) = (fields.first()?, fields.get(1)?, fields.get(9)?);
            // The kernel lists unreachable routes on the loopback interface.
            let is_default = network.bytes().all(|digit| digit == b'0') && prefix == "00" && name != "lo";
            is_default.then(|| name.clone())
        })
    })
}

/// Returns the RFC 1918 addresses or, if there are none, those of RFC 6598 (100.64.0.0/10), which some clusters assign
/// to pods.
fn private_addresses(addresses: &[HostAddress]) -> Vec<Ipv4Addr> {
    let fours = addresses.iter().filter_map(|it| match it.address {
        IpAddr::V4(four) if it.is_up => Some(four),
        _ => None,
    });
    let mut found: Vec<Ipv4Addr> = fours.clone().filter(Ipv4Addr::is_private).collect();
    if found.is_empty() {
        found.extend(fours.filter(|four| matches!(four.octets(), [100, 64..128, ..])));
    }
    found.sort_unstable();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags};

    fn address(interface: &str, address: &str) -> HostAddress {
        HostAddress {
            interface: interface.into(),
            address: address.parse().unwrap(),
            prefix: 16,
            is_up: interface != "down0",
            is_default: false,
        }
    }

    #[test]
    fn default_address_is_private_and_up() {
        let all = ["10.1.2.3", "127.0.0.1", "8.8.4.4", "fd00::1", "100.96.0.7", "100.128.0.7"]
            .map(|text| address("eth0", text));
        let down = address("down0", "10.9.9.9");
        assert_eq!(private_addresses(&[&all[..], &[down]].concat()), [Ipv4Addr::new(10, 1, 2, 3)]);
        assert_eq!(private_addresses(&all[1..]), [Ipv4Addr::new(100, 96, 0, 7)]);
    }

    #[test]
    fn ipv6_wildcard_bind_advertises_routable_address() {
        let advertised = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|text| address("eth0", text)).collect();
            let host = Host { name: "n1".into(), addresses, ..Host::default() };
            let all = "bind_addr = \"::\"\ndata_dir = \"/data\"\nlogin_token_file = \"/token\"\nca_file = \"/ca\"";
            let flags = Flags { fragments: vec![all.into()], ..Flags::default() };
            Config::load(&flags, &host).map(|it| it.addresses.advertise.to_string()).map_err(|it| it.to_string())
        };
        let own = ["10.1.2.3", "::1", "fe80::1", "2001:db8::7"];
        assert_eq!(advertised(&own).as_deref(), Ok("2001:db8::7"));
        assert!(advertised(&own[..3]).unwrap_err().contains("No public IPv6 address found"));
        let several = advertised(&["2001:db8::7", "2001:db8::8"]).unwrap_err();
        assert!(several.contains("Multiple public IPv6 addresses found"), "{several}");
    }

    #[test]
    fn default_interface_comes_from_default_route() {
        let head = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";
        let four = format!(
            "{head}eth1\t0000020A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
             eth0\t00000000\t0100010A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n"
        );
        let zeros = "0".repeat(32);
        let six = format!(
            "{zeros} 00 {zeros} 00 {zeros} ffffffff 00000001 00000000 00200200 lo\n\
             {zeros} 00 {zeros} 00 fe800000000000000000000000000001 00000400 00000001 00000000 00000003 eth2\n"
        );
        assert_eq!(default_interface(&four, &six).as_deref(), Some("eth0"));
        assert_eq!(default_interface(head, &six).as_deref(), Some("eth2"));
        assert_eq!(default_interface(head, ""), None);
    }

    #[test]
    fn this_host_has_loopback_address() {
        let host = Host::of_this_machine();
        assert_eq!(host.render("{{ GetInterfaceIP \"lo\" }}").as_deref(), Ok("127.0.0.1"));
        let loopback = "{{ GetAllInterfaces | include \"flags\" \"loopback|up\" | include \"type\" \"IPv4\" | attr \"mask_bits\" }}";
        assert_eq!(host.render(loopback).as_deref(), Ok("8"));
    }

    #[test]
    fn join_and_recursor_templates_expand_to_several_addresses() {
        let host = Host {
            name: "n1".into(),
            addresses: ["10.1.2.3", "10.1.2.4"].map(|text| address("eth0", text)).into(),
            ..Host::default()
        };
        let load = |fragment: &str| {
            let base = "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"";
            let flags = Flags { fragments: vec![base.into(), fragment.into()], ..Flags::default() };
            Config::load(&flags, &host)
        };
        let config = load(
            "retry_join = [\"{{ GetInterfaceIPs `eth0` }}\", \"{{ GetPrivateIP }}:8302\", \"s\"]\n\
             recursors = [\"{{ GetPrivateIP }}\", \"8.8.8.8\"]",
        );
        let config = config.unwrap();
        assert_eq!(config.join.retry_join, ["10.1.2.3", "10.1.2.4", "10.1.2.3:8302", "s"]);
        assert_eq!(config.dns.recursors, ["10.1.2.3:53".parse().unwrap(), "8.8.8.8:53".parse().unwrap()]);
        let problem = load("retry_join = [\"{{ GetInterfaceIP }}\"]").unwrap_err().to_string();
        assert!(problem.contains("retry_join: {{ GetInterfaceIP }}: a template begins with"), "{problem}");
        assert_eq!(problem.matches("retry_join").count(), 1, "{problem}");
    }

    #[test]
    fn text_around_template_is_preserved() {
        let host = Host { addresses: vec![address("eth0", "10.1.2.3")], ..Host::default() };
        for (text, rendered) in [
            ("10.0.0.1", "10.0.0.1"),
            ("{{ GetPrivateIP }}:8301", "10.1.2.3:8301"),
            ("{{GetPrivateIPs}} 127.0.0.1 {{ GetInterfaceIP `eth0` }}", "10.1.2.3 127.0.0.1 10.1.2.3"),
        ] {
            assert_eq!(host.render(text).as_deref(), Ok(rendered), "{text}");
        }
        assert!(host.render("{{ GetPrivateIP").is_err());
    }
}
