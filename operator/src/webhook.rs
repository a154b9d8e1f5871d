//! The admission webhooks, served by every replica: the sidecar injector, the validation of policy resources,
//! warnings about Services and datacenters, and the record of who changes a resource.

pub(crate) mod authors;
mod certificate;
pub(crate) mod injector;
mod listener;
pub(crate) mod policy_admission;
mod router;
mod warnings;

use std::sync::Arc;

use kube::Client;
use lictor_runtime::{SystemClock, Tasks};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::controllers::lookup::Lookup;
use crate::k8s::authors::Authors;
use crate::k8s::cache::Caches;
use crate::servers::Https;
use crate::settings::OperatorSettings;

pub use listener::InjectorError;

/// The environment variable that the chart sets to `true` if it installs the CNI plugin.
const CNI_VARIABLE: &str = "LICTOR_CNI";
/// The one that it sets to `true` if Multus calls that plugin.
const MULTUS_VARIABLE: &str = "LICTOR_CNI_MULTUS";

/// Serves the webhook and renews its certificate until `shutdown`.
pub(crate) async fn run(
    client: Client,
    settings: Arc<OperatorSettings>,
    caches: Caches,
    policy: crate::controllers::policy::Watches,
    authors: Authors,
    shutdown: CancellationToken,
) -> Result<(), InjectorError> {
    let (published, credential) = watch::channel(None);
    let tasks = Tasks::new();

    let lookup = Lookup::new(client.clone(), Arc::new(Https), caches.datacenters.clone());
    let webhook = router::Webhook {
        client: client.clone(),
        lookup,
        caches,
        policy,
        authors: authors.clone(),
        image: settings.image.clone(),
        has_cni: is_set(CNI_VARIABLE),
        uses_multus: is_set(MULTUS_VARIABLE),
    };

    let renewing = certificate::run(client, settings.clone(), Arc::new(SystemClock), authors, published);
    let serving = listener::serve(settings, webhook, credential, tasks.clone(), shutdown);
    let result = tokio::select! {
        () = renewing => Ok(()), // Returns only after the webhook server has stopped.
        served = serving => served,
    };

    if !tasks.stop(listener::DRAIN_LIMIT).await {
        tracing::warn!("timed out draining injector connections");
    }

    result
}

fn is_set(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| value == "true")
}
