//! Check definitions. For nodes without an agent, external monitors run the check from this definition alone.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::duration;
use crate::json::null_is_default;

/// How to run a check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", from = "Written")]
pub struct CheckDefinition {
    /// The URL of an HTTP check.
    #[n(0)]
    #[serde(rename = "HTTP", skip_serializing_if = "String::is_empty")]
    pub http: String,
    /// The `host:port` of a TCP check.
    #[n(1)]
    #[serde(rename = "TCP", skip_serializing_if = "String::is_empty")]
    pub tcp: String,
    /// Go duration between runs, empty for none.
    #[n(2)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub interval: String,
    /// Timeout of one run as a Go duration. Empty means the default.
    #[n(3)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub timeout: String,
    /// Go duration after which a critical service is removed, empty for never.
    #[n(4)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub deregister_critical_service_after: String,
    /// Rarely used fields, boxed to keep rows small.
    #[n(5)]
    #[serde(flatten)]
    pub details: Option<Box<CheckDetails>>,
}

/// The rarely used fields of a definition. Empty means unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase")]
pub struct CheckDetails {
    /// Headers of an HTTP check.
    #[n(0)]
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub header: BTreeMap<String, Vec<String>>,
    /// The request's method.
    #[n(1)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub method: String,
    /// The request's body.
    #[n(2)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub body: String,
    /// Disables following redirects.
    #[n(3)]
    #[serde(skip_serializing_if = "is_false")]
    pub disable_redirects: bool,
    /// The expected TLS server name.
    #[n(4)]
    #[serde(rename = "TLSServerName", skip_serializing_if = "String::is_empty")]
    pub tls_server_name: String,
    /// Skips certificate verification.
    #[n(5)]
    #[serde(rename = "TLSSkipVerify", skip_serializing_if = "is_false")]
    pub tls_skip_verify: bool,
    /// Whether a TCP check uses TLS.
    #[n(6)]
    #[serde(rename = "TCPUseTLS", skip_serializing_if = "is_false")]
    pub tcp_use_tls: bool,
    /// The `host:port` of a UDP check.
    #[n(7)]
    #[serde(rename = "UDP", skip_serializing_if = "String::is_empty")]
    pub udp: String,
    /// The `host:port[/service]` of a gRPC check.
    #[n(8)]
    #[serde(rename = "GRPC", skip_serializing_if = "String::is_empty")]
    pub grpc: String,
    /// Whether a gRPC check uses TLS.
    #[n(9)]
    #[serde(rename = "GRPCUseTLS", skip_serializing_if = "is_false")]
    pub grpc_use_tls: bool,
    /// The `host:port` that is pinged over HTTP/2.
    #[n(10)]
    #[serde(rename = "H2PING", skip_serializing_if = "String::is_empty")]
    pub h2ping: String,
    /// Whether an HTTP/2 ping uses TLS.
    #[n(11)]
    #[serde(rename = "H2PingUseTLS", skip_serializing_if = "is_false")]
    pub h2ping_use_tls: bool,
    /// The OS service that must be running.
    #[n(12)]
    #[serde(rename = "OSService", skip_serializing_if = "String::is_empty")]
    pub os_service: String,
    /// The script and its arguments.
    #[n(13)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub script_args: Vec<String>,
    /// The container in which the script runs.
    #[n(14)]
    #[serde(rename = "DockerContainerID", skip_serializing_if = "String::is_empty")]
    pub docker_container_id: String,
    /// The shell that runs the script.
    #[n(15)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub shell: String,
    /// The target node of an alias check.
    #[n(16)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub alias_node: String,
    /// The target service instance of an alias check.
    #[n(17)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub alias_service: String,
    /// The name of the session that the status tracks.
    #[n(18)]
    #[serde(skip_serializing_if = "String::is_empty")]
    pub session_name: String,
    /// Output size limit in bytes. 0 means the default.
    #[n(19)]
    #[serde(skip_serializing_if = "is_zero")]
    pub output_max_size: u64,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_false(it: &bool) -> bool {
    !it
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(it: &u64) -> bool {
    *it == 0
}

/// The JSON form of a definition. It is flat because case-insensitive decoders need the complete field list.
#[derive(Deserialize)]
#[serde(rename = "CheckDefinition", rename_all = "PascalCase", default)]
#[derive(Default)]
struct Written {
    #[serde(rename = "HTTP")]
    http: String,
    #[serde(rename = "TCP")]
    tcp: String,
    #[serde(deserialize_with = "duration::text")]
    interval: String,
    #[serde(deserialize_with = "duration::text")]
    timeout: String,
    #[serde(deserialize_with = "duration::text")]
    deregister_critical_service_after: String,
    // Consul once read the three durations under these names and still accepts both spellings.
    #[serde(deserialize_with = "duration::text")]
    interval_duration: String,
    #[serde(deserialize_with = "duration::text")]
    timeout_duration: String,
    #[serde(deserialize_with = "duration::text")]
    deregister_critical_service_after_duration: String,
    #[serde(deserialize_with = "null_is_default")]
    header: BTreeMap<String, Vec<String>>,
    method: String,
    body: String,
    disable_redirects: bool,
    #[serde(rename = "TLSServerName")]
    tls_server_name: String,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
    #[serde(rename = "TCPUseTLS")]
    tcp_use_tls: bool,
    #[serde(rename = "UDP")]
    udp: String,
    #[serde(rename = "GRPC")]
    grpc: String,
    #[serde(rename = "GRPCUseTLS")]
    grpc_use_tls: bool,
    #[serde(rename = "H2PING")]
    h2ping: String,
    #[serde(rename = "H2PingUseTLS")]
    h2ping_use_tls: bool,
    #[serde(rename = "OSService")]
    os_service: String,
    #[serde(deserialize_with = "null_is_default")]
    script_args: Vec<String>,
    #[serde(rename = "DockerContainerID")]
    docker_container_id: String,
    shell: String,
    alias_node: String,
    alias_service: String,
    session_name: String,
    output_max_size: u64,
}

impl From<Written> for CheckDefinition {
    fn from(it: Written) -> Self {
        let details = CheckDetails {
            header: it.header,
            method: it.method,
            body: it.body,
            disable_redirects: it.disable_redirects,
            tls_server_name: it.tls_server_name,
            tls_skip_verify: it.tls_skip_verify,
            tcp_use_tls: it.tcp_use_tls,
            udp: it.udp,
            grpc: it.grpc,
            grpc_use_tls: it.grpc_use_tls,
            h2ping: it.h2ping,
            h2ping_use_tls: it.h2ping_use_tls,
            os_service: it.os_service,
            script_args: it.script_args,
            docker_container_id: it.docker_container_id,
            shell: it.shell,
            alias_node: it.alias_node,
            alias_service: it.alias_service,
            session_name: it.session_name,
            output_max_size: it.output_max_size,
        };
        let either = |later: String, first: String| if later.is_empty() { first } else { later };
        Self {
            http: it.http,
            tcp: it.tcp,
            interval: either(it.interval_duration, it.interval),
            timeout: either(it.timeout_duration, it.timeout),
            deregister_critical_service_after: either(
                it.deregister_critical_service_after_duration,
                it.deregister_critical_service_after,
            ),
            details: (details != CheckDetails::default()).then(|| Box::new(details)),
        }
    }
}

impl CheckDefinition {
    /// Consul's name for the check type. Empty if the definition implies none.
    pub fn kind(&self) -> &'static str {
        let is_set = |text: &str| !text.is_empty();
        match self.details.as_deref() {
            _ if is_set(&self.http) => "http",
            _ if is_set(&self.tcp) => "tcp",
            None => "",
            Some(it) if is_set(&it.udp) => "udp",
            Some(it) if is_set(&it.grpc) => "grpc",
            Some(it) if is_set(&it.h2ping) => "h2ping",
            Some(it) if is_set(&it.os_service) => "os_service",
            Some(it) if is_set(&it.docker_container_id) => "docker",
            Some(it) if !it.script_args.is_empty() => "script",
            Some(it) if is_set(&it.alias_node) || is_set(&it.alias_service) => "alias",
            Some(it) if is_set(&it.session_name) => "session",
            Some(_) => "",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn definition_round_trips_through_json() {
        let written = json!({
            "HTTP": "https://db:8443/up", "Interval": "30s", "Timeout": "5s", "DeregisterCriticalServiceAfter": "1h0m0s",
            "Header": {"X-Token": ["a", "b"]}, "Method": "POST", "Body": "{}", "DisableRedirects": true,
            "TLSServerName": "db", "TLSSkipVerify": true, "TCPUseTLS": true, "UDP": "db:1", "GRPC": "db:2/x", "GRPCUseTLS": true,
            "H2PING": "db:3", "H2PingUseTLS": true, "OSService": "db", "ScriptArgs": ["a"], "DockerContainerID": "c",
            "Shell": "sh", "AliasNode": "n", "AliasService": "s", "SessionName": "leader", "OutputMaxSize": 7, "TCP": "db:4",
        });
        let read: CheckDefinition = serde_json::from_value(written.clone()).unwrap();
        assert_eq!(serde_json::to_value(&read).unwrap(), written);
        let bytes = minicbor::to_vec(&read).unwrap();
        assert_eq!(minicbor::decode::<CheckDefinition>(&bytes).unwrap(), read);
    }

    #[test]
    fn durations_accept_strings_or_nanoseconds_and_normalize_to_go_format() {
        let durations = |written: Value| {
            let it: CheckDefinition = serde_json::from_value(written).unwrap();
            [it.interval, it.timeout, it.deregister_critical_service_after]
        };
        let written = json!({"Interval": 10_000_000_000_u64, "Timeout": "60s", "DeregisterCriticalServiceAfter": "0s"});
        assert_eq!(durations(written), ["10s", "1m0s", ""]);
        let older =
            json!({"IntervalDuration": 5_000_000_000_u64, "TimeoutDuration": "3s", "Timeout": "4s", "Interval": null});
        assert_eq!(durations(older), ["5s", "3s", ""]);
        let error = serde_json::from_value::<CheckDefinition>(json!({"Interval": "soon"})).unwrap_err();
        assert!(error.to_string().contains("invalid duration \"soon\""), "{error}");
    }

    #[test]
    fn unset_fields_take_no_space() {
        let empty = json!({"TCP": "db:1", "Header": null, "Method": "", "TLSSkipVerify": false, "Unknown": 1});
        let read: CheckDefinition = serde_json::from_value(empty).unwrap();
        assert_eq!((read.kind(), &read.details), ("tcp", &None));
        assert_eq!(serde_json::to_value(&read).unwrap(), json!({"TCP": "db:1"}));
        let kind = |written: Value| serde_json::from_value::<CheckDefinition>(written).unwrap().kind();
        assert_eq!(
            (kind(json!({})), kind(json!({"UDP": "a:1"})), kind(json!({"AliasNode": "n"}))),
            ("", "udp", "alias")
        );
    }
}
