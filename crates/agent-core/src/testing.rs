//! An agent in front of a fake datacenter, for tests of this crate and of the APIs.

#![allow(clippy::unwrap_used, reason = "test support: a test fails by a panic")]

use std::sync::Arc;

use lictor_config::{Config, Flags, Host};
use lictor_rpc::testing::FakeDatacenter;
use lictor_runtime::fs::MemoryFs;
use lictor_runtime::{Resolver, SeededRng, SystemClock, Tasks};

use crate::agent::{Agent, AgentIdentity};
use crate::control::ControlChannel;
use crate::events::Ring;
use crate::local::{Local, LocalSettings};

/// Enables ACLs, so that local endpoints authorize requests.
pub const ACLS: &str = "acl {\n enabled = true\n default_policy = \"deny\"\n}\n";

/// Builds a loopback agent in front of the fake datacenter `fake`, with this extra HCL fragment.
pub fn agent(fake: &Arc<FakeDatacenter>, fragment: &str) -> Arc<Agent> {
    let base = "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"\nnode_name = \"n1\"\n";
    let flags = Flags { fragments: vec![base.into(), fragment.into()], ..Flags::default() };
    let host = Host { name: "n1".into(), ..Host::default() };
    let config = Config::load(&flags, &host).unwrap_or_else(|errors| panic!("{errors}"));
    let identity = AgentIdentity::new(&config, "6f1d2c3b-0000-4000-8000-000000000001".into());
    let rng = Arc::new(SeededRng::new(7));
    let resolver = Resolver::from_system();
    let fs = Arc::new(MemoryFs::new());
    let settings =
        LocalSettings::new(identity.clone(), &config, fs, resolver, Arc::new(SystemClock), rng.clone(), Tasks::new());
    let local = Local::start(settings).unwrap();
    Arc::new(Agent {
        identity,
        datacenter: fake.clone(),
        local: Arc::clone(&local),
        tokens: local.tokens(),
        events: Arc::new(Ring::new("ring".into())),
        clock: Arc::new(SystemClock),
        rng,
        figures: crate::metrics::AgentMetrics::new(Arc::default(), &local),
        config: Arc::new(config).into(),
        orders: ControlChannel::default(),
        pools: crate::serf::Pools::none(),
        tasks: Tasks::new(),
    })
}
