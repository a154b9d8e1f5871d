//! The names of peers, and the TLS server names and identities that cross a peering.

/// Follows a mesh service's name in the export that lists its mesh gateways.
pub const PROXY_SUFFIX: &str = "-sidecar-proxy";
/// The only partition and the only namespace.
pub const DEFAULT: &str = "default";

/// Whether `name` is a DNS label in lower case.
pub fn is_label(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// Whether `name` can be a hostname, a trust domain or a datacenter.
pub fn is_hostname(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.len() <= 253 && name.split('.').all(|label| !label.is_empty() && label.bytes().all(is_allowed))
}

/// Whether `address` is `HOST:PORT`.
pub fn is_address(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        port.parse::<u16>().is_ok_and(|port| port != 0)
            && (is_hostname(host) || address.parse::<core::net::SocketAddr>().is_ok())
    })
}

/// `HOST:PORT`, with an IPv6 address in brackets.
pub fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The service that an import belongs to.
pub fn service_of_import(import: &str) -> &str {
    import.strip_suffix(PROXY_SUFFIX).unwrap_or(import)
}

/// The name by which peers dial the servers of a datacenter.
pub fn server_name(datacenter: &str, trust_domain: &str) -> String {
    format!("server.{datacenter}.peering.{trust_domain}").to_ascii_lowercase()
}

/// The trust domain in a [`server_name`].
pub fn trust_domain_of(server_name: &str) -> Option<&str> {
    let (_datacenter, rest) = server_name.strip_prefix("server.")?.split_once('.')?;
    rest.strip_prefix("peering.").filter(|_| is_hostname(server_name))
}

/// The host and the port of a valid address.
pub fn split_address(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':').filter(|_| is_address(address))?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// The name by which the peer that we call `peer` dials our `service`. As in the local mesh, a `NAMESPACE_NAME` that is
/// too long for one label takes two.
pub fn exported_name(service: &str, peer: &str, trust_domain: &str) -> String {
    let (namespace, name) = service.split_once('_').filter(|_| service.len() > 63).unwrap_or((DEFAULT, service));
    format!("{name}.{namespace}.{DEFAULT}.{peer}.external.{trust_domain}").to_ascii_lowercase()
}

/// The parts of an [`exported_name`].
#[derive(Debug, PartialEq, Eq)]
pub struct ExportedName<'a> {
    /// The exported service.
    pub service: String,
    /// The exporter's name for the importer.
    pub peer: &'a str,
    /// The exporter's.
    pub trust_domain: &'a str,
}

impl<'a> ExportedName<'a> {
    /// `None` for any other name, such as that of a local service called `external`.
    pub fn parse(server_name: &'a str) -> Option<Self> {
        let (exported, trust_domain) = server_name.rsplit_once(".external.")?;
        let [peer, DEFAULT, namespace, name] = exported.rsplitn(4, '.').collect::<Vec<_>>()[..] else { return None };
        let service =
            if namespace == DEFAULT { name.to_owned() } else { lictor_types::namespaced::join(namespace, name) };
        Some(Self { service, peer, trust_domain })
    }

    /// What all names of one peering share.
    pub fn suffix(&self) -> String {
        format!("{}.external.{}", self.peer, self.trust_domain)
    }
}

/// The SPIFFE ID of a service.
pub fn service_identity(trust_domain: &str, datacenter: &str, service: &str) -> String {
    format!("spiffe://{trust_domain}/ns/{DEFAULT}/dc/{datacenter}/svc/{service}")
}

/// The SPIFFE ID of a datacenter's mesh gateways.
pub fn gateway_identity(trust_domain: &str, datacenter: &str) -> String {
    format!("spiffe://{trust_domain}/gateway/mesh/dc/{datacenter}")
}

/// The start of a peer's string, safe for a log line or an error.
pub fn excerpt(untrusted: &str) -> String {
    untrusted.chars().filter(|letter| !letter.is_control()).take(256).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exported_name_reads_back_and_no_local_name_passes_for_one() {
        let long = format!("{}_{}", "n".repeat(40), "s".repeat(40));
        for (service, peer) in [("web", "east"), ("a.b", "external"), ("external", "default"), (&long, "east")] {
            let name = exported_name(service, peer, "td.consul");
            assert_eq!(
                ExportedName::parse(&name),
                Some(ExportedName { service: service.into(), peer, trust_domain: "td.consul" })
            );
        }
        for local in
            ["v1.external.default.dc1.internal.td.consul", "destination.a.web.default.external.internal.td.consul"]
        {
            assert_eq!(ExportedName::parse(local), None);
        }
    }
}
