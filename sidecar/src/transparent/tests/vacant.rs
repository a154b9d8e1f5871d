//! Tests of which ClusterIPs get the mark that makes the pod's rules refuse connections.

use super::*;

impl Mesh {
    /// Looks the ClusterIP up as for a first DNS response. Returns whether that has marked it.
    async fn is_marked(&self, has_servers: bool) -> bool {
        let marks = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&marks);
        let unready = UnreadyServices {
            mark: Box::new(move |address, is_set| recorded.lock().push((address, is_set))),
            has_servers: Box::new(move || has_servers),
            table: self.table.subscribe(),
            usage: Arc::clone(&self.usage),
            policy: self.policy.subscribe(),
            origin: Origin { address: ip(POD), node: None, namespace: "apps".into(), redirects_dns: true },
            on_demand: Arc::clone(&self.redirected.on_demand),
            counters: Arc::clone(&self.counters),
            states: Mutex::default(),
        };

        unready.look_up(ip(CLUSTER_IP)).await;
        *marks.lock() == [(ip(CLUSTER_IP), true)]
    }
}

#[tokio::test]
async fn service_without_endpoints_is_marked_only_while_that_is_certain() {
    let mesh = Mesh::start().await;
    assert!(!mesh.is_marked(true).await, "the table has no row yet");

    mesh.publish_service(vec![mesh.group(mesh.web.port)]);
    assert!(!mesh.is_marked(true).await, "it has a ready pod");

    mesh.publish_service(Vec::new());
    assert!(mesh.is_marked(true).await);
    assert!(!mesh.is_marked(false).await, "without servers, the row may be out of date");

    set_entry(
        &mesh.policy,
        ConfigKind::ProxyDefaults,
        "global",
        json!({"Config": {"always_accept_connections": true}}),
    );
    assert!(!mesh.is_marked(true).await, "the switch");
}

#[tokio::test]
async fn instance_that_the_catalog_lists_before_the_table_prevents_the_mark() {
    let mesh = Mesh::start().await;
    let group = EndpointGroup { ready: Vec::new(), unready: vec![ip(POD)], ..mesh.group(mesh.web.port) };
    mesh.publish_service(vec![group]);

    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
    assert!(!mesh.is_marked(true).await);
}

#[tokio::test]
async fn plain_service_is_marked_only_if_kube_proxy_refuses_it_too() {
    let mesh = Mesh::start().await;

    for (port, expected) in [(mesh.web.port, false), (1, true)] {
        mesh.publish_with(CLUSTER_IP, &Row::PlainService, |options| options.vacant_port = Some(port));
        assert_eq!(mesh.is_marked(true).await, expected, "port {port}");
    }
}
