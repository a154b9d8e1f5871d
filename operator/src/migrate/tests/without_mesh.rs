//! The inputs of those who use Consul as a store or a registry, and inputs that must not pass unread.

use serde_json::{Value, json};

use super::*;
use crate::migrate::{read_documents, values, values_for_adoption};

const STORE: &str = "global: {name: consul}\nconnectInject: {enabled: false}\n";
const ACLS: &str = "{global: {acls: {manageSystemACLs: true}}}";

/// The datacenter's spec, whether the exit code is 2, and the printed file.
fn convert(files: &[&str]) -> (Value, bool, String) {
    let parse = |(number, text): (usize, &&str)| parse_with(&format!("{number}.yaml"), text.as_bytes(), |_| true);
    let replacement = match values(&Vec::from_iter(files.iter().enumerate().flat_map(parse))) {
        Ok(replacement) => replacement,
        Err(error) => return (Value::Null, true, error),
    };

    let file = replacement.lines().join("\n");
    (serde_saphyr::from_str::<Value>(&file).unwrap()["datacenter"]["spec"].clone(), replacement.is_blocked(), file)
}

fn object(kind: &str, fields: &str) -> String {
    format!("---\n{{apiVersion: a.example.com/v1, kind: {kind}, metadata: {{name: consul}}, {fields}}}\n")
}

fn flux(fields: &str) -> String {
    object("HelmRelease", &format!("spec: {{chart: {{spec: {{chart: consul}}}}, {fields}}}"))
}

#[test]
fn store_is_prepared_for_adoption_in_its_namespace() {
    let values = "{connectInject: {enabled: false}, client: {enabled: true}, ui: {service: {type: LoadBalancer}}}";
    let (spec, is_blocked, file) = convert(&[&flux(&format!("targetNamespace: vault, values: {values}"))]);

    assert!(!is_blocked && file.contains("charts/lictor -n vault "), "{file}");
    assert!(file.contains("is empty, and consul-consul-server,") && file.contains("kubectl lictor adopt"), "{file}");
    assert_eq!(
        (&spec["nodeAgents"], &spec["expose"]),
        (&json!({"useNodeName": true}), &json!({"http": true, "ui": true}))
    );

    let (_, _, file) = convert(&[STORE, "global: {datacenter: consul, tls: {enabled: true}}"]);
    assert!(file.contains("name: lictor") && file.contains("- consul-server.consul.svc\n"), "{file}");
}

#[test]
fn dns_and_anonymous_lookups_follow_the_charts_rules() {
    let (spec, ..) = convert(&[ACLS, "{global: {enabled: false}, server: {enabled: true}}"]);
    assert_eq!((&spec["dns"]["enabled"], &spec["acl"]), (&json!(true), &json!({"anonymousRead": true})));

    for off in ["dns: {enabled: false}", "connectInject: {transparentProxy: {defaultEnabled: false}}"] {
        let (spec, ..) = convert(&[ACLS, off]);
        assert!(spec.is_object() && spec["dns"].is_null() && spec["acl"].is_null(), "{spec}");
    }
}

#[test]
fn acls_are_found_wherever_a_tool_keeps_them() {
    let storage = "{server: {storage: 7Gi}}";
    let both = "{global: {acls: {manageSystemACLs: true}}, server: {storage: 7Gi}}";
    let config_map = object("ConfigMap", &format!("data: {{values.yaml: '{ACLS}'}}"));
    let secret = object("Secret", "data: {acls: dHJ1ZQ==}");
    let reference = "{kind: Secret, name: consul, valuesKey: acls, targetPath: global.acls.manageSystemACLs}";
    let template = format!(
        "{{metadata: {{name: '{{{{a}}}}'}}, spec: {{source: {{chart: consul, helm: {{valuesObject: {both}}}}}}}}}"
    );

    for files in [
        vec![format!("releases: [{{name: consul, chart: hashicorp/consul, values: [{ACLS}]}}]"), storage.into()],
        vec![object(
            "HelmChart",
            &format!(
                "spec: {{chart: consul, set: {{global.acls.manageSystemACLs: 'true'}}, valuesContent: '{storage}'}}"
            ),
        )],
        vec![object("HelmRelease", &format!("spec: {{values: {storage}}}")), flux(&format!("values: {ACLS}"))],
        vec![flux(&format!("valuesFrom: [{{kind: ConfigMap, name: consul}}], values: {storage}")) + &config_map],
        vec![flux(&format!("valuesFrom: [{reference}], values: {storage}")), secret],
        vec![format!("helmCharts: [{{name: consul, valuesInline: {both}}}]")],
        vec![format!("helmChartInflationGenerator: [{{chartName: consul, valuesLocal: {both}}}]")],
        vec![format!("{{global: {{team: a}}, registry: {both}, vault: {{server: {{ha: true}}}}}}")],
        vec![object(
            "Application",
            &format!("spec: {{source: {{chart: consul, helm: {{valueFiles: [values.yaml], valuesObject: {both}}}}}}}"),
        )],
        vec![object("ApplicationSet", &format!("spec: {{template: {template}}}"))],
    ] {
        let (spec, is_blocked, file) = convert(&Vec::from_iter(files.iter().map(String::as_str)));
        assert!(!is_blocked && spec["acl"]["defaultPolicy"].is_null(), "{files:?}: {file}");
        assert_eq!(spec["servers"]["storage"]["size"], "7Gi", "{files:?}");
    }
}

#[test]
fn what_was_not_read_is_named_and_leaves_no_values() {
    for (input, named) in [
        ("acls: true".to_owned(), "File 1.yaml"),
        ("{global: {team: a}, registry: {server: {extraConfig: '{}'}}}".into(), "may be an alias"),
        (format!("{{global: {{team: a}}, platform: {{store: {ACLS}}}}}"), "has platform"),
        ("[{op: add, path: /spec/values/global, value: {}}]".into(), "File 1.yaml"),
        ("{resources: [a.yaml], patches: [{path: b.yaml}]}".into(), "render it first"),
        (object("HelmRelease", "spec: {values: {server: {storage: 1Gi}}}"), "not in the input"),
        (flux("values: {replicaCount: 5}"), "another chart"),
        (flux("postRenderers: [{}]"), "postRenderers"),
        ("releases: [{name: consul, chart: bitnami/consul}]".into(), "Bitnami"),
        ("server: {storageClass: 'ENC[AES256_GCM,data:abc]'}".into(), "decrypt"),
        ("{server: {}, sops: {version: 3}}".into(), "decrypt"),
        ("ui: {service: {annotations: 'ip: ${UI_IP}'}}".into(), "ui.service.annotations"),
        ("global: {federation: {enabled: '{{ fed }}'}}".into(), "global.federation.enabled"),
        ("global: {acls: {manageSystemACLs: $ACLS}}".into(), "manageSystemACLs"),
        ("server: {storageClass: __CLASS__}".into(), "server.storageClass"),
        ("global: {acls: '${ACLS}'}".into(), "Value global.acls\n"),
        ("global:\n  acls:\n    manageSystemACLs: {{ acls }}".into(), "1.yaml"),
        ("resource \"helm_release\" \"consul\" {\n  chart = \"consul\"\n}".into(), "helm get values"),
    ] {
        let (spec, is_blocked, file) = convert(&[STORE, &input]);
        assert!(is_blocked && spec.is_null() && file.contains(named) && !file.contains("AES256"), "{input}: {file}");
    }

    let (_, is_blocked, file) = convert(&[STORE, &object("Namespace", "spec: {}")]);
    assert!(!is_blocked && file.contains("warning      File 1.yaml"), "{file}");
}

#[test]
fn default_is_allow_only_where_consul_is_known_to_allow() {
    let policy = |input: &str| convert(&[STORE, input]).0["acl"]["defaultPolicy"].clone();
    let argo = |source: &str| object("Application", &format!("spec: {{source: {source}}}"));

    assert_eq!(policy(&argo("{chart: consul, helm: {valueFiles: [prod/0.yaml]}}")), "allow");
    for input in [
        argo("{chart: consul, helm: {valueFiles: [acls.yaml]}}"),
        argo("{path: charts/consul, helm: {}}"),
        "global: {acls: {manageSystemACLs: }}".to_owned(),
        "server: {extraEnvironmentVars: {CONSUL_LOCAL_CONFIG: '{}'}}".to_owned(),
        r#"server: {extraConfig: '{"verify_incoming_https": true}'}"#.to_owned(),
    ] {
        let (spec, _, file) = convert(&[STORE, &input]);
        assert!(spec.is_object() && spec["acl"].is_null() && file.contains("denies by default"), "{input}: {file}");
    }
}

#[test]
fn helmfiles_set_wins_against_its_files_and_they_against_earlier_maps() {
    let release = "releases: [{name: consul, chart: hashicorp/consul, values: [{server: {replicas: 1}}, 1.yaml], \
                   set: [{name: server.storage, value: 7Gi}]}]";
    let (spec, ..) = convert(&[release, "server: {replicas: 5, storage: 1Gi}"]);

    assert_eq!(spec["servers"], json!({"replicas": 5, "storage": {"size": "7Gi"}}));
}

#[test]
fn old_image_implies_the_old_charts_node_agents() {
    let has_agents = |tag: &str| convert(&[&format!("global: {{image: 'consul:{tag}'}}")]).0["nodeAgents"].is_object();
    assert_eq!(["1.9.4", "1.14.0", "latest"].map(has_agents), [true, false, false]);
}

#[test]
fn federation_in_extra_config_is_unsupported() {
    let with = |config: &str| convert(&[&format!("server: {{extraConfig: '{config}'}}")]);

    let (spec, is_blocked, file) = with(r#"{"primary_datacenter": "east", "retry_join_wan": ["a"]}"#);
    assert!(is_blocked && spec["servers"].is_null() && file.contains("cannot join Consul's federation"), "{file}");
    assert!(!with(r#"{"primary_datacenter": "dc1"}"#).1);
}

#[test]
fn default_gets_no_warning_and_a_change_of_it_does() {
    let warnings = |probes: bool| {
        let inject = format!("{{failurePolicy: Fail, transparentProxy: {{defaultOverwriteProbes: {probes}}}}}");
        let rest = "global: {enablePodSecurityPolicies: false}\nserver: {ports: {serflan: {port: 8301}}}";
        convert(&[ACLS, &format!("connectInject: {inject}\n{rest}")]).2.matches("# warning").count()
    };
    assert_eq!([true, false].map(warnings), [0, 1]);
}

#[test]
fn clients_of_the_release_are_found_in_any_form() {
    let vault = "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: config}, data: {a: 'storage consul HOST_IP:8500'}}\n\
        ---\n{apiVersion: v1, kind: Pod, metadata: {name: vault}, spec: {volumes: [{name: a, configMap: {name: config}}], \
        containers: [{name: a, env: [{name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}]}]}}";
    assert_worst(vault, Warning, "calls the agent on its node");

    let pod = deployment("api", "", "");
    assert_worst(&format!("ring: {{host: 'consul-consul-server:8500'}}\n{pod}"), Warning, "consul-consul-server");
    assert_worst(
        &service("ClusterIP", 8500).replace("app: api", "app: consul"),
        Warning,
        "app.kubernetes.io/name=lictor",
    );
    assert_worst(&format!("{{server: {{exposeGossipAndRPCPorts: true}}, client: {{}}}}\n{pod}"), Unsupported, "agents");
    assert_worst(
        &object("ScaledObject", "query: 'sum(envoy_cluster_upstream_rq_total)'"),
        Warning,
        "lictor_sidecar_requests_total",
    );
}

#[test]
fn call_to_a_peer_or_to_a_workloads_name_is_examined() {
    let caller = meshed("web", "", "").replace("name: main", "name: main, args: ['http://cart.virtual.east.consul']");
    assert_worst(&caller, Unsupported, "the peer \"east\"");

    let renamed = meshed("api", "consul.hashicorp.com/connect-service: api-service", "");
    assert_worst(&(meshed("web", UPSTREAM, "") + &renamed), Warning, "joins as api-service");
}

#[test]
fn ordinary_files_are_neither_refused_nor_warned_of() {
    let injected = "---\n{apiVersion: v1, kind: Pod, metadata: {name: web-1, annotations: {consul.hashicorp.com/\
        connect-inject-status: injected}}, spec: {containers: [{name: web}], initContainers: [{name: \
        consul-connect-inject-init, env: [{name: CONSUL_ADDRESSES, value: consul-server.consul.svc}, {name: \
        CONSUL_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]}]}}";
    let canary = "{canaryMetadata: {annotations: {consul.hashicorp.com/service-meta-version: '2'}}}";

    for document in [
        "podAnnotations: {consul.hashicorp.com/connect-inject: 'false'}\n".to_owned(),
        object("Rollout", &format!("spec: {{workloadRef: {{name: api}}, strategy: {{canary: {canary}}}}}")),
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, subjects: [{name: consul-server}]}\n".into(),
        injected.to_owned() + "\n",
    ] {
        let findings = report(&(document + &deployment("api", "", ""))).findings;
        let mut messages = findings.iter().flat_map(|finding| &finding.messages);
        assert!(findings.iter().all(|finding| finding.result < Unsupported), "{findings:?}");
        assert!(
            !messages.any(|message| message.contains("consul-server") || message.contains("agent")),
            "{findings:?}"
        );
    }

    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("tsconfig.json"), "/* a: b */\n{\"a\": [1,],}").unwrap();
    std::fs::write(directory.path().join("api.yaml"), deployment("api", "", "")).unwrap();
    let report = check(read_documents(&[directory.path().into()]).unwrap(), "shop");
    assert!(!report.is_blocked() && report.skipped[0].contains("tsconfig.json"), "{report:?}");
}

#[test]
fn check_applies_the_edited_output_of_the_conversion() {
    let (_, _, file) = convert(&["connectInject: {enabled: true}"]);
    let calls = meshed("web", UPSTREAM, "") + &meshed("api", "", "");

    assert_all_work(&format!("{file}\n{calls}"));
    assert_worst(
        &format!("{}\n{calls}", file.replace("defaultIntention: allow", "defaultIntention: deny")),
        Warning,
        "no intention",
    );
}

#[test]
fn default_injector_leads_to_adoption_on_request() {
    let input = "server: {exposeGossipAndRPCPorts: true}\nclient: {enabled: true}";
    assert!(convert(&[input]).2.contains("convert with --adopt"));

    let replacement = values_for_adoption(&parse_with("0.yaml", input.as_bytes(), |_| true)).unwrap();
    let file = replacement.lines().join("\n");
    assert!(
        !replacement.is_blocked() && file.contains("charts/lictor -n consul ") && !file.contains("inject"),
        "{file}"
    );
}

#[test]
fn token_in_extra_config_takes_no_other_key_with_it() {
    let server = r#"server: {extraConfig: '{"acl": {"enable_key_list_policy": true, "tokens": {"agent": "hush"} } }'}"#;
    let client = r#"client: {enabled: true, extraConfig: '{"telemetry": {"statsd_address": "HOST_IP:8125"} }'}"#;
    let (spec, _, file) = convert(&[STORE, server, client]);

    assert_eq!(spec["servers"]["extraConfig"], r#"{"acl":{"enable_key_list_policy":true}}"#, "{file}");
    assert_eq!(spec["nodeAgents"]["extraConfig"], r#"{"telemetry":{"statsd_address":"$(HOST_IP):8125"}}"#);
    assert!(!file.contains("hush"), "{file}");
}

#[test]
fn secret_and_patch_are_listed_as_not_checked() {
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: env}, data: {A: Y29uc3VsLXNlcnZlcjo4NTAw}}";
    let patch = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {template: {metadata: \
                 {annotations: {consul.hashicorp.com/connect-inject: 'true'}}}}}";

    for (document, line) in [(secret, "Secret env: it names Consul"), (patch, "Deployment web: a patch")] {
        let skipped = report(document).skipped;
        assert!(skipped.iter().any(|skipped| skipped.starts_with(line)), "{skipped:?}");
    }
}

#[test]
fn old_replica_set_does_not_count() {
    let is_blocked = |replicas: u32| {
        let annotations = json!({
            "consul.hashicorp.com/connect-inject": "true", "consul.hashicorp.com/connect-service-upstreams": "db",
        });
        let template = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "web"}]}});
        let set = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "spec": {"replicas": replicas, "template": template},
            "metadata": {"name": "web-1", "ownerReferences": [{"kind": "Deployment", "name": "web"}]},
        });
        report(&set.to_string()).is_blocked()
    };

    assert_eq!([0, 1].map(is_blocked), [false, true]);
}

#[test]
fn empty_datacenter_gets_no_label_of_consuls_servers() {
    let (spec, _, file) = convert(&[STORE, "server: {extraLabels: {role: store}}"]);

    assert!(!spec.to_string().contains("role") && file.contains("server.extraLabels"), "{file}");
}

#[test]
fn what_kubectl_reads_is_checked() {
    let pod =
        "{metadata: {annotations: {consul.hashicorp.com/connect-inject: 'true'}}, spec: {containers: [{name: web}]}}";
    let item = format!("{{metadata: {{name: web}}, spec: {{template: {pod}}}}}");
    assert_worst(
        &format!("{{apiVersion: apps/v1, kind: StatefulSetList, items: [{item}]}}"),
        Works,
        "joins the mesh as web",
    );

    let commented = format!(
        "apiVersion: 'apps/v1'# a\nkind: Deployment\nmetadata: {{name: web, labels: {{é: \"'#b\"}}}}# b\nspec:\n  template: {pod}# c\n"
    );
    assert_worst(&commented, Works, "joins the mesh as web");
}

#[test]
fn encrypted_manifest_and_partition_are_named() {
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: a}, data: {a: 'ENC[x]'}, sops: {version: '3'}}";
    for manifest in [secret.to_owned(), secret.replace("Secret", "'ENC[y]'")] {
        assert!(report(&manifest).skipped.iter().any(|line| line.contains("SOPS")), "{manifest}");
    }

    let calling =
        |host: &str| meshed("web", "", "").replace("name: main", &format!("name: main, args: ['http://{host}']"));
    assert_worst(&calling("cart.virtual.sales.ap.consul"), Warning, "partition \"sales\"");
    assert_worst(&calling("cart.service.shop.ns.sales.ap.dc1.dc.consul"), Warning, "partition \"sales\"");
    assert_worst(&calling("cart.virtual.default.ap.consul"), Works, "joins the mesh");
}
