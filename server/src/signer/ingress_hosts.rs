//! The DNS names in the leaf certificate of an ingress gateway. They come from its config entry, never from a CSR.

use std::collections::BTreeSet;

use lictor_types::ConfigEntry;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::IngressGateway;

/// The hosts of the listeners that terminate TLS. A service without hosts gets its names in Consul's DNS.
pub(super) fn of(entry: &ConfigEntry, datacenter: &str) -> Vec<String> {
    // A gateway opens no listener for an entry that cannot be decoded.
    let gateway: IngressGateway = entry.view().unwrap_or_default();
    let listeners = gateway.listeners.iter().filter(|listener| gateway.tls.enabled || listener.tls.enabled);

    let mut names = BTreeSet::new();
    for service in listeners.flat_map(|listener| &listener.services) {
        let hosts = &service.hosts;
        if hosts.iter().all(|host| *host == WILDCARD) {
            let name = service.name.to_ascii_lowercase();
            names.extend([format!("{name}.ingress.consul"), format!("{name}.ingress.{datacenter}.consul")]);
        }
        let without_port = hosts.iter().filter(|host| **host != WILDCARD).filter_map(|host| host.split(':').next());
        names.extend(without_port.map(|host| host.trim_end_matches('.').to_ascii_lowercase()));
    }
    names.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use lictor_types::ConfigKind;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listeners_with_tls_contribute_their_hosts() {
        let hosts = |has_tls: bool| {
            let written = json!({"Name": "edge", "TLS": {"Enabled": has_tls}, "Listeners": [
                {"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]},
                {"Port": 443, "Protocol": "http", "TLS": {"Enabled": true}, "Services": [
                    {"Name": "web", "Hosts": ["Shop.example.com:443", "shop.example.com"]}, {"Name": "api"},
                ]},
            ]});
            of(&ConfigEntry::parse(ConfigKind::IngressGateway, &written).unwrap(), "dc1").join(" ")
        };
        let listed = "api.ingress.consul api.ingress.dc1.consul shop.example.com";
        assert_eq!(hosts(false), listed);
        assert_eq!(hosts(true), format!("*.ingress.consul *.ingress.dc1.consul {listed}"));
    }
}
