//! Service and check definitions, as used in agent API bodies and configuration files.

pub(crate) mod canonical;
pub mod sidecar;
pub mod target;
pub mod validate;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use lictor_types::ports::ServicePort;
use lictor_types::service::{ConnectProxy, ServiceAddress, ServiceConnect, Weights};
use lictor_types::{
    CheckId, CheckStatus, Credential, HealthCheck, Index, Locality, NodeService, ServiceId, ServiceName, duration,
};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::decode::known_fields;

/// The definition of a service instance.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ServiceDefinition {
    /// Empty, `connect-proxy`, or a gateway kind.
    pub kind: String,
    /// Unique on this agent; the name when empty.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service name.
    pub name: String,
    /// Tags for filtering instances.
    pub tags: Vec<String>,
    /// The instance's address; the node's address when empty.
    pub address: String,
    /// Additional addresses, by tag.
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// User-defined metadata.
    pub meta: BTreeMap<String, String>,
    /// The port the instance listens on.
    pub port: u16,
    /// Named ports of a multi-port service.
    #[serde(deserialize_with = "lictor_types::json::filled_list")]
    pub ports: Option<Vec<ServicePort>>,
    /// The Unix socket the instance listens on.
    pub socket_path: String,
    /// Load-balancing weights.
    pub weights: Option<Weights>,
    /// Whether tags in the catalog override the local ones.
    pub enable_tag_override: bool,
    /// A health check. As in Consul, an empty object means none, because clients send one.
    #[serde(deserialize_with = "optional_check")]
    pub check: Option<CheckDefinition>,
    /// Additional health checks.
    pub checks: Vec<CheckDefinition>,
    /// Proxy configuration, if the service is a proxy.
    pub proxy: ConnectProxy,
    /// Service mesh settings.
    pub connect: ConnectDefinition,
    /// The instance's region and zone.
    pub locality: Option<Locality>,
    /// The registration token. Defaults to the request's token or the agent's default token.
    #[serde(with = "token_text")]
    pub token: Credential,
    /// Whether it was registered as another instance's sidecar and is deregistered with it. Only the agent may set
    /// this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub locally_registered_as_sidecar: bool,
}

/// Service mesh settings of an instance.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ConnectDefinition {
    /// Whether the service implements mesh mTLS natively.
    pub native: bool,
    /// A sidecar proxy to register together with the service.
    pub sidecar_service: Option<Box<ServiceDefinition>>,
}

/// The definition of a health check. The `canonical` module normalizes field names and rejects unknown ones. This type
/// ignores them, so that obsolete fields persisted by earlier releases still load.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckDefinition {
    /// Unique on this agent; the name when empty.
    #[serde(rename = "CheckID")]
    pub id: String,
    /// A human-readable name.
    pub name: String,
    /// The instance that it checks; empty for a node check.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The status it starts with; critical when empty.
    pub status: String,
    /// Free-form notes.
    pub notes: String,
    /// The URL of an HTTP check.
    #[serde(rename = "HTTP")]
    pub http: String,
    /// Headers of the request.
    pub header: BTreeMap<String, Vec<String>>,
    /// Method of the request; GET when empty.
    pub method: String,
    /// Body of the request.
    pub body: String,
    /// `true`: a redirect is a failure; `false`: all redirects are followed. If unset, those to the same host are.
    pub disable_redirects: Option<bool>,
    /// `host:port` of a TCP check.
    #[serde(rename = "TCP")]
    pub tcp: String,
    /// Whether the TCP check also performs a TLS handshake.
    #[serde(rename = "TCPUseTLS")]
    pub tcp_use_tls: bool,
    /// Whether to skip verifying the server's certificate.
    #[serde(rename = "TLSSkipVerify")]
    pub tls_skip_verify: bool,
    /// The name that the certificate must have; the host when empty.
    #[serde(rename = "TLSServerName")]
    pub tls_server_name: String,
    /// Interval between runs.
    #[serde(with = "duration::optional")]
    pub interval: Option<Duration>,
    /// Timeout of a run.
    #[serde(with = "duration::optional")]
    pub timeout: Option<Duration>,
    /// Maximum time between status updates of a TTL check.
    #[serde(rename = "TTL", with = "duration::optional")]
    pub ttl: Option<Duration>,
    /// Consecutive successes before the check is passing.
    pub success_before_passing: u32,
    /// Consecutive failures before the check is warning. Defaults to `failures_before_critical`.
    pub failures_before_warning: Option<u32>,
    /// Consecutive failures before the check is critical.
    pub failures_before_critical: u32,
    /// The instance is deregistered after the check has been critical for this long.
    #[serde(with = "duration::optional")]
    pub deregister_critical_service_after: Option<Duration>,
    /// Maximum stored output, in bytes; 0 for the default.
    pub output_max_size: i64,
    /// The token the check is registered with.
    #[serde(with = "token_text")]
    pub token: Credential,
    /// `host:port` of a UDP check.
    #[serde(rename = "UDP")]
    pub udp: String,
    /// `host:port` of a gRPC health check, optionally followed by `/service`.
    #[serde(rename = "GRPC")]
    pub grpc: String,
    /// The gRPC check is over TLS.
    #[serde(rename = "GRPCUseTLS")]
    pub grpc_use_tls: bool,
    /// `host:port` of an HTTP/2 ping.
    #[serde(rename = "H2PING")]
    pub h2ping: String,
    /// Whether the HTTP/2 ping uses TLS. Defaults to `true`.
    #[serde(rename = "H2PingUseTLS")]
    pub h2ping_use_tls: Option<bool>,
    /// Command and arguments of a script or Docker check.
    pub script_args: Vec<String>,
    /// The container that the script is run in.
    #[serde(rename = "DockerContainerID")]
    pub docker_container_id: String,
    /// The shell that the container runs the script with.
    pub shell: String,
    /// The node whose health an alias check mirrors; the local node when empty.
    pub alias_node: String,
    /// The instance whose health an alias check mirrors.
    pub alias_service: String,
    /// The systemd unit of an OS service check.
    #[serde(rename = "OSService")]
    pub os_service: String,
}

impl ServiceDefinition {
    /// Parses and validates a definition from a configuration file. Field names ignore case and underscores. If only
    /// one weight is set, the other defaults to 1; through the API it is 0, as in Consul.
    ///
    /// # Errors
    /// The definition is invalid. Messages that clients match on are Consul's.
    pub fn from_json(value: &Value) -> Result<Self, String> {
        let mut written = canonical::service(value)?;
        for pointer in ["/Weights", "/Connect/SidecarService/Weights"] {
            if let Some(Value::Object(weights)) = written.pointer_mut(pointer) {
                for health in ["Passing", "Warning"] {
                    weights.entry(health).or_insert_with(|| 1.into());
                }
            }
        }
        let definition: Self = known_fields(written)?;
        definition.validate().map_err(|error| error.text)?;
        Ok(definition)
    }

    /// Reads the JSON of the API or of a file, without validating it.
    ///
    /// # Errors
    /// A field is unknown or has the wrong type.
    pub fn parse(value: &Value) -> Result<Self, String> {
        known_fields(canonical::service(value)?)
    }

    /// Returns the id, which defaults to the name.
    pub fn id_text(&self) -> &str {
        if self.id.is_empty() { &self.name } else { &self.id }
    }

    /// Returns all checks, with default ids and names filled in.
    pub fn all_checks(&self) -> Vec<CheckDefinition> {
        let written: Vec<&CheckDefinition> = self.check.iter().chain(&self.checks).collect();
        let many = written.len() > 1;
        let number = |(position, check): (usize, &&CheckDefinition)| {
            let mut check = (*check).clone();
            if check.id.is_empty() {
                check.id = format!("service:{}", self.id_text());
                if many {
                    check.id.push_str(&format!(":{}", position + 1));
                }
            }
            if check.name.is_empty() {
                check.name = format!("Service '{}' check", self.name);
            }
            check.service_id = self.id_text().into();
            check
        };
        written.iter().enumerate().map(number).collect()
    }

    /// Returns the tagged addresses. The LAN and WAN tags of the service address's family default to that address.
    fn all_tagged_addresses(&self, port: u16) -> BTreeMap<String, ServiceAddress> {
        let mut tagged = self.tagged_addresses.clone();
        if let Ok(address) = self.address.parse::<IpAddr>() {
            let tags = if address.is_ipv4() { ["lan_ipv4", "wan_ipv4"] } else { ["lan_ipv6", "wan_ipv6"] };
            for tag in tags {
                let own = || ServiceAddress { address: self.address.clone(), port };
                tagged.entry(tag.to_owned()).or_insert_with(own);
            }
        }
        tagged
    }

    /// Converts the definition into a catalog service.
    ///
    /// # Errors
    /// The name or id is invalid.
    pub fn to_node_service(&self) -> Result<NodeService, lictor_types::name::NameError> {
        let mut service = NodeService {
            kind: self.kind.clone(),
            id: Some(ServiceId::try_from(self.id_text().to_owned())?),
            name: ServiceName::try_from(self.name.clone())?,
            tags: self.tags.clone(),
            address: self.address.clone(),
            tagged_addresses: BTreeMap::new(),
            meta: self.meta.clone().into(),
            port: self.port,
            socket_path: self.socket_path.clone(),
            weights: self.weights.unwrap_or_default(),
            enable_tag_override: self.enable_tag_override,
            proxy: self.proxy.clone().into(),
            connect: ServiceConnect { native: self.connect.native },
            peer_name: String::new(),
            create_index: Index(0),
            modify_index: Index(0),
            locality: self.locality.clone(),
            ports: self.ports.clone(),
        };
        // Normalize as the servers do, or anti-entropy would never converge.
        service.port = service.settled_port().unwrap_or(service.port);
        service.tagged_addresses = self.all_tagged_addresses(service.port);
        Ok(service)
    }
}

impl CheckDefinition {
    /// Parses and validates a standalone check from the API or a file.
    ///
    /// # Errors
    /// The definition is invalid. Messages that clients match on are Consul's.
    pub fn from_json(value: &Value) -> Result<Self, String> {
        let definition = Self::parse(value)?;
        definition.validate_alone().map_err(|error| error.text)?;
        Ok(definition)
    }

    /// Reads the JSON of the API or of a file, without validating it.
    ///
    /// # Errors
    /// A field is unknown or has the wrong type.
    pub fn parse(value: &Value) -> Result<Self, String> {
        known_fields(canonical::check(value)?)
    }

    /// Returns the id, which defaults to the name.
    pub fn id_text(&self) -> &str {
        if self.id.is_empty() { &self.name } else { &self.id }
    }

    /// Returns Consul's name for the check type.
    pub fn kind(&self) -> &'static str {
        self.kinds().first().copied().unwrap_or("ttl")
    }

    /// Returns every check type that the fields imply: normally one, none for a TTL check, several if they conflict.
    pub(crate) fn kinds(&self) -> Vec<&'static str> {
        let in_container = !self.docker_container_id.is_empty();
        [
            ("grpc", !self.grpc.is_empty()),
            ("http", !self.http.is_empty()),
            ("tcp", !self.tcp.is_empty()),
            ("udp", !self.udp.is_empty()),
            ("alias", self.is_alias()),
            ("docker", in_container),
            ("script", !in_container && !self.script_args.is_empty()),
            ("h2ping", !self.h2ping.is_empty()),
            ("os_service", !self.os_service.is_empty()),
        ]
        .into_iter()
        .filter_map(|(kind, is_it)| is_it.then_some(kind))
        .collect()
    }

    /// Whether this is an alias check.
    pub fn is_alias(&self) -> bool {
        !self.alias_node.is_empty() || !self.alias_service.is_empty()
    }

    /// Whether the check runs a script, locally or in a container.
    pub fn runs_programs(&self) -> bool {
        !self.script_args.is_empty() || !self.docker_container_id.is_empty()
    }

    /// Converts the definition into a catalog check with its initial status. As in Consul, the target is omitted,
    /// because a URL may contain a secret.
    pub fn to_health_check(&self, id: CheckId) -> HealthCheck {
        let text = |duration: Option<Duration>| duration.map(duration::format).unwrap_or_default();
        let status = self.status.parse().unwrap_or(CheckStatus::Critical);
        HealthCheck {
            notes: self.notes.clone(),
            service_id: self.service_id.clone(),
            kind: self.kind().into(),
            interval: text(self.interval),
            timeout: text(self.timeout),
            ..HealthCheck::new(id, &self.name, status, "")
        }
    }
}

/// Deserializes a check, mapping an empty one to `None`.
fn optional_check<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<CheckDefinition>, D::Error> {
    let written = Option::<CheckDefinition>::deserialize(deserializer)?;
    Ok(written.filter(|check| *check != CheckDefinition::default()))
}

/// Serializes a token as its plaintext secret, for files that only the agent can read. Debug output stays redacted.
mod token_text {
    use lictor_types::Credential;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(token: &Credential, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&token.secret)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Credential, D::Error> {
        Ok(Credential::new(Option::<String>::deserialize(deserializer)?.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn field_names_accept_consul_spellings() {
        let written = json!({
            "name": "web", "port": 80, "enable_tag_override": true, "tagged_addresses": {"lan": {"address": "10.0.0.1", "port": 1}},
            "META": {"Some_Key": "v"},
            "checks": [{"http": "http://127.0.0.1/", "tls_skip_verify": true, "interval": "10s", "Header": {"X_Y": ["z"]}},
                       {"TTL": 5_000_000_000_u64}],
        });
        let service = ServiceDefinition::from_json(&written).unwrap();
        assert!(service.enable_tag_override && service.checks[0].tls_skip_verify);
        assert_eq!(service.meta["Some_Key"], "v");
        assert_eq!(service.checks[0].header["X_Y"], ["z"]);
        assert_eq!(service.tagged_addresses["lan"].address, "10.0.0.1");
        let ids: Vec<String> = service.all_checks().into_iter().map(|check| check.id).collect();
        assert_eq!(ids, ["service:web:1", "service:web:2"]);
        assert_eq!(service.checks[1].ttl, Some(Duration::from_secs(5)));
    }

    #[test]
    fn catalog_check_omits_target() {
        let written = json!({"Name": "up", "HTTP": "http://127.0.0.1/?key=secret", "Interval": "10s"});
        let check = CheckDefinition::from_json(&written).unwrap().to_health_check("up".parse().unwrap());
        let json = serde_json::to_value(&check).unwrap();
        assert_eq!(
            (&json["Type"], &json["Interval"], &json["Definition"]),
            (&json!("http"), &json!("10s"), &json!({}))
        );
    }

    #[test]
    fn empty_check_is_none() {
        for written in
            [json!({}), json!(null), json!({"HTTP": "", "Interval": "", "Header": {}, "TLSSkipVerify": false})]
        {
            let service = ServiceDefinition::from_json(&json!({"Name": "web", "Check": written})).unwrap();
            assert_eq!(service.check, None);
        }
        let in_a_list = json!({"Name": "web", "Checks": [{}]});
        assert!(ServiceDefinition::from_json(&in_a_list).unwrap_err().contains("TTL must be > 0"));
    }

    #[test]
    fn proxy_settings_are_validated_like_proxy_defaults() {
        let of_proxy = |mut proxy: Value| {
            proxy["destination_service_name"] = "web".into();
            ServiceDefinition::parse(&json!({"name": "p", "kind": "connect-proxy", "port": 1, "proxy": proxy}))
        };
        let written = json!({
            "mode": "transparent", "mesh_gateway": [{"mode": "local"}],
            "transparent_proxy": {"outbound_listener_port": 15101, "DialedDirectly": true},
            "expose": {"checks": true, "paths": {"path": "/healthz", "listener_port": "21500", "local_path_port": 80}},
            "upstreams": {"destination_name": "db", "local_bind_port": 9, "mesh_gateway": {"MODE": "remote"}},
        });
        let proxy = serde_json::to_value(of_proxy(written).unwrap().proxy).unwrap();
        for (pointer, expected) in [
            ("/Mode", json!("transparent")),
            ("/MeshGateway", json!({"Mode": "local"})),
            ("/TransparentProxy", json!({"OutboundListenerPort": 15101, "DialedDirectly": true})),
            ("/Expose/Checks", json!(true)),
            ("/Expose/Paths", json!([{"Path": "/healthz", "ListenerPort": 21500, "LocalPathPort": 80}])),
            ("/Upstreams/0/MeshGateway", json!({"Mode": "remote"})),
        ] {
            assert_eq!(proxy.pointer(pointer), Some(&expected), "{pointer}");
        }
        let nothing =
            json!({"Mode": "", "MeshGateway": {}, "Expose": {}, "MutualTLSMode": "", "EnvoyExtensions": null});
        assert_eq!(of_proxy(nothing).unwrap().proxy, of_proxy(json!({})).unwrap().proxy);
        for (written, part) in [
            (json!({"mesh_gateway": {"mood": "local"}}), "invalid config key \"mesh_gateway.mood\""),
            (json!({"mesh_gateway": {"mode": "far"}}), "Invalid Mesh Gateway Mode: \"far\""),
            (json!({"upstreams": [{"mesh_gateway": {"mode": "far"}}]}), "Invalid Mesh Gateway Mode: \"far\""),
            (json!({"mode": "open"}), "invalid proxy mode: open"),
            (json!({"access_logs": {"json_format": "{"}}), "invalid access log json for JSON format"),
        ] {
            let problem = of_proxy(written).unwrap_err();
            assert!(problem.contains(part), "{problem}");
        }
    }

    #[test]
    fn omitted_weight_in_file_defaults_to_1() {
        let written =
            json!({"name": "web", "weights": {"passing": 5}, "connect": {"sidecar_service": {"weights": {}}}});
        let service = ServiceDefinition::from_json(&written).unwrap();
        assert_eq!(service.weights, Some(Weights { passing: 5, warning: 1 }));
        assert_eq!(service.connect.sidecar_service.unwrap().weights, Some(Weights { passing: 1, warning: 1 }));
        let by_api = ServiceDefinition::parse(&written).unwrap();
        assert_eq!(by_api.weights, Some(Weights { passing: 5, warning: 0 }));
    }

    #[test]
    fn unknown_field_is_named_as_written() {
        let error = ServiceDefinition::parse(&json!({"Name": "web", "Prot": 1})).unwrap_err();
        assert_eq!(error, "json: unknown field \"Prot\"");
        let error = CheckDefinition::parse(&json!({"Name": "web", "htpp": ""})).unwrap_err();
        assert_eq!(error, "json: unknown field \"htpp\"");
    }

    #[test]
    fn definition_read_by_recent_client_can_be_written_back() {
        let written = json!({
            "Name": "web-proxy", "Kind": "connect-proxy", "Namespace": "", "Partition": "default", "Address": "10.0.0.1",
            "Ports": [{"Name": "http", "Port": 8080, "Default": true}, {"Name": "admin", "Port": 8081}],
            "Proxy": {"DestinationServiceName": "web", "Upstreams": [{
                "DestinationName": "db", "DestinationNamespace": "default", "DestinationPartition": "",
                "DestinationPeer": "east", "LocalBindSocketPath": "/run/db", "local_bind_socket_mode": "0600",
                "CentrallyConfigured": true, "IngressHosts": ["x"],
            }]},
        });
        let service = ServiceDefinition::from_json(&written).unwrap().to_node_service().unwrap();
        assert_eq!((service.port, service.ports.as_ref().map(Vec::len)), (8080, Some(2)));
        assert_eq!(service.tagged_addresses["lan_ipv4"].port, 8080);
        let upstream = serde_json::to_value(&service.proxy.upstreams[0]).unwrap();
        let retained = [
            ("DestinationPeer", json!("east")),
            ("LocalBindSocketPath", json!("/run/db")),
            ("LocalBindSocketMode", json!("0600")),
            ("CentrallyConfigured", json!(true)),
        ];
        for (field, value) in retained {
            assert_eq!(upstream[field], value, "{field}");
        }
        let one = json!({"Name": "web", "Port": 80, "Ports": null});
        assert_eq!(ServiceDefinition::from_json(&one).unwrap().to_node_service().unwrap().ports, None);
    }

    #[test]
    fn proxy_settings_are_canonicalized() {
        let written = json!({
            "name": "web-proxy", "kind": "connect-proxy", "port": 20000,
            "proxy": {
                "destination_service_name": "web", "mesh_gateway": {"mode": "local"},
                "transparent_proxy": {"outbound_listener_port": 15101}, "access_logs": {"enabled": true, "json_format": "{}"},
                "expose": [{"paths": [{"path": "/health", "listener_port": 21500}]}],
            },
        });
        let service = ServiceDefinition::from_json(&written).unwrap().to_node_service().unwrap();
        let proxy = serde_json::to_value(&service.proxy).unwrap();
        assert_eq!(proxy["MeshGateway"], json!({"Mode": "local"}));
        assert_eq!(proxy["TransparentProxy"], json!({"OutboundListenerPort": 15101}));
        assert_eq!(proxy["AccessLogs"], json!({"Enabled": true, "JSONFormat": "{}"}));
        assert_eq!(proxy["Expose"], json!({"Paths": [{"Path": "/health", "ListenerPort": 21500}]}));
    }

    #[test]
    fn enterprise_fields_are_rejected_with_consul_messages() {
        let namespace = " - Namespaces are a Consul Enterprise feature";
        let partition = " - Partitions are a Consul Enterprise feature";
        for (written, text) in [
            (json!({"Name": "a", "Namespace": "x"}), format!("json: unknown field \"Namespace\"{namespace}")),
            (json!({"Name": "a", "partition": "x"}), format!("json: unknown field \"partition\"{partition}")),
            (
                json!({"Name": "a", "Proxy": {"Upstreams": [{"DestinationNamespace": "x"}]}}),
                format!("json: unknown field \"DestinationNamespace\"{namespace}"),
            ),
            (
                json!({"Name": "a", "Check": {"TTL": "1s", "Partition": "x"}}),
                format!("json: unknown field \"Partition\"{partition}"),
            ),
        ] {
            assert_eq!(ServiceDefinition::parse(&written).unwrap_err(), text);
        }
    }

    #[test]
    fn ip_address_is_tagged_by_family_by_default() {
        let tagged = |written| {
            let service = ServiceDefinition::from_json(&written).unwrap().to_node_service().unwrap();
            service.tagged_addresses.into_iter().map(|(tag, it)| (tag, it.address)).collect::<Vec<_>>()
        };
        let pair = |tag: &str, address: &str| (tag.to_owned(), address.to_owned());
        let written =
            json!({"Name": "a", "Address": "10.0.0.1", "TaggedAddresses": {"wan_ipv4": {"Address": "1.2.3.4"}}});
        assert_eq!(tagged(written), [pair("lan_ipv4", "10.0.0.1"), pair("wan_ipv4", "1.2.3.4")]);
        let written = json!({"Name": "a", "Address": "::1"});
        assert_eq!(tagged(written), [pair("lan_ipv6", "::1"), pair("wan_ipv6", "::1")]);
        assert_eq!(tagged(json!({"Name": "a", "Address": "db.example"})), []);
    }

    #[test]
    fn definition_round_trips_through_json() {
        let service = ServiceDefinition::from_json(&json!({
            "Name": "web", "Token": "secret", "Check": {"TCP": "127.0.0.1:1", "Interval": "1m30s"},
        }))
        .unwrap();
        let text = serde_json::to_value(&service).unwrap();
        assert_eq!(ServiceDefinition::parse(&text).unwrap(), service);
        assert!(!format!("{service:?}").contains("secret"));
    }

    #[test]
    fn nulls_are_zero_values_and_errors_name_the_field() {
        let written = json!({
            "Name": "web", "Meta": {"zone": null}, "Tags": [null], "TaggedAddresses": {"wan": null},
            "Checks": [null, {"TTL": "1s", "Header": {"A": null}, "SuccessBeforePassing": -1}],
            "Proxy": {"Upstreams": [{"DestinationName": "db"}]},
        });
        let service = ServiceDefinition::parse(&written).unwrap();
        assert_eq!((service.meta["zone"].as_str(), service.tags[0].as_str(), service.checks.len()), ("", "", 1));
        assert_eq!(service.proxy.upstreams[0].destination_type, "service", "agents fill it in, the catalog does not");
        for (written, expected) in [
            (json!({"Weights": {"Passing": -1}}), "Invalid Weights: Passing must be greater than 0"),
            (json!({"Weights": {"Warning": -1}}), "Invalid Weights: Warning must be greater or equal than 0"),
            (json!({"Port": 70000}), "Port: invalid value: integer `70000`"),
            (json!({"Meta": {"zone": 1}}), "Meta: zone: invalid type"),
        ] {
            let error = ServiceDefinition::parse(&written).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn sidecar_inherits_the_address_or_socket_of_its_service() {
        let sidecar = |mut written: Value| {
            written["connect"] = json!({"sidecar_service": {}});
            ServiceDefinition::from_json(&written).unwrap().sidecar().unwrap()
        };
        let on_port = sidecar(json!({"name": "web", "address": "10.0.0.7", "port": 80}));
        assert_eq!((on_port.address.as_str(), on_port.proxy.local_service_address.as_str()), ("10.0.0.7", "127.0.0.1"));
        let on_socket = sidecar(json!({"name": "web", "socket_path": "/run/web"})).proxy;
        assert_eq!(on_socket.local_service_socket_path.as_deref(), Some("/run/web"));
    }
}
