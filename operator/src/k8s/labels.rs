//! The names that the injector writes into a pod, and that other parts of the operator read back.

/// Name of the sidecar's container.
pub const SIDECAR: &str = "lictor-sidecar";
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

/// Inbound mTLS port of the first service. Service n listens on this port plus 2n.
pub(crate) const INBOUND_PORT: u16 = 20_000;
/// Port for kubelet probes and hooks.
pub const HEALTH_PORT: u16 = 20_001;

/// The inbound mTLS ports of a pod with this many services.
pub(crate) fn inbound_ports(services: usize) -> impl Iterator<Item = u16> {
    (INBOUND_PORT..).step_by(2).take(services)
}

/// Whether every sidecar reserves the port: HTTP, DNS, inbound mTLS and health.
pub(crate) fn is_reserved(port: u16) -> bool {
    matches!(port, 8500 | 8600 | 20_000..=20_127)
}
