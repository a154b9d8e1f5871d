//! Tests of what a row's options change, and of what failed and plain calls leave behind.

use std::collections::BTreeSet;

use super::*;

/// A second pod of the mesh.
const OTHER_POD: &str = "127.0.1.3";

impl Mesh {
    /// Publishes the pod of `web` as a transparent one, whose sidecar may accept every port.
    fn publish_transparent(&self, pod: MeshPod, accepts_any_port: bool, unredirected_ports: &[u16]) {
        let registered = MeshPod { extra_ports: Vec::from_iter(accepts_any_port.then(ExtraPort::any)), ..pod.clone() };
        self.servers.set_response(Query::PodAt(ip(POD)), Answer::Pod(Some(registered)));
        self.publish_with(POD, &Row::Pod(pod), |options| {
            options.default_service = Some(self.web.clone());
            options.unredirected_ports = unredirected_ports.into();
        });
    }

    /// Starts a sidecar of `web` at `host` that takes `extra_port`, and delivers to the application at `application`.
    async fn start_sidecar(&self, host: &str, application: &str) -> PodService {
        let listener = TcpListener::bind((ip(host), 0)).await.unwrap();
        let service = PodService { inbound_port: listener.local_addr().unwrap().port(), ..self.web.clone() };
        let mut inbound = self.inbound.clone();
        inbound.application = ip(application).into();
        inbound.ports.declared = [self.extra_port].into();
        self.tasks.spawn(inbound.serve(listener));
        service
    }

    /// A mesh whose pod of `web` takes `extra_port`, which no row lists.
    async fn with_unlisted_port() -> Self {
        let mut mesh = Self::start().await;
        mesh.web = mesh.start_sidecar(POD, BY_MTLS).await;
        mesh
    }

    async fn call_unlisted_port(&self, address: &str) -> Option<String> {
        Some(self.call_port(address, self.extra_port).await?.split_once(':')?.0.to_owned())
    }

    async fn hosts_of_calls(&self) -> BTreeSet<Option<String>> {
        let mut hosts = BTreeSet::new();
        for _ in 0..12 {
            hosts.insert(self.call(CLUSTER_IP).await);
        }
        hosts
    }

    fn has_logged(&self, address: &str, port: u16) -> bool {
        !self.redirected.fallbacks.admit(SocketAddr::new(ip(address), port))
    }
}

#[tokio::test]
async fn unlisted_port_gets_mtls_only_if_the_sidecar_accepts_it() {
    let mesh = Mesh::with_unlisted_port().await;
    mesh.publish_transparent(mesh.pod(&[]), true, &[mesh.extra_port]);
    assert_eq!(mesh.call_unlisted_port(POD).await.as_deref(), Some(POD), "an excluded port");
    mesh.publish(POD, Row::Pod(mesh.pod(&[])));
    assert_eq!(mesh.call_unlisted_port(POD).await.as_deref(), Some(POD), "a pod that is not transparent");
    mesh.publish_transparent(mesh.pod(&[]), true, &[]);
    assert_eq!(mesh.call_unlisted_port(POD).await.as_deref(), Some(BY_MTLS));
    assert_eq!(lictor_pod::ANY_PORT_META, lictor_types::address_table::ANY_PORT_META);

    let older = Mesh::with_unlisted_port().await;
    older.publish_transparent(older.pod(&[]), false, &[]);
    assert_eq!(older.call_unlisted_port(POD).await.as_deref(), Some(POD));
    assert!(older.has_logged(POD, older.extra_port));
    older.servers.set_away(true);
    assert_eq!(older.call_unlisted_port(POD).await.as_deref(), Some(POD), "as at the last lookup");
}

#[tokio::test]
async fn unlisted_port_gets_mtls_during_an_outage() {
    let mesh = Mesh::with_unlisted_port().await;
    mesh.publish_transparent(mesh.pod(&[]), true, &[]);
    mesh.servers.set_away(true);
    assert_eq!(mesh.call_unlisted_port(POD).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn unlisted_port_gets_mtls_while_the_pods_node_is_marked_as_failed() {
    let mesh = Mesh::with_unlisted_port().await;
    mesh.publish_transparent(mesh.pod(&[]), true, &[]);
    mesh.servers.set_response(Query::PodAt(ip(POD)), Answer::Pod(None));
    assert_eq!(mesh.call_unlisted_port(POD).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn pod_without_a_port_or_a_healthy_instance_is_reached_directly_and_through_a_service() {
    let mut mesh = Mesh::with_unlisted_port().await;
    let service = mesh.service(vec![EndpointGroup { service: None, ..mesh.group(mesh.extra_port) }]);
    let service_port = std::mem::take(&mut mesh.web.port);
    mesh.servers.set_instances("web", &[]);
    mesh.publish_transparent(MeshPod { services: Vec::new(), ..mesh.pod(&[]) }, true, &[]);
    mesh.publish(CLUSTER_IP, service);
    let by_mtls = Some(format!("{BY_MTLS}:{}", mesh.extra_port));
    assert_eq!(mesh.call_port(POD, mesh.extra_port).await, by_mtls);
    assert_eq!(mesh.call_port(CLUSTER_IP, service_port).await, by_mtls);
}

#[tokio::test]
async fn session_stays_with_one_instance_while_it_is_selected() {
    let mesh = Mesh::start().await;
    let other = mesh.start_sidecar(OTHER_POD, EXTERNAL).await;
    let instances = [(POD, mesh.web.inbound_port), (OTHER_POD, other.inbound_port)];
    mesh.servers.set_instances("web", &instances.map(|(host, port)| format!("{host}:{port}")));
    let first = mesh.group(mesh.web.port);
    let second = EndpointGroup { service: Some(other), ready: vec![ip(OTHER_POD)], ..first.clone() };
    mesh.publish_service(vec![first.clone(), second.clone()]);
    assert_eq!(mesh.hosts_of_calls().await.len(), 2);
    for (groups, host) in [
        (vec![first.clone()], BY_MTLS),
        (vec![first.clone(), second.clone()], BY_MTLS),
        (vec![second.clone()], EXTERNAL),
        (vec![first, second], EXTERNAL),
    ] {
        mesh.publish_with(CLUSTER_IP, &mesh.service(groups), |options| options.affinity_seconds = Some(600));
        assert_eq!(mesh.hosts_of_calls().await, [Some(host.to_owned())].into());
    }
}

#[tokio::test]
async fn http_requests_of_a_session_stay_with_one_instance() {
    let mesh = Mesh::start().await;
    mesh.servers.set_protocol("http");
    // The applications echo, so every response is malformed, and each request needs a new connection.
    let (mut groups, mut instances, mut applications) = (Vec::new(), Vec::new(), Vec::new());
    for host in [POD, OTHER_POD] {
        let listener = TcpListener::bind((ip(host), 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut inbound = mesh.inbound.clone();
        let application = lictor_proxy::testing::loopback::Application::start(&mesh.tasks).await;
        inbound.main_port = application.address.port();
        mesh.tasks.spawn(inbound.serve(listener));
        let service = Some(PodService { inbound_port: address.port(), ..mesh.web.clone() });
        groups.push(EndpointGroup { service, ready: vec![address.ip()], ..mesh.group(mesh.web.port) });
        instances.push(address.to_string());
        applications.push(application);
    }
    mesh.servers.set_instances("web", &instances);
    mesh.publish_with(CLUSTER_IP, &mesh.service(groups), |options| options.affinity_seconds = Some(600));
    for _ in 0..4 {
        let (mut client, accepted, caller) = connection().await;
        client.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        let dialled = SocketAddr::new(ip(CLUSTER_IP), mesh.web.port);
        mesh.tasks.spawn_to_end(Arc::clone(&mesh.redirected).proxy(accepted, caller, dialled));
        assert!(response(&mut client).await.is_some_and(|it| it.starts_with("HTTP/1.1 502")));
    }
    assert_eq!(applications.iter().filter(|application| application.taken() > 0).count(), 1);
}

#[tokio::test]
async fn session_with_a_mixed_service_stays_with_either_kind_and_plain_text_is_logged() {
    let mesh = Mesh::start().await;
    let in_mesh = mesh.group(mesh.web.port);
    let plain = EndpointGroup { service: None, ready: vec![ip(EXTERNAL)], ..in_mesh.clone() };
    for (alone, host) in [(&in_mesh, BY_MTLS), (&plain, EXTERNAL)] {
        for groups in [vec![alone.clone()], vec![in_mesh.clone(), plain.clone()]] {
            mesh.publish_with(CLUSTER_IP, &mesh.service(groups), |options| options.affinity_seconds = Some(600));
            assert_eq!(mesh.hosts_of_calls().await, [Some(host.to_owned())].into());
        }
    }
    assert!(mesh.has_logged(EXTERNAL, mesh.web.port));
}

#[tokio::test]
async fn direct_plain_call_is_logged_only_behind_a_mesh_service() {
    let mesh = Mesh::start().await;
    mesh.publish_with(POD, &Row::PlainPod, |options| options.is_behind_mesh_service = true);
    mesh.publish(EXTERNAL, Row::PlainPod);
    for (host, is_logged) in [(POD, true), (EXTERNAL, false)] {
        assert_eq!(mesh.call(host).await.as_deref(), Some(host));
        assert_eq!(mesh.has_logged(host, mesh.web.port), is_logged);
    }
}

#[tokio::test]
async fn node_local_service_reaches_only_the_callers_node() {
    let mesh = Mesh::start().await;
    let in_mesh = mesh.group(mesh.web.port);
    let row =
        mesh.service(vec![EndpointGroup { service: None, ready: vec![ip(EXTERNAL)], ..in_mesh.clone() }, in_mesh]);
    for (here, there, host) in [(POD, EXTERNAL, BY_MTLS), (EXTERNAL, POD, EXTERNAL)] {
        let by_node = [("here".to_owned(), vec![ip(here)]), ("there".to_owned(), vec![ip(there)])];
        mesh.publish_with(CLUSTER_IP, &row, |options| options.endpoints_by_node = Some(by_node.into()));
        assert_eq!(mesh.hosts_of_calls().await, [Some(host.to_owned())].into());
    }
}

#[tokio::test]
async fn failed_calls_are_recorded_as_dialled() {
    let mesh = Mesh::start().await;
    let last = || {
        let failure = mesh.counters.failures.list().swap_remove(0);
        (failure.service, failure.address, failure.port, failure.cause)
    };
    let failure = |service: &str, address: &str, cause| (service.to_owned(), Some(ip(address)), mesh.web.port, cause);
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    assert_eq!(last(), failure("", CLUSTER_IP, FailureCause::NoEndpoint));
    mesh.publish_service(vec![EndpointGroup { ready: vec![ip(OTHER_POD)], ..mesh.group(mesh.web.port) }]);
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    assert_eq!(last(), failure("web", CLUSTER_IP, FailureCause::NoEndpoint));
    mesh.publish(OTHER_POD, Row::Pod(MeshPod { address: ip(OTHER_POD), ..mesh.pod(&[]) }));
    assert_eq!(mesh.call(OTHER_POD).await, None);
    assert_eq!(last(), failure("web", OTHER_POD, FailureCause::Unreachable));
}

#[tokio::test]
async fn connection_that_began_during_an_outage_follows_the_plan_when_it_arrives() {
    let mut mesh = Mesh::start().await;
    let application = TcpListener::bind((ip(BY_MTLS), 0)).await.unwrap();
    mesh.inbound.main_port = application.local_addr().unwrap().port();
    mesh.web = mesh.start_sidecar(POD, BY_MTLS).await;
    mesh.publish_service(vec![mesh.group(mesh.web.port)]);
    mesh.servers.set_protocol("http");
    mesh.servers.set_instances("web", &[]);
    mesh.servers.set_away(true);
    mesh.tasks.spawn(async move {
        let (mut stream, _) = application.accept().await.unwrap();
        while response(&mut stream).await.is_some_and(|it| !it.is_empty()) {
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        }
    });
    let (mut client, accepted, caller) = connection().await;
    let dialled = SocketAddr::new(ip(CLUSTER_IP), mesh.web.port);
    mesh.tasks.spawn_to_end(Arc::clone(&mesh.redirected).proxy(accepted, caller, dialled));
    let mut get = async || {
        client.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        response(&mut client).await.expect("the connection stays open")[..12].to_owned()
    };
    assert_eq!(get().await, "HTTP/1.1 204");
    mesh.servers.set_away(false);
    // The plan has no instance.
    timeout(LIMIT, async { while get().await != "HTTP/1.1 503" {} }).await.expect("the plan applies");
}

#[tokio::test]
async fn port_that_the_service_lacks_leads_to_its_fallback_port() {
    let mesh = Mesh::start().await;
    let ports = vec![ServicePort { port: 1, groups: vec![mesh.group(mesh.web.port)], ignores_health: false }];
    mesh.publish_with(CLUSTER_IP, &Row::Service(ports), |options| options.fallback_port = Some(1));
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn hints_of_the_node_precede_those_of_the_zone() {
    use crate::transparent::route::{Route, route};
    let mesh = Mesh::start().await;
    let hint = |key: &str, address| Some([(key.to_owned(), vec![ip(address)])].into());
    mesh.publish_with(CLUSTER_IP, &mesh.service(vec![mesh.group(mesh.web.port)]), |options| {
        options.zone_hints = hint("a", "192.0.2.1");
        options.node_hints = hint("near", "192.0.2.2");
    });
    for (node, zone, expected) in
        [("near", "a", Some("192.0.2.2")), ("far", "a", Some("192.0.2.1")), ("far", "b", None)]
    {
        mesh.publish_with(POD, &Row::PlainPod, |options| options.zone = Some(zone.into()));
        let origin =
            Origin { address: ip(POD), node: Some(node.into()), namespace: "apps".into(), redirects_dns: true };
        let Route::Service(call) = route(&mesh.table.borrow(), (ip(CLUSTER_IP), mesh.web.port).into(), &origin) else {
            panic!()
        };
        assert_eq!(call.selected.unwrap().preferred.first().map(SocketAddr::ip), expected.map(ip));
    }
}
