//! A cluster in one process, on one thread.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io::{self, Read, Write};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use lictor_config::RaftLog;
use lictor_eventually::{eventually, holds};
use lictor_runtime::fs::{Crash, MemoryFs};
use lictor_runtime::transport::{Accepted, Boxed, SharedTransport};
use lictor_runtime::{PeerIdentity, SeededRng, Stream, Tasks, Transport};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep};

use crate::raft::{
    Consensus, DataDirectory, Dependencies, Drive, Leader, LogOptions, RoleCounters, Server, ServerId, Settings,
    SnapshotView, StateMachine,
};

/// The timeout of every wait.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A state machine that remembers every envelope.
#[derive(Default)]
pub(super) struct Machine(pub Mutex<Vec<Vec<u8>>>);

impl StateMachine for Machine {
    fn apply(&self, envelopes: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut held = self.0.lock();
        envelopes
            .iter()
            .map(|envelope| {
                held.push(envelope.to_vec());
                held.len().to_string().into_bytes()
            })
            .collect()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(View(self.0.lock().clone()))
    }

    fn restore(&self, from: &mut dyn Read) -> io::Result<()> {
        let mut joined = Vec::new();
        from.read_to_end(&mut joined)?;
        let envelopes = crate::raft::batch::split(&joined).ok_or_else(|| io::Error::other("not a state"))?;
        *self.0.lock() = envelopes.into_iter().map(<[u8]>::to_vec).collect();
        Ok(())
    }
}

struct View(Vec<Vec<u8>>);

impl SnapshotView for View {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&crate::raft::batch::join(self.0.iter().map(|envelope| &envelope[..])))
    }
}

/// The faults injected into a stream.
#[derive(Default)]
struct Damage {
    /// Both ends know that it is gone.
    cut: AtomicBool,
    /// Data is dropped without an error.
    silent: AtomicBool,
    /// New data is dropped, but data in flight arrives.
    lossy: AtomicBool,
    /// Data toward the dialer is delayed.
    delayed: AtomicBool,
    /// Wakes the dialer when the delay ends.
    dialler: AtomicWaker,
    /// The rate at which each end can write, or 0 for any.
    bytes_per_second: AtomicU32,
}

/// One end of a stream that can break.
struct Link {
    inner: DuplexStream,
    has_dialled: bool,
    damage: Arc<Damage>,
    /// Completes when the last write has passed a link with a limited rate.
    transmission: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for Link {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.damage.cut.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if self.damage.silent.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        if self.has_dialled && self.damage.delayed.load(Ordering::Relaxed) {
            self.damage.dialler.register(context.waker());
            return Poll::Pending;
        }
        Pin::new(&mut self.inner).poll_read(context, into)
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.damage.cut.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if self.damage.silent.load(Ordering::Relaxed) || self.damage.lossy.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(bytes.len()));
        }

        let rate = self.damage.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return Pin::new(&mut self.inner).poll_write(context, bytes);
        }
        if let Some(transmission) = &mut self.transmission {
            std::task::ready!(transmission.as_mut().poll(context));
        }
        let piece = &bytes[..bytes.len().min(rate as usize / 10)];
        let written = std::task::ready!(Pin::new(&mut self.inner).poll_write(context, piece))?;
        self.transmission = Some(Box::pin(sleep(Duration::from_secs(written as u64) / rate)));
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[derive(Default)]
struct Wires {
    listeners: BTreeMap<String, mpsc::Sender<Stream>>,
    isolated: Vec<String>,
    silent: Vec<String>,
    /// The rate of the streams that a server dials from now on.
    rates: BTreeMap<String, u32>,
    links: Vec<(String, String, Arc<Damage>)>,
    dialing_threads: BTreeSet<String>,
}

impl Wires {
    fn damage(&self, address: &str, how: impl Fn(&Damage)) {
        self.links.iter().filter(|(from, to, _)| from == address || to == address).for_each(|(_, _, it)| how(it));
    }
}

#[derive(Clone, Default)]
pub(super) struct Network(Arc<Mutex<Wires>>);

impl Network {
    pub(super) fn isolate(&self, address: &str) {
        let mut wires = self.0.lock();
        wires.isolated.push(address.to_owned());
        wires.damage(address, |damage| damage.cut.store(true, Ordering::Relaxed));
    }

    /// Silently drops all traffic to and from this server, as if its machine were gone.
    pub(super) fn silence(&self, address: &str) {
        let mut wires = self.0.lock();
        wires.silent.push(address.to_owned());
        wires.damage(address, |damage| damage.silent.store(true, Ordering::Relaxed));
    }

    /// Like [`Self::silence`], but data in flight still arrives.
    pub(super) fn lose_from_now_on(&self, address: &str) {
        let mut wires = self.0.lock();
        wires.silent.push(address.to_owned());
        wires.damage(address, |damage| damage.lossy.store(true, Ordering::Relaxed));
    }

    /// Delays or releases the replies on this server's streams.
    pub(super) fn delay_replies(&self, address: &str, delayed: bool) {
        self.0.lock().damage(address, |damage| {
            damage.delayed.store(delayed, Ordering::Relaxed);
            damage.dialler.wake();
        });
    }

    /// Limits each stream that this server has or dials.
    pub(super) fn limit_rate(&self, address: &str, bytes_per_second: u32) {
        let mut wires = self.0.lock();
        wires.rates.insert(address.to_owned(), bytes_per_second);
        wires.damage(address, |damage| damage.bytes_per_second.store(bytes_per_second, Ordering::Relaxed));
    }

    pub(super) fn transport(&self, own: &str) -> SharedTransport {
        Arc::new(Wire { network: self.clone(), own: own.to_owned() })
    }

    pub(super) fn heal(&self) {
        self.0.lock().isolated.clear();
    }

    /// The names of the threads that have dialed.
    pub(super) fn dialing_threads(&self) -> BTreeSet<String> {
        self.0.lock().dialing_threads.clone()
    }

    fn dial(&self, from: &str, to: &str) -> io::Result<(mpsc::Sender<Stream>, Stream, Stream)> {
        let mut wires = self.0.lock();
        wires.dialing_threads.insert(std::thread::current().name().unwrap_or_default().to_owned());
        if wires.isolated.iter().any(|isolated| isolated == from || isolated == to) {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        let Some(listener) = wires.listeners.get(to).cloned() else {
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        let damage = Arc::new(Damage::default());
        damage.bytes_per_second.store(wires.rates.get(from).copied().unwrap_or(0), Ordering::Relaxed);
        let (near, far) = tokio::io::duplex(256 << 10);
        wires.links.push((from.to_owned(), to.to_owned(), damage.clone()));
        let far: Stream = Box::new(Link { inner: far, has_dialled: false, damage: damage.clone(), transmission: None });
        Ok((listener, Box::new(Link { inner: near, has_dialled: true, damage, transmission: None }), far))
    }
}

struct Wire {
    network: Network,
    own: String,
}

impl Transport for Wire {
    fn dial<'a>(&'a self, address: &'a str, _protocol: &'static str) -> Boxed<'a, io::Result<Stream>> {
        Box::pin(async move {
            if self.network.0.lock().silent.iter().any(|silent| *silent == self.own || silent == address) {
                std::future::pending::<()>().await;
            }
            let (listener, near, far) = self.network.dial(&self.own, address)?;
            listener.send(far).await.map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
            Ok(near)
        })
    }

    fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
        Box::pin(std::future::pending())
    }
}

/// A server.
pub(super) struct Node {
    pub fs: MemoryFs,
    pub consensus: Consensus,
    pub directory: Arc<DataDirectory>,
    pub machine: Arc<Machine>,
    pub server: Server,
    pub id: ServerId,
    network: Network,
    settings: Settings,
    tasks: Tasks,
    seed: u64,
}

pub(super) fn settings() -> Settings {
    let log = LogOptions { segment_bytes: 256 << 10, cache_bytes: 16 << 10, ..LogOptions::default() };
    Settings { log, drive: Drive::Tasks, ..Settings::default() }
}

/// Settings with the given snapshot threshold and trailing log length.
pub(super) fn with_compaction(snapshot_threshold: u32, trailing_logs: u32) -> Settings {
    let kept_short = RaftLog { snapshot_threshold, trailing_logs, snapshot_interval: None };
    Settings { kept_short, ..settings() }
}

impl Node {
    pub(super) async fn start(network: &Network, seed: u64, fs: MemoryFs, settings: Settings) -> Self {
        let name = format!("server-{seed}");
        let server = Server { address: format!("{name}:8300"), name };
        let directory = DataDirectory::open(Arc::new(fs.clone()), Path::new("/data"), &SeededRng::new(seed)).unwrap();
        let directory = Arc::new(directory);
        let id = directory.server_id();
        let tasks = Tasks::new();
        let machine = Arc::new(Machine::default());
        let dependencies = Dependencies {
            directory: directory.clone(),
            transport: network.transport(&server.address),
            machine: machine.clone(),
            tasks: tasks.clone(),
            roles: RoleCounters::default(),
        };
        let consensus = Consensus::start(settings.clone(), dependencies).await.unwrap();
        let (listener, mut accepted) = mpsc::channel::<Stream>(16);
        network.0.lock().listeners.insert(server.address.clone(), listener);
        let (serving, streams) = (consensus.clone(), tasks.clone());
        tasks.spawn(async move {
            while let Some(stream) = accepted.recv().await {
                let serving = serving.clone();
                streams.spawn(async move {
                    // Streams end in many ways here: that is what is tested.
                    let _ = serving.serve(&PeerIdentity::Server, stream).await;
                });
            }
        });
        Self { fs, consensus, directory, machine, server, id, network: network.clone(), settings, tasks, seed }
    }

    /// Simulates a power loss: writes stop, and unsynced data is lost.
    pub(super) async fn kill(&self) {
        self.network.0.lock().listeners.remove(&self.server.address);
        self.fs.crash(Crash::DropUnsynced);
        self.tasks.cancel();
        self.consensus.shutdown().await;
    }

    pub(super) async fn restart(&self) -> Self {
        Self::start(&self.network, self.seed, self.fs.clone(), self.settings.clone()).await
    }

    pub(super) fn held(&self) -> Vec<Vec<u8>> {
        self.machine.0.lock().clone()
    }

    pub(super) async fn propose(&self, text: &str) -> Result<Vec<u8>, crate::raft::ProposeError> {
        self.consensus.propose(text.as_bytes().to_vec()).await
    }

    /// Waits until this server knows a leader other than `not`.
    pub(super) async fn leader_not(&self, not: Option<ServerId>) -> Leader {
        let mut leader = self.consensus.leader();
        let found = leader.wait_for(|leader| leader.as_ref().is_some_and(|leader| Some(leader.id) != not));
        tokio::time::timeout(Duration::from_secs(30), found).await.expect("a leader").unwrap().clone().unwrap()
    }

    /// Waits until this server has applied as much as `other`.
    pub(super) async fn catch_up(&self, other: &Self) {
        let goal = other.consensus.applied();
        eventually("a server to catch up", WAIT_TIMEOUT, || holds(self.consensus.applied() >= goal)).await;
    }
}

pub(super) fn members<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> BTreeMap<ServerId, Server> {
    nodes.into_iter().map(|node| (node.id, node.server.clone())).collect()
}

/// Starts three servers, with the current leader first.
pub(super) async fn three(settings: Settings) -> (Network, Vec<Node>) {
    crate::raft::seed_randomness(7);
    let network = Network::default();
    let mut nodes = Vec::new();
    for seed in 1..=3 {
        nodes.push(Node::start(&network, seed, MemoryFs::new(), settings.clone()).await);
    }
    nodes[0].consensus.initialize(members(&nodes)).await.unwrap();
    let leader = leader_of(&nodes).await;
    nodes.swap(0, leader);
    (network, nodes)
}

/// Starts five servers, and waits for their leader.
pub(super) async fn five(settings: Settings) -> (Network, Vec<Node>) {
    crate::raft::seed_randomness(5);
    let network = Network::default();
    let mut nodes = Vec::new();
    for seed in 1..=5 {
        nodes.push(Node::start(&network, seed, MemoryFs::new(), settings.clone()).await);
    }
    nodes[0].consensus.initialize(members(&nodes)).await.unwrap();
    leader_of(&nodes).await;
    (network, nodes)
}

/// The index of the leader in `nodes`, once they all agree on it.
pub(super) async fn leader_of(nodes: &[Node]) -> usize {
    eventually("all to agree on a leader", WAIT_TIMEOUT, || {
        let leaders: Vec<_> = nodes.iter().map(|node| node.consensus.leader().borrow().clone()).collect();
        let agreed = leaders[0].as_ref().filter(|_| leaders.iter().all(|other| *other == leaders[0]));
        let position = agreed.and_then(|leader| nodes.iter().position(|node| node.id == leader.id));
        ready(position.ok_or_else(|| format!("{leaders:?}")))
    })
    .await
}
