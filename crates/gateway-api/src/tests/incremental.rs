//! The model recomputes little, and yet reaches the result of a full recomputation.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Cluster, endpoints, key, key_pair, member, yaml};
use crate::{Call, Endpoints, Namespace, ObjectKey, WorkloadState};

/// Objects, each with the specs between which it changes. No Gateway or Secret becomes invalid: that keeps history.
const OBJECTS: &[(&[&str], &[&str])] = &[
    (
        &["Gateway edge", "Gateway blog/edge"],
        &[
            "{gatewayClassName: other, listeners: [{name: web, port: 80, protocol: HTTP}]}",
            "{gatewayClassName: lictor, allowedListeners: {namespaces: {from: All}}, listeners: [
                {name: web, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}},
                {name: raw, port: 81, protocol: TCP}]}",
            "{gatewayClassName: lictor, allowedListeners: {namespaces: {from: Same}}, listeners: [
                {name: web, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: cert, namespace: shop}]},
                 allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: blog}}}}}]}",
        ],
    ),
    (
        &["ListenerSet more", "ListenerSet blog/more"],
        &[
            "{parentRef: {name: edge, namespace: shop}, listeners: [{name: web, port: 80, protocol: HTTP, hostname: a.io}]}",
            "{parentRef: {name: edge, namespace: blog}, listeners: [{name: web, port: 81, protocol: HTTP}]}",
        ],
    ),
    (
        &["HTTPRoute a", "HTTPRoute blog/a", "GRPCRoute a", "TCPRoute a"],
        &[
            "{parentRefs: [{name: edge, namespace: shop}, {name: edge, namespace: blog}],
              rules: [{backendRefs: [{name: api, namespace: shop, port: 80}]}]}",
            "{parentRefs: [{kind: ListenerSet, name: more}], hostnames: [a.io],
              rules: [{backendRefs: [{name: posts, namespace: blog, port: 80}]}]}",
            "{parentRefs: [{group: '', kind: Service, name: api, namespace: shop}, {name: edge}],
              rules: [{backendRefs: [{name: api, namespace: shop, port: 80}, {name: api, port: 90}]}]}",
            "{parentRefs: [{group: '', kind: Service, name: api, port: 90}], rules: [{}]}",
        ],
    ),
    (
        &["Service api", "Service blog/posts"],
        &["{ports: [{name: http, port: 80}]}", "{ports: [{name: http, port: 80}, {name: grpc, port: 90}]}"],
    ),
    (
        &["ReferenceGrant grant", "ReferenceGrant blog/grant"],
        &[
            "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop},
                     {group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: blog}], to: [{kind: Service}]}",
            "{from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: blog}], to: [{kind: Secret}]}",
        ],
    ),
    (
        &["BackendTLSPolicy a", "BackendTLSPolicy b"],
        &[
            "{targetRefs: [{name: api}], validation: {hostname: a.io, wellKnownCACertificates: System}}",
            "{targetRefs: [{name: api, sectionName: grpc}], validation: {hostname: b.io, caCertificateRefs: [{name: ca}]}}",
        ],
    ),
    (
        &["GatewayTrafficPolicy a"],
        &[
            "{targetRefs: [{kind: Gateway, name: edge}], externalAuth: {protocol: HTTP, backendRef: {name: api, port: 80}}}",
            "{targetRefs: [{kind: HTTPRoute, name: a}, {kind: ListenerSet, name: more}], jwt: {providers: [okta]}}",
        ],
    ),
    (&["GatewayPolicy a"], &["{targetRef: {name: edge}, default: {jwt: {providers: [{name: okta}]}}}"]),
];

/// The inputs that are no objects, each in one of three states.
#[derive(Default)]
struct Facts([usize; 6]);

impl Facts {
    fn apply(&self, cluster: &mut Cluster) {
        let [namespace, pods, workload, provider, call, sidecars] = self.0;
        let model = &mut cluster.model;
        model.set_namespace("shop", Some(Namespace { serves_consul_class: true, ..member("shop") }));
        model.set_namespace("blog", [Some(member("blog")), Some(member("other")), None][namespace].clone());
        let pods: Option<Endpoints> = ["api", "web"].get(pods).map(|name| endpoints(&[(name, "10.0.0.1")]));
        model.set_endpoints(&key("Service api"), pods);
        let state = |name: &&str| WorkloadState {
            mesh_name: (*name).to_owned(),
            addresses: vec!["lb".into()],
            ..Default::default()
        };
        model.set_workload(&key("Gateway edge"), ["edge", "other"].get(workload).map(state));
        model.set_jwt_provider("dc1", "okta", (provider > 0).then(|| json!({ "Issuer": provider })));
        let denied = Call { datacenter: "dc1".into(), source: "edge".into(), destination: "api".into() };
        model.set_allowed(&denied, [Some(false), Some(true), None][call]);
        model.set_has_old_sidecars("dc1", sidecars == 1);
    }
}

/// A linear congruential generator.
pub(super) struct Random(pub u64);

impl Random {
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }
}

#[test]
fn random_events_give_the_result_of_a_full_recomputation() {
    let parse = |(names, specs): &(&[&str], &[&str])| -> Vec<(ObjectKey, Vec<Value>)> {
        names.iter().map(|name| (key(name), specs.iter().copied().map(yaml).collect())).collect()
    };
    let objects: Vec<_> = OBJECTS.iter().flat_map(parse).collect();
    let pairs = [key_pair(), key_pair()];
    let mut row_names = std::collections::BTreeSet::new();
    for seed in 0..4 {
        let (mut random, mut cluster, mut facts) = (Random(seed), Cluster::new(), Facts::default());
        for step in 0..120 {
            for _ in 0..=random.below(4) {
                let (object, specs) = &objects[random.below(objects.len())];
                match random.below(12) {
                    0 | 1 => cluster.remove(object),
                    2 | 3 => facts.0[random.below(6)] = random.below(3),
                    4 if step % 4 == 0 => drop(cluster.put_secret("Secret cert", &pairs[random.below(2)])),
                    4 => {
                        cluster.write(&key("ConfigMap ca"), "data", json!({ "ca.crt": (["", &pairs[0].0][step % 2]) }))
                    }
                    _ => cluster.write(object, "spec", specs[random.below(specs.len())].clone()),
                }
            }
            facts.apply(&mut cluster);
            cluster.settle();
            assert_equals_fresh(&cluster, &facts, &format!("seed {seed}, step {step}"));
            row_names.extend(cluster.rows.values().flat_map(BTreeMap::keys).cloned());
        }
        cluster.objects.clone().keys().for_each(|key| cluster.remove(key));
        cluster.settle();
        assert!(cluster.model.is_empty() && cluster.references.is_empty() && cluster.workloads.is_empty());
    }
    for name in
        ["certificate/shop/cert", "backend/Service/blog/posts/80", "route/TCPRoute/shop/a", "route/HTTPRoute/blog/a"]
    {
        assert!(row_names.contains(name), "the events never led to {name}");
    }
}

fn assert_equals_fresh(cluster: &Cluster, facts: &Facts, at: &str) {
    let mut fresh = Cluster { objects: cluster.objects.clone(), ..Cluster::default() };
    facts.apply(&mut fresh);
    cluster.objects.iter().for_each(|(key, object)| fresh.model.apply(key.kind, object));
    assert_eq!(fresh.settle().statuses, [], "{at}");
    assert_eq!(fresh.rows, cluster.rows, "{at}");
    assert_eq!(fresh.workloads, cluster.workloads, "{at}");
    assert_eq!(fresh.routed_ports, cluster.routed_ports, "{at}");
    assert_eq!(fresh.references, cluster.references, "{at}");
    for scope in cluster.model.scopes() {
        assert_eq!(cluster.model.rows(&scope), fresh.model.rows(&scope), "{at}");
    }
}

#[test]
fn cost_of_an_event_does_not_grow_with_the_routes() {
    let spec = "{parentRefs: [{name: edge}], rules: [{backendRefs: [{name: api, port: 80}]}]}";
    let runs = |routes: usize| {
        let mut cluster = Cluster::new();
        cluster.put_secret("Secret cert", &key_pair());
        cluster.listen("[{name: web, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: cert}]}}]");
        cluster.model.set_endpoints(&key("Service api"), Some(endpoints(&[("api", "10.0.0.1")])));
        let parsed = yaml(spec);
        (0..routes).for_each(|index| cluster.write(&key(&format!("HTTPRoute r{index}")), "spec", parsed.clone()));
        cluster.run_pod("192.0.2.1");
        assert_eq!(cluster.status("Gateway edge", "/listeners/0/attachedRoutes"), routes);

        cluster.model.runs = 0;
        assert_eq!(cluster.put("HTTPRoute new", spec).rows[&key("Gateway edge")].len(), 1);
        cluster.model.set_endpoints(&key("Service api"), Some(endpoints(&[("api", "10.0.0.2")])));
        cluster.put_secret("Secret cert", &key_pair());
        cluster.run_pod("192.0.2.2");
        cluster.delete("HTTPRoute new");
        cluster.model.runs
    };
    assert_eq!(runs(3_000), runs(1));
}
