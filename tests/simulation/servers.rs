//! Production servers on simulated machines, which can be killed and restarted from their disks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use lictor_config::{RaftLog, RequestLimits};
use lictor_identity::seal::SealKey;
use lictor_runtime::clock::SimulatedClock;
use lictor_runtime::fs::{Crash, Fault, Fs, MemoryFs};
use lictor_runtime::{Bug, Clock, PeerIdentity, Rng, SeededRng, Tasks};
use lictor_server::core::{Core, CoreDeps, CoreSettings};
use lictor_server::datacenter::{ServerDatacenter, ServerSettings};
use lictor_server::leader::Founding;
use lictor_server::login::LoginMethods;
use lictor_server::raft::{DataDirectory, Drive, LogOptions, Membership, Role, ServerId, Settings, Status};
use lictor_server::state_hash::StateHashSettings;
use lictor_state::Store;
use lictor_state::access::Authorizer;
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::rpc::ServerAddress;
use lictor_types::{CaRecord, CaRoot, Member, MemberStatus};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::network::{Host, Network};
use crate::trace::Trace;

/// Default cluster size. One spare machine joins and is removed again.
pub(crate) const SERVERS: usize = 3;
/// Index of the spare machine.
pub(crate) const SPARE: usize = SERVERS;
/// How long a request waits for a leader.
pub(crate) const HOLD: Duration = Duration::from_secs(3);
/// Timeout for cleaning up a killed server's tasks.
const CLEARED_WITHIN: Duration = Duration::from_secs(1);
const LEAF_LIFETIME: Duration = Duration::from_secs(72 * 3600);
/// Autopilot's stabilization time, shorter than in production because runs are short.
const STABILIZATION_MILLIS: u64 = 500;
/// State hashes are compared more often than in production.
const EQUALITY: StateHashSettings = StateHashSettings { entries: 100, interval: Duration::from_secs(2) };
/// Minimum session TTL, shorter than in production because runs are short.
const SESSION_TTL_MIN: Duration = Duration::from_secs(1);
/// 2026-01-01.
const BEGINNING: Duration = Duration::from_secs(1_767_225_600);

/// How much unsynced data a kill loses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Loss {
    /// Power loss: all of it.
    All,
    /// Process crash: none of it.
    None,
    /// Power loss during a write: a random part.
    Some,
}

pub(crate) fn address(server: usize) -> String {
    format!("server-{server}:8300")
}

/// Cluster parameters that seeds and injected bugs vary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    /// Initial number of servers.
    pub(crate) servers: usize,
    pub(crate) snapshot_entries: u32,
    pub(crate) trailing_logs: u32,
    pub(crate) segment_bytes: u64,
    /// A server whose state diverges.
    pub(crate) faulty: Option<usize>,
    /// Operator error: a server that loses power also loses its log, and restarts with the same ID.
    pub(crate) id_reused: bool,
    /// Whether the mesh CA has real keys and can sign. Those keys do not derive from the seed.
    pub(crate) signs: bool,
    /// The management token. Setting it enables ACLs.
    pub(crate) management: Option<&'static str>,
}

/// The flags that decide how a server without a log finds its cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Launch {
    pub(crate) bootstrap_expect: u32,
    /// Whether it has the addresses of all servers, or none.
    pub(crate) has_join_addresses: bool,
    pub(crate) node_id: Option<ServerId>,
}

impl Launch {
    /// `-bootstrap` and nothing else.
    pub(crate) const ALONE: Self = Self { bootstrap_expect: 1, has_join_addresses: false, node_id: None };
}

struct Running {
    core: Core,
    id: String,
    host: Host,
    over: watch::Sender<bool>,
}

/// A machine's clock, offset by a number of milliseconds.
#[derive(Clone)]
struct SkewedClock {
    right: SimulatedClock,
    offset: Arc<AtomicI64>,
}

impl Clock for SkewedClock {
    fn now(&self) -> SystemTime {
        let offset = self.offset.load(Ordering::Relaxed);
        let by = Duration::from_millis(offset.unsigned_abs());
        if offset < 0 { self.right.now() - by } else { self.right.now() + by }
    }
}

struct Machine {
    clock: SkewedClock,
    disk: MemoryFs,
    running: Option<Running>,
    life: u64,
}

/// A server's `Datacenter`, valid until the server is killed.
#[derive(Clone)]
pub(crate) struct ServerHandle {
    pub(crate) datacenter: Arc<ServerDatacenter>,
    pub(crate) over: watch::Receiver<bool>,
    /// The server's index and incarnation.
    pub(crate) life: (usize, u64),
}

/// The servers. Clones share them.
#[derive(Clone)]
pub(crate) struct Servers {
    datacenter: &'static str,
    machines: Arc<Mutex<Vec<Machine>>>,
    /// The disk of server 0 at times when it was the only voter, oldest first.
    founder_copies: Arc<Mutex<Vec<MemoryFs>>>,
    network: Network,
    shape: Shape,
    rng: SeededRng,
    seal: Arc<SealKey>,
    tasks: Tasks,
    trace: Trace,
}

impl Servers {
    pub(crate) fn new(network: Network, shape: Shape, rng: SeededRng, tasks: Tasks, trace: Trace) -> Self {
        let right = SimulatedClock::starting_at(SystemTime::UNIX_EPOCH + BEGINNING);
        let machine = || {
            let clock = SkewedClock { right, offset: Arc::default() };
            Machine { clock, disk: MemoryFs::new(), running: None, life: 0 }
        };
        let machines = (0..=shape.servers).map(|_| machine()).collect();
        Self {
            datacenter: "dc1",
            machines: Arc::new(Mutex::new(machines)),
            founder_copies: Arc::default(),
            network,
            shape,
            seal: Arc::new(SealKey::generate(&rng).expect("any bytes are a key")),
            rng,
            tasks,
            trace,
        }
    }

    /// Makes these the servers of another datacenter than dc1.
    pub(crate) fn in_datacenter(self, datacenter: &'static str) -> Self {
        Self { datacenter, ..self }
    }

    /// Other machines with empty disks, which have the same names, addresses and seal key.
    pub(crate) fn strangers(&self) -> Self {
        let rng = SeededRng::new(self.rng.next_u64());
        let shape = Shape { faulty: None, ..self.shape };
        let strangers = Self::new(self.network.clone(), shape, rng, self.tasks.clone(), self.trace.clone());

        Self { datacenter: self.datacenter, seal: Arc::clone(&self.seal), ..strangers }
    }

    pub(crate) fn address(&self, server: usize) -> String {
        if self.datacenter == "dc1" { address(server) } else { format!("{}-{}", self.datacenter, address(server)) }
    }

    /// Starts a server from its disk, unless it is running.
    pub(crate) async fn start(&self, server: usize) -> Result<(), String> {
        let launch = Launch { bootstrap_expect: self.shape.servers as u32, has_join_addresses: true, node_id: None };
        self.start_as(server, launch).await
    }

    /// Like `start`, with these flags.
    pub(crate) async fn start_as(&self, server: usize, launch: Launch) -> Result<(), String> {
        let (disk, life, clock) = {
            let mut machines = self.machines.lock();
            let machine = &mut machines[server];
            if machine.running.is_some() {
                return Ok(());
            }
            machine.life += 1;
            (machine.disk.clone(), machine.life, machine.clock.clone())
        };
        let rng: Arc<dyn Rng> = Arc::new(SeededRng::new(self.rng.next_u64()));
        let directory = DataDirectory::open_as(Arc::new(disk), Path::new("/data"), launch.node_id, &*rng);
        let directory = directory.map_err(|error| format!("server {server} does not start again: {error}"))?;
        let host = self.network.host(&self.address(server), PeerIdentity::Server);
        let wan = host.dialer(PeerIdentity::ServerElsewhere { datacenter: self.datacenter.into() });
        let deps = CoreDeps {
            clock: Arc::new(clock),
            rng,
            transport: Arc::clone(&host.transport),
            seal: Arc::clone(&self.seal),
            logins: LoginMethods::default(),
            pools: lictor_agent_core::serf::Pools::none(),
            dial_elsewhere: Box::new(move |_| Some(Arc::clone(&wan))),
            trust: None,
            directory: Arc::new(directory),
        };
        let id = deps.directory.server_id().to_string();
        let settings = self.settings(server, id.clone(), launch);
        // This bug can only be injected at startup.
        let injected = (self.shape.faulty == Some(server)).then(|| Bug::ApplyNotDeterministic.inject());
        let core = Core::start(settings, deps).await;
        drop(injected);
        let core = core.map_err(|error| format!("server {server} does not start again: {error}"))?;
        self.trace.note(|| format!("server {server} starts its life {life}"));
        self.machines.lock()[server].running = Some(Running { core, id, host, over: watch::Sender::new(false) });
        Ok(())
    }

    fn settings(&self, server: usize, id: String, launch: Launch) -> CoreSettings {
        let join_addresses = if launch.has_join_addresses { self.shape.servers } else { 0 };
        let name: lictor_types::NodeName = format!("server-{server}").parse().expect("a legal name");
        CoreSettings {
            own: ServerAddress { id: id.clone(), name: name.clone(), address: self.address(server) },
            member: Member {
                name,
                id,
                address: format!("10.0.0.{}", server + 1),
                port: 8301,
                tags: [("role", "consul"), ("dc", self.datacenter), ("port", "8300")]
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                meta: Default::default(),
                status: MemberStatus::Alive,
                protocols: None,
            },
            bootstrap_expect: launch.bootstrap_expect,
            join: (0..join_addresses).map(|server| self.address(server)).collect(),
            raft: Settings {
                drive: Drive::Tasks,
                kept_short: RaftLog {
                    snapshot_threshold: self.shape.snapshot_entries,
                    trailing_logs: self.shape.trailing_logs,
                    snapshot_interval: None,
                },
                log: LogOptions {
                    segment_bytes: self.shape.segment_bytes,
                    cache_bytes: 16 << 10,
                    ..LogOptions::default()
                },
                ..Settings::default()
            },
            server: ServerSettings {
                datacenter: self.datacenter.into(),
                primary: None,
                hold: HOLD,
                leaf_lifetime: LEAF_LIFETIME,
                agent_lifetime: LEAF_LIFETIME,
                autopilot: AutopilotConfig {
                    server_stabilization_millis: STABILIZATION_MILLIS,
                    ..AutopilotConfig::default()
                },
                default_intention_allow: true,
                equality: EQUALITY,
                session_ttl_min: SESSION_TTL_MIN,
                reconnect_timeout: Duration::from_secs(72 * 3600),
                requests: RequestLimits::default(),
                acl_reset_file: None,
            },
            authorizer: Authorizer {
                acl_enabled: self.shape.management.is_some(),
                default_allow: true,
                datacenter: self.datacenter.into(),
                ..Authorizer::default()
            },
            founding: Founding {
                mesh_authority: (!self.shape.signs).then(ca_record),
                initial_management: self.shape.management.map(str::to_owned),
                ..Founding::default()
            },
        }
    }

    /// kill -9 or power loss: the server has no further effect on the network or disk.
    pub(crate) fn kill(&self, server: usize, loss: Loss, silent: bool) {
        let mut machines = self.machines.lock();
        let machine = &mut machines[server];
        let Some(running) = machine.running.take() else { return };
        self.trace.note(|| format!("server {server} is killed, lost: {loss:?}, silent: {silent}"));
        running.host.kill(silent);
        running.over.send_replace(true);
        machine.disk.crash(match loss {
            Loss::All => Crash::DropUnsynced,
            Loss::None => Crash::KeepUnsynced,
            Loss::Some => Crash::Random(&self.rng),
        });
        // Leftover tasks of the killed server keep the old disk.
        machine.disk = machine.disk.copy();
        if self.shape.id_reused && matches!(loss, Loss::All) {
            wipe(&machine.disk);
        }
        let core = running.core;
        self.tasks.spawn_to_end(async move { core.stop(CLEARED_WITHIN).await });
    }

    /// SIGTERM.
    pub(crate) async fn terminate(&self, server: usize) {
        let Some(running) = self.machines.lock()[server].running.take() else { return };
        running.core.hand_over_sidecars(Duration::from_secs(10)).await;
        running.core.hand_on_the_lead(HOLD).await;
        self.machines.lock()[server].running = Some(running);
        self.kill(server, Loss::None, false);
    }

    /// Makes a server's disk fail after `after` more writes.
    pub(crate) fn break_disk(&self, server: usize, after: u64) {
        self.trace.note(|| format!("the disk of server {server} fails"));
        self.machines.lock()[server].disk.fail_from(after, Fault::Device);
    }

    /// Fills a server's disk, or frees it.
    pub(crate) fn fill_disk(&self, server: usize, is_full: bool) {
        self.trace.note(|| format!("the disk of server {server} is full: {is_full}"));
        self.machines.lock()[server].disk.set_capacity(is_full.then_some(1));
    }

    /// Sets the write latency of a server's disk.
    pub(crate) fn slow_disk(&self, server: usize, latency: Duration) {
        self.trace.note(|| format!("the disk of server {server} takes {latency:?}"));
        self.machines.lock()[server].disk.set_latency(latency);
    }

    /// Sets a server's wall clock offset.
    pub(crate) fn set_clock(&self, server: usize, millis: i64) {
        self.trace.note(|| format!("the clock of server {server} is wrong by {millis} ms"));
        self.machines.lock()[server].clock.offset.store(millis, Ordering::Relaxed);
    }

    pub(crate) fn handle(&self, server: usize) -> Option<ServerHandle> {
        let machines = self.machines.lock();
        let machine = &machines[server];
        machine.running.as_ref().map(|running| ServerHandle {
            datacenter: Arc::clone(&running.core.datacenter),
            over: running.over.subscribe(),
            life: (server, machine.life),
        })
    }

    /// The running servers.
    pub(crate) fn handles(&self) -> Vec<ServerHandle> {
        let count = self.machines.lock().len();
        (0..count).filter_map(|server| self.handle(server)).collect()
    }

    pub(crate) fn is_running(&self, server: usize) -> bool {
        self.machines.lock()[server].running.is_some()
    }

    pub(crate) fn statuses(&self) -> Vec<Option<Status>> {
        self.machines.lock().iter().map(|it| it.running.as_ref().map(|it| it.core.status())).collect()
    }

    /// The leader of the highest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let statuses = self.statuses();
        let leads = |status: &Option<Status>| status.as_ref().filter(|it| it.role == Role::Leader).map(|it| it.term);
        let leaders = statuses.iter().enumerate().filter_map(|(server, status)| Some((leads(status)?, server)));
        leaders.max().map(|(_, server)| server)
    }

    /// Replaces a stopped machine's disk. The server's ID is lost, so it restarts as a new server.
    pub(crate) fn renew(&self, server: usize) {
        self.trace.note(|| format!("server {server} has a new disk"));
        let machine = &mut self.machines.lock()[server];
        assert!(machine.running.is_none(), "a disk is taken out of a machine that is off");
        machine.disk = MemoryFs::new();
    }

    /// A crash-consistent copy of a machine's disk, like a VM snapshot.
    pub(crate) fn back_up(&self, server: usize) -> MemoryFs {
        let copy = self.machines.lock()[server].disk.copy();
        copy.crash(Crash::DropUnsynced);
        copy.copy()
    }

    /// Backs up server 0, which must be the only voter.
    pub(crate) fn take_founder_copy(&self) {
        self.founder_copies.lock().push(self.back_up(0));
    }

    pub(crate) fn founder_copy(&self, number: usize) -> Option<MemoryFs> {
        self.founder_copies.lock().get(number).map(MemoryFs::copy)
    }

    /// Replaces a stopped machine's disk with an earlier copy.
    pub(crate) fn restore(&self, server: usize, backup: MemoryFs) {
        self.trace.note(|| format!("server {server} is restored from a backup"));
        self.machines.lock()[server].disk = backup;
    }

    /// The fatal error that a running server reported.
    pub(crate) fn fatal_of(&self, server: usize) -> Option<String> {
        self.machines.lock()[server].running.as_ref()?.core.fatal.borrow().clone()
    }

    /// The Raft membership as one server sees it.
    pub(crate) fn membership(&self, server: usize) -> Option<Membership> {
        self.machines.lock()[server].running.as_ref().map(|it| it.core.membership())
    }

    /// The raft id of a server that runs.
    pub(crate) fn id(&self, server: usize) -> Option<String> {
        self.machines.lock()[server].running.as_ref().map(|it| it.id.clone())
    }

    /// The cluster ID in the state of a server that runs.
    pub(crate) fn cluster_id(&self, server: usize) -> Option<String> {
        let state = self.machines.lock()[server].running.as_ref()?.core.state();
        state.cluster().map(|cluster| cluster.cluster_id.clone())
    }

    pub(crate) fn states(&self) -> Vec<Option<Arc<Store>>> {
        self.machines.lock().iter().map(|it| it.running.as_ref().map(|it| it.core.state())).collect()
    }

    /// The first fatal error that a server reported.
    pub(crate) fn fatal(&self) -> Option<String> {
        let machines = self.machines.lock();
        machines.iter().filter_map(|it| it.running.as_ref()).find_map(|it| it.core.fatal.borrow().clone())
    }
}

/// Deletes the log and snapshots, which is unsafe for a voter that keeps its ID.
fn wipe(disk: &MemoryFs) {
    for directory in ["/data/log", "/data/snapshots"].map(Path::new) {
        for name in disk.list(directory).unwrap_or_default() {
            disk.remove(&directory.join(name)).expect("it was listed");
        }
        disk.sync_dir(directory).expect("a disk without faults");
    }
}

/// A fake mesh CA. Real keys need OS randomness, and these runs sign no certificates.
fn ca_record() -> CaRecord {
    CaRecord {
        trust_domain: "11111111-2222-3333-4444-555555555555.consul".into(),
        root: CaRoot {
            id: "00:11".into(),
            name: "simulated".into(),
            serial_number: 1,
            signing_key_id: "22:33".into(),
            not_before: "2026-01-01T00:00:00Z".into(),
            not_after: "2036-01-01T00:00:00Z".into(),
            root_cert: "simulated".into(),
            active: true,
            private_key_type: "ec".into(),
            private_key_bits: 256,
            ..CaRoot::default()
        },
        intermediate_pem: "simulated".into(),
        sealed_root_key: vec![0; 64],
        sealed_intermediate_key: vec![0; 64],
        settings: None,
        retired: None,
    }
}
