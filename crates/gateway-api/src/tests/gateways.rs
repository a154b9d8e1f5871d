//! Classes, parameters, listeners, certificates and ListenerSets.

use serde_json::json;

use super::{Cluster, key, key_pair, member, yaml};
use crate::{FEATURES, Namespace, Reference, RowChange};

const EDGE: &str = "Gateway edge";
const HTTPS: &str =
    "[{name: tls, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: cert, namespace: blog}]}}]";
const GRANT: &str =
    "{from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: shop}], to: [{group: '', kind: Secret}]}";

#[test]
fn gateway_is_programmed_by_an_address_and_a_pod_with_its_header() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.problems(EDGE, ""), "Programmed=False/AddressNotAssigned");
    cluster.run_pod("lb.example");
    assert_eq!(cluster.problems(EDGE, "") + &cluster.problems(EDGE, "/listeners/0"), "");
    assert_eq!(*cluster.status(EDGE, "/addresses"), json!([{ "type": "Hostname", "value": "lb.example" }]));
    cluster.listen("[{name: web, port: 8080, protocol: HTTP}]");
    assert_eq!(cluster.problems(EDGE, ""), "Programmed=False/Pending");
    assert_eq!(cluster.workloads[&key(EDGE)].ports, [8080]);
}

#[test]
fn class_lists_its_features_in_order() {
    assert!(FEATURES.is_sorted() && FEATURES.len() <= 64);
    assert_eq!(Cluster::new().status("GatewayClass lictor", "/supportedFeatures/0/name"), "BackendTLSPolicy");
}

#[test]
fn bad_listener_affects_only_itself() {
    for (listener, expected) in [
        ("port: 81, protocol: UDP", "Accepted=False/UnsupportedProtocol Programmed=False/Invalid"),
        ("port: 20001, protocol: HTTP", "Accepted=False/PortUnavailable Programmed=False/Invalid"),
        ("port: 443, protocol: HTTPS", "Programmed=False/Invalid ResolvedRefs=False/InvalidCertificateRef"),
        (
            "port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: cert, kind: Other}]}",
            "Programmed=False/Invalid ResolvedRefs=False/InvalidCertificateRef",
        ),
        (
            "port: 81, protocol: TCP, allowedRoutes: {kinds: [{kind: HTTPRoute}]}",
            "Programmed=False/Invalid ResolvedRefs=False/InvalidRouteKinds",
        ),
    ] {
        let mut cluster = Cluster::new();
        cluster.listen(&format!("[{{name: web, port: 80, protocol: HTTP}}, {{name: bad, {listener}}}]"));
        cluster.run_pod("192.0.2.1");
        assert_eq!(cluster.problems(EDGE, "/listeners/1"), expected, "{listener}");
        cluster.assert_mentions(EDGE, "/listeners/1", "spec.listeners[1].");
        assert_eq!(cluster.header().listeners.len(), 1);
        assert_eq!(
            [cluster.status(EDGE, "/conditions/0/status"), cluster.status(EDGE, "/conditions/1/status")],
            ["True"; 2]
        );
    }
}

#[test]
fn conflicting_listeners_of_one_gateway_all_lose() {
    let mut cluster = Cluster::new();
    cluster.listen("[{name: a, port: 80, protocol: HTTP}, {name: b, port: 80, protocol: TCP}]");
    let conflict = "Accepted=False/ProtocolConflict Programmed=False/ProtocolConflict Conflicted=True/ProtocolConflict";
    assert_eq!([cluster.problems(EDGE, "/listeners/0"), cluster.problems(EDGE, "/listeners/1")], [conflict; 2]);
    assert_eq!(cluster.problems(EDGE, ""), "Accepted=False/ListenersNotValid Programmed=False/Invalid");
}

#[test]
fn older_listener_set_wins_a_conflict() {
    let mut cluster = Cluster::new();
    let set = |listeners: &str| format!("{{parentRef: {{name: edge, namespace: shop}}, listeners: [{listeners}]}}");
    let named = "{name: web, port: 80, protocol: HTTP, hostname: a.io}";
    cluster.put("ListenerSet z", &set(&format!("{named}, {{name: raw, port: 80, protocol: TCP}}")));
    assert_eq!(cluster.problems("ListenerSet z", ""), "Accepted=False/NotAllowed Programmed=False/NotAllowed");

    let listeners = "[{name: web, port: 80, protocol: HTTP}]";
    let allowed = "{namespaces: {from: Same}}";
    cluster.put(EDGE, &format!("{{gatewayClassName: lictor, listeners: {listeners}, allowedListeners: {allowed}}}"));
    cluster.put("ListenerSet a", &set(named));
    cluster.put("ListenerSet blog/a", &set("{name: web, port: 81, protocol: HTTP}"));
    cluster.put("HTTPRoute web", "{parentRefs: [{kind: ListenerSet, name: z}], rules: [{}]}");
    cluster.run_pod("192.0.2.1");
    assert_eq!(cluster.problems("ListenerSet z", ""), "Accepted=True/ListenersNotValid");
    assert!(cluster.problems("ListenerSet z", "/listeners/1").ends_with("Conflicted=True/ProtocolConflict"));
    assert!(cluster.problems("ListenerSet a", "/listeners/0").ends_with("Conflicted=True/HostnameConflict"));
    assert!(cluster.problems("ListenerSet a", "").starts_with("Accepted=False/ListenersNotValid"));
    assert!(cluster.problems("ListenerSet blog/a", "").starts_with("Accepted=False/NotAllowed"));
    assert_eq!(cluster.status(EDGE, "/attachedListenerSets"), 1);
    assert_eq!(cluster.status(EDGE, "/listeners/0/attachedRoutes"), 0);
    assert_eq!(cluster.status("ListenerSet z", "/listeners/0/attachedRoutes"), 1);
    assert_eq!(cluster.web().attachments[0].listener, cluster.header().listeners[1].name);
}

#[test]
fn certificate_of_another_namespace_lasts_as_long_as_its_grant() {
    let (mut cluster, secret) = (Cluster::new(), Reference::Object(key("Secret blog/cert")));
    cluster.put_secret("Secret blog/cert", &key_pair());
    cluster.listen(HTTPS);
    assert!(cluster.problems(EDGE, "/listeners/0").ends_with("ResolvedRefs=False/RefNotPermitted"));
    assert!(!cluster.references.contains(&secret));
    cluster.put("ReferenceGrant blog/certs", GRANT);
    assert_eq!(cluster.row_names(EDGE), ["certificate/blog/cert", "header"]);
    assert!(cluster.references.contains(&secret));
    cluster.delete("ReferenceGrant blog/certs");
    assert_eq!(cluster.row_names(EDGE), ["header"]);
}

#[test]
fn renewal_rewrites_one_row_and_a_broken_one_none() {
    let mut cluster = Cluster::new();
    cluster.put("ReferenceGrant blog/certs", GRANT);
    cluster.put_secret("Secret blog/cert", &key_pair());
    cluster.listen(HTTPS);
    let (chain, private) = key_pair();
    let changes = cluster.put_secret("Secret blog/cert", &(format!("{private}{chain}"), private.clone()));
    let [RowChange::PutCertificate(certificate)] = &changes.rows[&key(EDGE)][..] else { panic!("{changes:?}") };
    assert_eq!((&certificate.chain, &certificate.key), (&chain, &private));
    assert!(!format!("{changes:?}").contains(private.lines().nth(1).unwrap()));

    assert!(cluster.put_secret("Secret blog/cert", &(chain, key_pair().1)).rows.is_empty());
    cluster.assert_mentions(EDGE, "/listeners/0", "the previous certificate stays in use");
}

#[test]
fn listener_without_a_valid_client_ca_stays_closed() {
    let mut cluster = Cluster::new();
    cluster.put_secret("Secret cert", &key_pair());
    let validation = |name: &str| format!("{{validation: {{caCertificateRefs: [{{kind: ConfigMap, name: {name}}}]}}}}");
    let listener = |port: u16| {
        format!("{{name: p{port}, port: {port}, protocol: HTTPS, tls: {{certificateRefs: [{{name: cert}}]}}}}")
    };
    let frontend = format!("{{default: {}, perPort: [{{port: 444, tls: {}}}]}}", validation("ca"), validation("other"));
    let listeners = format!("[{}, {}]", listener(443), listener(444));
    let ca = key_pair().0;
    cluster.put_ca("ConfigMap ca", &ca);
    cluster.put(EDGE, &format!("{{gatewayClassName: lictor, tls: {{frontend: {frontend}}}, listeners: {listeners}}}"));
    assert_eq!(
        cluster.problems(EDGE, "/listeners/1"),
        "Accepted=False/NoValidCACertificate Programmed=False/Invalid ResolvedRefs=False/InvalidCACertificateRef"
    );
    let [open] = &cluster.header().listeners[..] else { panic!() };
    assert_eq!(open.client_validation.as_ref().map(|it| (&it.roots, it.is_optional)), Some((&ca, false)));
}

#[test]
fn requested_addresses_must_all_be_assigned() {
    for (addresses, expected) in [
        ("{type: NamedAddress, value: a}", "Accepted=False/UnsupportedAddress Programmed=False/Invalid"),
        ("{value: 192.0.2.9}, {value: 192.0.2.1}", "Programmed=False/AddressNotUsable"),
        ("{value: 192.0.2.1}", ""),
        ("{type: IPAddress}", ""),
    ] {
        let mut cluster = Cluster::new();
        let listeners = "[{name: web, port: 80, protocol: HTTP}]";
        cluster.put(EDGE, &format!("{{gatewayClassName: lictor, addresses: [{addresses}], listeners: {listeners}}}"));
        cluster.run_pod("192.0.2.1");
        assert_eq!(cluster.problems(EDGE, ""), expected, "{addresses}");
    }
}

#[test]
fn gateway_overrides_the_parameters_of_its_class_and_survives_bad_ones() {
    let mut cluster = Cluster::new();
    cluster.put("GatewayParameters admin/base", "{replicas: 3, allowExternalName: true, service: {type: NodePort}}");
    let reference = "{group: lictor.dev, kind: GatewayParameters, namespace: admin, name: base}";
    cluster.put(
        "GatewayClass lictor",
        &format!("{{controllerName: lictor.dev/gateway-controller, parametersRef: {reference}}}"),
    );
    cluster.put("GatewayParameters own", "{replicas: null, proxyProtocol: true, service: {loadBalancerClass: x}}");
    cluster
        .put(EDGE, "{gatewayClassName: lictor, infrastructure: {parametersRef: {kind: GatewayParameters, name: own}}}");
    let merged = "{replicas: null, allowExternalName: true, proxyProtocol: true, service: {type: NodePort, loadBalancerClass: x}}";
    assert_eq!(cluster.workloads[&key(EDGE)].parameters, yaml(merged));
    assert!(cluster.header().proxy_protocol);

    for (parameters, field) in
        [("{podTemplate: {}}", "spec.podTemplate"), ("{trustedProxies: [x]}", "spec.trustedProxies")]
    {
        let changes = cluster.put("GatewayParameters own", parameters);
        assert!(changes.rows.is_empty() && changes.workloads.is_empty());
        assert!(cluster.problems(EDGE, "").starts_with("Accepted=False/InvalidParameters"));
        cluster.assert_mentions(EDGE, "", field);
    }
    assert!(cluster.delete("GatewayClass lictor").workloads.is_empty());
    cluster.put("GatewayClass lictor", "{controllerName: example.com/other}");
    assert!(cluster.workloads.is_empty() && cluster.rows.is_empty());
}

#[test]
fn consul_class_is_served_only_where_lictor_manages_the_config() {
    let mut cluster = Cluster::new();
    let config = "{serviceType: NodePort, deployment: {defaultInstances: 9, maxInstances: 4}, openshiftSCCName: x}";
    cluster.put("GatewayClassConfig config", config);
    let reference = "{group: consul.hashicorp.com, kind: GatewayClassConfig, name: config}";
    let controller = crate::CONSUL_CONTROLLER;
    cluster.put("GatewayClass old", &format!("{{controllerName: {controller}, parametersRef: {reference}}}"));
    cluster.put("Gateway api", "{gatewayClassName: old}");
    assert!(cluster.status("Gateway api", "").is_null() && cluster.status("GatewayClass old", "").is_null());

    cluster.model.set_serves_consul_class(true);
    cluster.model.set_namespace("shop", Some(Namespace { serves_consul_class: true, ..member("shop") }));
    cluster.settle();
    let workload = &cluster.workloads[&key("Gateway api")];
    assert_eq!(workload.name, "api");
    assert_eq!(workload.parameters, yaml("{replicas: 4, service: {type: NodePort, annotations: {}}}"));
    cluster.assert_mentions("GatewayClass old", "", "openshiftSCCName");
}

#[test]
fn workload_names_are_distinct_service_names() {
    let (mut cluster, long) = (Cluster::new(), "a".repeat(70));
    for name in ["a.b", "a-b", "1st", &format!("{long}1"), &format!("{long}2")] {
        cluster.put(&format!("Gateway {name}"), "{gatewayClassName: lictor}");
    }
    let names: std::collections::BTreeSet<_> = cluster.workloads.values().map(|it| it.name.as_str()).collect();
    assert!(names.len() == 6 && names.contains("edge-lictor") && names.contains("a-b-lictor"));
    assert!(names.iter().all(|it| it.len() <= 63 && !it.contains('.') && !it.starts_with('1')), "{names:?}");
    assert!(cluster.workloads.values().flat_map(|it| it.labels.values()).all(|it| it.len() <= 63));
}

#[test]
fn tls_listeners_with_overlapping_hostnames_say_so() {
    let mut cluster = Cluster::new();
    cluster.put_secret("Secret tls", &key_pair());
    for (first, expected) in
        [("", [true, true, true, false]), ("*.a.test", [true, true, false, false]), ("a.test", [false; 4])]
    {
        let listener = |(at, (hostname, port))| {
            let tls = "protocol: HTTPS, tls: {certificateRefs: [{name: tls}]}";
            format!("{{name: n{at}, hostname: '{hostname}', port: {port}, {tls}}},")
        };
        let listeners = [(first, 443), ("x.y.a.test", 443), ("b.test", 443), ("x.a.test", 444)];
        cluster.listen(&format!("[{}]", listeners.into_iter().enumerate().map(listener).collect::<String>()));
        let problems = [0, 1, 2, 3].map(|at| cluster.problems("Gateway edge", &format!("/listeners/{at}")));
        assert_eq!(problems.map(|it| it.contains("OverlappingTLSConfig=True/OverlappingHostnames")), expected);
    }
}
