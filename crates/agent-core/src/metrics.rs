//! Agent metrics: definitions, naming, and export to statsd sinks.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use lictor_config::Config;
use lictor_identity::RpcMaterial;
use lictor_runtime::metrics::{Changes, Counter, Gauge, Metrics, Naming, Sample};
use lictor_runtime::{Clock, Resolver};
use tokio::net::UdpSocket;

use crate::agent::Agent;
use crate::local::Local;

/// Flush interval for sinks: half of statsd's aggregation interval, so that every interval gets data.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// The metrics of one agent.
pub struct AgentMetrics {
    /// The registry.
    pub metrics: Arc<Metrics>,
    /// Requests of the HTTP API that reach no handler. The others have a sample for each route.
    pub http: Sample,
    /// Latency of authorization RPCs to the servers.
    pub rights: Sample,
    /// Authorizations that had a cached decision to fall back on.
    pub rights_known: Counter,
    /// Authorizations that had none.
    pub rights_unknown: Counter,
    /// Forward DNS queries.
    pub dns: Sample,
    /// DNS responses from a server without recent leader contact.
    pub dns_stale: Counter,
    /// DNS responses that were prefetched after a catalog change.
    pub dns_prepared: Counter,
    /// Reverse DNS queries.
    pub dns_reverse: Sample,
}

impl AgentMetrics {
    /// Registers the agent's metrics in `metrics`, which a server shares.
    pub fn new(metrics: Arc<Metrics>, local: &Arc<Local>) -> Self {
        metrics.collect(of_the_process);
        let local = Arc::downgrade(local);
        metrics.collect(move |gauges| {
            let held_back = local.upgrade().map(|local| local.held_back() as f64);
            gauges.extend(held_back.map(|value| Gauge { name: "checks.held_back", value }));
        });
        Self {
            http: metrics.sample("api.http", &[]),
            rights: metrics.sample("acl.ResolveToken", &[]),
            rights_known: metrics.counter("acl.token.cache_hit", &[]),
            rights_unknown: metrics.counter("acl.token.cache_miss", &[]),
            dns: metrics.sample("dns.domain_query", &[]),
            dns_stale: metrics.counter("dns.stale_queries", &[]),
            dns_prepared: metrics.counter("dns.prepared_answers", &[]),
            dns_reverse: metrics.sample("dns.ptr_query", &[]),
            metrics,
        }
    }
}

/// Returns the configured metric prefix, host name and filter.
pub fn naming(config: &Config) -> Naming {
    let telemetry = &config.telemetry;
    let host = (!telemetry.disable_hostname).then(|| config.node_name.to_string());
    Naming { prefix: telemetry.metrics_prefix.clone(), host, filter: telemetry.filter.clone() }
}

/// Flushes metrics to the configured statsd and DogStatsD sinks until dropped.
pub async fn tell(agent: Arc<Agent>) {
    let listeners = agent.config.load().telemetry.listeners.clone();
    if listeners.is_empty() {
        return;
    }
    let (resolver, mut changes) = (Resolver::from_system(), Changes::default());
    let mut are_failing = vec![false; listeners.len()];
    loop {
        let (changed, naming) = (changes.take(&agent.figures.metrics), naming(&agent.config.load()));
        for ((address, dialect), is_failing) in listeners.iter().zip(&mut are_failing) {
            let sent = send(address, &dialect.packets(&changed, &naming), &resolver).await;
            if let Err(error) = &sent
                && !*is_failing
            {
                tracing::warn!(address, %error, "failed to send metrics to the telemetry sink");
            }
            *is_failing = sent.is_err();
        }
        tokio::time::sleep(FLUSH_INTERVAL).await;
    }
}

async fn send(address: &str, packets: &[String], resolver: &Resolver) -> io::Result<()> {
    // Resolve on every flush, because a restarted sink may have a new address.
    let addresses = resolver.resolve(address).await?;
    let to = addresses.first().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no addresses"))?;
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(to).await?;
    for packet in packets {
        socket.send(packet.as_bytes()).await?;
    }
    Ok(())
}

/// Registers a gauge for the seconds until the agent's RPC certificate expires.
pub fn show_certificate_end(metrics: &Metrics, material: Arc<RpcMaterial>, clock: Arc<dyn Clock>) {
    metrics.collect(move |gauges| {
        if let Some(end) = material.own_not_after() {
            let left = end.duration_since(clock.now()).map_or(0.0, |left| left.as_secs_f64());
            gauges.push(Gauge { name: "agent.tls.cert.expiry", value: left });
        }
    });
}

/// Collects process gauges. In a multi-agent process such as `lictor dev`, each agent reports the process total.
fn of_the_process(gauges: &mut Vec<Gauge>) {
    const PAGE_BYTES: f64 = 4096.0;
    if let Ok(text) = std::fs::read_to_string("/proc/self/statm") {
        let pages: Vec<f64> = text.split(' ').filter_map(|pages| pages.trim().parse().ok()).collect();
        if let [total, resident, ..] = pages[..] {
            gauges.push(Gauge { name: "runtime.alloc_bytes", value: resident * PAGE_BYTES });
            gauges.push(Gauge { name: "runtime.sys_bytes", value: total * PAGE_BYTES });
        }
    }
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        // Consul dashboards expect a goroutine count; report Tokio tasks instead.
        gauges.push(Gauge { name: "runtime.num_goroutines", value: runtime.metrics().num_alive_tasks() as f64 });
    }
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_types::Answer;

    use super::*;
    use crate::testing::agent;

    #[tokio::test]
    async fn metrics_are_sent_to_configured_sink() {
        let statsd = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = statsd.local_addr().unwrap();
        let fragment = format!(
            "telemetry {{ dogstatsd_addr = \"{address}\" dogstatsd_tags = [\"env:a\"] metrics_prefix = \"own\" \
             filter_default = false prefix_filter = [\"+own.dns\"] }}"
        );
        let agent = agent(&FakeDatacenter::answering(at(1, Answer::Keys(Vec::new()))), &fragment);
        let tasks = lictor_runtime::Tasks::new();
        agent.figures.metrics.counter("dns.stale_queries", &[]).add(2);
        agent.figures.metrics.counter("http.other", &[]).add(2);
        tasks.spawn(tell(Arc::clone(&agent)));
        let mut packet = [0; 2000];
        let count = statsd.recv(&mut packet).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&packet[..count]), "own.dns.stale_queries:2|c|#env:a\n");
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
