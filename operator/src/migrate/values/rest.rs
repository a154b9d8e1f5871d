//! A finding for each key that was not converted.

use serde_json::Value;

use super::conversion::{Conversion, is_unset, placeholder};
use super::defaults::is_default;
use crate::migrate::Outcome::{self, Refused, Unsupported, Warning, Works};

/// Sections that are off by default, and what happens if they are enabled.
const FEATURES: &[(&str, Outcome, &str)] = &[
    ("externalServers", Unsupported, "pods cannot join Consul's servers: peer with them, by 'lictor migrate peer'"),
    (
        "global.secretsBackend.vault",
        Unsupported,
        "keys are in Kubernetes Secrets; Vault can sign the mesh CA, by 'lictor connect ca set-config'",
    ),
    (
        "global.adminPartitions",
        Unsupported,
        "there are no admin partitions: give each its own datacenter, and peer them",
    ),
    ("global.cloud", Unsupported, "there is no link to HCP"),
    ("server.auditLogs", Warning, "set audit_log in spec.servers.extraConfig; its format is not Consul's"),
    ("syncCatalog.ingress", Unsupported, "Ingresses are not synced"),
    ("server.snapshotAgent", Warning, "create a ConsulBackupSchedule"),
    ("server.exposeService", Warning, "set spec.expose.type for the API, and spec.servers.allowedCIDRs for agents"),
    ("ui.ingress", Warning, "create an Ingress or an HTTPRoute for the datacenter's Service NAME-client"),
    ("ui.metrics", Works, "not needed: the UI gets its numbers from the sidecars"),
    ("dns.proxy", Warning, "use the datacenter's Service NAME-dns"),
    ("apiGateway", Warning, "nothing serves the class consul-api-gateway: give the Gateways the class consul"),
    ("prometheus", Warning, "install Prometheus yourself, and set spec.monitoring.enabled"),
    ("telemetryCollector", Warning, "scrape the sidecars, or set otlp_endpoint in ProxyDefaults"),
];
/// Flags for which only `true` has a consequence.
const FLAGS: &[(&str, Outcome, &str)] = &[
    (
        "global.enableConsulNamespaces",
        Unsupported,
        "there are no Consul namespaces: see spec.inject.naming: Namespaced",
    ),
    (
        "server.exposeGossipAndRPCPorts",
        Unsupported,
        "Consul's agents cannot join: machines run Lictor, and reach the servers' pod addresses",
    ),
    ("global.metrics.enableAgentMetrics", Warning, "set spec.monitoring.enabled"),
];
/// Keys that only made consul-k8s itself work.
const OBSOLETE: &str = "global.name fullnameOverride nameOverride global.image global.imageK8S global.imageEnvoy \
    global.imageConsulDataplane global.gossipEncryption global.tls.enableAutoEncrypt global.tls.verify \
    global.enterpriseLicense global.consulAPITimeout server.image server.bootstrapExpect server.connect \
    server.updatePartition server.disruptionBudget controller webhookCertManager tests connectInject.image \
    connectInject.replicas connectInject.resources connectInject.disruptionBudget \
    connectInject.centralConfig.enabled meshGateway.service.enabled";
/// Advice by the end of a key.
const ADVICE: &[(&str, &str)] = &[
    (".affinity", "may name the old pods' labels: copy what you need to podTemplate"),
    (".topologySpreadConstraints", "may name the old pods' labels: copy what you need to podTemplate"),
    (".extraVolumes", "add the volumes to podTemplate"),
    (".bootstrapToken", "the operator generates the management token, in the Secret NAME-bootstrap-token"),
    (".tls.caCert", "clients must trust a new CA, unless spec.tls.caSecretName names a Secret with yours"),
    (".imagePullSecrets", "set image.pullSecrets"),
    (
        ".aclBindingRuleSelector",
        "every ServiceAccount of a member namespace may log in: restrict that with spec.inject.bindings",
    ),
    (".centralConfig.defaultProtocol", "set config.protocol in a ProxyDefaults"),
    (".centralConfig.proxyDefaults", "set it as the config of a ProxyDefaults"),
    (".defaultEnableMerging", "annotate the pods with enable-metrics-merging"),
    ("dns.clusterIP", "set spec.dns.clusterIP once consul-k8s' Service has released the address"),
    ("CRDs", "install the CRDs of Gateway API yourself, or keep those of the release"),
];

pub(super) fn report(values: &mut Conversion) {
    for (section, result, message) in FEATURES {
        // In these, "-" follows another setting, which has its own finding.
        let follows_other = section.contains('.') && values.peek(section)["enabled"] == "-";
        if !follows_other && values.section(section, Some(false)) {
            values.note(*result, section, *message);
        }
        values.take(section);
    }
    for (key, result, message) in FLAGS {
        if values.flag(key) == Some(true) {
            values.note(*result, key, *message);
        }
    }
    let obsolete: Vec<_> = OBSOLETE.split_whitespace().filter(|key| values.take(key).is_some()).collect();
    if !obsolete.is_empty() {
        values.note(Works, &obsolete.join(", "), "not needed");
    }
    let rest = values.rest.take();
    rest.as_object().into_iter().flatten().for_each(|(key, value)| leaves(values, key, value));
}

fn leaves(values: &mut Conversion, key: &str, value: &Value) {
    if is_unset(value) || value.as_array().is_some_and(Vec::is_empty) || is_default(key, value) {
        return;
    }

    let advice = ADVICE.iter().find(|(end, _)| key.ends_with(end));
    // It may stand for a whole section, with any of the keys that were taken for absent.
    if let (None, Some(cause)) = (advice, value.as_str().and_then(placeholder)) {
        return values.note(Refused, key, cause);
    }

    match (advice, value) {
        (Some(_), Value::Object(fields)) if fields.values().all(is_unset) => {}
        (Some((_, advice)), _) => values.note(Warning, key, *advice),
        (None, Value::Object(fields)) => {
            fields.iter().for_each(|(field, it)| leaves(values, &format!("{key}.{field}"), it))
        }
        (None, _) => values.note(Warning, key, "is not converted, and has no effect"),
    }
}
