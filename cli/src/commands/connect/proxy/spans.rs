//! Exports the proxy's tracing spans, and sizes its HTTP/2 windows, as `proxy-defaults` says.

use lictor_client::Client;
use lictor_proxy::telemetry::Metrics;
use lictor_proxy_config::Tracing;
use lictor_runtime::{Resolver, SystemRng};
use lictor_types::json::Opaque;
use lictor_types::policy::{Listed, ProxyDefaults};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{POLL_INTERVAL, RETRY, WAIT};

/// Runs until dropped.
pub(super) async fn export(agent: Client, metrics: Metrics) {
    let (sender, settings) = watch::channel(Tracing::default());
    tokio::join!(metrics.export_spans(settings, Resolver::from_system()), follow(&agent, &sender));
}

/// For a gateway, which exports no spans. Runs until dropped.
pub(super) async fn follow_windows(agent: Client) {
    follow(&agent, &watch::Sender::default()).await;
}

/// Publishes the settings of each version of `proxy-defaults`. The last ones stay while the agent is unreachable.
async fn follow(agent: &Client, settings: &watch::Sender<Tracing>) {
    let (mut index, mut failures) = (String::from("0"), 0_u32);
    loop {
        // The list, which is empty instead of an error while there is no entry.
        match agent
            .get_json::<Vec<Listed<ProxyDefaults>>>("/v1/config/proxy-defaults", &[("index", &index), WAIT])
            .await
        {
            Ok((entries, meta)) => {
                let config = entries.iter().find_map(|entry| entry.config.as_object());
                let config = Opaque::from(config.cloned().unwrap_or_default());
                lictor_proxy::configure_windows(&config);
                settings.send_replace(Tracing::of(&config));
                (index, failures) = (meta.index.to_string(), 0);
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(%error, "failed to read proxy-defaults; retrying");
                }
                sleep(RETRY.after(failures, &SystemRng)).await;
                failures = failures.saturating_add(1);
            }
        }
    }
}
