//! Helm values as users keep them.

use serde_json::{Value, json};

use super::*;
use crate::migrate::values;

const SECURE: &str = "global: {acls: {manageSystemACLs: true}, tls: {enabled: true}}\n";

/// The datacenter's spec in the printed file, and that file.
fn convert(text: &str) -> (Value, String) {
    let file = values(&parse_with("values.yaml", text.as_bytes(), |_| true)).unwrap().lines().join("\n");
    (serde_saphyr::from_str::<Value>(&file).unwrap()["datacenter"]["spec"].take(), file)
}

#[test]
fn every_wrapper_gives_the_same_values() {
    let plain = "{global: {datacenter: east}, server: {replicas: 5}}";
    let object = |kind, spec: String| {
        format!("{{apiVersion: a.example.com/v1, kind: {kind}, metadata: {{name: a}}, spec: {spec}}}")
    };
    let argo =
        |helm: &str| object("Application", format!("{{sources: [{{ref: a}}, {{chart: consul, helm: {{{helm}}}}}]}}"));
    let expected = convert(plain);
    assert_eq!((&expected.0["datacenter"], &expected.0["servers"]), (&json!("east"), &json!({ "replicas": 5 })));
    for text in [
        "\u{feff}USER-SUPPLIED VALUES:\r\nglobal: {datacenter: East}\r\nserver: {replicas: '5', enabled: '-'}"
            .to_owned(),
        format!("size: &size {{replicas: 5}}\nconsul: {}", plain.replace("replicas: 5", "<<: *size")),
        format!("{{server: {{replicas: 1}}, syncCatalog: {{enabled: 'false', k8sTag: a}}}}\n---\n{plain}"),
        object("HelmRelease", format!("{{chart: {{spec: {{chart: consul}}}}, values: {plain}}}")),
        argo(&format!("values: '{plain}'")),
        argo(&format!("valuesObject: {plain}, valueFiles: [values.yaml]")) + "\n---\nserver: {replicas: 1}",
        argo("parameters: [{name: global.datacenter, value: east}, {name: server.replicas, value: '5'}]"),
    ] {
        assert_eq!(convert(&text), expected, "{text}");
    }
    assert_worst(&argo("valueFiles: [prod.yaml]"), Refused, "more values are in prod.yaml");
    assert_eq!(convert("USER-SUPPLIED VALUES:\nnull\n").0["profile"], "ConsulK8s");
}

#[test]
fn access_is_allowed_by_default_only_where_it_was() {
    assert_eq!(convert("global: {name: consul}").0["acl"]["defaultIntention"], "allow");
    for text in [
        SECURE,
        "global: {acls: {manageSystemACLs: 'false'}}",
        r#"server: {extraConfig: '{"acl": {"enabled": true}}'}"#,
        "server: {enabled: false}",
    ] {
        let spec = convert(text).0;
        assert!(spec.is_object() && spec["acl"]["defaultPolicy"].is_null(), "{text}");
    }
    for restriction in ["k8sAllowNamespaces: []", "namespaceSelector: '{{ .Values.a }}'", "k8sDenyNamespaces: 5"] {
        assert_eq!(convert(&format!("connectInject: {{{restriction}}}")).0["inject"], Value::Null);
    }
}

#[test]
fn key_without_a_replacement_is_named_but_never_its_secret() {
    let config = r#"{"encrypt": "hunter2", "log_level": "debug", "data_dir": "/a"}"#;
    let (spec, file) = convert(&format!("server: {{replicas: 2, shiny: {{key: hunter2}}, extraConfig: '{config}'}}"));
    assert_eq!(spec["servers"], json!({ "replicas": 3, "extraConfig": r#"{"log_level":"debug"}"# }));
    for key in ["replicas", "shiny.key", "extraConfig.encrypt", "extraConfig.data_dir"] {
        assert!(file.contains(&format!("Value server.{key}\n")) && !file.contains("hunter2"), "{file}");
    }
    for (text, key) in [
        ("global: {secretsBackend: {vault: {enabled: true}}}", "global.secretsBackend.vault"),
        ("externalServers: {enabled: true}\n---\nexternalServers: {enabled: false}", "externalServers"),
    ] {
        assert_worst(text, Unsupported, key);
        assert_worst(&format!("{text}{SHOP}"), Unsupported, key);
    }
}

#[test]
fn gateways_inherit_their_defaults() {
    let (spec, file) = convert(
        "ingressGateways:\n  enabled: true\n  defaults: {replicas: 3, service: {annotations: 'internal: true'}}\n  \
         gateways: [{name: in, odd: 1, service: {type: NodePort, ports: [{port: 80, nodePort: 30080}]}}]",
    );
    let service = json!({ "type": "NodePort", "annotations": { "internal": "true" }, "nodePorts": [{ "port": 80, "nodePort": 30080 }] });
    assert_eq!(
        spec["gateways"]["ingress"],
        json!([{ "name": "in", "parameters": { "replicas": 3, "service": service } }])
    );
    assert!(file.contains("ingressGateways.gateways[0].odd"), "{file}");
}

#[test]
fn check_applies_the_values_to_the_workloads() {
    let values = |namespace| format!("connectInject: {{default: true, k8sAllowNamespaces: [{namespace}]}}\n");
    assert!(convert(&values("shop")).1.contains("kubectl label namespaces -l 'kubernetes.io/metadata.name in (shop),"));
    let workload = deployment("api", "", "{containerPort: 20000}");
    assert_worst(&(values("shop") + &workload), Refused, "containerPort");
    assert_eq!(report(&(values("blog") + &workload)).unaffected, 1);
    assert_worst(&format!("{SECURE}{SHOP}"), Refused, "ServiceAccount 'default'");
}

#[test]
fn release_is_read_as_its_tool_installs_it() {
    let object = |kind, spec: &str| {
        format!("{{apiVersion: a.example.com/v1, kind: {kind}, metadata: {{name: a}}, spec: {spec}}}")
    };
    let argo = |force: bool| {
        let parameter = format!("{{name: global.acls.manageSystemACLs, value: 'false', forceString: {force}}}");
        convert(&object("Application", &format!("{{source: {{chart: consul, helm: {{parameters: [{parameter}]}}}}}}")))
            .0
    };
    assert_eq!(
        (&argo(false)["acl"]["defaultPolicy"], &argo(true)["acl"]["defaultPolicy"]),
        (&json!("allow"), &Value::Null)
    );
    let flux = |fields: &str| object("HelmRelease", &format!("{{chart: {{spec: {{chart: consul, {fields}}}}}}}"));
    for (version, agents) in [("0.49.0", json!({"useNodeName": true})), ("1.0.0", Value::Null)] {
        assert_eq!(convert(&flux(&format!("version: {version}"))).0["nodeAgents"], agents);
    }
    assert_worst(&flux("valuesFiles: [values.yaml, prod.yaml]"), Refused, "more values are in prod.yaml:");
    assert_worst("connectInject: {centralConfig: {defaultProtocol: http}}", Warning, "in a ProxyDefaults");
}

#[test]
fn restriction_is_converted_or_closes() {
    let service = "{type: LoadBalancer, additionalSpec: 'loadBalancerSourceRanges: [10.0.0.0/8]'}";
    let (spec, _) = convert(&format!(
        "ui: {{service: {service}}}\nmeshGateway: {{enabled: true, service: {service}}}\n\
         syncCatalog: {{enabled: true, k8sSourceNamespace: shop}}"
    ));
    assert_eq!(spec["expose"], json!({ "http": true, "ui": true }));
    assert_eq!(spec["gateways"]["mesh"]["parameters"]["service"]["loadBalancerSourceRanges"], json!(["10.0.0.0/8"]));
    assert_eq!(spec["sync"]["toCatalog"]["namespaceSelector"]["matchExpressions"][0]["values"], json!(["shop"]));
}

#[test]
fn extra_config_is_converted_by_its_keys_and_the_charts_variables() {
    let with = |config: &str| convert(&format!("server: {{extraConfig: '{config}'}}"));

    let (spec, _) = with(r#"{"dns_config": {"service_ttl": {"vault": "5s"}}}"#);
    assert!(spec["servers"]["extraConfig"].as_str().unwrap().contains("vault"));
    assert!(with(r#"{"connect": {"ca_provider": "vault"}}"#).1.contains("spec.meshIssuerRef"));

    let (spec, file) = with(r#"{"telemetry": {"statsd_address": "HOST_IP:8125"}}"#);
    assert!(spec["servers"]["extraConfig"].is_null() && file.contains("has HOST_IP"), "{file}");
}

#[test]
fn store_with_tls_is_warned_of_its_new_ca() {
    let (_, file) = convert("{global: {tls: {enabled: true}}, connectInject: {enabled: false}}");
    assert!(file.contains("spec.tls.caSecretName"), "{file}");
}

#[test]
fn json_of_a_release_without_values_gives_the_charts_defaults() {
    assert_eq!(convert("null\n"), convert("global: {}"));
}
