//! What a request meets before its route: the choice of a listener, normalization and forwarding headers.

use super::*;
use crate::edge::dry_run;
use crate::tests::spans::{attribute, collect};

#[tokio::test]
async fn host_selects_only_its_most_specific_listener() {
    let listeners = json!([
        {"name": "any", "port": 80, "protocol": "Http"},
        {"name": "wide", "port": 80, "protocol": "Http", "hostname": "*.example.test"},
        {"name": "narrow", "port": 80, "protocol": "Http", "hostname": "*.shop.example.test"},
        {"name": "exact", "port": 80, "protocol": "Http", "hostname": "api.shop.example.test"},
        {"name": "alone", "port": 81, "protocol": "Http", "hostname": "example.test"},
    ]);
    let header: Header = from_value(json!({"listeners": listeners})).unwrap();
    let gateway = Gateway::with(listeners).await;
    for (port, host, expected) in [
        (80, "example.test", "any"),
        (80, "a.b.example.test", "wide"),
        (80, "shop.example.test", "wide"),
        (80, "a.shop.example.test:80", "narrow"),
        (80, "API.shop.example.test.", "exact"),
        (80, "a@api.shop.example.test", "400"),
        (81, "example.test", "alone"),
        (81, "a.example.test", "404"),
    ] {
        assert_eq!(get(&mut gateway.connect(port).await, host).await.outcome(), expected, "{host}");
        let name = dry_run::admit(&mut crate::testing::parts(crate::testing::head(&format!("GET /\nhost: {host}"))));
        let explained = name.map(|name| dry_run::listener(&header, port as u16, &name));
        assert_eq!(explained.map_or("400", |it| it.map_or("404", |it| &it.name)), expected, "{host}");
    }
    gateway.table.apply(vec![(format!("{}Route/test/exact", Row::ROUTE_PREFIX), None)]);
    assert_eq!(get(&mut gateway.connect(80).await, "api.shop.example.test").await.status, 404);
}

#[tokio::test]
async fn backend_receives_the_normalized_path_and_no_forged_header() {
    let gateway = Gateway::with(json!([{"name": "web", "port": 80, "protocol": "Http"}])).await;
    let mut stream = gateway.connect(80).await;
    let forged = "x-forwarded-for: 10.0.0.1\r\nx-forwarded-proto: https\r\nx-forwarded-client-cert: URI=admin";
    let request = format!("GET /open/%2e%2e/a%2Fb?c HTTP/1.1\r\nhost: x\r\n{forged}\r\n\r\n");
    let response = send(&mut stream, &request).await.unwrap();
    assert_eq!(response.body.lines().nth(1), Some("GET /a%2Fb?c HTTP/1.1"));
    let received = ["for", "proto", "client-cert"].map(|it| response.received(&format!("x-forwarded-{it}")));
    assert_eq!(received, [Some("127.0.0.1"), Some("http"), None]);
    assert_eq!(send(&mut stream, "GET /open/..%2Fa HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap().status, 400);
}

#[tokio::test]
async fn proxy_protocol_is_required_and_names_the_client_of_every_protocol() {
    const HEADER: &str = "PROXY TCP4 192.0.2.7 192.0.2.1 4711 80\r\n";
    let mut gateway = Gateway::new();
    let listeners = json!([
        {"name": "web", "port": 80, "protocol": "Http"},
        {"name": "secure", "port": 443, "protocol": "Https"},
        {"name": "db", "port": 5432, "protocol": "Tcp"},
    ]);
    gateway.apply(json!({"listeners": listeners, "proxy_protocol": true, "trusted_proxies": ["127.0.0.0/8"]})).await;
    let request = "GET / HTTP/1.1\r\nhost: x\r\nx-forwarded-for: 10.0.0.1\r\n\r\n";
    let response = send(&mut gateway.connect(80).await, &format!("{HEADER}{request}")).await.unwrap();
    assert_eq!(response.received("x-forwarded-for"), Some("192.0.2.7"));
    let response = send(&mut gateway.connect(80).await, &format!("PROXY UNKNOWN\r\n{request}")).await.unwrap();
    assert_eq!(response.received("x-forwarded-for"), Some("10.0.0.1, 127.0.0.1"));
    assert!(send(&mut gateway.connect(80).await, request).await.is_err());

    let (mut secure, mut db) = (gateway.connect(443).await, gateway.connect(5432).await);
    secure.write_all(HEADER.as_bytes()).await.unwrap();
    let connector = TlsConnector::from(Arc::new(gateway.ca.client(rustls::ALL_VERSIONS, None)));
    let mut secure = connector.connect("example.test".try_into().unwrap(), secure).await.unwrap();
    assert_eq!(get(&mut secure, "x").await.received("x-forwarded-for"), Some("192.0.2.7"));
    db.write_all(format!("{HEADER}!").as_bytes()).await.unwrap();
    assert_eq!(soon(db.read_u8()).await.unwrap(), b'!');
}

#[tokio::test]
async fn http2_is_served_with_prior_knowledge_and_by_alpn() {
    let listeners =
        json!([{"name": "web", "port": 80, "protocol": "Http"}, {"name": "secure", "port": 443, "protocol": "Https"}]);
    let gateway = Gateway::with(listeners).await;
    let mut config = gateway.ca.client(rustls::ALL_VERSIONS, None);
    config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let secure = gateway.handshake(443, "example.test", &config.into()).await.unwrap();
    assert_eq!(secure.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let clients = [gateway.http2(gateway.connect(80).await).await, gateway.http2(secure).await];
    for (mut client, scheme) in clients.into_iter().zip(["http", "https"]) {
        let request = hyper::Request::get("https://example.test/").body(()).unwrap();
        let mut body = soon(client.send_request(request, true).unwrap().0).await.unwrap().into_body();
        let received = String::from_utf8(soon(body.data()).await.unwrap().unwrap().into()).unwrap();
        assert!(received.contains(&format!("x-forwarded-proto: {scheme}\r\n")), "{received}");
        assert_eq!(client.current_max_send_streams(), 128);
    }
}

fn plain(mut settings: Value) -> Value {
    settings["listeners"] = json!([{"name": "web", "port": 80, "protocol": "Http"}]);
    settings
}

#[tokio::test]
async fn backend_learns_the_host_and_port_that_the_client_has_dialled() {
    let mut gateway = Gateway::new();
    let own = gateway.address(80).port();
    let stated = "host: a.test\r\nx-forwarded-host: b.test\r\nx-forwarded-port: 1\r\nx-real-ip: 10.0.0.1";
    for (trusted, headers, expected) in [
        ("10.0.0.0/8", stated, &*format!("a.test {own} 127.0.0.1")),
        ("10.0.0.0/8", "host: a.test:30080\r\nconnection: x-real-ip", "a.test:30080 30080 127.0.0.1"),
        ("127.0.0.0/8", stated, "b.test 1 10.0.0.1"),
        ("127.0.0.0/8", "host: [::1]\r\nx-forwarded-proto: https\r\nx-forwarded-for: 10.0.0.2", "[::1] 443 10.0.0.2"),
    ] {
        gateway.apply(plain(json!({"trusted_proxies": [trusted]}))).await;
        let response =
            send(&mut gateway.connect(80).await, &format!("GET / HTTP/1.1\r\n{headers}\r\n\r\n")).await.unwrap();
        let received = ["x-forwarded-host", "x-forwarded-port", "x-real-ip"].map(|it| response.received(it).unwrap());
        assert_eq!(received.join(" "), expected);
    }
}

#[tokio::test]
async fn redirect_takes_scheme_and_port_from_the_same_hop() {
    let mut gateway = Gateway::new();
    let own = format!("http://shop.test:{}/", gateway.address(80).port());
    for (trusted, headers, expected) in [
        ("127.0.0.0/8", "\r\nx-forwarded-proto: https", "https://shop.test/"),
        ("127.0.0.0/8", "\r\nx-forwarded-proto: http", "http://shop.test/"),
        ("127.0.0.0/8", ":8443\r\nx-forwarded-proto: https", "https://shop.test:8443/"),
        ("127.0.0.0/8", "\r\nx-forwarded-proto: https, http\r\nx-forwarded-port: 444, 80", "https://shop.test:444/"),
        ("127.0.0.0/8", "", &own),
        ("10.0.0.0/8", ":1\r\nx-forwarded-proto: https", &own),
    ] {
        let mut header = plain(json!({"trusted_proxies": [trusted]}));
        header["listeners"][0]["filters"] = json!([{"type": "Redirect", "hostname": "shop.test"}]);
        gateway.apply(header).await;
        let response = get(&mut gateway.connect(80).await, &format!("www.shop.test{headers}")).await;
        assert!(response.head.contains(&format!("location: {expected}\r\n")), "{headers}: {}", response.head);
    }
}

#[tokio::test]
async fn only_websocket_and_listed_upgrades_pass() {
    let mut gateway = Gateway::new();
    gateway.apply(plain(json!({"upgrades": ["derp", "SPDY", "h2c"]}))).await;
    for (offered, expected) in [
        ("DERP", Some("DERP")),
        ("SPDY/3.1", Some("SPDY/3.1")),
        ("other, DERP, websocket", Some("DERP, websocket")),
        ("DERP2", None),
        ("h2c", None),
    ] {
        let response =
            get(&mut gateway.connect(80).await, &format!("x\r\nconnection: upgrade\r\nupgrade: {offered}")).await;
        assert_eq!(response.received("upgrade"), expected);
    }
}

#[tokio::test]
async fn idle_timeout_is_a_setting() {
    let mut gateway = Gateway::new();
    let limit = Duration::from_secs(300);
    gateway.apply(plain(json!({"idle_timeout": limit}))).await;
    let mut stream = gateway.connect(80).await;
    get(&mut stream, "x").await;
    expires(limit, closed(&mut stream)).await;
}

#[tokio::test]
async fn optional_proxy_header_serves_clients_with_and_without_it() {
    let mut gateway = Gateway::new();
    let listeners = json!([
        {"name": "web", "port": 80, "protocol": "Http"},
        {"name": "secure", "port": 443, "protocol": "Https"},
        {"name": "db", "port": 5432, "protocol": "Tcp"},
    ]);
    gateway.apply(json!({"listeners": listeners, "proxy_protocol": true, "is_proxy_header_optional": true})).await;
    for (rest, expected) in [("XY TCP4 192.0.2.7 192.0.2.1 4711 80\r\nGET", "192.0.2.7"), ("PFIND", "127.0.0.1")] {
        let mut stream = gateway.connect(80).await;
        stream.write_all(b"PRO").await.unwrap();
        // The gateway has seen these bytes alone by the time that it has served another client.
        assert_eq!(get(&mut gateway.connect_tls(443, "example.test").await, "x").await.status, 200);
        let response = send(&mut stream, &format!("{rest} / HTTP/1.1\r\nhost: x\r\n\r\n")).await.unwrap();
        assert_eq!(response.received("x-forwarded-for"), Some(expected));
    }
    assert!(echoes(&mut gateway.connect(5432).await, b"P").await);
}

#[tokio::test]
async fn closed_listener_keeps_its_hostname_and_is_no_failure() {
    let gateway = Gateway::with(json!([
        {"name": "any", "port": 80, "protocol": "Http"},
        {"name": "pay", "port": 80, "protocol": "Http", "hostname": "pay.example.test", "is_closed": true},
        {"name": "any-tls", "port": 443, "protocol": "Https"},
        {"name": "pay-tls", "port": 443, "protocol": "Https", "hostname": "pay.example.test", "is_closed": true},
    ]))
    .await;
    assert_eq!(get(&mut gateway.connect(80).await, "pay.example.test").await.status, 404);
    assert_eq!(get(&mut gateway.connect_tls(443, "example.test").await, "pay.example.test").await.status, 421);
    let config = gateway.ca.client(rustls::ALL_VERSIONS, None).into();
    assert!(gateway.handshake(443, "pay.example.test", &config).await.is_err());
}

#[tokio::test]
async fn client_spans_of_a_gateway_have_a_server_span_as_their_parent() {
    let gateway = Gateway::with(json!([{"name": "web", "port": 443, "protocol": "Https"}])).await;
    let collector = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let settings = tokio::sync::watch::Sender::new(lictor_proxy_config::Tracing::default());
    settings.send_modify(|it| it.endpoint = format!("http://{}", collector.local_addr().unwrap()));
    gateway.tasks.spawn(gateway.metrics.export_spans(settings.subscribe(), lictor_runtime::Resolver::from_system()));
    get(&mut gateway.connect_tls(443, "example.test").await, "x\r\nb3: 0000000000000001-0000000000000002-1").await;
    let [server, client] = &collect(&collector, "HTTP/1.1 204 OK\r\n\r\n").await[..] else { panic!("not two spans") };
    assert_eq!(format!("{:?} {:?}", server.kind(), client.kind()), "Server Client");
    assert_eq!([&server.parent_span_id[..], &client.parent_span_id], [&2_u64.to_be_bytes()[..], &server.span_id]);
    assert_eq!(["url.scheme", "client.address"].map(|it| attribute(server, it)), ["https", "127.0.0.1"]);
}
