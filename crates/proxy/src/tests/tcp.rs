//! Tests of the outbound proxy against the inbound proxy, over loopback, with certificates from a real mesh CA.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use lictor_agent_core::proxy::plans::{PlanWatcher, registration};
use lictor_identity::mesh_ca::LEAF_LIFETIME;
use lictor_identity::{Credential, Credentials, CredentialsPublisher, MeshCa, SigningRequest, Tls, renewal_moment};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::{Clock, Resolver, Rng, SeededRng, SystemClock, SystemRng, Tasks};
use lictor_types::{Action, Intention};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::certificate::{Leaf, keep_roots};
use crate::connections::Connections;
use crate::drain::{Drain, Phase};
use crate::inbound::Inbound;
use crate::intention as intentions;
use crate::intention::{Intentions, IntentionsPublisher, Rules};
use crate::mesh_ports::MeshPorts;
use crate::metrics::Counters;
use crate::outbound::{self, Dialer, Outbound};
use crate::socket::BoundPort;
use crate::testing::{LIMIT, Servers, authority, certificate, instance, intention, spiffe_id, trust_domain};
use crate::upstream::Upstream;

/// Larger than every buffer on the way.
const BULK: usize = 8 * 1024 * 1024 + 3;

/// An echo server that closes after its client does.
struct Application {
    address: SocketAddr,
    taken: Arc<AtomicUsize>,
}

impl Application {
    async fn start(tasks: &Tasks) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let taken = Arc::new(AtomicUsize::new(0));
        let (counter, owner) = (Arc::clone(&taken), tasks.clone());
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                counter.fetch_add(1, Ordering::SeqCst);
                owner.spawn(async move {
                    let (mut reader, mut writer) = stream.into_split();
                    let _ = tokio::io::copy(&mut reader, &mut writer).await;
                    let _ = writer.shutdown().await;
                });
            }
        });
        Self { address, taken }
    }

    fn taken(&self) -> usize {
        self.taken.load(Ordering::SeqCst)
    }
}

/// The inbound side of `web`, listening.
struct Web {
    address: SocketAddr,
    counters: Arc<Counters>,
    drain: Drain,
    connections: Connections,
    credentials: CredentialsPublisher,
    intentions: IntentionsPublisher,
}

impl Web {
    /// With neither certificate nor intentions.
    fn closed(application: &Application, tasks: &Tasks) -> Self {
        Self::closed_at(Arc::new(SystemClock), application, tasks)
    }

    /// Like `closed`, validating certificates against `clock`.
    fn closed_at(clock: Arc<dyn Clock>, application: &Application, tasks: &Tasks) -> Self {
        let (credentials, credentials_read) = Credentials::closed();
        let (intentions, intentions_read) = Intentions::closed();
        let inbound = Inbound {
            service: "web".parse().unwrap(),
            application: application.address,
            ports: MeshPorts::default(),
            tls: Tls::new(clock),
            rng: Arc::new(SystemRng),
            credentials: credentials_read,
            intentions: intentions_read,
            handshakes: Connections::limited_to(10),
            connections: Connections::limited_to(10),
            counters: Arc::default(),
            drain: Drain::new(),
            tasks: tasks.clone(),
        };
        let listener = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap().listen().unwrap();
        let web = Self {
            address: listener.local_addr().unwrap(),
            counters: Arc::clone(&inbound.counters),
            drain: inbound.drain.clone(),
            connections: inbound.connections.clone(),
            credentials,
            intentions,
        };
        tasks.spawn(inbound.serve(listener));
        web
    }

    fn open(application: &Application, tasks: &Tasks, credential: Credential, intentions: Vec<Intention>) -> Self {
        let web = Self::closed(application, tasks);
        web.credentials.publish(credential);
        web.allow(intentions);
        web
    }

    fn allow(&self, intentions: Vec<Intention>) {
        self.intentions.publish(Rules::of_tcp("web", intentions, false));
    }
}

/// The outbound side of a caller of `web`.
struct Caller {
    local: SocketAddr,
    counters: Arc<Counters>,
    upstream: Arc<Upstream>,
}

impl Caller {
    fn start(tasks: &Tasks, credential: Credential, instances: &[SocketAddr]) -> Self {
        let (publisher, credentials) = Credentials::closed();
        publisher.publish(credential);
        let caller = Self::with(credentials, Arc::new(SystemClock), tasks);
        let rows: Vec<_> = instances.iter().map(|address| instance("web", &address.to_string())).collect();
        caller.upstream.update(&rows);
        caller
    }

    /// A caller with no endpoints yet, validating certificates against `clock`.
    fn with(credentials: Credentials, clock: Arc<dyn Clock>, tasks: &Tasks) -> Self {
        let upstream = Arc::new(Upstream::new("web".parse().unwrap(), spiffe_id("web")));
        let dialer = Dialer {
            tls: Tls::new(clock),
            credentials,
            resolver: Resolver::from_system(),
            locality: None,
            rng: Arc::new(SeededRng::new(5)),
            connections: Connections::limited_to(outbound::MAX_CONNECTIONS),
            counters: Arc::default(),
            tasks: tasks.clone(),
        };
        let listener = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap().listen().unwrap();
        let local = listener.local_addr().unwrap();
        let counters = Arc::clone(&dialer.counters);
        tasks.spawn(Outbound { upstream: Arc::clone(&upstream), dialer }.serve(listener));
        Self { local, counters, upstream }
    }

    /// Sends `bytes`, half-closes, and reads the response to EOF.
    async fn call(&self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let talk = async {
            let (mut reader, mut writer) = TcpStream::connect(self.local).await?.into_split();
            let sending = async {
                writer.write_all(bytes).await?;
                writer.shutdown().await
            };
            let mut answer = Vec::new();
            let (sent, read) = tokio::join!(sending, reader.read_to_end(&mut answer));
            sent.and(read).map(|_| answer)
        };
        timeout(LIMIT, talk).await.expect("a call ends")
    }
}

/// Waits until `counter` reaches `value`. The other end of the connection increments it asynchronously.
async fn counted(counter: &AtomicU64, value: u64) {
    let reached = async {
        while counter.load(Ordering::Relaxed) < value {
            tokio::task::yield_now().await;
        }
    };
    timeout(LIMIT, reached).await.expect("it is counted");
    assert_eq!(counter.load(Ordering::Relaxed), value);
}

fn plans(servers: &Arc<Servers>) -> Arc<PlanWatcher> {
    Arc::new(PlanWatcher { queries: servers.watcher(), datacenter: "dc1".into(), default_allow: false })
}

fn follow_intentions(servers: &Arc<Servers>, publisher: IntentionsPublisher) -> impl Future<Output = ()> + use<> {
    let web = "web".parse().unwrap();
    let proxy = registration(&web);
    intentions::follow(plans(servers), web, proxy, publisher)
}

fn follow_instances(servers: &Arc<Servers>, upstream: &Arc<Upstream>) -> impl Future<Output = ()> + use<> {
    let declared = lictor_types::service::Upstream::new("web".into());
    Arc::clone(upstream).follow(plans(servers), registration(&"api".parse().unwrap()), declared)
}

fn from_api() -> Vec<Intention> {
    vec![intention("api", "web", Action::Allow)]
}

async fn with_tasks<F: Future<Output = ()>>(test: impl FnOnce(Tasks) -> F) {
    let tasks = Tasks::new();
    test(tasks.clone()).await;
    assert!(tasks.stop(LIMIT).await, "every task ends when it is told to");
}

#[tokio::test]
async fn allowed_connection_is_proxied_intact_with_half_close() {
    with_tasks(|tasks| async move {
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&authority, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[web.address]);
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
        let web = Web::open(&application, &tasks, certificate(&authority(), "web"), vec![]);
        let mut plain = TcpStream::connect(web.address).await.unwrap();
        plain.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n").await.unwrap();
        // The proxy may send a plaintext TLS alert before EOF or a reset.
        let mut answer = Vec::new();
        let _ = timeout(LIMIT, plain.read_to_end(&mut answer)).await.expect("it is closed");
        counted(&web.counters.handshake_failed, 1).await;
        assert_eq!(application.taken(), 0);
    })
    .await;
}

#[tokio::test]
async fn client_certificate_from_foreign_ca_is_rejected() {
    with_tasks(|tasks| async move {
        let (ours, theirs) = (authority(), authority());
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

fn chained_to(authority: &MeshCa, service: &str, roots_pem: &str) -> Credential {
    let (id, now) = (spiffe_id(service), SystemClock.now());
    let request = SigningRequest::create(&id).unwrap();
    let hour = Duration::from_secs(3600);
    let leaf = authority.sign_leaf(&request.csr_pem, &id, hour, now, &SystemRng).unwrap();
    assert_eq!(*authority.trust_domain(), trust_domain());
    Credential::from_pem(&leaf.chain_pem, &request.key_pem, roots_pem, now).unwrap()
}

#[tokio::test]
async fn instance_with_wrong_identity_receives_no_data() {
    with_tasks(|tasks| async move {
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let impostor = Web::open(&application, &tasks, certificate(&authority, "other"), from_api());
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[impostor.address]);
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
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&authority, "web"), from_api());
        let other = Caller::start(&tasks, certificate(&authority, "other"), &[web.address]);
        assert!(other.call(b"hello").await.is_err());
        counted(&web.counters.denied, 1).await;
        assert_eq!(application.taken(), 0);
    })
    .await;
}

#[tokio::test]
async fn denial_closes_only_affected_connection_within_a_second() {
    with_tasks(|tasks| async move {
        let (servers, application) = (Servers::new(), Application::start(&tasks).await);
        let authority = authority();
        let web = Web::closed(&application, &tasks);
        web.credentials.publish(certificate(&authority, "web"));
        servers.set_intentions(vec![intention("*", "web", Action::Allow)]);
        let (connections, address) = (web.connections.clone(), web.address);
        tasks.spawn(follow_intentions(&servers, web.intentions));
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[address]);
        let other = Caller::start(&tasks, certificate(&authority, "other"), &[address]);
        while api.call(b"ready?").await.is_err() {}
        timeout(LIMIT, connections.all_closed()).await.unwrap();

        let mut denied = TcpStream::connect(api.local).await.unwrap();
        let mut kept = TcpStream::connect(other.local).await.unwrap();
        for stream in [&mut denied, &mut kept] {
            stream.write_all(b"x").await.unwrap();
            assert_eq!(timeout(LIMIT, stream.read_u8()).await.unwrap().unwrap(), b'x');
        }
        servers.set_intentions(vec![intention("api", "web", Action::Deny), intention("*", "web", Action::Allow)]);
        let end = timeout(Duration::from_secs(1), denied.read_u8()).await.expect("it is closed within a second");
        assert!(end.is_err(), "a connection that is cut does not look like one that ended: {end:?}");
        kept.write_all(b"y").await.unwrap();
        assert_eq!(timeout(LIMIT, kept.read_u8()).await.unwrap().unwrap(), b'y');
    })
    .await;
}

#[tokio::test]
async fn inbound_fails_closed_without_certificate_or_intentions() {
    with_tasks(|tasks| async move {
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::closed(&application, &tasks);
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[web.address]);
        assert!(api.call(b"hello").await.is_err());
        web.allow(from_api());
        assert!(api.call(b"hello").await.is_err(), "intentions alone do not open");
        web.credentials.publish(certificate(&authority, "web"));
        assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        web.credentials.withdraw();
        assert!(api.call(b"hello").await.is_err(), "a withdrawn certificate closes");
        assert_eq!(web.counters.closed.load(Ordering::Relaxed), 3);

        let second = Web::closed(&application, &tasks);
        second.credentials.publish(certificate(&authority, "web"));
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[second.address]);
        assert!(api.call(b"hello").await.is_err(), "a certificate alone does not open");
        assert_eq!(second.counters.closed.load(Ordering::Relaxed), 1);
        assert_eq!(application.taken(), 1);
    })
    .await;
}

#[tokio::test]
async fn failed_connect_retries_another_instance() {
    with_tasks(|tasks| async move {
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&authority, "web"), from_api());
        let impostor = Web::open(&application, &tasks, certificate(&authority, "other"), from_api());
        // Bound to reserve the port, but not listening, so it refuses connections.
        let gone = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let instances = [gone.address(), impostor.address, web.address];
        for _ in 0..10 {
            let api = Caller::start(&tasks, certificate(&authority, "api"), &instances);
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
    })
    .await;
}

#[tokio::test]
async fn upstream_without_instances_fails_fast() {
    with_tasks(|tasks| async move {
        let api = Caller::start(&tasks, certificate(&authority(), "api"), &[]);
        let error = api.call(b"hello").await.unwrap_err();
        assert!(matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe), "{error}");
        assert_eq!(api.counters.unreachable.load(Ordering::Relaxed), 1);
    })
    .await;
}

#[tokio::test]
async fn server_outage_keeps_traffic_flowing_and_recovery_catches_up() {
    with_tasks(|tasks| async move {
        let (servers, application) = (Servers::new(), Application::start(&tasks).await);
        let authority = authority();
        let web = Web::closed(&application, &tasks);
        web.credentials.publish(certificate(&authority, "web"));
        servers.set_intentions(from_api());
        servers.set_instances("web", &[web.address.to_string()]);
        let denied = Arc::clone(&web.counters);
        tasks.spawn(follow_intentions(&servers, web.intentions));
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[]);
        tasks.spawn(follow_instances(&servers, &api.upstream));
        while api.call(b"ready?").await.is_err() {}

        servers.set_away(true);
        servers.set_intentions(vec![]);
        for _ in 0..3 {
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
        servers.set_away(false);
        let refused = async { while api.call(b"hello").await.is_ok() {} };
        timeout(LIMIT, refused).await.expect("the denial arrives");
        counted(&denied.denied, 1).await;
    })
    .await;
}

/// An RNG that always yields the latest renewal time.
struct Latest;

impl Rng for Latest {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(u8::MAX);
    }
}

/// Datadog, March 2023: the servers were down for hours. Here the outage starts just before both leaf renewals.
#[tokio::test]
async fn datadog_2023_calls_are_carried_for_24_hours_without_servers() {
    with_tasks(|tasks| async move {
        let (servers, application) = (Servers::new(), Application::start(&tasks).await);
        let web = Web::closed_at(servers.clock(), &application, &tasks);
        let (publisher, credentials) = Credentials::closed();
        let api = Caller::with(credentials.clone(), servers.clock(), &tasks);
        servers.set_leaf_lifetime(LEAF_LIFETIME);
        servers.set_intentions(from_api());
        servers.set_instances("web", &[web.address.to_string()]);
        let (told, roots) = watch::channel(None);
        tasks.spawn(keep_roots(servers.watcher(), told));
        for (service, publisher) in [("web", web.credentials), ("api", publisher)] {
            let watcher = QueryWatcher { rng: Arc::new(Latest), ..servers.watcher() };
            let (id, service) = (spiffe_id(service), service.parse().unwrap());
            tasks.spawn(Leaf { service, id, watcher, clock: servers.clock(), roots: roots.clone(), publisher }.keep());
        }
        tasks.spawn(follow_intentions(&servers, web.intentions));
        tasks.spawn(follow_instances(&servers, &api.upstream));
        while api.call(b"ready?").await.is_err() {}

        tokio::time::pause();
        let leaf = credentials.current().unwrap();
        let (begin, end) = (leaf.chain().not_before(), leaf.chain().not_after());
        let renewal = renewal_moment(begin, end, begin, u64::MAX);
        let left = renewal.duration_since(servers.clock().now()).unwrap();
        tokio::time::advance(left - Duration::from_secs(60)).await;
        servers.set_away(true);
        for _ in 0..24 {
            tokio::time::advance(Duration::from_secs(3600)).await;
            // Let pending retries run and fail.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::resume();
        assert!(Arc::ptr_eq(&credentials.current().unwrap(), &leaf), "nobody signed another one");
        assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
    })
    .await;
}

#[tokio::test]
async fn drain_keeps_open_connections_and_refuses_new_ones() {
    with_tasks(|tasks| async move {
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&authority, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[web.address]);
        let mut open = TcpStream::connect(api.local).await.unwrap();
        open.write_all(b"x").await.unwrap();
        assert_eq!(timeout(LIMIT, open.read_u8()).await.unwrap().unwrap(), b'x');
        tasks.spawn(web.drain.clone().run(std::future::ready(()), web.connections.clone(), LIMIT));
        web.drain.begin();
        // Deregistered, but callers may not know yet, so they are still served.
        assert_eq!(api.call(b"late").await.unwrap(), b"late");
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
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&authority, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[web.address]);
        let mut open = TcpStream::connect(api.local).await.unwrap();
        open.write_all(b"x").await.unwrap();
        assert_eq!(timeout(LIMIT, open.read_u8()).await.unwrap().unwrap(), b'x');
        web.drain.begin();
        web.drain.clone().run(std::future::ready(()), web.connections.clone(), Duration::from_millis(1)).await;
        assert!(timeout(LIMIT, open.read_u8()).await.expect("it is closed").is_err());
    })
    .await;
}

#[tokio::test]
async fn connections_over_limit_are_rejected() {
    with_tasks(|tasks| async move {
        let (authority, application) = (authority(), Application::start(&tasks).await);
        let web = Web::open(&application, &tasks, certificate(&authority, "web"), from_api());
        let api = Caller::start(&tasks, certificate(&authority, "api"), &[web.address]);
        let permits: Vec<_> = std::iter::from_fn(|| web.connections.enter()).collect();
        assert!(api.call(b"hello").await.is_err());
        assert_eq!(web.counters.full.load(Ordering::Relaxed), 1);
        drop(permits);
    })
    .await;
}
