//! Whether the callers of a service may have somewhere else to go once it has no instance here.

use std::collections::BTreeSet;

use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Failover, ServiceResolver};
use lictor_types::prepared_query::{PreparedQuery, QueryFailover};

use crate::chain;
use crate::store::Store;

impl Store {
    /// Whether a resolver or a prepared query fails over from `service`, or a peer might.
    #[doc(hidden)]
    pub fn has_failover(&self, service: &str) -> bool {
        let resolver_of = |name: &str| self.config_entries.view::<ServiceResolver>(name);
        if resolver_of(service).is_some_and(|own| own.each_failover().next().is_some()) {
            return true;
        }

        let reaching = chain::reaching(&self.config_entries, service);
        let mut failovers =
            reaching.iter().filter_map(|name| resolver_of(name)).flat_map(ServiceResolver::each_failover);
        if failovers.any(|failover| continues_after(failover, &reaching)) {
            return true;
        }

        // A peer's resolvers are unknown here.
        let is_reaching = |name: &str| name == WILDCARD || reaching.contains(&name.to_ascii_lowercase());
        let mut exports = self.export_list().iter().filter(|export| export.peers().next().is_some());
        if exports.any(|export| is_reaching(&export.name)) {
            return true;
        }

        self.prepared_queries.rows().any(|query| fails_over_from(query, service))
    }
}

/// Whether another target follows one of `services`, which are in lower case.
fn continues_after(failover: &Failover, services: &BTreeSet<String>) -> bool {
    let is_listed = |name: &str| services.contains(&name.to_ascii_lowercase());
    let mut before_last = failover.targets.iter().rev().skip(1);

    before_last.any(|target| target.peer.is_empty() && is_listed(&target.service))
        || failover.datacenters.len() > 1 && is_listed(&failover.service)
}

fn fails_over_from(query: &PreparedQuery, service: &str) -> bool {
    let (name, service) = (query.service.service.to_ascii_lowercase(), service.to_ascii_lowercase());

    // A template's variables can stand for any text.
    let may_be_service = match name.split_once("${").zip(name.rsplit_once('}')).filter(|_| query.is_template()) {
        Some(((prefix, _), (_, suffix))) => service.starts_with(prefix) && service.ends_with(suffix),
        None => name == service,
    };

    may_be_service && query.service.failover != QueryFailover::default()
}
