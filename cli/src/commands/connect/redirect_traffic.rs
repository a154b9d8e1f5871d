//! `lictor connect redirect-traffic`: installs iptables rules that redirect a service's inbound and outbound traffic to
//! its proxy.
//!
//! Invariants
//! - The rules of each IP family change atomically, and the command is idempotent.

mod rules;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use clap::Args;
use lictor_client::encode_path;
use lictor_redirect::{enter_network_namespace, iptables};
use lictor_types::service::KIND_CONNECT_PROXY;
use serde_json::Value;

use super::proxy::listened;
use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::runtime::run_here;
use rules::{Network, Redirection};

/// Default outbound listener port of a transparent proxy.
const USUAL_PORT: u16 = 15001;

/// Flags of `lictor connect redirect-traffic`.
#[derive(Args)]
pub(crate) struct RedirectFlags {
    /// User that the proxy runs as. Its traffic is not redirected, so no other process should use it.
    #[arg(long, value_name = "USER", value_parser = user)]
    proxy_uid: String,
    /// Service ID of the proxy. The ports are read from its registration.
    #[arg(long, value_name = "ID")]
    proxy_id: Option<String>,
    /// The proxy's inbound port. Alternative to -proxy-id.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    proxy_inbound_port: Option<u16>,
    /// The proxy's outbound port.
    #[arg(long, value_name = "PORT", default_value_t = USUAL_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    proxy_outbound_port: u16,
    /// Inbound port or range to exclude from redirection, such as SSH. May be specified multiple times.
    #[arg(long, value_name = "PORT", value_parser = ports)]
    exclude_inbound_port: Vec<String>,
    /// Outbound port or range to exclude from redirection. May be specified multiple times.
    #[arg(long, value_name = "PORT", value_parser = ports)]
    exclude_outbound_port: Vec<String>,
    /// Outbound IP address or CIDR to exclude from redirection. May be specified multiple times.
    #[arg(long, value_name = "CIDR")]
    exclude_outbound_cidr: Vec<Network>,
    /// Additional user to exclude from redirection, such as the agent's. May be specified multiple times.
    #[arg(long, value_name = "USER", value_parser = user)]
    exclude_uid: Vec<String>,
    /// Network namespace to apply the rules in, such as /var/run/netns/NAME. Defaults to the current one.
    #[arg(long, value_name = "FILE")]
    netns: Option<PathBuf>,
    /// IP address of an agent to redirect all DNS queries to.
    #[arg(long, value_name = "IP")]
    consul_dns_ip: Option<IpAddr>,
    /// DNS port of the agent. Queries sent to -consul-dns-ip (default 127.0.0.1) are redirected to it.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    consul_dns_port: Option<u16>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Validates a UID or user name, which is interpolated into a rule.
fn user(text: &str) -> Result<String, &'static str> {
    let fits = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let is_user = text.starts_with(|letter: char| letter != '-') && text.chars().all(fits);
    is_user.then(|| text.to_owned()).ok_or("expected a UID or user name")
}

/// Validates a port, or a range such as `8000:8010`.
fn ports(text: &str) -> Result<String, &'static str> {
    let (first, last) = text.split_once(':').unwrap_or((text, text));
    let is_range = first.parse::<u16>().ok().zip(last.parse().ok()).is_some_and(|(first, last)| first <= last);
    is_range.then(|| text.to_owned()).ok_or("expected a port, or a range such as 8000:8010")
}

pub(super) fn run(flags: &RedirectFlags) -> Result<Output, Failure> {
    let redirection = run_here(redirection(flags))?;
    if let Some(namespace) = &flags.netns {
        enter_network_namespace(namespace).map_err(Failure::because(format!("-netns {}", namespace.display())))?;
    }
    for family in redirection.families() {
        iptables::update_nat(*family, &|there| redirection.changes(*family, there))
            .map_err(|error| Failure::of(&error))?;
    }
    Ok(Output::line("Successfully applied traffic redirection rules"))
}

/// Builds the redirection from the flags and the proxy's registration.
async fn redirection(flags: &RedirectFlags) -> Result<Redirection, Failure> {
    let port = flags.consul_dns_port;
    let address = flags.consul_dns_ip.or_else(|| port.map(|_| Ipv4Addr::LOCALHOST.into()));
    let mut redirection = Redirection {
        inbound_port: flags.proxy_inbound_port.unwrap_or_default(),
        outbound_port: flags.proxy_outbound_port,
        users: [&flags.proxy_uid].into_iter().chain(&flags.exclude_uid).cloned().collect(),
        open_ports: flags.exclude_inbound_port.clone(),
        free_ports: flags.exclude_outbound_port.clone(),
        free_networks: flags.exclude_outbound_cidr.clone(),
        dns: address.map(|address| (address, port)),
        has_ipv6: false,
    };
    match &flags.proxy_id {
        None if flags.proxy_inbound_port.is_none() => {
            return Err(Failure::new("either -proxy-id or -proxy-inbound-port are required"));
        }
        None => {}
        Some(_) if flags.proxy_inbound_port.is_some() || flags.proxy_outbound_port != USUAL_PORT => {
            return Err(Failure::new(
                "-proxy-inbound-port or -proxy-outbound-port cannot be provided together with -proxy-id. Proxy's inbound and \
                 outbound ports are retrieved from the proxy's configuration instead.",
            ));
        }
        Some(id) => {
            let path = format!("/v1/agent/service/{}", encode_path(id));
            let api = Api::connect(&flags.api)?;
            let read = api.get::<Value>(&path, &[("merge-central-config", "")]).await;
            let proxy = read.map_err(Failure::because("Failed to fetch the proxy's registration"))?;
            take_registration(&mut redirection, &proxy).map_err(Failure::because(format!("proxy {id:?}")))?;
            if proxy["Proxy"]["Expose"]["Checks"] == true {
                redirection.open_ports.extend(ports_for_checks(&api).await);
            }
        }
    }
    Ok(redirection)
}

/// Returns the port range for exposed checks, which the proxy opens as checks appear, or `None` if the agent has
/// disabled it.
async fn ports_for_checks(api: &Api) -> Option<String> {
    // A sidecar's token may lack `agent:read`.
    let own = api.get::<Value>("/v1/agent/self", &[]).await.unwrap_or_default();
    let configured = |name: &str, usual: u16| match &own["DebugConfig"][name] {
        Value::Null => Some(usual),
        value => port(value),
    };
    Some(format!("{}:{}", configured("ExposeMinPort", 21500)?, configured("ExposeMaxPort", 21755)?))
}

fn take_registration(redirection: &mut Redirection, proxy: &Value) -> Result<(), String> {
    if proxy["Kind"] != KIND_CONNECT_PROXY {
        return Err("not a proxy: use the ID of the service's proxy, usually \"ID-sidecar-proxy\"".into());
    }
    let (settings, config) = (&proxy["Proxy"], &proxy["Proxy"]["Config"]);
    let inbound = port(&config["bind_port"]).or_else(|| port(&proxy["Port"]));
    redirection.inbound_port = inbound.ok_or("the registration has no port")?;
    redirection.outbound_port = port(&settings["TransparentProxy"]["OutboundListenerPort"]).unwrap_or(USUAL_PORT);
    for name in ["envoy_prometheus_bind_addr", "envoy_stats_bind_addr"] {
        if let Some(address) = config[name].as_str().filter(|it| !it.is_empty()) {
            let address = listened(address).map_err(|error| format!("{name}: {error}"))?;
            redirection.open_ports.push(address.port().to_string());
        }
    }
    let exposed = settings["Expose"]["Paths"].as_array().into_iter().flatten();
    redirection.open_ports.extend(exposed.filter_map(|path| port(&path["ListenerPort"])).map(|port| port.to_string()));
    let hosts = [&config["bind_address"], &proxy["Address"]].map(|host| host.as_str().unwrap_or_default());
    let host = hosts.into_iter().find(|host| !host.is_empty());
    redirection.has_ipv6 = host.is_some_and(|host| host.parse::<Ipv6Addr>().is_ok());
    Ok(())
}

/// Parses a port given as a number or a string.
fn port(value: &Value) -> Option<u16> {
    // HCL files decode integers as floats.
    let to_port = |number: f64| (number.fract() == 0.0 && (0.0..=65535.0).contains(&number)).then_some(number as u16);
    let port = value.as_f64().and_then(to_port).or_else(|| value.as_str()?.parse().ok());
    port.filter(|port| *port != 0)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::arguments::{Parsed, parse};
    use crate::commands::connect::ConnectCommand;
    use crate::commands::fake::Fake;

    const PROXY: &str = r#"{"Kind":"connect-proxy","Port":21000,"Address":"10.0.0.1","Proxy":{
        "Config":{"bind_port":"20000","bind_address":"::","envoy_prometheus_bind_addr":"0.0.0.0:9102"},
        "TransparentProxy":{"OutboundListenerPort":15101},"Expose":{"Checks":true,"Paths":[{"ListenerPort":9103}]}}}"#;

    fn flags(line: &str) -> Option<RedirectFlags> {
        let line = format!("consul connect redirect-traffic {line}");
        let Parsed::Command { command, .. } = parse(line.split(' ').map(OsString::from).collect()) else { return None };
        match *command {
            crate::commands::Command::Connect(ConnectCommand::RedirectTraffic(flags)) => Some(*flags),
            _ => panic!("{line} is another command"),
        }
    }

    async fn redirection_for(line: &str) -> Result<Redirection, String> {
        redirection(&flags(line).unwrap()).await.map_err(|failure| failure.to_string())
    }

    #[tokio::test]
    async fn flags_configure_redirection() {
        let line = "-proxy-uid 1234 -proxy-inbound-port 20000 -exclude-uid consul -exclude-uid 7 -exclude-inbound-port 22 \
                    -exclude-outbound-port 8000:8010 -exclude-outbound-cidr 10.0.0.0/8 -consul-dns-port 8600";
        let expected = Redirection {
            inbound_port: 20000,
            outbound_port: 15001,
            users: ["1234", "consul", "7"].map(str::to_owned).into(),
            open_ports: vec!["22".into()],
            free_ports: vec!["8000:8010".into()],
            free_networks: vec!["10.0.0.0/8".parse().unwrap()],
            dns: Some((Ipv4Addr::LOCALHOST.into(), Some(8600))),
            has_ipv6: false,
        };
        assert_eq!(redirection_for(line).await, Ok(expected));
        for wrong in ["-proxy-inbound-port 1", "-proxy-uid -j", "-proxy-uid 1 -exclude-inbound-port ssh"] {
            assert!(flags(wrong).is_none(), "{wrong}");
        }
        for (line, expected_error) in [
            ("-proxy-uid 1", "either -proxy-id or -proxy-inbound-port"),
            ("-proxy-uid 1 -proxy-id web -proxy-outbound-port 1", "cannot be provided together with -proxy-id"),
        ] {
            assert!(redirection_for(line).await.unwrap_err().contains(expected_error), "{line}");
        }
    }

    #[tokio::test]
    async fn registration_provides_ports_and_exclusions() {
        for (own, checks) in [
            (r#"{"DebugConfig":{"ExposeMinPort":21600,"ExposeMaxPort":21609}}"#, Some("21600:21609")),
            (r#"{"DebugConfig":{"ExposeMinPort":0,"ExposeMaxPort":0}}"#, None),
            ("{}", Some("21500:21755")),
        ] {
            let fake = Fake::responding(&[
                ("GET /v1/agent/service/web?merge-central-config", 200, r#"{"Kind":"","ID":"web"}"#),
                ("GET /v1/agent/service/web-proxy?merge-central-config", 200, PROXY),
                ("GET /v1/agent/self", 200, own),
            ])
            .await;
            let of = |id: &str| format!("-proxy-uid 1234 -proxy-id {id} -http-addr {}", fake.address());
            let expected = Redirection {
                inbound_port: 20000,
                outbound_port: 15101,
                users: vec!["1234".into()],
                open_ports: ["9102", "9103"].into_iter().chain(checks).map(str::to_owned).collect(),
                has_ipv6: true,
                ..Redirection::default()
            };
            assert_eq!(redirection_for(&of("web-proxy")).await, Ok(expected));
            assert!(redirection_for(&of("web")).await.unwrap_err().contains("not a proxy"));
        }
    }
}
