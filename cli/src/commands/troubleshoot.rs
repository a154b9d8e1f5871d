//! `lictor troubleshoot`: why somebody is not reached.

mod envoy;

use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use lictor_client::{Client, ClientSettings};
use lictor_runtime::Resolver;
use tokio::net::TcpStream;

use crate::input::variable;
use crate::output::{Failure, Output};

/// Those of a server: DNS, HTTP, HTTPS, gRPC, gRPC by TLS, LAN gossip, WAN gossip, RPC.
const USUAL_PORTS: &str = "8600,8500,8501,8502,8503,8301,8302,8300";
/// How long a port may take to accept.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// What is looked at.
#[derive(Subcommand)]
pub(crate) enum TroubleshootCommand {
    /// Tells which TCP ports of a host are open
    Ports(PortsFlags),
    /// Tells whether an Envoy has what it needs to call an upstream
    Proxy(envoy::ProxyFlags),
    /// Lists the upstreams that an Envoy knows
    Upstreams(envoy::AdminFlags),
}

/// Which ports.
#[derive(Args)]
pub(crate) struct PortsFlags {
    /// Name or address of the host; else that of CONSUL_HTTP_ADDR.
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// The ports, with commas between them.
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

/// Asks `address`, which may lack its scheme, without a token.
fn plain_client(address: &str) -> Result<Client, Failure> {
    let whole = if address.contains("://") { address.to_owned() } else { format!("http://{address}") };
    Client::new(ClientSettings { address: whole, ..ClientSettings::default() }).map_err(Failure::because(address))
}

fn host(flag: Option<String>, variable: &dyn Fn(&str) -> Option<String>) -> Result<String, Failure> {
    match (flag, variable("CONSUL_HTTP_ADDR")) {
        (Some(host), _) => Ok(host),
        (None, Some(address)) => {
            // Only its host is wanted, for which no CA need be known.
            let place = address.strip_prefix("https://").unwrap_or(&address);
            Ok(plain_client(place)?.host().to_owned())
        }
        (None, None) => Err(Failure::new("-host is required, unless CONSUL_HTTP_ADDR is set")),
    }
}

async fn ports(host: &str, ports: &[u16]) -> Result<Output, Failure> {
    let addresses = Resolver::from_system().resolve_host(host).await.map_err(Failure::because("-host"))?;
    let told = ports.iter().map(async |port| {
        let tried = addresses.iter().map(|it| tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect((*it, *port))));
        let is_open = join_all(tried).await.iter().any(|it| matches!(it, Ok(Ok(_))));
        let state = if is_open { "open" } else { "closed, unreachable, or the connection timed out" };
        format!("TCP: Port {port} on {host} is {state}.")
    });
    Ok(Output::lines(join_all(told).await))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_port_is_open_where_somebody_listens() {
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
    fn the_host_is_that_of_the_agent_unless_one_is_named() {
        for address in ["a.example", "a.example:8500", "https://a.example:8501"] {
            assert_eq!(host(None, &|_| Some(address.into())).unwrap(), "a.example");
        }
        assert_eq!(host(Some("b".into()), &|_| Some("a".into())).unwrap(), "b");
        assert!(host(None, &|_| None).unwrap_err().to_string().contains("-host"));
    }
}
