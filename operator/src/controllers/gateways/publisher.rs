//! Keeps the route table of one datacenter equal to the model's rows.
//!
//! A change is written at once. The changes that arrive during a write share the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_gateway_api::{Kind, ObjectKey, RowChange};
use lictor_identity::SealKey;
use lictor_route_table::Row;
use lictor_runtime::Backoff;
use lictor_types::route_table::{Scope, ScopeOwner};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::Instrument;

use super::Context;
use super::state::State;
use super::store::Stored;
use crate::controllers::ReconcileError;
use crate::controllers::kv::CHECK_INTERVAL;
use crate::k8s::cache::PolicyPart;
use crate::k8s::error::chain;
use crate::servers::{Failover, Pool, RequestPolicy, is_writable};
use crate::supervisor::{Reconciles, Watched};

/// Interval at which the complete table is read back. Only that repairs it on servers up to 0.3.0.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Between failed writes.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(200), longest: Duration::from_secs(2) };
/// After a failed write, what is stored is unknown and must be read again.
const REQUESTS: RequestPolicy = RequestPolicy { timeout: Duration::from_secs(10), failover: Failover::NextRequest };

/// The unwritten changes of each scope, by row name. `None` means that all its rows must be compared.
pub(super) type Outbox = BTreeMap<Scope, Option<BTreeMap<String, RowChange>>>;

/// What to write next.
pub(super) struct Batch {
    pub scopes: BTreeMap<Scope, Rows>,
    /// Whether every key outside `scopes` is to be deleted.
    pub is_complete: bool,
    /// Whether a Gateway retains its stored rows, because its key has not been read yet.
    pub awaits_key: bool,
}

impl Batch {
    fn has_header(&self) -> bool {
        self.scopes.values().flat_map(|rows| &rows.changes).any(|it| matches!(it, RowChange::Put(Row::Header(_))))
    }
}

/// The rows of one scope.
#[derive(Default)]
pub(super) struct Rows {
    pub changes: Vec<RowChange>,
    /// Whether every other row of the scope is to be deleted.
    pub is_complete: bool,
    /// The key of a Gateway.
    pub key: Option<Arc<SealKey>>,
}

/// Publishes the table of one datacenter. Never returns.
pub(super) async fn run(context: &Context, watched: &Watched) {
    let reconciles = Reconciles::of_datacenter("route table", BACKOFF, watched.names());
    let mut pool = Pool::new(context.client.clone(), context.connector.clone(), REQUESTS);
    let id = watched.names().full_name();
    loop {
        context.shared.update(|state| state.close_outbox(&id));
        context.shared.wait(|state| state.may_publish(&id).then_some(())).await;
        let datacenter = watched.wait_for(is_writable).await;
        let syncing = sync(context, watched, &datacenter, &mut pool, &reconciles);
        if let Err(error) = syncing.instrument(reconciles.span()).await {
            reconciles.failed(&chain(&error));
            sleep(reconciles.backoff()).await;
        }
    }
}

/// Reads the table, then writes changes until it must be read back. Each write is one reconcile.
async fn sync(
    context: &Context,
    watched: &Watched,
    datacenter: &ConsulDatacenter,
    pool: &mut Pool,
    reconciles: &Reconciles,
) -> Result<(), ReconcileError> {
    let (names, resync_at) = (watched.names(), Instant::now() + RESYNC_INTERVAL);
    let (id, mut stored) = (names.full_name(), Stored::read(pool.servers(datacenter).await?).await?);
    context.shared.update(|state| state.recover(&id, || stored.gateways()));
    let mut check_at = Instant::now() + CHECK_INTERVAL;
    while Instant::now() < resync_at {
        let batch = timeout_at(check_at, context.shared.wait(|state| state.take_batch(&id))).await.ok();
        // A header declares its scope complete. The first batch follows the read, and has every row.
        let has_header = batch.as_ref().is_some_and(|it| !it.is_complete && it.has_header());
        if has_header || Instant::now() >= check_at {
            if stored.is_damaged().await? {
                break;
            }
            check_at = Instant::now() + CHECK_INTERVAL;
        }
        let Some(batch) = batch else { continue };
        reconciles.begin();
        let Batch { is_complete, awaits_key, .. } = batch;
        if stored.write(batch).await? || is_complete {
            // After the write, so that no sidecar is sent to a scope that does not exist yet.
            context.caches.routed_services.seed(&names.namespace, &names.name, Some(stored.routed_services()));
        }

        let restores = &context.caches.restores;
        if !awaits_key && restores.pending(names, &[PolicyPart::Entries]).is_empty() {
            restores.mark_synced(names, PolicyPart::Routes);
        }
        reconciles.succeeded();
    }
    Ok(())
}

impl State {
    /// Queues changed rows of a Gateway or Service for the publisher of its datacenter.
    pub(super) fn post(&mut self, owner: &ObjectKey, changes: Vec<RowChange>) {
        let Some((outbox, scope)) = self.outbox_of(owner) else { return };
        let Some(pending) = outbox.entry(scope).or_insert_with(|| Some(BTreeMap::new())) else { return };
        pending.extend(changes.into_iter().map(|change| (change.name(), change)));
    }

    /// Has all rows of the scope compared that `owner` has now.
    pub(super) fn invalidate_scope(&mut self, owner: &ObjectKey) {
        if let Some((outbox, scope)) = self.outbox_of(owner) {
            outbox.insert(scope, None);
        }
    }

    fn close_outbox(&mut self, id: &str) {
        if let Some(datacenter) = self.datacenters.get_mut(id) {
            datacenter.outbox = None;
        }
    }

    pub(super) fn may_publish(&self, id: &str) -> bool {
        self.is_settled()
            && self.datacenters.get(id).is_some_and(|datacenter| {
                is_writable(&datacenter.resource)
                    && datacenter.survey.as_ref().is_some_and(|it| it.unsupported.is_none())
            })
    }

    fn take_batch(&mut self, id: &str) -> Option<Batch> {
        if !self.may_publish(id) {
            return None;
        }
        let outbox = self.datacenters.get_mut(id)?.outbox.replace(Outbox::new());
        let is_complete = outbox.is_none();
        let outbox = outbox.unwrap_or_else(|| {
            let owners: BTreeSet<_> = self.model.scopes().into_iter().chain(self.gateways.keys().cloned()).collect();
            let here = owners.iter().filter_map(|owner| self.scope_of(owner)).filter(|(of, _)| *of == id);
            here.map(|(_, scope)| (scope, None)).collect()
        });
        let rows = |(scope, pending): (Scope, Option<BTreeMap<String, RowChange>>)| {
            let rows = self.rows(id, &scope, pending);
            (scope, rows)
        };
        let scopes: BTreeMap<_, _> = outbox.into_iter().map(rows).collect();
        let awaits_key = self.gateways.values().any(|gateway| {
            gateway.applied.is_none() && gateway.placement.as_ref().is_some_and(|placement| placement.datacenter == id)
        });

        (is_complete || !scopes.is_empty()).then_some(Batch { scopes, is_complete, awaits_key })
    }

    fn rows(&self, id: &str, scope: &Scope, pending: Option<BTreeMap<String, RowChange>>) -> Rows {
        let is_here = |owner: &ObjectKey| self.scope_of(owner).is_some_and(|(of, own)| of == id && own == *scope);
        let owner = match scope.owner() {
            Some(ScopeOwner::Service(namespace, name)) => {
                Some(ObjectKey::new(Kind::Service, namespace, name)).filter(is_here)
            }
            _ => self.gateways.keys().find(|key| is_here(key)).cloned(),
        };
        let gateway = owner.as_ref().and_then(|owner| self.gateways.get(owner));
        // A new leader must not delete the rows of a running Gateway before it has read that Gateway's key.
        if gateway.is_some_and(|it| it.applied.is_none()) {
            return Rows::default();
        }
        let Some(owner) = owner.filter(|_| gateway.is_none_or(|it| it.key().is_some())) else {
            return Rows { is_complete: true, ..Rows::default() };
        };
        Rows {
            is_complete: pending.is_none(),
            changes: pending.map_or_else(|| self.model.rows(&owner), |pending| pending.into_values().collect()),
            key: gateway.and_then(|it| it.key().cloned()),
        }
    }

    /// The datacenter and the scope of a Gateway or Service.
    fn scope_of(&self, owner: &ObjectKey) -> Option<(&str, Scope)> {
        if owner.kind == Kind::Service {
            let datacenter = self.namespaces.get(&owner.namespace)?.datacenter.as_deref()?;
            return Some((datacenter, Scope::service(&owner.namespace, &owner.name)));
        }
        let placement = self.gateways.get(owner)?.placement.as_ref()?;
        Some((&placement.datacenter, Scope::gateway(&placement.mesh_name)))
    }

    fn outbox_of(&mut self, owner: &ObjectKey) -> Option<(&mut Outbox, Scope)> {
        let (id, scope) = self.scope_of(owner).map(|(id, scope)| (id.to_owned(), scope))?;
        Some((self.datacenters.get_mut(&id)?.outbox.as_mut()?, scope))
    }
}
