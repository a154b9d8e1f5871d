//! Simulated gossip for thousands of agents: one core each, on one thread, with a clock that tracks real time.
//!
//! ```text
//!  simulated member <──values in a queue──> simulated member <──UDP and TCP at its agent's address──> real server
//! ```
//!
//! The servers probe and push/pull with them like any other members. The simulated members start converged, because
//! joining one by one would take 400 million messages.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::AgentIdentity;
use lictor_config::{Config, Flags, Host};
use lictor_gossip::wire::stream::Assembler;
use lictor_gossip::{Output, Timing};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::host::node_id;
use crate::simulation::{self, Simulation};

/// Simulated time between socket polls.
const STEP: Duration = Duration::from_millis(10);
/// Capacity of the queue into the pool's thread.
const WAITING_MAX: usize = 4096;
/// File descriptors needed in addition to two sockets per member.
const FILES_SPARE: u64 = 1024;
/// How much of a stream is read at a time.
const CHUNK: usize = 64 * 1024;

/// A closure to run on the pool's thread.
type Work = Box<dyn FnOnce(&mut Simulation) + Send>;

/// Sends work to the pool's thread.
#[derive(Clone)]
struct PoolHandle(mpsc::Sender<Work>);

impl PoolHandle {
    async fn with<T: Send + 'static>(&self, work: impl FnOnce(&mut Simulation) -> T + Send + 'static) -> T {
        let (reply, result) = oneshot::channel();
        let sent = self.0.send(Box::new(move |pool| drop(reply.send(work(pool))))).await;
        assert!(sent.is_ok(), "the simulated pool has ended");
        result.await.expect("the simulated pool runs")
    }
}

/// Simulated members for the agents, numbered from 0. They stop on drop.
pub(crate) struct SimulatedPool {
    handle: PoolHandle,
    behind: Arc<Mutex<Duration>>,
    _running: oneshot::Sender<()>,
}

impl SimulatedPool {
    /// Starts `count` members, and has one of them join the real ones at `others`.
    pub(crate) async fn join(count: usize, others: Vec<SocketAddr>) -> Self {
        let (Rlimit { maximum, .. }, needed) = (getrlimit(Resource::Nofile), 2 * count as u64 + FILES_SPARE);
        assert!(maximum.is_none_or(|it| it >= needed), "{count} members need {needed} open files: see `ulimit -Hn`");
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("as many files as are allowed");
        let ((handle, waiting), (running, ended)) = (mpsc::channel(WAITING_MAX), oneshot::channel());
        let (handle, own) = (PoolHandle(handle.clone()), PoolHandle(handle));
        let behind = Arc::<Mutex<Duration>>::default();
        let noted = Arc::clone(&behind);
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                tokio::select! {
                    () = run(formed(count), own, waiting, &noted) => {}
                    _ = ended => {}
                }
            });
        });
        handle.with(move |pool| pool.with(0, |core, now| core.join(now, &others, false))).await;
        Self { handle, behind, _running: running }
    }

    /// Whether every member sees `expected` live members.
    pub(crate) async fn all_know(&self, expected: usize) -> Result<(), String> {
        let others =
            move |pool: &mut Simulation| pool.cores.iter().flatten().filter(|it| it.living_count() != expected).count();
        match self.handle.with(others).await {
            0 => Ok(()),
            others => Err(format!("{others} simulated members do not hold {expected} for alive")),
        }
    }

    /// The maximum lag of the simulated clock behind real time.
    pub(crate) fn behind(&self) -> Duration {
        *self.behind.lock()
    }
}

/// Members that know each other, each with the tags that its agent would have.
fn formed(count: usize) -> Simulation {
    let (node, bind, data_dir) = (Some("any".into()), Some("127.0.0.1".into()), Some("/data".into()));
    let client = Config::load(&Flags { node, bind, data_dir, ..Flags::default() }, &Host::default()).expect("a client");
    Simulation::formed(1, count, Timing::lan(), move |member| {
        let identity = AgentIdentity::new(&client, node_id(simulation::number(member.address)));
        member.tags = identity.member().tags.into_iter().collect();
    })
}

/// Advances time and relays traffic between simulated and real members.
async fn run(mut pool: Simulation, handle: PoolHandle, mut waiting: mpsc::Receiver<Work>, behind: &Mutex<Duration>) {
    let (mut tasks, mut sockets) = (JoinSet::new(), Vec::new());
    for member in 0..pool.cores.len() {
        let packets = Arc::new(UdpSocket::bind(simulation::address(member)).await.expect("a port for packets"));
        let streams = TcpListener::bind(simulation::address(member)).await.expect("a port for streams");
        tasks.spawn(take_packets(member, Arc::clone(&packets), handle.clone()));
        tasks.spawn(take_streams(member, streams, handle.clone()));
        sockets.push(packets);
    }
    let mut beat = tokio::time::interval(STEP);
    pool.outside = Some(Vec::new());
    loop {
        let late = beat.tick().await.elapsed();
        let most = late.max(*behind.lock());
        *behind.lock() = most;
        // Let the sockets run even while catching up.
        tokio::task::yield_now().await;
        while let Ok(work) = waiting.try_recv() {
            work(&mut pool);
        }
        pool.run(STEP);
        for (member, output) in pool.outside.replace(Vec::new()).into_iter().flatten() {
            match output {
                // A failed send is treated as packet loss.
                Output::Packet { to, bytes } => drop(sockets[member].send_to(&bytes, to).await),
                Output::Exchange { id, to, bytes, within } => {
                    let handle = handle.clone();
                    tasks.spawn(async move {
                        let response = tokio::time::timeout(within, exchange(to, &bytes)).await;
                        let response =
                            response.unwrap_or_else(|late| Err(late.into())).map_err(|error| error.to_string());
                        handle
                            .with(move |pool| pool.with(member, |core, now| core.exchange_ended(now, id, response)))
                            .await;
                    });
                }
                Output::KeepKeys { .. } | Output::Event(_) => unreachable!("only packets and streams leave the pool"),
            }
        }
        while let Some(ended) = tasks.try_join_next() {
            ended.expect("what carries packets and streams does not panic");
        }
    }
}

async fn take_packets(member: usize, socket: Arc<UdpSocket>, handle: PoolHandle) {
    let mut buffer = [0; Timing::lan().packet_size];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await.expect("a packet");
        let packet = buffer[..length].to_vec();
        handle.with(move |pool| pool.with(member, |core, now| core.handle_packet(now, from, &packet))).await;
    }
}

/// Serves streams serially, since few members ever get one.
async fn take_streams(member: usize, listener: TcpListener, handle: PoolHandle) {
    loop {
        let (mut stream, from) = listener.accept().await.expect("a stream");
        // The peer may be killed at any time.
        let Ok(message) = read_message(&mut stream).await else { continue };
        let serve = move |pool: &mut Simulation| pool.with(member, |core, now| core.serve_stream(now, from, &message));
        if let Some(response) = handle.with(serve).await {
            drop(stream.write_all(&response).await);
        }
    }
}

async fn exchange(to: SocketAddr, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(message).await?;
    read_message(&mut stream).await
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let (mut assembler, mut chunk) = (Assembler::default(), vec![0; CHUNK]);
    loop {
        let read = stream.read(&mut chunk).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if assembler.push(&chunk[..read]).map_err(|error| io::Error::other(error.to_string()))? {
            return Ok(assembler.into_bytes());
        }
    }
}
