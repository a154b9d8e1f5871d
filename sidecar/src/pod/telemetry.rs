//! Reports the proxy's recent traffic to the servers, and applies the settings of `proxy-defaults` that hold for the process.

use std::sync::Arc;

use lictor_agent_core::proxy::plans::registration;
use lictor_proxy::telemetry::Metrics;
use lictor_proxy_config::Tracing;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::traffic::{TrafficCall, TrafficReporter};
use lictor_runtime::{Resolver, Tasks};
use lictor_types::{Answer, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;

use super::shutdown_switches::ShutdownSwitches;

/// Sends summaries until `tasks` stop, and a last one then, so that the calls of a short Job count.
pub(crate) fn report_traffic(metrics: &Metrics, watcher: &QueryWatcher, tasks: &Tasks) {
    let (metrics, watcher, owner) = (metrics.clone(), watcher.clone(), tasks.clone());
    tasks.spawn_to_end(async move {
        let (metrics, watcher) = (&metrics, &watcher);
        let send = move |summary| async move {
            watcher.datacenter.traffic(&watcher.token(), TrafficCall::Report(summary)).await.map(drop)
        };
        let reporter = TrafficReporter::new(move || metrics.take_counts(), send);
        tokio::select! {
            () = reporter.run() => {}
            () = owner.stopping() => {}
        }
        reporter.flush().await;
    });
}

/// Follows the proxy settings of `service`: exports spans while they name a collector, and applies those of HTTP/2 and
/// of the shutdown.
pub(crate) fn follow_settings(
    metrics: &Metrics,
    switches: Arc<ShutdownSwitches>,
    watcher: &QueryWatcher,
    service: &ServiceName,
    resolver: &Resolver,
    tasks: &Tasks,
) {
    let (sender, settings) = watch::channel(Tracing::default());
    tasks.spawn(metrics.export_spans(settings, resolver.clone()));
    // The inbound plan has the same query, so the two share one subscription.
    let (watcher, query) = (watcher.clone(), Query::Completed(Box::new(registration(service))));
    let observe = move |Read { answer, .. }| {
        if let Answer::Completed(proxy) = answer {
            lictor_proxy::configure_windows(&proxy.proxy.config);
            switches.configure(&proxy.proxy.config);
            sender.send_replace(Tracing::of(&proxy.proxy.config));
        }
    };
    tasks.spawn(async move { watcher.follow("tracing settings", query, Consistency::Default, observe).await });
}
