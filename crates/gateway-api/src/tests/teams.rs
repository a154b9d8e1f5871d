//! Whatever one team writes, the routes of another compile to the same rows.

use std::collections::{BTreeMap, BTreeSet};

use lictor_route_table::Row;

use super::incremental::Random;
use super::{Cluster, key, key_pair, member};
use crate::{Namespace, RowChange};

/// Each `?` becomes either team, and `@` the author.
const OBJECTS: &[(&[&str], &[&str])] = &[
    (
        &["HTTPRoute", "HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute"],
        &[
            "{parentRefs: [{name: shared, namespace: admin}, {name: a, namespace: ?}], rules: [{backendRefs: [{name: a, namespace: ?, port: 80}]}]}",
            "{parentRefs: [{kind: ListenerSet, name: a, namespace: ?}],
              rules: [{backendRefs: [{group: consul.hashicorp.com, kind: MeshService, name: a, namespace: ?}]}]}",
            "{parentRefs: [{group: '', kind: Service, name: a, namespace: ?}], rules: [{backendRefs: [{name: a, port: 80}]}]}",
            r"{parentRefs: [{name: shared, namespace: admin}], rules: [{matches: [{path: {type: RegularExpression, value: '/[\pL\pN]{1,12}'}}]}]}",
            "{parentRefs: [{name: shared, namespace: admin}], rules: [{backendRefs: [{name: a, port: 80}], filters: [
                {type: RequestMirror, requestMirror: {backendRef: {name: a, namespace: ?, port: 80}}},
                {type: ExtensionRef, extensionRef: {group: consul.hashicorp.com, kind: RouteRetryFilter, name: a}},
                {type: ExtensionRef, extensionRef: {group: consul.hashicorp.com, kind: RouteTimeoutFilter, name: a}},
                {type: ExtensionRef, extensionRef: {group: consul.hashicorp.com, kind: RouteAuthFilter, name: a}}]}]}",
        ],
    ),
    (
        &["Gateway"],
        &["{gatewayClassName: lictor, infrastructure: {parametersRef: {group: lictor.dev, kind: GatewayParameters, name: a}},
            listeners: [{name: raw, port: 81, protocol: TCP},
                        {name: web, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: a, namespace: ?}]}}]}"],
    ),
    (
        &["ListenerSet"],
        &[
            "{parentRef: {name: shared, namespace: admin}, listeners: [{name: web, port: 80, protocol: HTTP, hostname: more.@.io}]}",
            "{parentRef: {name: a, namespace: ?}, listeners: [{name: web, port: 80, protocol: HTTP}]}",
        ],
    ),
    (&["Service"], &["{ports: [{name: http, port: 80}]}", "{type: ExternalName, externalName: a.?.svc}"]),
    (&["MeshService"], &["{name: ?_a}"]),
    (&["BackendTLSPolicy"], &["{targetRefs: [{name: a, namespace: ?}], validation: {hostname: a.io, wellKnownCACertificates: System}}"]),
    (
        &["GatewayTrafficPolicy"],
        &[
            "{targetRefs: [{kind: HTTPRoute, name: a}], externalAuth: {protocol: HTTP, backendRef: {name: a, namespace: ?, port: 80}}}",
            "{targetRefs: [{kind: HTTPRoute, name: a, namespace: ?}, {kind: Gateway, name: shared, namespace: admin}], allowedCIDRs: [10.0.0.0/8]}",
        ],
    ),
    (&["GatewayPolicy"], &["{targetRef: {name: a, namespace: ?}, default: {jwt: {providers: [{name: okta}]}}}"]),
    (&["GatewayParameters"], &["{replicas: 3}"]),
    (&["RouteRetryFilter", "RouteTimeoutFilter", "RouteAuthFilter"], &["{}"]),
    // Only the owner of a target can grant it.
    (&["ReferenceGrant"], &["{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: @}], to: [{kind: Service, namespace: ?}]}"]),
];
const TEAMS: [&str; 2] = ["shop", "blog"];

/// All that proxies get for `team`: its rows, its listeners, and whatever is attached to those.
fn compiled(cluster: &Cluster, team: &str) -> BTreeMap<String, String> {
    let mut compiled = BTreeMap::new();
    for (scope, rows) in &cluster.rows {
        for (name, row) in rows {
            let is_own_listener = |listener: &str| match scope.kind {
                crate::Kind::Service => listener.contains(team) || scope.namespace == team && !listener.contains('/'),
                _ => listener.contains(team) || scope.namespace == team,
            };
            let shown = match row {
                RowChange::Put(Row::Header(header)) if scope.kind != crate::Kind::Service => {
                    header.listeners.iter().filter(|it| is_own_listener(&it.name)).map(|it| format!("{it:?}")).collect()
                }
                RowChange::Put(Row::Route(route))
                    if route.attachments.iter().any(|it| is_own_listener(&it.listener)) =>
                {
                    format!("{route:?}")
                }
                row if name.contains(&format!("/{team}/")) => format!("{row:?}"),
                _ => String::new(),
            };
            compiled.extend((!shown.is_empty()).then(|| (format!("{scope} {name}"), shown)));
        }
    }
    compiled
}

#[test]
fn random_resources_of_one_team_change_no_row_of_another() {
    let mut seen = BTreeSet::new();
    for seed in 0..6 {
        let mut random = Random(seed);
        let mut cluster = Cluster::with_budgets("{gatewayMiB: 1}");
        cluster.delete("Gateway edge");
        for name in ["shop", "blog", "admin"] {
            let namespace = Namespace { has_namespaced_names: true, serves_consul_class: true, ..member(name) };
            cluster.model.set_namespace(name, Some(namespace));
            cluster.put_secret(&format!("Secret {name}/a"), &key_pair());
            cluster.put(&format!("Service {name}/a"), "{ports: [{name: http, port: 80}]}");
        }
        let listener = "{name: @, hostname: @.io, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: @}}}}}";
        let listeners = TEAMS.map(|team| listener.replace('@', team)).join(",");
        let shared = format!(
            "{{gatewayClassName: lictor, allowedListeners: {{namespaces: {{from: All}}}}, listeners: [{listeners}]}}"
        );
        cluster.put("Gateway admin/shared", &shared);
        for step in 0..250 {
            let author = TEAMS[random.below(2)];
            // Half of the writes are routes.
            let (kinds, specs) = OBJECTS[random.below(2) * random.below(OBJECTS.len())];
            let name = format!("{} {author}/{}", kinds[random.below(kinds.len())], ["a", "a", "b"][random.below(3)]);
            let mut spec = specs[random.below(specs.len())].replace('@', author);
            while spec.contains('?') {
                // What `shop` itself refers to in `blog` would be for `blog` to change.
                spec = spec.replacen('?', if author == "shop" { author } else { TEAMS[random.below(2)] }, 1);
            }
            let before = compiled(&cluster, "shop");
            if random.below(8) == 0 {
                cluster.remove(&key(&name));
                cluster.settle();
            } else {
                cluster.put(&name, &spec);
            }
            if author == "blog" {
                assert_eq!(compiled(&cluster, "shop"), before, "seed {seed}, step {step}: {name} {spec}");
            }
            seen.extend(before.into_keys());
        }
    }
    for part in ["certificate/shop/a", "backend/MeshService/shop/a", "route/GRPCRoute/shop/a", "Service shop/a route/"]
    {
        assert!(seen.iter().any(|name| name.contains(part)), "the resources never led to {part}: {seen:?}");
    }
}
