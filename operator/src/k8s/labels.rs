//! The labels, annotations and ports that one part of the operator writes and another reads, and the syntax of their values.

/// Label and annotation that make consul-k8s' injector skip a pod.
pub(crate) const CONSUL_STATUS: &str = "consul.hashicorp.com/connect-inject-status";
/// Name of the sidecar's container.
pub const SIDECAR: &str = "lictor-sidecar";
/// The label of cert-manager's HTTP-01 solver. With a sidecar, intentions would deny its challenge.
#[doc(hidden)]
pub const ACME_SOLVER_LABEL: &str = "acme.cert-manager.io/http01-solver";
/// The label that keeps a Job and its pod out of Velero's backups. A restored one would run again.
pub(crate) const EXCLUDE_FROM_BACKUP: &str = "velero.io/exclude-from-backup";
/// Name of the volume with the pod's token.
pub(crate) const IDENTITY_VOLUME: &str = "lictor-identity";
/// Annotation that marks an injected pod.
pub(crate) const STATUS: &str = "lictor.dev/status";
/// Annotation with the `NAMESPACE/NAME` of the pod's ConsulDatacenter.
pub(crate) const INJECTED_BY: &str = "lictor.dev/injected-by";
/// Annotation with the injector's warnings, one per line.
pub(crate) const WARNINGS: &str = "lictor.dev/warnings";
/// Annotation: `sidecar` if the sidecar runs every probe that readiness depends on, else `operator`.
pub(crate) const READINESS: &str = "lictor.dev/readiness-source";
/// Annotation with the service name, if it was derived from the Services that existed at admission.
pub(crate) const DERIVED_NAME: &str = "lictor.dev/derived-name";
/// The meta key that marks catalog sync's instances and their node. Meta keys cannot contain `.` or `/`.
#[doc(hidden)]
pub const MARKER: &str = "lictor-sync";

/// Inbound mTLS port of the first service. Service n listens on this port plus 2n.
pub(crate) const INBOUND_PORT: u16 = 20_000;
/// Port for kubelet probes and hooks.
pub const HEALTH_PORT: u16 = 20_001;
/// Port of the sidecar's loopback HTTP API, unless the pod uses it.
pub(crate) const SIDECAR_HTTP_PORT: u16 = 8500;
/// Default port of the metrics listener, as in consul-k8s.
pub(crate) const METRICS_PORT: u16 = 20_200;
/// Default port of consul-k8s' graceful endpoints.
pub(crate) const GRACEFUL_PORT: u16 = 20_600;

/// The inbound mTLS ports of a pod with this many services.
pub(crate) fn inbound_ports(services: usize) -> impl Iterator<Item = u16> {
    (INBOUND_PORT..).step_by(2).take(services)
}

/// Whether the port is in the range of inbound mTLS, health and the moved loopback listeners.
pub(crate) fn is_reserved(port: u16) -> bool {
    matches!(port, 20_000..=20_127)
}

/// Parses a port number from 1 to 65535.
pub(crate) fn parse_port(string: &str) -> Option<u16> {
    string.parse().ok().filter(|port| *port > 0)
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
pub fn parse_bool(string: &str) -> Option<bool> {
    match string {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Splits the value of `service-tags`. A backslash escapes a comma.
pub(crate) fn parse_tags(value: &str) -> Vec<String> {
    let mut tags: Vec<String> = Vec::new();
    for part in value.split(',') {
        match tags.last_mut().filter(|tag| tag.ends_with('\\')) {
            Some(tag) => {
                tag.pop();
                tag.extend([",", part]);
            }
            None => tags.push(part.to_owned()),
        }
    }
    tags.iter().map(|tag| tag.trim().to_owned()).filter(|tag| !tag.is_empty()).collect()
}
