//! The config entries of a backend's mesh service.
//!
//! Nothing is watched before the backend's first call. From then on one subscription reports the service's protocol, and
//! whether it has a router, splitter or resolver. Only then does the backend get a plan, which costs several more.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_proxy_config::Protocol;
use lictor_route_table::Reach;
use lictor_runtime::Tasks;
use lictor_types::discovery_chain::{ChainAnswer, ChainQuery};
use lictor_types::{Answer, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::RouteContext;
use crate::outbound::connection::OutboundConnection;
use crate::outbound::on_demand::{HeldUpstream, PLAN_WAIT};

/// The most chains that have a subscription: half of what one stream may have. Further ones are polled.
pub(super) const SUBSCRIPTIONS_MAX: usize = lictor_rpc::stream::wire::SUBSCRIPTIONS_MAX / 2;
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The discovery chain of one service. It outlives changes of the backend's row.
pub(super) struct ServiceChain {
    pub(super) service: ServiceName,
    pub(super) reach: Option<Arc<Reach>>,
    watch: OnceLock<Watch>,
    /// `None` if no certificate can name the service.
    upstream: OnceLock<Option<Box<HeldUpstream>>>,
}

struct Watch {
    summary: watch::Receiver<Option<Summary>>,
    tasks: Tasks,
    created: Instant,
}

/// What a call needs to know about a chain.
#[derive(Clone, Copy, Default)]
pub(super) struct Summary {
    /// Whether the service has a router, splitter or resolver.
    pub(super) has_entries: bool,
    pub(super) protocol: Protocol,
}

impl ServiceChain {
    pub(super) fn new(service: ServiceName, reach: Option<Arc<Reach>>) -> Self {
        Self { service, reach, watch: OnceLock::new(), upstream: OnceLock::new() }
    }

    /// The chain's summary. If the servers have never responded, it is that of a service without config entries, so that
    /// the endpoints in the row carry the call.
    pub(super) async fn summary(&self, context: &RouteContext) -> Summary {
        let Watch { summary, created, .. } = self.watch.get_or_init(|| self.start(context));
        let current = *summary.borrow();
        if let Some(current) = current {
            return current;
        }
        let mut summary = summary.clone();
        let first = async { summary.wait_for(Option::is_some).await.ok().and_then(|it| *it) };
        Box::pin(timeout_at(*created + PLAN_WAIT, first)).await.ok().flatten().unwrap_or_default()
    }

    /// The service as an upstream, unless it has no plan.
    pub(super) async fn upstream(&self, context: &RouteContext) -> Option<&OutboundConnection> {
        let hold = || {
            let mut held = context.on_demand.hold(&self.service).ok()?;
            held.outbound.reach.clone_from(&self.reach);
            Some(Box::new(held))
        };
        let held = self.upstream.get_or_init(hold).as_ref()?;
        held.has_plan().await.then_some(&held.outbound)
    }

    fn start(&self, context: &RouteContext) -> Watch {
        let (sender, summary) = watch::channel(None);
        let what = format!("discovery chain of {}", self.service);
        let query = Query::DiscoveryChain(ChainQuery {
            service: self.service.clone(),
            datacenter: context.egress.datacenter.clone(),
            protocol: String::new(),
            connect_timeout_nanos: 0,
            mesh_gateway: String::new(),
        });
        let (watcher, permit) = (context.watcher.clone(), Arc::clone(&context.subscriptions).try_acquire_owned().ok());
        let tasks = context.dialer().tasks.child();
        tasks.spawn(async move {
            // As for an upstream, a chain that does not compile leaves the previous one active.
            let observe = |read: Read| {
                if let Answer::DiscoveryChain(Some(ChainAnswer::Compiled(chain))) = read.answer {
                    let protocol = Protocol::named(&chain.protocol);
                    sender.send_replace(Some(Summary { has_entries: !chain.is_default, protocol }));
                }
            };
            match permit {
                Some(_permit) => watcher.follow(&what, query, Consistency::Default, observe).await,
                None => Box::pin(watcher.repeat(&what, query, POLL_INTERVAL, observe)).await,
            }
        });
        Watch { summary, tasks, created: Instant::now() }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}
