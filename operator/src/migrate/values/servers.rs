//! The values of the servers: size, placement, ACLs, configuration, and how clients reach them.

use lictor_peering::names::is_label;
use serde_json::{Value, json};

use super::conversion::Shape::{Number, Strings, Text, Yaml};
use super::conversion::{Conversion, Shape, is_unset, placeholder};
use super::{Purpose, extra_config};
use crate::k8s::quantity;
use crate::migrate::Outcome::{Refused, Unsupported, Warning, Works};

/// The keys that size and place the pods of any component.
pub(super) const POD_FIELDS: [(&str, &str, Shape); 6] = [
    ("resources", "resources", Strings),
    ("nodeSelector", "podTemplate.spec.nodeSelector", Strings),
    ("tolerations", "podTemplate.spec.tolerations", Yaml),
    ("priorityClassName", "podTemplate.spec.priorityClassName", Text),
    ("annotations", "podTemplate.metadata.annotations", Strings),
    ("extraLabels", "podTemplate.metadata.labels", Strings),
];
/// The field of a Service that restricts its callers.
pub(super) const SOURCE_RANGES: &str = "loadBalancerSourceRanges";
/// Configuration with one of these words may reject clients, although the chart manages no ACLs.
const RESTRICTING_WORDS: [&str; 5] =
    ["acl", "default_intention_policy", "verify_incoming", "allow_write_http_from", "CONSUL_LOCAL_CONFIG"];
/// Leaves room for the suffixes of the datacenter's objects.
const NAME_MAX: usize = 30;

/// The values that end up in the running configuration of Consul's agents.
const READ_BY_ADOPT: &str = "server.extraConfig server.logLevel server.limits global.logLevel global.logJSON \
    global.recursors global.tls.caCert global.tls.caKey client.enabled client.extraConfig client.nodeMeta \
    client.exposeGossipPorts";

/// Returns whether the release has servers. `has_every_file` means that none of its values can be missing.
pub(super) fn convert(values: &mut Conversion, has_every_file: bool, purpose: Purpose) -> bool {
    name(values);
    let has_servers = values.section("server", None);
    if !has_servers {
        values.note(
            Unsupported,
            "server.enabled",
            "pods join only servers that the operator runs, so the output has its own",
        );
    }
    let has_managed_acls = acls(values, has_servers && has_every_file);
    if let Some(replicas) = values.read("server.replicas", Number).and_then(|it| it.as_u64()) {
        let odd = (replicas | 1).min(5);
        values.set("spec.servers.replicas", odd);
        if odd != replicas {
            values.note(Warning, "server.replicas", format!("becomes {odd}: a datacenter has 1, 3 or 5 servers"));
        }
    }
    match values.text("server.storage") {
        Some(size) if quantity::parse(&size).is_some() => values.set("spec.servers.storage.size", size),
        Some(_) => values.note(Refused, "server.storage", "expected a quantity, such as 10Gi"),
        None => {}
    }
    values.carry("server", "spec.servers", &[("storageClass", "storage.storageClassName", Text)]);
    values.carry("server", "spec.servers", &POD_FIELDS);
    expose(values);

    if purpose == Purpose::Adoption {
        // The plan finds out whether there are node agents, and reads the rest from the running Consul.
        values.carry("client", "spec.nodeAgents", &POD_FIELDS);
        let read = Vec::from_iter(READ_BY_ADOPT.split_whitespace().filter(|key| values.take(key).is_some()));
        if !read.is_empty() {
            values.note(Works, &read.join(", "), "'kubectl lictor adopt' carries this over, or names it in its plan");
        }
        // The import has the anonymous token's own policies.
        dns(values, false);
    } else {
        node_agents(values);
        dns(values, has_managed_acls);
        extra_config::of_servers(values);
    }

    has_servers
}

fn node_agents(values: &mut Conversion) {
    if !values.section("client", Some(false)) {
        return;
    }

    values.set("spec.nodeAgents.enabled", true);
    values.set("spec.nodeAgents.useNodeName", true);
    if values.flag("client.exposeGossipPorts") == Some(true) {
        values.set("spec.nodeAgents.useNodeAddress", true);
    }
    if values.has_tls {
        let has_http = values.chart["datacenter"]["spec"]["expose"]["http"] == true;
        values.set("spec.nodeAgents.https", true);
        values.set("spec.nodeAgents.http", has_http);
    }

    values.carry("client", "spec.nodeAgents", &POD_FIELDS);
    extra_config::of_node_agents(values);
    values.note(Warning, "client", "the agents serve no gRPC, and start once Consul's have freed their ports");
}

fn name(values: &mut Conversion) {
    if let Some(datacenter) = values.text("global.datacenter").map(|it| it.to_ascii_lowercase()) {
        let name = datacenter.replace('_', "-");
        if is_label(&name) {
            values.set("spec.datacenter", datacenter);
        } else {
            values.note(Refused, "global.datacenter", "expected letters, digits, - and _");
        }
        if is_label(&name) && name.len() <= NAME_MAX && name.starts_with(char::is_alphabetic) {
            values.set("datacenter.name", name);
        }
    }
    if values.text("global.domain").is_some_and(|it| it != "consul") {
        values.note(Unsupported, "global.domain", "DNS names always end in .consul");
    }
}

/// Allows by default only where Consul is known to have done so. Returns whether the chart manages the ACLs.
fn acls(values: &mut Conversion, knows_the_servers: bool) -> bool {
    const KEY: &str = "global.acls.manageSystemACLs";
    // An unset variable leaves the key without a value.
    let is_blank = values.peek("global.acls").get("manageSystemACLs").is_some_and(is_unset);

    let mut is_managed = false;
    for key in [KEY, "global.bootstrapACLs"] {
        let Some(value) = values.take(key) else { continue };
        if let Some(cause) = placeholder(&value.to_string()) {
            values.note(Refused, key, cause);
        }
        // The chart takes any string for true, even "false".
        is_managed |= value != false;
    }

    let config = format!("{} {}", values.peek("server.extraConfig"), values.peek("server.extraEnvironmentVars"));
    let has_restriction = RESTRICTING_WORDS.iter().any(|word| config.contains(word));
    let loads_files = values.peek("server.extraVolumes").as_array().is_some_and(|it| !it.is_empty());
    if is_managed {
        values.set("spec.inject.naming", "ServiceAccount");
    } else if !knows_the_servers || is_blank || loads_files || has_restriction {
        values.note(Warning, KEY, "is off, but other configuration may restrict access, so spec.acl denies by default");
    } else {
        values.set("spec.acl", json!({ "defaultPolicy": "allow", "defaultIntention": "allow" }));
        let message =
            "is off, so anyone who reaches the API may write, and calls need no intention: remove spec.acl to deny";
        values.note(Warning, KEY, message);
    }

    is_managed
}

fn dns(values: &mut Conversion, has_managed_acls: bool) {
    let is_enabled = match values.flag("dns.enabled") {
        Some(is_enabled) => is_enabled,
        None if values.is_before_1_0 => values.section("dns", None),
        None => values.peek("connectInject.transparentProxy.defaultEnabled") != false,
    };
    if !is_enabled {
        values.take("dns");
        return;
    }

    values.set("spec.dns.enabled", true);
    // For DNS, the chart lets the anonymous token read services and nodes. Programs rely on that too.
    if has_managed_acls {
        values.set("spec.acl.anonymousRead", true);
    }
}

fn expose(values: &mut Conversion) {
    values.has_tls = values.section("global.tls", Some(false));
    if !values.has_tls || values.flag("global.tls.httpsOnly") == Some(false) {
        values.set("spec.expose.http", true);
    }
    let lists = ["DNS", "IP"].map(|kind| values.read(&format!("global.tls.serverAdditional{kind}SANs"), Yaml));
    let names: Vec<_> = lists.iter().flatten().filter_map(Value::as_array).flatten().cloned().collect();
    if !names.is_empty() {
        values.try_set("global.tls", "spec.tls.extraNames", names.into());
    }
    if values.section("ui", None) {
        values.set("spec.expose.ui", true);
        if values.section("ui.service", Some(true)) {
            const EXTRA: &str = "ui.service.additionalSpec";
            if values.peek(EXTRA).to_string().contains(SOURCE_RANGES) {
                values.take(EXTRA);
                values.take("ui.service.type");
                let message = "cannot be converted, so the API and the UI stay inside the cluster: expose them by a \
                               Service or a Gateway of your own";
                values.note(Warning, EXTRA, message);
            }
            values.carry(
                "ui.service",
                "spec.expose",
                &[("type", "type", Text), ("annotations", "annotations", Strings)],
            );
        }
    }
}
