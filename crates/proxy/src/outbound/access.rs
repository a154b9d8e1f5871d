//! How the endpoints of a route table are reached: by mTLS or in plain text, and with or without TLS to the application.
//!
//! Invariant
//! - An endpoint that is listed as outside the mesh is looked up in the catalog before it is dialled in plain text. Its
//!   row may be older than its sidecar: design/decisions/0036.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_route_table::egress::may_be_named;
use tokio::net::TcpStream;

use super::application_tls::ApplicationTls;
use super::balance::TargetId;
use super::catalog::Catalog;
use super::dialer::Dialer;
use super::fallback_log::FallbackLog;
use super::port_choice::DirectPort;
use super::transport::{AddressFacts, Transport};
use crate::io::socket;
use crate::io::stream::Stream;
use crate::telemetry::EdgeMetrics;

const MESH_ONLY: &str = "the endpoint is outside the mesh, and the mesh config entry sets meshDestinationsOnly";
const STALE_ROW: &str =
    "the endpoint has a sidecar that the route table does not list yet; check that the operator runs";
const LOCAL_ADDRESS: &str = "the ExternalName resolves to a loopback, link-local or unspecified address";

/// What all endpoints of one group have in common.
pub(super) struct Access {
    pub(super) way: Way,
    pub(super) tls: Option<Arc<ApplicationTls>>,
    egress: Arc<Egress>,
    edge: OnceLock<Arc<EdgeMetrics>>,
}

/// What is at an endpoint's address.
#[derive(PartialEq, Eq)]
pub(super) enum Way {
    Mesh(MeshAccess),
    /// An application, unless the catalog lists a sidecar in front of it.
    Plain {
        /// Whether other endpoints of its backend are in the mesh.
        is_mixed: bool,
    },
    /// The host of an ExternalName.
    External,
}

/// The sidecar in front of an endpoint.
#[derive(PartialEq, Eq)]
pub(super) struct MeshAccess {
    pub(super) id: TargetId,
    /// The application's port, unless it is the main one.
    pub(super) named: Option<u16>,
    pub(super) direct: Option<DirectPort>,
}

/// What decides whether a connection may leave the mesh.
pub(super) struct Egress {
    pub(super) catalog: Catalog,
    pub(super) fallbacks: FallbackLog,
    pub(super) datacenter: String,
    pub(super) allows_plain: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Access {
    pub(super) fn new(way: Way, tls: Option<Arc<ApplicationTls>>, egress: Arc<Egress>) -> Self {
        Self { way, tls, egress, edge: OnceLock::new() }
    }

    /// The identity of the endpoints, if they are listed as in the mesh.
    pub(super) fn mesh_id(&self) -> Option<&TargetId> {
        if let Way::Mesh(mesh) = &self.way { Some(&mesh.id) } else { None }
    }

    /// The metrics of that identity.
    pub(super) fn mesh_edge(&self, dialer: &Dialer) -> Option<&Arc<EdgeMetrics>> {
        let service = &self.mesh_id()?.service;
        Some(self.edge.get_or_init(|| dialer.edge(service, service, true)))
    }

    /// Those metrics, once it has had a call.
    pub(super) fn used_edge(&self) -> Option<&Arc<EdgeMetrics>> {
        self.edge.get()
    }

    /// Connects to the application at `address`, which is to speak `alpn`.
    pub(super) async fn dial(
        &self,
        dialer: &Dialer,
        address: &str,
        alpn: Option<&'static [u8]>,
        limit: Duration,
    ) -> io::Result<Stream> {
        let socket = match &self.way {
            Way::Mesh(mesh) => return self.dial_mesh(dialer, address, mesh, alpn, limit).await,
            Way::Plain { is_mixed } => {
                let address: SocketAddr = address.parse().map_err(io::Error::other)?;
                let registered = Some(self.egress.catalog.at(address.ip(), false).await);
                let facts = AddressFacts { registered, ..AddressFacts::default() };
                let evidence = match facts.transport(address.port()) {
                    Transport::Mesh(pod, service) => {
                        let inbound = SocketAddr::new(pod, service.inbound_port).to_string();
                        let named = Some(address.port()).filter(|port| *port != service.port);
                        let id = self.egress.identity_of(service.name.as_str());
                        // Only a current row says whether the pod redirects the port.
                        let mesh = MeshAccess { id, named, direct: None };
                        return self.dial_mesh(dialer, &inbound, &mesh, alpn, limit).await;
                    }
                    Transport::Plain(evidence) => evidence,
                    // A current row lists no port of a mesh pod as plain.
                    _ => return Err(io::Error::other(STALE_ROW)),
                };
                let socket = self.dial_plain(address, limit).await?;
                if let Some(evidence) = evidence {
                    self.egress.catalog.confirm_outside(address.ip(), evidence);
                }
                if *is_mixed {
                    self.egress.fallbacks.warn(address, address, FallbackLog::MIXED_SERVICE);
                }
                socket
            }
            Way::External => self.dial_external(dialer, address, limit).await?,
        };
        match &self.tls {
            Some(tls) => tls.over_socket(socket, alpn).await,
            None => Ok(socket.into()),
        }
    }

    async fn dial_mesh(
        &self,
        dialer: &Dialer,
        inbound: &str,
        MeshAccess { id, named, direct }: &MeshAccess,
        alpn: Option<&'static [u8]>,
        limit: Duration,
    ) -> io::Result<Stream> {
        // The sidecar sees no HTTP inside the application's TLS.
        let hello = dialer.hello_to(id, *named, alpn.filter(|_| self.tls.is_none())).map_err(io::Error::other)?;
        let stream = dialer.dial(inbound, hello.or_at(*direct), limit).await?;
        match &self.tls {
            Some(tls) => tls.inside(stream, alpn).await,
            None => Ok(stream),
        }
    }

    /// Tries the addresses of `host` in turn: the first may be of a family that has no route.
    async fn dial_external(&self, dialer: &Dialer, host: &str, limit: Duration) -> io::Result<TcpStream> {
        let mut error = io::Error::new(io::ErrorKind::PermissionDenied, LOCAL_ADDRESS);
        for address in dialer.resolver.resolve(host).await?.into_iter().filter(|it| is_external(it.ip())) {
            match self.dial_plain(address, limit).await {
                Ok(socket) => return Ok(socket),
                Err(latest) => error = latest,
            }
        }
        Err(error)
    }

    async fn dial_plain(&self, address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
        if !(self.egress.allows_plain)() {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, MESH_ONLY));
        }
        socket::dial(address, limit).await
    }
}

impl Egress {
    /// The identity of a mesh service in the proxy's own datacenter.
    pub(super) fn identity_of(&self, service: &str) -> TargetId {
        TargetId { service: service.into(), datacenter: self.datacenter.clone(), ..TargetId::default() }
    }
}

/// Whether a name that a tenant controls may lead to `address`. The proxy's own ports and its node's are excluded.
fn is_external(address: IpAddr) -> bool {
    // Tests have no other host than this one.
    let is_test_host = cfg!(test) && address.to_canonical() == IpAddr::from([127, 0, 2, 2]);
    is_test_host || may_be_named(address)
}
