//! Which namespace may write what, in the controller and at admission.

use lictor_crds::policy::Kind::{self, AclPolicy, Mesh, ServiceDefaults, ServiceIntentions};
use serde_json::json;

use super::{ALLOW_WEB, API, DENY_WEB, STORED, job};
use crate::controllers::policy::authorize::{Owner, Owners};
use crate::controllers::policy::claims::Claims;
use crate::controllers::policy::owners::CLAIMS;
use crate::controllers::policy::testing::{Cluster, manifest, parse};
use crate::webhook::policy_admission::review;

/// The webhook's response while `api` belongs to `shop`, and `db` runs on a machine.
fn admit(cluster: &Cluster, kind: Kind, id: &str, spec: &str) -> String {
    let owners = Owners::from([("api".into(), Owner::Namespace("shop".into())), ("db".into(), Owner::Outside)]);
    match review(cluster.snapshot(), parse(manifest(kind, id, spec)), &owners) {
        Ok(warning) => warning.map_or("admitted".to_owned(), |warning| format!("warning: {warning}")),
        Err(problem) => format!("{:?}: {}", problem.reason, problem.message),
    }
}

#[tokio::test]
async fn trust_rules_decide_by_namespace_kind_owner_and_field() {
    const WILDCARD: &str = "{destination: {name: '*'}, sources: [{name: web, action: allow}]}";
    const OTHER_CASE: &str = "{destination: {name: API}, sources: [{name: web, action: allow}]}";
    const EXTERNAL: &str = "destination: {addresses: [example.com], port: 443}";
    let (owner, any) = (Cluster::new("{}"), Cluster::new("config: {trust: Any}"));
    let admin = Cluster::new("config: {adminNamespaces: [shop, blog, other]}");
    for (kind, id, spec, under_owner, is_admitted_under_any) in [
        (ServiceIntentions, "shop/x", ALLOW_WEB, "admitted", true),
        (ServiceIntentions, "consul/x", WILDCARD, "admitted", true),
        (ServiceDefaults, "blog/unclaimed", "{}", "admitted", true),
        (ServiceIntentions, "blog/x", OTHER_CASE, "NotPermitted: service \"api\" belongs to namespace \"shop\"", true),
        (ServiceDefaults, "shop/db", "{}", "NotPermitted: service \"db\", which is registered outside", true),
        (ServiceIntentions, "shop/x", WILDCARD, "NotPermitted: the destination \"*\" is reserved", true),
        (Mesh, "shop/mesh", "{}", "NotPermitted: Mesh is reserved", true),
        (ServiceDefaults, "shop/api", EXTERNAL, "NotPermitted: spec.destination is reserved", true),
        (ServiceDefaults, "other/x", "{}", "NotPermitted: namespace \"other\" is not a member", false),
        (AclPolicy, "shop/x", "rules: 'acl = \"write\"'", "NotPermitted: ConsulACLPolicy is reserved", false),
    ] {
        let response = admit(&owner, kind, id, spec);
        assert!(response.starts_with(under_owner), "{id}: {response}");
        assert_eq!(admit(&any, kind, id, spec) == "admitted", is_admitted_under_any, "{id} {spec}");
        assert_eq!(admit(&admin, kind, id, spec), "admitted", "{id} {spec}");
    }
}

#[tokio::test]
async fn admission_rejects_conflicts_and_only_warns_without_a_datacenter() {
    let mut cluster = Cluster::new("{}");
    cluster.apply(ServiceIntentions, "shop/api", ALLOW_WEB);
    assert_eq!(admit(&cluster, ServiceIntentions, "shop/api", DENY_WEB), "admitted");
    assert!(admit(&cluster, ServiceIntentions, "shop/second", DENY_WEB).starts_with("Conflict: the older"));
    let limits = "balanceInboundConnections: exact_balance";
    assert!(
        admit(&cluster, ServiceDefaults, "shop/api", limits)
            .starts_with("warning: spec.balanceInboundConnections: not")
    );

    cluster.cached.kinds.get_mut(&ServiceIntentions).unwrap().is_ours = false;
    assert!(admit(&cluster, ServiceIntentions, "shop/bad", "{}").starts_with("warning: Lictor ignores"));
    cluster.cached.datacenters.clear();
    assert!(admit(&cluster, ServiceDefaults, "shop/api", "{}").starts_with("warning: no ConsulDatacenter"));
    assert!(admit(&cluster, ServiceDefaults, "shop/api", "protocol: ftp").starts_with("Invalid: spec.protocol"));
}

#[tokio::test]
async fn entry_is_withdrawn_when_its_service_gets_another_owner() {
    let pod = json!([{ "Node": "api-1.shop", "NodeMeta": { "pod-uid": "1" } }]);
    for (path, response, problem) in [
        (CLAIMS, json!([{ "Service": "api", "Namespace": "shop" }]), "NotPermitted: service \"api\" belongs to"),
        ("/v1/catalog/service/api", pod, "NotPermitted: service \"api\" belongs to namespace \"shop\""),
        ("/v1/catalog/service/api", json!([{ "Node": "vm.shop" }]), "NotPermitted: service \"api\", which is"),
    ] {
        let (cluster, mut job) = (Cluster::new("{}"), job());
        cluster.apply(ServiceIntentions, "blog/api", ALLOW_WEB);
        cluster.settle(&mut job).await;
        cluster.assert_synced(ServiceIntentions, "blog/api", STORED);
        cluster.servers.seed(path, response);
        assert_eq!(cluster.settle(&mut job).await, [format!("DELETE {API}")]);
        cluster.assert_synced(ServiceIntentions, "blog/api", problem);
    }
}

#[tokio::test]
async fn instances_of_catalog_sync_do_not_withdraw_an_entry() {
    let (cluster, mut job) = (Cluster::new("{}"), job());
    cluster.apply(ServiceIntentions, "blog/api", ALLOW_WEB);
    let synced = json!([{ "Node": "k8s-sync", "ServiceMeta": { "lictor-sync": "true", "external-k8s-ns": "shop" } }]);
    cluster.servers.seed("/v1/catalog/service/api", synced);
    cluster.settle(&mut job).await;
    cluster.assert_synced(ServiceIntentions, "blog/api", STORED);
}

#[tokio::test]
async fn only_claims_of_deleted_namespaces_are_released() {
    let cluster = Cluster::new("{}");
    assert!(cluster.settle(&mut Claims).await.is_empty(), "servers without the endpoint");
    cluster.api.hold("/api/v1/namespaces/uncached", json!({ "metadata": { "name": "uncached" } }));
    let claims = ["shop", "uncached", "gone"].map(|it| json!({ "Service": format!("of-{it}"), "Namespace": it }));
    cluster.servers.seed(CLAIMS, json!(claims));
    assert_eq!(cluster.settle(&mut Claims).await, [format!("DELETE {CLAIMS}/of-gone")]);
}
