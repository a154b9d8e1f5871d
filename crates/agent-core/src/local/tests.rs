//! Tests local services and checks against an in-memory catalog.

mod checks;
mod convergence;
mod files;
mod registrations;
mod transactions;

use std::path::PathBuf;

use lictor_config::{CheckDefinition, ServiceDefinition};
use lictor_rpc::Datacenter;
use lictor_runtime::clock::SimulatedClock;
use lictor_runtime::fs::{Crash, Fault, Fs, MemoryFs, Step};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Resolver, SeededRng};
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::service::NodeServices;
use lictor_types::transaction::{RowVerb, TransactionError, TransactionOperation, TransactionOutcome};
use lictor_types::{Answer, CheckStatus, Command, Index, Node, NodeName, Outcome, Query, QueryOptions, Read};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::tokens::{AgentTokens, TokenKind};

/// A single-node catalog that counts requests.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) held: Mutex<Held>,
}

/// What a network partition drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// Requests.
    Requests,
    /// Responses.
    Responses,
}

/// How long a forwarder waits for unresponsive servers: the hold timeout.
const SILENT_FOR: Duration = Duration::from_secs(7);

/// Returns the forwarder's error after no server has responded.
async fn no_response() -> ApiError {
    tokio::time::sleep(SILENT_FOR).await;
    ApiError::new(ErrorKind::Uncertain, "no server answers")
}

#[derive(Default)]
pub(super) struct Held {
    node: Option<Node>,
    pub(super) services: BTreeMap<String, NodeService>,
    pub(super) checks: BTreeMap<String, HealthCheck>,
    writes: usize,
    reads: usize,
    pub(super) error: Option<ApiError>,
    /// Number of writes to apply whose responses are then lost.
    pub(super) responses_to_lose: usize,
    denied_service: Option<String>,
    /// Tokens that are rejected as unknown on deregistration.
    ended_tokens: Vec<&'static str>,
    tokens: Vec<String>,
    /// Silently drops requests or responses, so that callers time out.
    pub(super) silence: Option<Silence>,
    /// Latency of every write.
    pub(super) slowness: Duration,
}

impl Datacenter for Catalog {
    fn write<'a>(&'a self, credential: &'a Credential, command: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        Box::pin(async move {
            let slowness = self.held.lock().slowness;
            if !slowness.is_zero() {
                tokio::time::sleep(slowness).await;
            }
            let silence = self.held.lock().silence;
            if silence == Some(Silence::Requests) {
                return Err(no_response().await);
            }
            let done = self.done(credential, command);
            if silence == Some(Silence::Responses) {
                return Err(no_response().await);
            }
            done
        })
    }

    fn read<'a>(&'a self, _: &'a Credential, query: Query, _: QueryOptions) -> Boxed<'a, Result<Read, ApiError>> {
        Box::pin(async move {
            if self.held.lock().silence.is_some() {
                return Err(no_response().await);
            }
            let mut held = self.held.lock();
            held.reads += 1;
            if let Some(error) = &held.error {
                return Err(error.clone());
            }
            let answer = match query {
                Query::NodeServices(_) => Answer::NodeServices(
                    held.node.clone().map(|node| NodeServices { node, services: held.services.clone() }),
                ),
                Query::HealthNode(_) => Answer::Checks(held.checks.values().cloned().collect()),
                other => panic!("{other:?}"),
            };
            Ok(Read { index: Index(2), answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true })
        })
    }

    fn operate<'a>(&'a self, _: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        Box::pin(async move {
            match operation {
                Operation::JudgeExpiry(service) if service.as_str() == "unjudged" => Err(no_response().await),
                Operation::JudgeExpiry(service) => {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    Ok(Report::HeldBack(service.as_str() == "mass"))
                }
                _ => Ok(Report::Done),
            }
        })
    }
}

impl Catalog {
    fn done(&self, credential: &Credential, command: Command) -> Result<Outcome, ApiError> {
        let mut held = self.held.lock();
        held.writes += 1;
        if let Some(error) = &held.error {
            return Err(error.clone());
        }
        held.tokens.push(credential.secret.clone());
        match command {
            Command::Register(registration) => {
                let name = registration.service.as_ref().map(|service| service.id_text().to_owned());
                if name.is_some() && name == held.denied_service {
                    return Err(ApiError::permission_denied("not yours"));
                }
                if !registration.skip_node_update || held.node.is_none() {
                    held.node = Some(Node {
                        id: registration.id,
                        name: registration.node,
                        address: registration.address,
                        datacenter: "dc1".into(),
                        tagged_addresses: registration.tagged_addresses,
                        meta: registration.node_meta,
                        create_index: Index(1),
                        modify_index: Index(1),
                        locality: registration.locality,
                    });
                }
                if let (Some(service), Some(name)) = (registration.service, name) {
                    held.services.insert(name, service);
                }
                for check in registration.checks {
                    held.checks.insert(check.check_id.clone().unwrap().to_string(), check);
                }
            }
            Command::Deregister(_) if held.ended_tokens.contains(&credential.secret.as_str()) => {
                return Err(ApiError::acl_not_found());
            }
            Command::Deregister(gone) => {
                if let Some(id) = gone.service_id {
                    held.services.remove(id.as_str());
                    held.checks.retain(|_, check| check.service_id != id.as_str());
                }
                if let Some(id) = gone.check_id {
                    held.checks.remove(id.as_str());
                }
            }
            Command::Transaction(transaction) => {
                return Ok(Outcome { index: Index(2), effect: held.transact(transaction.operations) });
            }
            other => panic!("{other:?}"),
        }
        if held.responses_to_lose > 0 {
            held.responses_to_lose -= 1;
            return Err(ApiError::new(ErrorKind::Uncertain, "the answer is lost"));
        }
        Ok(Outcome { index: Index(2), effect: Effect::Applied })
    }
}

impl Held {
    fn transact(&mut self, operations: Vec<TransactionOperation>) -> Effect {
        let denied = self.denied_service.as_deref();
        let is_denied =
            |it: &_| matches!(it, TransactionOperation::Service(it) if Some(it.service.id_text()) == denied);
        if let Some(at) = operations.iter().position(is_denied) {
            let errors = vec![TransactionError { op_index: at as u64, what: "not yours".into() }];
            return Effect::Transaction(Box::new(TransactionOutcome { results: Vec::new(), errors }));
        }
        for operation in operations {
            match operation {
                TransactionOperation::Node(it) => self.node = Some(it.node),
                TransactionOperation::Service(it) if it.verb == RowVerb::Delete => {
                    self.services.remove(it.service.id_text());
                    self.checks.retain(|_, check| check.service_id != it.service.id_text());
                }
                TransactionOperation::Service(it) => {
                    self.services.insert(it.service.id_text().to_owned(), it.service);
                }
                TransactionOperation::Check(it) if it.verb == RowVerb::Set => {
                    self.checks.insert(it.check.check_id.clone().unwrap().to_string(), it.check);
                }
                other => panic!("{other:?}"),
            }
        }
        Effect::Transaction(Box::default())
    }
}

fn identity() -> AgentIdentity {
    AgentIdentity {
        node_name: "n1".parse::<NodeName>().unwrap(),
        node_id: "40e4a748-2192-161a-0510-9bf59fe950b5".into(),
        datacenter: "dc1".into(),
        server: false,
        bootstrap_expect: 0,
        address: "192.0.2.200".into(),
        tagged_addresses: BTreeMap::new(),
        server_port: 8300,
        serf_lan_port: 8301,
        serf_wan_port: None,
        domain: "consul.".into(),
        acl_enabled: false,
        default_allow: true,
        dev: false,
        http_port: Some(8500),
        https_port: None,
        dns_port: Some(8600),
        reconnect_timeout: None,
        read_replica: false,
        meta: BTreeMap::new(),
    }
}

/// Returns a clock that has the same time at every start.
fn clock() -> Arc<dyn Clock> {
    Arc::new(SimulatedClock::starting_at(std::time::UNIX_EPOCH + Duration::from_secs(1_700_000_000)))
}

pub(super) fn start(fs: Option<&MemoryFs>, services: &[Value]) -> (Arc<Local>, Tasks) {
    start_with(fs, services, &[], CheckSettings::default())
}

fn start_with(
    fs: Option<&MemoryFs>,
    services: &[Value],
    checks: &[Value],
    settings: CheckSettings,
) -> (Arc<Local>, Tasks) {
    start_at(clock(), fs, services, checks, settings)
}

fn start_at(
    clock: Arc<dyn Clock>,
    fs: Option<&MemoryFs>,
    services: &[Value],
    checks: &[Value],
    settings: CheckSettings,
) -> (Arc<Local>, Tasks) {
    let tasks = Tasks::new();
    let tokens = Arc::<AgentTokens>::default();
    tokens.replace(TokenKind::Default, Credential::new("default"));
    tokens.replace(TokenKind::Agent, Credential::new("agent"));
    let local = Local::start(LocalSettings {
        identity: identity(),
        node: NodeFacts::default(),
        tokens,
        persist_tokens: true,
        settings,
        sidecar_ports: Some((21000, 21255)),
        exposed_ports: Some((21500, 21502)),
        services: services.iter().map(|service| ServiceDefinition::from_json(service).unwrap()).collect(),
        checks: checks.iter().map(|check| CheckDefinition::from_json(check).unwrap()).collect(),
        data: fs.map(|fs| (Arc::new(fs.clone()) as Arc<dyn Fs>, PathBuf::from("/data"))),
        resolver: Resolver::from_system(),
        check_tls: None,
        clock,
        rng: Arc::new(SeededRng::new(1)),
        tasks: tasks.clone(),
    });
    (local.unwrap(), tasks)
}

fn in_sync(local: &Arc<Local>) -> (Arc<Catalog>, watch::Sender<u64>) {
    let catalog = Arc::new(Catalog::default());
    let reconnections = sync_with(local, &catalog);
    (catalog, reconnections)
}

pub(super) fn sync_with(local: &Arc<Local>, catalog: &Arc<Catalog>) -> watch::Sender<u64> {
    let (reconnections, receiver) = watch::channel(0);
    local.keep_in_sync(Arc::clone(catalog) as _, receiver, watch::channel(0).1);
    reconnections
}

fn web() -> ServiceDefinition {
    ServiceDefinition::from_json(&json!({"Name": "web", "Port": 80, "Check": {"TTL": "10s"}})).unwrap()
}

async fn register(local: &Arc<Local>) {
    local.register_service(web(), false, Credential::anonymous()).await.unwrap();
}
