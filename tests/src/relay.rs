//! Fault-injecting TCP relays in front of each server's RPC port. A relay identifies the dialing process, so links can
//! be cut or corrupted individually.
//!
//! A cut is silent: bytes are held until it is repaired, as on a network that drops packets. A corrupted link
//! occasionally flips a bit, as if the network's checksums had missed it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Timeout for the test to register a newly started process.
const NAMED_WITHIN: Duration = Duration::from_secs(1);

/// On a corrupted link, one in this many chunks has a bit flipped, so that some handshakes and requests still succeed.
const DAMAGED_ONE_IN: u64 = 8;

/// Active faults by directed link.
#[derive(Default)]
struct Trouble {
    cut: BTreeSet<(usize, usize)>,
    damaged: BTreeSet<(usize, usize)>,
    /// The limit of each connection, on all links.
    bytes_per_second: Option<u32>,
}

impl Trouble {
    /// Whether this link delivers traffic.
    fn lets(&self, way: (usize, usize)) -> bool {
        !self.cut.contains(&way)
    }
}

/// All relays of a cluster. Members are numbered, servers first.
pub struct Wires {
    trouble: watch::Sender<Trouble>,
    processes: watch::Sender<Vec<Option<u32>>>,
    strangers: Arc<Mutex<(u64, u64)>>,
    damage: Arc<Damage>,
    _tasks: JoinSet<()>,
}

impl Wires {
    /// Listens on `advertised` and forwards to the corresponding `servers`.
    pub async fn lay(advertised: &[String], servers: &[String]) -> Self {
        let (trouble, damage) = (watch::Sender::new(Trouble::default()), Arc::default());
        let (processes, strangers) = (watch::Sender::new(Vec::new()), Arc::default());
        let mut tasks = JoinSet::new();
        for (to, address) in advertised.iter().enumerate() {
            let listener = TcpListener::bind(format!("{address}:8300")).await.expect("an address on loopback");
            let end = format!("{}:8300", servers[to]);
            let relay = Relay {
                to,
                end,
                trouble: trouble.subscribe(),
                processes: processes.subscribe(),
                strangers: Arc::clone(&strangers),
                damage: Arc::clone(&damage),
            };
            tasks.spawn(relay.listen(listener));
        }
        Self { trouble, processes, strangers, damage, _tasks: tasks }
    }

    /// Sets the current process ID of each member.
    pub fn members(&self, processes: Vec<Option<u32>>) {
        self.processes.send_replace(processes);
    }

    /// Blocks traffic in one direction.
    pub fn cut(&self, from: usize, to: usize) {
        self.trouble.send_modify(|trouble| {
            trouble.cut.insert((from, to));
        });
    }

    /// Occasionally corrupts traffic in one direction.
    pub fn damage(&self, from: usize, to: usize) {
        self.trouble.send_modify(|trouble| {
            trouble.damaged.insert((from, to));
        });
    }

    /// Limits the rate of every connection.
    #[doc(hidden)]
    pub fn throttle(&self, bytes_per_second: u32) {
        self.trouble.send_modify(|trouble| trouble.bytes_per_second = Some(bytes_per_second));
    }

    /// Repairs all links.
    pub fn reconnect(&self) {
        self.trouble.send_replace(Trouble::default());
    }

    /// Connections that carried a damaged byte, and how many of them are open still.
    pub fn damaged(&self) -> (u64, u64) {
        let all = self.damage.connections.load(Ordering::Relaxed);
        (all, all - self.damage.ended.load(Ordering::Relaxed))
    }

    /// The number of connections from unidentified processes, which no cut would affect, and the number of all
    /// connections that were still open when inspected.
    pub fn strangers(&self) -> (u64, u64) {
        *self.strangers.lock().expect("the lock is not poisoned")
    }
}

/// Corruption counters.
#[derive(Default)]
struct Damage {
    /// Chunks sent over corrupted links.
    pieces: AtomicU64,
    connections: AtomicU64,
    ended: AtomicU64,
}

impl Damage {
    /// Flips a bit in every `DAMAGED_ONE_IN`th chunk, and returns whether it did.
    fn strike(&self, piece: &mut [u8]) -> bool {
        let number = self.pieces.fetch_add(1, Ordering::Relaxed);
        let is_struck = number.is_multiple_of(DAMAGED_ONE_IN);
        if is_struck {
            // The offset varies from chunk to chunk.
            let offset = number as usize * 31 % piece.len();
            piece[offset] ^= 1 << (number / DAMAGED_ONE_IN % 8);
        }
        is_struck
    }
}

struct Relay {
    to: usize,
    end: String,
    trouble: watch::Receiver<Trouble>,
    processes: watch::Receiver<Vec<Option<u32>>>,
    strangers: Arc<Mutex<(u64, u64)>>,
    damage: Arc<Damage>,
}

impl Relay {
    async fn listen(self, listener: TcpListener) {
        let mut streams = JoinSet::new();
        loop {
            while streams.try_join_next().is_some() {}
            let Ok((near, peer)) = listener.accept().await else { continue };
            let (end, to, trouble) = (self.end.clone(), self.to, self.trouble.clone());
            let (processes, strangers) = (self.processes.clone(), Arc::clone(&self.strangers));
            let damage = Arc::clone(&self.damage);
            streams.spawn(async move {
                let Some(from) = member_of(peer, processes, &strangers).await else { return };
                let mut open = trouble.clone();
                if open.wait_for(|trouble| trouble.lets((from, to)) && trouble.lets((to, from))).await.is_err() {
                    return;
                }
                let Ok(far) = TcpStream::connect(end).await else { return };
                let _ = (near.set_nodelay(true), far.set_nodelay(true));
                let ((near_read, near_write), (far_read, far_write)) = (near.into_split(), far.into_split());
                let struck = AtomicBool::new(false);
                // Close both directions together; these tests do not cover half-open connections.
                tokio::select! {
                    () = pump(near_read, far_write, (from, to), trouble.clone(), (&*damage, &struck)) => {}
                    () = pump(far_read, near_write, (to, from), trouble.clone(), (&*damage, &struck)) => {}
                }
                damage.ended.fetch_add(u64::from(struck.into_inner()), Ordering::Relaxed);
            });
        }
    }
}

/// Copies one direction. `damage` holds the counters and whether this connection was corrupted.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    way: (usize, usize),
    mut trouble: watch::Receiver<Trouble>,
    damage: (&Damage, &AtomicBool),
) {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut buffer).await.unwrap_or(0);
        if trouble.wait_for(|trouble| trouble.lets(way)).await.is_err() || read == 0 {
            return;
        }
        let is_damaged = trouble.borrow().damaged.contains(&way);
        if is_damaged && damage.0.strike(&mut buffer[..read]) && !damage.1.swap(true, Ordering::Relaxed) {
            damage.0.connections.fetch_add(1, Ordering::Relaxed);
        }
        let rate = trouble.borrow().bytes_per_second;
        if let Some(rate) = rate {
            tokio::time::sleep(Duration::from_secs(read as u64) / rate).await;
        }
        if to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}

/// The member that dialed from `peer`, or `usize::MAX` if unknown. `None` if the connection is already closed.
///
/// A process may dial before the test has registered it, and the socket lookup is slow with thousands of sockets in
/// `TIME_WAIT`.
async fn member_of(
    peer: SocketAddr,
    mut processes: watch::Receiver<Vec<Option<u32>>>,
    strangers: &Mutex<(u64, u64)>,
) -> Option<usize> {
    let until = Instant::now() + NAMED_WITHIN;
    loop {
        let known = processes.borrow_and_update().clone();
        let is_named = known.iter().any(Option::is_some);
        let found =
            tokio::task::spawn_blocking(move || dialler(peer, &known)).await.expect("the socket lookup finishes");
        let is_stranger = found == Dialler::Stranger;
        if is_named && is_stranger && matches!(timeout_at(until, processes.changed()).await, Ok(Ok(()))) {
            continue;
        }
        if is_named && found != Dialler::Gone {
            let mut strangers = strangers.lock().expect("the lock is not poisoned");
            strangers.0 += u64::from(is_stranger);
            strangers.1 += 1;
        }
        return match found {
            Dialler::Member(member) => Some(member),
            Dialler::Stranger => Some(usize::MAX),
            Dialler::Gone => None,
        };
    }
}

/// The owner of a connection's other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dialler {
    Member(usize),
    Stranger,
    /// The connection is already closed.
    Gone,
}

/// Looks for the process that has the socket which dialled from `peer`.
fn dialler(peer: SocketAddr, processes: &[Option<u32>]) -> Dialler {
    const ESTABLISHED: &str = "01";
    let SocketAddr::V4(peer) = peer else { return Dialler::Stranger };
    let peer_field = format!("{:08X}:{:04X}", u32::from_le_bytes(peer.ip().octets()), peer.port());
    let sockets = std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets");
    let inode = sockets.lines().find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let is_it = fields.next()? == peer_field && fields.nth(1)? == ESTABLISHED;
        is_it.then(|| fields.nth(5)).flatten()
    });
    let Some(inode) = inode else { return Dialler::Gone };
    let peer_field = format!("socket:[{inode}]");
    let member = processes.iter().position(|process| {
        let Some(process) = process else { return false };
        let open = std::fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
        open.filter_map(|it| std::fs::read_link(it.path()).ok()).any(|link| link == Path::new(&peer_field))
    });
    member.map_or(Dialler::Stranger, Dialler::Member)
}
