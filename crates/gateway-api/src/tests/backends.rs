//! References to backends, ReferenceGrants, endpoints and BackendTLSPolicy.

use lictor_route_table::{AppProtocol, BackendTarget};

use super::{Cluster, endpoints, key, key_pair, member};
use crate::{Call, Namespace, Reference};

const WEB: &str = "HTTPRoute web";
const FIRST: &str = "/parents/0";
const API: &str = "Service/shop/api/80";
const TO_API: &str = "[{backendRefs: [{name: api, port: 80}]}]";

#[test]
fn unresolved_backend_keeps_its_share() {
    let mut cluster = Cluster::new();
    cluster.model.set_namespace("shop", Some(Namespace { has_namespaced_names: true, ..member("shop") }));
    cluster.put("Service alias", "{type: ExternalName, externalName: posts.blog.svc}");
    cluster.put("Service dns", "{ports: [{port: 53, protocol: UDP}]}");
    cluster.put("MeshService peer", "{name: db, peer: east}");
    cluster.put("MeshService other", "{name: blog_posts}");
    for (backend, reason) in [
        ("name: none, port: 80", "BackendNotFound"),
        ("name: api, port: 81", "BackendNotFound"),
        ("name: api, port: 80, kind: Pod", "InvalidKind"),
        ("name: posts, port: 80, namespace: blog", "RefNotPermitted"),
        ("name: dns, port: 53", "UnsupportedProtocol"),
        ("name: alias, port: 80", "UnsupportedValue"),
        ("name: peer, group: consul.hashicorp.com, kind: MeshService", "UnsupportedValue"),
        ("name: other, group: consul.hashicorp.com, kind: MeshService", "RefNotPermitted"),
    ] {
        cluster.route(&format!("[{{backendRefs: [{{name: api, port: 80}}, {{{backend}, weight: 3}}]}}]"));
        assert_eq!(cluster.problems(WEB, FIRST), format!("ResolvedRefs=False/{reason}"), "{backend}");
        cluster.assert_mentions(WEB, FIRST, "spec.rules[0].backendRefs[1]: ");
        let shares: Vec<_> =
            cluster.web().rules[0].backends.iter().map(|it| (it.backend.as_deref(), it.weight)).collect();
        assert_eq!(shares, [(Some(API), 1), (None, 3)]);
    }
}

#[test]
fn grant_must_match_in_every_field() {
    let mut cluster = Cluster::new();
    cluster.route("[{backendRefs: [{name: posts, namespace: blog, port: 80}]}]");
    let grant = "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}],
                  to: [{group: '', kind: Service, name: posts}]}";
    for (from, to, is_permitted) in [
        ("posts", "posts", true),
        (", name: posts", "", true),
        ("k8s.io", "example", false),
        ("HTTPRoute", "GRPCRoute", false),
        ("shop", "admin", false),
        ("''", "apps", false),
        ("Service", "Secret", false),
        ("posts", "drafts", false),
    ] {
        cluster.put("ReferenceGrant blog/grant", &grant.replace(from, to));
        assert_eq!(cluster.web().rules[0].backends[0].backend.is_some(), is_permitted, "{from} as {to}");
    }
    cluster.put("ReferenceGrant shop/grant", grant);
    assert_eq!(cluster.problems(WEB, FIRST), "ResolvedRefs=False/RefNotPermitted");
}

#[test]
fn external_name_needs_the_consent_of_an_admin_namespace() {
    let mut cluster = Cluster::new();
    cluster.put("Service alias", "{type: ExternalName, externalName: api.example.}");
    cluster.route("[{backendRefs: [{name: alias, port: 443}]}]");
    cluster.put("GatewayParameters admin/base", "{allowExternalName: true}");
    let reference = "{kind: GatewayParameters, namespace: admin, name: base}";
    cluster.put(
        "GatewayClass lictor",
        &format!("{{controllerName: lictor.dev/gateway-controller, parametersRef: {reference}}}"),
    );
    assert_eq!(cluster.backend("Service/shop/alias/443").target, BackendTarget::External("api.example:443".into()));
}

#[test]
fn endpoints_are_merged_without_local_addresses() {
    let mut cluster = Cluster::new();
    cluster.route("[{backendRefs: [{name: api, port: 80}, {name: api, port: 90}]}]");
    assert!(cluster.references.contains(&Reference::Endpoints(key("Service api"))));
    assert_eq!(cluster.backend("Service/shop/api/90").protocol, Some(AppProtocol::Http2));
    let local = "127.0.0.1 ::1 0.0.0.0 169.254.7.7 fe80::1 ::ffff:127.0.0.1";
    cluster
        .model
        .set_endpoints(&key("Service api"), Some(endpoints(&[("", "10.0.0.2"), ("", local), ("", "10.0.0.1")])));
    assert_eq!(cluster.settle().rows[&key("Gateway edge")].len(), 1);
    let expected = endpoints(&[("", "10.0.0.1 10.0.0.2")]).ports["http"].clone();
    assert_eq!(cluster.backend(API).target, BackendTarget::Endpoints(expected));
}

#[test]
fn config_entries_apply_only_to_a_service_named_like_its_pods() {
    let mut cluster = Cluster::new();
    cluster.route(TO_API);
    for (groups, is_namespaced, expected) in [
        (&[("api", "10.0.0.1")][..], false, Some("api")),
        (&[("api", "")], false, Some("api")),
        (&[("web", "10.0.0.1")], false, None),
        (&[("api", "10.0.0.1"), ("", "10.0.0.2")], false, None),
        (&[], false, None),
        (&[("shop_api", "10.0.0.1")], true, Some("shop_api")),
        (&[], true, Some("shop_api")),
    ] {
        cluster.model.set_namespace("shop", Some(Namespace { has_namespaced_names: is_namespaced, ..member("shop") }));
        cluster.model.set_endpoints(&key("Service api"), Some(endpoints(groups)));
        cluster.settle();
        assert_eq!(cluster.backend(API).chain.as_deref(), expected, "{groups:?}");
    }
}

#[test]
fn denied_call_names_the_source_to_add() {
    let mut cluster = Cluster::new();
    cluster.put("MeshService db", "{name: postgres}");
    cluster.route("[{backendRefs: [{group: consul.hashicorp.com, kind: MeshService, name: db}]}]");
    cluster.run_pod("192.0.2.1");
    assert_eq!(cluster.backend("MeshService/shop/db/0").target, BackendTarget::Catalog);
    let call = Call { datacenter: "dc1".into(), source: "edge-lictor".into(), destination: "postgres".into() };
    assert!(cluster.references.contains(&Reference::Call(call.clone())));
    cluster.model.set_allowed(&call, Some(false));
    cluster.settle();
    assert_eq!(cluster.problems(WEB, FIRST), "lictor.dev/Authorized=False/DeniedByIntentions");
    cluster.assert_mentions(WEB, FIRST, "add the source edge-lictor to the ServiceIntentions of postgres");
    cluster.model.set_allowed(&call, Some(true));
    cluster.settle();
    assert_eq!(cluster.problems(WEB, FIRST), "");
}

fn tls_policy(section: &str, hostname: &str) -> String {
    let validation = format!("{{hostname: {hostname}, caCertificateRefs: [{{kind: ConfigMap, name: ca}}]}}");
    format!("{{targetRefs: [{{kind: Service, name: api{section}}}], validation: {validation}}}")
}

#[test]
fn invalid_tls_policy_never_falls_back_to_plain_text() {
    let (mut cluster, policy) = (Cluster::new(), "BackendTLSPolicy tls");
    cluster.put(policy, &tls_policy("", "api.io"));
    assert!(cluster.status(policy, "").is_null());
    cluster.route(TO_API);
    let invalid = "Accepted=False/NoValidCACertificate ResolvedRefs=False/InvalidCACertificateRef";
    assert_eq!(cluster.problems(policy, "/ancestors/0"), invalid);
    assert_eq!(cluster.status(policy, "/ancestors/0/ancestorRef/name"), "edge");
    assert_eq!(cluster.backend(API).target, BackendTarget::Invalid);
    let ca = key_pair().0;
    cluster.put_ca("ConfigMap ca", &ca);
    assert_eq!(cluster.problems(policy, "/ancestors/0"), "");
    assert_eq!(cluster.backend(API).tls.as_ref().unwrap().roots, Some(ca));
    cluster.put_ca("ConfigMap ca", "");
    assert_eq!(cluster.backend(API).target, BackendTarget::Invalid);
}

#[test]
fn tls_policy_of_a_port_wins_and_then_the_oldest() {
    let mut cluster = Cluster::new();
    cluster.put_ca("ConfigMap ca", &key_pair().0);
    cluster.route("[{backendRefs: [{name: api, port: 80}, {name: api, port: 90}]}]");
    cluster.put("BackendTLSPolicy z", &tls_policy("", "old.io"));
    cluster.put("BackendTLSPolicy a", &tls_policy("", "new.io"));
    cluster.put("BackendTLSPolicy port", &tls_policy(", sectionName: http", "port.io"));
    let hostname = |id: &str| cluster.backend(id).tls.clone().unwrap().hostname;
    assert_eq!([hostname(API), hostname("Service/shop/api/90")], ["port.io", "old.io"]);
    let problems = ["z", "a", "port"].map(|it| cluster.problems(&format!("BackendTLSPolicy {it}"), "/ancestors/0"));
    assert_eq!(problems, ["", "Accepted=False/Conflicted", ""]);
}

#[test]
fn passed_through_tls_is_not_wrapped_again() {
    let mut cluster = Cluster::new();
    cluster.listen("[{name: tls, port: 443, protocol: TLS, tls: {mode: Passthrough}}]");
    cluster.put("BackendTLSPolicy tls", &tls_policy("", "api.io"));
    cluster.put("TLSRoute r", &format!("{{parentRefs: [{{name: edge}}], hostnames: [a.io], rules: {TO_API}}}"));
    let id = cluster.route_in("Gateway edge", "TLSRoute/shop/r").rules[0].backends[0].backend.as_ref().unwrap();
    assert_eq!((&cluster.backend(id).tls, &cluster.backend(id).target), (&None, &BackendTarget::Endpoints(Vec::new())));
}
