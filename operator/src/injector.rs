//! The sidecar injector: a mutating admission webhook, served by every replica.
//!
//! Invariants
//! - A pod's identity comes from its ServiceAccount, and annotations only select among the services it is bound to.
//!   Under `inject.naming: Service`, the names are fixed in its token's audience instead.
//! - A pod that cannot be injected is rejected with a message that names the fix. It never starts without its sidecar.
//! - Deciding and patching are pure, and injection is idempotent.

mod annotations;
mod certificate;
mod containers;
mod decide;
mod error;
mod keys;
mod listeners;
pub(crate) mod marks;
mod membership;
mod patch;
mod probes;
mod resources;
mod serve;
mod services;
mod spec;
mod transparent;
mod upstreams;
mod webhook;

use std::sync::Arc;

use kube::Client;
use kube::runtime::reflector::Store;
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_runtime::{SystemClock, Tasks};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::cache::Caches;
use crate::settings::OperatorSettings;

pub use annotations::parse_bool;
pub(crate) use certificate::SECRET as CERTIFICATE_SECRET;
pub use decide::{Review, Surroundings, Verdict, review};
pub use serve::InjectorError;
pub(crate) use services::{name_from_services, parse_tags};

/// The environment variable that the chart sets to `true` if it installs the CNI plugin.
const CNI_VARIABLE: &str = "LICTOR_CNI";

/// Serves the webhook and renews its certificate until `shutdown`.
pub(crate) async fn run(
    client: Client,
    settings: Arc<OperatorSettings>,
    known: Store<ConsulDatacenter>,
    caches: Caches,
    policy: crate::config::Watches,
    shutdown: CancellationToken,
) -> Result<(), InjectorError> {
    let (published, credential) = watch::channel(None);
    let tasks = Tasks::new();
    let has_cni = std::env::var(CNI_VARIABLE).is_ok_and(|value| value == "true");
    let webhook =
        webhook::Webhook { client: client.clone(), known, caches, policy, image: settings.image.clone(), has_cni };
    let keeping = certificate::keep(client, settings.clone(), Arc::new(SystemClock), published);
    let serving = serve::serve(settings, webhook, credential, tasks.clone(), shutdown);
    let ended = tokio::select! {
        () = keeping => Ok(()), // Returns only after the webhook server has stopped.
        served = serving => served,
    };
    if !tasks.stop(serve::DRAIN_LIMIT).await {
        tracing::warn!("timed out draining injector connections");
    }
    ended
}
