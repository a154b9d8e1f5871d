//! The defaults of chart 1.x for the keys that are not converted. `helm get values --all` lists them all.

use serde_json::Value;

use super::extract::structured;

/// How a key ends, and its default as YAML. Any other key's is `false`, `0` or empty.
const DEFAULTS: &[(&str, &str)] = &[
    (".apiGateway.manageExternalCRDs", "true"),
    (".deployment.maxInstances", "1"),
    (".deployment.minInstances", "1"),
    (".aclBindingRuleSelector", "serviceaccount.name!=default"),
    (".acls.resources", DEFAULT_RESOURCES),
    (".argocd.enabled", "false"),
    (".consulNamespaces.consulDestinationNamespace", "default"),
    (".consulNamespaces.mirroringK8S", "true"),
    (".consulNode.meta", "null"),
    (".consulWriteInterval", "null"),
    ("connectInject.failurePolicy", "Fail"),
    (
        "connectInject.initContainer.resources",
        "{requests: {memory: 25Mi, cpu: 50m}, limits: {memory: 150Mi, cpu: null}}",
    ),
    ("connectInject.metrics.defaultMergedMetricsPort", "20100"),
    ("connectInject.metrics.defaultPrometheusScrapePath", "/metrics"),
    ("connectInject.metrics.defaultPrometheusScrapePort", "20200"),
    (".containerPort", "8443"),
    (".consulNamespace", "default"),
    (".consulServiceName", "mesh-gateway"),
    (".consulSidecarContainer.resources", "{requests: {memory: 25Mi, cpu: 20m}, limits: {memory: 50Mi, cpu: 20m}}"),
    (".datadog.namespace", "default"),
    (".dogstatsd.dogstatsdAddr", "/var/run/datadog/dsd.socket"),
    (".dogstatsd.dogstatsdTags", "['source:consul', 'consul_service:consul-server']"),
    (".dogstatsd.socketTransportType", "UDS"),
    (".initServiceInitContainer.resources", DEFAULT_RESOURCES),
    (".metrics.agentMetricsRetentionTime", "1m"),
    (".metrics.enableGatewayMetrics", "true"),
    (".nodeMeta", "{pod-name: '${HOSTNAME}', host-ip: '${HOST_IP}'}"),
    (".openshiftSCCName", "restricted-v2"),
    (".otlp.protocol", "http"),
    (".resourceQuota.pods", "5000"),
    (".terminationGracePeriodSeconds", "10"),
    ("cni.resources", "{requests: {memory: 75Mi, cpu: 75m}, limits: {memory: 100Mi, cpu: 100m}}"),
    ("meshGateway.service.port", "443"),
    ("syncCatalog.resources", DEFAULT_RESOURCES),
    (".grpc", "true"),
    (".lifecycle.defaultEnabled", "true"),
    (".lifecycle.defaultEnableShutdownDrainListeners", "true"),
    (".lifecycle.defaultGracefulPort", "20600"),
    (".lifecycle.defaultGracefulShutdownPath", "/graceful_shutdown"),
    (".lifecycle.defaultGracefulStartupPath", "/graceful_startup"),
    (".lifecycle.defaultShutdownGracePeriodSeconds", "30"),
    (".requestLimits.mode", "disabled"),
    (".requestLimits.readRate", "-1"),
    (".requestLimits.writeRate", "-1"),
    (".securityContext", "{runAsNonRoot: true, runAsGroup: 1000, runAsUser: 100, fsGroup: 1000}"),
    (".serflan.port", "8301"),
    (".sidecarProxy.concurrency", "2"),
    (".transparentProxy.defaultOverwriteProbes", "true"),
    (".wanAddress.port", "443"),
    ("dns.type", "ClusterIP"),
    ("ui.service.port.http", "80"),
    ("ui.service.port.https", "443"),
];
const DEFAULT_RESOURCES: &str = "{requests: {memory: 50Mi, cpu: 50m}, limits: {memory: 50Mi, cpu: 50m}}";

/// Whether `value` of `key` is the chart's default, so that the user has not chosen it.
pub(super) fn is_default(key: &str, value: &Value) -> bool {
    // It spreads the chart's own pods, as the operator does for its own.
    if let Some(text) = value.as_str().filter(|text| key.ends_with(".affinity") && text.contains("\"consul.name\"")) {
        let is_by_node = text.matches("topologyKey").count() == 1 && text.contains("kubernetes.io/hostname");
        return text.starts_with("podAntiAffinity") && !text.contains("nodeAffinity") && is_by_node;
    }

    match DEFAULTS.iter().find(|(end, _)| key.ends_with(end)) {
        Some((_, default)) => structured((*default).into()).is_ok_and(|default| default == *value),
        None => *value == false || *value == 0 || value.as_str().is_some_and(|text| text.trim() == "{}"),
    }
}
