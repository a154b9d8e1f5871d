//! Gossip I/O: the sockets, and the single task that owns the core.
//!
//! ```text
//!  UDP ──────────────────────────> ┌────────┐ ──> UDP
//!  TCP ─> a task per stream ─────> │  task  │ ──> a task per stream ─> TCP
//!  handles ──bounded queue───────> │ + Core │ ──> events, snapshot file, keyring file
//!  timer ────────────────────────> └────────┘
//! ```
//!
//! Invariants
//! - Only the driver task accesses the core.
//! - Streams, their total bytes, commands and events are bounded; any excess is rejected or reported as lost.

mod files;
mod handle;
mod streams;
mod tunnel;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::fs::Fs;
use lictor_runtime::{Resolver, Rng, Tasks, shuffle};
use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{broadcast, mpsc};
use tokio::time::Instant;

use crate::config::Config;
use crate::core::{Core, ExchangeId, Output};
use crate::event::Event;
use crate::keyring::KeyError;
use crate::metrics::GossipMetrics;
use crate::record::RecordPool;
use crate::wire::WireError;
use files::Files;
pub use handle::{Answer, Answers, Gossip, GossipError};
use handle::{Command, Wait, Waiting};
use streams::Inbound;
#[doc(hidden)]
pub use tunnel::Tunnel;
use tunnel::TunnelSlot;

/// Capacity of the command queue.
const MAX_COMMANDS: usize = 64;
/// How many events a subscriber may lag behind.
const MAX_EVENTS: usize = 256;
/// Maximum number of packets read per wakeup.
const PACKETS_AT_ONCE: usize = 64;
/// Receive buffer size: the largest UDP datagram.
const LARGEST_PACKET: usize = 64 * 1024;
/// Maximum sleep while idle.
const LONGEST_SLEEP: Duration = Duration::from_secs(3600);
/// Attempts to find an ephemeral port that is free for both TCP and UDP.
const BIND_ATTEMPTS: usize = 10;

/// Configuration and dependencies of a pool member.
pub struct Settings {
    /// Member configuration. An advertise port of 0 is replaced by the bound port.
    pub config: Config,
    /// Bind address for UDP and TCP.
    pub bind: SocketAddr,
    /// Path of the Serf snapshot, used to rejoin after a restart.
    pub snapshot: Option<PathBuf>,
    /// Whether to rejoin from the snapshot even after a graceful leave.
    pub rejoin_after_leave: bool,
    /// Path of the keyring file: a JSON list, primary first.
    pub keyring_file: Option<PathBuf>,
    /// The file system of both files.
    pub files: Arc<dyn Fs>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// Resolves host names in join addresses.
    pub resolver: Resolver,
    /// Records shared with other pools of this process.
    pub records: RecordPool,
}

/// Why a member could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Binding the sockets failed.
    #[error(
        "cannot listen for gossip on {address}: {error}; set ports.serf_lan or ports.serf_wan to another port, or to -1 to disable it"
    )]
    Bind {
        /// The bind address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The advertise address is unspecified.
    #[error("cannot advertise {0} for gossip: set an address that other members can reach")]
    Unspecified(SocketAddr),
    /// The configuration is invalid.
    #[error("invalid gossip configuration: {0}")]
    Config(#[from] WireError),
    /// The keyring is invalid.
    #[error("invalid gossip keyring: {0}")]
    Keyring(#[from] KeyError),
    /// The snapshot could not be opened.
    #[error("cannot open the gossip snapshot: {0}")]
    Snapshot(io::Error),
}

/// Binds TCP and UDP on the same port.
async fn bind(address: SocketAddr) -> io::Result<(TcpListener, UdpSocket)> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let streams = TcpListener::bind(address).await?;
        match UdpSocket::bind(streams.local_addr()?).await {
            Ok(packets) => return Ok((streams, packets)),
            // An ephemeral TCP port may be in use for UDP.
            Err(_) if address.port() == 0 && attempts < BIND_ATTEMPTS => {}
            Err(error) => return Err(error),
        }
    }
}

impl Gossip {
    /// Starts a member; its tasks belong to `tasks`.
    ///
    /// # Errors
    /// Binding fails, the configuration is invalid, or the snapshot cannot be opened.
    pub async fn start(settings: Settings, tasks: &Tasks) -> Result<Self, StartError> {
        let Settings { mut config, bind: address, files: fs, .. } = settings;
        let (streams, packets) = bind(address).await.map_err(|error| StartError::Bind { address, error })?;
        let bound = streams.local_addr().map_err(|error| StartError::Bind { address, error })?;
        if config.address.port() == 0 {
            config.address.set_port(bound.port());
        }
        if config.address.ip().is_unspecified() {
            return Err(StartError::Unspecified(config.address));
        }
        let own = config.address;
        let name = config.name.clone();
        let (files, remembered) =
            Files::open(fs, settings.snapshot, settings.rejoin_after_leave, settings.keyring_file)
                .map_err(StartError::Snapshot)?;
        config.clocks = remembered.clocks;
        let stream_timeout = config.timing.stream_timeout;
        let mut core = Core::new(config, settings.rng.clone(), settings.records, Duration::ZERO)?;
        let mut before: Vec<SocketAddr> =
            remembered.alive.iter().filter(|(other, _)| **other != name).map(|(_, address)| *address).collect();
        shuffle(&mut before, &*settings.rng);
        core.rejoin(Duration::ZERO, before);

        let (commands, received) = mpsc::channel(MAX_COMMANDS);
        let (events, _) = broadcast::channel(MAX_EVENTS);
        let (inbound, arrived) = mpsc::channel(MAX_COMMANDS);
        streams::accept(streams, inbound, stream_timeout, tasks);
        let (results, ended) = mpsc::channel(MAX_COMMANDS);
        let metrics = Arc::new(Mutex::new(core.figures()));
        let tunnel = TunnelSlot::default();
        let member = Driver {
            tunnel: tunnel.clone(),
            metrics: Arc::clone(&metrics),
            core,
            files,
            packets,
            tasks: tasks.clone(),
            start: Instant::now(),
            commands: received,
            arrived,
            results,
            ended,
            events: events.clone(),
            waiting: HashMap::new(),
            answers: HashMap::new(),
        };
        tasks.spawn_to_end(member.run());
        Ok(Self { commands, events, address: own, resolver: settings.resolver, metrics, tunnel })
    }
}

struct Driver {
    /// Copy of the core's metrics, shared with the handles.
    metrics: Arc<Mutex<GossipMetrics>>,
    core: Core,
    files: Files,
    packets: UdpSocket,
    tunnel: TunnelSlot,
    tasks: Tasks,
    start: Instant,
    commands: mpsc::Receiver<Command>,
    arrived: mpsc::Receiver<Inbound>,
    results: mpsc::Sender<(ExchangeId, Result<Vec<u8>, String>)>,
    ended: mpsc::Receiver<(ExchangeId, Result<Vec<u8>, String>)>,
    events: broadcast::Sender<Event>,
    waiting: HashMap<Wait, Vec<Waiting>>,
    answers: HashMap<u64, mpsc::Sender<Answer>>,
}

impl Driver {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    async fn run(mut self) {
        let mut buffer = vec![0; LARGEST_PACKET];
        let stopping = self.tasks.clone();
        self.settle().await;
        loop {
            let now = self.now();
            let next = self.core.next_wake().min(self.files.next_flush(now));
            let wake = self.start + next.min(now + LONGEST_SLEEP);
            tokio::select! {
                biased;
                () = stopping.stopping() => break,
                command = self.commands.recv() => match command {
                    Some(command) => self.command(command),
                    // The last handle was dropped.
                    None => break,
                },
                Some((id, result)) = self.ended.recv() => {
                    let now = self.now();
                    self.core.exchange_ended(now, id, result);
                }
                Some(Inbound { from, stream, reply }) = self.arrived.recv() => {
                    let now = self.now();
                    // The stream task may have timed out.
                    let _ = reply.send(self.core.serve_stream(now, from, &stream));
                }
                readable = self.packets.readable() => match readable {
                    Ok(()) => self.read_packets(&mut buffer),
                    Err(error) => tracing::warn!(%error, "failed to poll gossip UDP socket"),
                },
                () = tokio::time::sleep_until(wake) => {}
            }
            // Checked on every iteration so that a packet flood cannot starve the timers.
            let now = self.now();
            if self.core.next_wake() <= now {
                self.core.handle_timers(now);
                *self.metrics.lock() = self.core.figures();
            }
            self.settle().await;
            self.files.flush_if_due(now, self.core.seen_clocks());
        }
        self.files.close(self.core.seen_clocks());
    }

    fn read_packets(&mut self, buffer: &mut [u8]) {
        for _ in 0..PACKETS_AT_ONCE {
            match self.packets.try_recv_from(buffer) {
                Ok((length, from)) => {
                    let now = self.now();
                    self.core.handle_packet(now, canonical(from), &buffer[..length]);
                }
                // Includes the ICMP error from an earlier packet to a closed port.
                Err(_) => break,
            }
        }
    }

    /// Carries out all pending outputs of the core.
    async fn settle(&mut self) {
        while let Some(output) = self.core.poll() {
            match output {
                Output::Packet { to, bytes } => {
                    // The protocol tolerates packet loss, so a failed send is not retried.
                    if let Some(tunnel) = self.tunnel.to(to) {
                        tunnel.send(to, &bytes);
                    } else if let Err(error) = self.packets.send_to(&bytes, to).await {
                        tracing::debug!(%to, %error, "failed to send gossip packet");
                    }
                    self.core.recycle(bytes);
                }
                Output::Exchange { id, to, bytes, within } => {
                    let results = self.results.clone();
                    let tunnel = self.tunnel.to(to);
                    self.tasks.spawn(async move {
                        let result = streams::exchange(to, tunnel, bytes, within).await;
                        // Fails only if the member has stopped.
                        let _ = results.send((id, result)).await;
                    });
                }
                Output::KeepKeys { keys, asked: query } => {
                    let persisted = self.files.persist_keys(&keys);
                    let now = self.now();
                    self.core.keys_kept(now, query, persisted);
                }
                Output::Event(event) => self.event(event),
            }
        }
    }

    fn event(&mut self, event: Event) {
        self.files.note(&event);
        let wait = match &event {
            Event::Joined { join, .. } => Some(Wait::Join(*join)),
            Event::RemovalTold { removal, .. } => Some(Wait::Removal(*removal)),
            Event::Keys { query, .. } => Some(Wait::Keys(*query)),
            Event::TagsTold => Some(Wait::Tags),
            Event::Gone => {
                self.files.left();
                Some(Wait::Gone)
            }
            Event::QueryReceived { query, from } => {
                return self.answer(*query, Answer::Received { from: from.clone() });
            }
            Event::QueryAnswered { query, from, payload } => {
                return self.answer(*query, Answer::Response { from: from.clone(), payload: payload.clone() });
            }
            Event::QueryEnded { query } => {
                self.answers.remove(query);
                return;
            }
            Event::Conflict { name, holder, other } => {
                tracing::error!(
                    node = name, %holder, %other,
                    "two members of the gossip pool have one node name: give one of them another with -node, or stop it"
                );
                return;
            }
            _ => None,
        };
        for waiting in wait.and_then(|wait| self.waiting.remove(&wait)).into_iter().flatten() {
            let _ = waiting.send(Ok(event.clone()));
        }
        // Fails only if there are no subscribers.
        let _ = self.events.send(event);
    }

    fn answer(&mut self, query: u64, answer: Answer) {
        if let Some(requester) = self.answers.get(&query)
            && requester.try_send(answer).is_err()
        {
            tracing::debug!("dropped query response: the receiver is full or closed");
        }
    }

    fn command(&mut self, command: Command) {
        let now = self.now();
        match command {
            Command::Run(work) => work(&mut self.core, now),
            Command::Await(work, reply) => match work(&mut self.core, now) {
                Ok(wait) => self.waiting.entry(wait).or_default().push(reply),
                Err(error) => {
                    let _ = reply.send(Err(error));
                }
            },
            Command::Query { name, payload, options, answers, reply } => {
                let started = self.core.query(now, &name, &payload, &options);
                if let Ok(query) = started {
                    self.answers.insert(query, answers);
                }
                let _ = reply.send(started);
            }
        }
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
