//! Lock and catalog clients. The KV clients are in [`crate::workers`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::Client;
use lictor_runtime::{Rng, SeededRng};
use lictor_tests::linearizability::{CatalogInput, CatalogOutput, Instance, LockInput, LockOutput};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::workers::{OPERATION_LIMIT, RequestOutcome, Work, outcome_of};

/// Locks of a history.
const LOCKS: u64 = 2;
/// Services of a history.
const SERVICES: u64 = 2;
/// Nodes per service. They have no agents, so only the clients change them.
const NODES: u64 = 2;
/// Instances on a node.
const INSTANCES: u64 = 2;

/// A client at one agent that takes locks, one session for each lock.
pub(crate) struct Locker {
    pub(crate) work: Work,
    pub(crate) client: Client,
    pub(crate) rng: SeededRng,
    sessions: BTreeMap<String, String>,
}

impl Locker {
    pub(crate) fn new(work: Work, client: Client, rng: SeededRng) -> Self {
        Self { work, client, rng, sessions: BTreeMap::new() }
    }

    pub(crate) async fn run(mut self) {
        while !self.work.is_over() {
            let well = self.one().await;
            let delay = if well { 5_000 + self.rng.below(30_000) } else { 100_000 };
            sleep(Duration::from_micros(delay)).await;
        }
    }

    async fn one(&mut self) -> bool {
        let lock = format!("locks/{}{}", self.work.prefix, self.rng.below(LOCKS));
        let Some(session) = self.session(&lock).await else { return false };
        match self.rng.below(100) {
            0..35 => self.change(&lock, "acquire", LockInput::Acquire(session.clone()), &session).await,
            35..60 => self.change(&lock, "release", LockInput::Release(session.clone()), &session).await,
            60..75 => self.holder(&lock, &[]).await,
            75..92 => self.holder(&lock, &[("consistent", "")]).await,
            _ => self.end(&lock, &session).await,
        }
    }

    /// This client's session for a lock. It has no lock-delay, which the model does not cover, and only its client
    /// invalidates it.
    async fn session(&mut self, lock: &str) -> Option<String> {
        if let Some(session) = self.sessions.get(lock) {
            return Some(session.clone());
        }
        let body = json!({"LockDelay": "0s", "NodeChecks": [], "Checks": []});
        let request = self.client.put_json::<_, Value>("/v1/session/create", &[], &body);
        let made = timeout(OPERATION_LIMIT, request).await.ok()?.ok()?;
        let id = made["ID"].as_str()?.to_owned();
        self.sessions.insert(lock.to_owned(), id.clone());
        Some(id)
    }

    async fn change(&mut self, lock: &str, verb: &str, input: LockInput, session: &str) -> bool {
        let began = self.work.journal.now();
        let path = format!("/v1/kv/{lock}");
        let outcome = outcome_of(self.client.put_bytes(&path, &[(verb, session)], Bytes::new())).await;
        let is_acquire = matches!(input, LockInput::Acquire(_));
        let output = match outcome {
            RequestOutcome::Nothing => return false,
            RequestOutcome::Response(reply) if reply.starts_with(b"true") && is_acquire => {
                Some(LockOutput::Granted(None))
            }
            RequestOutcome::Response(reply) if reply.starts_with(b"true") => Some(LockOutput::Done),
            RequestOutcome::Response(reply) if reply.starts_with(b"false") => Some(LockOutput::Refused),
            RequestOutcome::Response(_) | RequestOutcome::Unknown => None,
        };
        let well = output.is_some();
        self.work.journal.note_lock(lock, input, began, output);
        well
    }

    async fn end(&mut self, lock: &str, session: &str) -> bool {
        self.sessions.remove(lock);
        let began = self.work.journal.now();
        let path = format!("/v1/session/destroy/{session}");
        let output = match outcome_of(self.client.put_bytes(&path, &[], Bytes::new())).await {
            RequestOutcome::Nothing => return false,
            RequestOutcome::Response(reply) if reply.starts_with(b"true") => Some(LockOutput::Done),
            RequestOutcome::Response(_) | RequestOutcome::Unknown => None,
        };
        let well = output.is_some();
        self.work.journal.note_lock(lock, LockInput::Invalidate(session.to_owned()), began, output);
        well
    }

    async fn holder(&self, lock: &str, query: &[(&str, &str)]) -> bool {
        let began = self.work.journal.now();
        let path = format!("/v1/kv/{lock}");
        let response = timeout(OPERATION_LIMIT, self.client.get_json::<Vec<Value>>(&path, query)).await;
        let held = match response {
            Ok(Ok((items, _))) => {
                let item = items.first().cloned().unwrap_or_default();
                LockOutput::Held(item["Session"].as_str().map(str::to_owned), item["LockIndex"].as_u64().unwrap_or(0))
            }
            Ok(Err(error)) if error.is_not_found() => LockOutput::Held(None, 0),
            Ok(Err(_)) | Err(_) => return false,
        };
        self.work.journal.note_lock(lock, LockInput::Holder, began, Some(held));
        true
    }

    /// Reads every lock once.
    pub(crate) async fn all(&self) -> bool {
        let mut well = true;
        for lock in 0..LOCKS {
            well &= self.holder(&format!("locks/{}{lock}", self.work.prefix), &[("consistent", "")]).await;
        }
        well
    }
}

/// A service of a history.
pub(crate) fn service(work: &Work, number: u64) -> String {
    let history = work.prefix.trim_matches('/').replace('/', "-");
    format!("{history}-service-{number}")
}

/// A client at one agent that registers and deregisters.
pub(crate) struct Registrar {
    pub(crate) work: Work,
    pub(crate) client: Client,
    pub(crate) rng: SeededRng,
}

impl Registrar {
    pub(crate) async fn run(self) {
        while !self.work.is_over() {
            let well = self.one().await;
            let delay = if well { 5_000 + self.rng.below(30_000) } else { 100_000 };
            sleep(Duration::from_micros(delay)).await;
        }
    }

    /// A service name unique to this history, since the catalog has no prefixes. Each service has its own nodes, so
    /// deregistering a node affects only that service.
    fn service(&self, number: u64) -> String {
        service(&self.work, number)
    }

    async fn one(&self) -> bool {
        let service = self.service(self.rng.below(SERVICES));
        let node = format!("{service}-node-{}", self.rng.below(NODES));
        let instance = (node.clone(), format!("{service}-{}", self.rng.below(INSTANCES)));
        match self.rng.below(100) {
            0..40 => self.register(&service, instance).await,
            40..55 => {
                let body = json!({"Node": node, "ServiceID": instance.1});
                self.deregister(&service, CatalogInput::Deregister(instance), body).await
            }
            55..62 => {
                self.deregister(&service, CatalogInput::DeregisterNode(node.clone()), json!({"Node": node})).await
            }
            62..80 => self.instances(&service, &[]).await,
            _ => self.instances(&service, &[("consistent", "")]).await,
        }
    }

    async fn register(&self, service: &str, (node, id): Instance) -> bool {
        let content = self.work.journal.fresh();
        let body = json!({
            "Node": node,
            "Address": "10.9.9.9",
            "Service": {"ID": id, "Service": service, "Port": 80, "Meta": {"content": content}},
        });
        self.change("register", service, CatalogInput::Register((node, id), content), body).await
    }

    async fn deregister(&self, service: &str, input: CatalogInput, body: Value) -> bool {
        self.change("deregister", service, input, body).await
    }

    async fn change(&self, verb: &str, service: &str, input: CatalogInput, body: Value) -> bool {
        let began = self.work.journal.now();
        let path = format!("/v1/catalog/{verb}");
        let body = Bytes::from(body.to_string());
        let output = match outcome_of(self.client.put_bytes(&path, &[], body)).await {
            RequestOutcome::Nothing => return false,
            RequestOutcome::Response(reply) if reply.starts_with(b"true") => Some(CatalogOutput::Done),
            RequestOutcome::Response(_) | RequestOutcome::Unknown => None,
        };
        let well = output.is_some();
        self.work.journal.note_catalog(service, input, began, output);
        well
    }

    /// Reads all instances through the catalog or the health endpoint, which must agree.
    async fn instances(&self, service: &str, query: &[(&str, &str)]) -> bool {
        let by_health = self.rng.below(2) == 0;
        let began = self.work.journal.now();
        let path = if by_health { "health" } else { "catalog" };
        let path = format!("/v1/{path}/service/{service}");
        let response = timeout(OPERATION_LIMIT, self.client.get_json::<Vec<Value>>(&path, query)).await;
        let Ok(Ok((items, _))) = response else { return false };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let registered = items.iter().map(|item| match by_health {
            true => {
                let its = &item["Service"];
                ((text(&item["Node"]["Node"]), text(&its["ID"])), text(&its["Meta"]["content"]))
            }
            false => ((text(&item["Node"]), text(&item["ServiceID"])), text(&item["ServiceMeta"]["content"])),
        });
        let output = CatalogOutput::Registered(registered.collect());
        self.work.journal.note_catalog(service, CatalogInput::Instances, began, Some(output));
        true
    }

    /// Reads every service once.
    pub(crate) async fn all(&self) -> bool {
        let mut well = true;
        for service in 0..SERVICES {
            well &= self.instances(&self.service(service), &[("consistent", "")]).await;
        }
        well
    }

    /// Deregisters this history's nodes so that the catalog does not grow across histories.
    pub(crate) async fn clear(&self) {
        for node in (0..SERVICES).flat_map(|service| {
            let service = self.service(service);
            (0..NODES).map(move |node| format!("{service}-node-{node}"))
        }) {
            let body = Bytes::from(json!({"Node": node}).to_string());
            let _either = timeout(OPERATION_LIMIT, self.client.put_bytes("/v1/catalog/deregister", &[], body)).await;
        }
    }
}
