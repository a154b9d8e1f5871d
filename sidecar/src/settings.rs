//! Sidecar settings, validated together before startup.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lictor_identity::spiffe::Segment;
use lictor_proxy::{SettingsError, UpstreamSpec, name_and_port};
use lictor_rpc::enrollment::Proof;
use lictor_types::{NodeName, ServiceName};

/// Default drain timeout for inbound connections. It is below Kubernetes' default grace period of 30 s, so the sidecar
/// closes connections before it is killed.
pub const DEFAULT_DRAIN_LIMIT: Duration = Duration::from_secs(25);
/// Spacing of the services' inbound ports. The odd ports between them are reserved for health and future use.
const INBOUND_PORT_STEP: u16 = 2;

/// Sidecar settings.
#[derive(Clone, Debug)]
pub struct SidecarSettings {
    /// The catalog node; in Kubernetes `<pod>.<namespace>`.
    pub node: NodeName,
    /// The node ID, a UUID that is stable across restarts. Defaults to the pod UID, if there is one.
    pub node_id: Option<String>,
    /// Meta of the catalog node; in Kubernetes `k8s-node` and `pod-uid`.
    pub node_meta: BTreeMap<String, String>,
    /// The advertised address; in Kubernetes the pod IP.
    pub address: IpAddr,
    /// The datacenter.
    pub datacenter: String,
    /// The servers' RPC addresses, as `host:port`.
    pub server_addresses: Vec<String>,
    /// The CA certificate that verifies the servers.
    pub ca_pem: String,
    /// The login credential.
    pub login_token: Proof,
    /// The services that the application provides.
    pub services: Vec<ServiceSpec>,
    /// The application's upstreams.
    pub upstreams: Vec<UpstreamSpec>,
    /// Where the application listens.
    pub local_address: IpAddr,
    /// Listen address for probes and `preStop`; `None` disables it.
    pub health_address: Option<SocketAddr>,
    /// Loopback listen address of the HTTP API; `None` disables it.
    pub http_address: Option<SocketAddr>,
    /// Listen address of DNS; `None` disables it.
    pub dns_address: Option<SocketAddr>,
    /// Drain timeout.
    pub drain_limit: Duration,
}

/// A service that the application provides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSpec {
    /// Its name.
    pub name: ServiceName,
    /// The port that the application listens on; 0 for a pure client, which accepts no connections.
    pub port: u16,
    /// Listen address for inbound mTLS.
    pub inbound_address: SocketAddr,
    /// The service's health check.
    pub check: ServiceCheck,
}

/// A health check of the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceCheck {
    /// Passes if a TCP connection succeeds.
    Tcp,
    /// Passes if a GET of this path succeeds.
    Http(String),
}

impl ServiceSpec {
    /// Parses `web:8080` as the service at zero-based `position`. The first service listens on `first_inbound`, and the
    /// others follow two ports apart.
    ///
    /// # Errors
    /// `text` is not `NAME:PORT`, or the inbound port would exceed 65535.
    pub fn parse(text: &str, position: usize, first_inbound: SocketAddr) -> Result<Self, SettingsError> {
        let (name, port) = name_and_port(text)?;
        let inbound_port = match first_inbound.port() {
            // Ephemeral port, for tests and experiments.
            0 => Some(0),
            first => u16::try_from(position)
                .ok()
                .and_then(|position| position.checked_mul(INBOUND_PORT_STEP))
                .and_then(|offset| first.checked_add(offset)),
        };
        let inbound_port = inbound_port.ok_or_else(|| SettingsError::NoInboundPort(text.into()))?;
        let inbound_address = SocketAddr::new(first_inbound.ip(), inbound_port);
        Ok(Self { name, port, inbound_address, check: ServiceCheck::Tcp })
    }

    /// Parses `web:/healthz` and sets it as that service's check.
    ///
    /// # Errors
    /// `text` is not `NAME:/PATH`, or `services` has no such service.
    pub fn set_http_check(services: &mut [Self], text: &str) -> Result<(), SettingsError> {
        let (name, path) = text
            .split_once(':')
            .filter(|(_, path)| path.starts_with('/') && !path.contains(|c: char| c.is_whitespace() || c.is_control()))
            .ok_or_else(|| SettingsError::CheckPath(text.into()))?;
        let service = services
            .iter_mut()
            .find(|service| service.name.as_str() == name)
            .ok_or_else(|| SettingsError::CheckOfNothing(name.into()))?;
        service.check = ServiceCheck::Http(path.into());
        Ok(())
    }
}

impl SidecarSettings {
    /// Validates the settings together.
    ///
    /// # Errors
    /// Returns every error found. The list is never empty.
    pub fn validate(&self) -> Result<(), Vec<SettingsError>> {
        let mut wrong = Vec::new();
        if self.services.is_empty() {
            wrong.push(SettingsError::Missing(
                "no service is given: a sidecar needs one as its identity; set for example -service=web:8080",
            ));
        }
        if self.server_addresses.is_empty() {
            wrong.push(SettingsError::Missing(
                "no server is given: set for example -server-address=lictor-server.lictor.svc.cluster.local:8300",
            ));
        }
        if self.ca_pem.trim().is_empty() {
            wrong.push(SettingsError::Missing(
                "no server CA is given: set -ca-file to its certificate file, or LICTOR_CA_PEM to the certificate",
            ));
        }
        for (what, address) in [("HTTP", self.http_address), ("DNS", self.dns_address)] {
            if let Some(address) = address.filter(|address| !address.ip().is_loopback()) {
                wrong.push(SettingsError::NotLoopback { what, address });
            }
        }
        let names = self.services.iter().map(|service| service.name.as_str());
        let called = self.upstreams.iter().map(|upstream| upstream.service.as_str());
        let datacenters = self.upstreams.iter().filter_map(|upstream| upstream.datacenter.as_deref());
        for name in names.clone().chain(called).chain(datacenters) {
            if name.parse::<Segment>().is_err() {
                wrong.push(SettingsError::Identity(name.to_owned()));
            }
        }
        find_twice("the service", names.map(ToOwned::to_owned), &mut wrong);
        find_twice("the upstream", self.upstreams.iter().map(ToString::to_string), &mut wrong);
        let listened = self.services.iter().map(|service| service.inbound_address);
        let listened = listened
            .chain(self.upstreams.iter().map(|upstream| upstream.local))
            .chain(self.health_address)
            .chain(self.http_address);
        let ports = listened.filter(|address| address.port() != 0).map(|address| address.port().to_string());
        find_twice("the port", ports, &mut wrong);
        if wrong.is_empty() { Ok(()) } else { Err(wrong) }
    }
}

fn find_twice(what: &'static str, values: impl Iterator<Item = String>, wrong: &mut Vec<SettingsError>) {
    let mut seen = std::collections::BTreeSet::new();
    for value in values {
        if !seen.insert(value.clone()) {
            wrong.push(SettingsError::Twice { what, value });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn inbound() -> SocketAddr {
        "0.0.0.0:20000".parse().unwrap()
    }

    fn settings() -> SidecarSettings {
        SidecarSettings {
            node: "web-1.apps".parse().unwrap(),
            node_id: None,
            node_meta: BTreeMap::new(),
            address: "10.1.1.1".parse().unwrap(),
            datacenter: "dc1".into(),
            server_addresses: vec!["server-0:8300".into()],
            ca_pem: "-----BEGIN CERTIFICATE-----".into(),
            login_token: Proof::Secret("join me".into()),
            services: vec![ServiceSpec::parse("web:8080", 0, inbound()).unwrap()],
            upstreams: vec![UpstreamSpec::parse("api:9090").unwrap()],
            local_address: Ipv4Addr::LOCALHOST.into(),
            health_address: Some("0.0.0.0:20001".parse().unwrap()),
            http_address: Some("127.0.0.1:8500".parse().unwrap()),
            dns_address: Some("127.0.0.1:8600".parse().unwrap()),
            drain_limit: DEFAULT_DRAIN_LIMIT,
        }
    }

    #[test]
    fn services_get_inbound_ports_two_apart() {
        let third = ServiceSpec::parse("admin:9000", 2, inbound()).unwrap();
        assert_eq!((third.name.as_str(), third.port, third.inbound_address.port()), ("admin", 9000, 20004));
        assert!(matches!(ServiceSpec::parse("a:1", 60_000, inbound()), Err(SettingsError::NoInboundPort(_))));
        let free = ServiceSpec::parse("a:1", 3, "127.0.0.1:0".parse().unwrap()).unwrap();
        assert_eq!(free.inbound_address.port(), 0);
    }

    #[test]
    fn upstream_may_name_datacenter() {
        let read = |text: &str| UpstreamSpec::parse(text).unwrap();
        let (here, there) = (read("api:9090"), read("api:9091:DC2"));
        assert_eq!((here.datacenter.as_deref(), there.datacenter.as_deref()), (None, Some("dc2")));
        assert_eq!((there.service.as_str(), there.local.port()), ("api", 9091));
        // The same service name may appear once per datacenter.
        assert_eq!(SidecarSettings { upstreams: vec![here, there.clone()], ..settings() }.validate(), Ok(()));
        let twice = SidecarSettings { upstreams: vec![there, read("api:9092:dc2")], ..settings() }.validate();
        assert!(twice.unwrap_err()[0].to_string().contains("the upstream api of dc2 is given twice"));
        let nowhere = SidecarSettings { upstreams: vec![read("api:9092:")], ..settings() }.validate();
        assert!(matches!(nowhere.unwrap_err().as_slice(), [SettingsError::Identity(_)]));
    }

    #[test]
    fn http_check_requires_known_service_and_valid_path() {
        let mut services = settings().services;
        ServiceSpec::set_http_check(&mut services, "web:/healthz?deep=1").unwrap();
        assert_eq!(services[0].check, ServiceCheck::Http("/healthz?deep=1".into()));
        assert!(matches!(
            ServiceSpec::set_http_check(&mut services, "api:/healthz"),
            Err(SettingsError::CheckOfNothing(_))
        ));
        for text in ["web", "web:healthz", "web:/a b", "web:/a\r\nHost: x"] {
            assert!(matches!(ServiceSpec::set_http_check(&mut services, text), Err(SettingsError::CheckPath(_))));
        }
    }

    #[test]
    fn validate_reports_all_errors() {
        assert_eq!(settings().validate(), Ok(()));
        let mut wrong = settings();
        wrong.services.push(ServiceSpec::parse("web:9000", 0, inbound()).unwrap());
        wrong.upstreams.push(UpstreamSpec::parse("a/b:8500").unwrap());
        wrong.server_addresses.clear();
        wrong.http_address = Some("0.0.0.0:8500".parse().unwrap());
        let errors: Vec<String> = wrong.validate().unwrap_err().iter().map(ToString::to_string).collect();
        for expected_error in [
            "no server is given",
            "HTTP address 0.0.0.0:8500 is not on loopback",
            "\"a/b\" is not valid in a certificate",
            "the service web is given twice",
            "the port 20000 is given twice",
            "the port 8500 is given twice",
        ] {
            assert!(errors.iter().any(|line| line.contains(expected_error)), "{expected_error}: {errors:#?}");
        }
        assert_eq!(errors.len(), 6, "{errors:#?}");
    }

    #[test]
    fn debug_output_redacts_login_token() {
        assert!(!format!("{:?}", settings()).contains("join me"));
    }
}
