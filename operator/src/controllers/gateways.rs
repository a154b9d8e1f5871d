//! Runs Gateway API: publishes routes to the servers, runs each Gateway's pods, and writes status.
//!
//! ```text
//! resources, Services, endpoints ─watch─> inputs ──┐           ┌─> publisher ─> route table    (per datacenter)
//! referenced Secrets, ConfigMaps ─get─> references ┼─> State ──┼─> deploy ─> Deployment, Service, key
//! servers ─> survey (per datacenter) ──────────────┘  (Model)  └─> status
//! ```
//!
//! `lictor_gateway_api` makes every decision about routes. The tasks here share one [`state::State`], which does no I/O.
//!
//! Invariants
//! - Without the chart's `gateways.enabled`, nothing here runs.
//! - Nothing is written before every list is complete and every referenced object has been read.
//! - A scope belongs to one Gateway, whose namespace owns the mesh name.
//! - A private key leaves the operator only encrypted with the key of its Gateway.
//! - A restart changes nothing that is served.
//! - No resource gets a finalizer.

mod chains;
pub(crate) mod classic;
mod deploy;
mod inputs;
pub(crate) mod mesh;
pub(crate) mod objects;
mod placement;
mod publisher;
mod queue;
mod recovery;
mod references;
mod state;
mod status;
mod store;
mod survey;
#[cfg(test)]
mod tests;
mod watches;
pub(crate) mod workload;

use std::sync::Arc;

use kube::Client;
use lictor_runtime::{Clock, Rng, SystemClock, SystemRng};
use tokio::sync::Notify;

pub(crate) use self::inputs::service_object;
pub(crate) use self::placement::namespace_facts;
use self::state::Shared;
use self::watches::Watches;
pub(crate) use self::watches::{GATEWAY_API_GROUP, GATEWAY_API_VERSIONS};
use crate::k8s::cache::{Caches, PolicyPart};
use crate::k8s::cluster::{self, GatewaySettings};
use crate::servers::Connector;
use crate::settings::OperatorSettings;
use crate::supervisor::{Watched, per_state};

/// What the tasks of one tenure share.
struct Context {
    client: Client,
    connector: Arc<dyn Connector>,
    caches: Caches,
    watches: Watches,
    shared: Shared,
    operator: Arc<OperatorSettings>,
    settings: GatewaySettings,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Rng>,
}

/// Serves the Gateways and routes of all datacenters. Never returns.
pub(super) async fn run(
    client: Client,
    connector: Arc<dyn Connector>,
    caches: Caches,
    operator: Arc<OperatorSettings>,
) {
    let Some(settings) = cluster::current().gateways.clone() else { return std::future::pending().await };
    let context = Context::new(client, connector, caches, operator, settings);
    let _slices = context.caches.slices.demand();
    tokio::join!(Box::pin(context.watches.watch(&context.client)), Box::pin(context.reconcile()));
}

impl Context {
    fn new(
        client: Client,
        connector: Arc<dyn Connector>,
        caches: Caches,
        operator: Arc<OperatorSettings>,
        settings: GatewaySettings,
    ) -> Self {
        let watches = Watches::new(&settings, caches.definitions.clone());
        let shared = Shared::new(caches.services.clone());
        let (clock, random) = (Arc::new(SystemClock), Arc::new(SystemRng));
        Self { client, connector, caches, watches, shared, operator, settings, clock, random }
    }

    /// Surveys one datacenter, and then publishes its routes. Never returns.
    async fn publish(&self, watched: &Watched) {
        let surveyed = Notify::new();
        let publishing = async {
            surveyed.notified().await;
            publisher::run(self, watched).await;
        };

        tokio::join!(survey::run(self, watched, &surveyed), survey::follow_revisions(self, watched), publishing);
    }

    /// Runs everything but the watches. Never returns.
    async fn reconcile(&self) {
        let of_datacenter = |watched: Watched| async move {
            // Routes contain JWT providers and chains, so after a restore they are compiled again from the synced entries.
            tokio::select! {
                biased;
                () = self.caches.restores.synced(watched.names(), &[PolicyPart::Entries]) => {}
                () = Box::pin(self.publish(&watched)) => {}
            }
            Box::pin(self.publish(&watched)).await;
        };
        tokio::join!(
            Box::pin(inputs::run(self)),
            Box::pin(references::run(self)),
            Box::pin(deploy::run(self)),
            Box::pin(status::run(self)),
            Box::pin(per_state(&self.caches.datacenters, &self.caches.restores, of_datacenter)),
        );
    }
}
