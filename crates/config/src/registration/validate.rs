//! Validates service and check definitions. Messages that clients match on are Consul's.

use std::time::Duration;

use lictor_types::check::SERF_HEALTH;
use lictor_types::gateway::is_gateway;
use lictor_types::service::{KIND_CONNECT_PROXY, check_address, validate_meta};
use lictor_types::{ApiError, CheckId, CheckStatus, ServiceId, ServiceName};

use crate::reserved::{CONSUL_SERVICE, NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use crate::{CheckDefinition, ServiceDefinition};

/// Maximum checks per service.
const CHECKS_MAX: usize = 64;
/// Maximum size of a free-form string, such as notes, a URL or a body.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// Maximum script arguments.
const ARGUMENTS_MAX: usize = 256;
/// Maximum length of a systemd unit name.
const UNIT_BYTES_MAX: usize = 256;

impl ServiceDefinition {
    /// Validates the service, its sidecar and its checks.
    ///
    /// # Errors
    /// 400: the definition is invalid.
    pub fn validate(&self) -> Result<(), ApiError> {
        if self.name.is_empty() {
            return Err(ApiError::bad_request("Missing service name"));
        }
        ServiceName::try_from(self.name.clone()).map_err(bad)?;
        ServiceId::try_from(self.id_text().to_owned()).map_err(bad)?;
        if self.id_text() == CONSUL_SERVICE && self.name != CONSUL_SERVICE {
            return Err(bad(format!(
                "ID {CONSUL_SERVICE:?} is reserved for the servers' own service: choose another ID"
            )));
        }
        check_address(&self.address).map_err(bad)?;
        validate_meta(&self.kind, &self.meta).map_err(|problem| bad(format!("Invalid Service Meta: {problem}")))?;
        self.weights.unwrap_or_default().validate().map_err(|problem| bad(format!("Invalid Weights: {problem}")))?;
        self.validate_shape().map_err(|problem| bad(format!("Validation failed: {problem}")))?;
        self.validate_sidecar()?;
        let checks = self.all_checks();
        if checks.len() > CHECKS_MAX {
            return Err(bad(format!("a service may define at most {CHECKS_MAX} checks, not {}", checks.len())));
        }
        for check in &checks {
            check.validate_kind().map_err(|problem| bad(format!("Invalid check: {problem}")))?;
            if !check.status.is_empty() && check.status.parse::<CheckStatus>().is_err() {
                return Err(bad("Status for checks must 'passing', 'warning', 'critical'"));
            }
            check.validate_id()?;
        }
        Ok(())
    }

    fn validate_shape(&self) -> Result<(), String> {
        // Tags can carry entire proxy routes, so only the request size limits them, as in `catalog/register`.
        if [&self.address, &self.socket_path].iter().any(|text| text.len() > lictor_types::name::NAME_BYTES_MAX) {
            return Err(format!("an address must not exceed {} bytes", lictor_types::name::NAME_BYTES_MAX));
        }
        if !matches!(self.kind.as_str(), "" | KIND_CONNECT_PROXY) && !is_gateway(&self.kind) {
            return Err(format!(
                "Kind {:?} is not supported: leave it empty, or use \"connect-proxy\" or a gateway kind",
                self.kind
            ));
        }
        self.to_node_service().map_err(|error| error.to_string())?.validate()
    }
}

impl CheckDefinition {
    /// Validates a standalone check.
    ///
    /// # Errors
    /// 400: the definition is invalid.
    pub fn validate_alone(&self) -> Result<(), ApiError> {
        if self.name.is_empty() {
            return Err(bad("Missing check name"));
        }
        if !self.status.is_empty() && self.status.parse::<CheckStatus>().is_err() {
            return Err(bad("Bad check status"));
        }
        self.validate_kind().map_err(|problem| bad(format!("Invalid check: {problem}")))?;
        self.validate_id()
    }

    /// Rejects reserved ids, which could be used to invalidate a node's sessions or to block another service's
    /// maintenance mode.
    fn validate_id(&self) -> Result<(), ApiError> {
        let id = self.id_text();
        CheckId::try_from(id.to_owned()).map_err(bad)?;
        let maintained = if id == NODE_MAINTENANCE { Some("") } else { id.strip_prefix(SERVICE_MAINTENANCE) };
        if id == SERF_HEALTH || maintained.is_some_and(|service| service != self.service_id) {
            return Err(bad(format!("CheckID {id:?} is reserved: choose another ID")));
        }
        Ok(())
    }

    fn validate_kind(&self) -> Result<(), String> {
        let (interval, ttl) = (self.interval.unwrap_or_default(), self.ttl.unwrap_or_default());
        let kinds = self.kinds();
        let alias = kinds.contains(&"alias");
        let runs = kinds.iter().any(|kind| *kind != "alias");
        if !interval.is_zero() && !ttl.is_zero() {
            return Err("Interval and TTL cannot both be specified".into());
        }
        if runs && interval.is_zero() {
            return Err("Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks".into());
        }
        if alias && !interval.is_zero() {
            return Err("Interval cannot be set for Alias checks".into());
        }
        if alias && !ttl.is_zero() {
            return Err("TTL must be not be set for Alias checks".into());
        }
        if !runs && !alias && ttl.is_zero() {
            return Err("TTL must be > 0 for TTL checks".into());
        }
        if self.output_max_size < 0 {
            return Err("MaxOutputMaxSize must be positive".into());
        }
        if self.failures_before_warning.is_some_and(|warning| warning > self.failures_before_critical) {
            return Err("FailuresBeforeWarning can't be higher than FailuresBeforeCritical".into());
        }
        if let [first, second, ..] = kinds[..] {
            return Err(format!("a check must have one type, not both {first} and {second}"));
        }
        if !self.http.is_empty() {
            super::target::HttpTarget::parse(&self.http)?;
            let method = if self.method.is_empty() { "GET" } else { &self.method };
            http::Method::from_bytes(method.as_bytes())
                .map_err(|_| format!("Method {method:?} is not a valid HTTP method"))?;
            self.validate_headers()?;
        }
        let service_of_grpc = self.grpc.split_once('/').map_or(self.grpc.as_str(), |(address, _)| address);
        for (kind, address) in
            [("TCP", self.tcp.as_str()), ("UDP", &self.udp), ("GRPC", service_of_grpc), ("H2PING", &self.h2ping)]
        {
            if !address.is_empty() {
                super::target::split_host_port(kind, address)?;
            }
        }
        self.validate_programs()?;
        let texts = [&self.notes, &self.http, &self.body, &self.tcp, &self.udp, &self.grpc, &self.h2ping];
        if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(format!("check fields must not exceed {TEXT_BYTES_MAX} bytes each"));
        }
        Ok(())
    }

    fn validate_programs(&self) -> Result<(), String> {
        if self.script_args.len() > ARGUMENTS_MAX || self.script_args.iter().any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(format!(
                "a script may have at most {ARGUMENTS_MAX} arguments of up to {TEXT_BYTES_MAX} bytes each"
            ));
        }
        if self.script_args.iter().any(|text| text.contains('\0')) {
            return Err("script arguments must not contain a NUL byte".into());
        }
        if !self.docker_container_id.is_empty() {
            if self.script_args.is_empty() {
                return Err("a Docker check needs Args: the command to run in the container".into());
            }
            let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
            if !self.docker_container_id.chars().all(allowed) {
                return Err(format!(
                    "DockerContainerID {:?} is not a valid container ID or name",
                    self.docker_container_id
                ));
            }
        }
        let unit = |c: char| c.is_ascii_alphanumeric() || matches!(c, ':' | '-' | '_' | '.' | '\\' | '@');
        if !self.os_service.chars().all(unit) || self.os_service.len() > UNIT_BYTES_MAX {
            return Err(format!("OSService {:?} is not a valid unit name", self.os_service));
        }
        Ok(())
    }

    fn validate_headers(&self) -> Result<(), String> {
        for (name, values) in &self.header {
            http::HeaderName::from_bytes(name.as_bytes())
                .map_err(|_| format!("Header {name:?} is not a valid header name"))?;
            if values.iter().any(|value| http::HeaderValue::from_str(value).is_err()) {
                return Err(format!("Header {name:?} has a value with invalid characters"));
            }
        }
        Ok(())
    }
}

/// Minimum check interval. Shorter intervals are raised to it.
pub const INTERVAL_MIN: Duration = Duration::from_secs(1);

fn bad(problem: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(problem.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(value: &Value) -> (u16, String) {
        let error = ServiceDefinition::parse(value).unwrap().validate().unwrap_err();
        (error.status(), error.text)
    }

    fn check(value: &Value) -> (u16, String) {
        let error = CheckDefinition::parse(value).unwrap().validate_alone().unwrap_err();
        (error.status(), error.text)
    }

    #[test]
    fn invalid_service_is_rejected_with_consul_messages() {
        for (written, text) in [
            (json!({}), "Missing service name"),
            (json!({"Name": "a", "Address": "0.0.0.0"}), "Invalid service address"),
            (json!({"Name": "a", "Address": "::"}), "Invalid service address"),
            (
                json!({"Name": "a", "Check": {"Interval": "1s", "TTL": "1s"}}),
                "Invalid check: Interval and TTL cannot both be specified",
            ),
            (
                json!({"Name": "a", "Check": {"HTTP": "http://127.0.0.1/"}}),
                "Invalid check: Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks",
            ),
            (
                json!({"Name": "a", "Check": {"TTL": "1s", "Status": "ok"}}),
                "Status for checks must 'passing', 'warning', 'critical'",
            ),
            (
                json!({"Name": "a", "Weights": {"Passing": 0, "Warning": 1}}),
                "Invalid Weights: Passing must be greater than 0",
            ),
            (
                json!({"Name": "a", "Kind": "connect-proxy", "Port": 1,
                    "Proxy": {"DestinationServiceName": "b", "Expose": {"Paths": [{"ListenerPort": 1}]}}}),
                "Validation failed: expose.paths: empty path exposed",
            ),
            (
                json!({"Name": "a", "Meta": {"consul-x": "1"}}),
                "Invalid Service Meta: Couldn't load metadata pair ('consul-x', '1'): Key prefix 'consul-' is reserved for \
                 internal use",
            ),
        ] {
            assert_eq!(service(&written), (400, text.into()), "{written}");
        }
    }

    #[test]
    fn tags_may_be_long_and_many() {
        let rule = format!("traefik.http.routers.web.rule=Host(`{}`)", "a".repeat(4096));
        let service = json!({"Name": "a", "Tags": vec![rule; 300]});
        assert_eq!(ServiceDefinition::parse(&service).unwrap().validate(), Ok(()));
    }

    #[test]
    fn invalid_check_is_rejected_with_consul_messages() {
        for (written, status, text) in [
            (json!({}), 400, "Missing check name"),
            (json!({"Name": "a", "Status": "ok", "TTL": "1s"}), 400, "Bad check status"),
            (json!({"Name": "a"}), 400, "Invalid check: TTL must be > 0 for TTL checks"),
            (
                json!({"Name": "a", "TTL": "1s", "OutputMaxSize": -1}),
                400,
                "Invalid check: MaxOutputMaxSize must be positive",
            ),
            (
                json!({"Name": "a", "TTL": "1s", "FailuresBeforeWarning": 2, "FailuresBeforeCritical": 1}),
                400,
                "Invalid check: FailuresBeforeWarning can't be higher than FailuresBeforeCritical",
            ),
            (
                json!({"Name": "a", "AliasService": "b", "Interval": "1s"}),
                400,
                "Invalid check: Interval cannot be set for Alias checks",
            ),
            (
                json!({"Name": "a", "AliasService": "b", "TTL": "1s"}),
                400,
                "Invalid check: TTL must be not be set for Alias checks",
            ),
            (
                json!({"Name": "a", "HTTP": "http://x/", "TCP": "x:1", "Interval": "1s"}),
                400,
                "Invalid check: a check must have one type, not both http and tcp",
            ),
        ] {
            assert_eq!(check(&written), (status, text.into()), "{written}");
        }
        for (written, part) in [
            (json!({"Name": "a", "GRPC": "x/service", "Interval": "1s"}), "GRPC \"x\" must be host:port"),
            (json!({"Name": "a", "UDP": "x", "Interval": "1s"}), "UDP \"x\" must be host:port"),
            (json!({"Name": "a", "DockerContainerID": "x", "Interval": "1s"}), "needs Args"),
            (
                json!({"Name": "a", "DockerContainerID": "../x", "Args": ["y"], "Interval": "1s"}),
                "not a valid container",
            ),
            (json!({"Name": "a", "OSService": "a b", "Interval": "1s"}), "not a valid unit name"),
        ] {
            let (_, text) = check(&written);
            assert!(text.contains(part), "{text}");
        }
        assert!(check(&json!({"Name": "a", "HTTP": "file:///etc/passwd", "Interval": "1s"})).1.contains("http://"));
    }

    #[test]
    fn reserved_ids_are_rejected_for_other_owners() {
        let with = |id: &str| json!({"Name": "web", "Check": {"CheckID": id, "TTL": "1h"}});
        for id in ["serfHealth", "_node_maintenance", "_service_maintenance:db"] {
            let alone = json!({"CheckID": id, "Name": "beat", "ServiceID": "web", "TTL": "1h"});
            assert!(service(&with(id)).1.contains("is reserved") && check(&alone).1.contains("is reserved"), "{id}");
        }
        assert_eq!(ServiceDefinition::parse(&with("_service_maintenance:web")).unwrap().validate(), Ok(()));
        assert!(service(&json!({"ID": "consul", "Name": "web"})).1.contains("the servers' own service"));
    }
}
