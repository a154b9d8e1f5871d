//! The production transport over real sockets: what comes out of `accept`, and rotation without a restart.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::mesh_ca::LEAF_LIFETIME;
use lictor_identity::{KeyedChain, Roots, RpcMaterial, RpcTrust, TlsTransport};
use lictor_runtime::resolver::Provider;
use lictor_runtime::transport::{ALPN_LOGIN, ALPN_RAFT, ALPN_RPC, Boxed};
use lictor_runtime::{PeerIdentity, Resolver, Tasks, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::fixture::*;

async fn listening(material: &Arc<RpcMaterial>, tasks: &Tasks) -> (TlsTransport, String) {
    let any = "127.0.0.1:0".parse().unwrap();
    let transport = TlsTransport::listening(any, Arc::clone(material), Resolver::from_system(), tasks).await.unwrap();
    let address = transport.local_address().unwrap().to_string();
    (transport, address)
}

fn material(fixture: &Fixture, own: Option<KeyedChain>) -> Arc<RpcMaterial> {
    RpcMaterial::new(tls_at(now()), Arc::clone(&fixture.trust), own)
}

fn dialler(material: Arc<RpcMaterial>) -> TlsTransport {
    TlsTransport::dialling(material, Resolver::from_system())
}

#[tokio::test]
async fn authenticated_peers_exchange_data() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let (server, address) = listening(&material(&fixture, Some(fixture.server())), &tasks).await;
    let client = dialler(material(&fixture, Some(fixture.client().chain().clone())));
    let (accepted, dialled) = tokio::join!(server.accept(), client.dial(&address, ALPN_RPC));
    let (mut accepted, mut dialled) = (accepted.unwrap(), dialled.unwrap());
    assert_eq!(accepted.peer, PeerIdentity::Client { node: "node-1".into() });
    assert_eq!(accepted.protocol, ALPN_RPC);
    assert_eq!(accepted.valid_for, Some(LEAF_LIFETIME), "it ends with the certificate");
    dialled.write_all(b"ping").await.unwrap();
    dialled.flush().await.unwrap();
    let mut received = [0; 4];
    accepted.stream.read_exact(&mut received).await.unwrap();
    accepted.stream.write_all(b"pong").await.unwrap();
    accepted.stream.flush().await.unwrap();
    dialled.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"pong");
    assert!(tasks.stop(Duration::from_secs(5)).await);
    assert_eq!(server.accept().await.err().unwrap().kind(), std::io::ErrorKind::BrokenPipe);
}

#[tokio::test]
async fn dial_uses_bind_address_when_routable() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let (server, address) = listening(&material(&fixture, Some(fixture.server())), &tasks).await;
    for (bound, seen) in [("127.0.0.9", "127.0.0.9:"), ("0.0.0.0", "127.0.0.1:"), ("::1", "127.0.0.1:")] {
        let client = dialler(material(&fixture, None)).with_source(bound.parse().unwrap());
        let _dialled = client.dial(&address, ALPN_LOGIN).await.unwrap();
        let from = server.accept().await.unwrap().address;
        assert!(from.starts_with(seen), "bound to {bound}, and seen as {from}");
    }
}

/// A provider that returns the same addresses for every query.
struct FixedAddresses(Vec<IpAddr>);

impl Provider for FixedAddresses {
    fn find<'a>(&'a self, _: &'a str) -> Boxed<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move { Ok(self.0.clone()) })
    }
}

#[tokio::test]
async fn name_with_several_addresses_expands_to_each() {
    let fixture = Fixture::new();
    let behind = async |found: &[[u8; 4]]| {
        let found = found.iter().map(|address| IpAddr::from(*address)).collect();
        let resolver = Resolver::from_system().with_provider(Arc::new(FixedAddresses(found)));
        let transport = TlsTransport::dialling(material(&fixture, None), resolver);
        transport.all_behind("provider=k8s namespace=own:8300").await
    };
    assert_eq!(behind(&[[10, 0, 0, 1], [10, 0, 0, 2]]).await, ["10.0.0.1:8300", "10.0.0.2:8300"]);
    assert_eq!(
        behind(&[[10, 0, 0, 1]]).await,
        ["provider=k8s namespace=own:8300"],
        "the configured address is shown unresolved"
    );
}

#[tokio::test]
async fn rejected_and_silent_peers_do_not_block_others() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let (server, address) = listening(&material(&fixture, Some(fixture.server())), &tasks).await;
    let _silent = TcpStream::connect(&address).await.unwrap();
    let mut garbage = TcpStream::connect(&address).await.unwrap();
    garbage.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    // A workload that tries raft: its handshake passes, its classification does not, and the stream just ends.
    let workload = dialler(material(&fixture, Some(fixture.workload("web").chain().clone())));
    if let Ok(mut refused) = workload.dial(&address, ALPN_RAFT).await {
        assert!(!matches!(refused.read(&mut [0; 1]).await, Ok(1..)));
    }
    let other_server = dialler(material(&fixture, Some(fixture.server())));
    let (accepted, dialled) = tokio::join!(server.accept(), other_server.dial(&address, ALPN_RAFT));
    let accepted = accepted.unwrap();
    assert_eq!((accepted.peer, accepted.valid_for), (PeerIdentity::Server, None));
    assert!(dialled.is_ok());
    tasks.stop(Duration::from_secs(5)).await;
}

/// A serialized ClientHello.
fn hello(fixture: &Fixture) -> Vec<u8> {
    let config = tls_at(now()).rpc_client(None, &fixture.trust, ALPN_LOGIN).unwrap();
    let mut client = rustls::ClientConnection::new(config, fixture.trust.server_name().clone()).unwrap();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}

#[tokio::test]
async fn thousand_stalled_handshakes_do_not_block_others() {
    const LIMIT: Duration = Duration::from_secs(3);
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let own = material(&fixture, Some(fixture.server()));
    own.limit_accepted(LIMIT, 0);
    let client = dialler(material(&fixture, Some(fixture.client().chain().clone())));
    for payload in [Vec::new(), hello(&fixture)] {
        let (server, address) = listening(&own, &tasks).await;
        // Loopback is exempt from per-address limits, so it can simulate a thousand peers.
        let mut silent = Vec::new();
        for _ in 0..1_000 {
            let mut stream = TcpStream::connect(&address).await.unwrap();
            stream.write_all(&payload).await.unwrap();
            silent.push(stream);
        }
        let both = async { tokio::join!(server.accept(), client.dial(&address, ALPN_RPC)) };
        // None of them may hold a permit while the server waits for it.
        let (accepted, dialled) = timeout(2 * LIMIT, both).await.expect("it waits for those before it");
        assert_eq!(accepted.unwrap().peer, PeerIdentity::Client { node: "node-1".into() });
        dialled.unwrap();
        let ended = timeout(3 * LIMIT, silent[0].read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "a silent client times out");
    }
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn oversized_client_hello_is_rejected() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let own = material(&fixture, Some(fixture.server()));
    own.limit_accepted(Duration::from_secs(600), 0);
    let (_server, address) = listening(&own, &tasks).await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    // A partial TLS record that declares a length of 16 KiB.
    let mut half = vec![0_u8; 12_000];
    half[..5].copy_from_slice(&[22, 3, 1, 0x40, 0]);
    stream.write_all(&half).await.unwrap();
    let ended = timeout(Duration::from_secs(10), stream.read(&mut [0; 1])).await;
    assert!(!matches!(ended.expect("it is waited for"), Ok(1..)));
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn only_login_is_dialled_until_certificate_is_set() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let (server, address) = listening(&material(&fixture, Some(fixture.server())), &tasks).await;
    let own = material(&fixture, None);
    let client = dialler(Arc::clone(&own));
    let error = client.dial(&address, ALPN_RPC).await.err().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::NotConnected);
    let (accepted, dialled) = tokio::join!(server.accept(), client.dial(&address, ALPN_LOGIN));
    assert_eq!(accepted.unwrap().peer, PeerIdentity::Anonymous);
    dialled.unwrap();
    own.set_own(fixture.client().chain().clone());
    let (accepted, _dialled) = tokio::join!(server.accept(), client.dial(&address, ALPN_RPC));
    assert_eq!(accepted.unwrap().peer, PeerIdentity::Client { node: "node-1".into() });
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn replaced_roots_apply_to_next_handshake() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let (server, address) = listening(&material(&fixture, Some(fixture.server())), &tasks).await;
    let next = mesh(fixture.domain().as_str());
    let id = lictor_identity::SpiffeId::client(fixture.domain(), "dc1", "node-2").unwrap();
    fixture.trust.set_mesh_roots(fixture.domain().clone(), next.root_pem()).unwrap();
    // The old member first: if it were still taken, it would come out of `accept` before the new one.
    let old = dialler(material(&fixture, Some(fixture.client().chain().clone())));
    if let Ok(mut refused) = old.dial(&address, ALPN_RPC).await {
        assert!(!matches!(refused.read(&mut [0; 1]).await, Ok(1..)));
    }
    let new = dialler(material(&fixture, Some(credential(&next, &id).chain().clone())));
    let (accepted, _dialled) = tokio::join!(server.accept(), new.dial(&address, ALPN_RPC));
    assert_eq!(accepted.unwrap().peer, PeerIdentity::Client { node: "node-2".into() });

    // The server authority too: a dialler that has the new one refuses the old server.
    let other = Fixture::new();
    fixture.trust.set_server_roots(Roots::from_pem(other.server_ca.certificate_pem()).unwrap());
    assert!(new.dial(&address, ALPN_LOGIN).await.is_err());
    tasks.stop(Duration::from_secs(5)).await;
}

#[tokio::test]
async fn dial_error_names_address() {
    let fixture = Fixture::new();
    let closed = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = closed.local_addr().unwrap().to_string();
    drop(closed);
    let client = dialler(material(&fixture, None));
    let error = client.dial(&address, ALPN_LOGIN).await.err().unwrap().to_string();
    assert!(error.contains(&address) && error.contains("refused"), "{error}");
    assert_eq!(client.accept().await.err().unwrap().kind(), std::io::ErrorKind::Unsupported);
    let roots = Roots::from_pem(fixture.server_ca.certificate_pem()).unwrap();
    assert!(RpcTrust::new(roots, "no spaces", "consul").is_err());
}

#[tokio::test]
async fn restarted_server_shakes_hands_only_with_servers_until_it_has_the_mesh_roots() {
    let fixture = Fixture::new();
    let tasks = Tasks::new();
    let trust = RpcTrust::new(Roots::from_pem(fixture.server_ca.certificate_pem()).unwrap(), "dc1", "consul").unwrap();
    let loading = RpcMaterial::new(tls_at(now()), Arc::new(trust), Some(fixture.server()));
    let loaded = material(&fixture, Some(fixture.server()));
    loading.expect_mesh_roots();
    loaded.expect_mesh_roots();
    let (_loading, loading_address) = listening(&loading, &tasks).await;
    let (server, loaded_address) = listening(&loaded, &tasks).await;
    let agent = dialler(material(&fixture, Some(fixture.client().chain().clone())));
    assert!(agent.dial(&loading_address, ALPN_RPC).await.is_err());
    assert!(agent.dial(&loaded_address, ALPN_RPC).await.is_ok());
    assert!(server.dial(&loading_address, ALPN_RPC).await.is_ok());
}

#[tokio::test]
async fn peer_that_has_hung_up_gets_no_server_hello() {
    let fixture = Fixture::new();
    let (_server, address) = listening(&material(&fixture, Some(fixture.server())), &Tasks::new()).await;
    // Blocking calls, so that the listener runs only after the hang-up.
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    io::Write::write_all(&mut stream, &hello(&fixture)).unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    stream.set_nonblocking(true).unwrap();
    assert_eq!(TcpStream::from_std(stream).unwrap().read_to_end(&mut Vec::new()).await.unwrap(), 0);
}
