//! Sidecar mTLS authentication, tested with real in-memory handshakes.

use std::time::Duration;

use crate::fixture::*;
use lictor_identity::key_exchange::KeyExchanges;
use lictor_identity::{Credential, KeyedChain, SpiffeId, SpokenTls, mesh_server_name, peer_spiffe_id};
use lictor_runtime::Bug;
use rustls::pki_types::ServerName;

fn name() -> ServerName<'static> {
    ServerName::try_from("web.default.dc1.internal.example").unwrap()
}

/// Returns whether the handshake succeeded on the (inbound, outbound) side.
async fn meet(inbound: &Credential, outbound: &Credential, expected: &SpiffeId) -> (bool, bool) {
    let tls = tls_at(now());
    let (server, client) =
        shake(tls.mesh_server(inbound).unwrap(), tls.mesh_client(outbound, expected).unwrap(), name()).await;
    (server.is_ok(), client.is_ok())
}

/// A sidecar that presents a forged chain on its inbound side, dialled by `web`.
async fn web_takes(fixture: &Fixture, presented: &KeyedChain, expected: &SpiffeId) -> bool {
    let tls = tls_at(now());
    let listener = server_presenting(presented, &fixture.trust);
    let dialler = tls.mesh_client(&fixture.workload("web"), expected).unwrap();
    shake(listener, dialler, name()).await.1.is_ok()
}

/// A dialler that presents a forged chain, as the inbound side of `api` sees it.
async fn api_takes(fixture: &Fixture, presented: Option<&KeyedChain>) -> bool {
    let tls = tls_at(now());
    let api = fixture.workload("api");
    let dialler = tls.rpc_client(presented, &fixture.trust, "any").unwrap();
    let mut dialler = (*dialler).clone();
    dialler.alpn_protocols.clear();
    dialler.dangerous().set_certificate_verifier(std::sync::Arc::new(Gullible));
    shake(tls.mesh_server(&api).unwrap(), std::sync::Arc::new(dialler), name()).await.0.is_ok()
}

/// Accepts any server, so that only the server can fail the handshake.
#[derive(Debug)]
struct Gullible;

impl rustls::client::danger::ServerCertVerifier for Gullible {
    fn verify_server_cert(
        &self,
        _end_entity: &rustls::pki_types::CertificateDer<'_>,
        _intermediates: &[rustls::pki_types::CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: rustls::pki_types::UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &rustls::pki_types::CertificateDer<'_>,
        _signed: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &rustls::pki_types::CertificateDer<'_>,
        _signed: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        lictor_identity::material::provider().signature_verification_algorithms.supported_schemes()
    }
}

#[tokio::test]
async fn services_authenticate_each_other() {
    let fixture = Fixture::new();
    let tls = tls_at(now());
    let (api, web) = (fixture.workload("api"), fixture.workload("web"));
    let expected = fixture.service("api");
    let server_name = mesh_server_name(&expected).unwrap();
    let (server, client) =
        shake(tls.mesh_server(&api).unwrap(), tls.mesh_client(&web, &expected).unwrap(), server_name).await;
    let (server, client) = (server.unwrap(), client.unwrap());
    assert_eq!(peer_spiffe_id(server.get_ref().1.peer_certificates().unwrap()).unwrap(), fixture.service("web"));
    assert_eq!(peer_spiffe_id(client.get_ref().1.peer_certificates().unwrap()).unwrap(), expected);
    assert_eq!(server.get_ref().1.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
    assert_eq!(server.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
}

#[tokio::test]
async fn key_exchange_is_post_quantum_unless_one_side_lacks_it_and_needs_no_retry() {
    let fixture = Fixture::new();
    let (api, web) = (fixture.workload("api"), fixture.workload("web"));
    let (on, off) = (tls_at(now()), tls_at(now()).without_post_quantum());

    for (inbound, outbound, expected) in [(&on, &on, [2, 0, 0]), (&on, &off, [0, 2, 0]), (&off, &on, [0, 2, 0])] {
        let counts = KeyExchanges::default();
        let mesh = (inbound.mesh_server(&api), outbound.mesh_client(&web, &fixture.service("api")), name());
        let rpc = (
            inbound.rpc_server(&fixture.server(), &fixture.trust),
            outbound.rpc_client(None, &fixture.trust, "login/1"),
            fixture.trust.server_name().clone(),
        );

        for (server, client, name) in [mesh, rpc] {
            let (server, client) = shake(server.unwrap(), client.unwrap(), name).await;
            let (server, _client) = (server.unwrap(), client.unwrap());
            assert_eq!(server.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
            counts.count(server.get_ref().1);
        }
        assert_eq!(counts.take(), expected);
    }
}

#[tokio::test]
async fn namespaced_names_authenticate_at_any_length() {
    let (fixture, tls) = (Fixture::new(), tls_at(now()));
    let (namespace, name) = ("n".repeat(63), "a".repeat(63));
    for (service, labels) in [
        ("shop_api".to_owned(), "shop_api.default.".to_owned()),
        (format!("{namespace}_{name}"), format!("{name}.{namespace}.")),
    ] {
        let (leaf, expected) = (fixture.workload(&service), fixture.service(&service));
        let server_name = mesh_server_name(&expected).unwrap();
        assert!(server_name.to_str().starts_with(&labels), "{server_name:?}");
        let (server, client) =
            shake(tls.mesh_server(&leaf).unwrap(), tls.mesh_client(&leaf, &expected).unwrap(), server_name).await;
        client.unwrap();
        assert_eq!(peer_spiffe_id(server.unwrap().get_ref().1.peer_certificates().unwrap()).unwrap(), expected);
    }
}

#[tokio::test]
async fn unexpected_service_is_rejected() {
    let fixture = Fixture::new();
    let (_, taken) = meet(&fixture.workload("evil"), &fixture.workload("web"), &fixture.service("api")).await;
    assert!(!taken);
}

#[tokio::test]
async fn service_name_match_is_case_insensitive() {
    let fixture = Fixture::new();
    assert_eq!(meet(&fixture.workload("Api"), &fixture.workload("web"), &fixture.service("api")).await, (true, true));
}

#[test]
fn injected_fault_is_detected() {
    assert!(Bug::AnyServiceIsMeant.is_noticed_by(unexpected_service_is_rejected));
}

#[tokio::test]
async fn foreign_root_is_rejected_on_both_sides() {
    let (fixture, other) = (Fixture::new(), Fixture::new());
    let (inbound, outbound) = (fixture.workload("api"), other.workload("web"));
    assert_eq!(meet(&inbound, &outbound, &fixture.service("api")).await, (false, false));
    assert!(!api_takes(&fixture, Some(outbound.chain())).await);
}

#[tokio::test]
async fn two_uris_are_rejected_on_both_sides() {
    let fixture = Fixture::new();
    for names in [
        vec![uri(&fixture.service("api")), uri(&fixture.service("admin"))],
        vec![uri(&fixture.service("admin")), uri(&fixture.service("api"))],
    ] {
        let forged = forged_by_mesh(&fixture.mesh, names);
        assert!(!web_takes(&fixture, &forged, &fixture.service("api")).await);
        assert!(!api_takes(&fixture, Some(&forged)).await);
    }
}

#[tokio::test]
async fn dns_sans_do_not_establish_identity() {
    let fixture = Fixture::new();
    let sni = dns("web.default.dc1.internal.example");
    assert!(!web_takes(&fixture, &forged_by_mesh(&fixture.mesh, vec![sni.clone()]), &fixture.service("api")).await);
    assert!(
        !web_takes(
            &fixture,
            &forged_by_mesh(&fixture.mesh, vec![sni, uri(&fixture.service("evil"))]),
            &fixture.service("api")
        )
        .await
    );
    assert!(
        web_takes(
            &fixture,
            &forged_by_mesh(&fixture.mesh, vec![uri(&fixture.service("api"))]),
            &fixture.service("api")
        )
        .await
    );
}

#[tokio::test]
async fn inbound_requires_service_certificate() {
    let fixture = Fixture::new();
    assert!(api_takes(&fixture, Some(fixture.workload("web").chain())).await);
    assert!(!api_takes(&fixture, None).await);
    assert!(!api_takes(&fixture, Some(fixture.client().chain())).await);
    assert!(!api_takes(&fixture, Some(&fixture.server())).await);
    let foreign = SpiffeId::service(&"other.consul".parse().unwrap(), "dc1", "web").unwrap();
    assert!(!api_takes(&fixture, Some(&forged_by_mesh(&fixture.mesh, vec![uri(&foreign)]))).await);
}

#[tokio::test]
async fn expired_peer_is_rejected_on_both_sides() {
    let fixture = Fixture::new();
    let later = tls_at(now() + Duration::from_secs(4 * 24 * 3600));
    let (api, web) = (fixture.workload("api"), fixture.workload("web"));
    let dialler = later.mesh_client(&web, &fixture.service("api")).unwrap();
    let (_, client) = shake(tls_at(now()).mesh_server(&api).unwrap(), dialler, name()).await;
    assert!(client.unwrap_err().to_string().to_lowercase().contains("expired"));
    let dialler = tls_at(now()).mesh_client(&web, &fixture.service("api")).unwrap();
    let (server, _) = shake(later.mesh_server(&api).unwrap(), dialler, name()).await;
    assert!(server.unwrap_err().to_string().to_lowercase().contains("expired"));
}

#[tokio::test]
async fn leaves_of_two_intermediates_trust_each_other() {
    let fixture = Fixture::new();
    let next = with_new_intermediate(&fixture.mesh);
    assert_ne!(next.intermediate_pem(), fixture.mesh.intermediate_pem());
    let (api, web) = (fixture.workload("api"), credential(&next, &fixture.service("web")));
    assert_eq!(meet(&api, &web, &fixture.service("api")).await, (true, true));
    assert_eq!(meet(&web, &api, &fixture.service("web")).await, (true, true));
}

#[tokio::test]
async fn datacenters_trust_each_other_across_root_rotation() {
    let fixture = Fixture::new();
    let next = with_new_root(&fixture.mesh, 384);
    let of_web = SpiffeId::service(fixture.domain(), "dc2", "web").unwrap();
    // Api knows the first root alone.
    let api = fixture.workload("api");
    for mesh in [&fixture.mesh, &next] {
        let web = credential(&secondary(mesh, "dc2"), &of_web);
        let web = web.with_roots(&format!("{}{}", fixture.mesh.root_pem(), next.root_pem())).unwrap();
        assert_eq!(meet(&api, &web, &fixture.service("api")).await, (true, true));
        assert_eq!(meet(&web, &api, &of_web).await, (true, true));
        assert!(!meet(&web, &api, &fixture.service("web")).await.1, "that is another one, of dc1");
    }
}

#[tokio::test]
async fn old_root_verifies_cross_signed_leaves() {
    let fixture = Fixture::new();
    let mut before = with_new_intermediate(&fixture.mesh);
    for key_bits in [256, 384, 521, 256] {
        let next = with_new_root(&before, key_bits);
        let next = lictor_identity::MeshCa::from_parts(&next.to_parts()).unwrap();
        let old_api = credential(&before, &fixture.service("api"));
        // Trusting only the new root does not verify the old leaf, so both roots are distributed.
        let web = credential(&next, &fixture.service("web"));
        assert_eq!(meet(&old_api, &web, &fixture.service("api")).await, (false, false), "{key_bits}");
        let web = web.with_roots(&format!("{}{}", before.root_pem(), next.root_pem())).unwrap();
        assert_eq!(meet(&old_api, &web, &fixture.service("api")).await, (true, true), "{key_bits}");
        assert_eq!(meet(&web, &old_api, &fixture.service("web")).await, (true, true), "{key_bits}");
        let new_api = credential(&next, &fixture.service("api"));
        assert_eq!(meet(&new_api, &web, &fixture.service("api")).await, (true, true), "{key_bits}");
        before = next;
    }
}

#[tokio::test]
async fn roots_of_two_trust_domains_verify_both() {
    let (before, after) = (mesh("before.consul"), mesh("after.consul"));
    let roots = format!("{}{}", before.root_pem(), after.root_pem());
    let leaf = |mesh: &lictor_identity::MeshCa, service: &str| {
        let id = SpiffeId::service(mesh.trust_domain(), "dc1", service).unwrap();
        (credential(mesh, &id), id)
    };
    let ((web, _), (api, expected)) = (leaf(&before, "web"), leaf(&after, "api"));
    assert_eq!(meet(&api, &web, &expected).await, (false, false), "each knows its own");
    let (web, api) = (web.with_roots(&roots).unwrap(), api.with_roots(&roots).unwrap());
    // The caller may still expect the upstream's old trust domain.
    for expected in [expected.clone(), expected.clone().in_domain(before.trust_domain())] {
        assert_eq!(meet(&api, &web, &expected).await, (true, true));
    }
    let other = SpiffeId::service(before.trust_domain(), "dc1", "db").unwrap();
    assert!(!meet(&api, &web, &other).await.1, "another service is another one in every domain");
}

#[tokio::test]
async fn https_negotiates_tls_1_2_and_1_3_with_configured_suites() {
    let fixture = Fixture::new();
    let chosen = rustls::CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256;
    for spoken in [SpokenTls::default(), SpokenTls { cipher_suites: vec![chosen], ..SpokenTls::default() }] {
        let listener = tls_at(now()).https_server(&fixture.server(), None, &spoken).unwrap();
        for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
            let mut dialler = rustls::ClientConfig::builder_with_provider(lictor_identity::material::provider())
                .with_protocol_versions(&[version])
                .unwrap()
                .dangerous()
                .with_custom_certificate_verifier(std::sync::Arc::new(Gullible))
                .with_no_client_auth();
            dialler.alpn_protocols = vec![b"http/1.1".to_vec()];
            let (server, client) = shake(listener.clone(), dialler.into(), name()).await;
            let server = server.unwrap();
            assert_eq!(server.get_ref().1.protocol_version(), Some(version.version));
            let suite = server.get_ref().1.negotiated_cipher_suite().unwrap().suite();
            let is_limited = !spoken.cipher_suites.is_empty() && *version == rustls::version::TLS12;
            assert_eq!(suite == chosen, is_limited, "{suite:?}");
            assert!(client.is_ok());
        }
    }
}
