//! TCP connections that follow each other on one mTLS connection.

mod twin;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use lictor_identity::{Credentials, MeshCa, Tls};
use lictor_proxy_config::UpstreamPlan;
use lictor_runtime::{Clock, SystemClock, Tasks};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::inbound::Phase;
use crate::telemetry::Counters;
use crate::testing::loopback::{Application, Caller, Web, counted, from_api, with_tasks};
use crate::testing::{LIMIT, certificate, instance, mesh_ca};

struct Mesh {
    ca: MeshCa,
    application: Application,
    web: Web,
    api: Caller,
}

/// The system's time, plus what the test adds.
#[derive(Debug, Default)]
struct Ahead(Mutex<Duration>);

impl Clock for Ahead {
    fn now(&self) -> SystemTime {
        SystemClock.now() + *self.0.lock()
    }
}

impl Mesh {
    /// With one idle connection.
    async fn start(tasks: &Tasks) -> Self {
        let (ca, application) = (mesh_ca(), Application::start(tasks).await);
        let web = Web::open(&application, tasks, certificate(&ca, "web"), from_api());
        let api = Caller::start(tasks, certificate(&ca, "api"), &[web.address]);

        call_and_rest(&api).await;
        Self { ca, application, web, api }
    }
}

fn handshakes(counters: &Counters) -> u64 {
    counters.handshakes[0].load(Ordering::Relaxed)
}

fn idle(caller: &Caller) -> usize {
    let plan = caller.upstream.plan();
    plan.targets().flat_map(|target| target.endpoints()).map(|endpoint| endpoint.pool().counts()[0]).sum()
}

/// Makes a call, and waits until its mTLS connection is idle.
async fn call_and_rest(caller: &Caller) {
    assert_eq!(caller.call(b"hello").await.unwrap(), b"hello");

    let rested = async {
        while idle(caller) == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(LIMIT, rested).await.expect("the connection is pooled");
}

#[tokio::test]
async fn connections_share_one_handshake_and_are_each_counted() {
    with_tasks(|tasks| async move {
        let Mesh { application, web, api, .. } = Mesh::start(&tasks).await;
        for _ in 0..9 {
            call_and_rest(&api).await;
        }

        assert_eq!([handshakes(&api.counters), handshakes(&web.counters)], [1, 1]);
        assert_eq!((application.taken(), web.counters.carried.load(Ordering::Relaxed)), (10, 10));
        assert_eq!(web.counters.traffic.forth.load(Ordering::Relaxed), 50);
    })
    .await;
}

#[tokio::test]
async fn plan_without_reuse_makes_a_handshake_for_each_connection() {
    with_tasks(|tasks| async move {
        let Mesh { web, api, .. } = Mesh::start(&tasks).await;
        api.upstream.apply(UpstreamPlan::direct("web", "dc1", &[instance("web", &web.address.to_string())]));

        for _ in 0..3 {
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
        assert_eq!(handshakes(&api.counters), 4);
    })
    .await;
}

#[tokio::test]
async fn new_deny_applies_to_the_next_connection() {
    with_tasks(|tasks| async move {
        let Mesh { application, web, api, .. } = Mesh::start(&tasks).await;
        web.allow(Vec::new());

        assert!(api.call(b"hello").await.is_err());
        counted(&web.counters.denied, 1).await;
        assert_eq!((application.taken(), handshakes(&web.counters)), (1, 1));
    })
    .await;
}

#[tokio::test]
async fn new_roots_of_the_service_apply_to_the_next_connection() {
    with_tasks(|tasks| async move {
        let Mesh { ca, application, web, api } = Mesh::start(&tasks).await;
        web.credentials.publish(certificate(&ca, "web").with_roots(mesh_ca().root_pem()).unwrap());

        assert!(api.call(b"hello").await.is_err());
        assert_eq!(application.taken(), 1);
    })
    .await;
}

#[tokio::test]
async fn each_side_checks_expiry_and_the_caller_its_roots() {
    for change in ["service's clock", "caller's clock", "caller's roots"] {
        with_tasks(|tasks| async move {
            let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
            let (of_web, of_api) = (Arc::new(Ahead::default()), Arc::new(Ahead::default()));
            let web = Web::closed_at(Arc::clone(&of_web) as _, &application, &tasks);
            let (publisher, credentials) = Credentials::closed();
            let api = Caller::with(credentials, Arc::clone(&of_api) as _, &tasks);

            // The handshake is just before the expiry, so that its own lifetime does not end first.
            let (own, served) = (certificate(&ca, "api"), certificate(&ca, "web"));
            let left = own.chain().not_after().duration_since(SystemClock.now()).unwrap();
            for clock in [&of_web, &of_api] {
                *clock.0.lock() = left - Duration::from_secs(25);
            }
            publisher.publish(own);
            web.credentials.publish(served);
            web.allow(from_api());
            api.upstream.update(&[instance("web", &web.address.to_string())]);
            call_and_rest(&api).await;

            match change {
                "service's clock" => *of_web.0.lock() += Duration::from_secs(30),
                "caller's clock" => *of_api.0.lock() += Duration::from_secs(30),
                _ => publisher.publish(certificate(&ca, "api").with_roots(mesh_ca().root_pem()).unwrap()),
            }
            assert!(api.call(b"hello").await.is_err(), "{change}");
            assert_eq!(application.taken(), 1, "{change}");
        })
        .await;
    }
}

#[tokio::test]
async fn idle_connection_takes_no_permit_and_the_next_connection_needs_one() {
    with_tasks(|tasks| async move {
        let Mesh { application, web, api, .. } = Mesh::start(&tasks).await;
        timeout(LIMIT, web.connections.all_closed()).await.unwrap();
        let _permits: Vec<_> = std::iter::from_fn(|| web.connections.enter()).collect();

        assert!(api.call(b"hello").await.is_err());
        assert_eq!((application.taken(), web.counters.full.load(Ordering::Relaxed)), (1, 1));
    })
    .await;
}

#[tokio::test]
async fn drained_instance_closes_its_idle_connection_and_the_call_moves() {
    with_tasks(|tasks| async move {
        let Mesh { ca, application, web, api } = Mesh::start(&tasks).await;
        let other = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());
        api.upstream.update(&[web.address, other.address].map(|address| instance("web", &address.to_string())));

        timeout(LIMIT, web.drain.finish(&web.connections, Instant::now() + 2 * LIMIT)).await.unwrap();
        assert_eq!(web.drain.phase(), Phase::Drained);
        for _ in 0..4 {
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
        assert_eq!((application.taken(), other.counters.carried.load(Ordering::Relaxed)), (5, 4));
    })
    .await;
}

#[tokio::test]
async fn silent_idle_connection_is_replaced_and_the_application_sees_one_connection() {
    with_tasks(|tasks| async move {
        let (ca, application) = (mesh_ca(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&ca, "web"), from_api());

        // A firewall that forgets its first connection: that passes no more bytes towards the caller.
        let firewall = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[firewall.local_addr().unwrap()]);
        let (forget, forgotten) = tokio::sync::oneshot::channel::<()>();
        let connect =
            async move || (firewall.accept().await.unwrap().0, TcpStream::connect(web.address).await.unwrap());
        tasks.spawn(async move {
            let (mut near, mut far) = connect().await;
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => panic!("the first connection has closed"),
                _ = forgotten => {}
            }

            let second = async {
                let (mut near, mut far) = connect().await;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            };
            let _ = tokio::join!(tokio::io::copy(&mut near, &mut far), second);
        });

        call_and_rest(&api).await;
        drop(forget);
        tokio::task::yield_now().await;

        assert_eq!(api.call(b"again").await.unwrap(), b"again");
        assert_eq!((application.taken(), handshakes(&api.counters)), (2, 2));
    })
    .await;
}

/// Without ALPN it is an older sidecar or Envoy. With `h2` it rejects other offers, as Go does.
#[tokio::test]
async fn instance_without_reuse_gets_plain_mtls() {
    for (protocols, failed_handshakes) in [(Vec::new(), 0), (vec![b"h2".to_vec()], 1)] {
        with_tasks(|tasks| async move {
            let ca = mesh_ca();
            let mut config = Tls::new(Arc::new(SystemClock)).mesh_server(&certificate(&ca, "web")).unwrap();
            Arc::make_mut(&mut config).alpn_protocols = protocols;
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let api = Caller::start(&tasks, certificate(&ca, "api"), &[listener.local_addr().unwrap()]);

            tasks.spawn(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    let Ok(mut stream) = TlsAcceptor::from(Arc::clone(&config)).accept(socket).await else { continue };
                    let mut request = Vec::new();
                    stream.read_to_end(&mut request).await.unwrap();
                    stream.write_all(&request.to_ascii_uppercase()).await.unwrap();
                    stream.shutdown().await.unwrap();
                }
            });

            for _ in 0..3 {
                assert_eq!(api.call(b"hello").await.unwrap(), b"HELLO");
            }
            assert_eq!(api.counters.handshakes[1].load(Ordering::Relaxed), failed_handshakes);
        })
        .await;
    }
}
