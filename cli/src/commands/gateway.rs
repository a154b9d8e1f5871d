//! `lictor gateway`: runs a Gateway of Gateway API, or an ingress, terminating or mesh gateway.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use lictor_config::Host;
use lictor_gateway::GatewaySettings;
use lictor_identity::SealKey;
use lictor_pod::gateway::{ACCEPT_SECONDS, GatewayKind, MESH_PORT, TERMINATING_PORT};
use lictor_sidecar::{PodSettings, ServiceCheck, ServiceSpec, SidecarSettings};
use lictor_types::ServiceName;
use zeroize::Zeroizing;

use super::sidecar::{self, MemberFlags};
use crate::input::variable;
use crate::output::{Failure, Output};

/// Gateway flags. On Kubernetes the operator sets them.
#[derive(Args)]
pub(crate) struct GatewayFlags {
    /// What configures the gateway.
    #[arg(long, value_enum, default_value = "api")]
    kind: Kind,
    /// The gateway's mesh service, which also names its routes or its config entry.
    #[arg(long, value_name = "NAME")]
    service: String,
    /// File with the key that decrypts the private keys of a Gateway's certificates.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Address of the listeners. Defaults to every address.
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<IpAddr>,
    /// The mTLS port of a terminating gateway.
    #[arg(long, value_name = "PORT", default_value_t = TERMINATING_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    terminating_port: u16,
    /// Seconds to go on accepting connections at shutdown, before the drain.
    #[arg(long, value_name = "SECONDS", default_value_t = ACCEPT_SECONDS)]
    accept_seconds: u64,
    #[command(flatten)]
    member: MemberFlags,
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    /// A Gateway of Gateway API, whose routes the operator publishes
    Api,
    /// The ingress-gateway config entry of its name
    Ingress,
    /// The terminating-gateway config entry of its name
    Terminating,
    /// The datacenter's peerings and exports
    Mesh,
}

pub(super) fn run(flags: GatewayFlags) -> Result<Output, Failure> {
    let process = flags.member.process;
    let ca_file = flags.member.ca_file.clone();
    let (gateway, settings, mut pod) = settings(flags, &variable, &Host::of_this_machine())?;
    pod.ca_file = ca_file;

    process.run("gateway", settings, pod, async move |settings, pod, deps| {
        lictor_gateway::start(gateway, settings, pod, deps)
    })
}

fn settings(
    flags: GatewayFlags,
    variable: &dyn Fn(&str) -> Option<String>,
    host: &Host,
) -> Result<(GatewaySettings, SidecarSettings, PodSettings), Failure> {
    let (kind, port) = match flags.kind {
        Kind::Api => (GatewayKind::Api, 0),
        Kind::Ingress => (GatewayKind::Ingress, 0),
        Kind::Terminating => (GatewayKind::Terminating, flags.terminating_port),
        Kind::Mesh => (GatewayKind::Mesh, MESH_PORT),
    };
    let mut gateway = GatewaySettings::new(kind);
    gateway.key = flags.key_file.as_deref().map(read_key).transpose()?;
    gateway.address = flags.bind;
    gateway.accept_limit = sidecar::shutdown_timeout(flags.accept_seconds);

    let name: ServiceName = flags.service.parse().map_err(Failure::because("-service"))?;
    let inbound_address = SocketAddr::new(flags.bind.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), port);
    let mut settings = flags.member.settings(variable, host)?;
    settings.services = vec![ServiceSpec { name, port: 0, inbound_address, check: ServiceCheck::Tcp }];
    settings.drain_limit += gateway.accept_limit;

    let mut pod = sidecar::pod::settings(variable)?;
    // It has no application to probe. Its presence says that Kubernetes decides who reaches the pod's loopback.
    pod.config.readiness = variable("POD_UID").map(|_| lictor_pod::Readiness::default());
    Ok((gateway, settings, pod))
}

fn read_key(path: &Path) -> Result<SealKey, Failure> {
    let flag = format!("-key-file {}", path.display());
    let content = Zeroizing::new(std::fs::read(path).map_err(Failure::because(flag.clone()))?);
    SealKey::from_bytes(&content).map_err(Failure::because(flag))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use lictor_pod::gateway::{HEALTH_PORT, KEY_FILE, TERMINATION_GRACE_SECONDS};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: GatewayFlags,
    }

    fn read(kind: GatewayKind, more: &[String]) -> Result<(GatewaySettings, SidecarSettings, PodSettings), Failure> {
        let login = ["--server-address=server:8300", "--login-token-file=/token"].map(String::from);
        let flags = Line::try_parse_from([&kind.arguments("edge"), &login[..], more].concat()).map(|line| line.flags);
        let variables = [("LICTOR_CA_PEM", "pem"), ("POD_UID", "u"), ("POD_IP", "10.1.1.1")];
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, it)| (*it).to_owned());
        let host = Host { name: "here".into(), ..Host::default() };
        settings(flags.unwrap_or_else(|error| panic!("{error}")), &variable, &host)
    }

    #[test]
    fn arguments_of_the_operator_yield_valid_settings() {
        for (kind, port) in [(GatewayKind::Ingress, 0), (GatewayKind::Terminating, TERMINATING_PORT)] {
            let (gateway, settings, pod) = read(kind, &[]).unwrap();
            assert_eq!((gateway.kind, settings.validate()), (kind, Ok(())));
            assert_eq!(settings.services[0].inbound_address.port(), port);
            assert_eq!(settings.health_address.map(|address| address.port()), Some(HEALTH_PORT));
            assert_eq!((settings.http_address, settings.dns_address), (None, None));
            assert!(pod.config.readiness.is_some(), "a tap needs it");
            assert!(settings.drain_limit.as_secs() + 5 < TERMINATION_GRACE_SECONDS as u64);
        }
    }

    #[test]
    fn longest_shutdown_has_a_deadline() {
        let longest = ["accept", "drain"].map(|phase| format!("--{phase}-seconds={}", u64::MAX));
        let (gateway, settings, _) = read(GatewayKind::Ingress, &longest).unwrap();

        assert!(settings.drain_limit > gateway.accept_limit);
        assert!(std::time::Instant::now().checked_add(settings.drain_limit).is_some());
    }

    #[test]
    fn missing_key_file_is_named() {
        let error = read(GatewayKind::Api, &[]).unwrap_err().to_string();
        assert!(error.starts_with(&format!("-key-file {KEY_FILE}: ")), "{error}");
    }
}
