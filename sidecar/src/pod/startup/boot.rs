//! The startup steps that need the servers, from login to registration.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_agent::listeners;
use lictor_agent_core::proxy::plans::{PlanWatcher, registration};
use lictor_identity::{Credentials, CredentialsPublisher, KeyedChain, RpcMaterial, SpiffeError, SpiffeId, TrustDomain};
use lictor_proxy::guards;
use lictor_proxy::inbound::{Acceptor, Entrance, Inbound, Phase, PortHealth};
use lictor_proxy::io::socket::BoundPort;
use lictor_proxy::outbound::{Dialer, Outbound, Upstream};
use lictor_proxy::{PlanSource, ProxyDeps};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::enrollment::{Granted, LoginStore, Session, saving_to};
use lictor_rpc::login::LoginConnection;
use lictor_runtime::transport::SharedTransport;
use lictor_types::intention_ports::DeclaredPorts;
use lictor_types::{Credential, ServiceName};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::simulated::Handlers;
use super::{BootInputs, BoundPorts, Member, Shared};
use crate::pod::admin::Step;
use crate::pod::certificate::{Leaf, watch_roots};
use crate::pod::client_agent::{self, AgentError};
use crate::pod::default_intention::{self, Plans};
use crate::pod::port_health::ListeningPorts;
use crate::pod::register::{PodService, Registrations};
use crate::pod::telemetry;
use crate::settings::ServiceSpec;
use crate::transparent::{IDLE_LIMIT, Redirected, Transparent};

/// How long startup waits for the upstreams' first endpoint lists. A pod may start before its upstreams.
const FIRST_INSTANCES: Duration = Duration::from_secs(5);
/// How long a restarted sidecar waits for what has changed while it was down, before it accepts callers without that.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(2);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);

/// A fatal boot error.
#[derive(Debug, thiserror::Error)]
enum BootError {
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("invalid service identity: {0}")]
    Identity(#[from] SpiffeError),
    #[error("failed to listen for {what}: {source}")]
    Listen { what: String, source: io::Error },
    #[error("the start was given up, so that the previous image can return")]
    GivenUp,
}

impl BootError {
    fn redirected(source: io::Error) -> Self {
        Self::Listen { what: "redirected traffic".into(), source }
    }
}

/// What the later steps need of the login.
struct LoggedIn<'a> {
    member: &'a Member,
    trust_domain: TrustDomain,
    /// Whether the servers allow a call that no intention matches.
    default_allow: bool,
}

impl Shared {
    /// Runs the startup steps that need the servers. Aborts if the drain begins.
    pub(super) async fn boot(self: Arc<Self>, inputs: BootInputs) {
        let outcome = tokio::select! {
            biased;
            () = self.drain.reached(Phase::Leaving) => return,
            // The kubelet replaces no container whose startup probe has not passed, whatever its image.
            () = self.restart.given_up.notified() => Err(BootError::GivenUp),
            outcome = Box::pin(self.try_boot(inputs)) => outcome,
        };
        if let Err(error) = outcome {
            tracing::error!(%error, "failed to start sidecar");
            self.broken.send_replace(Some(error.to_string()));
            return;
        }

        if let Some(state) = &self.restart.state {
            state.mark_started();
        }
        self.step.send_replace(Step::Started);
        tracing::info!(node = %self.settings.node, "started");
    }

    async fn try_boot(self: &Arc<Self>, inputs: BootInputs) -> Result<(), BootError> {
        let BootInputs { ports, publishers, credentials, transport, material, gateway } = inputs;
        let BoundPorts { inbound, upstreams, mut transparent } = ports;

        let LoggedIn { member, trust_domain, default_allow } = self.log_in(transport, material).await?;

        self.step.send_replace(Step::AwaitingCertificates);
        self.renew_certificates(member, publishers, &trust_domain)?;
        let plans = self.plan_source(member, default_allow);
        self.start_telemetry(&member.watcher);

        // A gateway has listeners of its own.
        if let (Some(serve), [service], [own]) = (gateway, &self.settings.services[..], &credentials[..]) {
            let id = self.local_id(&trust_domain, &service.name)?;
            self.boot_gateway(member, plans, service.name.clone(), id, own.clone(), serve).await;
            return Ok(());
        }

        // All watches start before the first wait, so that they load concurrently.
        let listening = member.registrations.lists_sockets.then(|| Arc::clone(&self.listening));
        let inbounds = self.watch_intentions(&plans, &credentials, transparent.as_ref(), listening.as_ref());
        if let Some(transparent) = &mut transparent {
            self.egress.get_or_init(|| Arc::clone(&transparent.egress));
            transparent.state.clone_from(&self.restart.state);
            transparent.watch(&member.watcher, Arc::clone(&self.metrics.outbound.counters), &self.background_tasks);
        }
        self.open_upstreams(&plans, upstreams, &credentials, &trust_domain).await?;

        for own in &credentials {
            // The renewal task owns the publisher, so it is dropped only at shutdown.
            own.clone().ready().await;
        }

        let redirected = match &mut transparent {
            Some(transparent) => self.open_redirected(transparent, member, &credentials, &trust_domain).await?,
            None => None,
        };

        self.step.send_replace(Step::AwaitingIntentions);
        self.catch_up(member).await;
        self.declare_ports(&inbounds, transparent.as_ref());
        let entrances = self.open_inbound(&inbounds, inbound).await?;

        self.step.send_replace(Step::Registering);
        self.register(member).await;

        // Not earlier: callers remember an address that accepts, and that the catalog lacks, as outside the mesh.
        if let Some(transparent) = transparent {
            let application = self.application.clone();
            let opened = transparent.open_inbound(
                entrances,
                application,
                &self.metrics.inbound,
                &self.inbound_tasks,
                &self.pod.workers,
            );
            opened.map_err(BootError::redirected)?;
        }
        if let Some(simulation) = &self.simulation {
            simulation.handlers.get_or_init(|| Handlers { inbounds: inbounds.clone(), redirected });
        }

        self.run_checks(member, inbounds, listening);
        Ok(())
    }

    /// Waits briefly for a deny that was written while no sidecar ran. Then follows the previous process' topics for
    /// as long as that would have without a call.
    async fn catch_up(&self, member: &Member) {
        let is_behind = || self.restart.restored.lock().as_ref().is_some_and(|restored| !restored.are_current());
        let deadline = Instant::now() + CATCH_UP_LIMIT;
        while is_behind() && member.forwarder.may_be_reachable() && Instant::now() < deadline {
            sleep(CATCH_UP_INTERVAL).await;
        }

        if self.restart.has_resumed() {
            let restart = Arc::clone(&self.restart);
            self.background_tasks.spawn(async move {
                sleep(IDLE_LIMIT).await;
                restart.restored.lock().take();
            });
        }
    }

    async fn register(self: &Arc<Self>, member: &Member) {
        if !self.restart.has_resumed() {
            return member.registrations.register(&member.agent.local, &member.watcher).await;
        }

        // The catalog has had the services since the previous process' start.
        let shared = Arc::clone(self);
        self.background_tasks.spawn(async move {
            if let Some(member) = shared.member.get() {
                member.registrations.register_again(&member.agent.local).await;
            }
        });
    }

    /// The previous process' login and its cluster's ID. The servers verify it as they would have for that process.
    fn saved_login(&self, material: &RpcMaterial) -> Option<(Granted, Option<String>)> {
        let saved = self.restart.state.as_ref()?.login()?;
        let chain = KeyedChain::from_pem(&saved.grant.chain_pem, &saved.key_pem).ok()?;
        let trust_domain = saved.grant.trust_domain.parse().ok()?;

        material.set_own(chain.clone());
        tracing::info!(node = %self.settings.node, "resuming from the saved state");
        Some((Granted { grant: saved.grant, trust_domain, chain }, saved.cluster_id))
    }

    /// Logs in, retrying until a server accepts, or resumes the saved login. Then starts the agent, its HTTP and DNS
    /// listeners, and the renewal of the login.
    async fn log_in(&self, transport: SharedTransport, material: Arc<RpcMaterial>) -> Result<LoggedIn<'_>, BootError> {
        let store = self.restart.state.clone().map(|state| state as Arc<dyn LoginStore>);
        let session = self.session(Arc::clone(&transport), material);
        let (granted, cluster_id, connection) = match self.saved_login(&session.material) {
            Some((granted, cluster_id)) => (granted, cluster_id, None),
            None => saving_to(store.clone(), session.login_and_connect()).await,
        };

        let member = self.join(&granted, transport, connection)?;
        if let Some(state) = self.restart.state.clone() {
            *self.restart.restored.lock() = Some(member.forwarder.stream_with_store(&member.watcher.token, state));
        } else {
            member.forwarder.stream_for(&member.watcher.token);
        }
        listeners::open(&member.agent, None, &self.api_tasks).await.map_err(AgentError::Listeners)?;

        // A later login yields a new token, which the agent and all watches must use from then on.
        let current_token = {
            let shared_token = Arc::clone(&member.watcher.token);
            move || Credential::clone(&shared_token.load())
        };
        let replace_token = {
            let shared_token = Arc::clone(&member.watcher.token);
            let agent = Arc::clone(&member.agent);
            move |token: Credential| {
                agent.tokens.set_all(&token);
                shared_token.store(Arc::new(token));
            }
        };
        let forwarder = Arc::clone(&member.forwarder);
        let renewing = session.run((granted.chain, cluster_id), forwarder, current_token, replace_token);
        self.background_tasks.spawn(saving_to(store, renewing));

        Ok(LoggedIn {
            member,
            trust_domain: granted.trust_domain,
            default_allow: granted.grant.default_intention_allow,
        })
    }

    fn session(&self, transport: SharedTransport, material: Arc<RpcMaterial>) -> Session {
        // A sidecar stays with the server of its login.
        let mut servers = self.settings.server_addresses.clone();
        lictor_runtime::shuffle(&mut servers, &*self.deps.rng);

        Session {
            transport,
            material,
            servers: Box::new(move || servers.clone()),
            proof: self.settings.login_token.clone(),
            kept: None,
            node: self.settings.node.clone(),
            node_id: self.node_id.clone(),
            watches_token: true,
            services: self.settings.services.iter().map(|service| service.name.clone()).collect(),
            clock: Arc::clone(&self.deps.clock),
            rng: Arc::clone(&self.deps.rng),
        }
    }

    /// Becomes a member of the datacenter.
    fn join(
        &self,
        granted: &Granted,
        transport: SharedTransport,
        connection: Option<LoginConnection>,
    ) -> Result<&Member, BootError> {
        let token = granted.grant.token.clone();
        let config = client_agent::configure(&self.settings, token.clone()).map_err(AgentError::Config)?;
        let (agent, forwarder) = client_agent::start(
            config,
            (&self.pod.config, self.restart.state.as_ref()),
            self.node_id.clone(),
            transport,
            connection,
            &self.deps,
            &self.agent_tasks,
        )?;

        let watcher = QueryWatcher {
            datacenter: Arc::clone(&agent.datacenter),
            token: Arc::new(ArcSwap::from_pointee(token)),
            rng: Arc::clone(&self.deps.rng),
        };

        let pod_service =
            |spec: &ServiceSpec| PodService { spec: spec.clone(), inbound_port: spec.inbound_address.port() };
        let registrations = Registrations {
            node: self.settings.node.clone(),
            address: self.settings.address,
            local_address: self.settings.local_address,
            services: self.settings.services.iter().map(pod_service).collect(),
            upstreams: self.settings.upstreams.clone(),
            pod: self.pod.clone(),
            lists_sockets: self.pod.has_own_namespace(&self.settings),
            has_gained_port: watch::Sender::default(),
        };

        Ok(self.member.get_or_init(|| Member { agent, forwarder, watcher, registrations }))
    }

    /// The identity of `service` in the sidecar's own datacenter.
    fn local_id(&self, trust_domain: &TrustDomain, service: &ServiceName) -> Result<SpiffeId, SpiffeError> {
        SpiffeId::service(trust_domain, &self.settings.datacenter, service.as_str())
    }

    /// Starts the watch of the CA roots, and the task that obtains and renews each service's leaf.
    fn renew_certificates(
        &self,
        Member { watcher, forwarder, .. }: &Member,
        publishers: Vec<CredentialsPublisher>,
        trust_domain: &TrustDomain,
    ) -> Result<(), SpiffeError> {
        let (publisher, roots) = watch::channel(None);
        let forwarder = Arc::clone(forwarder);
        self.background_tasks.spawn(watch_roots(watcher.clone(), publisher, move || forwarder.resync()));

        for (service, publisher) in self.settings.services.iter().zip(publishers) {
            let leaf = Leaf {
                service: service.name.clone(),
                id: self.local_id(trust_domain, &service.name)?,
                watcher: watcher.clone(),
                clock: Arc::clone(&self.deps.clock),
                roots: roots.clone(),
                publisher,
                state: self.restart.state.clone(),
            };
            self.background_tasks.spawn(leaf.run());
        }

        Ok(())
    }

    /// Where the proxy gets its inbound and upstream plans. Also makes the agent follow the default intention.
    fn plan_source(&self, member: &Member, default_allow: bool) -> Arc<dyn PlanSource> {
        let mut reported = member.forwarder.default_intention_allow();
        if let Some(state) = self.restart.state.clone() {
            let (publisher, saved) = watch::channel(None);
            let unsaved = std::mem::replace(&mut reported, saved);
            self.background_tasks.spawn(default_intention::save_first(state, unsaved, publisher));
        }

        let datacenter = self.settings.datacenter.clone();
        let plans = Arc::new(Plans {
            watcher: PlanWatcher { queries: member.watcher.clone(), datacenter, default_allow },
            reported,
        });

        self.background_tasks.spawn(Arc::clone(&plans).configure(Arc::clone(&member.agent)));
        plans
    }

    fn start_telemetry(&self, watcher: &QueryWatcher) {
        telemetry::report_traffic(&self.metrics, watcher, &self.background_tasks);
        if let Some(first) = self.settings.services.first() {
            let tasks = &self.background_tasks;
            let switches = Arc::clone(&self.shutdown_switches);
            telemetry::follow_settings(&self.metrics, switches, watcher, &first.name, &self.deps.resolver, tasks);
        }
    }

    /// Builds each service's inbound proxy, and starts the watch of its intentions.
    fn watch_intentions(
        &self,
        plans: &Arc<dyn PlanSource>,
        credentials: &[Credentials],
        transparent: Option<&Transparent>,
        listening: Option<&Arc<ListeningPorts>>,
    ) -> Vec<Inbound> {
        let acceptor = Acceptor::new(
            self.tls.clone(),
            &self.proxy_deps(),
            &self.metrics,
            self.drain.clone(),
            self.inbound_tasks.clone(),
        );
        let reserved = self.pod.reserved_ports(&self.settings);

        let mut inbounds = Vec::new();
        for (service, own) in self.settings.services.iter().zip(credentials) {
            let intentions = guards::watch(
                Arc::clone(plans),
                &service.name,
                self.dialer(own),
                guards::Host::Service,
                &self.background_tasks,
            );

            let application = SocketAddr::new(self.settings.local_address, service.port);
            let mut inbound = acceptor.inbound(service.name.clone(), application, own.clone(), intentions);
            inbound.application = self.application.clone();
            // Kubernetes' RBAC alone decides who may tap a pod.
            inbound.serves_taps = self.pod.config.readiness.is_none();

            inbound.ports.health = listening.map(|ports| Arc::clone(ports) as Arc<dyn PortHealth>);
            // The pod's other ports belong to its first service.
            if self.settings.services.first() == Some(service) {
                inbound.ports.accepts_any = transparent.is_some();
                inbound.ports.declared = self.pod.config.mesh_ports.as_slice().into();
            }
            inbound.ports.published = transparent.map(|transparent| transparent.ports_of(&service.name));
            inbound.ports.reserved = Arc::clone(&reserved);

            inbounds.push(inbound);
        }

        inbounds
    }

    /// Gives each service the names of its ports, and in a transparent pod also their protocols.
    fn declare_ports(&self, inbounds: &[Inbound], transparent: Option<&Transparent>) {
        for inbound in inbounds {
            if let Some(transparent) = transparent {
                transparent.declare_ports(inbound, &self.background_tasks);
                continue;
            }

            let others = inbounds.iter().filter(|other| other.service != inbound.service);
            let foreign = Vec::from_iter(others.map(|other| other.main_port));
            inbound.declare_ports(DeclaredPorts::new(self.pod.config.port_names.clone(), &[], &foreign));
        }
    }

    /// Opens each upstream's listener once its endpoints are known or `FIRST_INSTANCES` has elapsed.
    async fn open_upstreams(
        &self,
        plans: &Arc<dyn PlanSource>,
        ports: Vec<BoundPort>,
        credentials: &[Credentials],
        trust_domain: &TrustDomain,
    ) -> Result<(), BootError> {
        // The application is one process, so outbound connections use the identity of its first service.
        let (Some(own), Some(first)) = (credentials.first(), self.settings.services.first()) else { return Ok(()) };
        let deadline = Instant::now() + FIRST_INSTANCES;

        let mut followed = Vec::new();
        for (spec, port) in self.settings.upstreams.iter().zip(or_none(ports)) {
            let datacenter = spec.datacenter.as_deref().unwrap_or(&self.settings.datacenter);
            let expected = SpiffeId::service(trust_domain, datacenter, spec.service.as_str())?;
            let upstream = Arc::new(Upstream::new(spec.service.clone(), expected));

            let mut proxy = registration(&first.name);
            let declared = self.pod.upstream(spec);
            proxy.locality.clone_from(&self.pod.locality);
            self.background_tasks.spawn(Arc::clone(&upstream).follow(Arc::clone(plans), proxy, declared));
            followed.push((upstream, port));
        }

        let upstreams = followed.iter().map(|(upstream, _)| Arc::clone(upstream)).collect();
        // Cannot fail: boot runs once.
        let _ = self.upstreams.set(upstreams);

        for (upstream, port) in followed {
            if timeout_at(deadline, upstream.loaded()).await.is_err() {
                tracing::warn!(service = %upstream.service(), "timed out waiting for upstream instances; continuing");
            }

            let Some(port) = port else { continue };
            let what = format!("the upstream {}", upstream.service());
            let outbound = Outbound::new(upstream, self.dialer(own));
            port.serve_on(&self.pod.workers, &self.outbound_tasks, |listener| outbound.serve(listener))
                .map_err(|source| BootError::Listen { what, source })?;
        }

        Ok(())
    }

    /// Opens the listeners for redirected connections and DNS queries, once the address table is known.
    async fn open_redirected(
        &self,
        transparent: &mut Transparent,
        member: &Member,
        credentials: &[Credentials],
        trust_domain: &TrustDomain,
    ) -> Result<Option<Arc<Redirected>>, BootError> {
        // As for upstreams, the application has the identity of its first service.
        let (Some(own), Some(first)) = (credentials.first(), self.settings.services.first()) else { return Ok(None) };

        self.step.send_replace(Step::AwaitingAddressTable);
        transparent.loaded().await;

        let id = self.local_id(trust_domain, &first.name)?;
        let Member { agent, forwarder, watcher, .. } = member;
        let opened = transparent.open_outbound((agent, forwarder), watcher, &self.dialer(own), id, &self.pod.workers);
        opened.map(Some).map_err(BootError::redirected)
    }

    /// Opens each service's inbound listener once its intentions are known. Returns the services by their inbound ports.
    async fn open_inbound(
        &self,
        inbounds: &[Inbound],
        ports: Vec<BoundPort>,
    ) -> Result<BTreeMap<u16, Entrance>, BootError> {
        let mut entrances = BTreeMap::new();
        // The first service's settings decide where the pod's metrics are served besides the health port.
        let mut metrics = Some(self.metrics.clone());

        for (inbound, port) in inbounds.iter().cloned().zip(or_none(ports)) {
            // A pure client accepts no connections.
            let has_main_port = inbound.main_port != 0;
            if !has_main_port && !inbound.ports.accepts_any {
                continue;
            }

            inbound.ready().await;

            let Some(port) = port else { continue };
            let what = format!("the service {}", inbound.service);
            if has_main_port {
                self.inbound_tasks.spawn(inbound.clone().serve_exposed(port.address().ip(), metrics.take()));
            }

            let entrance = Entrance::new(inbound);
            entrances.insert(port.address().port(), entrance.clone());
            port.serve_on(&self.pod.workers, &self.inbound_tasks, |listener| entrance.serve(listener))
                .map_err(|source| BootError::Listen { what, source })?;
        }

        Ok(entrances)
    }

    pub(super) fn dialer(&self, own: &Credentials) -> Dialer {
        let tasks = self.outbound_tasks.clone();
        let mut dialer = Dialer::new(self.tls.clone(), own.clone(), &self.proxy_deps(), &self.metrics, tasks);
        dialer.locality = self.pod.locality.clone().map(Arc::new);
        dialer.own_address = Some(self.settings.address);

        if let Some(member) = self.member.get() {
            let agent = Arc::clone(&member.agent);
            dialer.explain_rejections(member.watcher.clone(), move || agent.config.load().default_intention_allow);
        }
        dialer
    }

    pub(super) fn proxy_deps(&self) -> ProxyDeps {
        ProxyDeps::new(Arc::clone(&self.deps.clock), Arc::clone(&self.deps.rng), self.deps.resolver.clone())
    }
}

/// Each port, then `None` forever: a simulated sidecar has no ports.
fn or_none(ports: Vec<BoundPort>) -> impl Iterator<Item = Option<BoundPort>> {
    ports.into_iter().map(Some).chain(std::iter::repeat_with(|| None))
}
