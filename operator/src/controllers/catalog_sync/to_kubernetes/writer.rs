//! Sends planned writes to the API server. A write that fails delays no other.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use tokio::time::Instant;

use super::plan::{Kind, Plan, Write};
use crate::controllers::catalog_sync::report::{Outcome, Problem, Severity, Subject};
use crate::k8s::error::chain;

const FIELD_MANAGER: &str = "lictor-catalog-sync";
/// Maximum writes of one pass, so that the next is planned from a recent catalog.
const WRITES_MAX: usize = 200;
const CONCURRENT_WRITES: usize = 8;
/// How long the cache may take to show a write before the write is repeated. Also the backoff after an outage.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Backoff of a write that the API server has rejected.
const REJECTED_BACKOFF: Duration = Duration::from_secs(30);

/// Remembers the writes that are still planned although they were sent.
#[derive(Default)]
pub(super) struct Writer {
    sent: BTreeMap<(Kind, String), Sent>,
    /// Whether the last pass reached [`WRITES_MAX`].
    has_backlog: bool,
}

struct Sent {
    /// The version of the object that the write was planned from.
    version: Option<String>,
    retry_at: Instant,
    error: Option<String>,
}

impl Writer {
    /// Whether a pass is needed although nothing has changed.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.has_backlog || self.sent.values().any(|sent| sent.retry_at <= now)
    }

    /// Sends the writes that are due, and returns the plan's outcome with those that have failed.
    pub(super) async fn apply(&mut self, client: &Client, namespace: &str, plan: Plan) -> Outcome {
        let Plan { writes, mut outcome } = plan;
        let (mut before, mut due) = (std::mem::take(&mut self.sent), Vec::new());
        for write in &writes {
            let sent = before.remove(&key(write)).filter(|sent| sent.version == write.version);
            if sent.as_ref().is_none_or(|sent| sent.retry_at <= Instant::now()) {
                due.push((sent.as_ref().map(|sent| sent.retry_at), write));
            }
            self.sent.extend(sent.map(|sent| (key(write), sent)));
        }
        // First attempts come before retries, and endpoints before new Services.
        due.sort_by_key(|(retry_at, write)| (*retry_at, write.kind == Kind::Service));
        self.has_backlog = due.len() > WRITES_MAX;
        due.truncate(WRITES_MAX);
        let (mut due, mut running) = (due.into_iter(), FuturesUnordered::new());
        loop {
            for (retry_at, write) in due.by_ref().take(CONCURRENT_WRITES - running.len()) {
                running.push(attempt(client, namespace, write, retry_at.is_some()));
            }
            let Some((key, sent)) = running.next().await else { break };
            self.sent.insert(key, sent);
        }
        for write in &writes {
            let Some(message) = self.sent.get(&key(write)).and_then(|sent| sent.error.clone()) else { continue };
            let is_missing = write.kind == Kind::Service && write.version.is_none();
            let severity = if is_missing { Severity::Skipped } else { Severity::Incomplete };
            outcome.services = outcome.services.saturating_sub(is_missing.into());
            outcome.problems.insert(Problem { severity, subject: Subject::Catalog(write.service.clone()), message });
        }
        outcome
    }
}

async fn attempt(client: &Client, namespace: &str, write: &Write, is_retry: bool) -> ((Kind, String), Sent) {
    let (error, backoff) = match send(client, namespace, write).await {
        Ok(()) => (None, RETRY_INTERVAL),
        Err(error) if is_outdated(&error) && !is_retry => (None, RETRY_INTERVAL),
        Err(error) => {
            let is_rejected = matches!(&error, kube::Error::Api(status) if status.code < 500 && status.code != 429);
            let cause = chain(&error);
            let hint = if cause.contains("in the namespace") { " (is it in the chart's syncNamespaces?)" } else { "" };
            let message = format!("failed to write {:?} {namespace}/{}: {cause}{hint}", write.kind, write.name);
            (Some(message), if is_rejected { REJECTED_BACKOFF } else { RETRY_INTERVAL })
        }
    };
    (key(write), Sent { version: write.version.clone(), retry_at: Instant::now() + backoff, error })
}

pub(super) async fn send(client: &Client, namespace: &str, write: &Write) -> Result<(), kube::Error> {
    let collection = Request::new(match write.kind {
        Kind::Service => format!("/api/v1/namespaces/{namespace}/services"),
        Kind::EndpointSlice => format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"),
    });
    let field_manager = Some(FIELD_MANAGER.to_owned());
    let request = match (&write.body, &write.version) {
        (Some(body), None) => {
            collection.create(&PostParams { field_manager, ..PostParams::default() }, body.to_string().into())
        }
        (Some(body), Some(_)) => {
            collection.patch(&write.name, &PatchParams { field_manager, ..PatchParams::default() }, &Patch::Merge(body))
        }
        (None, version) => {
            let unchanged = Preconditions { uid: None, resource_version: version.clone() };
            collection.delete(&write.name, &DeleteParams::background().preconditions(unchanged))
        }
    };
    client.request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
}

/// Whether the write failed because the cache was behind.
pub(super) fn is_outdated(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409))
}

fn key(write: &Write) -> (Kind, String) {
    (write.kind, write.name.clone())
}
