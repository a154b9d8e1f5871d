//! Registers the pod's services and their sidecar proxies, with health checks on the application.
//!
//! Invariants
//! - A service is registered only while its inbound port is open, and is deregistered before that port closes.
//! - Registration counts as complete only after the servers have acknowledged it, or it has been read back from them.
//! - A service without a port has no proxy instance, so no caller selects it, until a Service gives it a port.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_agent_core::local::Local;
use lictor_config::{CheckDefinition, ServiceDefinition};
use lictor_peering::mesh::{EGRESS_TAG, WAN_TAG};
use lictor_pod::gateway::{self, GatewayKind};
use lictor_pod::{ANY_PORT_META, READINESS_CHECK};
use lictor_proxy::UpstreamSpec;
use lictor_rpc::blocking_query::{QueryWatcher, retry_pause};
use lictor_types::direct_ports::DirectPorts;
use lictor_types::error::ErrorKind;
use lictor_types::service::{ConnectProxy, KIND_CONNECT_PROXY, ServiceAddress};
use lictor_types::{Answer, ApiError, Credential, NodeName, Query, QueryOptions, ServiceId};
use tokio::sync::watch;

use super::readiness::is_ready_at_once;
use super::settings::PodSettings;
use super::ttl_checks::{CHECK_TTL, TtlChecks};
use crate::settings::{ServiceCheck, ServiceSpec};

/// The meta key by which a proxy says what it enforces. The operator reads it.
const FEATURES_KEY: &str = "lictor-proxy-features";
/// The prefix of the IDs of the checks on the application's ports.
const PORT_CHECK: &str = "service";
/// Health check interval. It determines how soon a dead application stops receiving traffic.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Health check timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for reading the registration back.
const CONFIRM_LIMIT: Duration = Duration::from_secs(10);

/// The services to register.
pub(crate) struct Registrations {
    pub(crate) node: NodeName,
    /// The advertised address.
    pub(crate) address: IpAddr,
    /// Where the application listens.
    pub(crate) local_address: IpAddr,
    pub(crate) services: Vec<PodService>,
    pub(crate) upstreams: Vec<UpstreamSpec>,
    pub(crate) pod: PodSettings,
    /// Whether a port's check reads the listening sockets instead of connecting.
    pub(crate) lists_sockets: bool,
    /// Whether the first service, which had no port, has gained one.
    pub(crate) has_gained_port: watch::Sender<bool>,
}

/// One of the pod's services.
pub(crate) struct PodService {
    pub(crate) spec: ServiceSpec,
    /// The port on which its proxy accepts mesh connections.
    pub(crate) inbound_port: u16,
}

impl Registrations {
    /// Registers all services, retrying until they are in the catalog.
    pub(crate) async fn register(&self, local: &Arc<Local>, watcher: &QueryWatcher) {
        let mut failures = 0;
        while let Err(error) = self.try_register(local, watcher).await {
            tracing::warn!(node = %self.node, %error, attempt = failures + 1, "service registration failed; retrying");
            tokio::time::sleep(retry_pause(failures, &*watcher.rng)).await;
            failures = failures.saturating_add(1);
        }
    }

    /// Replaces the proxies that the previous process has registered, because they state what its release enforces.
    /// Their checks retain their status. The services stay as they are, which the application may have changed.
    pub(crate) async fn register_again(&self, local: &Arc<Local>) {
        let is_missing =
            |definition: &ServiceDefinition| definition.id_text().parse().is_ok_and(|id| local.service(&id).is_none());
        let definitions = self
            .definitions()
            .into_iter()
            .filter(|definition| definition.kind == KIND_CONNECT_PROXY || is_missing(definition));
        let registered =
            definitions.map(|definition| local.register_service(definition, false, Credential::anonymous()));

        for error in join_all(registered).await.into_iter().filter_map(Result::err) {
            tracing::warn!(node = %self.node, %error, "failed to update a service's registration");
        }
    }

    /// Registers the proxy of a service that has gained its first port.
    pub(crate) async fn register_late_proxy(&self, local: &Arc<Local>, watcher: &QueryWatcher) {
        self.has_gained_port.send_replace(true);
        self.register(local, watcher).await;
        // Its checks exist now, and need their status.
        self.has_gained_port.send_replace(true);
    }

    /// Whether `spec` has a proxy instance.
    pub(crate) fn has_proxy(&self, spec: &ServiceSpec) -> bool {
        spec.port != 0 || (self.accepts_any_port(spec) && *self.has_gained_port.borrow())
    }

    fn accepts_any_port(&self, spec: &ServiceSpec) -> bool {
        self.pod.redirect.is_some() && self.services.first().is_some_and(|first| first.spec == *spec)
    }

    async fn try_register(&self, local: &Arc<Local>, watcher: &QueryWatcher) -> Result<(), ApiError> {
        let mut missing = self.definitions();
        // Anti-entropy syncs the catalog, so register only what the local state lacks.
        missing.retain(|definition| {
            definition.id_text().parse::<ServiceId>().is_ok_and(|id| local.service(&id).is_none())
        });

        // Concurrently, so that they share one write. No per-service token: sync uses the agent's token, which a new
        // login replaces.
        let registered =
            missing.into_iter().map(|definition| local.register_service(definition, true, Credential::anonymous()));
        join_all(registered).await.into_iter().collect::<Result<(), _>>()?;

        if local.are_services_acknowledged() {
            return Ok(());
        }

        // A local registration succeeds even if its sync fails, so only the catalog shows the result.
        self.confirm(watcher).await
    }

    /// Checks that the catalog has every service.
    async fn confirm(&self, watcher: &QueryWatcher) -> Result<(), ApiError> {
        let token = watcher.token();
        let read = watcher.datacenter.read(&token, Query::NodeServices(self.node.clone()), QueryOptions::default());
        let Ok(result) = tokio::time::timeout(CONFIRM_LIMIT, lictor_rpc::forward::in_background(read)).await else {
            return Err(ApiError::failed(format!("catalog query timed out after {}s", CONFIRM_LIMIT.as_secs())));
        };
        let Answer::NodeServices(node) = result?.answer else {
            return Err(ApiError::failed("unexpected response to node services query"));
        };

        let observed: BTreeSet<String> = node.map(|node| node.services.into_keys().collect()).unwrap_or_default();
        for definition in self.definitions() {
            if !observed.contains(definition.id_text()) {
                return Err(ApiError::failed(format!("{:?} is not in the catalog", definition.id_text())));
            }
        }

        Ok(())
    }

    /// Deregisters all services, proxies first because callers dial those. Deregistrations run concurrently, as waiting
    /// for the servers on each could exceed the timeout. The agent serializes them after any registration in progress.
    pub(crate) async fn withdraw(&self, local: &Arc<Local>) {
        let definitions = self.definitions();
        let ids = definitions.iter().rev().filter_map(|definition| definition.id_text().parse::<ServiceId>().ok());

        let withdrawn = ids.map(|id| async move {
            if let Err(error) = local.deregister_service(&id).await
                && error.kind != ErrorKind::NotFound
            {
                tracing::warn!(%id, %error, "failed to deregister service");
            }
        });
        join_all(withdrawn).await;
    }

    /// The checks that follow the pod's readiness.
    pub(crate) fn readiness_checks(&self, local: &Arc<Local>) -> TtlChecks {
        self.ttl_checks(local, READINESS_CHECK, self.services.iter().map(|service| &service.spec))
    }

    /// The checks that follow the ports of `spec`, unless the agent runs them.
    pub(crate) fn port_checks(&self, local: &Arc<Local>, spec: &ServiceSpec) -> Option<TtlChecks> {
        let is_own = self.lists_sockets && spec.check == ServiceCheck::Tcp;
        is_own.then(|| self.ttl_checks(local, PORT_CHECK, [spec].into_iter()))
    }

    /// The check that follows a gateway's status.
    pub(crate) fn gateway_check(&self, local: &Arc<Local>) -> TtlChecks {
        let ids = gateway::CHECK.parse().into_iter().collect();
        TtlChecks { local: Arc::clone(local), ids, registrations: self.has_gained_port.subscribe() }
    }

    fn ttl_checks<'a>(
        &self,
        local: &Arc<Local>,
        prefix: &str,
        specs: impl Iterator<Item = &'a ServiceSpec>,
    ) -> TtlChecks {
        let instances = specs.flat_map(|spec| [spec.name.to_string(), proxy_name(spec)]);
        // Registration validates the same IDs.
        let ids = instances.filter_map(|instance| format!("{prefix}:{instance}").parse().ok()).collect();
        TtlChecks { local: Arc::clone(local), ids, registrations: self.has_gained_port.subscribe() }
    }

    /// Each service, followed by its proxy; or the gateway.
    fn definitions(&self) -> Vec<ServiceDefinition> {
        if let Some(role) = self.pod.gateway {
            return self
                .services
                .iter()
                .map(|service| self.gateway(role.kind, &service.spec, service.inbound_port))
                .collect();
        }

        let mut definitions = Vec::new();
        for PodService { spec, inbound_port } in &self.services {
            definitions.push(self.with_pod_settings(self.service(spec)));
            if self.has_proxy(spec) {
                definitions.push(self.with_pod_settings(self.proxy(spec, *inbound_port)));
            }
        }

        definitions
    }

    /// Adds the pod's tags, meta, locality and readiness check.
    fn with_pod_settings(&self, mut definition: ServiceDefinition) -> ServiceDefinition {
        let config = &self.pod.config;
        if let Some(check) = &mut definition.check {
            // The default ID would get a suffix beside a second check.
            check.id = format!("{PORT_CHECK}:{}", definition.id);
        }

        let checks = config.readiness.iter().map(|readiness| CheckDefinition {
            id: format!("{READINESS_CHECK}:{}", definition.id),
            name: READINESS_CHECK.to_owned(),
            status: if is_ready_at_once(readiness) { "passing" } else { "critical" }.to_owned(),
            ttl: Some(CHECK_TTL),
            ..CheckDefinition::default()
        });

        ServiceDefinition {
            checks: checks.collect(),
            tags: config.tags.clone(),
            meta: config.meta.clone().into_iter().chain(definition.meta.clone()).collect(),
            locality: self.pod.locality.clone(),
            ..definition
        }
    }

    fn service(&self, spec: &ServiceSpec) -> ServiceDefinition {
        ServiceDefinition {
            id: spec.name.to_string(),
            name: spec.name.to_string(),
            address: self.address.to_string(),
            port: spec.port,
            meta: self.any_port_meta(spec).collect(),
            check: (spec.port != 0).then(|| self.check(spec, "application")),
            ..ServiceDefinition::default()
        }
    }

    fn proxy(&self, spec: &ServiceSpec, port: u16) -> ServiceDefinition {
        let name = proxy_name(spec);
        ServiceDefinition {
            kind: KIND_CONNECT_PROXY.into(),
            id: name.clone(),
            name,
            address: self.address.to_string(),
            port,
            meta: self
                .any_port_meta(spec)
                .chain(self.direct_ports_meta(spec))
                .chain([(FEATURES_KEY.into(), "http,traffic,peers,guards,ports,egress".into())])
                .collect(),
            // Check the application, not the proxy: callers select by the proxy instance, which is useless without its
            // application. The node's health covers the proxy itself.
            check: Some(self.check(spec, "application behind the proxy")),
            proxy: ConnectProxy {
                destination_service_name: spec.name.to_string(),
                destination_service_id: spec.name.to_string(),
                local_service_address: self.local_address.to_string(),
                local_service_port: spec.port,
                upstreams: self.upstreams.iter().map(|spec| self.pod.upstream(spec)).collect(),
                ..ConnectProxy::default()
            },
            ..ServiceDefinition::default()
        }
    }

    fn gateway(&self, kind: GatewayKind, spec: &ServiceSpec, port: u16) -> ServiceDefinition {
        let check = CheckDefinition {
            id: gateway::CHECK.into(),
            name: gateway::CHECK.into(),
            ttl: Some(CHECK_TTL),
            ..CheckDefinition::default()
        };

        let mut tagged_addresses = Vec::new();
        if kind == GatewayKind::Mesh {
            let egress = ServiceAddress { address: self.address.to_string(), port: gateway::EGRESS_PORT };
            tagged_addresses.push((EGRESS_TAG.to_owned(), egress));
        }
        if let Some((address, port)) = self.pod.config.wan_address.clone() {
            tagged_addresses.push((WAN_TAG.to_owned(), ServiceAddress { address, port }));
        }

        // Its one check replaces those of a pod's probes.
        ServiceDefinition {
            kind: kind.service_kind().into(),
            port,
            tagged_addresses: tagged_addresses.into_iter().collect(),
            checks: vec![check],
            ..self.with_pod_settings(self.service(spec))
        }
    }

    fn any_port_meta(&self, spec: &ServiceSpec) -> impl Iterator<Item = (String, String)> {
        self.accepts_any_port(spec).then(|| (ANY_PORT_META.into(), "true".into())).into_iter()
    }

    /// The entry that makes callers dial the application's own ports, which a transparent pod redirects to the sidecar.
    fn direct_ports_meta(&self, spec: &ServiceSpec) -> Option<(String, String)> {
        DirectPorts::new(spec.port, self.pod.redirect.as_ref()?.exclude_inbound_ports.clone()).meta()
    }

    fn check(&self, spec: &ServiceSpec, what: &str) -> CheckDefinition {
        let application = SocketAddr::new(self.local_address, spec.port);
        let check = CheckDefinition {
            name: format!("{}: {what}", spec.name),
            interval: Some(CHECK_INTERVAL),
            timeout: Some(CHECK_TIMEOUT),
            ..CheckDefinition::default()
        };

        match &spec.check {
            ServiceCheck::Tcp if self.lists_sockets => {
                CheckDefinition { ttl: Some(CHECK_TTL), interval: None, timeout: None, ..check }
            }
            ServiceCheck::Tcp => CheckDefinition { tcp: application.to_string(), ..check },
            ServiceCheck::Http(path) => CheckDefinition { http: format!("http://{application}{path}"), ..check },
        }
    }
}

fn proxy_name(spec: &ServiceSpec) -> String {
    format!("{}-sidecar-proxy", spec.name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io;
    use std::net::Ipv4Addr;

    use futures_util::FutureExt;
    use lictor_agent::client::ClientDeps;
    use lictor_rpc::enrollment::Proof;
    use lictor_runtime::transport::{Accepted, Boxed};
    use lictor_runtime::{Resolver, Stream, SystemClock, SystemRng, Tasks, Transport};

    use super::*;
    use crate::SidecarSettings;
    use crate::pod::client_agent;
    use crate::testing::LIMIT;

    /// A transport that refuses every connection.
    struct Nowhere;

    impl Transport for Nowhere {
        fn dial<'a>(&'a self, _: &'a str, _: &'static str) -> Boxed<'a, io::Result<Stream>> {
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }

        fn accept(&self) -> Boxed<'_, io::Result<Accepted>> {
            Box::pin(std::future::pending())
        }
    }

    fn settings() -> SidecarSettings {
        let here = IpAddr::from(Ipv4Addr::LOCALHOST);
        let service = |name: &str| ServiceSpec::parse(&format!("{name}:80"), 0, SocketAddr::new(here, 0)).unwrap();
        SidecarSettings {
            node: "web-1.apps".parse().unwrap(),
            node_id: None,
            node_meta: BTreeMap::new(),
            address: here,
            datacenter: "dc1".into(),
            server_addresses: vec!["a:1".into()],
            ca_pem: String::new(),
            login_token: Proof::Secret(String::new()),
            services: ["web", "admin"].map(service).into(),
            upstreams: Vec::new(),
            local_address: here,
            health_address: None,
            http_address: None,
            dns_address: None,
            drain_limit: LIMIT,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn withdraw_removes_all_services_without_servers_even_mid_registration() {
        for is_registered in [true, false] {
            let (tasks, settings) = (Tasks::new(), settings());
            let deps = ClientDeps {
                clock: Arc::new(SystemClock),
                rng: Arc::new(SystemRng),
                resolver: Resolver::from_system(),
            };
            let config = client_agent::configure(&settings, Credential::new("token")).unwrap();
            let started = client_agent::start(
                config,
                (&Default::default(), None),
                "id".into(),
                Arc::new(Nowhere),
                None,
                &deps,
                &tasks,
            );
            let (agent, _forwarder) = started.unwrap();
            let registrations = Registrations {
                node: settings.node,
                address: settings.address,
                local_address: settings.local_address,
                services: settings.services.into_iter().map(|spec| PodService { spec, inbound_port: 20000 }).collect(),
                upstreams: settings.upstreams,
                pod: PodSettings::default(),
                lists_sockets: false,
                has_gained_port: watch::Sender::default(),
            };
            for definition in registrations.definitions() {
                // The drain begins, so the caller drops the pending registration.
                let registered = agent.local.register_service(definition, true, Credential::anonymous());
                assert!(registered.now_or_never().is_none());
            }
            let moment = Duration::from_millis(1);
            if is_registered {
                tokio::time::sleep(moment).await;
                assert_eq!(agent.local.services().len(), 4);
            }
            // There is no time to wait for the servers.
            let _ = tokio::time::timeout(moment, registrations.withdraw(&agent.local)).await;
            tokio::time::sleep(moment).await;
            assert!(agent.local.services().is_empty(), "{:?}", agent.local.services().keys());
            assert!(tasks.stop(LIMIT).await);
        }
    }
}
