//! Each kind of backend, end to end.

use std::collections::BTreeMap;

use lictor_identity::material::provider;
use lictor_identity::{KeyedChain, Tls};
use lictor_proxy_config::{Destination, Protocol, Retry, Rewrite, Route};
use lictor_runtime::{Resolver, SeededRng, SystemClock};
use lictor_types::Action;
use lictor_types::address_table::{MeshPod, PodService};
use lictor_types::discovery_chain::{ChainAnswer, CompiledChain};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::server::WebPkiClientVerifier;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::ProxyDeps;
use crate::inbound::{Acceptor, Drain};
use crate::testing::loopback::Application;
use crate::testing::{instance, intention, intentions_of};

impl Gateway {
    /// Starts a sidecar of `service` whose main port is that of `main`. Returns its mTLS address.
    async fn sidecar(&self, service: &str, main: SocketAddr, further_ports: &[u16]) -> SocketAddr {
        let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SeededRng::new(6)), Resolver::from_system());
        let (tls, metrics) = (Tls::new(Arc::new(SystemClock)), Metrics::new(100, 100));
        let acceptor = Acceptor::new(tls, &deps, &metrics, Drain::new(), self.tasks.clone());
        let intentions = intentions_of(service, vec![intention("api", service, Action::Allow)]);
        let mut inbound = acceptor.inbound(service.parse().unwrap(), main, credentials(&self.ca, service), intentions);
        inbound.ports.declared = further_ports.iter().copied().collect();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        self.tasks.spawn(inbound.serve(listener));
        address
    }

    /// Routes `/ID` to each of these backends.
    fn expose(&self, backends: impl IntoIterator<Item = Value>) {
        for row in backends {
            let id = row["id"].as_str().unwrap().to_owned();
            self.set([backend(row), route(&id, json!([rule(&format!("/{id}"), &id)]))]);
        }
    }

    /// Makes the servers report a chain for every service.
    fn set_chain(&self, is_default: bool, protocol: &str) {
        let chain = CompiledChain {
            service: "web".into(),
            datacenter: "dc1".into(),
            customization_hash: String::new(),
            is_default,
            protocol: protocol.into(),
            meta: BTreeMap::new(),
            envoy_extensions: Default::default(),
            start: String::new(),
            nodes: BTreeMap::new(),
            targets: BTreeMap::new(),
            automatic_addresses: Vec::new(),
            manual_addresses: None,
        };
        *self.servers.reads.lock() = vec![at(1, Answer::DiscoveryChain(Some(ChainAnswer::Compiled(Box::new(chain)))))];
    }
}

fn endpoints(groups: Value) -> Value {
    json!({"type": "Endpoints", "value": groups})
}

fn plain_group(app: SocketAddr) -> Value {
    json!({"port": app.port(), "addresses": [app.ip()]})
}

fn mesh_group(service: &str, (port, main): (SocketAddr, SocketAddr), sidecar: SocketAddr) -> Value {
    let mesh = json!({"service": service, "main_port": main.port(), "inbound_port": sidecar.port()});
    json!({"port": port.port(), "mesh": mesh, "addresses": [sidecar.ip()]})
}

#[tokio::test]
async fn invalid_backend_gets_500_an_empty_one_503_and_grpc_a_status() {
    let gateway = Gateway::start();
    gateway.expose([json!({"id": "invalid"}), json!({"id": "empty", "target": endpoints(json!([]))})]);
    let unresolved = json!({"matches": [{"PathPrefix": "/unresolved"}], "backends": [{"weight": 1}]});
    gateway
        .set([route("shop", json!([rule("/missing", "missing"), unresolved, {"matches": [{"PathPrefix": "/none"}]}]))]);
    let mut caller = gateway.connect().await;
    for (path, status, grpc_status) in [
        ("/invalid", "500", "14"),
        ("/missing", "500", "14"),
        ("/unresolved", "500", "14"),
        ("/none", "500", "14"),
        ("/empty", "503", "14"),
        ("/unrouted", "404", "12"),
    ] {
        assert_eq!(gateway.status(path).await, status, "{path}");
        let (response, headers) = caller.send(&format!("POST {path}\ncontent-type: application/grpc")).await;
        assert_eq!((response.as_str(), headers["grpc-status"].to_str().unwrap()), ("200 ", grpc_status), "{path}");
    }
}

#[tokio::test]
async fn http_version_follows_the_app_protocol_and_then_the_kind_of_route() {
    let gateway = Gateway::start();
    let target = endpoints(json!([plain_group(gateway.app("web").await.address)]));
    for (protocol, kind, version) in
        [(None, "Http", "1.1"), (Some("Http2"), "Http", "2.0"), (None, "Grpc", "2.0"), (Some("Http1"), "Grpc", "1.1")]
    {
        let route = route_with(json!({"id": "shop", "kind": kind, "rules": [rule("/", "web")]}));
        gateway.set([backend(json!({"id": "web", "target": target, "protocol": protocol})), route]);
        assert_eq!(gateway.get("/").await, format!("200 web HTTP/{version} /"), "{protocol:?} {kind}");
    }
}

#[tokio::test]
async fn mesh_endpoints_authenticate_as_their_service_and_take_other_ports_by_alpn() {
    let gateway = Gateway::start();
    let (main, admin, plain) = (gateway.app("main").await, gateway.app("admin").await, gateway.app("plain").await);
    let sidecar = gateway.sidecar("web", main.address, &[admin.address.port()]).await;
    let group = |service, app: &App| mesh_group(service, (app.address, main.address), sidecar);
    gateway.expose([
        json!({"id": "main", "target": endpoints(json!([group("web", &main)]))}),
        json!({"id": "admin", "target": endpoints(json!([group("web", &admin)]))}),
        json!({"id": "mixed", "target": endpoints(json!([group("db", &main), plain_group(plain.address)]))}),
    ]);
    assert_eq!(gateway.get("/main").await, "200 main HTTP/1.1 /main");
    assert_eq!(gateway.get("/admin").await, "200 admin HTTP/1.1 /admin");
    // Round robin gives each endpoint one of the two. The impostor's request does not move to the plain one.
    let mut statuses = [gateway.status("/mixed").await, gateway.status("/mixed").await];
    statuses.sort();
    assert_eq!(statuses, ["200", "503"]);
    assert_eq!([main.take_requests(), plain.take_requests()], [1, 1]);
}

#[tokio::test]
async fn endpoint_that_is_listed_as_plain_gets_mtls_if_the_catalog_has_its_sidecar() {
    let gateway = Gateway::start();
    let (listed, behind_sidecar) = (gateway.app("listed").await, gateway.app("behind-sidecar").await);
    let sidecar = gateway.sidecar("web", behind_sidecar.address, &[]).await;
    let service =
        PodService { name: "web".parse().unwrap(), port: listed.address.port(), inbound_port: sidecar.port() };
    let pod = MeshPod { address: sidecar.ip(), services: vec![service], extra_ports: Vec::new() };
    *gateway.servers.reads.lock() = vec![at(2, Answer::Pod(Some(pod)))];
    gateway.set([listed.row(), route("shop", json!([rule("/", "listed")]))]);
    assert_eq!(gateway.get("/").await, "200 behind-sidecar HTTP/1.1 /");
    assert_eq!(listed.connections(), 0);
}

#[tokio::test]
async fn stale_row_sends_no_plain_text_to_another_port_of_a_mesh_pod() {
    let gateway = Gateway::start();
    let listed = gateway.app("listed").await;
    let service = PodService { name: "web".parse().unwrap(), port: 1, inbound_port: 2 };
    let pod = MeshPod { address: listed.address.ip(), services: vec![service], extra_ports: Vec::new() };
    *gateway.servers.reads.lock() = vec![at(2, Answer::Pod(Some(pod))); 8];
    gateway.set([listed.row(), route("shop", json!([rule("/", "listed")]))]);
    assert_eq!(gateway.status("/").await, "503");
    assert_eq!(listed.connections(), 0);
}

#[tokio::test]
async fn external_name_is_dialled_unless_it_leads_to_the_proxys_own_host() {
    let gateway = Gateway::start();
    let ((outside, listener), local) = (App::bind("outside", "127.0.2.2").await, gateway.app("local").await);
    outside.serve_plain(listener, &gateway.tasks);
    let external = |app: &App| json!({"id": app.name, "target": {"type": "External", "value": app.address}});
    gateway.expose([external(&outside), external(&local)]);
    assert_eq!([gateway.status("/outside").await, gateway.status("/local").await], ["200", "503"]);
    assert_eq!(local.connections(), 0);
}

fn new_ca(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// A certificate for `web.internal` and `spiffe://shop/web`, with its key.
fn leaf(ca: &CertifiedIssuer<'static, KeyPair>) -> (rcgen::Certificate, KeyPair) {
    let (mut params, key) =
        (CertificateParams::new(["web.internal".to_owned()]).unwrap(), KeyPair::generate().unwrap());
    params.subject_alt_names.push(SanType::URI("spiffe://shop/web".try_into().unwrap()));
    (params.signed_by(&key, ca).unwrap(), key)
}

/// Starts an application that requires a client certificate of `ca`.
async fn tls_app(ca: &CertifiedIssuer<'static, KeyPair>, tasks: &Tasks) -> App {
    tls_app_with(leaf(ca), ca, tasks).await
}

async fn tls_app_with(
    (certificate, key): (rcgen::Certificate, KeyPair),
    ca: &CertifiedIssuer<'static, KeyPair>,
    tasks: &Tasks,
) -> App {
    let (app, listener) = App::bind("secure", "127.0.0.1").await;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build().unwrap();
    let config = rustls::ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
    let config =
        config.with_client_cert_verifier(clients).with_single_cert(vec![certificate.der().clone()], key.into());
    let (acceptor, served, owner) =
        (tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap())), app.clone(), tasks.clone());
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                served.serve(stream, &owner);
            }
        }
    });
    app
}

#[tokio::test]
async fn tls_to_the_application_checks_its_names_and_presents_the_gateways_certificate() {
    let (gateway, ca) = (Gateway::start(), new_ca("trusted"));
    let app = tls_app(&ca, &gateway.tasks).await.address;
    let inside_mtls = mesh_group("web", (app, app), gateway.sidecar("web", app, &[]).await);
    let tls =
        |hostname: &str, names: Value| json!({"hostname": hostname, "roots": ca.pem(), "subject_alt_names": names});
    let status = async |group: &Value, tls: Value| {
        gateway.expose([json!({"id": "web", "target": endpoints(json!([group])), "tls": tls})]);
        gateway.status("/web").await
    };
    assert_eq!(status(&plain_group(app), tls("web.internal", json!([]))).await, "503", "no client certificate");
    let (certificate, key) = leaf(&ca);
    gateway.table.set_client_certificate(KeyedChain::from_pem(&certificate.pem(), &key.serialize_pem()).ok());
    for group in [plain_group(app), inside_mtls] {
        // Each failure follows a success, whose pooled connection it must not use.
        for (tls, expected) in [
            (tls("web.internal", json!([])), "200"),
            (tls("other.internal", json!([])), "503"),
            (tls("other.internal", json!([{"Hostname": "no.internal"}, {"Uri": "spiffe://shop/web"}])), "200"),
            (tls("web.internal", json!([{"Hostname": "no.internal"}, {"Uri": "spiffe://shop/db"}])), "503"),
            (tls("other.internal", json!([{"Hostname": "web.internal"}])), "200"),
            (
                json!({"hostname": "a", "roots": new_ca("other").pem(), "subject_alt_names": [{"Hostname": "web.internal"}]}),
                "503",
            ),
            (json!({"hostname": "web.internal", "roots": "no certificate"}), "500"),
        ] {
            assert_eq!(status(&group, tls.clone()).await, expected, "{group} {}", tls["subject_alt_names"]);
        }
    }
}

#[tokio::test]
async fn self_signed_certificate_is_trusted_under_its_listed_names() {
    let gateway = Gateway::start();
    let ca = new_ca("clients");
    let (certificate, key) = leaf(&ca);
    gateway.table.set_client_certificate(KeyedChain::from_pem(&certificate.pem(), &key.serialize_pem()).ok());
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.subject_alt_names.push(SanType::URI("spiffe://shop/web".try_into().unwrap()));
    let certificate = params.self_signed(&key).unwrap();
    let own = certificate.pem();
    let app = tls_app_with((certificate, key), &ca, &gateway.tasks).await.address;
    for (roots, name, expected) in [(&own, "web", "200"), (&own, "db", "503"), (&ca.pem(), "web", "503")] {
        let tls =
            json!({"hostname": "a", "roots": roots, "subject_alt_names": [{"Uri": format!("spiffe://shop/{name}")}]});
        gateway.expose([json!({"id": "web", "target": endpoints(json!([plain_group(app)])), "tls": tls})]);
        assert_eq!(gateway.status("/web").await, expected, "{name}");
    }
}

#[tokio::test]
async fn http2_scheme_is_that_of_the_applications_connection() {
    let gateway = Gateway::start();
    let ca = new_ca("trusted");
    let (certificate, key) = leaf(&ca);
    gateway.table.set_client_certificate(KeyedChain::from_pem(&certificate.pem(), &key.serialize_pem()).ok());
    let tls = json!({"hostname": "web.internal", "roots": ca.pem()});
    for (app, tls, expected) in [
        (tls_app(&ca, &gateway.tasks).await, tls, "200 secure HTTP/2.0 https"),
        (gateway.app("plain").await, Value::Null, "200 plain HTTP/2.0 http"),
    ] {
        let target = endpoints(json!([plain_group(app.address)]));
        gateway.expose([json!({"id": "web", "target": target, "tls": tls, "protocol": "Http2"})]);
        assert_eq!(gateway.get("/web/scheme").await, expected);
    }
}

#[tokio::test]
async fn service_without_config_entries_gets_no_plan_but_its_protocol() {
    let gateway = Gateway::start();
    let app = gateway.app("web").await.address;
    let target = endpoints(json!([mesh_group("web", (app, app), gateway.sidecar("web", app, &[]).await)]));
    gateway.set_chain(true, "http2");
    gateway.expose([json!({"id": "web", "chain": "web", "target": target})]);
    assert_eq!(gateway.get("/web").await, "200 web HTTP/2.0 /web");
    assert_eq!(gateway.plans.watches.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn router_of_the_service_follows_the_route_and_retries_do_not_multiply() {
    let gateway = Gateway::start();
    let (listed, planned) = (gateway.app("listed").await, gateway.app("planned").await);
    let sidecars =
        [gateway.sidecar("web", listed.address, &[]).await, gateway.sidecar("web", planned.address, &[]).await];
    let mut plan = UpstreamPlan::direct("web", "dc1", &[instance("web", &sidecars[1].to_string())]);
    let retry = Retry { conditions: vec!["5xx".into()], count: Some(3), status_codes: Vec::new() };
    plan.routes[0].retry = Some(retry);
    let rewriting = Route {
        matches: serde_json::from_value(json!({"PathPrefix": "/v2"})).unwrap(),
        rewrite: Some(Rewrite::Prefix("/internal".into())),
        ..Route::to(Destination::Backend("web".into()))
    };
    plan.routes.insert(0, rewriting);
    *gateway.plans.plan.lock() = UpstreamPlan { protocol: Protocol::Http, ..plan };
    gateway.set_chain(false, "http");

    let target = endpoints(json!([mesh_group("web", (listed.address, listed.address), sidecars[0])]));
    let (mut shop, mut once) = (rule("/shop", "web"), rule("/once", "web"));
    shop["filters"] = json!([{"type": "Rewrite", "path": {"Segments": "/v2"}}]);
    once["retry"] = json!({"conditions": ["5xx"], "count": 1, "status_codes": []});
    gateway.set([
        backend(json!({"id": "web", "chain": "web", "target": target})),
        backend(json!({"id": "catalog", "chain": "web", "target": {"type": "Catalog"}})),
        route("shop", json!([shop, once, rule("/", "catalog")])),
    ]);
    assert_eq!(gateway.get("/shop/cart").await, "200 planned HTTP/1.1 /internal/cart");
    planned.take_requests();
    assert_eq!((gateway.status("/once/500/9").await.as_str(), planned.take_requests()), ("500", 2));
    assert_eq!((gateway.status("/500/9").await.as_str(), planned.take_requests()), ("500", 4));
    assert_eq!((listed.connections(), gateway.plans.watches.load(Ordering::SeqCst)), (0, 1));
}

#[tokio::test]
async fn plan_leads_no_request_or_connection_beyond_the_reach_of_its_backend() {
    let gateway = Gateway::start();
    let orders = gateway.app("orders").await;
    let sidecar = gateway.sidecar("shop_orders", orders.address, &[]).await.to_string();
    let plan = UpstreamPlan::direct("shop_orders", "dc1", &[instance("shop_orders", &sidecar)]);
    *gateway.plans.plan.lock() = UpstreamPlan { protocol: Protocol::Http, ..plan };
    let raw = json!({"id": "raw", "kind": "Tcp", "attachments": [{"listener": "raw"}], "rules": [rule("/", "side")]});
    gateway.set([route("blog", json!([rule("/", "side")])), route_with(raw)]);
    for (granted, status, requests) in [("shop_cart", "500", 0), ("shop_orders", "200", 2), ("blog_*", "500", 0)] {
        let row = json!({"id": "side", "chain": "blog_side", "target": {"type": "Catalog"}, "reach": [granted]});
        gateway.set([backend(row)]);
        assert_eq!(gateway.status("/").await, status, "{granted}");
        let (mut caller, stream, client) = gateway.accept().await;
        caller.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await.unwrap();
        // A connection without a backend is reset.
        let reading = async move { drop(caller.read_to_end(&mut Vec::new()).await) };
        let (relayed, ()) = tokio::join!(timeout(LIMIT, gateway.table.relay("raw", stream, client, None)), reading);
        relayed.expect("the connection ends");
        assert_eq!(orders.take_requests(), requests, "{granted}");
    }
}

#[tokio::test]
async fn peers_service_is_within_reach_only_by_a_grant() {
    // A permitted target has no instance.
    for (service, status) in [("blog_orders", "503"), ("shop_orders", "500"), ("orders", "500")] {
        let gateway = Gateway::start();
        *gateway.plans.plan.lock() =
            UpstreamPlan { protocol: Protocol::Http, ..UpstreamPlan::direct(service, "east.peer", &[]) };
        let row = json!({"id": "side", "chain": "blog_side", "target": {"type": "Catalog"}, "reach": ["blog_*"]});
        gateway.set([route("blog", json!([rule("/", "side")])), backend(row)]);
        assert_eq!(gateway.status("/").await, status, "{service}");
    }
}

#[tokio::test]
async fn byte_streams_are_routed_by_server_name() {
    let gateway = Gateway::start();
    let (named, other) = (Application::start(&gateway.tasks).await, Application::start(&gateway.tasks).await);
    let to = |name: &str| {
        let attachments = json!([{"listener": LISTENER, "hostnames": [name]}]);
        route_with(json!({"id": name, "kind": "Tls", "attachments": attachments, "rules": [rule("/", name)]}))
    };
    let backends = [plain_backend("db.example", &[named.address]), plain_backend("*.example", &[other.address])];
    gateway.set(backends.into_iter().chain(["db.example", "*.example", "invalid.example"].map(to)));
    for (name, echo) in [("db.example", "ping"), ("a.b.example", "ping"), ("invalid.example", ""), ("unknown", "")] {
        let (mut caller, stream, mut client) = gateway.accept().await;
        client.server_name = Some(name.into());
        caller.write_all(b"ping").await.unwrap();
        caller.shutdown().await.unwrap();
        timeout(LIMIT, gateway.table.relay(LISTENER, stream, client, None)).await.expect("the connection ends");
        let mut received = String::new();
        // A connection without a backend is reset.
        let _ = caller.read_to_string(&mut received).await;
        assert_eq!(received, echo, "{name}");
    }
    assert_eq!([named.taken(), other.taken()], [1, 1]);
}

#[tokio::test]
async fn sidecar_retains_no_route_for_the_callers_of_another_namespace() {
    let routes = super::super::ServiceRoutes::new(Gateway::start().table.context.clone(), "shop".into());
    let all = ["80", "80/blog", "80/shop"].map(|it| route_with(json!({"id": it, "attachments": [{"listener": it}]})));
    let mut rows = Default::default();
    routes.apply(&mut rows, all.map(|row| (row.name(), Some(row))).into());
    assert_eq!(Vec::from_iter(rows.into_keys()), ["route/80", "route/80/shop"]);
}
