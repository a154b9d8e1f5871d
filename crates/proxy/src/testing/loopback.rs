//! An outbound proxy, an inbound proxy and an echo server, over loopback.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use lictor_identity::{Credential, Credentials, CredentialsPublisher, Tls};
use lictor_runtime::{Clock, Resolver, SeededRng, SystemClock, SystemRng, Tasks};
use lictor_types::{Action, Intention};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{LIMIT, instance, intention, spiffe_id};
use crate::inbound::intention::{IntentionsPublisher, Rules};
use crate::inbound::{Drain, Inbound, Intentions, MeshPorts};
use crate::io::Connections;
use crate::io::socket::BoundPort;
use crate::outbound::{self, Dialer, Outbound, Upstream};
use crate::plans::PlanSource;
use crate::telemetry::Counters;

/// An echo server that closes after its client does.
pub struct Application {
    pub address: SocketAddr,
    taken: Arc<AtomicUsize>,
}

impl Application {
    pub async fn start(tasks: &Tasks) -> Self {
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

    /// A server that the test runs itself.
    #[cfg(test)]
    pub(crate) fn at(address: SocketAddr) -> Self {
        Self { address, taken: Arc::default() }
    }

    pub fn taken(&self) -> usize {
        self.taken.load(Ordering::SeqCst)
    }
}

/// The inbound side of `web`, listening.
pub struct Web {
    pub address: SocketAddr,
    pub counters: Arc<Counters>,
    pub drain: Drain,
    pub connections: Connections,
    pub credentials: CredentialsPublisher,
    intentions: IntentionsPublisher,
}

impl Web {
    /// With neither certificate nor intentions.
    pub fn closed(application: &Application, tasks: &Tasks) -> Self {
        Self::closed_at(Arc::new(SystemClock), application, tasks)
    }

    /// Like `closed`, validating certificates against `clock`.
    pub fn closed_at(clock: Arc<dyn Clock>, application: &Application, tasks: &Tasks) -> Self {
        let (credentials, credentials_read) = Credentials::closed();
        let (intentions, intentions_read) = Intentions::closed();
        let inbound = Inbound {
            service: "web".parse().unwrap(),
            application: application.address.ip().into(),
            main_port: application.address.port(),
            ports: MeshPorts::default(),
            serves_taps: true,
            external: None,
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

    pub fn open(application: &Application, tasks: &Tasks, credential: Credential, intentions: Vec<Intention>) -> Self {
        let web = Self::closed(application, tasks);
        web.credentials.publish(credential);
        web.allow(intentions);
        web
    }

    pub fn allow(&self, intentions: Vec<Intention>) {
        self.intentions.publish(Rules::of_tcp("web", intentions, false));
    }

    /// Takes the intentions from `plans` from now on.
    pub fn follow(&self, plans: Arc<dyn PlanSource>, tasks: &Tasks) {
        tasks.spawn(self.intentions.clone().follow(plans, "web".parse().unwrap(), None));
    }
}

/// The outbound side of a caller of `web`.
pub struct Caller {
    pub local: SocketAddr,
    pub counters: Arc<Counters>,
    pub upstream: Arc<Upstream>,
}

impl Caller {
    pub fn start(tasks: &Tasks, credential: Credential, instances: &[SocketAddr]) -> Self {
        let (publisher, credentials) = Credentials::closed();
        publisher.publish(credential);
        let caller = Self::with(credentials, Arc::new(SystemClock), tasks);
        let instances: Vec<_> = instances.iter().map(|address| instance("web", &address.to_string())).collect();
        caller.upstream.update(&instances);
        caller
    }

    /// A caller with no endpoints yet, validating certificates against `clock`.
    pub fn with(credentials: Credentials, clock: Arc<dyn Clock>, tasks: &Tasks) -> Self {
        let upstream = Arc::new(Upstream::new("web".parse().unwrap(), spiffe_id("web")));
        let dialer = Dialer {
            tls: Tls::new(clock),
            credentials,
            resolver: Resolver::from_system(),
            locality: None,
            rng: Arc::new(SeededRng::new(5)),
            connections: Connections::limited_to(outbound::MAX_CONNECTIONS),
            idle: Connections::limited_to(10),
            counters: Arc::default(),
            tasks: tasks.clone(),
            rejections: Arc::default(),
            own_address: None,
            ports: Arc::default(),
        };
        let listener = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap().listen().unwrap();
        let local = listener.local_addr().unwrap();
        let counters = Arc::clone(&dialer.counters);
        tasks.spawn(Outbound::new(Arc::clone(&upstream), dialer).serve(listener));
        Self { local, counters, upstream }
    }

    /// Sends `bytes`, half-closes, and reads the response to EOF.
    pub async fn call(&self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let talk = async {
            let (mut reader, mut writer) = TcpStream::connect(self.local).await?.into_split();
            let sending = async {
                writer.write_all(bytes).await?;
                writer.shutdown().await
            };
            let mut response = Vec::new();
            let (sent, read) = tokio::join!(sending, reader.read_to_end(&mut response));
            sent.and(read).map(|_| response)
        };
        timeout(LIMIT, talk).await.expect("a call ends")
    }
}

/// Waits until `counter` reaches `value`. The other end of the connection increments it asynchronously.
pub async fn counted(counter: &AtomicU64, value: u64) {
    let reached = async {
        while counter.load(Ordering::Relaxed) < value {
            tokio::task::yield_now().await;
        }
    };
    timeout(LIMIT, reached).await.expect("it is counted");
    assert_eq!(counter.load(Ordering::Relaxed), value);
}

pub fn from_api() -> Vec<Intention> {
    vec![intention("api", "web", Action::Allow)]
}

pub async fn with_tasks<F: Future<Output = ()>>(test: impl FnOnce(Tasks) -> F) {
    let tasks = Tasks::new();
    test(tasks.clone()).await;
    assert!(tasks.stop(LIMIT).await, "every task stops when it is cancelled");
}
