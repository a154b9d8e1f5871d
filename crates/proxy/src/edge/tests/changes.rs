//! Changes of listeners and certificates under open connections, broken listeners, and the drain.

use super::*;
use crate::edge::connection::DRAIN_TIMEOUT;

fn request(path: &str) -> hyper::Request<()> {
    hyper::Request::get(format!("https://example.test{path}")).body(()).unwrap()
}

#[tokio::test]
async fn renewal_reaches_new_connections_and_an_invalid_one_changes_nothing() {
    let header = json!({"listeners": [{"name": "web", "port": 443, "protocol": "Https"}]});
    let mut gateway = Gateway::with(header["listeners"].clone()).await;
    let mut open = gateway.connect_tls(443, "example.test").await;
    assert_eq!(get(&mut open, "x").await.status, 200);
    let renewed = gateway.renew();
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    assert!(gateway.edge.set_certificate("default", &renewed.certificate.pem(), &other_key).is_err());
    assert_eq!(gateway.apply(header).await, [""; 0]);
    assert!(renewed.is_served_on(&gateway.connect_tls(443, "example.test").await));
    for _ in 0..2 {
        assert_eq!(get(&mut open, "x").await.status, 200);
    }
}

#[tokio::test]
async fn removed_listeners_drain_and_the_others_are_undisturbed() {
    let staying = json!([
        {"name": "web", "port": 80, "protocol": "Http"},
        {"name": "secure", "port": 443, "protocol": "Https", "hostname": "a.example.test"},
        {"name": "db", "port": 5432, "protocol": "Tcp"},
    ]);
    let mut all = staying.as_array().unwrap().clone();
    all.push(json!({"name": "old-secure", "port": 443, "protocol": "Https", "hostname": "b.example.test"}));
    all.push(json!({"name": "old-db", "port": 5433, "protocol": "Tcp"}));
    let mut gateway = Gateway::with(all.into()).await;
    let (mut web, mut db, mut old_db) =
        (gateway.connect(80).await, gateway.connect(5432).await, gateway.connect(5433).await);
    let mut secure = gateway.connect_tls(443, "a.example.test").await;
    let mut old_secure = gateway.connect_tls(443, "b.example.test").await;
    assert_eq!(get(&mut old_secure, "b.example.test").await.status, 200);
    assert!(echoes(&mut old_db, b"before").await && echoes(&mut db, b"before").await);

    gateway.apply(json!({"listeners": staying})).await;
    assert_eq!(gateway.dial(5433).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    soon(closed(&mut old_secure)).await;
    assert!(echoes(&mut old_db, b"draining").await);
    expires(DRAIN_TIMEOUT, closed(&mut old_db)).await;
    assert!(echoes(&mut db, b"after").await);
    assert_eq!([get(&mut web, "x").await.status, get(&mut secure, "a.example.test").await.status], [200; 2]);
}

#[tokio::test]
async fn port_reopens_at_once_with_another_protocol() {
    let mut gateway = Gateway::with(json!([{"name": "a", "port": 80, "protocol": "Http"}])).await;
    let mut old = gateway.connect(80).await;
    assert_eq!(get(&mut old, "x").await.status, 200);
    assert!(gateway.edge.apply(&Header::default()).is_empty());
    assert_eq!(gateway.apply(json!({"listeners": [{"name": "a", "port": 80, "protocol": "Tcp"}]})).await, [""; 0]);
    assert!(echoes(&mut gateway.connect(80).await, b"bytes").await);
    soon(closed(&mut old)).await;
}

#[tokio::test]
async fn broken_listener_affects_only_itself_and_keeps_its_name() {
    let mut gateway = Gateway::new();
    let squatter = BoundPort::bind(gateway.address(81)).unwrap().listen().unwrap();
    let header = json!({"listeners": [
        {"name": "good", "port": 443, "protocol": "Https"},
        {"name": "keyless", "port": 443, "protocol": "Https", "hostname": "a.example.test", "certificates": ["gone"]},
        {"name": "rootless", "port": 443, "protocol": "Https", "hostname": "b.example.test", "client_validation": {}},
        {"name": "twin", "port": 443, "protocol": "Https"},
        {"name": "plain", "port": 443, "protocol": "Http"},
        {"name": "future", "port": 444, "protocol": "Quic"},
        {"name": "taken", "port": 81, "protocol": "Http"},
    ]});
    let failures = gateway.apply(header.clone()).await;
    let expected = [
        "listener keyless: none of its certificates",
        "listener rootless: the CA certificates",
        "listener twin: an earlier listener",
        "listener plain: its protocol cannot share",
        "listener future: its protocol is unknown",
        "listener taken: cannot listen",
    ];
    assert!(
        failures.len() == 6 && failures.iter().zip(expected).all(|(it, start)| it.starts_with(start)),
        "{failures:#?}"
    );
    let (mut good, config) =
        (gateway.connect_tls(443, "example.test").await, gateway.ca.client(rustls::ALL_VERSIONS, None));
    assert_eq!(
        [get(&mut good, "x").await.outcome(), get(&mut good, "b.example.test").await.outcome()],
        ["good", "421"]
    );
    assert!(gateway.handshake(443, "b.example.test", &config.into()).await.is_err());
    drop(squatter);
    assert_eq!(gateway.apply(header).await.len(), 5);
    assert_eq!(get(&mut gateway.connect(81).await, "x").await.outcome(), "taken");
}

#[tokio::test]
async fn request_that_races_a_new_client_check_must_pass_it() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let listener = |roots: String| {
        json!([{"name": "web", "port": 443, "protocol": "Https", "certificates": ["default"],
            "client_validation": {"roots": roots}}])
    };
    for (roots, expected) in [(old.0.pem() + &new.0.pem(), 200), (new.0.pem(), 421)] {
        let mut gateway = Gateway::with(listener(old.0.pem())).await;
        let config = gateway.ca.client(rustls::ALL_VERSIONS, Some(&old.issue(&["client.test"]))).into();
        let mut stream = gateway.handshake(443, "example.test", &config).await.unwrap();
        assert_eq!(get(&mut stream, "x").await.status, 200);
        let mut header: Header = from_value(json!({"listeners": listener(roots)})).unwrap();
        header.listeners[0].port = gateway.address(443).port();
        // The listeners have changed, but the connection was not woken yet.
        let port = &gateway.edge.ports[&header.listeners[0].port];
        let settings = Arc::new(crate::edge::Settings::of(&header, None));
        let (mut ports, _) = crate::edge::Listeners::by_port(&header, &settings, &gateway.edge.terminator);
        port.port.listeners.store(Arc::new(ports.pop_first().unwrap().1));
        assert_eq!(get(&mut stream, "x").await.status, expected);
        gateway.edge.apply(&header);
        soon(closed(&mut stream)).await;
    }
}

#[tokio::test]
async fn leaving_gateway_accepts_then_finishes_its_requests() {
    let gateway = Gateway::with(json!([{"name": "web", "port": 80, "protocol": "Http"}])).await;
    let mut client = gateway.http2(gateway.connect(80).await).await;
    let mut streaming = soon(client.send_request(request("/endless"), true).unwrap().0).await.unwrap().into_body();
    gateway.drain.begin();
    let response = get(&mut gateway.connect(80).await, "x").await;
    assert!(response.status == 200 && response.head.contains("connection: close"), "{}", response.head);

    let finishing = gateway.drain.finish(&gateway.metrics.inbound.connections, tokio::time::Instant::now() + 2 * LIMIT);
    let reading = async {
        let mut received = 0;
        while received < 1 << 20 {
            let length = streaming.data().await.unwrap().unwrap().len();
            streaming.flow_control().release_capacity(length).unwrap();
            received += length;
        }
        assert_eq!(gateway.dial(80).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert!(client.send_request(request("/"), true).unwrap_err().is_go_away());
        drop(streaming);
    };
    soon(async { tokio::join!(finishing, reading) }).await;
}
