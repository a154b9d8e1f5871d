//! TLS: listeners and certificates by SNI, versions, tickets, client certificates and passthrough.

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, CipherSuite, HandshakeKind};
use x509_parser::asn1_rs::{Any, FromDer};

use super::*;

fn alert(error: &io::Error) -> Option<AlertDescription> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::AlertReceived(alert) => Some(*alert),
        _ => None,
    }
}

#[tokio::test]
async fn host_of_another_listener_is_misdirected() {
    let gateway = Gateway::with(json!([
        {"name": "any", "port": 443, "protocol": "Https"},
        {"name": "wide", "port": 443, "protocol": "Https", "hostname": "*.example.test"},
        {"name": "exact", "port": 443, "protocol": "Https", "hostname": "a.example.test"},
        {"name": "opaque", "port": 443, "protocol": "TlsPassthrough", "hostname": "db.example.test"},
        {"name": "alone", "port": 444, "protocol": "Https", "hostname": "a.example.test"},
    ]))
    .await;
    for (port, name, host, expected) in [
        (443, "example.test", "other.test", "any"),
        (443, "example.test", "b.example.test", "421"),
        (443, "b.example.test", "c.example.test:443", "wide"),
        (443, "b.example.test", "a.example.test", "421"),
        (443, "b.example.test", "db.example.test", "421"),
        (443, "a.example.test", "a.example.test", "exact"),
        (443, "a.example.test", "other.test", "421"),
        (444, "a.example.test", "other.test", "404"),
    ] {
        assert_eq!(get(&mut gateway.connect_tls(port, name).await, host).await.outcome(), expected, "{name}, {host}");
    }
}

#[tokio::test]
async fn unknown_name_gets_an_alert_only_where_https_is_served() {
    let gateway = Gateway::with(json!([
        {"name": "web", "port": 443, "protocol": "Https", "hostname": "a.example.test"},
        {"name": "db", "port": 444, "protocol": "TlsPassthrough", "hostname": "a.example.test"},
    ]))
    .await;
    let config = gateway.ca.client(rustls::ALL_VERSIONS, None).into();
    let error = gateway.handshake(443, "b.example.test", &config).await.unwrap_err();
    assert_eq!(alert(&error), Some(AlertDescription::UnrecognisedName));
    let error = gateway.handshake(444, "b.example.test", &config).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn passthrough_and_termination_share_a_port() {
    let gateway = Gateway::with(json!([
        {"name": "opaque", "port": 443, "protocol": "TlsPassthrough", "hostname": "a.example.test"},
        {"name": "clear", "port": 443, "protocol": "TlsTerminate", "hostname": "b.example.test"},
    ]))
    .await;
    let config = Arc::new(gateway.ca.client(rustls::ALL_VERSIONS, None));
    let mut hello = Vec::new();
    rustls::ClientConnection::new(config, "a.example.test".try_into().unwrap()).unwrap().write_tls(&mut hello).unwrap();
    // As early data does, these records follow the ClientHello at once.
    hello.extend([&[23, 3, 3, 0x10, 0][..], &[7; 0x1000]].concat().repeat(3));
    assert!(echoes(&mut gateway.connect(443).await, &hello).await);
    assert!(echoes(&mut gateway.connect_tls(443, "b.example.test").await, b"decrypted").await);
}

#[tokio::test]
async fn certificate_fits_the_name_and_the_clients_algorithms() {
    let mut gateway = Gateway::new();
    let rsa = gateway.ca.certify(&["a.test"], KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap());
    let (ecdsa, other) = (gateway.ca.issue(&["a.test"]), gateway.ca.issue(&["b.test"]));
    [("rsa", &rsa), ("ecdsa", &ecdsa), ("other", &other)].into_iter().for_each(|(id, it)| gateway.install(id, it));
    let certificates = ["rsa", "missing", "other", "ecdsa"];
    let listener = json!({"name": "web", "port": 443, "protocol": "Https", "certificates": certificates});
    assert_eq!(gateway.apply(json!({"listeners": [listener]})).await, [""; 0]);
    assert!(ecdsa.is_served_on(&gateway.connect_tls(443, "a.test").await));
    assert!(other.is_served_on(&gateway.connect_tls(443, "b.test").await));

    let mut crypto = CryptoProvider::clone(&lictor_identity::material::provider());
    crypto.cipher_suites.retain(|it| it.suite() == CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256);
    let builder = ClientConfig::builder_with_provider(crypto.into()).with_protocol_versions(&[&TLS12]).unwrap();
    let config = builder.with_root_certificates(gateway.ca.roots()).with_no_client_auth();
    assert!(rsa.is_served_on(&gateway.handshake(443, "a.test", &config.into()).await.unwrap()));
}

#[tokio::test]
async fn tls12_is_refused_by_the_gateway_or_by_a_listener() {
    let mut gateway = Gateway::new();
    let config = gateway.ca.client(&[&TLS12], None).into();
    for (everywhere, here) in [(false, false), (true, false), (false, true)] {
        let listener = json!({"name": "web", "port": 443, "protocol": "Https", "requires_tls13": here});
        gateway.apply(json!({"listeners": [listener], "requires_tls13": everywhere})).await;
        let refusal = gateway.handshake(443, "example.test", &config).await.err().and_then(|it| alert(&it));
        assert_eq!(refusal, (everywhere || here).then_some(AlertDescription::ProtocolVersion));
    }
}

#[tokio::test]
async fn session_resumes_across_a_change_unless_clients_are_checked() {
    let (mut gateway, clients) = (Gateway::new(), Ca::new("clients"));
    let open = json!({"name": "web", "port": 443, "protocol": "Https"});
    let checked =
        json!({"name": "web", "port": 443, "protocol": "Https", "client_validation": {"roots": clients.0.pem()}});
    for version in [&TLS12, &TLS13] {
        let config = gateway.ca.client(&[version], Some(&clients.issue(&["client.test"]))).into();
        for (listener, resumes) in [(&open, false), (&open, true), (&checked, false), (&checked, false)] {
            gateway.apply(json!({"listeners": [listener]})).await;
            let mut stream = gateway.handshake(443, "example.test", &config).await.unwrap();
            assert_eq!(get(&mut stream, "example.test").await.status, 200);
            assert_eq!(stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed), resumes, "{version:?}");
        }
    }
}

#[tokio::test]
async fn backend_learns_only_of_a_valid_client_certificate() {
    let (clients, strangers) = (Ca::new("clients"), Ca::new("strangers"));
    let listener = |name: &str, port: u16, is_optional: bool| {
        let validation = json!({"roots": clients.0.pem(), "is_optional": is_optional});
        json!({"name": name, "port": port, "protocol": "Https", "client_validation": validation})
    };
    let gateway = Gateway::with(json!([listener("required", 443, false), listener("optional", 444, true)])).await;
    let (valid, foreign) = (clients.issue(&["client.test"]), strangers.issue(&["client.test"]));
    for (port, own, expected) in [
        (443, Some(&valid), "DNS=client.test"),
        (443, Some(&foreign), "refused"),
        (443, None, "refused"),
        (444, Some(&valid), "DNS=client.test"),
        (444, Some(&foreign), "anonymous"),
        (444, None, "anonymous"),
    ] {
        for version in [&TLS12, &TLS13] {
            let calling = async {
                let config = gateway.ca.client(&[version], own).into();
                let mut stream = gateway.handshake(port, "example.test", &config).await?;
                send(&mut stream, "GET / HTTP/1.1\r\nhost: x\r\nx-forwarded-client-cert: DNS=forged\r\n\r\n").await
            };
            let response = calling.await;
            let header =
                response.as_ref().map_or("refused", |it| it.received("x-forwarded-client-cert").unwrap_or("anonymous"));
            assert!(header.ends_with(expected) && !header.contains("forged"), "port {port}, {version:?}: {header}");
        }
    }
}

#[tokio::test]
async fn authorization_service_gets_the_principal_of_a_valid_client_certificate() {
    let clients = Ca::new("clients");
    let validation = json!({"roots": clients.0.pem(), "is_optional": true});
    let filters = json!([{"type": "ExternalAuth", "backend": "auth", "is_grpc": true, "request_headers": ["a"]}]);
    let listener =
        json!({"name": "web", "port": 443, "protocol": "Https", "client_validation": validation, "filters": filters});
    for (issuer, is_named) in [(&clients, true), (&Ca::new("strangers"), false)] {
        let gateway = Gateway::with(json!([listener])).await;
        let service = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let row = testing::plain_backend("auth", &[service.local_addr().unwrap()]);
        gateway.table.apply(vec![(row.name(), Some(row))]);
        let config = gateway.ca.client(&[&TLS13], Some(&issuer.issue(&["client.test"]))).into();
        let mut stream = gateway.handshake(443, "example.test", &config).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut connection = h2::server::handshake(soon(service.accept()).await.unwrap().0).await.unwrap();
        let (mut call, _reply) = soon(connection.accept()).await.unwrap().unwrap();
        gateway.tasks.spawn(async move { drop(connection.accept().await) });
        let message = soon(call.body_mut().data()).await.unwrap().unwrap();
        // Field 4 of a peer, with 11 bytes.
        assert_eq!(String::from_utf8_lossy(&message).contains("\x22\x0bclient.test"), is_named);
    }
}

#[tokio::test]
async fn passthrough_reads_only_the_name() {
    let listener = json!({"name": "db", "port": 443, "protocol": "TlsPassthrough", "hostname": "shop.test"});
    let gateway = Gateway::with(json!([listener])).await;
    let sized = |before: &[u8], content: &[u8]| [before, &(content.len() as u16).to_be_bytes(), content].concat();
    let extension = |name: &str| sized(&[0, 0], &sized(&[], &sized(&[0], name.as_bytes())));
    for (extensions, passes) in [
        (extension("shop.test"), true),
        (extension("Shop.test:443"), true),
        (extension("shop.test:443.other.test"), false),
        // The backend might read the other one.
        ([extension("shop.test"), extension("admin.test")].concat(), false),
    ] {
        // TLS 1.1 with one CBC suite.
        let body = [&[3, 2][..], &[7; 32], &[0, 0, 2, 0, 0x2f, 1, 0], &sized(&[], &extensions)].concat();
        let hello = sized(&[22, 3, 1], &sized(&[1, 0], &body));
        assert_eq!(echoes(&mut gateway.connect(443).await, &hello).await, passes, "{}", extensions.escape_ascii());
    }
}

/// The certificate that `openssl x509 -req` makes of `leaf`: without a version and extensions.
fn as_version_1(leaf: &rcgen::Certificate, signer: &Ca) -> Vec<u8> {
    let element = |tag: u8, content: &[u8]| match (content.len() as u16).to_be_bytes() {
        [0, short @ ..0x80] => [&[tag, short], content].concat(),
        [0, low] => [&[tag, 0x81, low], content].concat(),
        [high, low] => [&[tag, 0x82, high, low], content].concat(),
    };
    let certificate = Any::from_der(leaf.der()).unwrap().1.data;
    let mut rest = Any::from_der(certificate).unwrap().1.data;
    let fields = [(); 7].map(|()| rest.split_off(..rest.len() - Any::from_der(rest).unwrap().0.len()).unwrap());
    let signed = element(0x30, &fields[1..].concat());
    let signature = [vec![0], rcgen::SigningKey::sign(signer.0.key(), &signed).unwrap()].concat();
    element(0x30, &[&signed, fields[2], &element(3, &signature)].concat())
}

#[tokio::test]
async fn client_may_have_a_certificate_of_version_1_or_a_trusted_self_signed_one() {
    let clients = Ca::new("clients");
    let impostor = Ca::new("clients");
    let listener = |port: u16, is_optional: bool| {
        let validation = json!({"roots": clients.0.pem(), "is_optional": is_optional});
        json!({"name": port.to_string(), "port": port, "protocol": "Https", "client_validation": validation})
    };
    let gateway = Gateway::with(json!([listener(443, false), listener(444, true)])).await;
    let leaf = clients.issue(&["a"]);
    let rsa = clients.certify(&["a"], KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap());
    let mut expired = CertificateParams::default();
    expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let expired = expired.signed_by(&leaf.key, &clients.0).unwrap();
    for (case, certificate, key, expected) in [
        ("ECDSA", as_version_1(&leaf.certificate, &clients), &leaf.key, ["named", "named"]),
        ("RSA", as_version_1(&rsa.certificate, &clients), &rsa.key, ["named", "named"]),
        ("forged", as_version_1(&leaf.certificate, &impostor), &leaf.key, ["refused", "anonymous"]),
        ("expired", as_version_1(&expired, &clients), &leaf.key, ["refused", "anonymous"]),
        ("stolen", as_version_1(&leaf.certificate, &clients), impostor.0.key(), ["refused", "refused"]),
        ("trusted", clients.0.der().to_vec(), clients.0.key(), ["named", "named"]),
        ("untrusted", impostor.0.der().to_vec(), impostor.0.key(), ["refused", "anonymous"]),
    ] {
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
        let key = lictor_identity::material::provider().key_provider.load_private_key(key).unwrap();
        let own = Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![certificate.into()], key)));
        for (version, port) in [(&TLS12, 443), (&TLS12, 444), (&TLS13, 443), (&TLS13, 444)] {
            let mut config = gateway.ca.client(&[version], None);
            config.client_auth_cert_resolver = Arc::clone(&own) as _;
            let calling = async {
                let mut stream = gateway.handshake(port, "example.test", &config.into()).await?;
                send(&mut stream, "GET / HTTP/1.1\r\nhost: x\r\n\r\n").await
            };
            let identity = |it: Response| it.received("x-forwarded-client-cert").map_or("anonymous", |_| "named");
            assert_eq!(calling.await.map_or("refused", identity), expected[port as usize - 443], "{case} {version:?}");
        }
    }
}
