//! Tests of the outbound proxy against the inbound proxy, over loopback, with certificates from a real mesh CA.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_identity::{Credential, MeshCa, SigningRequest};
use lictor_runtime::{Clock, SystemClock, SystemRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::inbound::Phase;
use crate::io::socket::BoundPort;
use crate::testing::loopback::{Application, Caller, Web, counted, from_api, with_tasks};
use crate::testing::{LIMIT, certificate, mesh_ca, spiffe_id, trust_domain};

/// Larger than every buffer on the way.
const BULK: usize = 8 * 1024 * 1024 + 3;

#[tokio::test]
async fn allowed_connection_is_proxied_intact_with_half_close() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[web.address]);
        assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        let bulk: Vec<u8> = (0..BULK).map(|at| (at % 251) as u8).collect();
        assert!(api.call(&bulk).await.unwrap() == bulk);
        assert_eq!(web.counters.traffic.forth.load(Ordering::Relaxed), BULK as u64 + 5);
        assert_eq!(web.counters.carried.load(Ordering::Relaxed), 2);
        timeout(LIMIT, web.connections.all_closed()).await.expect("nothing is left open");
    })
    .await;
}

#[tokio::test]
async fn plaintext_connection_never_reaches_application() {
    with_tasks(|tasks| async move {
        let application = Application::start(&tasks).await;
        let web = Web::open(&application, &tasks, certificate(&mesh_ca(), "web"), vec![]);
        let mut plain = TcpStream::connect(web.address).await.unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        // The proxy may send a plaintext TLS alert before EOF or a reset.
        let mut response = Vec::new();
        let _ = timeout(LIMIT, plain.read_to_end(&mut response)).await.expect("it is closed");
        counted(&web.counters.handshake_failed, 1).await;
        assert_eq!(application.taken(), 0);
    })
    .await;
}

#[tokio::test]
async fn client_certificate_from_foreign_ca_is_rejected() {
    with_tasks(|tasks| async move {
        let (ours, theirs) = (mesh_ca(), mesh_ca());
        let application = Application::start(&tasks).await;
        let web = Web::open(&application, &tasks, certificate(&ours, "web"), from_api());
        // The caller's chain is from a foreign CA with the same names. It trusts our CA, so only we can reject.
        let api = Caller::start(&tasks, chained_to(&theirs, "api", ours.root_pem()), &[web.address]);
        assert!(api.call(b"hello").await.is_err());
        counted(&web.counters.handshake_failed, 1).await;
        assert_eq!(application.taken(), 0);
    })
    .await;
}

fn chained_to(ca: &MeshCa, service: &str, roots_pem: &str) -> Credential {
    let (id, now) = (spiffe_id(service), SystemClock.now());
    let request = SigningRequest::create(&id).unwrap();
    let hour = Duration::from_secs(3600);
    let leaf = ca.sign_leaf(&request.csr_pem, &id, hour, now, &SystemRng).unwrap();
    assert_eq!(*ca.trust_domain(), trust_domain());
    Credential::from_pem(&leaf.chain_pem, &request.key_pem, roots_pem, now).unwrap()
}

#[tokio::test]
async fn instance_with_wrong_identity_receives_no_data() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let impostor = Web::open(&application, &tasks, certificate(&ca, "other"), from_api());
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[impostor.address]);
        assert!(api.call(b"secret").await.is_err());
        assert_eq!(api.counters.unreachable.load(Ordering::Relaxed), 1);
        counted(&impostor.counters.handshake_failed, 1).await;
        assert_eq!(application.taken(), 0);
    })
    .await;
}

#[tokio::test]
async fn denied_service_is_rejected() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        let other = Caller::start(&tasks, certificate(&ca, "other"), &[web.address]);
        assert!(other.call(b"hello").await.is_err());
        counted(&web.counters.denied, 1).await;
        assert_eq!(application.taken(), 0);
    })
    .await;
}

#[tokio::test]
async fn inbound_fails_closed_without_certificate_or_intentions() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::closed(&application, &tasks);
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[web.address]);
        assert!(api.call(b"hello").await.is_err());
        web.allow(from_api());
        assert!(api.call(b"hello").await.is_err(), "intentions alone do not open");
        web.credentials.publish(certificate(&ca, "web"));
        assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        web.credentials.withdraw();
        assert!(api.call(b"hello").await.is_err(), "a withdrawn certificate closes");
        assert_eq!(web.counters.closed.load(Ordering::Relaxed), 3);

        let second = Web::closed(&application, &tasks);
        second.credentials.publish(certificate(&ca, "web"));
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[second.address]);
        assert!(api.call(b"hello").await.is_err(), "a certificate alone does not open");
        assert_eq!(second.counters.closed.load(Ordering::Relaxed), 1);
        assert_eq!(application.taken(), 1);
    })
    .await;
}

#[tokio::test]
async fn failed_connect_retries_another_instance() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        let impostor = Web::open(&application, &tasks, certificate(&ca, "other"), from_api());
        // Bound to reserve the port, but not listening, so it refuses connections.
        let gone = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let instances = [gone.address(), impostor.address, web.address];
        for _ in 0..10 {
            let api = Caller::start(&tasks, certificate(&ca, "api"), &instances);
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
    })
    .await;
}

#[tokio::test]
async fn upstream_without_instances_fails_fast() {
    with_tasks(|tasks| async move {
        let api = Caller::start(&tasks, certificate(&mesh_ca(), "api"), &[]);
        let error = api.call(b"hello").await.unwrap_err();
        assert!(matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe), "{error}");
        assert_eq!(api.counters.unreachable.load(Ordering::Relaxed), 1);
    })
    .await;
}

#[tokio::test]
async fn drain_keeps_open_connections_and_refuses_new_ones() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[web.address]);
        let mut open = TcpStream::connect(api.local).await.unwrap();
        open.write_all(b"x").await.unwrap();
        assert_eq!(timeout(LIMIT, open.read_u8()).await.unwrap().unwrap(), b'x');
        web.drain.begin();
        // Deregistered, but callers may not know yet, so they are still served.
        assert_eq!(api.call(b"late").await.unwrap(), b"late");
        let (drain, connections) = (web.drain.clone(), web.connections.clone());
        tasks.spawn(async move { drain.finish(&connections, Instant::now() + 2 * LIMIT).await });
        web.drain.reached(Phase::Refusing).await;
        let refused = async { while TcpStream::connect(web.address).await.is_ok() {} };
        timeout(LIMIT, refused).await.expect("the port closes");
        open.write_all(b"y").await.unwrap();
        assert_eq!(timeout(LIMIT, open.read_u8()).await.unwrap().unwrap(), b'y');
        drop(open);
        timeout(LIMIT, web.drain.reached(Phase::Drained)).await.expect("the last call has ended");
    })
    .await;
}

#[tokio::test]
async fn drain_timeout_resets_open_connections() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[web.address]);
        let mut open = TcpStream::connect(api.local).await.unwrap();
        open.write_all(b"x").await.unwrap();
        assert_eq!(timeout(LIMIT, open.read_u8()).await.unwrap().unwrap(), b'x');
        web.drain.begin();
        web.drain.finish(&web.connections, Instant::now() + Duration::from_millis(1)).await;
        assert!(timeout(LIMIT, open.read_u8()).await.expect("it is closed").is_err());
    })
    .await;
}

#[tokio::test]
async fn connections_over_limit_are_rejected() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[web.address]);
        let permits: Vec<_> = std::iter::from_fn(|| web.connections.enter()).collect();
        assert!(api.call(b"hello").await.is_err());
        assert_eq!(web.counters.full.load(Ordering::Relaxed), 1);
        drop(permits);
    })
    .await;
}
