//! Traffic redirection rules in `iptables-restore` format. The chains have Consul's names.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use lictor_redirect::iptables::Family;
use lictor_runtime::Cidr;

/// Chains that redirect inbound traffic to the proxy.
const INBOUND: &str = "CONSUL_PROXY_INBOUND";
const IN_REDIRECT: &str = "CONSUL_PROXY_IN_REDIRECT";
/// Chains that redirect outbound traffic to the proxy.
const OUTPUT: &str = "CONSUL_PROXY_OUTPUT";
const REDIRECT: &str = "CONSUL_PROXY_REDIRECT";
/// Chain that redirects DNS queries to an agent.
const DNS: &str = "CONSUL_DNS_REDIRECT";
const CHAINS: [&str; 5] = [INBOUND, IN_REDIRECT, OUTPUT, REDIRECT, DNS];
const DNS_PORT: u16 = 53;

/// Which traffic is redirected, and to which ports.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Redirection {
    /// The proxy's inbound port.
    pub(super) inbound_port: u16,
    /// The proxy's outbound port.
    pub(super) outbound_port: u16,
    /// Excluded users, starting with the proxy's.
    pub(super) users: Vec<String>,
    /// Excluded inbound ports, or ranges such as `8000:8010`.
    pub(super) open_ports: Vec<String>,
    /// Excluded outbound ports.
    pub(super) free_ports: Vec<String>,
    /// Excluded outbound networks.
    pub(super) free_networks: Vec<Network>,
    /// The agent's DNS address. With a port, only queries sent to that address are redirected.
    pub(super) dns: Option<(IpAddr, Option<u16>)>,
    /// The proxy also listens on IPv6.
    pub(super) has_ipv6: bool,
}

/// A destination that bypasses the proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Network {
    Address(IpAddr),
    Range(IpNet),
}

impl std::str::FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |_| text.parse::<Cidr>().map(|cidr| Self::Range(cidr.into()));
        text.parse()
            .map(Self::Address)
            .or_else(range)
            .map_err(|_| "expected an IP address, or a CIDR such as 10.0.0.0/8".into())
    }
}

impl Redirection {
    /// The IP families that the proxy listens on.
    pub(super) fn families(&self) -> &'static [Family] {
        if self.has_ipv6 { &[Family::Ipv4, Family::Ipv6] } else { &[Family::Ipv4] }
    }

    /// Returns one transaction that replaces the current rules of `family`, as printed by `-S`, with the desired ones.
    pub(super) fn changes(&self, family: Family, there: &str) -> String {
        let mut lines = vec!["*nat".to_owned()];
        // Declaring a chain creates or flushes it.
        lines.extend(CHAINS.map(|chain| format!(":{chain} - [0:0]")));
        let leads_to_ours = |rule: &&str| CHAINS.iter().any(|chain| rule.ends_with(&format!(" -j {chain}")));
        let is_of_ours = |rule: &str| CHAINS.iter().any(|chain| rule.starts_with(&format!("{chain} ")));
        let jumps = there.lines().filter_map(|line| line.strip_prefix("-A ")).filter(leads_to_ours);
        lines.extend(jumps.filter(|rule| !is_of_ours(rule)).map(|rule| format!("-D {rule}")));
        lines.extend(self.rules(family).into_iter().map(|rule| format!("-A {rule}")));
        lines.push("COMMIT\n".into());
        lines.join("\n")
    }

    fn rules(&self, family: Family) -> Vec<String> {
        let mut rules = Vec::new();
        if let Some((address, port)) = self.dns.filter(|(address, _)| family.has(*address)) {
            let (to_address, resolver) = match port {
                Some(port) => (format!(" -d {address}"), SocketAddr::new(address, port).to_string()),
                None => (String::new(), address.to_string()),
            };
            for protocol in ["udp", "tcp"] {
                let matcher = format!("-p {protocol}{to_address} --dport {DNS_PORT}");
                rules.push(format!("{DNS} {matcher} -j DNAT --to-destination {resolver}"));
                // Must precede the catch-all TCP rule.
                rules.push(format!("OUTPUT {matcher} -j {DNS}"));
            }
        }
        rules.push(format!("OUTPUT -p tcp -j {OUTPUT}"));
        rules.extend(self.users.iter().map(|user| format!("{OUTPUT} -m owner --uid-owner {user} -j RETURN")));
        rules.extend(self.free_ports.iter().map(|ports| format!("{OUTPUT} -p tcp --dport {ports} -j RETURN")));
        rules.extend(self.free_networks.iter().filter_map(|network| {
            let (address, destination) = match network {
                Network::Address(address) => (*address, address.to_string()),
                Network::Range(range) => (range.addr(), range.to_string()),
            };
            family.has(address).then(|| format!("{OUTPUT} -d {destination} -j RETURN"))
        }));
        let loopback = if family == Family::Ipv4 { "127.0.0.0/8" } else { "::1/128" };
        rules.push(format!("{OUTPUT} -d {loopback} -j RETURN"));
        rules.push(format!("{OUTPUT} -j {REDIRECT}"));
        rules.push(format!("{REDIRECT} -p tcp -j REDIRECT --to-ports {}", self.outbound_port));
        rules.push(format!("PREROUTING -p tcp -j {INBOUND}"));
        rules.extend(self.open_ports.iter().map(|ports| format!("{INBOUND} -p tcp --dport {ports} -j RETURN")));
        rules.push(format!("{INBOUND} -j {IN_REDIRECT}"));
        rules.push(format!("{IN_REDIRECT} -p tcp -j REDIRECT --to-ports {}", self.inbound_port));
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain() -> Redirection {
        Redirection { inbound_port: 20000, outbound_port: 15001, users: vec!["1234".into()], ..Redirection::default() }
    }

    /// The changes without the common header and `COMMIT`.
    fn changes(redirection: &Redirection, family: Family, there: &str) -> Vec<String> {
        let text = redirection.changes(family, there);
        let begin = "*nat\n:CONSUL_PROXY_INBOUND - [0:0]\n:CONSUL_PROXY_IN_REDIRECT - [0:0]\n:CONSUL_PROXY_OUTPUT - [0:0]\n\
            :CONSUL_PROXY_REDIRECT - [0:0]\n:CONSUL_DNS_REDIRECT - [0:0]\n";
        let rules = text.strip_prefix(begin).unwrap().strip_suffix("COMMIT\n").unwrap();
        rules.lines().map(str::to_owned).collect()
    }

    #[test]
    fn tcp_is_redirected_except_proxy_user_and_loopback() {
        let expected = [
            "-A OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT",
            "-A CONSUL_PROXY_OUTPUT -m owner --uid-owner 1234 -j RETURN",
            "-A CONSUL_PROXY_OUTPUT -d 127.0.0.0/8 -j RETURN",
            "-A CONSUL_PROXY_OUTPUT -j CONSUL_PROXY_REDIRECT",
            "-A CONSUL_PROXY_REDIRECT -p tcp -j REDIRECT --to-ports 15001",
            "-A PREROUTING -p tcp -j CONSUL_PROXY_INBOUND",
            "-A CONSUL_PROXY_INBOUND -j CONSUL_PROXY_IN_REDIRECT",
            "-A CONSUL_PROXY_IN_REDIRECT -p tcp -j REDIRECT --to-ports 20000",
        ];
        assert_eq!(changes(&plain(), Family::Ipv4, "-P OUTPUT ACCEPT\n"), expected);
    }

    #[test]
    fn exclusions_precede_redirects() {
        let redirection = Redirection {
            users: vec!["envoy".into(), "consul".into()],
            open_ports: vec!["22".into()],
            free_ports: vec!["8000:8010".into()],
            free_networks: ["10.0.0.0/8", "192.0.2.1", "2001:db8::/32"].map(|it| it.parse().unwrap()).into(),
            ..plain()
        };
        let rules = changes(&redirection, Family::Ipv4, "");
        assert_eq!(
            rules[1..8],
            [
                "-A CONSUL_PROXY_OUTPUT -m owner --uid-owner envoy -j RETURN",
                "-A CONSUL_PROXY_OUTPUT -m owner --uid-owner consul -j RETURN",
                "-A CONSUL_PROXY_OUTPUT -p tcp --dport 8000:8010 -j RETURN",
                "-A CONSUL_PROXY_OUTPUT -d 10.0.0.0/8 -j RETURN",
                "-A CONSUL_PROXY_OUTPUT -d 192.0.2.1 -j RETURN",
                "-A CONSUL_PROXY_OUTPUT -d 127.0.0.0/8 -j RETURN",
                "-A CONSUL_PROXY_OUTPUT -j CONSUL_PROXY_REDIRECT",
            ]
        );
        assert_eq!(
            rules[10..12],
            [
                "-A CONSUL_PROXY_INBOUND -p tcp --dport 22 -j RETURN",
                "-A CONSUL_PROXY_INBOUND -j CONSUL_PROXY_IN_REDIRECT",
            ]
        );
        let rules = changes(&redirection, Family::Ipv6, "");
        assert_eq!(
            rules[4..6],
            ["-A CONSUL_PROXY_OUTPUT -d 2001:db8::/32 -j RETURN", "-A CONSUL_PROXY_OUTPUT -d ::1/128 -j RETURN"]
        );
    }

    #[test]
    fn dns_is_redirected_only_in_matching_family() {
        let rules_for = |dns: &str, port| {
            let redirection = Redirection { dns: Some((dns.parse().unwrap(), port)), ..plain() };
            [Family::Ipv4, Family::Ipv6].map(|family| {
                let rules = changes(&redirection, family, "");
                rules.into_iter().take_while(|rule| !rule.ends_with(OUTPUT)).collect::<Vec<_>>()
            })
        };
        let of_all = [
            "-A CONSUL_DNS_REDIRECT -p udp --dport 53 -j DNAT --to-destination 10.0.34.16",
            "-A OUTPUT -p udp --dport 53 -j CONSUL_DNS_REDIRECT",
            "-A CONSUL_DNS_REDIRECT -p tcp --dport 53 -j DNAT --to-destination 10.0.34.16",
            "-A OUTPUT -p tcp --dport 53 -j CONSUL_DNS_REDIRECT",
        ];
        assert_eq!(rules_for("10.0.34.16", None), [of_all.map(str::to_owned).to_vec(), Vec::new()]);
        let [ipv4, ipv6] = rules_for("::1", Some(8600));
        assert_eq!((ipv4.len(), ipv6.len()), (0, 4));
        assert_eq!(ipv6[0], "-A CONSUL_DNS_REDIRECT -p udp -d ::1 --dport 53 -j DNAT --to-destination [::1]:8600");
        assert_eq!(ipv6[1], "-A OUTPUT -p udp -d ::1 --dport 53 -j CONSUL_DNS_REDIRECT");
    }

    #[test]
    fn only_previous_redirect_rules_are_removed() {
        let there = "-P OUTPUT ACCEPT\n-N CONSUL_PROXY_OUTPUT\n-N OTHER\n\
            -A PREROUTING -p tcp -j CONSUL_PROXY_INBOUND\n-A OUTPUT -j OTHER\n\
            -A OUTPUT -d 127.0.0.1/32 -p udp -m udp --dport 53 -j CONSUL_DNS_REDIRECT\n\
            -A OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT\n-A OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT\n\
            -A CONSUL_PROXY_OUTPUT -j CONSUL_PROXY_REDIRECT\n-A CONSUL_PROXY_REDIRECT -p tcp -j REDIRECT --to-ports 1\n";
        let undone = [
            "-D PREROUTING -p tcp -j CONSUL_PROXY_INBOUND",
            "-D OUTPUT -d 127.0.0.1/32 -p udp -m udp --dport 53 -j CONSUL_DNS_REDIRECT",
            "-D OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT",
            "-D OUTPUT -p tcp -j CONSUL_PROXY_OUTPUT",
        ];
        let changes = changes(&plain(), Family::Ipv4, there);
        assert_eq!(changes[..4], undone);
        assert!(changes[4..].iter().all(|rule| rule.starts_with("-A ")), "{changes:?}");
    }

    #[test]
    fn invalid_networks_are_rejected() {
        for wrong in ["", "example.com", "10.0.0.0/33", "10.0.0.0/", "::/129", "10.0.0.0/8 -j ACCEPT"] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong:?}");
        }
    }
}
