//! Reports to the servers' history which user has changed which Kubernetes object.
//!
//! Invariants
//! - A request that the API server has rejected is not reported. One whose fate is unknown is marked.
//! - An Event is deleted only after its datacenters have the report. They ignore a repeated one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::events::v1::Event;
use kube::api::{DynamicObject, ListParams};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::{Backoff, Clock, SystemClock};
use lictor_types::Timestamp;
use lictor_types::history::{self, Difference};
use serde_json::json;

use super::ReconcileError;
use crate::k8s::assignment::holder_of;
use crate::k8s::authors::Authors;
use crate::k8s::cache::{Cache, Caches};
use crate::k8s::change_requests::{self, ChangeRequest};
use crate::k8s::names::Names;
use crate::servers::{Connector, Pool, RequestPolicy, User, is_bootstrapped, is_writable};
use crate::supervisor::Reconciles;

/// The interval between reconciles while a request is open.
const INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// The API server's timeout of a write.
const WRITE_LIMIT_MILLIS: u64 = 34_000;
const UNCONFIRMED: &str = "(requested, but not confirmed: the operator could not see its result)";

/// What has become of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Stored,
    Rejected,
    Unknown,
}

/// What is known about one Event.
#[derive(Default)]
struct Progress {
    fate: Option<Fate>,
    /// The datacenters that have the report.
    reported: BTreeSet<String>,
}

struct Reporter {
    client: Client,
    connector: Arc<dyn Connector>,
    caches: Caches,
    authors: Authors,
    /// By the Event's UID.
    progress: BTreeMap<String, Progress>,
    /// By the datacenter's UID.
    pools: BTreeMap<String, Pool>,
}

pub(super) async fn run(client: Client, connector: Arc<dyn Connector>, caches: Caches, authors: Authors) {
    let events = Cache::<Event>::default();
    let selected = watcher::Config::default().labels(change_requests::LABEL);
    let watch = events.follow(authors.events().clone(), selected, |event| Some(event.clone()));

    let reporting = async {
        caches.datacenters.synced().await;
        caches.namespaces.synced().await;
        let mut reporter = Reporter {
            client,
            connector,
            caches: caches.clone(),
            authors: authors.clone(),
            progress: BTreeMap::new(),
            pools: BTreeMap::new(),
        };

        let reconciles = Reconciles::of_cluster("change reports", BACKOFF);
        let mut changes = events.changes();
        loop {
            let open = events.all();
            if open.is_empty() {
                changes.next().await;
                continue;
            }

            let is_success = reconciles.run(reporter.reconcile(&open)).await.is_ok();
            tokio::time::sleep(if is_success { INTERVAL } else { reconciles.backoff() }).await;
        }
    };

    tokio::select! {
        () = watch => {}
        () = reporting => {}
    }
}

impl Reporter {
    /// One datacenter's failure does not hold back the others' reports.
    async fn reconcile(&mut self, events: &[Arc<Event>]) -> Result<(), ReconcileError> {
        self.progress.retain(|uid, _| events.iter().any(|event| event.metadata.uid.as_ref() == Some(uid)));
        let datacenters = self.caches.datacenters.all();
        self.pools.retain(|uid, _| datacenters.iter().any(|datacenter| datacenter.metadata.uid.as_ref() == Some(uid)));

        let signed = events.iter().filter_map(|event| Some((ChangeRequest::from_event(&self.authors, event)?, event)));
        let mut requests = Vec::from_iter(signed);
        requests.sort_by_key(|(request, _)| request.change.requested_at);

        let mut result = Ok(());
        let mut failed = BTreeSet::new();
        for (at, (request, event)) in requests.iter().enumerate() {
            let later = requests[at + 1..].iter().map(|(later, _)| later);
            let later = Vec::from_iter(later.filter(|later| later.object.uid == request.object.uid));
            if let Err(error) = self.advance(event, request, &later, &datacenters, &mut failed).await {
                result = Err(error);
            }
        }

        result
    }

    /// `failed` has the datacenters that have failed in this reconcile.
    async fn advance(
        &mut self,
        event: &Event,
        request: &ChangeRequest,
        later: &[&ChangeRequest],
        datacenters: &[Arc<ConsulDatacenter>],
        failed: &mut BTreeSet<String>,
    ) -> Result<(), ReconcileError> {
        let uid = event.uid().unwrap_or_default();
        let mut fate = self.progress.get(&uid).and_then(|progress| progress.fate);
        if fate.is_none() {
            fate = self.observe(request, later).await?;
            self.progress.entry(uid.clone()).or_default().fate = fate;
        }
        let Some(fate) = fate else { return Ok(()) };

        let mut is_complete = true;
        let mut result = Ok(());
        for datacenter in self.concerned(request, datacenters).into_iter().filter(|_| fate != Fate::Rejected) {
            let name = Names::new(datacenter).full_name();
            if self.progress[&uid].reported.contains(&name) {
                continue;
            }
            if !is_writable(datacenter) || failed.contains(&name) {
                is_complete = false;
                continue;
            }

            match self.report(datacenter, request, fate).await {
                Ok(()) => self.progress.entry(uid.clone()).or_default().reported.insert(name),
                Err(error) => {
                    result = Err(error);
                    failed.insert(name)
                }
            };
        }

        result?;
        if is_complete {
            self.authors.delete(event).await?;
        }
        Ok(())
    }

    async fn observe(&self, request: &ChangeRequest, later: &[&ChangeRequest]) -> Result<Option<Fate>, kube::Error> {
        let (object, resource) = (&request.object, request.api_resource());
        let objects: Api<DynamicObject> = match &object.namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => Api::all_with(self.client.clone(), &resource),
        };

        // The operator may list these kinds, but not get them.
        let named = ListParams::default().fields(&format!("metadata.name={}", object.name.as_deref().unwrap_or("")));
        let listed = match objects.list(&named).await {
            Ok(listed) => listed.items,
            // The chart may exclude its namespace from gateways.
            Err(kube::Error::Api(status)) if status.code == 403 => return Ok(Some(Fate::Unknown)),
            Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
            Err(error) => return Err(error),
        };

        let stored = listed.iter().find(|stored| stored.metadata.uid == object.uid);
        let current = change_requests::digest(&self.authors, &resource.kind, stored);
        Ok(fate(request, later, current.as_ref(), Timestamp::from(SystemClock.now()).0))
    }

    /// A ConsulDatacenter itself, or the one that has the namespace, or else all.
    fn concerned<'a>(&self, request: &ChangeRequest, all: &'a [Arc<ConsulDatacenter>]) -> Vec<&'a ConsulDatacenter> {
        let namespace = self.caches.namespaces.get("", &request.change.namespace);
        // A Namespace's change may move it to another datacenter.
        let holder = namespace.filter(|_| request.object.namespace.is_some()).and_then(|own| holder_of(&own, all));
        let is_concerned = |datacenter: &ConsulDatacenter| match request.object.kind.as_deref() {
            Some("ConsulDatacenter") => datacenter.metadata.uid == request.object.uid,
            _ => holder.is_none_or(|holder| holder.metadata.uid == datacenter.metadata.uid),
        };

        let all = all.iter().map(AsRef::as_ref);
        all.filter(|datacenter| is_bootstrapped(datacenter) && is_concerned(datacenter)).collect()
    }

    async fn report(
        &mut self,
        datacenter: &ConsulDatacenter,
        request: &ChangeRequest,
        fate: Fate,
    ) -> Result<(), ReconcileError> {
        let mut change = request.change.clone();
        if fate == Fate::Unknown {
            let mut mark = Difference::default();
            mark.field = UNCONFIRMED.to_owned();
            change.differences.insert(0, mark);
        }

        let new_pool = || Pool::new(self.client.clone(), self.connector.clone(), RequestPolicy::DEFAULT);
        let pool = self.pools.entry(datacenter.uid().unwrap_or_default()).or_insert_with(new_pool);
        let user = User(Some(request.user.clone()));
        match pool.servers(datacenter).await?.put(history::PATH, &user.query(&[]), &json!(change)).await {
            // The servers record nothing, or are of an earlier release.
            Err(error) if matches!(error.status(), Some(400 | 404 | 405)) => {
                tracing::warn!(%error, change.name, request.user, "the servers do not record a change");
                Ok(())
            }
            result => Ok(result.map(drop)?),
        }
    }
}

/// `later` has the later requests for the same object, and `current` is the digest of its settings now. `None` if the
/// API server may yet store the change.
fn fate(request: &ChangeRequest, later: &[&ChangeRequest], current: Option<&String>, now_millis: u64) -> Option<Fate> {
    // It has failed, or the next request would have found its result. That one's user gets the record.
    if later.first().is_some_and(|next| next.old == request.old && next.new == request.new) {
        return Some(Fate::Rejected);
    }
    if current == request.new.as_ref() || later.iter().any(|later| later.old == request.new) {
        return Some(Fate::Stored);
    }
    if now_millis < request.change.requested_at + WRITE_LIMIT_MILLIS {
        return None;
    }

    Some(if current == request.old.as_ref() { Fate::Rejected } else { Fate::Unknown })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a digest, and `-` is an object that does not exist.
    fn request(digests: &str) -> ChangeRequest {
        let [old, new] = [&digests[..1], &digests[1..]].map(digest);
        ChangeRequest { old, new, ..ChangeRequest::default() }
    }

    fn digest(character: &str) -> Option<String> {
        (character != "-").then(|| character.to_owned())
    }

    #[test]
    fn request_is_stored_only_on_evidence() {
        for (own, later, current, is_late, expected) in [
            ("ab", None, "b", false, Some(Fate::Stored)),
            ("a-", None, "-", false, Some(Fate::Stored)),
            ("ab", Some("ba"), "a", false, Some(Fate::Stored)),
            ("-a", Some("a-"), "-", false, Some(Fate::Stored)),
            ("ab", None, "a", false, None),
            ("ab", None, "a", true, Some(Fate::Rejected)),
            ("ab", Some("ab"), "b", false, Some(Fate::Rejected)),
            ("ab", None, "c", true, Some(Fate::Unknown)),
        ] {
            let next = later.map(request);
            let now = if is_late { WRITE_LIMIT_MILLIS } else { 0 };

            let observed = fate(&request(own), &Vec::from_iter(&next), digest(current).as_ref(), now);

            assert_eq!(observed, expected, "{own} {later:?} {current} {is_late}");
        }
    }
}
