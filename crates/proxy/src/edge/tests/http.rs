//! What a request meets before its route: the choice of a listener, normalization and forwarding headers.

use super::*;
use crate::edge::dry_run;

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
        let name = dry_run::admit(&mut crate::testing::head(&format!("GET /\nhost: {host}")));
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
