//! Prepared query upstreams. A proxy sees each as a service whose discovery chain resolves to the query's results.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proxy_config::UpstreamSnapshot;
use lictor_types::config_entry::DEFAULT_PROTOCOL;
use lictor_types::discovery_chain::{ChainNode, ChainResolver, ChainStep, ChainTarget, CompiledChain, DEFAULT};
use lictor_types::json::{Opaque, OpaqueList};
use lictor_types::policy::proxy_config::PROTOCOL;
use lictor_types::prepared_query::{PreparedQueryExecute, PreparedQueryFound};
use lictor_types::service::Upstream;
use lictor_types::{Query, ServiceName};

use super::subscription::WatchSpec;

/// Poll interval: prepared queries do not support blocking. Consul polls every 30 seconds.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
/// The default connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The datacenter that executes the query.
fn queried_datacenter<'a>(upstream: &'a Upstream, here: &'a str) -> &'a str {
    if upstream.datacenter.is_empty() { here } else { &upstream.datacenter }
}

/// The query for a prepared query upstream.
pub(super) fn spec(upstream: &Upstream, here: &str) -> WatchSpec {
    let query = PreparedQueryExecute { connect: true, ..PreparedQueryExecute::of(upstream.destination_name.clone()) };
    WatchSpec::Read {
        datacenter: queried_datacenter(upstream, here).to_owned(),
        query: Query::PreparedQueryExecute(query),
    }
}

/// The upstream's snapshot, or `None` if the result has no valid service name.
pub(super) fn snapshot(
    upstream: Upstream,
    result: &PreparedQueryFound,
    here: &str,
    trust_domain: &str,
) -> Option<UpstreamSnapshot> {
    let service: ServiceName = result.service.service.parse().ok()?;
    let (name, queried) = (&upstream.destination_name, queried_datacenter(&upstream, here).to_owned());
    let datacenter = result.failover.as_ref().map_or(&queried, |it| &it.datacenter).clone();
    let connect_timeout_nanos = CONNECT_TIMEOUT.as_nanos() as u64;
    let target = ChainTarget {
        id: format!("{name}.query"),
        // Instances present the service's certificate, in whichever datacenter they were found.
        sni: format!("{service}.{DEFAULT}.{datacenter}.internal.{trust_domain}"),
        name: format!("{name}.{DEFAULT}.{queried}.query.{trust_domain}"),
        service: service.as_str().to_owned(),
        subset_name: String::new(),
        datacenter,
        peer: String::new(),
        mesh_gateway: String::new(),
        subset: Opaque::default(),
        dialed_directly: false,
        connect_timeout_nanos,
        is_external: false,
    };
    let resolver = ChainStep::Resolver(ChainResolver {
        is_default: true,
        connect_timeout_nanos,
        request_timeout_nanos: 0,
        target: target.id.clone(),
        failover: Vec::new(),
        failover_policy: None,
        prioritize_by_locality: None,
    });
    let protocol = Some(upstream.config.text(PROTOCOL).to_lowercase()).filter(|it| !it.is_empty());
    let chain = CompiledChain {
        // The prefix avoids a clash with a service of the same name.
        service: format!("prepared_query_{name}"),
        datacenter: queried,
        customization_hash: String::new(),
        is_default: true,
        protocol: protocol.unwrap_or_else(|| DEFAULT_PROTOCOL.into()),
        meta: BTreeMap::new(),
        envoy_extensions: OpaqueList::default(),
        start: target.id.clone(),
        nodes: BTreeMap::from([(
            target.id.clone(),
            ChainNode { name: target.id.clone(), step: resolver, load_balancer: None },
        )]),
        targets: BTreeMap::from([(target.id.clone(), target.clone())]),
        automatic_addresses: Vec::new(),
        manual_addresses: None,
    };
    Some(UpstreamSnapshot { upstream, chain, instances: BTreeMap::from([(target.id, result.rows.clone())]) })
}

#[cfg(test)]
mod tests {
    use lictor_types::prepared_query::{FailedOver, PreparedService, QueryDns};

    use super::*;

    #[test]
    fn target_follows_failover_but_keeps_its_name() {
        let upstream = Upstream { destination_type: "prepared_query".into(), ..Upstream::new("nearest".into()) };
        let WatchSpec::Read { datacenter, query } = spec(&upstream, "dc1") else { panic!("nothing is read") };
        let Query::PreparedQueryExecute(request) = query else { panic!("{query:?}") };
        assert_eq!((datacenter.as_str(), request.name.as_str(), request.connect), ("dc1", "nearest", true));
        let mut result = PreparedQueryFound {
            service: PreparedService { service: "db".into(), ..PreparedService::default() },
            dns: QueryDns::default(),
            rows: Vec::new(),
            origin: None,
            distances: None,
            failover: None,
        };
        for (failover, expected) in [(None, "dc1"), (Some("dc2"), "dc2")] {
            result.failover = failover.map(|it| FailedOver { datacenter: it.into(), asked: 1 });
            let snapshot = snapshot(upstream.clone(), &result, "dc1", "t.consul").unwrap();
            let ChainStep::Resolver(resolver) = &snapshot.chain.nodes[&snapshot.chain.start].step else {
                panic!("{snapshot:?}")
            };
            let target = &snapshot.chain.targets[&resolver.target];
            assert_eq!((target.service.as_str(), target.datacenter.as_str()), ("db", expected));
            assert_eq!(target.name, "nearest.default.dc1.query.t.consul", "Envoy's metric names must not change");
            assert!(snapshot.instances.contains_key(&target.id));
        }
        result.service.service.clear();
        assert_eq!(snapshot(upstream, &result, "dc1", "t.consul"), None);
    }
}
