//! An in-memory single-server cluster on virtual time, for testing leader behavior.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_agent_core::serf::Pools;
use lictor_config::RequestLimits;
use lictor_identity::SealKey;
use lictor_runtime::clock::SimulatedClock;
use lictor_runtime::fs::MemoryFs;
use lictor_runtime::transport::{Accepted, Boxed, Transport};
use lictor_runtime::{SeededRng, Stream, SystemRng};
use lictor_state::access::Authorizer;
use lictor_types::autopilot::AutopilotConfig;
use lictor_types::rpc::ServerAddress;
use lictor_types::session::TTL_MIN;
use lictor_types::{Member, MemberStatus, NodeName, Query};
use tokio::time::timeout;

use crate::core::{Core, CoreDeps, CoreSettings};
use crate::datacenter::ServerSettings;
use crate::leader::Founding;
use crate::login::LoginMethods;
use crate::options::ServerOptions;
use crate::raft::{DataDirectory, Drive, LogOptions, Settings};
use crate::state_hash::StateHashSettings;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Timeout for the cluster to bootstrap.
const FOUNDED_WITHIN: Duration = Duration::from_secs(60);

/// A transport that never connects.
pub(crate) struct Nowhere;

impl Transport for Nowhere {
    fn dial<'a>(&'a self, _: &'a str, _: &'static str) -> Boxed<'a, io::Result<Stream>> {
        Box::pin(std::future::pending())
    }

    fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
        Box::pin(std::future::pending())
    }
}

/// The clock's initial time.
pub(crate) fn beginning() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000)
}

/// Starts the server and waits until it is the leader and has a mesh CA. `primary` names an unreachable datacenter.
pub(crate) async fn start(primary: Option<&str>, seal: Arc<SealKey>, founding: Founding) -> Core {
    start_with(Authorizer::default(), ServerOptions::default(), primary, seal, founding).await
}

/// Starts a server with a new seal key and no initial state.
pub(crate) async fn server() -> Core {
    guarded(Authorizer::default()).await
}

/// Like [`server`], with the given ACL settings.
pub(crate) async fn guarded(authorizer: Authorizer) -> Core {
    configured(authorizer, ServerOptions::default()).await
}

/// Like [`guarded`], with the given options.
pub(crate) async fn configured(authorizer: Authorizer, options: ServerOptions) -> Core {
    let seal = Arc::new(SealKey::generate(&SystemRng).expect("a key"));
    start_with(authorizer, options, None, seal, Founding::default()).await
}

async fn start_with(
    authorizer: Authorizer,
    options: ServerOptions,
    primary: Option<&str>,
    seal: Arc<SealKey>,
    founding: Founding,
) -> Core {
    let rng = SeededRng::new(1);
    let directory = DataDirectory::open(Arc::new(MemoryFs::new()), Path::new("/data"), &rng).expect("an empty disk");
    let (name, id): (NodeName, _) = ("server-0".parse().expect("a legal name"), directory.server_id().to_string());
    let settings = CoreSettings {
        own: ServerAddress { id: id.clone(), name: name.clone(), address: "server-0:8300".into() },
        member: Member {
            name,
            id,
            address: "10.0.0.1".into(),
            port: 8301,
            tags: [("role".to_owned(), "consul".to_owned())].into(),
            meta: Default::default(),
            status: MemberStatus::Alive,
            protocols: None,
        },
        bootstrap_expect: 1,
        join: Vec::new(),
        raft: Settings { drive: Drive::Tasks, log: LogOptions::in_memory(), ..Settings::default() },
        server: ServerSettings {
            datacenter: "dc2".into(),
            primary: primary.map(str::to_owned),
            hold: Duration::from_secs(7),
            leaf_lifetime: DAY,
            agent_lifetime: DAY,
            autopilot: AutopilotConfig::default(),
            default_intention_allow: true,
            equality: StateHashSettings::default(),
            session_ttl_min: TTL_MIN,
            reconnect_timeout: DAY,
            requests: RequestLimits::default(),
            acl_reset_file: None,
        },
        authorizer,
        founding,
    };
    let deps = CoreDeps {
        clock: Arc::new(SimulatedClock::starting_at(beginning())),
        rng: Arc::new(rng),
        directory: Arc::new(directory),
        transport: Arc::new(Nowhere),
        seal,
        logins: LoginMethods::default(),
        pools: Pools::none(),
        dial_elsewhere: Box::new(|_| None),
        trust: None,
    };
    let core = Core::start_with(settings, options, deps).await.expect("it starts");
    let mut roots = core.datacenter.published.watches().register(&Query::CaRoots);
    let founded = async {
        while core.state().authority().is_none() {
            roots.changed().await;
        }
    };
    timeout(FOUNDED_WITHIN, founded).await.expect("it makes its cluster");
    core
}
