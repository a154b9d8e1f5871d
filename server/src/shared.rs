//! The handles from which a server's parts are built.

use std::sync::Arc;

use lictor_agent_core::serf::Pools;
use lictor_identity::SealKey;
use lictor_rpc::forward::RpcPool;
use lictor_runtime::{Clock, Rng};
use lictor_state::published::Published;

use crate::datacenter::ServerSettings;
use crate::login::LoginMethods;
use crate::metrics::ServerMetrics;
use crate::options::ServerOptions;
use crate::raft::Consensus;
use crate::wan::OtherDatacenters;

/// Exists only while a server starts. Each part clones the handles that it uses, and no others.
pub(crate) struct Shared {
    pub(crate) consensus: Consensus,
    pub(crate) published: Arc<Published>,
    pub(crate) peers: Arc<RpcPool>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) remote_datacenters: Arc<OtherDatacenters>,
    pub(crate) seal: Arc<SealKey>,
    pub(crate) logins: Arc<LoginMethods>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) rng: Arc<dyn Rng>,
    pub(crate) settings: Arc<ServerSettings>,
    pub(crate) options: Arc<ServerOptions>,
    pub(crate) server_metrics: Arc<ServerMetrics>,
}
