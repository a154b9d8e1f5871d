//! Serves extended queries, under the consistency modes and limits of other reads.

use std::time::Duration;

use lictor_peering::PeeringStatus;
use lictor_rpc::extension::{
    self, ExtendedAnswer, ExtendedCommand, ExtendedOutcome, ExtendedQuery, ExtendedRead, InquiryResponse, KvCursor,
};
use lictor_rpc::limits::{fair_queue, offload};
use lictor_state::watches::Watch;
use lictor_types::{Access, ApiError, Consistency, Credential, Query, QueryOptions, Requirement, Resource};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::ServerDatacenter;
use super::reads::WATCH_DELAY;
use crate::policy_hold;

/// How long a read of peerings waits for the leader's view of their streams.
const STATUS_LIMIT: Duration = Duration::from_millis(500);

impl ServerDatacenter {
    pub(crate) async fn inquire_here(
        &self,
        credential: &Credential,
        query: ExtendedQuery,
        options: QueryOptions,
    ) -> InquiryResponse {
        // A listing that has begun is not limited, and needs no leader.
        if let ExtendedQuery::KvPage(query, cursor @ Some(_), _) = query {
            return self.read_page(credential, *query, cursor).await;
        }

        self.admission.read()?;
        // The relay does not know these queries, and this server's state may lack a token's revocation.
        if self.wan_relay.is_active() {
            // For an unused feature, the caller does what it does for a released server, and that is relayed.
            let is_used = self.published.look(|store| match query {
                ExtendedQuery::Issuer => store.issuer().is_some(),
                ExtendedQuery::Changes(_) => store.has_history(),
                // The settings are right without it.
                ExtendedQuery::WrittenCaConfig => false,
                ExtendedQuery::KvPage(..) => false,
                _ => store.has_peered(),
            });
            return Err(if is_used { ApiError::no_leader() } else { extension::unsupported() });
        }
        Box::pin(self.cluster.barrier(options.consistency)).await?;
        self.cluster.wait_for_setup().await;
        let admitted = if policy_hold::covers_extended(&query) {
            self.options.policy_hold.admit_read(&self.published, &self.permissions, credential)?
        } else {
            None
        };
        fair_queue::take().await?;
        let read = match query {
            ExtendedQuery::KvPage(query, _, at_least) => {
                self.cluster.catch_up(at_least).await?;
                self.read_page(credential, *query, None).await
            }
            query => self.await_result(credential, &query, options).await,
        };
        let mut read = read.inspect_err(|error| self.audit_log.log_denial(credential, "read", error))?;
        if let Some(admitted) = admitted {
            self.options.policy_hold.confirm(&self.published, admitted)?;
        }
        if let ExtendedAnswer::Peerings(statuses) = &mut read.answer {
            fair_queue::give_back();
            Box::pin(self.add_stream_statuses(statuses)).await;
        }
        read.last_contact_millis = self.consensus.last_contact().as_millis() as u64;
        read.known_leader = self.cluster.is_led();
        Ok(read)
    }

    async fn read_page(&self, credential: &Credential, query: Query, cursor: Option<KvCursor>) -> InquiryResponse {
        let query = self.authorizer.authorize_query(&self.permissions.rules(credential)?, query)?;
        self.kv_listings.page(query, cursor).await
    }

    async fn await_result(
        &self,
        credential: &Credential,
        query: &ExtendedQuery,
        options: QueryOptions,
    ) -> InquiryResponse {
        let is_slow = matches!(query, ExtendedQuery::Changes(_))
            || matches!(query, ExtendedQuery::Imported(_, query)
            if matches!(&**query, Query::Selected(it) if lictor_filter::may_be_slow(&it.filter)));
        let evaluate = || Box::pin(offload::run(is_slow, || self.evaluate(credential, query)));
        let Some(block) = options.block.filter(|block| block.after.0 > 0) else { return evaluate().await? };
        let permit = self.watches.admit_blocking_query(credential);
        let begun = Instant::now();
        let deadline = begun + block.wait();
        let mut watch = self.watch_of(query)?;
        loop {
            let read = evaluate().await??;
            // As for other reads, an index beyond the state is from a previous incarnation of the cluster.
            let is_ahead = options.consistency != Consistency::Stale && block.after > self.published.load().index();
            if read.index > block.after || is_ahead || Instant::now() >= deadline {
                return Ok(read);
            }
            drop(read);
            fair_queue::give_back();
            permit.as_ref().map_err(|excess| self.watches.reject(excess))?;
            let _either = timeout_at(deadline, watch.changed()).await;
            sleep_until(deadline.min(begun + WATCH_DELAY)).await;
            fair_queue::resume().await?;
        }
    }

    fn watch_of(&self, query: &ExtendedQuery) -> Result<Watch, ApiError> {
        Ok(match query {
            ExtendedQuery::Peerings(name) => self.published.watch_peerings(name.as_deref()),
            ExtendedQuery::Imported(peer, query) => self.published.watch_imported(peer, query),
            ExtendedQuery::PeerCallers(service) => self.published.watch_peer_callers(service),
            ExtendedQuery::PeerService(query) => self.published.watch_peer_service(query),
            ExtendedQuery::GatewayRoutes => self.published.watch_gateway_routes(),
            _ => return Err(extension::unsupported()),
        })
    }

    fn evaluate(&self, credential: &Credential, query: &ExtendedQuery) -> InquiryResponse {
        self.server_metrics.queries.increment();
        let store = self.published.load();
        let rules = self.permissions.rules(credential)?;
        match query {
            ExtendedQuery::Peerings(name) => {
                self.peerings.require_access(&rules, Access::Read)?;
                let (index, statuses) = store.peering_statuses(name.as_deref());
                Ok(ExtendedRead::new(index, ExtendedAnswer::Peerings(statuses)))
            }
            ExtendedQuery::Imported(peer, query) => {
                let result =
                    store.answer_imported(peer, &self.authorizer.authorize_query(&rules, Query::clone(query))?)?;
                let mut read = ExtendedRead::new(result.index, ExtendedAnswer::Imported(Box::new(result.answer)));
                read.filtered_by_acls = result.filtered;
                Ok(read)
            }
            ExtendedQuery::PeeredIntentions(name) => {
                let (index, mut entries) = store.peered_intentions(name.as_deref());
                entries.retain(|it| rules.allows(&Requirement::read(Resource::Intention, it.entry.name.as_str())));
                Ok(ExtendedRead::new(index, ExtendedAnswer::PeeredIntentions(entries)))
            }
            ExtendedQuery::PeerCallers(service) => {
                let (index, callers) = store.peer_callers(&rules, service)?;
                Ok(ExtendedRead::new(index, ExtendedAnswer::PeerCallers(callers)))
            }
            ExtendedQuery::PeerService(query) => {
                let (index, service) = store.peer_service(&rules, query)?;
                Ok(ExtendedRead::new(index, ExtendedAnswer::PeerService(service)))
            }
            ExtendedQuery::Issuer => {
                rules.require(&Requirement::read(Resource::Operator, ""))?;
                Ok(ExtendedRead::new(store.issuer_index(), ExtendedAnswer::Issuer(self.issuers.status(&store)?)))
            }
            ExtendedQuery::WrittenCaConfig => {
                rules.require(&Requirement::read(Resource::Operator, ""))?;
                let config = store.written_ca_config().map(str::to_owned);
                Ok(ExtendedRead::new(store.index(), ExtendedAnswer::WrittenCaConfig(config)))
            }
            ExtendedQuery::Changes(query) => {
                let mut page = store.changes(query, Some(&rules), self.peerings.grants_access(&rules, Access::Read));
                page.recording &= self.history.is_enabled();
                Ok(ExtendedRead::new(store.index(), ExtendedAnswer::Changes(page)))
            }
            ExtendedQuery::GatewayRoutes => {
                crate::peering::require_gateway(&rules)?;
                let gateways = store.peering_gateways(self.peerings.peers_through_gateways());
                let (index, routes) = store.gateway_routes(gateways.and(self.peerings.port()));
                Ok(ExtendedRead::new(index, ExtendedAnswer::GatewayRoutes(routes)))
            }
            ExtendedQuery::HasFailover(service) => {
                // Only the service's own instances need to know, and the result depends on other people's entries.
                rules.require(&Requirement::write(Resource::Service, service))?;
                Ok(ExtendedRead::new(store.index(), ExtendedAnswer::HasFailover(store.has_failover(service))))
            }
            _ => Err(extension::unsupported()),
        }
    }

    /// Leaves the statuses as they are if the leader does not respond.
    async fn add_stream_statuses(&self, statuses: &mut [PeeringStatus]) {
        if statuses.is_empty() {
            return;
        }
        let deadline = Instant::now() + STATUS_LIMIT;
        let response =
            self.execute_at_leader(&Credential::anonymous(), ExtendedCommand::PeeringStreams, deadline).await;
        if let Ok(ExtendedOutcome::PeeringStreams(mut streams)) = response {
            for status in statuses {
                status.stream = streams.remove(&status.peering.name).unwrap_or_default();
            }
        }
    }
}
