//! Authentication and protocol authorization on the RPC port, tested with real in-memory handshakes.

use std::sync::Arc;
use std::time::Duration;

use crate::fixture::*;
use lictor_identity::{KeyedChain, PeerError, RpcTrust, ServerCa, SpiffeId};
use lictor_runtime::PeerIdentity;
use lictor_runtime::transport::{ALPN_LOGIN, ALPN_RAFT, ALPN_RPC};
use rustls::pki_types::CertificateDer;

/// Dials a server as `own`; the outer error is the handshake's as the server saw it, the inner one the classification's.
async fn dial(
    fixture: &Fixture,
    own: Option<&KeyedChain>,
    protocol: &str,
) -> Result<Result<PeerIdentity, PeerError>, String> {
    let tls = tls_at(now());
    let listener = tls.rpc_server(&fixture.server(), &fixture.trust).unwrap();
    let dialler = tls.rpc_client(own, &fixture.trust, protocol).unwrap();
    let (server, _client) = shake(listener, dialler, fixture.trust.server_name().clone()).await;
    let server = server.map_err(|error| error.to_string())?;
    let session = server.get_ref().1;
    Ok(fixture.trust.classify(session.peer_certificates(), session.alpn_protocol(), now()))
}

#[tokio::test]
async fn server_may_use_raft_and_rpc() {
    let fixture = Fixture::new();
    for protocol in [ALPN_RAFT, ALPN_RPC] {
        assert_eq!(dial(&fixture, Some(&fixture.server()), protocol).await.unwrap().unwrap(), PeerIdentity::Server);
    }
}

#[tokio::test]
async fn clients_and_workloads_use_rpc_under_own_identity() {
    let fixture = Fixture::new();
    let client = dial(&fixture, Some(fixture.client().chain()), ALPN_RPC).await.unwrap().unwrap();
    assert_eq!(client, PeerIdentity::Client { node: "node-1".into() });
    let workload = dial(&fixture, Some(fixture.workload("web").chain()), ALPN_RPC).await.unwrap().unwrap();
    assert_eq!(workload, PeerIdentity::Workload { service: "web".into() });
}

#[tokio::test]
async fn cve_2021_37219_no_certificate_of_the_mesh_speaks_raft() {
    let fixture = Fixture::new();
    let server_uri = SpiffeId::Server { trust_domain: fixture.domain().clone(), datacenter: "dc1".parse().unwrap() };
    for chain in [
        fixture.client().chain().clone(),
        fixture.workload("web").chain().clone(),
        forged_by_mesh(&fixture.mesh, vec![dns("server.dc1.consul"), uri(&fixture.service("web"))]),
        forged_by_mesh(&secondary(&fixture.mesh, "dc2"), vec![dns("server.dc1.consul"), uri(&fixture.service("web"))]),
    ] {
        let refused = dial(&fixture, Some(&chain), ALPN_RAFT).await.unwrap();
        assert!(matches!(refused, Err(PeerError::Role { .. })), "{refused:?}");
    }
    // These are not even let through the handshake, on any protocol.
    for names in
        [vec![dns("server.dc1.consul")], vec![uri(&server_uri)], vec![dns("server.dc1.consul"), uri(&server_uri)]]
    {
        for protocol in [ALPN_RAFT, ALPN_RPC] {
            assert!(dial(&fixture, Some(&forged_by_mesh(&fixture.mesh, names.clone())), protocol).await.is_err());
        }
    }
}

#[tokio::test]
async fn only_login_is_allowed_without_certificate() {
    let fixture = Fixture::new();
    assert_eq!(dial(&fixture, None, ALPN_LOGIN).await.unwrap().unwrap(), PeerIdentity::Anonymous);
    for protocol in [ALPN_RAFT, ALPN_RPC] {
        let refused = dial(&fixture, None, protocol).await.unwrap();
        assert!(matches!(refused, Err(PeerError::NoCertificate { .. })), "{refused:?}");
    }
}

#[tokio::test]
async fn login_ignores_client_certificate() {
    let fixture = Fixture::new();
    let peer = dial(&fixture, Some(&fixture.server()), ALPN_LOGIN).await.unwrap().unwrap();
    assert_eq!(peer, PeerIdentity::Anonymous);
}

#[tokio::test]
async fn unknown_or_missing_protocol_is_rejected() {
    let fixture = Fixture::new();
    assert!(dial(&fixture, Some(&fixture.server()), "http/1.1").await.is_err());
    let chain: Vec<CertificateDer<'static>> = fixture.server().certificates().to_vec();
    for protocol in [None, Some(&b"raft/2"[..]), Some(&b"\xff"[..])] {
        let refused = fixture.trust.classify(Some(&chain), protocol, now());
        assert!(matches!(refused, Err(PeerError::Protocol(_))), "{refused:?}");
    }
}

#[tokio::test]
async fn foreign_ca_certificates_are_rejected() {
    let fixture = Fixture::new();
    let other = Fixture::new();
    for chain in [other.server(), other.client().chain().clone(), other.workload("web").chain().clone()] {
        assert!(dial(&fixture, Some(&chain), ALPN_RPC).await.is_err());
    }
}

#[tokio::test]
async fn server_ca_certificate_without_exact_name_is_rejected() {
    let fixture = Fixture::new();
    let ca = &fixture.server_ca;
    let exact = forged(ca.certificate_pem(), ca.key_pem(), vec![dns("server.dc1.consul")]);
    assert_eq!(dial(&fixture, Some(&exact), ALPN_RPC).await.unwrap().unwrap(), PeerIdentity::Server);
    for names in [
        vec![dns("localhost")],
        vec![dns("*.dc1.consul")],
        vec![dns("server.*.consul")],
        vec![dns("server.dc2.other")],
        vec![uri(&fixture.service("web"))],
    ] {
        let chain = forged(ca.certificate_pem(), ca.key_pem(), names);
        assert!(dial(&fixture, Some(&chain), ALPN_RPC).await.is_err());
    }
}

#[tokio::test]
async fn remote_server_may_use_rpc_but_not_raft() {
    let fixture = Fixture::new();
    let ca = &fixture.server_ca;
    let chain = forged(ca.certificate_pem(), ca.key_pem(), vec![dns("server.dc2.consul")]);
    let peer = dial(&fixture, Some(&chain), ALPN_RPC).await.unwrap().unwrap();
    assert_eq!(peer, PeerIdentity::ServerElsewhere { datacenter: "dc2".into() });
    let refused = dial(&fixture, Some(&chain), ALPN_RAFT).await.unwrap();
    assert!(matches!(refused, Err(PeerError::Role { .. })), "{refused:?}");
    // Nor does a server pass as one of another datacenter.
    let tls = tls_at(now());
    let dialler = tls.rpc_client(Some(&fixture.server()), &fixture.trust, ALPN_RPC).unwrap();
    let listener = tls.rpc_server(&fixture.server(), &fixture.trust).unwrap();
    let (_, dialled) = shake(listener, dialler, fixture.trust.server_name_in("dc2").unwrap()).await;
    assert!(dialled.is_err());
}

#[tokio::test]
async fn mesh_certificate_with_two_uris_or_foreign_scope_is_rejected() {
    let fixture = Fixture::new();
    let secondary = SpiffeId::client(fixture.domain(), "dc2", "node-1").unwrap();
    let foreign = SpiffeId::client(&"other.consul".parse().unwrap(), "dc1", "node-1").unwrap();
    for names in [
        vec![uri(&fixture.service("web")), uri(&fixture.service("admin"))],
        vec![uri(&fixture.service("web")), uri(&fixture.service("web"))],
        vec![uri(&secondary)],
        vec![uri(&foreign)],
        vec![dns("web")],
    ] {
        assert!(dial(&fixture, Some(&forged_by_mesh(&fixture.mesh, names)), ALPN_RPC).await.is_err());
    }
}

#[tokio::test]
async fn old_trust_domain_is_accepted_while_its_root_is_trusted() {
    let (fixture, next) = (Fixture::new(), mesh("after.consul"));
    let roots = format!("{}{}", next.root_pem(), fixture.mesh.root_pem());
    for (roots, is_known) in [(roots.as_str(), true), (next.root_pem(), false)] {
        fixture.trust.set_mesh_roots(next.trust_domain().clone(), roots).unwrap();
        assert_eq!(dial(&fixture, Some(fixture.client().chain()), ALPN_RPC).await.is_ok(), is_known);
    }
}

#[tokio::test]
async fn a_workload_cannot_sign_certificates_for_others() {
    let fixture = Fixture::new();
    let request = lictor_identity::SigningRequest::create(&fixture.service("web")).unwrap();
    let leaf = fixture
        .mesh
        .sign_leaf(
            &request.csr_pem,
            &fixture.service("web"),
            Duration::from_secs(3600),
            now(),
            &lictor_runtime::SystemRng,
        )
        .unwrap();
    let issued = forged(&leaf.leaf_pem, &request.key_pem, vec![uri(&fixture.service("admin"))]);
    let intermediate = fixture.workload("x").chain().certificates()[1].clone();
    let chain = [issued.certificates(), &[intermediate]].concat();
    let refused = fixture.trust.classify(Some(&chain), Some(ALPN_RPC.as_bytes()), now());
    let Err(PeerError::Untrusted(why)) = refused else { panic!("{refused:?}") };
    assert!(why.to_string().contains("EndEntityUsedAsCa"), "{why}");
    assert!(dial(&fixture, Some(&issued), ALPN_RPC).await.is_err());
}

#[tokio::test]
async fn expired_certificates_are_refused_on_both_sides() {
    let fixture = Fixture::new();
    let later = tls_at(now() + Duration::from_secs(4 * 24 * 3600));
    let listener = later.rpc_server(&fixture.server(), &fixture.trust).unwrap();
    let client = fixture.client();
    let dialler = later.rpc_client(Some(client.chain()), &fixture.trust, ALPN_RPC).unwrap();
    let (server, _) = shake(listener, dialler, fixture.trust.server_name().clone()).await;
    assert!(server.unwrap_err().to_string().to_lowercase().contains("expired"));

    let much_later = tls_at(now() + Duration::from_secs(3 * 365 * 24 * 3600));
    let listener = much_later.rpc_server(&fixture.server(), &fixture.trust).unwrap();
    let dialler = much_later.rpc_client(None, &fixture.trust, ALPN_LOGIN).unwrap();
    let (_, client) = shake(listener, dialler, fixture.trust.server_name().clone()).await;
    assert!(client.unwrap_err().to_string().to_lowercase().contains("expired"));
}

#[tokio::test]
async fn client_accepts_only_servers_of_its_datacenter() {
    let fixture = Fixture::new();
    let tls = tls_at(now());
    let stranger = ServerCa::create("dc1", "consul", now()).unwrap();
    for (presented, accepted) in [
        (fixture.server(), true),
        (server_of(&stranger, "dc1"), false),
        (server_of(&fixture.server_ca, "dc2"), false),
        (fixture.client().chain().clone(), false),
        (forged_by_mesh(&fixture.mesh, vec![dns("server.dc1.consul"), uri(&fixture.service("web"))]), false),
    ] {
        let listener = server_presenting(&presented, &fixture.trust);
        let dialler = tls.rpc_client(None, &fixture.trust, ALPN_LOGIN).unwrap();
        let (_, client) = shake(listener, dialler, fixture.trust.server_name().clone()).await;
        assert_eq!(client.is_ok(), accepted, "{client:?}");
    }
}

#[tokio::test]
async fn only_servers_authenticate_before_mesh_roots_are_set() {
    let fixture = Fixture::new();
    let roots = lictor_identity::Roots::from_pem(fixture.server_ca.certificate_pem()).unwrap();
    let trust = Arc::new(RpcTrust::new(roots, "dc1", "consul").unwrap());
    let bare = Fixture { trust, ..Fixture::new() };
    let classify = |chain: &KeyedChain| bare.trust.classify(Some(chain.certificates()), Some(b"h2"), now());
    assert!(matches!(classify(fixture.client().chain()), Err(PeerError::Untrusted(_))));
    assert_eq!(classify(&fixture.server()).unwrap(), PeerIdentity::Server);
}
