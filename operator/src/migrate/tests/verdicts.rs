//! Setups that look fine and fail in a cluster.

use serde_json::json;

use super::*;
use crate::migrate::cluster::Listing;
use crate::migrate::read_documents;

const EDGE: &str = "---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: edge},
 spec: {gatewayClassName: consul, listeners: [{name: a, port: 80, protocol: HTTP}]}}
";
const ROUTE: &str = "---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: api},
 spec: {parentRefs: [{name: edge}], rules: [{backendRefs: [{name: api, port: 80}]}]}}
";

fn api() -> String {
    meshed("api", "", "{containerPort: 8080}") + &service("ClusterIP", 8080)
}

fn allow(source: &str) -> String {
    resource(
        "ServiceIntentions",
        &format!("{{destination: {{name: api}}, sources: [{{name: {source}, action: allow}}]}}"),
    )
}

fn with_env(workload: &str, variables: &str) -> String {
    workload.replace("name: main,", &format!("name: main, env: [{variables}],"))
}

#[test]
fn gateway_of_any_kind_needs_an_intention() {
    let classic = |kind, spec| {
        datacenter("profile: ConsulK8s, gateways: {ingress: [{name: in}], terminating: [{name: out}]}")
            + &resource(kind, spec).replacen(
                "name: api",
                if kind == "IngressGateway" { "name: in" } else { "name: out" },
                1,
            )
    };
    for (setup, message, source) in [
        (api() + EDGE + ROUTE, "add the source edge", "edge"),
        (
            classic("IngressGateway", "{listeners: [{port: 80, services: [{name: api}]}]}"),
            "\"in\" to call \"api\"",
            "in",
        ),
        (classic("TerminatingGateway", "{services: [{name: api}]}"), "anyone to call \"api\"", "web"),
    ] {
        assert_worst(&setup, Warning, message);
        assert_all_work(&(setup + &allow(source)));
    }
}

#[test]
fn gateway_that_would_not_run_is_named() {
    let namesake = service("LoadBalancer", 80).replace("name: api", "name: edge");
    assert_worst(&(namesake.clone() + EDGE), Warning, "creates the Service edge itself");
    let owner = "name: edge, ownerReferences: [{apiVersion: v1, kind: Gateway, name: edge, uid: a}]";
    assert_all_work(&(namesake.replace("name: edge", owner) + EDGE));
    assert_worst(&EDGE.replace("consul", "consul-api-gateway"), Unsupported, "class consul-api-gateway");
    assert_worst(&EDGE.replace("/v1", "/v1alpha2"), Refused, "v1beta1");
    assert_worst(&EDGE.replace("kind: Gateway", "kind: ReferencePolicy"), Unsupported, "ReferenceGrant");
    assert!(report(ROUTE).skipped[0].starts_with("HTTPRoute shop/api"));
}

#[test]
fn reference_to_the_release_is_a_warning() {
    let https = EDGE.replace("HTTP}", "HTTPS, tls: {certificateRefs: [{name: consul-server-cert}]}}");
    assert_worst(&https, Warning, "the Secret consul-server-cert");
    assert_all_work(&(https + "---\n{apiVersion: v1, kind: Secret, metadata: {name: consul-server-cert}}"));
    let client = with_env(&api(), "{name: A, value: 'http://consul-server.consul:8500'}");
    assert_worst(
        &(datacenter("profile: ConsulK8s, expose: {aliases: [consul-server]}") + &client),
        Warning,
        "spec.expose",
    );
    assert_all_work(&(datacenter("profile: ConsulK8s, expose: {aliases: [consul-server], http: true}") + &client));
    let node = "{name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}";
    assert_all_work(&with_env(&api(), node));
    for variables in [format!("{node}, {{name: A, value: '$(HOST_IP):8500'}}"), node.replace("HOST_IP", "CONSUL_HOST")]
    {
        assert_worst(&with_env(&api(), &variables), Warning, "spec.nodeAgents");
        let agents = datacenter("profile: ConsulK8s, acl: {defaultPolicy: allow}, nodeAgents: {enabled: true}");
        assert_all_work(&(with_env(&api(), &variables) + &agents));
    }
    let definition = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: \
        gateways.gateway.networking.k8s.io, labels: {chart: consul-helm}, annotations: {meta.helm.sh/release-name: mesh}}}";
    assert_worst(definition, Warning, "release mesh owns CRDs of gateway.networking.k8s.io");
}

#[test]
fn call_that_leaves_the_datacenter_names_what_it_needs() {
    let caller = |upstream| meshed("web", &UPSTREAM.replace("api:9090", upstream), "");
    assert_worst(&caller("stock:9000:dc2"), Warning, "the datacenter \"dc2\"");
    assert_all_work(&caller("stock:9000:dc1"));
    assert!(report(&caller("stock:9000")).skipped[0].contains("\"stock\""));
    assert_all_work(
        &(caller("stock:9000:dc2") + &datacenter("profile: ConsulK8s, federation: {secondaries: [{datacenter: dc2}]}")),
    );
    assert_worst(&caller("stock.svc.east.peer:9000"), Unsupported, "the peer \"east\"");
    assert_worst(&resource("ServiceResolver", "{redirect: {service: api, peer: east}}"), Unsupported, "PeeringDialer");
    assert_worst(&resource("ServiceResolver", "{failover: {'*': {datacenters: [dc3]}}}"), Warning, "dc3");
}

#[test]
fn guard_works_or_is_unsupported() {
    let defaults = |field| resource("ServiceDefaults", &format!("{{protocol: http, {field}}}"));
    assert_all_work(&defaults("rateLimits: {instanceLevel: {requestsPerSecond: 1}}"));
    assert_worst(&defaults("envoyExtensions: [{name: builtin/wasm, required: true}]"), Unsupported, "builtin/wasm");
    let tracing =
        resource("ProxyDefaults", "{config: {envoy_tracing_json: '{}'}}").replace("name: api", "name: global");
    assert_worst(&tracing, Warning, "otlp_endpoint");
}

#[test]
fn pure_client_needs_no_intention_unless_a_caller_names_it() {
    let generator = meshed("api", "", "") + &service("ClusterIP", 8080);
    assert_all_work(&(meshed("web", "", "") + &generator));
    let caller = with_env(&meshed("web", "", ""), "{name: A, value: 'http://api'}");
    assert_worst(&(caller + &generator), Warning, "no intention allows a call");
}

#[test]
fn ingress_to_a_strict_pod_is_a_warning() {
    let ingress = "---\n{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: www}, \
                   spec: {defaultBackend: {service: {name: api}}}}";
    assert_worst(&(api() + ingress), Warning, "the Ingress www");
}

#[test]
fn nested_lists_and_custom_workloads_are_read() {
    let list =
        |item: &str| format!("{{apiVersion: v1, kind: List, items: [{}]}}", item.trim_start_matches("---").trim());
    let broken = meshed("api", "", "{containerPort: 20000}");
    assert_worst(&list(&list(&broken)), Refused, "containerPort");
    assert_worst(&broken.replace("Deployment", "CloneSet"), Refused, "containerPort");
}

#[test]
fn what_was_not_read_is_listed_or_refused() {
    let directory = tempfile::tempdir().unwrap();
    let with = |name: &str, content: &str| {
        std::fs::write(directory.path().join(name), content).unwrap();
        check(read_documents(&[directory.path().into()]).unwrap(), "shop")
    };
    with("api.yaml", &api());
    with("main.tf", "");
    with("notes.yaml", "a: 1\n---\n{apiVersion: example.com/v1, kind: Database}");
    let plain = with("kustomization.yaml", "resources: [./api.yaml]");
    assert!(!plain.is_blocked() && plain.skipped.len() == 3, "{plain:?}");
    for field in ["commonAnnotations: {a: b}", "resources: [../base]"] {
        assert!(with("kustomization.yaml", field).findings[0].messages[0].contains("kubectl kustomize"));
    }
    assert_worst("podAnnotations: {consul.hashicorp.com/connect-inject: 'true'}", Refused, "rendered manifests");
}

#[test]
fn pod_is_checked_unless_its_controller_was_read() {
    let mut listing = Listing::default();
    for (kind, name, owner_kind, owner) in [
        ("Deployment", "web", "App", "a"),
        ("StatefulSet", "db", "App", "a"),
        ("Pod", "web-1", "ReplicaSet", "web-abc"),
        ("Pod", "db-0", "StatefulSet", "db"),
        ("Pod", "rollout-1", "ReplicaSet", "rollout-abc"),
        ("Pod", "rollout-2", "ReplicaSet", "rollout-abc"),
        ("Pod", "step", "Workflow", "flow"),
    ] {
        let owners =
            json!([{ "apiVersion": "v1", "kind": owner_kind, "name": owner, "uid": owner, "controller": true }]);
        let metadata =
            json!({ "name": name, "uid": name, "labels": { "pod-template-hash": "abc" }, "ownerReferences": owners });
        listing.add("v1", kind, serde_json::from_value(json!({ "metadata": metadata })).unwrap());
    }
    let names: Vec<_> = listing.objects.iter().map(|it| it["metadata"]["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["web", "db", "rollout-1", "step"]);
}

#[test]
fn authorizer_needs_an_intention() {
    let guarded = resource("ServiceDefaults", "{protocol: http, externalAuth: {service: authz}}");
    assert_worst(&guarded, Warning, "the authorizer \"authz\"");
    let intentions = allow("api").replacen("name: api", "name: authz", 2);
    let allowed = guarded.clone() + &intentions;
    assert_all_work(&allowed);
    assert!(report(&allowed).skipped.iter().any(|line| line.contains("whether \"authz\" of ServiceDefaults")));

    let redirect = resource("ServiceResolver", "{redirect: {service: api}}").replacen("name: api", "name: authz", 1);
    assert!(report(&(allowed.clone() + &redirect)).skipped.iter().any(|line| line.contains("has routes or guards")));

    let with_ports = allowed.replace("action: allow", "action: allow, ports: [9102]");
    for expected in ["its intentions have ports", "whether the ports of ServiceIntentions"] {
        assert!(report(&with_ports).skipped.iter().any(|line| line.contains(expected)), "{expected}");
    }

    assert_worst(&(guarded + &intentions.replace("allow", "deny")), Warning, "the authorizer \"authz\"");
    assert_worst(&allowed.replace("protocol: http, ", ""), Warning, "needs HTTP");
}

#[test]
fn jwt_needs_its_provider() {
    let intentions = allow("web").replace("sources:", "jwt: {providers: [{name: okta}]}, sources:");
    let setup = resource("ServiceDefaults", "{protocol: http}") + &intentions;
    assert_worst(&setup, Warning, "no JWTProvider has that name");
}

#[test]
fn terminating_gateway_needs_its_rights_and_files() {
    let setup = |namespace: &str, service: &str| {
        datacenter("profile: ConsulK8s, acl: {defaultIntention: allow}, gateways: {terminating: [{name: api}]}")
            + &resource("TerminatingGateway", &format!("{{services: [{{{service}}}]}}")).replacen(
                "name: api",
                &format!("name: api, namespace: {namespace}"),
                1,
            )
    };
    let with_secret = "name: db, secretRef: {name: ca}, caFile: /consul/userconfig/ca/ca.crt";
    for service in ["name: '*'", with_secret] {
        assert_worst(&setup("shop", service), Warning, "adminNamespaces");
        assert_all_work(&setup("consul", service));
    }
    assert_worst(&setup("consul", "name: db, caFile: /consul/userconfig/ca/ca.crt"), Warning, "pods lack /consul");
    assert_all_work(&setup("consul", "name: db, caFile: /etc/ssl/cert.pem"));
    let destination =
        resource("ServiceDefaults", "{protocol: tcp, destination: {addresses: [db.example.com], port: 1}}")
            .replace("name: api", "name: host, namespace: consul");
    assert_worst(&(setup("consul", "name: db") + &destination), Warning, "until a TerminatingGateway lists it");
    assert_all_work(&(setup("consul", "name: host") + &destination));
}

#[test]
fn indirect_use_of_the_release_is_named() {
    let node = with_env(&api(), "{name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}");
    let with = |field: &str| node.replace("name: main,", &format!("name: main, {field},"));
    let settings = "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: own}, data: {CONSUL_HOST: '${HOST_IP}'}}";
    let client = |address: &str| with_env(&api(), &format!("{{name: A, value: '{address}:8500'}}"));
    let alias = datacenter("profile: ConsulK8s, expose: {aliases: [consul-server], http: true}");
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, \
                  spec: {egress: [{ports: [{port: 8502}]}]}}";
    for (setup, message) in [
        (with("args: ['--spring.cloud.consul.host=$(HOST_IP)']"), "spec.nodeAgents"),
        (with("envFrom: [{configMapRef: {name: own}}]") + settings, "spec.nodeAgents"),
        (with("args: ['curl localhost:19000/ready']"), "admin port"),
        (client("consul-server.old.svc") + &alias, "dial it in that namespace"),
        (client("consul-server") + &alias, "dial it in that namespace"),
        (client("mesh-server") + "---\nglobal: {name: mesh, datacenter: dc1}", "the Service mesh-server"),
        (policy.to_owned(), "port 8300"),
    ] {
        assert_worst(&setup, Warning, message);
    }
    assert_all_work(&(node + settings));
    assert!(report(policy).skipped[0].contains("NetworkPolicy"));
    assert!(report(&meshed("web", &UPSTREAM.replace("api", "prepared_query:near"), "")).skipped[0].contains("queries"));
    let grant = "{apiVersion: gateway.networking.k8s.io/v1alpha2, kind: ReferenceGrant, metadata: {name: a}, \
                 spec: {from: [], to: []}}";
    assert_worst(grant, Refused, "v1beta1");
}
