//! Events on the Services and pods whose calls are partly sent in plain text, or fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::k8s::cache::{CachedPod, CachedService};
use crate::k8s::events::Events;

/// Interval between two passes. A Service must be mixed in both: an EndpointSlice can list a pod before the cache has it.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which an Event is repeated. The API server deletes one after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Maximum Events per pass.
const EVENTS_MAX: usize = 20;

/// The name of a variant is the reason of its Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// A Service has pods of the mesh, and ready endpoints outside it.
    PlainTextEndpoints,
    BudgetExceeded,
}

/// An object, and what is wrong with its row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Warning {
    pub namespace: String,
    kind: &'static str,
    name: String,
    uid: String,
    cause: Cause,
}

impl Cause {
    fn note(self) -> &'static str {
        match self {
            Self::PlainTextEndpoints => {
                "some ready endpoints of this Service are not in the mesh, so their share of its calls is sent in plain \
                 text and no intention applies; restart those pods with a sidecar, or narrow the Service's selector"
            }
            Self::BudgetExceeded => {
                "calls from the mesh to its address fail: its row in the address table exceeds 360 KiB, or the \
                 namespace's rows exceed the chart value namespaceBudgets.addressTableMiB; use fewer ports or endpoints"
            }
        }
    }
}

impl Warning {
    pub(super) fn of_service(CachedService { namespace, name, sync, .. }: &CachedService, cause: Cause) -> Self {
        Self { namespace: namespace.clone(), kind: "Service", name: name.clone(), uid: sync.uid.to_string(), cause }
    }

    pub(super) fn of_pod(CachedPod { namespace, name, uid, .. }: &CachedPod, cause: Cause) -> Self {
        Self { namespace: namespace.clone(), kind: "Pod", name: name.clone(), uid: uid.clone(), cause }
    }

    fn reference(&self) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".into()),
            kind: Some(self.kind.into()),
            namespace: Some(self.namespace.clone()),
            name: Some(self.name.clone()),
            uid: Some(self.uid.clone()),
            ..ObjectReference::default()
        }
    }
}

/// Publishes the Events. It runs beside the table's writer, which a slow API server must not delay. Never returns.
pub(super) async fn run(events: &Events, warnings: watch::Receiver<BTreeSet<Warning>>) {
    let mut due_at: BTreeMap<Warning, Instant> = BTreeMap::new();
    loop {
        let (current, now) = (warnings.borrow().clone(), Instant::now());
        due_at.retain(|warning, _| current.contains(warning));
        for (warning, at) in due_at.iter_mut().filter(|(_, at)| **at <= now).take(EVENTS_MAX) {
            events.warning(&warning.reference(), &format!("{:?}", warning.cause), warning.cause.note()).await;
            *at = now + REPEAT_INTERVAL;
        }
        for warning in current {
            due_at.entry(warning).or_insert(now);
        }
        sleep(INTERVAL).await;
    }
}
