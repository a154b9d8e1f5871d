//! A caller, a terminating gateway and echo servers, over loopback.

use std::io;

use lictor_identity::{MeshCa, SigningRequest, Tls};
use lictor_proxy_config::UpstreamPlan;
use lictor_runtime::{Clock, SystemClock, SystemRng, Tasks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::ProxyDeps;
use crate::inbound::Drain;
use crate::telemetry::Metrics;
use crate::testing::loopback::{Application, Caller, from_api, with_tasks};
use crate::testing::{LIMIT, certificate, instance, intentions_of, mesh_ca, spiffe_id, trust_domain};

struct Gateway {
    ca: MeshCa,
    listener: Arc<Terminating>,
    address: SocketAddr,
    tasks: Tasks,
}

impl Gateway {
    async fn start(tasks: &Tasks) -> Self {
        let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SystemRng), Resolver::from_system());
        let tls = Tls::new(Arc::new(SystemClock));
        let acceptor = Acceptor::new(tls, &deps, &Metrics::new(16, 16), Drain::new(), tasks.clone());
        let (listener, socket) = (Terminating::new(acceptor, deps.resolver), TcpListener::bind("127.0.0.1:0").await);
        let socket = socket.unwrap();
        let address = socket.local_addr().unwrap();
        tasks.spawn(Arc::clone(&listener).serve(socket));
        Self { ca: mesh_ca(), listener, address, tasks: tasks.clone() }
    }

    /// Links `service`. Only `api` may call `web`.
    fn link(&self, service: &str, plans: &[(&str, ExternalPlan)]) -> LinkedService {
        let (publisher, credentials) = Credentials::closed();
        publisher.publish(certificate(&self.ca, service));
        let mut linked = self.listener.link(service.parse().unwrap(), credentials, intentions_of(service, from_api()));
        linked.apply(plans.iter().map(|(prefix, plan)| ((*prefix).to_owned(), plan.clone())).collect());
        linked
    }

    /// The sidecar of `source`, which calls `web` with `prefix` before its SNI.
    fn caller(&self, source: &str, prefix: &str) -> Caller {
        let caller = Caller::start(&self.tasks, certificate(&self.ca, source), &[]);
        let mut plan = UpstreamPlan::direct("web", "dc1", &[instance("web", &self.address.to_string())]);
        for target in plan.backends.values_mut().flat_map(|backend| &mut backend.targets) {
            target.sni = format!("{prefix}web.default.dc1.internal.{}", trust_domain());
        }
        caller.upstream.apply(plan);
        caller
    }
}

fn to(addresses: &[SocketAddr]) -> ExternalPlan {
    ExternalPlan {
        addresses: addresses.iter().map(|it| (it.ip().to_string(), it.port())).collect(),
        ..Default::default()
    }
}

#[tokio::test]
async fn sni_selects_the_address_and_intentions_decide() {
    with_tasks(async |tasks| {
        let (first, second) = (Application::start(&tasks).await, Application::start(&tasks).await);
        let (gateway, prefix) = (Gateway::start(&tasks).await, destination_prefix("db.example"));
        let _linked = gateway.link("web", &[("", to(&[first.address])), (&prefix, to(&[second.address]))]);
        assert_eq!(gateway.caller("api", &prefix).call(b"ping").await.unwrap(), b"ping");
        assert_eq!((first.taken(), second.taken()), (0, 1));
        for (source, prefix) in [("other", ""), ("api", "destination.unlisted-example.")] {
            assert!(gateway.caller(source, prefix).call(b"ping").await.is_err(), "{source} {prefix}");
        }
        assert_eq!((first.taken(), second.taken()), (0, 1));
    })
    .await;
}

#[tokio::test]
async fn closed_address_is_skipped_and_unlinking_closes_connections() {
    with_tasks(async |tasks| {
        let (application, gateway) = (Application::start(&tasks).await, Gateway::start(&tasks).await);
        let closed = crate::io::socket::BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let linked = gateway.link("web", &[("", to(&[closed.address(), application.address]))]);
        let caller = gateway.caller("api", "");
        let mut connection = TcpStream::connect(caller.local).await.unwrap();
        connection.write_u8(7).await.unwrap();
        assert_eq!(connection.read_u8().await.unwrap(), 7);
        drop(linked);
        assert!(timeout(LIMIT, connection.read_u8()).await.unwrap().is_err());
        assert!(caller.call(b"ping").await.is_err());
    })
    .await;
}

#[tokio::test]
async fn long_namespaced_name_is_found_by_its_two_labels() {
    with_tasks(async |tasks| {
        let (gateway, name) = (Gateway::start(&tasks).await, format!("shop_{}", "x".repeat(60)));
        let _linked = gateway.link(&name, &[("", to(&[])), ("destination.a.", to(&[]))]);
        let sni = lictor_identity::mesh_server_name(&spiffe_id(&name)).unwrap().to_str().into_owned();
        let is_served = |prefix: &str| gateway.listener.select(&format!("{prefix}{sni}")).is_some();
        assert_eq!(["", "destination.a.", "destination.b."].map(is_served), [true, true, false]);
    })
    .await;
}

#[test]
fn every_address_makes_a_valid_sni() {
    assert_eq!(destination_prefix("DB.example.com."), "destination.db-example-com.");
    assert_eq!(destination_prefix("2001:db8::1"), "destination.2001-db8--1.");
    for address in ["2001:db8::", "::1", &"long.".repeat(20)] {
        let name = format!("{}web.default", destination_prefix(address));
        assert!(rustls::pki_types::ServerName::try_from(name.as_str()).is_ok(), "{name}");
    }
}

/// Dials a TLS server whose certificate names `db.example` only.
async fn originate(host: &str, sni: Option<&str>, is_trusted: bool) -> io::Result<()> {
    let (ca, id) = (mesh_ca(), spiffe_id("db"));
    let (request, hosts, hour) = (SigningRequest::create(&id).unwrap(), ["db.example".to_owned()], LIMIT * 180);
    let leaf = ca.sign_leaf_for_hosts(&request.csr_pem, &id, &hosts, hour, SystemClock.now(), &SystemRng).unwrap();
    let chain = lictor_identity::KeyedChain::from_pem(&leaf.chain_pem, &request.key_pem).unwrap();
    let config = Tls::new(Arc::new(SystemClock)).https_server(&chain, None, &Default::default()).unwrap();
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let roots = if is_trusted { ca } else { mesh_ca() };
    let (external, port) = (External::new(Resolver::from_system()), server.local_addr().unwrap().port());
    let tls = Some(Origination::new(roots.root_pem(), None, sni).unwrap());
    external.apply(ExternalPlan { addresses: vec![(host.to_owned(), port)], tls, host: None });
    let accept = async { tokio_rustls::TlsAcceptor::from(config).accept(server.accept().await?.0).await };
    tokio::join!(external.dial(None, LIMIT), accept).0.map(drop)
}

#[tokio::test]
async fn server_must_have_a_trusted_chain_and_the_name_that_is_known() {
    for (host, sni, is_trusted, is_accepted) in [
        ("127.0.0.1", Some("db.example"), true, true),
        ("127.0.0.1", Some("other.example"), true, false),
        ("127.0.0.1", Some("127.0.0.1"), true, false),
        ("127.0.0.1", None, true, true),
        ("127.0.0.1", None, false, false),
        ("localhost", None, true, false),
    ] {
        let result = originate(host, sni, is_trusted).await;
        assert_eq!(result.is_ok(), is_accepted, "{host} {sni:?} {is_trusted}: {result:?}");
    }
}
