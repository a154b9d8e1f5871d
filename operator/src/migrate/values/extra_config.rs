//! `server.extraConfig` and `client.extraConfig`.

use serde_json::{Map, Value, json};

use super::conversion::Conversion;
use super::conversion::Shape::{Flag, Text, Yaml};
use super::extract::child;
use super::gateways::FEDERATION;
use crate::migrate::Outcome::{Refused, Unsupported, Warning};

/// Configuration with one of these words must not go into a ConfigMap, or into the output.
const SECRET_WORDS: [&str; 5] = ["token", "secret", "private", "password", "encrypt"];
/// The words that the chart replaces in the configuration of servers and of clients.
const SUBSTITUTED: [&str; 3] = ["HOST_IP", "POD_IP", "HOSTNAME"];
/// The blocks whose keys are converted one by one, so that a secret does not take a restriction with it.
const BLOCKS: [&str; 3] = ["acl", "http_config", "limits"];

/// The keys of Consul's configuration that join it to other datacenters.
const FEDERATION_KEYS: [&str; 5] =
    ["primary_datacenter", "acl_datacenter", "primary_gateways", "retry_join_wan", "start_join_wan"];

pub(super) fn of_servers(values: &mut Conversion) {
    let mut config = read(values, "server.extraConfig");
    for (key, field, shape) in [
        ("server.logLevel", "log_level", Text),
        ("global.logLevel", "log_level", Text),
        ("global.logJSON", "log_json", Flag),
        ("global.recursors", "recursors", Yaml),
    ] {
        if let Some(value) = values.read(key, shape) {
            config.entry(field).or_insert(value);
        }
    }

    convert(values, config, "server.extraConfig", "spec.servers.extraConfig", &[]);
}

pub(super) fn of_node_agents(values: &mut Conversion) {
    let config = read(values, "client.extraConfig");
    let variables = [("HOST_IP", "$(HOST_IP)"), ("POD_IP", "$(POD_IP)"), ("HOSTNAME", "$(POD_NAME)")];

    convert(values, config, "client.extraConfig", "spec.nodeAgents.extraConfig", &variables);
}

/// The keys of a block become `BLOCK.KEY`.
fn read(values: &mut Conversion, key: &str) -> Map<String, Value> {
    let mut config = match values.read(key, Yaml) {
        Some(Value::Object(config)) => config,
        Some(_) => {
            values.note(Refused, key, "expected a JSON object");
            Map::new()
        }
        None => Map::new(),
    };

    for name in BLOCKS {
        if let Some(Value::Object(block)) = config.get(name).cloned() {
            config.remove(name);
            config.extend(block.into_iter().map(|(field, value)| (format!("{name}.{field}"), value)));
        }
    }
    config
}

/// `variables` are the words that the chart substitutes, each with its replacement.
fn convert(values: &mut Conversion, config: Map<String, Value>, from: &str, to: &str, variables: &[(&str, &str)]) {
    let mut converted = json!({});

    for (field, value) in config {
        let key = format!("{from}.{field}");
        let content = format!("{field} {value}").to_ascii_lowercase();
        let own = values.chart["datacenter"]["spec"]["datacenter"].as_str().unwrap_or("dc1");

        if FEDERATION_KEYS.contains(&field.as_str()) {
            // A lone datacenter is its own primary.
            if value != own && value != json!([]) {
                values.note(Unsupported, &key, FEDERATION);
            }
        } else if field.eq_ignore_ascii_case("connect") && (content.contains("vault") || content.contains("aws-pca")) {
            values.note(Unsupported, &key, "set the issuer by spec.meshIssuerRef or 'lictor connect ca set-config'");
        } else if SECRET_WORDS.iter().any(|word| content.contains(word)) {
            values.note(Warning, &key, "is left out, because it may hold a secret: see spec.configSecretName");
        } else if let Some(word) =
            SUBSTITUTED.iter().find(|word| variables.is_empty() && value.to_string().contains(*word))
        {
            values.note(
                Unsupported,
                &key,
                format!("is left out, because it has {word}, which the chart replaces in each pod: write a fixed value or a Service's name"),
            );
        } else {
            let mut extended = converted.clone();
            *field.split('.').fold(&mut extended, child) = value;

            let json = variables.iter().fold(extended.to_string(), |json, (word, ours)| json.replace(word, ours));
            if values.try_set(&key, to, json.into()) {
                converted = extended;
            }
        }
    }
}
