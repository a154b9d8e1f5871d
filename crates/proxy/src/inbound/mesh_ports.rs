//! Several ports under one service name: a caller names any port but the main one by ALPN, `lictor-port/<number>`.
//!
//! Invariant
//! - A caller reaches only the service's own mesh ports: never another service's port, and never the sidecar's.

use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_pod::PodConfig;
use lictor_redirect::{DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT};
use lictor_types::ServiceName;
use lictor_types::address_table::Row;
use rustls::server::ClientHello;
use tokio::sync::watch;

use crate::settings::SidecarSettings;
use crate::transparent::Table;

const PROTOCOL_PREFIX: &str = "lictor-port/";
/// How long a handshake waits for a port that the caller's address table has and ours does not have yet.
const TABLE_LAG: Duration = Duration::from_secs(1);

/// The ALPN protocol that names `port`.
pub(crate) fn port_protocol(port: u16) -> Vec<u8> {
    format!("{PROTOCOL_PREFIX}{port}").into_bytes()
}

/// The port that the ALPN `protocol` names.
fn named_port(protocol: &[u8]) -> Option<u16> {
    std::str::from_utf8(protocol).ok()?.strip_prefix(PROTOCOL_PREFIX)?.parse().ok()
}

/// The ports that no caller may name: the sidecar's listeners, and the services' main ports, each of which has an
/// inbound port and intentions of its own.
pub(crate) fn reserved(settings: &SidecarSettings, pod: &PodConfig) -> Arc<[u16]> {
    let services = settings.services.iter().flat_map(|service| [service.port, service.inbound_address.port()]);
    let upstreams = settings.upstreams.iter().map(|upstream| upstream.local);
    let own = [settings.health_address, settings.http_address, settings.dns_address].into_iter().flatten();
    let listeners = upstreams.chain(own).map(|address| address.port());
    let optional = pod.metrics.iter().map(|it| it.port).chain(pod.graceful.iter().map(|it| it.port));
    services.chain(listeners).chain(optional).chain([DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT]).collect()
}

/// The ports of one service besides its main port. The default has none.
#[derive(Clone, Default)]
pub(crate) struct MeshPorts {
    /// The ports that were declared at admission.
    pub(crate) declared: Arc<[u16]>,
    /// In transparent mode, the ports that Services add later.
    pub(crate) published: Option<Arc<PublishedPorts>>,
    /// See [`reserved`].
    pub(crate) reserved: Arc<[u16]>,
}

/// Where the address table lists a service's ports.
pub(crate) struct PublishedPorts {
    pub(crate) table: watch::Receiver<Table>,
    pub(crate) pod: IpAddr,
    pub(crate) service: ServiceName,
}

impl MeshPorts {
    /// The port that `hello` names, if it is a mesh port.
    pub(crate) fn agree<'a>(&'a self, hello: &ClientHello<'_>) -> impl Future<Output = Option<u16>> + use<'a> {
        let port = hello.alpn().and_then(|mut offered| offered.find_map(named_port));
        async move {
            let port = port.filter(|port| !self.reserved.contains(port))?;
            if self.declared.contains(&port) {
                return Some(port);
            }
            let PublishedPorts { table, pod, service } = self.published.as_deref()?;
            let lists_it = |table: &Table| {
                matches!(table.row(*pod), Some(Ok(Row::Pod(own)))
                    if own.extra_ports.iter().any(|extra| extra.port == port && extra.service == *service))
            };
            let mut table = table.clone();
            matches!(tokio::time::timeout(TABLE_LAG, table.wait_for(lists_it)).await, Ok(Ok(_))).then_some(port)
        }
    }
}
