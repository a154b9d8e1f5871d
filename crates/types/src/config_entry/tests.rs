use serde_json::json;

use super::*;

fn parsed(kind: ConfigKind, written: &Value) -> ConfigEntry {
    ConfigEntry::parse(kind, written).unwrap_or_else(|problem| panic!("{written}: {problem}"))
}

fn shown(kind: ConfigKind, written: &Value) -> Value {
    let mut shown = serde_json::to_value(parsed(kind, written)).unwrap();
    shown.as_object_mut().unwrap().remove("Hash");
    shown
}

fn refused(kind: ConfigKind, written: &Value) -> String {
    parsed(kind, written).admit().expect_err("it is refused")
}

#[test]
fn kind_parses_in_any_spelling() {
    for kind in ConfigKind::ALL {
        assert_eq!(kind.as_str().parse(), Ok(kind));
        assert_eq!(kind.as_str().replace('-', "_").parse(), Ok(kind));
        assert_eq!(kind.as_str().replace('-', "").to_uppercase().parse(), Ok(kind));
    }
    assert_eq!("sameness-group".parse::<ConfigKind>(), Err("invalid config entry kind: sameness-group".into()));
    assert!(is_intentions("ServiceIntentions") && !is_intentions("service-defaults"));
}

#[test]
fn camel_case_and_snake_case_are_equivalent() {
    let camel = json!({"Kind": "service-resolver", "Name": "web", "ConnectTimeout": "15s", "DefaultSubset": "v1",
        "Subsets": {"v1": {"OnlyPassing": true}}, "LoadBalancer": {"Policy": "ring_hash",
        "RingHashConfig": {"MinimumRingSize": 3}}, "CreateIndex": 9, "Hash": 7});
    let snake = json!({"kind": "service-resolver", "name": "web", "connect_timeout": 15_000_000_000u64,
        "default_subset": "v1", "subsets": [{"v1": [{"only_passing": "true"}]}],
        "load_balancer": {"policy": "ring_hash", "ring_hash_config": [{"minimum_ring_size": "3"}]}});
    let kind = ConfigKind::ServiceResolver;
    assert_eq!(parsed(kind, &camel), parsed(kind, &snake));
    assert_eq!(parsed(kind, &camel).hash(), parsed(kind, &snake).hash());
    assert_eq!(
        shown(kind, &camel),
        json!({"Kind": "service-resolver", "Name": "web", "ConnectTimeout": "15s", "DefaultSubset": "v1",
            "Subsets": {"v1": {"OnlyPassing": true}}, "LoadBalancer": {"Policy": "ring_hash",
            "RingHashConfig": {"MinimumRingSize": 3}}, "CreateIndex": 0, "ModifyIndex": 0})
    );
}

#[test]
fn fields_that_consul_always_serializes_are_present() {
    assert_eq!(
        shown(ConfigKind::ServiceDefaults, &json!({"Name": "web", "Protocol": "HTTP", "Meta": {"a": 1}})),
        json!({"Kind": "service-defaults", "Name": "web", "Protocol": "http", "TransparentProxy": {}, "MeshGateway": {},
            "Expose": {}, "Meta": {"a": "1"}, "CreateIndex": 0, "ModifyIndex": 0})
    );
    assert_eq!(shown(ConfigKind::Mesh, &json!({}))["TransparentProxy"], json!({"MeshDestinationsOnly": false}));
    let splitter = shown(
        ConfigKind::ServiceSplitter,
        &json!({"Name": "web", "Splits": [{"Weight": 33.333, "Service": "a"}, {"Weight": "66.67"}]}),
    );
    assert_eq!(splitter["Splits"], json!([{"Weight": 33.33, "Service": "a"}, {"Weight": 66.67}]));
}

#[test]
fn unknown_field_is_reported_with_its_path() {
    let written = json!({"Name": "web", "Protokol": "http", "Expose": {"Paths": [{"Pfad": "/"}]}, "Namespace": "x"});
    assert_eq!(
        ConfigEntry::parse(ConfigKind::ServiceDefaults, &written),
        Err("3 errors occurred:\n\t* invalid config key \"Expose.Paths[0].Pfad\"\n\t* \"Namespace\" - namespaces are a \
             Consul Enterprise feature\n\t* invalid config key \"Protokol\"\n\n"
            .into())
    );
    assert_eq!(
        ConfigEntry::parse(ConfigKind::ServiceDefaults, &json!({"MaxInboundConnections": "many"})),
        Err("MaxInboundConnections: a whole number is expected, not the text \"many\"".into())
    );
}

#[test]
fn invalid_entry_is_rejected_with_consuls_message() {
    use ConfigKind as Kind;
    for (kind, written, message) in [
        (Kind::ServiceDefaults, json!({"Name": "*"}), "service-defaults name must be the name of a service"),
        (Kind::ServiceDefaults, json!({}), "Name is required"),
        (
            Kind::ServiceDefaults,
            json!({"Name": "a", "Destination": {"Addresses": ["a.b", "a.b"], "Port": 1}}),
            "Duplicate address 'a.b' is not allowed",
        ),
        (Kind::ProxyDefaults, json!({"Name": "web"}), "invalid name (\"web\"), only \"global\" is supported"),
        (Kind::ProxyDefaults, json!({"Config": 1}), "Config must be an object"),
        (
            Kind::ServiceSplitter,
            json!({"Name": "a", "Splits": [{"Weight": 99.5}]}),
            "the sum of all split weights must be 100, not 99.500000",
        ),
        (
            Kind::ServiceSplitter,
            json!({"Name": "a", "Splits": [{"Weight": 150}, {"Weight": -50, "Service": "b"}]}),
            "the weight of a split must be between 0 and 100, not -50",
        ),
        (
            Kind::ServiceSplitter,
            json!({"Name": "a", "Splits": [{"Weight": 50}, {"Weight": 50, "Service": "a"}]}),
            "split destination occurs more than once: service=\"a\", subset=\"\"",
        ),
        (
            Kind::ServiceRouter,
            json!({"Name": "a", "Routes": [{"Match": {"HTTP": {"PathPrefix": "x"}}}]}),
            "Route[0] PathPrefix doesn't start with '/': \"x\"",
        ),
        (Kind::ServiceResolver, json!({"Name": "a", "Redirect": {}}), "Redirect is empty"),
        (
            Kind::ServiceResolver,
            json!({"Name": "a", "Failover": {"v1": {"Service": "b"}}}),
            "Bad Failover[\"v1\"]: not a valid subset subset",
        ),
        (
            Kind::ServiceResolver,
            json!({"Name": "a", "ConnectTimeout": "-1s"}),
            "Bad ConnectTimeout '-1s', must be >= 0",
        ),
        (
            Kind::IngressGateway,
            json!({"Name": "a", "Listeners": [{"Port": 80, "Services": [{"Name": "*"}]}]}),
            "Wildcard service name is only valid for protocol = 'http' (listener on port 80)",
        ),
        (
            Kind::TerminatingGateway,
            json!({"Name": "a", "Services": [{"Name": "b", "CertFile": "c"}]}),
            "Service \"b\" must have a CertFile, CAFile, and KeyFile specified for TLS origination",
        ),
        (Kind::ApiGateway, json!({"Name": "a"}), "api gateway must have at least one listener"),
        (Kind::InlineCertificate, json!({"Name": "a", "Certificate": "x", "PrivateKey": "y"}), "it is not PEM"),
        (Kind::JwtProvider, json!({"Name": "a"}), "JSONWebKeySet is required"),
        (
            Kind::Mesh,
            json!({"TLS": {"Incoming": {"TLSMinVersion": "TLSv9"}}}),
            "error in incoming TLS configuration: no matching TLS version found for TLSv9",
        ),
        (
            Kind::Mesh,
            json!({"TLS": {"Outgoing": {"CipherSuites": ["TLS_NULL"]}}}),
            "error in outgoing TLS configuration: no matching Envoy TLS cipher suite found for TLS_NULL",
        ),
        (
            Kind::ProxyDefaults,
            json!({"AccessLogs": {"Enabled": true, "JSONFormat": "[1]"}}),
            "invalid access log json for JSON format",
        ),
        (
            Kind::ExportedServices,
            json!({"Name": "default", "Services": [{"Name": "a"}]}),
            "Services[0]: must have at least one consumer",
        ),
    ] {
        let text = refused(kind, &written);
        assert!(text.contains(message), "{kind} {written}: {text}");
    }
}

/// Covers every field that holds cipher suites, and the other admission-only rules.
#[test]
fn admission_rules_do_not_reject_entries_already_in_the_log() {
    let (tls, name) = (json!({"CipherSuites": ["TLS_NULL"]}), "gate");
    let listener = json!({"Port": 80, "Protocol": "http", "TLS": tls, "Services": [{"Name": "web"}]});
    let of_api = json!({"Name": "one", "Port": 80, "Protocol": "http", "TLS": tls});
    let (host, status) = (json!({"Set": {"Host": "a.example"}}), json!({"Remove": [":status"]}));
    let called = json!({"Name": "web", "RequestHeaders": host});
    let with_headers = json!({"Port": 80, "Protocol": "http", "Services": [called]});
    let expired = json!({"Field": "cookie", "FieldValue": "id", "CookieConfig": {"TTL": "-1s"}});
    for (kind, written) in [
        (ConfigKind::Mesh, json!({"TLS": {"Incoming": tls}})),
        (ConfigKind::Mesh, json!({"TLS": {"Outgoing": tls}})),
        (ConfigKind::IngressGateway, json!({"Name": name, "TLS": tls})),
        (ConfigKind::IngressGateway, json!({"Name": name, "Listeners": [listener]})),
        (ConfigKind::ApiGateway, json!({"Name": name, "Listeners": [of_api]})),
        (ConfigKind::ProxyDefaults, json!({"AccessLogs": {"JSONFormat": "{"}})),
        (ConfigKind::ServiceRouter, json!({"Name": name, "Routes": [{"Destination": {"RequestHeaders": host}}]})),
        (ConfigKind::ServiceSplitter, json!({"Name": name, "Splits": [{"Weight": 100, "ResponseHeaders": status}]})),
        (ConfigKind::IngressGateway, json!({"Name": name, "Listeners": [with_headers]})),
        (ConfigKind::ServiceRouter, json!({"Name": name, "Routes": [{"Destination": {"NumRetries": -1}}]})),
        (ConfigKind::ServiceRouter, json!({"Name": name, "Routes": [{"Destination": {"RetryOnStatusCodes": [-503]}}]})),
        (
            ConfigKind::ServiceResolver,
            json!({"Name": name, "LoadBalancer": {"Policy": "maglev", "HashPolicies": [expired]}}),
        ),
    ] {
        let entry = parsed(kind, &written);
        assert_eq!(entry.validate(), Ok(()), "{kind} {written}");
        assert!(entry.admit().is_err(), "{kind} {written}");
    }
}

#[test]
fn entry_size_is_limited() {
    let many: BTreeMap<String, String> = (0..65).map(|number| (number.to_string(), String::new())).collect();
    let kind = ConfigKind::ServiceDefaults;
    assert_eq!(refused(kind, &json!({"Name": "a", "Meta": many})), "Meta exceeds maximum element count 64");
    assert!(refused(kind, &json!({"Name": "a".repeat(513)})).contains("at most 512 bytes"));
    let body = json!({"Config": {"a": "x".repeat(BODY_BYTES_MAX)}});
    assert!(refused(ConfigKind::ProxyDefaults, &body).contains("at most 524288 are allowed"));
}
