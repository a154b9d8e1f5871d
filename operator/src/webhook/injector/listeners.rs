//! The sidecar's optional listeners: metrics for Prometheus, and consul-k8s' graceful endpoints.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodSpec;
use lictor_pod::{Graceful, Metrics};

use super::annotations::{Annotations, parse_port};
use super::error::AdmissionError;
use super::keys::METRICS_TLS_KEYS;
use super::spec::resolve_port;
use crate::k8s::labels::is_reserved;

/// The default ports of consul-k8s.
pub(super) const METRICS_PORT: u16 = 20_200;
const GRACEFUL_PORT: u16 = 20_600;

/// Reads the metrics annotations. `taken` holds the ports in use, and gains the listener's.
pub(super) fn metrics(
    annotations: &mut Annotations<'_>,
    spec: &PodSpec,
    is_default_on: bool,
    service_port: Option<u16>,
    taken: &mut BTreeSet<u16>,
) -> Result<Option<Metrics>, AdmissionError> {
    let mut is_on = annotations.flag("enable-metrics").unwrap_or(is_default_on);
    for name in METRICS_TLS_KEYS {
        if let Some(annotation) = annotations.get(name) {
            let problem = "metrics over TLS are not supported, and the scrape port stays closed; remove the annotation";
            annotations.reject(annotation.key, problem.to_owned())?;
            is_on = false;
        }
    }
    if !is_on {
        return Ok(None);
    }
    let Some(port) = own_port(annotations, "prometheus-scrape-port", METRICS_PORT, taken)? else { return Ok(None) };
    let mut metrics =
        Metrics { port, path: path(annotations, "prometheus-scrape-path", "/metrics")?, application: None };
    if annotations.flag("enable-metrics-merging") == Some(true) {
        let parse = |string: &str| resolve_port(spec, string).filter(|application| *application != port);
        let application = annotations.parse("service-metrics-port", "a port of the application", parse)?;
        let path = path(annotations, "service-metrics-path", "/metrics")?;
        metrics.application = application.or(service_port).map(|port| (port, path));
        if metrics.application.is_none() {
            annotations.reject("enable-metrics-merging", "the pod has no port; set service-metrics-port".to_owned())?;
        }
    }
    Ok(Some(metrics))
}

/// Reads the annotations of the graceful endpoints. `taken` holds the ports in use, and gains the listener's.
pub(super) fn graceful(
    annotations: &mut Annotations<'_>,
    taken: &mut BTreeSet<u16>,
) -> Result<Option<Graceful>, AdmissionError> {
    let port = own_port(annotations, "sidecar-proxy-lifecycle-graceful-port", GRACEFUL_PORT, taken)?;
    let startup_path = path(annotations, "sidecar-proxy-lifecycle-graceful-startup-path", "/graceful_startup")?;
    let shutdown_path = path(annotations, "sidecar-proxy-lifecycle-graceful-shutdown-path", "/graceful_shutdown")?;
    Ok(port.map(|port| Graceful { port, startup_path, shutdown_path }))
}

/// The port for a listener of the sidecar, or `None` if it is in use.
fn own_port(
    annotations: &mut Annotations<'_>,
    name: &str,
    default: u16,
    taken: &mut BTreeSet<u16>,
) -> Result<Option<u16>, AdmissionError> {
    let unprivileged = |string: &str| parse_port(string).filter(|port| *port >= 1024);
    let port = annotations.parse(name, "a port from 1024 to 65535", unprivileged)?.unwrap_or(default);
    if is_reserved(port) || !taken.insert(port) {
        annotations
            .reject(name, format!("port {port} is in use in this pod, so the listener stays closed; set another"))?;
        return Ok(None);
    }
    Ok(Some(port))
}

fn path(annotations: &mut Annotations<'_>, name: &str, default: &str) -> Result<String, AdmissionError> {
    let is_path = |string: &&str| string.starts_with('/') && string.bytes().all(|byte| byte.is_ascii_graphic());
    let path = annotations.parse(name, "a path that starts with /", |string| Some(string).filter(is_path))?;
    Ok(path.unwrap_or(default).to_owned())
}
