//! End-to-end sidecar tests, from login to graceful leave, against a fake RPC server.

use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_agent::client::ClientDeps;
use lictor_identity::{
    KeyedChain, Roots, RpcMaterial, RpcTrust, ServerCa, ServerCertificateRequest, SpiffeId, Tls, TlsTransport,
};
use lictor_rpc::connection::{self, Handler};
use lictor_rpc::enrollment::Proof;
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedQuery, ExtendedRead, Inquiry, InquiryResponse};
use lictor_rpc::{Datacenter, login};
use lictor_runtime::transport::{ALPN_LOGIN, Accepted, Boxed};
use lictor_runtime::{Clock, PeerIdentity, Resolver, Stream, SystemClock, SystemRng, Tasks, Transport};
use lictor_types::rpc::{Login, LoginGrant, LoginHello, LoginReply, RelayedWrite, Request, RequestBody, Response};
use lictor_types::{Action, ApiError, Index, Operation, encoding};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::testing::{LIMIT, Servers, intention, trust_domain};
use crate::{ServiceSpec, Sidecar, SidecarSettings, StartError, UpstreamSpec};

/// The only login credential that the fake accepts.
const LOGIN_TOKEN: &str = "a join token";
/// The ID of the cluster that replaces the first one.
pub(super) const CLUSTER_ID: &str = "99999999-2222-3333-4444-555555555555";

impl Handler for Servers {
    fn handle(&self, _: PeerIdentity, request: Request) -> Boxed<'_, Response> {
        Box::pin(async move {
            let token = request.credential;
            let response = match request.body {
                RequestBody::Write(write) => self.write(&token, write.command).await.map(Response::Written),
                RequestBody::Read(read) => self.read(&token, read.query, read.freshness).await.map(Response::Read),
                RequestBody::Operate(operation) => self.operate(&token, operation).await.map(Response::Report),
                RequestBody::Relay(writes) => {
                    let each = writes.iter().map(async |bytes| {
                        let relayed: RelayedWrite = encoding::decode(bytes).unwrap();
                        self.write(&relayed.credential, relayed.write.command).await
                    });
                    Ok(Response::Relayed(join_all(each).await))
                }
            };
            response.unwrap_or_else(Response::Refused)
        })
    }

    fn inquire(&self, _: PeerIdentity, (_, query, ..): Inquiry) -> Boxed<'_, InquiryResponse> {
        let answer = match query {
            ExtendedQuery::HasFailover(_) => self.has_failover().map(ExtendedAnswer::HasFailover),
            _ => None,
        };

        Box::pin(ready(answer.map(|answer| ExtendedRead::new(Index(1), answer)).ok_or_else(extension::unsupported)))
    }

    fn default_intention_allow(&self) -> Option<bool> {
        Some(self.allows_by_default())
    }
}

/// The fake RPC listener.
pub(super) struct FakeServer {
    address: String,
    ca_pem: String,
    trust: Arc<RpcTrust>,
    /// The owner of the open connections.
    connections: Arc<Mutex<Tasks>>,
    /// The number of login connections so far.
    pub(super) hellos: watch::Receiver<usize>,
}

impl FakeServer {
    pub(super) async fn open(servers: &Arc<Servers>, tasks: &Tasks) -> Self {
        let now = SystemClock.now();
        let ca = ServerCa::create("dc1", "consul", now).unwrap();
        let own = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now).unwrap();
        let ca_pem = ca.certificate_pem().to_owned();
        let trust = Arc::new(RpcTrust::new(Roots::from_pem(&ca_pem).unwrap(), "dc1", "consul").unwrap());
        trust.set_mesh_roots(trust_domain(), &servers.root_pem()).unwrap();
        let chain = KeyedChain::from_pem(&own.chain_pem, &own.key_pem).unwrap();
        let material = RpcMaterial::new(Tls::new(Arc::new(SystemClock)), Arc::clone(&trust), Some(chain));
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let transport = TlsTransport::listening(any, material, Resolver::from_system(), tasks).await.unwrap();
        let address = transport.local_address().unwrap().to_string();
        let (connections, (greeted, hellos)) = (Arc::new(Mutex::new(tasks.child())), watch::channel(0));
        let (servers, owners) = (Arc::clone(servers), Arc::clone(&connections));
        tasks.spawn(async move {
            while let Ok(accepted) = transport.accept().await {
                let (owner, greeted) = (owners.lock().clone(), greeted.clone());
                let (servers, connection_owner) = (Arc::clone(&servers), owner.clone());
                owner.spawn(async move {
                    let Accepted { protocol, stream, peer, valid_for, .. } = accepted;
                    if protocol == ALPN_LOGIN {
                        grant(&servers, stream).await;
                        greeted.send_modify(|count| *count += 1);
                    } else {
                        connection::serve_connection(stream, peer, valid_for, servers, &connection_owner).await;
                    }
                });
            }
        });
        Self { address, ca_pem, trust, connections, hellos }
    }

    /// Closes all connections, and accepts only certificates of the current mesh CA from now on.
    pub(super) async fn restart(&self, servers: &Servers, tasks: &Tasks) {
        self.trust.set_mesh_roots(servers.trust_domain(), &servers.root_pem()).unwrap();
        let open = std::mem::replace(&mut *self.connections.lock(), tasks.child());
        assert!(open.stop(LIMIT).await);
    }
}

async fn grant(servers: &Servers, mut stream: Stream) {
    let (domain, cluster_id) = (servers.trust_domain(), Some(CLUSTER_ID.to_owned()));
    // The first trust domain is that of a cluster whose ID is unknown.
    let cluster_id = cluster_id.filter(|_| domain != trust_domain());
    let hello = LoginHello { trust_domain: domain.to_string(), datacenter: "dc1".into(), cluster_id };
    login::write_frame(&mut stream, &hello).await.unwrap();
    let Ok(request) = login::read_frame::<Login, _>(&mut stream).await else { return };
    let reply = if request.proof == LOGIN_TOKEN {
        let id = SpiffeId::client(&domain, "dc1", request.node.as_str()).unwrap();
        LoginReply::Granted(LoginGrant {
            token: servers.log_in(),
            chain_pem: servers.sign(&id, &request.csr).unwrap().chain_pem,
            roots_pem: servers.root_pem(),
            trust_domain: domain.to_string(),
            datacenter: "dc1".into(),
            servers: Vec::new(),
            default_intention_allow: servers.allows_by_default(),
        })
    } else {
        LoginReply::Refused(ApiError::permission_denied("invalid login credential"))
    };
    login::write_frame(&mut stream, &reply).await.unwrap();
}

pub(super) fn any_port() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

/// A sidecar of `service`, whose application listens on `port`.
pub(super) fn settings(server: &FakeServer, service: &str, port: u16) -> SidecarSettings {
    SidecarSettings {
        node: format!("{service}-1.apps").parse().unwrap(),
        node_id: None,
        node_meta: [("k8s-node".to_owned(), "worker".to_owned())].into(),
        address: Ipv4Addr::LOCALHOST.into(),
        datacenter: "dc1".into(),
        server_addresses: vec![server.address.clone()],
        ca_pem: server.ca_pem.clone(),
        login_token: Proof::Secret(LOGIN_TOKEN.into()),
        services: vec![ServiceSpec::parse(&format!("{service}:{port}"), 0, any_port()).unwrap()],
        upstreams: Vec::new(),
        local_address: Ipv4Addr::LOCALHOST.into(),
        health_address: Some(any_port()),
        http_address: Some(any_port()),
        dns_address: Some(any_port()),
        drain_limit: LIMIT,
    }
}

pub(super) fn parts() -> ClientDeps {
    ClientDeps { clock: Arc::new(SystemClock), rng: Arc::new(SystemRng), resolver: Resolver::from_system() }
}

pub(super) async fn start(settings: SidecarSettings) -> Sidecar {
    let sidecar = Sidecar::start(settings, parts()).await.unwrap();
    timeout(LIMIT, sidecar.started()).await.expect("it starts in time").unwrap();
    sidecar
}

/// Starts an application that writes `hello` to each connection and closes it.
pub(super) async fn application(tasks: &Tasks) -> u16 {
    let listener = TcpListener::bind(any_port()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tasks.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            // Health checks disconnect immediately.
            let _ = stream.write_all(b"hello").await;
        }
    });
    port
}

pub(super) async fn call(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    timeout(LIMIT, stream.read_to_string(&mut response)).await.expect("a call ends")?;
    Ok(response)
}

pub(super) async fn probe(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: pod\r\n\r\n").as_bytes()).await.unwrap();
    let mut reply = String::new();
    timeout(LIMIT, stream.read_to_string(&mut reply)).await.unwrap().unwrap();
    reply
}

#[tokio::test]
async fn sidecars_log_in_register_proxy_and_deregister() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    servers.set_intentions(vec![intention("api", "web", Action::Allow)]);
    let server = FakeServer::open(&servers, &tasks).await;
    let port = application(&tasks).await;
    let web = start(settings(&server, "web", port)).await;
    assert_eq!(servers.registered(), ["web", "web-sidecar-proxy"]);

    let mut api_settings = settings(&server, "api", application(&tasks).await);
    // Datacenter names are case-insensitive.
    api_settings.datacenter = "DC1".into();
    api_settings.upstreams =
        vec![UpstreamSpec { service: "web".parse().unwrap(), datacenter: None, local: any_port() }];
    let api = start(api_settings).await;
    let upstream = api.addresses().upstreams[0];
    // The first check of the application may still be under way.
    let succeeds = async { while call(upstream).await.ok().as_deref() != Some("hello") {} };
    timeout(LIMIT, succeeds).await.expect("a call is carried");

    let health = web.addresses().health.unwrap();
    assert!(probe(health, "/started").await.starts_with("HTTP/1.1 200 "));
    assert!(probe(health, "/ready").await.starts_with("HTTP/1.1 200 "));
    assert!(probe(health, "/drain").await.ends_with("drained\n"));
    assert_eq!(servers.registered(), ["api", "api-sidecar-proxy"]);
    let refused = async { while call(upstream).await.is_ok() {} };
    timeout(LIMIT, refused).await.expect("no instance is called any more");
    assert!(TcpStream::connect(web.addresses().inbound[0]).await.is_err());
    web.stop(LIMIT).await;
    api.stop(LIMIT).await;
    assert!(servers.registered().is_empty());
    assert_eq!(leave_count(&servers), 2);
    assert!(tasks.stop(LIMIT).await);
}

fn leave_count(servers: &Servers) -> usize {
    servers.operations().iter().filter(|operation| matches!(operation, Operation::Leave(_))).count()
}

#[tokio::test]
async fn slow_leave_gets_the_time_that_the_drain_has_left() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let server = FakeServer::open(&servers, &tasks).await;
    let web = start(settings(&server, "web", application(&tasks).await)).await;
    servers.delay_leaves(Duration::from_secs(4));

    web.stop(LIMIT).await;

    assert_eq!(leave_count(&servers), 1);
    assert!(tasks.stop(LIMIT).await);
}

/// The kubelet sends the signal long after the hook, and counts the grace period from the hook.
#[tokio::test]
async fn slow_leave_gets_no_time_that_has_passed_since_the_drain_began() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let server = FakeServer::open(&servers, &tasks).await;
    let drain_limit = Duration::from_secs(10);
    let web = start(SidecarSettings { drain_limit, ..settings(&server, "web", application(&tasks).await) }).await;
    servers.delay_leaves(drain_limit - Duration::from_secs(1));

    web.drain().await;
    tokio::time::sleep(drain_limit).await;
    web.stop(LIMIT).await;

    assert_eq!(leave_count(&servers), 0);
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn rejected_login_is_reported_refuses_connections_and_stops() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let server = FakeServer::open(&servers, &tasks).await;
    let mut settings = settings(&server, "web", application(&tasks).await);
    settings.login_token = Proof::Secret("something else".into());
    let web = Sidecar::start(settings, parts()).await.unwrap();
    assert!(probe(web.addresses().health.unwrap(), "/started").await.contains("logging in"));
    let refused = TcpStream::connect(web.addresses().inbound[0]).await.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    timeout(LIMIT, web.stop(Duration::from_secs(2))).await.expect("it stops");
    assert!(servers.registered().is_empty() && servers.operations().is_empty());
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn untrusted_server_receives_no_login_credential() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let (server, other) = (FakeServer::open(&servers, &tasks).await, FakeServer::open(&servers, &tasks).await);
    let wrong = FakeServer { ca_pem: other.ca_pem, ..server };
    let web = Sidecar::start(settings(&wrong, "web", 1), parts()).await.unwrap();
    let started = timeout(Duration::from_millis(500), web.started()).await;
    assert!(started.is_err(), "it does not start");
    assert!(servers.operations().is_empty());
    web.stop(Duration::from_secs(1)).await;
    assert!(tasks.stop(LIMIT).await);
}

#[tokio::test]
async fn port_in_use_fails_start_immediately() {
    let (servers, tasks) = (Servers::new(), Tasks::new());
    let server = FakeServer::open(&servers, &tasks).await;
    let taken = TcpListener::bind(any_port()).await.unwrap();
    let mut settings = settings(&server, "web", 1);
    settings.services[0].inbound_address = taken.local_addr().unwrap();
    let error = Sidecar::start(settings, parts()).await.err().unwrap();
    assert!(matches!(&error, StartError::Bind { .. }) && error.to_string().contains("the service web"), "{error}");
    assert!(tasks.stop(LIMIT).await);
}
