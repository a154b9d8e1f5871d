//! Tests of transparent mode behind the redirection, over loopback: the test names the dialled address itself.

mod direct;
mod egress;
mod on_demand;
mod routing;
mod services;
mod vacant;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_identity::{Credentials, MeshCa, Tls};
use lictor_proxy::ProxyDeps;
use lictor_proxy::inbound::{Acceptor, Drain, Inbound};
use lictor_proxy::io::Connections;
use lictor_proxy::telemetry::{FailureCause, Metrics};
use lictor_proxy::testing::intentions_of;
use lictor_runtime::{Resolver, SeededRng, SystemClock, Tasks};
use lictor_types::address_table::{
    Cursor, EndpointGroup, ExtraPort, Header, MeshPod, Page, PodService, Row, RowOptions, ServicePort,
};
use lictor_types::config_entry::ConfigEntryKey;
use lictor_types::gateway::VirtualAddress;
use lictor_types::{Action, Answer, ConfigEntry, ConfigKind, Index, Query, encoding};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::*;
use crate::testing::{LIMIT, Servers, certificate, intention, mesh_ca, spiffe_id};

/// Where the sidecar of `web` delivers. A response from here has come by mTLS.
const BY_MTLS: &str = "127.0.0.1";
/// The pod of `web`, inside the pod range. A response from here has come in plain text.
const POD: &str = "127.0.1.2";
/// A host outside the cluster.
const EXTERNAL: &str = "127.0.2.2";
const CLUSTER_IP: &str = "127.0.96.10";

fn ip(address: &str) -> IpAddr {
    address.parse().unwrap()
}

fn page(rows: Vec<(&str, Option<Row>)>) -> Page {
    let header = Header { service_ranges: vec!["127.0.96.0/24".into()], pod_ranges: vec!["127.0.1.0/24".into()] };
    Page {
        is_reset: false,
        header: Some(encoding::encode(&header).into()),
        rows: rows.into_iter().map(|(at, row)| (ip(at), row.map(|row| encoding::encode(&row).into()))).collect(),
        next: Cursor { epoch: Index(1), after: Index(1), as_of: Index(1) },
        has_more: false,
    }
}

fn set_entry(policy: &watch::Sender<Policy>, kind: ConfigKind, name: &str, mut body: Value) {
    if kind != ConfigKind::Mesh {
        body["Name"] = name.into();
    }
    let entry = Box::new(ConfigEntry::parse(kind, &body).unwrap());
    policy.send_modify(|policy| policy.set(&ConfigEntryKey { kind, name: name.into() }, Some(entry)));
}

/// Starts an application on one port of every test address. It responds with the address at which it was reached, and
/// keeps the connection open until its client closes it.
async fn application(tasks: &Tasks) -> u16 {
    let mut port = 0;
    for address in [BY_MTLS, POD, EXTERNAL, CLUSTER_IP] {
        let listener = TcpListener::bind((ip(address), port)).await.unwrap();
        let (local, owner) = (listener.local_addr().unwrap(), tasks.clone());
        port = local.port();
        tasks.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                owner.spawn(async move {
                    let _ = stream.write_all(local.to_string().as_bytes()).await;
                    let _ = stream.read(&mut [0]).await;
                });
            }
        });
    }
    port
}

/// A connected pair: the application's end and the sidecar's.
async fn connection() -> (TcpStream, TcpStream, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (accepted, caller) = listener.accept().await.unwrap();
    (client, accepted, caller)
}

async fn response(stream: &mut TcpStream) -> Option<String> {
    let mut buffer = [0; 64];
    let length = timeout(LIMIT, stream.read(&mut buffer)).await.expect("a call ends").ok()?;
    Some(String::from_utf8_lossy(&buffer[..length]).into())
}

fn credentials(ca: &MeshCa, service: &str) -> Credentials {
    let (publisher, credentials) = Credentials::closed();
    publisher.publish(certificate(ca, service));
    credentials
}

/// The transparent sidecar of `api`, and one pod of `web` with two ports.
struct Mesh {
    servers: Arc<Servers>,
    table: watch::Sender<Table>,
    usage: Arc<Usage>,
    policy: watch::Sender<Policy>,
    redirected: Arc<Redirected>,
    egress: Arc<Egress>,
    web: PodService,
    extra_port: u16,
    counters: Arc<Counters>,
    inbound: Inbound,
    tasks: Tasks,
}

impl Mesh {
    async fn start() -> Self {
        let (servers, tasks, ca) = (Servers::new(), Tasks::new(), mesh_ca());
        let (table, policy) = (watch::Sender::<Table>::default(), watch::Sender::<Policy>::default());
        table.send_modify(|table| table.apply(page(Vec::new())));
        let (port, extra_port) = (application(&tasks).await, application(&tasks).await);
        let listener = TcpListener::bind((ip(POD), 0)).await.unwrap();
        let web =
            PodService { name: "web".parse().unwrap(), port, inbound_port: listener.local_addr().unwrap().port() };
        servers.set_instances("web", &[listener.local_addr().unwrap().to_string()]);
        for address in [POD, EXTERNAL] {
            servers.set_response(Query::PodAt(ip(address)), Answer::Pod(None));
        }
        let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SeededRng::new(5)), Resolver::from_system());
        let (tls, metrics) = (|| Tls::new(Arc::new(SystemClock)), Metrics::new(10, 100));
        let intentions = intentions_of("web", vec![intention("api", "web", Action::Allow)]);
        let acceptor = Acceptor::new(tls(), &deps, &metrics, Drain::new(), tasks.clone());
        let main = SocketAddr::new(ip(BY_MTLS), port);
        let mut inbound = acceptor.inbound(web.name.clone(), main, credentials(&ca, "web"), intentions);
        let published = TablePorts { table: table.subscribe(), pod: ip(POD), service: web.name.clone() };
        inbound.ports.published = Some(Arc::new(published));
        tasks.spawn(inbound.clone().serve(listener));
        let dialer = Dialer::new(tls(), credentials(&ca, "api"), &deps, &metrics, tasks.clone());
        let (own, counters) = (spiffe_id("api"), Arc::clone(&dialer.counters));
        let origin =
            Origin { address: ip(POD), node: Some("here".into()), namespace: "apps".into(), redirects_dns: true };
        let usage = Arc::<Usage>::default();
        let addresses = (table.subscribe(), Arc::clone(&usage));
        let egress = Arc::new(Egress::new(table.subscribe(), origin.clone(), vec!["api".into()]));
        let outside = (Arc::default(), Arc::clone(&egress));
        let redirected =
            Redirected::start(dialer, servers.watcher(), own, origin, addresses, policy.subscribe(), outside);
        Self { egress, servers, table, usage, policy, redirected, web, extra_port, counters, inbound, tasks }
    }

    fn publish(&self, address: &str, row: Row) {
        self.table.send_modify(|table| table.apply(page(vec![(address, Some(row))])));
    }

    fn publish_with(&self, address: &str, row: &Row, change: impl FnOnce(&mut RowOptions)) {
        let mut options = RowOptions::default();
        change(&mut options);
        let rows = vec![(ip(address), Some(row.encode_with(&options).into()))];
        self.table.send_modify(|table| table.apply(Page { rows, ..page(Vec::new()) }));
    }

    fn service(&self, groups: Vec<EndpointGroup>) -> Row {
        Row::Service(vec![ServicePort { port: self.web.port, groups, ignores_health: false }])
    }

    fn publish_service(&self, groups: Vec<EndpointGroup>) {
        self.publish(CLUSTER_IP, self.service(groups));
    }

    /// The pod of `web`, ready, as a Service's endpoint.
    fn group(&self, target_port: u16) -> EndpointGroup {
        EndpointGroup { target_port, service: Some(self.web.clone()), ready: vec![ip(POD)], unready: Vec::new() }
    }

    fn pod(&self, extra_ports: &[u16]) -> MeshPod {
        let extra_ports = extra_ports.iter().map(|port| ExtraPort { port: *port, service: self.web.name.clone() });
        MeshPod { address: ip(POD), services: vec![self.web.clone()], extra_ports: extra_ports.collect() }
    }

    /// Where a call to `address` and `port` arrives; `None` if it is reset.
    async fn call_port(&self, address: &str, port: u16) -> Option<String> {
        let (mut client, accepted, caller) = connection().await;
        self.tasks.spawn_to_end(Arc::clone(&self.redirected).proxy(
            accepted,
            caller,
            SocketAddr::new(ip(address), port),
        ));
        response(&mut client).await
    }

    /// The host at which a call to the main port arrives.
    async fn call(&self, address: &str) -> Option<String> {
        let reached = self.call_port(address, self.web.port).await?;
        Some(reached.strip_suffix(&format!(":{}", self.web.port)).expect("the main port").to_owned())
    }
}

#[tokio::test]
async fn unknown_cluster_ip_is_held_for_the_table_and_never_dialled() {
    let mesh = Mesh::start().await;
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    let publish_late = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        mesh.publish_service(vec![mesh.group(mesh.web.port)]);
    };
    assert_eq!(tokio::join!(mesh.call(CLUSTER_IP), publish_late).0.as_deref(), Some(BY_MTLS));
    mesh.publish(CLUSTER_IP, Row::PlainService);
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(CLUSTER_IP));
}

#[tokio::test]
async fn service_reaches_only_pods_that_it_selects() {
    let mesh = Mesh::start().await;
    let (group, other) = (mesh.group(mesh.web.port), vec![ip("127.0.1.99")]);
    mesh.publish_service(vec![EndpointGroup { ready: other.clone(), ..group.clone() }]);
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    // In a rolling update the catalog is ahead of the table.
    mesh.publish_service(vec![EndpointGroup { ready: other, unready: vec![ip(POD)], ..group }]);
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn service_that_selects_all_instances_follows_the_catalog_while_its_row_is_out_of_date() {
    let mesh = Mesh::start().await;
    let replaced = mesh.service(vec![EndpointGroup { ready: vec![ip("127.0.1.99")], ..mesh.group(mesh.web.port) }]);
    for (selects_all, expected) in [(false, None), (true, Some(BY_MTLS))] {
        mesh.publish_with(CLUSTER_IP, &replaced, |options| options.selects_all = selects_all);
        assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), expected);
    }
}

#[tokio::test]
async fn wrong_identity_at_a_pods_address_causes_one_lookup_and_never_plain_text() {
    let mesh = Mesh::start().await;
    let previous = PodService { name: "db".parse().unwrap(), ..mesh.web.clone() };
    mesh.publish(POD, Row::Pod(MeshPod { services: vec![previous.clone()], ..mesh.pod(&[]) }));
    assert_eq!(mesh.call(POD).await, None, "the catalog has no pod there");
    mesh.servers.set_response(Query::PodAt(ip(POD)), Answer::Pod(Some(mesh.pod(&[]))));
    assert_eq!(mesh.call(POD).await.as_deref(), Some(BY_MTLS));
    // Another Service's call must not follow the address to its new owner.
    let group = EndpointGroup { service: Some(previous), ..mesh.group(mesh.web.port) };
    mesh.publish(
        CLUSTER_IP,
        Row::Service(vec![ServicePort { port: mesh.web.port, groups: vec![group], ignores_health: true }]),
    );
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    mesh.servers.set_away(true);
    assert_eq!(mesh.call(POD).await.as_deref(), Some(BY_MTLS), "without a further lookup");
}

#[tokio::test]
async fn requests_of_one_connection_follow_what_the_service_selects() {
    let mesh = Mesh::start().await;
    mesh.servers.set_protocol("http");
    let group = mesh.group(mesh.web.port);
    mesh.publish_service(vec![EndpointGroup { ready: vec![ip("127.0.1.99")], ..group.clone() }]);
    // The first call loads the upstream's plan.
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    let (mut client, accepted, caller) = connection().await;
    let dialled = SocketAddr::new(ip(CLUSTER_IP), mesh.web.port);
    mesh.tasks.spawn_to_end(Arc::clone(&mesh.redirected).proxy(accepted, caller, dialled));
    // The pod's application does not speak HTTP, so a request that reaches it gets a malformed response.
    for body in ["no healthy upstream", "invalid response from upstream"] {
        client.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        let mut text = String::new();
        while !text.contains(body) {
            text += &response(&mut client).await.filter(|it| !it.is_empty()).expect("the connection stays open");
        }
        mesh.publish_service(vec![group.clone()]);
    }
    assert!(
        mesh.counters.failures.list().iter().any(|it| it.message == "no healthy upstream" && it.port == dialled.port())
    );
}

#[tokio::test]
async fn registered_pod_gets_mtls_before_the_table_has_it() {
    let mesh = Mesh::start().await;
    mesh.servers.set_response(Query::PodAt(ip(POD)), Answer::Pod(Some(mesh.pod(&[]))));
    assert_eq!(mesh.call(POD).await.as_deref(), Some(BY_MTLS));
    assert_eq!(mesh.call_port(POD, mesh.extra_port).await, None, "it may be a mesh port");
    // The table still lists the address's previous owner.
    mesh.publish(POD, Row::PlainPod);
    mesh.publish_service(vec![EndpointGroup { service: None, ..mesh.group(mesh.web.port) }]);
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
    mesh.publish(POD, Row::Pod(mesh.pod(&[])));
    assert_eq!(mesh.call_port(POD, mesh.extra_port).await, Some(format!("{POD}:{}", mesh.extra_port)));
}

#[tokio::test]
async fn second_address_of_a_pod_leads_to_its_primary_one() {
    let mesh = Mesh::start().await;
    mesh.publish(EXTERNAL, Row::Pod(mesh.pod(&[])));
    assert_eq!(mesh.call(EXTERNAL).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn outage_keeps_known_destinations_and_refuses_unknown_pods() {
    let mesh = Mesh::start().await;
    mesh.servers.set_away(true);
    mesh.publish_service(vec![mesh.group(mesh.web.port)]);
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS), "though never called before");
    assert_eq!(mesh.call(EXTERNAL).await.as_deref(), Some(EXTERNAL));
    assert_eq!(mesh.call(POD).await, None);
    mesh.publish(POD, Row::PlainPod);
    assert_eq!(mesh.call(POD).await.as_deref(), Some(POD));
}

#[tokio::test]
async fn other_port_needs_the_agreement_of_the_instance() {
    let mesh = Mesh::start().await;
    mesh.publish_service(vec![mesh.group(mesh.extra_port)]);
    assert_eq!(mesh.call_port(CLUSTER_IP, mesh.web.port).await, None);
    mesh.publish(POD, Row::Pod(mesh.pod(&[mesh.extra_port])));
    let extra = Some(format!("{BY_MTLS}:{}", mesh.extra_port));
    assert_eq!(mesh.call_port(CLUSTER_IP, mesh.web.port).await, extra);
    assert_eq!(mesh.call_port(POD, mesh.extra_port).await, extra);
}

#[tokio::test]
async fn mixed_service_uses_both_kinds_but_never_plain_after_failed_mtls() {
    let mesh = Mesh::start().await;
    let plain = EndpointGroup { service: None, ready: vec![ip(EXTERNAL)], ..mesh.group(mesh.web.port) };
    let dead = EndpointGroup { ready: vec![ip("127.0.1.99")], ..mesh.group(mesh.web.port) };
    for (in_mesh, other_outcome) in [(mesh.group(mesh.web.port), Some(BY_MTLS.to_owned())), (dead, None)] {
        mesh.publish_service(vec![in_mesh, plain.clone()]);
        let mut outcomes = std::collections::BTreeSet::new();
        for _ in 0..12 {
            outcomes.insert(mesh.call(CLUSTER_IP).await);
        }
        assert_eq!(outcomes, [other_outcome, Some(EXTERNAL.to_owned())].into());
    }
}

#[tokio::test]
async fn virtual_ip_reaches_the_main_port_and_mesh_only_closes_the_rest() {
    let mesh = Mesh::start().await;
    let (create_index, modify_index) = (Index(1), Index(1));
    let address = VirtualAddress { service: "web".into(), place: 3, manual: Vec::new(), create_index, modify_index };
    mesh.servers.set_response(Query::VirtualAddresses, Answer::VirtualAddresses(vec![address]));
    mesh.publish(CLUSTER_IP, Row::PlainService);
    assert_eq!(mesh.call(EXTERNAL).await.as_deref(), Some(EXTERNAL));
    set_entry(&mesh.policy, ConfigKind::Mesh, "mesh", json!({"TransparentProxy": {"MeshDestinationsOnly": true}}));
    assert_eq!((mesh.call(EXTERNAL).await, mesh.call(CLUSTER_IP).await), (None, None));
    assert_eq!(mesh.call_port("240.0.0.3", 1).await, Some(format!("{BY_MTLS}:{}", mesh.web.port)));
}

#[tokio::test]
async fn permissive_follows_the_entries_and_going_strict_closes_connections() {
    let (tasks, policy) = (Tasks::new(), watch::Sender::<Policy>::default());
    let port = application(&tasks).await;
    let metrics = Metrics::new(1, 1);
    let inbound = Arc::new(PlainInbound {
        services: vec![("web".parse().unwrap(), port), ("admin".parse().unwrap(), 1)],
        policy: policy.subscribe(),
        connections: Connections::limited_to(10),
        counters: Arc::clone(&metrics.inbound.counters),
        tasks: tasks.clone(),
        application: ip(POD).into(),
        logged: Mutex::default(),
    });
    let allowed = || [port, 1, 2].map(|port| inbound.allows(&policy.borrow(), port));
    let set = |kind, name, mode: &str| set_entry(&policy, kind, name, json!({ "MutualTLSMode": mode }));
    assert_eq!(allowed(), [false; 3]);
    set(ConfigKind::ProxyDefaults, "global", "permissive");
    assert_eq!(allowed(), [true; 3]);
    set(ConfigKind::ServiceDefaults, "admin", "strict");
    assert_eq!(allowed(), [true, false, false]);

    let (mut client, accepted, caller) = connection().await;
    let (carrier, dialled) = (Arc::clone(&inbound), SocketAddr::new(ip(POD), port));
    let application = inbound.connect(caller, dialled).await.unwrap();
    tasks.spawn_to_end(async move { carrier.carry(accepted, application, caller, dialled).await });
    assert_eq!(response(&mut client).await, Some(format!("{POD}:{port}")));
    assert_eq!(inbound.counters.plaintext.load(Ordering::Relaxed), 1);
    set(ConfigKind::ProxyDefaults, "global", "strict");
    assert_eq!(response(&mut client).await, None);
    let [(edge, counts)] = &metrics.take_counts()[..] else { panic!("{}", metrics.render()) };
    assert_eq!((edge.service.as_str(), edge.peer.as_str(), edge.is_mtls, counts.denied), ("web", "", false, 1));
    assert!(counts.response_bytes > 0 && metrics.render().contains(r#"peer="",tls="false",outcome="plaintext"} 1"#));
}

#[tokio::test(start_paused = true)]
async fn table_is_replaced_only_by_a_complete_one() {
    let (servers, tasks, table) = (Servers::new(), Tasks::new(), watch::Sender::<Table>::default());
    let cursor = |step| Cursor { epoch: Index(step), after: Index(1), as_of: Index(1) };
    let offer = |from: Option<u64>, to, is_reset, has_more, address| {
        let page = Page { is_reset, has_more, next: cursor(to), ..page(vec![(address, Some(Row::PlainPod))]) };
        servers.set_response(Query::AddressTable(from.map(cursor)), Answer::AddressTable(Some(page)));
    };
    let rows = async || {
        tokio::time::sleep(Duration::from_secs(60)).await;
        [POD, EXTERNAL, CLUSTER_IP].map(|address| table.borrow().row(ip(address)).is_some())
    };
    tasks.spawn(table::run(servers.watcher(), table.clone(), Arc::default(), None));
    offer(None, 1, true, false, POD);
    assert_eq!(rows().await, [true, false, false]);
    servers.set_response(Query::AddressTable(Some(cursor(1))), Answer::AddressTable(None));
    assert_eq!(rows().await, [true, false, false], "the servers have lost it");
    offer(Some(1), 2, true, true, EXTERNAL);
    assert_eq!(rows().await, [true, false, false], "the second page is missing");
    offer(Some(2), 3, false, false, CLUSTER_IP);
    assert_eq!(rows().await, [false, true, true]);
}
