//! The rules for callers from peered clusters.
//!
//! Invariants
//! - Each peer has rules of its own. No local intention, not even `*`, matches its services.
//! - A peer without rules is denied, so deleting a peering or an export closes its connections.

use std::sync::Arc;

use lictor_identity::SpiffeId;
use lictor_identity::tls::peering::PeerTrust;
use lictor_peering::mesh::{Caller, Callers};
use lictor_proxy_config::InboundPlan;
use lictor_proxy_config::guards::GuardedPlan;
use lictor_rpc::extension::{ExtendedAnswer, ExtendedQuery};
use lictor_types::ServiceName;

use super::{Guarding, Intentions, IntentionsPublisher, Rules};
use crate::plans::PlanSource;

/// In the extensions of a request from a peer.
#[derive(Clone)]
pub(crate) struct PeerCall {
    pub(crate) peer: Arc<str>,
    /// The peer's service, also if a mesh gateway has made the connection.
    pub(crate) caller: SpiffeId,
}

impl Rules {
    pub(super) fn with_peers(guarded: &GuardedPlan, guarding: &Guarding, callers: Option<&Callers>) -> Self {
        let plan = &guarded.plan;
        let GuardedPlan { has_short_client_cert, retains_unchecked_paths, .. } = *guarded;
        let compile =
            |plan| Self { has_short_client_cert, retains_unchecked_paths, ..Self::of(plan).guarded(guarding) };

        let local = compile(plan.clone());
        let of_peer = |(peer, Caller { bundle, intentions }): (&String, &Caller)| {
            let InboundPlan { default_allow, settings, .. } = *plan;
            let service = plan.service.clone();
            let plan =
                InboundPlan { service, intentions: intentions.clone(), default_allow, settings, ..Default::default() };
            let trust = Some(PeerTrust::new(&bundle.trust_domain, &bundle.roots, bundle.tls12_suites.as_deref()).ok()?);
            Some((peer.clone(), Arc::new(Self { trust, access_log: local.access_log.clone(), ..compile(plan) })))
        };

        Self { peers: callers.map(|callers| callers.iter().filter_map(of_peer).collect()), ..local }
    }

    pub(super) fn of_peer(&self, peer: &str) -> Arc<Self> {
        self.peers.as_ref().and_then(|peers| peers.get(peer)).cloned().unwrap_or_default()
    }

    /// False if another cluster has taken the peer's name since `caller` connected.
    pub(super) fn are_for(&self, caller: &SpiffeId) -> bool {
        self.trust.as_ref().is_none_or(|trust| trust.has(caller))
    }
}

impl Intentions {
    /// The roots of `peer`, if it may connect. The first call waits for the servers.
    pub(crate) async fn trust_of(&self, peer: &str) -> Option<PeerTrust> {
        self.peer_has_connected.notify_one();
        let mut rules = self.rules.clone();
        let loaded = rules.wait_for(|rules| rules.as_ref().is_some_and(|rules| rules.peers.is_some())).await.ok()?;
        loaded.as_ref()?.of_peer(peer).trust.clone()
    }

    #[inline]
    pub(super) fn select(&self, local: Arc<Rules>) -> Arc<Rules> {
        match &self.peer {
            Some(peer) => local.of_peer(peer),
            None => local,
        }
    }
}

impl IntentionsPublisher {
    /// Watches from the first connection of a peer on, so that other services cost the servers nothing.
    pub(super) async fn follow_callers(
        &self,
        source: &dyn PlanSource,
        service: &ServiceName,
        set: &(dyn Fn(Callers) + Sync),
    ) {
        self.peer_has_connected.notified().await;
        let Some(queries) = source.queries() else { return set(Callers::new()) };
        let mut observe = |answer| {
            if let ExtendedAnswer::PeerCallers(callers) = answer {
                set(callers);
            }
        };
        let what = format!("peers that may call {service}");
        Box::pin(queries.follow_extended(&what, ExtendedQuery::PeerCallers(service.to_string()), &mut observe)).await;
    }
}
