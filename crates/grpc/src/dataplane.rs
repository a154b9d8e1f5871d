//! The `hashicorp.consul` gRPC services that an agentless data plane, such as `consul-dataplane`, calls.
//!
//! In Consul only servers offer them. Here every agent does, and forwards to the servers as usual.
//!
//! Invariants
//! - Requests are authorized with their own token, never with one of the agent's.
//! - A watch is authorized again on every read, and each read blocks for at most [`WAIT`].

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::Stream;
use futures_util::stream::try_unfold;
use lictor_agent_core::Agent;
use lictor_types::token::ANONYMOUS_SECRET;
use lictor_types::{Block, Consistency, Credential, Index, Query, QueryOptions, Read};
use tonic::{Request, Status};

mod bootstrap;
mod ca;
mod login;
mod servers;

/// How long a read waits for a change.
const WAIT: Duration = Duration::from_secs(300);

/// The routes of all data plane services.
pub(crate) fn routes(agent: &Arc<Agent>) -> Router {
    ca::routes(agent).merge(bootstrap::routes(agent)).merge(login::routes(agent)).merge(servers::routes(agent))
}

/// The caller's token, or the anonymous one.
fn credential<T>(request: &Request<T>) -> Credential {
    crate::credential(request.metadata()).unwrap_or_default()
}

/// Requires a token if ACLs are enabled. The servers check whether it is valid.
fn require_token(agent: &Agent, credential: &Credential) -> Result<(), Status> {
    if agent.identity.acl_enabled && (credential.is_anonymous() || credential.secret == ANONYMOUS_SECRET) {
        return Err(Status::unauthenticated(format!(
            "an ACL token is needed: send it as {} in the metadata",
            crate::TOKEN
        )));
    }
    Ok(())
}

/// Rejects any namespace or partition but `default`.
fn require_default(namespace: &str, partition: &str) -> Result<(), Status> {
    for (what, name) in [("namespace", namespace), ("partition", partition)] {
        if !matches!(name, "" | "default") {
            let text = format!("{what} {name:?} does not exist; there is only \"default\"");
            return Err(Status::invalid_argument(text));
        }
    }
    Ok(())
}

/// The state of a repeated blocking query.
struct Watch<A, S> {
    agent: Arc<Agent>,
    credential: Credential,
    query: Query,
    shown: S,
    /// The index of the last answer.
    after: Option<Index>,
    last_sent: Option<A>,
}

/// Streams the result of `query`, mapped through `shown`, whenever it changes. The stream ends on the first error.
fn watch<A, S, F>(
    agent: Arc<Agent>,
    credential: Credential,
    query: Query,
    shown: S,
) -> impl Stream<Item = Result<A, Status>> + Send + 'static
where
    A: Clone + PartialEq + Send + 'static,
    S: Fn(Arc<Agent>, Read) -> F + Send + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    try_unfold(Watch { agent, credential, query, shown, after: None, last_sent: None }, Watch::next)
}

impl<A, S, F> Watch<A, S>
where
    A: Clone + PartialEq,
    S: Fn(Arc<Agent>, Read) -> F,
    F: Future<Output = Result<A, Status>>,
{
    async fn next(mut self) -> Result<Option<(A, Self)>, Status> {
        require_token(&self.agent, &self.credential)?;
        loop {
            let block = self.after.map(|after| Block { after, wait_millis: WAIT.as_millis() as u64 });
            // Use stale reads, so that watches survive the loss of the leader.
            let freshness = QueryOptions { consistency: Consistency::Stale, block };
            let read = self.agent.datacenter.read(&self.credential, self.query.clone(), freshness);
            let read = read.await.map_err(crate::refused)?;
            self.after = Some(read.index);
            let shown = (self.shown)(Arc::clone(&self.agent), read).await?;
            if self.last_sent.as_ref() != Some(&shown) {
                self.last_sent = Some(shown.clone());
                return Ok(Some((shown, self)));
            }
        }
    }
}
