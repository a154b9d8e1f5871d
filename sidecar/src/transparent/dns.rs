//! The DNS listener of transparent mode: the agent answers `.consul`, and every other query is relayed unchanged.
//!
//! The agent's recursors would not do: they answer reverse lookups from the catalog and replace error codes, which
//! changes what applications get from the cluster's DNS.
//!
//! The hostname of a destination gets its virtual address instead.
//!
//! A ClusterIP in a response counts as in use, so that its row is on its way before the application dials it. One
//! without ready endpoints is [marked](super::unready) first. An address outside the cluster is recorded with its names.

mod addresses;
mod lookups;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::rr::RecordType;
use lictor_agent_core::Agent;
use lictor_dns::DnsHandler;
use lictor_dns::resolve::{Transport, reply_with};
use lictor_proxy::io::Connections;
use lictor_proxy::io::socket::{self, BoundPort};
use lictor_proxy::outbound::Dialer;
use lictor_proxy::telemetry::Counters;
use lictor_redirect::{Mark, Marker};
use lictor_runtime::{AcceptFailures, Tasks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Table;
use super::destinations::Destinations;
use super::egress::Egress;
use super::unready::UnreadyServices;
use super::usage::Usage;
use lookups::Answers;
pub(super) use lookups::service_domain;

/// The port of name servers.
pub(super) const PORT: u16 = 53;
const DOMAIN: &[u8] = b"consul";
const HEADER_BYTES: usize = 12;
/// The largest UDP message. Resolvers announce at most this much with EDNS.
const DATAGRAM_BYTES: usize = 4096;
/// Maximum UDP queries in flight for each of the agent and the name servers, and maximum TCP connections.
const IN_FLIGHT_MAX: usize = 256;
/// Timeout of one exchange with a name server. Two fit into a resolver's default timeout of 5 s.
const EXCHANGE_LIMIT: Duration = Duration::from_secs(2);
/// How long a TCP connection may be idle, or take for one message.
const IDLE_LIMIT: Duration = Duration::from_secs(10);
/// How often the name servers are marked again while the sidecar waits for its exit.
const BYPASS_INTERVAL: Duration = Duration::from_secs(1);

/// The sockets of one address.
pub(super) struct DnsSockets {
    udp: std::net::UdpSocket,
    tcp: BoundPort,
}

/// The state of transparent mode that the relay reads.
pub(super) struct RelayInputs {
    pub(super) table: watch::Receiver<Table>,
    pub(super) usage: Arc<Usage>,
    pub(super) destinations: Arc<Destinations>,
    pub(super) egress: Arc<Egress>,
    pub(super) unready: Option<Arc<UnreadyServices>>,
    pub(super) marker: Option<Marker>,
}

struct Relay {
    handler: Arc<DnsHandler>,
    name_servers: Vec<SocketAddr>,
    /// Separate limits, so that an outage on one side leaves the other alone.
    resolving: Connections,
    relaying: Connections,
    streams: Connections,
    inputs: RelayInputs,
    /// Whether the application has looked up a name that the cluster's name servers do not have.
    has_own_names: AtomicBool,
    tasks: Tasks,
}

impl DnsSockets {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        let udp = std::net::UdpSocket::bind(address)?;
        udp.set_nonblocking(true)?;
        Ok(Self { udp, tcp: BoundPort::bind_one_family(address)? })
    }
}

/// Serves `sockets` until the tasks of `dialer` stop.
pub(super) fn serve(
    sockets: Vec<DnsSockets>,
    agent: &Arc<Agent>,
    inputs: RelayInputs,
    dialer: &Dialer,
) -> io::Result<()> {
    let tasks = &dialer.tasks;
    if sockets.is_empty() {
        return Ok(());
    }
    let resolv_conf = resolv_conf();
    let name_servers = name_servers(&resolv_conf);
    if name_servers.is_empty() {
        tracing::warn!("/etc/resolv.conf lists no name server; only .consul names resolve");
    }
    let [resolving, relaying, streams] = [IN_FLIGHT_MAX; 3].map(Connections::limited_to);
    let handler = DnsHandler::of(agent, &resolv_conf);
    let has_own_names = AtomicBool::new(false);
    let relay =
        Relay { handler, name_servers, resolving, relaying, streams, inputs, has_own_names, tasks: tasks.clone() };
    let relay = Arc::new(relay);
    for DnsSockets { udp, tcp } in sockets {
        tasks.spawn(Arc::clone(&relay).serve_udp(Arc::new(UdpSocket::from_std(udp)?)));
        tasks.spawn(Arc::clone(&relay).serve_tcp(tcp.listen()?));
    }

    if let Some(marker) = relay.inputs.marker {
        // The previous process may have left them marked.
        relay.bypass(marker, false);
        tasks.spawn(relay.bypass_during_restart(marker, Arc::clone(&dialer.counters)));
    }
    Ok(())
}

/// Without the file there are no name servers.
pub(super) fn resolv_conf() -> String {
    std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()
}

pub(super) fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    lictor_redirect::name_servers(resolv_conf).into_iter().map(|server| SocketAddr::new(server, PORT)).collect()
}

/// What the relay would record for the absolute name `name`: its IPv4 addresses, or else those of IPv6.
pub(super) async fn look_up(egress: &Egress, name: &str) -> Option<Answers> {
    for kind in [RecordType::A, RecordType::AAAA] {
        let response = relay_udp(&egress.name_servers, &lookups::query(name, kind)?).await?;
        if let Some(answers) = lookups::parse(&response, egress.service_domain.as_deref()) {
            return Some(answers);
        }
    }

    None
}

impl Relay {
    /// Sends the application's queries straight to its name servers once the sidecar is about to restart. A query that no
    /// sidecar receives is lost, and the resolver repeats it only after 5 s.
    async fn bypass_during_restart(self: Arc<Self>, marker: Marker, counters: Arc<Counters>) {
        counters.wind_down.until_not_admitting().await;

        loop {
            // A late response is better than a wrong one: the name servers lack these names, or have other addresses.
            let needs_sidecar = self.has_own_names.load(Ordering::Relaxed) || self.inputs.destinations.has_hostnames();
            // The next process would not know the addresses, and would deny a database.
            let needs_lookups = self.inputs.egress.guard.policies().enforces_names();
            self.bypass(marker, !needs_sidecar && !needs_lookups);
            sleep(BYPASS_INTERVAL).await;
        }
    }

    fn bypass(&self, marker: Marker, is_bypassed: bool) {
        for server in &self.name_servers {
            marker.update(Mark::Bypassed, server.ip(), is_bypassed);
        }
    }

    /// Whether `query` is for `.consul`, which is then recorded.
    fn is_own(&self, query: &[u8]) -> bool {
        let is_own = is_for_consul(query);
        if is_own {
            self.has_own_names.store(true, Ordering::Relaxed);
        }
        is_own
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let (mut buffer, mut failures) = (vec![0; DATAGRAM_BYTES], AcceptFailures::new("a DNS query"));
        loop {
            let (query, client) = match socket.recv_from(&mut buffer).await {
                Ok((length, client)) => (buffer[..length].to_vec(), client),
                Err(error) => {
                    failures.rest(&error).await;
                    continue;
                }
            };
            let is_ours = self.is_own(&query);
            if let Some(response) = self.inputs.destinations.respond(&query) {
                if let Err(error) = socket.send_to(&response, client).await {
                    tracing::debug!(%error, "failed to send DNS response");
                }
                continue;
            }
            // Beyond the limit a query is dropped, as by a full socket buffer.
            let Some(permit) = (if is_ours { &self.resolving } else { &self.relaying }).enter() else { continue };
            let (relay, socket) = (Arc::clone(&self), Arc::clone(&socket));
            self.tasks.spawn(async move {
                let response = if is_ours {
                    Box::pin(reply_with(&relay.handler, &query, Transport::UDP, Some(client.ip()), None)).await
                } else {
                    relay_udp(&relay.name_servers, &query).await
                };
                let Some(response) = response else { return };

                if !is_ours {
                    relay.record_names(&response);
                }
                Box::pin(relay.prepare_for(&response)).await;
                if let Err(error) = socket.send_to(&response, client).await {
                    tracing::debug!(%error, "failed to send DNS response");
                }
                drop(permit);
            });
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let mut failures = AcceptFailures::new("a DNS connection");
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let Some(permit) = self.streams.enter() else { continue };
                    let relay = Arc::clone(&self);
                    self.tasks.spawn(async move {
                        if let Err(error) = Box::pin(relay.converse(stream)).await {
                            tracing::debug!(%error, "DNS connection closed");
                        }
                        drop(permit);
                    });
                }
                Err(error) => failures.rest(&error).await,
            }
        }
    }

    /// Serves one TCP connection. Unlike a datagram, it shows which name server the application dialled.
    async fn converse(&self, mut client: TcpStream) -> io::Result<()> {
        let name_server =
            lictor_proxy::io::socket::original_destination(&client).or(self.name_servers.first().copied());
        loop {
            let query = read_message(&mut client).await?;
            let is_ours = self.is_own(&query);
            if let Some(response) = self.inputs.destinations.respond(&query) {
                write_message(&mut client, &response).await?;
                continue;
            }
            let response = if is_ours {
                let response = reply_with(&self.handler, &query, Transport::Tcp, None, None).await;
                response.ok_or(io::ErrorKind::InvalidData)?
            } else {
                let mut server = socket::dial(name_server.ok_or(io::ErrorKind::NotFound)?, EXCHANGE_LIMIT).await?;
                write_message(&mut server, &query).await?;
                read_message(&mut server).await?
            };
            // Another server could return any address for an allowed name.
            if !is_ours && name_server.is_some_and(|server| self.name_servers.contains(&server)) {
                self.record_names(&response);
            }
            self.prepare_for(&response).await;
            write_message(&mut client, &response).await?;
        }
    }

    /// Records the addresses outside the cluster in a response of the pod's name servers.
    fn record_names(&self, response: &[u8]) {
        let RelayInputs { table, egress, .. } = &self.inputs;
        let is_outside = |address| table.borrow().is_outside_cluster(address);
        // Most responses are for Services, and need no complete parse.
        if !addresses::in_response(response).any(is_outside) {
            return;
        }

        let Some(Answers { lookup, addresses }) = lookups::parse(response, egress.service_domain.as_deref()) else {
            return;
        };
        for (address, ttl) in addresses.into_iter().filter(|(address, _)| is_outside(*address)) {
            egress.guard.record(address, lookup.clone(), ttl);
        }
    }

    /// Prepares for connections to the Services in `response`.
    async fn prepare_for(&self, response: &[u8]) {
        let RelayInputs { table, usage, unready, .. } = &self.inputs;
        let mut cluster_ips = Vec::new();

        for address in addresses::in_response(response) {
            let table = table.borrow();
            let is_cluster_ip = table.is_in_service_range(address);
            if is_cluster_ip || table.is_virtual(address) {
                drop(usage.enter(address, &table));
            }
            if is_cluster_ip {
                cluster_ips.push(address);
            }
        }

        if let Some(unready) = unready {
            join_all(cluster_ips.into_iter().map(|address| unready.look_up(address))).await;
        }
    }
}

/// Tries each name server, and a single one twice. Every try uses a fresh port: conntrack can take a query for one of
/// the application's that had the same port. Without a response the application's resolver times out, as it would have.
async fn relay_udp(name_servers: &[SocketAddr], query: &[u8]) -> Option<Vec<u8>> {
    let id = query.get(..2)?;
    for server in name_servers.iter().cycle().take(name_servers.len().max(2)) {
        let exchange = async {
            let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
            let socket = UdpSocket::bind((any, 0)).await?;
            socket.connect(server).await?;
            socket.send(query).await?;
            let mut response = vec![0; DATAGRAM_BYTES];
            loop {
                let length = socket.recv(&mut response).await?;
                if response[..length].starts_with(id) {
                    response.truncate(length);
                    return io::Result::Ok(response);
                }
            }
        };
        match timeout(EXCHANGE_LIMIT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(response) => return Some(response),
            Err(error) => tracing::debug!(%server, %error, "failed to relay DNS query"),
        }
    }
    None
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let read = async {
        let mut message = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut message).await.map(|_| message)
    };
    timeout(IDLE_LIMIT, read).await?
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    timeout(IDLE_LIMIT, stream.write_all(&[&length.to_be_bytes()[..], message].concat())).await?
}

/// Whether the last label of the first question is `consul`.
fn is_for_consul(query: &[u8]) -> bool {
    let (mut rest, mut last) = (query.get(HEADER_BYTES..).unwrap_or_default(), &[][..]);
    while let Some((&length, after)) = rest.split_first() {
        if length == 0 {
            return last.eq_ignore_ascii_case(DOMAIN);
        }
        let Some(split) = after.split_at_checked(usize::from(length)) else { break };
        (last, rest) = split;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &str) -> Vec<u8> {
        let labels = name.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
        [7; HEADER_BYTES].into_iter().chain(labels).chain([0, 0, 1, 0, 1]).collect()
    }

    #[test]
    fn only_names_that_end_in_consul_are_ours() {
        assert!(is_for_consul(&query("web.virtual.consul")) && is_for_consul(&query("web.service.CONSUL")));
        for name in ["web.service.consul.apps.svc.cluster.local", "7.0.1.10.in-addr.arpa", "notconsul"] {
            assert!(!is_for_consul(&query(name)), "{name}");
        }
        let complete = query("web.consul");
        assert!((0..complete.len() - 4).all(|length| !is_for_consul(&complete[..length])));
    }

    #[tokio::test]
    async fn query_and_response_are_relayed_unchanged_past_a_dead_name_server() {
        let (dead, live) =
            (UdpSocket::bind("127.0.0.1:0").await.unwrap(), UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let servers = [dead.local_addr().unwrap(), live.local_addr().unwrap()];
        // Connected elsewhere, it keeps its port and refuses our datagrams.
        dead.connect(servers[1]).await.unwrap();
        let sent = query("example.org");
        let respond = async {
            let mut buffer = [0; 64];
            let (length, client) = live.recv_from(&mut buffer).await.unwrap();
            assert_eq!(buffer[..length], sent[..]);
            live.send_to(b"\x08\x08another id", client).await.unwrap();
            live.send_to(b"\x07\x07refused", client).await.unwrap();
        };
        assert_eq!(tokio::join!(relay_udp(&servers, &sent), respond).0.unwrap(), b"\x07\x07refused");
    }
}
