//! `lictor troubleshoot`: diagnoses connectivity problems.

mod envoy;

use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use lictor_client::{Client, ClientSettings};
use lictor_runtime::Resolver;
use tokio::net::TcpStream;

use crate::input::variable;
use crate::output::{Failure, Output};

/// A server's default ports: DNS, HTTP, HTTPS, gRPC, gRPC with TLS, LAN gossip, WAN gossip and RPC.
const USUAL_PORTS: &str = "8600,8500,8501,8502,8503,8301,8302,8300";
/// Connect timeout per port.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// Subcommands of `lictor troubleshoot`.
#[derive(Subcommand)]
pub(crate) enum TroubleshootCommand {
    /// Check which TCP ports of a host are open
    Ports(PortsFlags),
    /// Validate an Envoy proxy's configuration for an upstream
    Proxy(envoy::ProxyFlags),
    /// List the upstreams of an Envoy proxy
    Upstreams(envoy::AdminFlags),
}

/// Flags of `lictor troubleshoot ports`.
#[derive(Args)]
pub(crate) struct PortsFlags {
    /// Host name or address to check. Defaults to the host in CONSUL_HTTP_ADDR.
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Comma-separated ports to check.
    #[arg(long, value_name = "PORTS", value_delimiter = ',', default_value = USUAL_PORTS)]
    ports: Vec<u16>,
}

pub(super) async fn run(command: TroubleshootCommand) -> Result<Output, Failure> {
    match command {
        TroubleshootCommand::Ports(flags) => ports(&host(flags.host, &variable)?, &flags.ports).await,
        TroubleshootCommand::Proxy(flags) => envoy::proxy(&flags).await,
        TroubleshootCommand::Upstreams(flags) => envoy::upstreams(&flags).await,
    }
}

/// Builds a client without a token. The scheme of `address` is optional.
fn plain_client(address: &str) -> Result<Client, Failure> {
    let url = if address.contains("://") { address.to_owned() } else { format!("http://{address}") };
    Client::new(ClientSettings { address: url, ..ClientSettings::default() }).map_err(Failure::because(address))
}

fn host(flag: Option<String>, variable: &dyn Fn(&str) -> Option<String>) -> Result<String, Failure> {
    match (flag, variable("CONSUL_HTTP_ADDR")) {
        (Some(host), _) => Ok(host),
        (None, Some(address)) => {
            // Only the host is needed, so drop the scheme that would require a CA.
            let host_port = address.strip_prefix("https://").unwrap_or(&address);
            Ok(plain_client(host_port)?.host().to_owned())
        }
        (None, None) => Err(Failure::new("-host is required, unless CONSUL_HTTP_ADDR is set")),
    }
}

async fn ports(host: &str, ports: &[u16]) -> Result<Output, Failure> {
    let addresses = Resolver::from_system().resolve_host(host).await.map_err(Failure::because("-host"))?;
    let probes = ports.iter().map(async |port| {
        let tried = addresses.iter().map(|it| tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect((*it, *port))));
        let is_open = join_all(tried).await.iter().any(|it| matches!(it, Ok(Ok(_))));
        let state = if is_open { "open" } else { "closed, unreachable, or the connection timed out" };
        format!("TCP: Port {port} on {host} is {state}.")
    });
    Ok(Output::lines(join_all(probes).await))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn only_listening_port_is_reported_open() {
        let [listens, does_not] = [(); 2].map(|()| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            socket
        });
        let (open, closed) = (listens.local_addr().unwrap().port(), does_not.local_addr().unwrap().port());
        let _listener = listens.listen(1).unwrap();
        let expected = Output::lines([
            format!("TCP: Port {open} on localhost is open."),
            format!("TCP: Port {closed} on localhost is closed, unreachable, or the connection timed out."),
        ]);
        assert_eq!(ports("localhost", &[open, closed]).await.unwrap(), expected);
    }

    #[test]
    fn host_defaults_to_agent_address() {
        for address in ["a.example", "a.example:8500", "https://a.example:8501"] {
            assert_eq!(host(None, &|_| Some(address.into())).unwrap(), "a.example");
        }
        assert_eq!(host(Some("b".into()), &|_| Some("a".into())).unwrap(), "b");
        assert!(host(None, &|_| None).unwrap_err().to_string().contains("-host"));
    }
}
