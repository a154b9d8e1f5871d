//! How simulated clients reach the servers, and how they retry.

use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_rpc::forward::{Forwarder, RpcPool};
use lictor_runtime::{PeerIdentity, Rng, SeededRng};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response, WriteRequest};
use lictor_types::{Command, Consistency, Credential, Outcome, Query, QueryOptions, Read};
use tokio::time::{Instant, sleep, timeout};

use crate::clients::ClientContext;
use crate::history::History;
use crate::network::Host;
use crate::servers::{HOLD, SERVERS, ServerHandle, Servers, address};

/// Timeout after which an operation's outcome is unknown.
const OPERATION_LIMIT: Duration = Duration::from_secs(12);
/// Per-attempt timeout of the retrying client.
const TRY_LIMIT: Duration = Duration::from_millis(1500);

/// How a client reaches the servers.
enum Access {
    /// Through any server's `Datacenter` trait, like that server's own handlers.
    Direct,
    /// As a client agent does, over RPC.
    Agent(Arc<Forwarder>),
    /// Over RPC, retrying on random servers with the same request ID, sometimes even after success.
    Repeating(RpcPool),
}

/// One client's access to the servers.
pub(crate) struct Reach {
    way: Access,
    servers: Servers,
    history: History,
    rng: SeededRng,
    _host: Host,
}

impl Reach {
    /// The client's number selects the access mode.
    pub(crate) fn new(context: &ClientContext, number: usize, rng: SeededRng) -> Self {
        let name = format!("client-{number}");
        let host = context.network.host(&name, PeerIdentity::Client { node: name.clone() });
        let transport = Arc::clone(&host.transport);
        let way = match number % 3 {
            0 => Access::Direct,
            1 => {
                let addresses = (0..SERVERS).map(address).collect();
                let forwarder = Forwarder::new(transport, addresses, HOLD, Arc::new(rng.clone()), &context.tasks);
                forwarder.write_together();
                Access::Agent(forwarder)
            }
            _ => Access::Repeating(RpcPool::new(transport, &context.tasks)),
        };
        Self { way, servers: context.servers.clone(), history: context.history.clone(), rng, _host: host }
    }

    /// Whether the client calls servers directly, and so knows which one responds.
    pub(crate) fn knows_its_server(&self) -> bool {
        matches!(self.way, Access::Direct)
    }

    /// Waits for a running server. Only direct clients use it.
    pub(crate) async fn handle(&self) -> Option<ServerHandle> {
        let begun = Instant::now();
        while begun.elapsed() < OPERATION_LIMIT {
            if let Some(handle) = self.servers.handle(self.rng.below(SERVERS as u64) as usize) {
                return Some(handle);
            }
            sleep(Duration::from_millis(20)).await;
        }
        None
    }

    pub(crate) async fn query(&self, handle: &ServerHandle, query: Query, consistency: Consistency) -> Option<Read> {
        let anonymous = Credential::anonymous();
        let freshness = QueryOptions { consistency, block: None };
        match &self.way {
            Access::Direct => at(handle, handle.datacenter.read(&anonymous, query, freshness)).await,
            Access::Agent(forwarder) => within(forwarder.read(&anonymous, query, freshness)).await,
            Access::Repeating(pool) => {
                let body = RequestBody::Read(lictor_types::rpc::ReadRequest { query, freshness, at_least: None });
                let request = Request::new(anonymous, body);
                let server = address(self.rng.below(SERVERS as u64) as usize);
                match pool.call(&server, request, OPERATION_LIMIT).await {
                    Ok(Response::Read(read)) => Some(read),
                    _ => None,
                }
            }
        }
    }

    pub(crate) async fn send(&self, handle: &ServerHandle, command: Command) -> Option<Outcome> {
        let anonymous = Credential::anonymous();
        match &self.way {
            Access::Direct => at(handle, handle.datacenter.write(&anonymous, command)).await,
            Access::Agent(forwarder) => within(forwarder.write(&anonymous, command)).await,
            Access::Repeating(pool) => self.repeat(pool, command).await,
        }
    }

    /// Retries with the same request ID until there is an outcome, and sometimes once more to test deduplication.
    async fn repeat(&self, pool: &RpcPool, command: Command) -> Option<Outcome> {
        let mut request_id = [0; 16];
        self.rng.fill(&mut request_id);
        let begun = Instant::now();
        let mut first: Option<Outcome> = None;
        while begun.elapsed() < OPERATION_LIMIT {
            let server = address(self.rng.below(SERVERS as u64) as usize);
            let body = RequestBody::Write(Box::new(WriteRequest { request_id, command: command.clone() }));
            let request = Request::new(Credential::anonymous(), body);
            match (pool.call(&server, request, TRY_LIMIT).await, &first) {
                (Ok(Response::Written(outcome)), Some(first)) => {
                    if outcome != *first {
                        self.history.broken(format!("{command:?} had the outcome {first:?}, and repeated {outcome:?}"));
                    }
                    break;
                }
                (Ok(Response::Written(outcome)), None) => {
                    let again = self.rng.below(3) == 0;
                    first = Some(outcome);
                    if !again {
                        break;
                    }
                }
                // A full or failed disk rejects the write; retry on another server.
                (Ok(Response::Refused(rejection)), _)
                    if rejection.kind != ErrorKind::Failed && !rejection.may_retry() =>
                {
                    self.history.broken(format!("{command:?} was refused: {rejection}"));
                    break;
                }
                _ => sleep(Duration::from_millis(1 + self.rng.below(50))).await,
            }
        }
        first
    }

    pub(crate) async fn operate(&self, handle: &ServerHandle, operation: Operation) -> Option<Report> {
        let anonymous = Credential::anonymous();
        match &self.way {
            Access::Direct => at(handle, handle.datacenter.operate(&anonymous, operation)).await,
            Access::Agent(forwarder) => within(forwarder.operate(&anonymous, operation)).await,
            Access::Repeating(pool) => {
                let request = Request::new(anonymous, RequestBody::Operate(operation));
                let server = address(self.rng.below(SERVERS as u64) as usize);
                match pool.call(&server, request, OPERATION_LIMIT).await {
                    Ok(Response::Report(report)) => Some(report),
                    _ => None,
                }
            }
        }
    }
}

async fn within<T, E>(call: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(OPERATION_LIMIT, call).await.ok()?.ok()
}

/// Runs a direct call, cancelling it if its server is killed.
pub(crate) async fn at<T, E>(handle: &ServerHandle, call: impl Future<Output = Result<T, E>>) -> Option<T> {
    let mut over = handle.over.clone();
    tokio::select! {
        biased;
        _ = over.wait_for(|over| *over) => None,
        result = within(call) => result,
    }
}
