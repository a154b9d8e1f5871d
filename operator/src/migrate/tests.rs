//! Reports on manifests as consul-k8s users write them.

mod values;
mod verdicts;
mod without_mesh;

use super::Outcome::{self, Refused, Unsupported, Warning, Works};
use super::sources::parse_with;
use super::{Report, check};

const UPSTREAM: &str = "consul.hashicorp.com/connect-service-upstreams: 'api:9090'";
const SHOP: &str = r#"
# A comment, and an empty document.
---
---
apiVersion: v1
kind: Service
metadata: {name: storefront}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  template:
    metadata:
      labels: {app: web}
      annotations: {consul.hashicorp.com/connect-inject: "true"}
    spec:
      volumes: [{name: key, secret: {secretName: key, defaultMode: 0400}}]
      containers: [{name: web, ports: [{containerPort: 8080}], resources: {limits: {cpu: 0.5}}}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: storefront, namespace: blog}
spec: {destination: {name: storefront}, sources: [{name: "*", action: allow}]}
"#;

fn report(string: &str) -> Report {
    check(parse_with("all.yaml", string.as_bytes(), |_| true), "shop")
}

fn cron_job(namespace: &str, annotations: &str) -> String {
    let metadata = format!("{{annotations: {{consul.hashicorp.com/connect-inject: 'true', {annotations}}}}}");
    let template = format!("{{metadata: {metadata}, spec: {{containers: [{{name: report}}]}}}}");
    format!(
        "---\n{{apiVersion: batch/v1, kind: CronJob, metadata: {{name: report, namespace: {namespace}}}, \
         spec: {{jobTemplate: {{spec: {{template: {template}}}}}}}}}\n"
    )
}

fn resource(kind: &str, spec: &str) -> String {
    format!("---\n{{apiVersion: consul.hashicorp.com/v1alpha1, kind: {kind}, metadata: {{name: api}}, spec: {spec}}}\n")
}

fn deployment(name: &str, annotations: &str, ports: &str) -> String {
    let metadata = format!("{{labels: {{app: {name}}}, annotations: {{{annotations}}}}}");
    let template = format!("{{metadata: {metadata}, spec: {{containers: [{{name: main, ports: [{ports}]}}]}}}}");
    format!(
        "---\n{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}}, spec: {{template: {template}}}}}\n"
    )
}

fn meshed(name: &str, annotations: &str, ports: &str) -> String {
    deployment(name, &format!("consul.hashicorp.com/connect-inject: 'true', {annotations}"), ports)
}

/// The Service `api`.
fn service(kind: &str, target: u16) -> String {
    let spec =
        format!("{{type: {kind}, selector: {{app: api}}, ports: [{{name: http, port: 80, targetPort: {target}}}]}}");
    format!("---\n{{apiVersion: v1, kind: Service, metadata: {{name: api}}, spec: {spec}}}\n")
}

fn datacenter(fields: &str) -> String {
    let (metadata, spec) =
        ("{name: dc1, namespace: consul}", format!("{{{fields}, inject: {{namespaceSelector: {{}}}}}}"));
    format!("---\n{{apiVersion: lictor.dev/v1alpha1, kind: ConsulDatacenter, metadata: {metadata}, spec: {spec}}}\n")
}

#[track_caller]
fn assert_all_work(string: &str) {
    let findings = report(string).findings;
    assert!(!findings.is_empty() && findings.iter().all(|it| it.result == Works), "{findings:?}");
}

#[track_caller]
fn assert_worst(string: &str, result: Outcome, message: &str) {
    let worst = &report(string).findings[0];
    assert!(worst.result == result && worst.messages.iter().any(|it| it.contains(message)), "{worst:?}");
}

#[test]
fn manifests_of_consul_k8s_work_under_the_assumed_datacenter() {
    let windows = format!("\u{feff}{}", SHOP.replace('\n', "\r\n"));
    for string in [SHOP, &windows] {
        let Report { assumes_datacenter, findings, unaffected, .. } = report(string);
        let results: Vec<_> = findings.iter().map(|it| (it.result, &*it.namespace, &*it.name)).collect();
        assert_eq!(results, [(Works, "shop", "web"), (Works, "blog", "storefront")], "{findings:?}");
        assert_eq!(findings[0].messages, ["joins the mesh as storefront, with transparent mode"]);
        assert_eq!((assumes_datacenter, unaffected), (true, 1));
    }
}

#[test]
fn datacenter_among_the_manifests_sets_the_rules() {
    let with = |spec: &str| {
        format!(
            "{SHOP}---\n{{apiVersion: lictor.dev/v1alpha1, kind: ConsulDatacenter, metadata: {{name: dc1, namespace: consul}}, spec: {spec}}}"
        )
    };
    assert_worst(&with("{inject: {namespaces: [shop, blog]}}"), Refused, "ServiceAccount 'default'");
    let owner = with("{inject: {namespaces: [shop, blog], naming: Service}}");
    assert_worst(&owner, Refused, "belongs to namespace \"shop\"");
    assert!(!report(&owner).assumes_datacenter);
}

#[test]
fn each_problem_is_reported_with_its_cause() {
    let router = resource("ServiceRouter", "{routes: [{destination: {service: v2}}]}");
    for (string, result, message) in [
        (cron_job("shop", "consul.hashicorp.com/envoy-extra-args: x"), Warning, "envoy-extra-args"),
        (cron_job("shop", "consul.hashicorp.com/gateway-kind: mesh"), Refused, "use a Gateway"),
        (cron_job("shop", "consul.hashicorp.com/transparent-proxy: true"), Refused, "cannot be read"),
        (cron_job("shop", "") + &cron_job("blog", ""), Warning, "report-blog"),
        (resource("ServiceDefaults", "{protocol: ftp}"), Refused, "spec.protocol"),
        (resource("ServiceResolver", "{redirect: {samenessGroup: a}}"), Unsupported, "Consul Enterprise"),
        (resource("SamenessGroup", "{}"), Unsupported, "SamenessGroup"),
        (router.clone(), Warning, "an HTTP protocol"),
        ("{{- if .Values.enabled }}\nkind: Service\n{{- end }}\n".to_owned(), Refused, "helm template"),
    ] {
        assert_worst(&string, result, message);
    }
    let findings = report(&(router + &resource("ServiceDefaults", "{protocol: grpc}"))).findings;
    assert_eq!(findings.iter().map(|finding| finding.result).collect::<Vec<_>>(), [Works, Works]);
}

#[test]
fn service_that_requests_catalog_sync_is_checked_against_the_datacenter() {
    let service = |annotation: &str| {
        let annotations = format!("{{consul.hashicorp.com/service-sync: 'true', {annotation}}}");
        format!("---\n{{apiVersion: v1, kind: Service, metadata: {{name: db, annotations: {annotations}}}}}\n")
    };
    let datacenter = "---\n{apiVersion: lictor.dev/v1alpha1, kind: ConsulDatacenter, metadata: {name: dc1}, \
                      spec: {profile: ConsulK8s, inject: {namespaceSelector: {}}, sync: {toCatalog: {}}}}\n";
    assert_worst(&service(""), Warning, "spec.sync.toCatalog");
    assert_worst(&(service("") + datacenter), Works, "is synced to the catalog as db-shop");
    assert_worst(&(service("consul.hashicorp.com/service-weight: x") + datacenter), Warning, "service-weight");
    let taken = service("consul.hashicorp.com/service-name: storefront") + datacenter + SHOP;
    assert_worst(&taken, Refused, "is a mesh service");
}

#[test]
fn malformed_objects_are_findings_and_errors_do_not_quote_files() {
    for odd in ["metadata: 5", "metadata: {name: a}, spec: 5", "spec: {template: {spec: {volumes: [5]}}}", "items: 5"] {
        for kind in ["apps/v1, kind: Deployment", "lictor.dev/v1alpha1, kind: ConsulACLToken", "v1, kind: Pod"] {
            let Report { findings, unaffected, .. } = report(&format!("{{apiVersion: {kind}, {odd}}}"));
            assert!(findings.len() + unaffected == 1 && findings.iter().all(|it| it.result == Refused), "{findings:?}");
        }
    }
    let findings = report("kind: Secret\npassword: hunter2\n  broken: [\n").findings;
    assert!(findings[0].result == Refused && !findings[0].messages[0].contains("hunter2"), "{findings:?}");
}

#[test]
fn upstream_without_an_intention_is_a_warning() {
    let pair = meshed("web", UPSTREAM, "") + &meshed("api", "", "");
    let intentions = |destination: &str, source: &str| {
        resource("ServiceIntentions", &format!("{{destination: {{name: '{destination}'}}, sources: [{source}]}}"))
    };
    let http = resource("ServiceDefaults", "{protocol: http}");
    let l7 = |action: &str| format!("{{name: web, permissions: [{{action: {action}, http: {{pathPrefix: /a}}}}]}}");
    for uncovered in
        [String::new(), intentions("api", "{name: other, action: allow}"), intentions("api", &l7("deny")) + &http]
    {
        assert_worst(&(pair.clone() + &uncovered), Warning, "\"web\" to call its upstream \"api\"");
        assert_worst(&(pair.clone() + &uncovered), Warning, "spec.acl.defaultIntention: allow");
    }
    for covered in [
        intentions("api", "{name: web, action: allow}"),
        intentions("api", "{name: web, action: deny}"),
        intentions("*", "{name: '*', action: allow}"),
        intentions("api", &l7("allow")) + &http,
        datacenter("profile: ConsulK8s, acl: {defaultIntention: allow}"),
    ] {
        assert_all_work(&(pair.clone() + &covered));
    }
    assert_all_work(&meshed("web", UPSTREAM, ""));
}

#[test]
fn service_that_no_transparent_caller_may_call_is_a_warning() {
    let pair = meshed("web", "", "") + &meshed("api", "", "{containerPort: 8080}") + &service("ClusterIP", 8080);
    let intentions =
        |source: &str| resource("ServiceIntentions", &format!("{{destination: {{name: api}}, sources: [{source}]}}"));
    for uncovered in [String::new(), intentions("{name: batch, action: deny}")] {
        assert_worst(&(pair.clone() + &uncovered), Warning, "no intention allows a call to \"api\"");
    }
    assert_all_work(&(pair + &intentions("{name: web, action: allow}")));
}

#[test]
fn intention_of_one_namespace_covers_no_call_of_another() {
    let caller =
        meshed("web", "lictor.dev/upstreams: 'api.shop:9090'", "").replace("name: web}", "name: web, namespace: blog}");
    let all = |source: &str| {
        let intentions = resource("ServiceIntentions", &format!("{{destination: {{name: api}}, sources: [{source}]}}"));
        datacenter("profile: Kubernetes") + &caller + &meshed("api", "", "") + &intentions
    };
    assert_worst(&all("{name: '*', action: allow}"), Warning, "\"web.blog\" to call its upstream \"api.shop\"");
    assert_all_work(&all("{name: '*', namespace: blog, action: allow}"));
}

#[test]
fn gateways_are_checked_as_the_operator_would() {
    let chart = |kind: &str| {
        let annotations =
            format!("consul.hashicorp.com/connect-inject: 'false', consul.hashicorp.com/gateway-kind: {kind}");
        deployment("gateway", &annotations, "")
    };
    let object = |kind: &str, spec: &str| {
        format!(
            "---\n{{apiVersion: gateway.networking.k8s.io/v1, kind: {kind}, metadata: {{name: edge}}, spec: {spec}}}\n"
        )
    };
    let gateway = |protocol: &str| {
        object(
            "Gateway",
            &format!("{{gatewayClassName: consul, listeners: [{{name: a, port: 80, protocol: {protocol}}}]}}"),
        )
    };
    let route = |rules: &str| {
        gateway("HTTP") + &object("HTTPRoute", &format!("{{parentRefs: [{{name: edge}}], rules: [{rules}]}}"))
    };
    for (string, result, message) in [
        (
            resource("IngressGateway", "{listeners: [{port: 8080, services: [{name: web}]}]}"),
            Warning,
            "spec.gateways.ingress",
        ),
        (resource("TerminatingGateway", "{services: [{name: db}]}"), Warning, "spec.gateways.terminating"),
        (chart("ingress-gateway"), Warning, "spec.gateways.ingress"),
        (chart("mesh-gateway"), Warning, "spec.gateways.mesh"),
        (
            object("GatewayClass", "{controllerName: consul.hashicorp.com/gateway-controller}"),
            Works,
            "gateways.enabled",
        ),
        (resource("RouteTimeoutFilter", "{requestTimeout: 1s}"), Works, "gateways.enabled"),
        (gateway("HTTP"), Works, "gateways.enabled"),
        (gateway("UDP"), Refused, "UDP"),
        (route("{backendRefs: [{name: absent, port: 80}]}"), Warning, "Service shop/absent"),
    ] {
        assert_worst(&string, result, message);
    }
    let foreign = report(&gateway("HTTP").replace("consul", "istio"));
    assert_eq!((foreign.findings.len(), foreign.unaffected), (0, 1));
}

#[test]
fn workload_that_relies_on_default_injection_is_a_warning() {
    let plain = deployment("api", "", "");
    let misplaced =
        plain.replace("name: api}", "name: api, annotations: {consul.hashicorp.com/connect-inject: 'true'}}");
    let labelled =
        "---\n{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {lictor.dev/inject: enabled}}}\n";
    let annotated = deployment("web", UPSTREAM, "");
    for string in [
        annotated.clone(),
        misplaced,
        plain.clone() + &meshed("web", UPSTREAM, ""),
        plain.clone() + &resource("ServiceDefaults", "{protocol: http}"),
    ] {
        assert_worst(&string, Warning, "label the namespace lictor.dev/inject=enabled");
    }
    assert_all_work(&(annotated + labelled));
    let declined = deployment("web", &format!("{UPSTREAM}, consul.hashicorp.com/connect-inject: 'false'"), "");
    assert_eq!(report(&(declined + &plain)).unaffected, 2);
}

#[test]
fn repeated_key_takes_its_last_value_with_a_warning() {
    let string = meshed("web", "lictor.dev/services: first, lictor.dev/services: last", "");
    let Report { findings, unaffected, .. } = report(&string);
    assert_worst(&string, Warning, "line 2 repeats the key \"lictor.dev/services\"");
    assert_eq!((&*findings[0].kind, unaffected), ("File", 0));
    assert_eq!(findings[1].messages, ["joins the mesh as last, with transparent mode"]);
}

#[test]
fn files_that_kubectl_reads_are_not_refused() {
    let json = r#"{"apiVersion": "v1", "kind": "ConfigMap"}"#;
    let aliases = format!("{{apiVersion: v1, kind: ConfigMap, a: &a 1, b: [{}]}}", "*a, ".repeat(200));
    for (string, count) in
        [(format!("{json}\n{json}\n"), 2), (format!("---\n{json}\n").repeat(1100), 1100), (aliases, 1)]
    {
        let Report { findings, unaffected, .. } = report(&string);
        assert_eq!((findings.len(), unaffected), (0, count), "{findings:?}");
    }
    assert_all_work(&meshed("web", "empty: null", ""));
}

#[test]
fn port_of_the_sidecar_is_refused_in_any_position() {
    let ports = |first: u16, second: u16| {
        meshed("api", "", &format!("{{containerPort: {first}}}, {{containerPort: {second}}}"))
    };
    assert_worst(&ports(20000, 8080), Refused, "spec.containers[0].ports[0].containerPort");
    assert_worst(&ports(8080, 20000), Refused, "spec.containers[0].ports[1].containerPort");
    assert_worst(&(ports(8080, 8081) + &service("ClusterIP", 20000)), Refused, "of the Service \"api\"");
    assert_all_work(&ports(8600, 8500));
}

#[test]
fn callers_from_outside_are_a_warning_unless_they_are_admitted() {
    let permissive = resource("ServiceDefaults", "{mutualTLSMode: permissive}");
    let mesh = resource("Mesh", "{allowEnablingPermissiveMutualTLS: true}").replace("name: api", "name: mesh");
    for kind in ["NodePort", "LoadBalancer"] {
        let exposed = |annotations: &str| meshed("api", annotations, "") + &service(kind, 8080);
        assert_worst(&exposed(""), Warning, "transparent-proxy-exclude-inbound-ports: \"8080\"");
        assert_worst(&(exposed("") + &permissive), Warning, kind);
        assert_all_work(&exposed("consul.hashicorp.com/transparent-proxy-exclude-inbound-ports: '8080'"));
        assert_all_work(&(exposed("") + &permissive + &mesh));
    }
    assert_worst(&permissive, Warning, "allowEnablingPermissiveMutualTLS");
}

#[test]
fn name_in_two_namespaces_is_refused_unless_names_are_namespaced() {
    let in_blog = |name: &str| {
        meshed(name, "", "").replace(&format!("name: {name}}}"), &format!("name: {name}, namespace: blog}}"))
    };
    for name in ["api", "api-sidecar-proxy"] {
        let both = meshed("api", "", "") + &in_blog(name);
        assert_worst(&both, Refused, "\"shop\"");
        assert_eq!(report(&both).findings[0].namespace, "blog");
    }
    assert_all_work(&(datacenter("profile: Kubernetes") + &meshed("api", "", "") + &in_blog("api")));
}

#[test]
fn port_name_gives_routes_their_protocol_only_under_the_profile_kubernetes() {
    let routed = service("ClusterIP", 8080) + &resource("ServiceRouter", "{routes: [{destination: {service: v2}}]}");
    assert_all_work(&(datacenter("profile: Kubernetes") + &routed));
    assert_worst(&routed, Warning, "an HTTP protocol");
}

#[test]
fn example_shop_works_in_two_namespaces() {
    let shop = include_str!("../../../examples/shop/shop.yaml");
    let staging = shop.replace("\nmetadata:\n", "\nmetadata:\n  namespace: staging\n");
    let labelled = ["shop", "staging"].map(|name| {
        format!("---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}, labels: {{lictor.dev/inject: enabled}}}}}}\n")
    });
    let all = format!("{shop}---\n{staging}{}{}", labelled.concat(), datacenter("profile: Kubernetes"));
    let messages: Vec<_> = report(&all).findings.into_iter().flat_map(|finding| finding.messages).collect();
    let joins = |namespace| {
        ["db", "payments", "orders", "frontend", "shopper"]
            .map(|service| format!("joins the mesh as {service}.{namespace}, with transparent mode"))
    };
    assert_eq!(messages, ["shop", "staging"].map(joins).concat());
}

#[test]
fn servers_of_a_datacenter_miss_no_sidecar() {
    let other = deployment("server", "lictor.dev/config-digest: abc", "");
    assert!(report(&other).findings.iter().any(|it| it.result == Warning));
    let server = other.replace("labels: {", "labels: {app.kubernetes.io/managed-by: lictor-operator, ");
    let findings = report(&server).findings;
    assert!(findings.iter().all(|it| it.result != Warning), "{findings:?}");
}

#[test]
fn injected_bare_pod_is_in_the_mesh_with_its_recorded_warnings() {
    let pod = |annotations: &str| {
        let metadata = format!("{{name: api, annotations: {{lictor.dev/inject: 'true', {annotations}}}}}");
        let spec = "{initContainers: [{name: lictor-sidecar}], containers: [{name: api}]}";
        format!("{{apiVersion: v1, kind: Pod, metadata: {metadata}, spec: {spec}}}")
    };
    assert_all_work(&pod(""));
    assert_worst(&pod("lictor.dev/warnings: resets callers of the NodePort"), Warning, "NodePort");
}
