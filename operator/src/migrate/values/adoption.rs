//! Prepares the datacenter for `kubectl lictor adopt`, with which a Consul without a mesh keeps its data and addresses.

use serde_json::{Value, json};

use super::conversion::Conversion;
use crate::migrate::Outcome::Warning;

/// Where the chart's documentation installs it.
const USUAL_NAMESPACE: &str = "consul";

/// `release` and `namespace` are Consul's, if the input names them.
pub(super) fn convert(values: &mut Conversion, release: Option<&str>, namespace: Option<&str>) {
    let prefix = values.full_name.clone().unwrap_or_else(|| format!("{}-consul", release.unwrap_or("consul")));
    values.namespace = namespace.unwrap_or(USUAL_NAMESPACE).to_owned();

    // The two would name their servers alike.
    if values.chart["datacenter"]["name"] == prefix.as_str() {
        values.set("datacenter.name", "lictor");
    }

    // Consul's Services keep their load balancers and addresses, which a second Service must not claim.
    let spec = &mut values.chart["datacenter"]["spec"];
    if let Some(Value::Object(expose)) = spec.get_mut("expose") {
        expose.retain(|field, _| field != "type" && field != "annotations");
    }
    // An agent of the empty datacenter would take a node's port whenever Consul's pod is replaced.
    if let Some(Value::Object(agents)) = spec.get_mut("nodeAgents") {
        agents.remove("enabled");
    }
    // A Service that selects Consul's servers by these labels would lead to the empty datacenter too.
    if let Some(Value::Object(metadata)) = spec.pointer_mut("/servers/podTemplate/metadata")
        && metadata.remove("labels").is_some()
    {
        let message = "is left out, so that no Service selects both sides: add the labels after the adoption";
        values.note(Warning, "server.extraLabels", message);
    }
    // The adoption retains the first two, and its plan names any member that uses the third.
    for key in ["dns.clusterIP", "ui.ingress", "server.exposeGossipAndRPCPorts"] {
        values.take(key);
    }
    values.notes.retain(|(_, key, _)| key != "client");

    if values.has_tls {
        let mut names = values.chart["datacenter"]["spec"]["tls"]["extraNames"].as_array().cloned().unwrap_or_default();
        let host = format!("{prefix}-server.{}", values.namespace);
        names.extend(
            [format!("{prefix}-server"), format!("{host}.svc"), format!("{host}.svc.cluster.local"), host]
                .map(Value::from),
        );
        values.try_set("global.tls", "spec.tls.extraNames", json!(names));

        let message = "the datacenter begins with a CA of its own, which Consul's clients do not trust. The adoption \
                       replaces it only if the release has the key of Consul's CA. Otherwise, name a Secret with that CA \
                       in spec.tls.caSecretName";
        values.note(Warning, "global.tls.enabled", message);
    }

    let message = format!(
        "the new datacenter is empty, and {prefix}-server, {prefix}-ui, {prefix}-dns and the node agents still lead to \
         Consul: install into Consul's namespace, here {}, and run 'kubectl lictor adopt'",
        values.namespace
    );
    values.note(Warning, "server", message);
}
