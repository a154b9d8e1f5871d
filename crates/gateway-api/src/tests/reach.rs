//! Config entries lead a route only where a direct reference could.

use super::{Cluster, member};
use crate::Namespace;

const PARENT: &str = "/parents/0";

/// The router of `blog/posts` leads to `shop/api`, and a route in `namespace` has that Service as its backend.
fn cluster(namespace: &str) -> Cluster {
    let mut cluster = Cluster::new();
    for name in ["shop", "blog", "routes", "admin"] {
        cluster.model.set_namespace(name, Some(Namespace { has_namespaced_names: true, ..member(name) }));
    }
    cluster.model.set_chain_targets("dc1", "blog_posts", Some(["legacy", "shop_api"].map(str::to_owned).into()));
    let spec = "{parentRefs: [{name: edge, namespace: shop}],
        rules: [{backendRefs: [{name: posts, namespace: blog, port: 80}]}]}";
    cluster.put(&format!("HTTPRoute {namespace}/web"), spec);
    cluster
}

fn grant(cluster: &mut Cluster, owner: &str, (kind, from): (&str, &str), to: &str) {
    let spec = format!("{{from: [{{group: gateway.networking.k8s.io, kind: {kind}, namespace: {from}}}], to: [{to}]}}");
    cluster.put(&format!("ReferenceGrant {owner}/{from}"), &spec);
}

fn permits(cluster: &Cluster, backend: &str, service: &str) -> bool {
    cluster.backend(backend).reach.as_ref().is_none_or(|reach| reach.permits(service))
}

#[test]
fn target_in_another_namespace_needs_its_grant() {
    let mut cluster = cluster("blog");
    cluster.assert_mentions("HTTPRoute blog/web", PARENT, "Service shop/api, so those requests get 500");
    for name in ["shop", "blog"] {
        cluster.put(&format!("MeshService {name}/api"), "{name: shop_api}");
    }
    let mesh_service = "{group: consul.hashicorp.com, kind: MeshService, name: api}";
    for (owner, kind, to, is_permitted) in [
        ("blog", "HTTPRoute", mesh_service, false),
        ("shop", "HTTPRoute", "{kind: Service, name: api}", true),
        ("shop", "HTTPRoute", "{kind: Service, name: other}", false),
        ("shop", "HTTPRoute", "{kind: Service}", true),
        ("shop", "TCPRoute", "{kind: Service}", false),
        ("shop", "HTTPRoute", mesh_service, true),
        ("shop", "HTTPRoute", "{kind: Secret}", false),
    ] {
        grant(&mut cluster, owner, (kind, "blog"), to);
        let permitted = ["SHOP_api", "blog_v2", "legacy"].map(|it| permits(&cluster, "Service/blog/posts/80", it));
        assert_eq!(permitted, [is_permitted, true, true], "{owner} {kind} {to}");
        let expected = if is_permitted { "" } else { "ResolvedRefs=False/RefNotPermitted" };
        assert_eq!(cluster.problems("HTTPRoute blog/web", PARENT), expected);
    }
}

#[test]
fn team_cannot_use_the_grants_of_the_namespace_that_holds_its_route() {
    for namespace in ["routes", "admin"] {
        let mut cluster = cluster(namespace);
        for owner in ["blog", "shop"] {
            grant(&mut cluster, owner, ("HTTPRoute", namespace), "{kind: Service}");
        }
        let backend = format!("Service/blog/posts/80/from/HTTPRoute/{namespace}");
        assert!(permits(&cluster, &backend, "blog_v2") && !permits(&cluster, &backend, "shop_api"));
        grant(&mut cluster, "shop", ("HTTPRoute", "blog"), "{kind: Service, name: api}");
        assert!(permits(&cluster, &backend, "shop_api") && !permits(&cluster, &backend, "shop_db"));
    }
}

#[test]
fn datacenter_of_its_own_gives_a_team_no_rights_at_another_ones_gateway() {
    for datacenter in [Some("dc1"), Some("blog/own"), None] {
        let mut cluster = cluster("blog");
        let admin_of = Some(vec!["blog/own".to_owned()]);
        let blog = Namespace { is_admin: true, admin_of, datacenter: datacenter.map(str::to_owned), ..member("blog") };
        cluster.model.set_namespace("blog", Some(blog));
        cluster.put("MeshService blog/api", "{name: shop_api}");
        let spec = "{parentRefs: [{name: edge, namespace: shop}],
            rules: [{backendRefs: [{group: consul.hashicorp.com, kind: MeshService, name: api}]}]}";
        cluster.put("HTTPRoute blog/direct", spec);
        assert_eq!(cluster.problems("HTTPRoute blog/direct", PARENT), "ResolvedRefs=False/RefNotPermitted");
        assert!(!permits(&cluster, "Service/blog/posts/80", "shop_api"));
    }
}
