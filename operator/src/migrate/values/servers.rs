//! The values of the servers: size, placement, ACLs, configuration, and how clients reach them.

use lictor_peering::names::is_label;
use serde_json::{Map, Value, json};

use super::conversion::Shape::{Number, Strings, Text, Yaml};
use super::conversion::{Conversion, Shape, is_unset, placeholder};
use super::gateways::FEDERATION;
use crate::k8s::quantity;
use crate::migrate::Outcome::{Refused, Unsupported, Warning};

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
/// Configuration with one of these words must not go into a ConfigMap, or into the output.
const SECRET_WORDS: [&str; 5] = ["token", "secret", "private", "password", "encrypt"];
/// Configuration with one of these words may reject clients, although the chart manages no ACLs.
const RESTRICTING_WORDS: [&str; 5] =
    ["acl", "default_intention_policy", "verify_incoming", "allow_write_http_from", "CONSUL_LOCAL_CONFIG"];
/// Leaves room for the suffixes of the datacenter's objects.
const NAME_MAX: usize = 30;

/// The keys of Consul's configuration that join it to other datacenters.
const FEDERATION_KEYS: [&str; 5] =
    ["primary_datacenter", "acl_datacenter", "primary_gateways", "retry_join_wan", "start_join_wan"];

/// Returns whether the release has servers. `has_every_file` means that none of its values can be missing.
pub(super) fn convert(values: &mut Conversion, has_every_file: bool) -> bool {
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
    if values.section("client", Some(false)) {
        values.set("spec.nodeAgents.enabled", true);
        values.carry("client", "spec.nodeAgents", &POD_FIELDS);
        values.note(
            Warning,
            "client",
            "the agents serve only HTTP on port 8500, and start once Consul's have freed it",
        );
    }
    expose(values);
    dns(values, has_managed_acls);
    extra_config(values);

    has_servers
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

fn extra_config(values: &mut Conversion) {
    const KEY: &str = "server.extraConfig";
    let mut config = match values.read(KEY, Yaml) {
        Some(Value::Object(config)) => config,
        Some(_) => return values.note(Refused, KEY, "expected a JSON object"),
        None => Map::new(),
    };
    for (key, field, shape) in [
        ("server.logLevel", "log_level", Text),
        ("global.logLevel", "log_level", Text),
        ("global.logJSON", "log_json", Shape::Flag),
        ("global.recursors", "recursors", Yaml),
    ] {
        if let Some(value) = values.read(key, shape) {
            config.entry(field).or_insert(value);
        }
    }
    let mut kept = Map::new();
    for (field, value) in config {
        let key = format!("{KEY}.{field}");
        let text = format!("{field} {value}").to_ascii_lowercase();
        let own = values.chart["datacenter"]["spec"]["datacenter"].as_str().unwrap_or("dc1");
        if FEDERATION_KEYS.contains(&field.as_str()) {
            // A lone datacenter is its own primary.
            if value != own && value != json!([]) {
                values.note(Unsupported, &key, FEDERATION);
            }
        } else if text.contains("vault") || text.contains("aws-pca") {
            values.note(Unsupported, &key, "set the issuer by spec.meshIssuerRef or 'lictor connect ca set-config'");
        } else if SECRET_WORDS.iter().any(|word| text.contains(word)) {
            values.note(Warning, &key, "is left out, because it may hold a secret");
        } else {
            kept.insert(field.clone(), value);
            if !values.try_set(&key, "spec.servers.extraConfig", json!(kept).to_string().into()) {
                kept.remove(&field);
            }
        }
    }
}
