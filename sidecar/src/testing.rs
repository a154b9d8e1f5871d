//! Fake servers behind the `Datacenter` trait, with test-controlled state, blocking queries and a real mesh CA.

mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use lictor_identity::{CaError, CaShape, MeshCa, SpiffeId, TrustDomain, certificate_facts};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::stream::{Subscription, Topic};
use lictor_rpc::{Datacenter, SharedDatacenter};
use lictor_runtime::clock::SimulatedClock;
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, SeededRng, SystemClock, SystemRng};
use lictor_types::command::Effect;
use lictor_types::discovery_chain::{ChainAnswer, ChainNode, ChainResolver, ChainStep, ChainTarget, CompiledChain};
use lictor_types::rpc::{Operation, Report};
use lictor_types::service::NodeServices;
use lictor_types::{
    Answer, ApiError, CaRoot, CaRoots, CheckServiceNode, CheckStatus, Command, Credential, HealthCheck, Index,
    Intention, LeafCertificate, Node, Outcome, Query, QueryOptions, Read,
};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use lictor_proxy::testing::{LIMIT, certificate, instance, intention, mesh_ca, spiffe_id, trust_domain};

/// The discovery chain of a service that no config entry routes.
fn default_chain(service: &str, datacenter: &str, protocol: &str) -> CompiledChain {
    let mut chain = lictor_agent_core::proxy::testing::chain();
    let (id, (_, any)) = (service.to_owned(), chain.targets.pop_first().unwrap());
    let target = ChainTarget {
        id: id.clone(),
        service: id.clone(),
        subset_name: String::new(),
        datacenter: datacenter.into(),
        subset: Default::default(),
        ..any
    };
    let step = ChainStep::Resolver(ChainResolver {
        is_default: true,
        connect_timeout_nanos: LIMIT.as_nanos() as u64,
        request_timeout_nanos: 0,
        target: id.clone(),
        failover: Vec::new(),
        failover_policy: None,
        prioritize_by_locality: None,
    });
    let nodes = [(id.clone(), ChainNode { name: id.clone(), step, load_balancer: None })].into();
    CompiledChain { protocol: protocol.into(), start: id.clone(), nodes, targets: [(id, target)].into(), ..chain }
}

/// The fake servers' state.
#[derive(Default)]
struct FakeState {
    intentions: Vec<Intention>,
    instances: BTreeMap<String, Vec<CheckServiceNode>>,
    nodes: BTreeMap<String, NodeServices>,
    checks: BTreeMap<(String, String), HealthCheck>,
    operations: Vec<Operation>,
    /// Responses that the test has set, newest last.
    responses: Vec<(Query, Answer)>,
    signatures_to_refuse: usize,
    /// How long a leave waits before it is read.
    leave_delay: Duration,
    /// The protocol of every service; empty for TCP.
    protocol: String,
    /// The roots before the last rotations.
    old_roots: Vec<CaRoot>,
    /// The number of logins so far. Each gets the token `token-NUMBER`.
    logins: usize,
    /// The tokens up to this number are unknown.
    forgotten_logins: usize,
    default_intention_allow: bool,
    /// Whether every service has a failover. `None` for released servers, which do not know that query.
    has_failover: Option<bool>,
}

impl FakeState {
    /// The instances of `service`, each with its checks that do not pass.
    fn instances(&self, service: &str, is_passing_only: bool) -> Vec<CheckServiceNode> {
        let mut instances = self.instances.get(service).cloned().unwrap_or_default();

        for NodeServices { node, services } in self.nodes.values() {
            for proxy in services.values().filter(|proxy| proxy.connect_destination() == Some(service)) {
                let on_node = self.checks.iter().filter(|((on, _), _)| on == node.name.as_str());
                let own = on_node.map(|(_, check)| check).filter(|check| check.service_id == proxy.id_text());
                let checks = Vec::from_iter(own.filter(|check| check.status != CheckStatus::Passing).cloned());

                if checks.is_empty() || !is_passing_only {
                    instances.push(CheckServiceNode { node: node.clone(), service: proxy.clone(), checks });
                }
            }
        }
        instances
    }

    fn apply(&mut self, command: Command) {
        match command {
            Command::Register(registration) => {
                let registration = *registration;
                let name = registration.node.to_string();
                let node = self.nodes.entry(name.clone()).or_insert_with(|| NodeServices {
                    node: Node {
                        id: registration.id,
                        name: registration.node,
                        address: registration.address,
                        datacenter: "dc1".into(),
                        tagged_addresses: registration.tagged_addresses,
                        meta: registration.node_meta,
                        create_index: Index(1),
                        modify_index: Index(1),
                        locality: registration.locality,
                    },
                    services: BTreeMap::new(),
                });
                if let Some(service) = registration.service {
                    node.services.insert(service.id_text().into(), service);
                }
                for check in registration.checks.into_iter().chain(registration.check) {
                    let id = check.check_id.as_ref().unwrap().to_string();
                    self.checks.insert((name.clone(), id), check);
                }
            }
            Command::Deregister(gone) => {
                let name = gone.node.to_string();
                if let (Some(id), Some(node)) = (&gone.service_id, self.nodes.get_mut(&name)) {
                    node.services.remove(id.as_str());
                    self.checks.retain(|(on, _), check| *on != name || check.service_id != id.as_str());
                }
                if let Some(id) = &gone.check_id {
                    self.checks.remove(&(name, id.to_string()));
                }
            }
            Command::Transaction(transaction) => transaction.operations.into_iter().for_each(|it| self.operate(it)),
            other => panic!("the fake does not apply {other:?}"),
        }
    }

    fn operate(&mut self, operation: lictor_types::transaction::TransactionOperation) {
        use lictor_types::transaction::{RowVerb, TransactionOperation};
        match operation {
            TransactionOperation::Node(it) => {
                let name = it.node.name.to_string();
                self.nodes.entry(name).or_insert(NodeServices { node: it.node, services: BTreeMap::new() });
            }
            TransactionOperation::Service(it) if it.verb == RowVerb::Delete => {
                let (node, service_id) = (it.node, it.service.id);
                let gone = lictor_types::Deregistration { node, service_id, check_id: None, authorized_service: None };
                self.apply(Command::Deregister(gone));
            }
            TransactionOperation::Service(it) => {
                if let Some(node) = self.nodes.get_mut(it.node.as_str()) {
                    node.services.insert(it.service.id_text().into(), it.service);
                }
            }
            TransactionOperation::Check(it) => {
                let key = (it.node.to_string(), it.check.check_id.as_ref().unwrap().to_string());
                if it.verb == RowVerb::Delete {
                    self.checks.remove(&key);
                } else {
                    self.checks.insert(key, it.check);
                }
            }
            other => panic!("the fake does not apply {other:?}"),
        }
    }
}

/// All servers of a datacenter.
pub(crate) struct Servers {
    clock: Arc<dyn Clock>,
    ca: Mutex<MeshCa>,
    state: Mutex<FakeState>,
    index: watch::Sender<u64>,
    away: watch::Sender<bool>,
    leaf_lifetime: Mutex<Duration>,
    pub(crate) topics: topics::Topics,
}

impl Servers {
    pub(crate) fn new() -> Arc<Self> {
        // Follows real time, or tokio's clock when the test pauses it.
        let clock = SimulatedClock::starting_at(SystemClock.now());
        Arc::new(Self {
            clock: Arc::new(clock),
            ca: Mutex::new(mesh_ca()),
            state: Mutex::new(FakeState { has_failover: Some(false), ..FakeState::default() }),
            index: watch::Sender::new(1),
            away: watch::Sender::new(false),
            topics: topics::Topics::default(),
            leaf_lifetime: Mutex::new(Duration::from_secs(3600)),
        })
    }

    pub(crate) fn watcher(self: &Arc<Self>) -> QueryWatcher {
        let datacenter: SharedDatacenter = Arc::clone(self) as SharedDatacenter;
        let token = Arc::new(ArcSwap::from_pointee(Credential::new("secret")));
        QueryWatcher { datacenter, token, rng: Arc::new(SeededRng::new(1)) }
    }

    /// The clock that dates issued certificates.
    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock)
    }

    fn change(&self, change: impl FnOnce(&mut FakeState)) {
        change(&mut self.state.lock());
        self.index.send_modify(|index| *index += 1);
    }

    pub(crate) fn set_intentions(&self, intentions: Vec<Intention>) {
        self.change(|state| state.intentions = intentions);
    }

    pub(crate) fn set_instances(&self, service: &str, addresses: &[String]) {
        let instances = addresses.iter().map(|address| instance(service, address)).collect();
        self.change(|state| drop(state.instances.insert(service.into(), instances)));
    }

    pub(crate) fn set_response(&self, query: Query, answer: Answer) {
        self.change(|state| state.responses.push((query, answer)));
    }

    pub(crate) fn set_failover(&self, has_failover: Option<bool>) {
        self.state.lock().has_failover = has_failover;
    }

    pub(crate) fn has_failover(&self) -> Option<bool> {
        self.state.lock().has_failover
    }

    pub(crate) fn set_protocol(&self, protocol: &str) {
        self.change(|state| state.protocol = protocol.into());
    }

    /// Rotates the root CA.
    pub(crate) fn rotate(&self) {
        let old = CaRoot { active: false, ..self.roots().roots.remove(0) };
        self.state.lock().old_roots.push(old);
        self.replace(|present| present.with_new_root(CaShape::default(), "dc1", self.clock.now(), &SystemRng));
    }

    /// Replaces the CA with one for another trust domain.
    pub(crate) fn change_domain(&self, domain: &TrustDomain) {
        self.replace(|_| MeshCa::create(domain.clone(), "dc1", self.clock.now(), &SystemRng));
    }

    pub(crate) fn trust_domain(&self) -> TrustDomain {
        self.ca.lock().trust_domain().clone()
    }

    /// Grants a login its token.
    pub(crate) fn log_in(&self) -> Credential {
        let mut state = self.state.lock();
        state.logins += 1;
        Credential::new(format!("token-{}", state.logins))
    }

    pub(crate) fn logins(&self) -> usize {
        self.state.lock().logins
    }

    /// Restores a backup with an empty catalog, and with or without the tokens of the logins so far.
    pub(crate) fn restore(&self, has_tokens: bool) {
        self.change(|state| {
            state.nodes.clear();
            state.checks.clear();
            if !has_tokens {
                state.forgotten_logins = state.logins;
            }
        });
    }

    pub(crate) fn set_default_intention(&self, allow: bool) {
        self.state.lock().default_intention_allow = allow;
    }

    pub(crate) fn allows_by_default(&self) -> bool {
        self.state.lock().default_intention_allow
    }

    /// Rotates the intermediate CA.
    pub(crate) fn renew_intermediate(&self) {
        self.replace(|present| present.with_new_intermediate(CaShape::default(), "dc1", self.clock.now(), &SystemRng));
    }

    fn replace(&self, next: impl FnOnce(&MeshCa) -> Result<MeshCa, CaError>) {
        let mut ca = self.ca.lock();
        *ca = next(&ca).unwrap();
        drop(ca);
        self.change(|_| {});
    }

    pub(crate) fn root_pem(&self) -> String {
        self.ca.lock().root_pem().to_owned()
    }

    /// A leaf certificate that sidecars of these servers trust.
    pub(crate) fn certificate(&self, service: &str) -> lictor_identity::Credential {
        certificate(&self.ca.lock(), service)
    }

    pub(crate) fn refuse_signatures(&self, count: usize) {
        self.state.lock().signatures_to_refuse = count;
    }

    pub(crate) fn delay_leaves(&self, delay: Duration) {
        self.state.lock().leave_delay = delay;
    }

    /// Sets the lifetime of future leaf certificates. The default is one hour.
    pub(crate) fn set_leaf_lifetime(&self, lifetime: Duration) {
        *self.leaf_lifetime.lock() = lifetime;
    }

    pub(crate) fn set_away(&self, away: bool) {
        self.away.send_replace(away);
    }

    /// The ids of the services of all nodes.
    pub(crate) fn registered(&self) -> Vec<String> {
        self.state.lock().nodes.values().flat_map(|node| node.services.keys().cloned()).collect()
    }

    /// Whether every node and instance says that it accepts any port.
    pub(crate) fn accepts_any_port(&self) -> bool {
        let has_it = |meta: &BTreeMap<String, String>| meta.contains_key(lictor_pod::ANY_PORT_META);
        let state = self.state.lock();
        state
            .nodes
            .values()
            .all(|it| has_it(&it.node.meta) && it.services.values().all(|service| has_it(&service.meta)))
    }

    /// The number of healthy proxies of `service`.
    pub(crate) fn healthy_count(&self, service: &str) -> usize {
        self.state.lock().instances(service, true).len()
    }

    /// The ids of the passing checks of all nodes.
    pub(crate) fn passing_checks(&self) -> Vec<String> {
        let state = self.state.lock();
        state.checks.iter().filter(|(_, it)| it.status == CheckStatus::Passing).map(|((_, id), _)| id.clone()).collect()
    }

    pub(crate) fn operations(&self) -> Vec<Operation> {
        self.state.lock().operations.clone()
    }

    fn respond(&self, query: &Query) -> Result<Answer, ApiError> {
        let state = self.state.lock();
        if let Some((_, answer)) = state.responses.iter().rfind(|(set, _)| set == query) {
            return Ok(answer.clone());
        }
        Ok(match query {
            Query::IntentionMatch(_) => Answer::Intentions(state.intentions.clone()),
            Query::HealthService(request) => {
                Answer::CheckServiceNodes(state.instances(request.service.as_str(), request.passing).into())
            }
            Query::NodeServices(node) => Answer::NodeServices(state.nodes.get(node.as_str()).cloned()),
            Query::HealthNode(node) => Answer::Checks(
                state
                    .checks
                    .iter()
                    .filter(|((on, _), _)| on == node.as_str())
                    .map(|(_, check)| check.clone())
                    .collect(),
            ),
            Query::Completed(proxy) => {
                let mut proxy = proxy.clone();
                proxy.proxy.config.set("protocol", state.protocol.as_str().into());
                Answer::Completed(proxy)
            }
            Query::DiscoveryChain(request) => {
                let chain = default_chain(request.service.as_str(), &request.datacenter, &state.protocol);
                Answer::DiscoveryChain(Some(ChainAnswer::Compiled(Box::new(chain))))
            }
            Query::ConfigEntry(_) => Answer::ConfigEntry(None),
            Query::Selected(_) if *query == lictor_types::gateway::destinations_query() => {
                Answer::ConfigEntries(Vec::new())
            }
            Query::CaRoots => {
                let mut roots = self.roots();
                roots.roots.extend(state.old_roots.iter().cloned());
                Answer::CaRoots(Some(roots))
            }
            other => return Err(ApiError::failed(format!("the fake does not support {other:?}"))),
        })
    }

    fn roots(&self) -> CaRoots {
        let ca = self.ca.lock();
        let root_cert = ca.root_pem().to_owned();
        let id = certificate_facts(&root_cert).unwrap().fingerprint;
        let root = CaRoot {
            id: id.clone(),
            serial_number: 1,
            root_cert,
            intermediate_certs: Some(vec![ca.intermediate_pem().to_owned()]),
            active: true,
            private_key_type: "ec".into(),
            private_key_bits: 256,
            create_index: Index(1),
            modify_index: Index(1),
            ..CaRoot::default()
        };
        CaRoots { active_root_id: id, trust_domain: ca.trust_domain().to_string(), roots: vec![root] }
    }

    pub(crate) fn sign(&self, id: &SpiffeId, csr: &[u8]) -> Result<LeafCertificate, ApiError> {
        let pem = std::str::from_utf8(csr).map_err(|_| ApiError::bad_request("not PEM"))?;
        let (lifetime, now) = (*self.leaf_lifetime.lock(), self.clock.now());
        let ca = self.ca.lock();
        let id = id.clone().in_domain(ca.trust_domain());
        let leaf =
            ca.sign_leaf(pem, &id, lifetime, now, &SystemRng).map_err(|error| ApiError::failed(error.to_string()))?;
        Ok(LeafCertificate {
            serial_number: leaf.serial,
            chain_pem: leaf.chain_pem,
            uri: leaf.uri,
            valid_after: leaf.valid_after.into(),
            valid_before: leaf.valid_before.into(),
            roots_index: Index(1),
        })
    }

    fn authenticate(&self, token: &Credential) -> Result<(), ApiError> {
        let mut forgotten = (1..=self.state.lock().forgotten_logins).map(|it| Credential::new(format!("token-{it}")));
        if forgotten.any(|it| it == *token) { Err(ApiError::acl_not_found()) } else { Ok(()) }
    }

    fn reachable(&self) -> Result<(), ApiError> {
        if *self.away.borrow() { Err(ApiError::no_leader()) } else { Ok(()) }
    }
}

impl Datacenter for Servers {
    fn subscribe(&self, _: &Arc<ArcSwap<Credential>>, topic: &Topic) -> Option<Subscription> {
        self.topics.subscribe(topic)
    }
    fn write<'a>(&'a self, token: &'a Credential, command: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(async move {
            self.reachable()?;
            self.authenticate(token)?;
            self.change(|state| state.apply(command));
            Ok(Outcome { index: Index(*self.index.borrow()), effect: Effect::Applied })
        })
    }

    fn read<'a>(
        &'a self,
        token: &'a Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Boxed<'a, Result<Read, ApiError>> {
        Box::pin(async move {
            self.reachable()?;
            if let Some(block) = freshness.block {
                let (mut index, mut away) = (self.index.subscribe(), self.away.subscribe());
                tokio::select! {
                    biased;
                    _ = away.wait_for(|away| *away) => return Err(ApiError::no_leader()),
                    waited = tokio::time::timeout(block.wait(), index.wait_for(|at| *at > block.after.0)) => {
                        drop(waited);
                    }
                }
            }
            self.authenticate(token)?;
            let index = Index(*self.index.borrow());
            let answer = self.respond(&query)?;
            Ok(Read { index, answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true })
        })
    }

    fn operate<'a>(&'a self, token: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(async move {
            self.reachable()?;
            if matches!(operation, Operation::Leave(_)) {
                let delay = self.state.lock().leave_delay;
                tokio::time::sleep(delay).await;
            }

            self.state.lock().operations.push(operation.clone());
            match operation {
                Operation::SignLeaf(request) => {
                    {
                        let mut state = self.state.lock();
                        if state.signatures_to_refuse > 0 {
                            state.signatures_to_refuse -= 1;
                            return Err(ApiError::failed("too busy to sign"));
                        }
                    }
                    self.sign(&spiffe_id(request.service.as_str()), &request.csr).map(Report::Leaf)
                }
                Operation::Keepalive(_) => Ok(Report::Servers(Vec::new(), None)),
                Operation::Authorize(needed) => {
                    self.authenticate(token).map(|()| Report::Authorized(vec![None; needed.len()]))
                }
                _ => self.authenticate(token).map(|()| Report::Done),
            }
        })
    }
}
