//! The sidecar injector: a mutating admission webhook, served by every replica.
//!
//! Invariants
//! - A pod's identity comes from its ServiceAccount. Annotations only select among the services it is bound to.
//! - A pod that cannot be injected is rejected with a message that names the fix. It never starts without its sidecar.
//! - Deciding and patching are pure, and injection is idempotent.

mod annotations;
mod certificate;
mod decide;
mod patch;
mod serve;

use std::sync::Arc;

use kube::Client;
use kube::runtime::reflector::Store;
use lictor_crds::datacenter::ConsulDatacenter;
use lictor_runtime::{SystemClock, Tasks};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::settings::OperatorSettings;

pub(crate) use certificate::SECRET as CERTIFICATE_SECRET;
pub use serve::InjectorError;

/// Serves the webhook and renews its certificate until `shutdown`.
pub(crate) async fn run(
    client: Client,
    settings: Arc<OperatorSettings>,
    known: Store<ConsulDatacenter>,
    shutdown: CancellationToken,
) -> Result<(), InjectorError> {
    let (published, credential) = watch::channel(None);
    let tasks = Tasks::new();
    let keeping = certificate::keep(client, settings.clone(), Arc::new(SystemClock), published);
    let serving = serve::serve(settings, known, credential, tasks.clone(), shutdown);
    let ended = tokio::select! {
        () = keeping => Ok(()), // Returns only after the webhook server has stopped.
        served = serving => served,
    };
    if !tasks.stop(serve::DRAIN_LIMIT).await {
        tracing::warn!("timed out draining injector connections");
    }
    ended
}
