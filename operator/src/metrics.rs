//! The operator's Prometheus metrics.
//!
//! Every controller and webhook records into one registry per process. The gauges of a datacenter are read from its
//! cached status at scrape time.
//!
//! Invariants
//! - Only the leader exports the gauges of datacenters: it alone keeps their status current, and no sum counts twice.
//! - Memory is bounded: no label comes from a request.

mod datacenters;
mod listener;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use kube::core::admission::AdmissionResponse;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::metrics::prometheus::{Encoder, Family, Histogram};
use tokio::time::Instant;

pub(crate) use self::listener::{is_enabled, serve};
use crate::k8s::names::Names;
use crate::k8s::watch::cache_ages;

/// The label that names a ConsulDatacenter, as `NAMESPACE/NAME`.
pub(crate) const DATACENTER_LABEL: &str = "lictor_datacenter";

const LEADER: Family = Family::new("lictor_operator_leader", "1 on the replica that holds the Lease.");
const WEBHOOK_LISTENING: Family =
    Family::new("lictor_operator_webhook_listening", "1 once the replica serves the webhook.");
const WEBHOOK_CERTIFICATE_EXPIRY: Family = Family::new(
    "lictor_operator_webhook_certificate_expiry_timestamp_seconds",
    "Unix time at which the webhook's certificate expires.",
);
const CACHE_AGE: Family = Family::new(
    "lictor_operator_cache_age_seconds",
    "Time since the API server last confirmed that the cache of a resource is current.",
);
const RECONCILES: Family = Family::new("lictor_operator_reconciles_total", "Reconciles by controller and result.");
const RECONCILE_DURATION: Family = Family::new("lictor_operator_reconcile_duration_seconds", "Duration of reconciles.");
const ADMISSIONS: Family = Family::new("lictor_operator_admissions_total", "Admission requests by webhook and result.");
const ADMISSION_DURATION: Family =
    Family::new("lictor_operator_admission_duration_seconds", "Time to decide an admission request.");

/// The registry of this process.
pub(crate) static METRICS: Metrics = Metrics::new();

/// Counters, histograms and the gauges that are not derived from a resource.
pub(crate) struct Metrics(Mutex<Values>);

struct Values {
    /// By controller.
    reconciles: BTreeMap<&'static str, Operations>,
    /// By webhook.
    admissions: BTreeMap<&'static str, Operations>,
    is_webhook_listening: bool,
    webhook_certificate_expiry: Option<SystemTime>,
    /// By the value of [`DATACENTER_LABEL`].
    ghost_nodes: BTreeMap<String, usize>,
}

/// The count of each result, and the durations of all.
struct Operations {
    results: BTreeMap<&'static str, u64>,
    durations: Histogram,
}

/// Upper bounds in seconds, from a cached admission to a reconcile whose calls time out.
const BOUNDS: &[f64] = &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0];
const RECONCILE_RESULTS: &[&str] = &["success", "error"];
const ADMISSION_RESULTS: &[&str] = &["allowed", "patched", "denied"];

impl Metrics {
    const fn new() -> Self {
        Self(Mutex::new(Values {
            reconciles: BTreeMap::new(),
            admissions: BTreeMap::new(),
            is_webhook_listening: false,
            webhook_certificate_expiry: None,
            ghost_nodes: BTreeMap::new(),
        }))
    }

    /// Records a reconcile of `controller` that ends now.
    pub(crate) fn reconciled(&self, controller: &'static str, started: Instant, is_success: bool) {
        let result = if is_success { "success" } else { "error" };
        self.values().reconciles.entry(controller).or_default().record(result, started.elapsed());
    }

    /// Records a response of `webhook` that is sent now.
    pub(crate) fn admitted(&self, webhook: &'static str, started: Instant, response: &AdmissionResponse) {
        let result = match (response.allowed, &response.patch) {
            (false, _) => "denied",
            (true, Some(_)) => "patched",
            (true, None) => "allowed",
        };
        self.values().admissions.entry(webhook).or_default().record(result, started.elapsed());
    }

    /// Records that the webhook's listener is open.
    pub(crate) fn set_webhook_listening(&self) {
        self.values().is_webhook_listening = true;
    }

    /// Records when the certificate that the webhook serves expires.
    pub(crate) fn set_webhook_certificate_expiry(&self, expiry: Option<SystemTime>) {
        self.values().webhook_certificate_expiry = expiry;
    }

    /// Sets or removes a datacenter's count of catalog nodes without a pod.
    pub(crate) fn set_ghost_nodes(&self, datacenter: &Names, count: Option<usize>) {
        let counts = &mut self.values().ghost_nodes;
        match count {
            Some(count) => counts.insert(datacenter.full_name(), count),
            None => counts.remove(&datacenter.full_name()),
        };
    }

    #[cfg(test)]
    pub(crate) fn ghost_nodes(&self, datacenter: &str) -> Option<usize> {
        self.values().ghost_nodes.get(datacenter).copied()
    }

    /// The successful and the failed reconciles of `controller`.
    #[cfg(test)]
    pub(crate) fn reconcile_counts(&self, controller: &str) -> [u64; 2] {
        let values = self.values();
        ["success", "error"]
            .map(|result| values.reconciles.get(controller).and_then(|it| it.results.get(result)).map_or(0, |it| *it))
    }

    /// All metrics in Prometheus' text format.
    fn render(&self, is_leader: bool, datacenters: &[Arc<ConsulDatacenter>]) -> String {
        let (values, mut out) = (self.values(), Encoder::default());
        out.gauge(LEADER, &[], u8::from(is_leader));
        out.gauge(WEBHOOK_LISTENING, &[], u8::from(values.is_webhook_listening));
        if let Some(Ok(expiry)) = values.webhook_certificate_expiry.map(|at| at.duration_since(SystemTime::UNIX_EPOCH))
        {
            out.gauge(WEBHOOK_CERTIFICATE_EXPIRY, &[], expiry.as_secs());
        }
        for (resource, age) in cache_ages() {
            out.gauge(CACHE_AGE, &[("resource", &resource)], age.as_secs());
        }
        for (controller, operations) in &values.reconciles {
            let families = [RECONCILES, RECONCILE_DURATION];
            operations.render(&mut out, families, ("controller", controller), RECONCILE_RESULTS);
        }
        // `rate` misses the first admission unless a zero was scraped before it.
        let idle = Operations::default();
        for webhook in ["inject", "validate"] {
            let families = [ADMISSIONS, ADMISSION_DURATION];
            let operations = values.admissions.get(webhook).unwrap_or(&idle);
            operations.render(&mut out, families, ("webhook", webhook), ADMISSION_RESULTS);
        }
        for datacenter in datacenters.iter().filter(|_| is_leader) {
            let ghost_nodes = values.ghost_nodes.get(&Names::new(datacenter).full_name());
            datacenters::render(&mut out, datacenter, ghost_nodes.copied());
        }
        out.finish()
    }

    fn values(&self) -> MutexGuard<'_, Values> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Operations {
    fn default() -> Self {
        Self { results: BTreeMap::new(), durations: Histogram::new(BOUNDS) }
    }
}

impl Operations {
    fn record(&mut self, result: &'static str, duration: Duration) {
        *self.results.entry(result).or_default() += 1;
        self.durations.record(duration);
    }

    fn render(&self, out: &mut Encoder, families: [Family<'_>; 2], label: (&str, &str), results: &[&str]) {
        let [counter, histogram] = families;
        for result in results {
            out.counter(counter, &[label, ("result", result)], self.results.get(*result).copied().unwrap_or_default());
        }
        out.histogram(histogram, &[label], &self.durations);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn assert_has(string: &str, lines: &[&str]) {
        for line in lines {
            assert!(string.lines().any(|it| it == *line), "{line} in\n{string}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reconciles_and_admissions_are_counted_by_result_and_timed() {
        let (metrics, started) = (Metrics::new(), Instant::now());
        tokio::time::advance(Duration::from_millis(100)).await;
        metrics.reconciled("datacenter", started, true);
        metrics.admitted("inject", started, &AdmissionResponse::invalid("no"));
        tokio::time::advance(Duration::from_secs(100)).await;
        metrics.reconciled("datacenter", started, false);
        assert_has(
            &metrics.render(false, &[]),
            &[
                r#"lictor_operator_reconciles_total{controller="datacenter",result="success"} 1"#,
                r#"lictor_operator_reconciles_total{controller="datacenter",result="error"} 1"#,
                r#"lictor_operator_reconcile_duration_seconds_bucket{controller="datacenter",le="0.05"} 0"#,
                r#"lictor_operator_reconcile_duration_seconds_bucket{controller="datacenter",le="0.1"} 1"#,
                r#"lictor_operator_reconcile_duration_seconds_bucket{controller="datacenter",le="30"} 1"#,
                r#"lictor_operator_reconcile_duration_seconds_bucket{controller="datacenter",le="+Inf"} 2"#,
                r#"lictor_operator_reconcile_duration_seconds_sum{controller="datacenter"} 100.2"#,
                r#"lictor_operator_admissions_total{webhook="inject",result="denied"} 1"#,
                r#"lictor_operator_admissions_total{webhook="validate",result="denied"} 0"#,
            ],
        );
    }

    #[test]
    fn only_the_leader_exports_datacenters() {
        let datacenter = json!({
            "metadata": { "name": "dc1", "namespace": "consul" },
            "spec": {},
            "status": {
                "quorum": { "voters": 3, "healthy": 1, "needed": 2, "summary": "1/3" },
                "tls": { "phase": "Stable", "caNotAfter": "2033-05-18T03:33:20Z" },
                "lastBackup": { "name": "a", "completedAt": "2030-03-17T17:46:40Z" },
                "conditions": [{
                    "type": "Ready", "status": "False", "reason": "NoLeader", "message": "",
                    "lastTransitionTime": "2030-03-17T17:46:40Z",
                }],
            },
        });
        let datacenters = [Arc::new(serde_json::from_value(datacenter).expect("a datacenter"))];
        let metrics = Metrics::new();
        metrics.set_ghost_nodes(&Names::new(&datacenters[0]), Some(2));
        assert!(!metrics.render(false, &datacenters).contains(DATACENTER_LABEL));
        let string = metrics.render(true, &datacenters).replace(r#"lictor_datacenter="consul/dc1""#, "DC");
        assert_has(
            &string,
            &[
                "lictor_operator_leader 1",
                "lictor_operator_datacenter_voters{DC} 3",
                "lictor_operator_datacenter_quorum_margin{DC} -1",
                "lictor_operator_datacenter_ghost_nodes{DC} 2",
                "lictor_operator_datacenter_ca_expiry_timestamp_seconds{DC} 2000000000",
                "lictor_operator_datacenter_last_backup_timestamp_seconds{DC} 1900000000",
                r#"lictor_operator_datacenter_condition{DC,type="Ready",status="False",reason="NoLeader"} 1"#,
            ],
        );
    }
}
