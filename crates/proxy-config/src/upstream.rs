//! The plan for one upstream: its routes, and the backends that they lead to.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_types::discovery_chain::{ChainStep, ChainTarget};
use lictor_types::policy::proxy_config::{CONNECT_TIMEOUT_MS, LIMITS, PASSIVE_HEALTH_CHECK};
use lictor_types::service::Upstream;
use lictor_types::{CheckServiceNode, NodeService};
use serde::{Deserialize, Serialize};

use crate::endpoint::{View, endpoints};
use crate::{
    AccessLog, Backend, Balancing, Destination, Limits, OutlierDetection, Protocol, Resolver, Route, Settings, Target,
    UpstreamSnapshot, resolvers, routes,
};

/// A resolver's default `ConnectTimeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How the built-in proxy calls one upstream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamPlan {
    /// The protocol of the discovery chain.
    pub protocol: Protocol,
    /// Whether a router or splitter applies, so that only HTTP can be carried.
    pub needs_http: bool,
    /// The first route that matches applies. The last one matches every request, and carries TCP.
    pub routes: Vec<Route>,
    /// The backends, by the names that routes use.
    pub backends: BTreeMap<String, Backend>,
    /// The caller's settings for this upstream.
    pub settings: UpstreamSettings,
    /// The caller's access log.
    pub access_log: Option<AccessLog>,
}

/// An upstream's `Config`, merged with the caller's `UpstreamConfig`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamSettings {
    /// Overrides the resolvers' connect timeouts.
    pub connect_timeout: Option<Duration>,
    /// `Limits`.
    pub limits: Option<Limits>,
    /// `PassiveHealthCheck`. Outlier detection is on even without settings.
    pub outliers: OutlierDetection,
}

impl UpstreamSettings {
    /// Reads the settings of `upstream`.
    pub fn of(upstream: &Upstream) -> Self {
        let settings = Settings::of(&upstream.config);
        let check = settings.within(PASSIVE_HEALTH_CHECK).unwrap_or_default();
        // Envoy rejects percentages above 100.
        let percent = |name| check.number(name).map(|percent| percent.min(100));
        Self {
            connect_timeout: settings.milliseconds(CONNECT_TIMEOUT_MS),
            limits: settings.within(LIMITS).map(|limits| Limits {
                connections: limits.number("max_connections"),
                pending_requests: limits.number("max_pending_requests"),
                concurrent_requests: limits.number("max_concurrent_requests"),
            }),
            outliers: OutlierDetection {
                interval: check.duration("interval"),
                max_failures: check.positive("max_failures"),
                enforcing_percent: percent("enforcing_consecutive_5xx"),
                max_ejection_percent: percent("max_ejection_percent"),
                base_ejection_time: check.duration("base_ejection_time"),
            },
        }
    }
}

impl UpstreamPlan {
    /// The plan for an upstream of `proxy`, a merged registration in `datacenter`.
    pub fn of(proxy: &NodeService, datacenter: &str, snapshot: &UpstreamSnapshot) -> Self {
        let UpstreamSnapshot { upstream, chain, instances } = snapshot;
        let settings = UpstreamSettings::of(upstream);
        let backend = |resolver: Resolver<'_>| {
            let locality = proxy.locality.as_ref().filter(|_| resolver.prefers_near);
            let target = |target: &&ChainTarget| Target {
                service: target.service.clone(),
                subset: target.subset_name.clone(),
                datacenter: target.datacenter.clone(),
                sni: target.sni.clone(),
                endpoints: instances.get(&target.id).map(|instances| {
                    endpoints(View { datacenter, only_passing: View::is_only_passing(target), locality }, instances)
                }),
            };
            let backend = Backend {
                connect_timeout: settings.connect_timeout.unwrap_or(resolver.connect_timeout),
                balancing: resolver.balancing,
                targets: resolver.targets.iter().map(target).collect(),
            };
            (resolver.targets[0].id.clone(), backend)
        };
        Self {
            protocol: Protocol::named(&chain.protocol),
            needs_http: chain.nodes.values().any(|node| !matches!(node.step, ChainStep::Resolver(_))),
            routes: routes(chain),
            backends: resolvers(chain).map(backend).collect(),
            settings,
            access_log: AccessLog::of(proxy),
        }
    }

    /// The plan where config entries are unavailable: TCP to `instances` of `service` in `datacenter`.
    pub fn direct(service: &str, datacenter: &str, instances: &[CheckServiceNode]) -> Self {
        // The agent has already translated the addresses of a remote datacenter, if it is configured to.
        let near = instances.first().map_or(datacenter, |it| &it.node.datacenter);
        let target = Target {
            service: service.into(),
            subset: String::new(),
            datacenter: datacenter.into(),
            sni: String::new(),
            endpoints: Some(endpoints(View { datacenter: near, only_passing: false, locality: None }, instances)),
        };
        let backend =
            Backend { connect_timeout: CONNECT_TIMEOUT, balancing: Balancing::default(), targets: vec![target] };
        Self {
            routes: vec![Route::to(Destination::Backend(service.into()))],
            backends: BTreeMap::from([(service.into(), backend)]),
            ..Self::default()
        }
    }
}
