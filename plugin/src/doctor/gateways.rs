//! Checks the conditions of Gateways, and of the routes and policies that the operator serves.

use futures_util::future::try_join_all;
use kube::ResourceExt;
use kube::api::DynamicObject;
use lictor_gateway_api::Kind;

use crate::checks::{Check, Outcome};
use crate::cluster::Cluster;
use crate::gateways::{is_ours, list_kind, parents, problems};
use crate::output::counted;
use crate::{Result, pods};

const NAME: &str = "gateways";
/// Maximum findings, beyond which they are only counted.
const FINDINGS_MAX: usize = 20;
const ROUTES: [Kind; 4] = [Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute, Kind::TcpRoute];
const OTHERS: [Kind; 4] = [Kind::Gateway, Kind::ListenerSet, Kind::BackendTlsPolicy, Kind::GatewayTrafficPolicy];

/// Finds nothing in a cluster without a class of the operator.
pub(super) async fn check(cluster: &Cluster) -> Result<Vec<Check>> {
    let mut classes = list_kind(cluster, Kind::GatewayClass, None).await?;
    classes.retain(|class| is_ours(&class.data["spec"]["controllerName"]));
    if classes.is_empty() {
        return Ok(Vec::new());
    }
    let kinds = || OTHERS.into_iter().chain(ROUTES);
    let lists = try_join_all(kinds().map(|kind| list_kind(cluster, kind, None))).await?;
    let all = || kinds().zip(&lists).flat_map(|(kind, list)| list.iter().map(move |it| (kind, it)));
    let has_our_class =
        |it: &DynamicObject| classes.iter().any(|class| it.data["spec"]["gatewayClassName"] == class.name_any());
    let gateways: Vec<String> = all()
        .filter(|(kind, it)| *kind == Kind::Gateway && has_our_class(it))
        .map(|(_, it)| pods::qualified(it))
        .collect();
    let is_served = |(kind, resource): &(Kind, &DynamicObject)| match kind {
        Kind::Gateway => has_our_class(resource),
        Kind::ListenerSet => gateways.contains(&parent_gateway(resource)),
        _ => parents(resource).next().is_some(),
    };
    let served: Vec<_> = classes.iter().map(|it| (Kind::GatewayClass, it)).chain(all().filter(is_served)).collect();
    let mut checks: Vec<Check> = served.iter().filter_map(|(kind, resource)| finding(*kind, resource)).collect();
    // Failures first, so that the cut never hides the last of them.
    checks.sort_by_key(|check| check.result != Outcome::Failed);
    if checks.len() > FINDINGS_MAX {
        let more = checks.split_off(FINDINGS_MAX).len();
        let check = Check::warning(NAME, format!("{more} more resources have a problem"), "read their status");
        checks.push(check.with_command("kubectl describe gateway-api -A"));
    }
    if checks.is_empty() {
        let routes = counted(served.iter().filter(|(kind, _)| ROUTES.contains(kind)).count(), "route");
        checks
            .push(Check::ok(NAME, format!("{} and {routes}, none with a problem", counted(gateways.len(), "Gateway"))));
    }
    Ok(checks)
}

/// `NAMESPACE/NAME` of a ListenerSet's Gateway.
fn parent_gateway(set: &DynamicObject) -> String {
    let parent = &set.data["spec"]["parentRef"];
    let namespace = parent["namespace"].as_str().or(set.metadata.namespace.as_deref());
    format!("{}/{}", namespace.unwrap_or_default(), parent["name"].as_str().unwrap_or_default())
}

fn finding(kind: Kind, resource: &DynamicObject) -> Option<Check> {
    let prefix = resource.namespace().map(|namespace| format!("{namespace}/")).unwrap_or_default();
    let name = format!("{} {prefix}{}", kind.name(), resource.name_any());
    let problems = problems(resource);
    if problems.is_empty() {
        // The CRDs default a new object's conditions to `Unknown`.
        let conditions = resource.data["status"]["conditions"].as_array();
        let is_unseen = conditions.is_some_and(|all| all.iter().any(|it| it["status"] == "Unknown"));
        let fix =
            "if this lasts, check that the operator runs, and the chart's gateways.enabled and gateways.namespaces";
        return is_unseen.then(|| Check::warning(NAME, format!("{name} has no status from the operator"), fix));
    }
    let result = if problems.iter().all(|it| it.is_warning) { Outcome::Warning } else { Outcome::Failed };
    let lines: String = problems.iter().map(|it| format!("\n{}", it.message)).collect();
    Some(Check { result, ..Check::failed(NAME, format!("{name}:{lines}"), "correct what the message names") })
}

#[cfg(test)]
mod tests {
    use lictor_gateway_api::CONTROLLER;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{self, FakeApi, assert_has, condition};

    const API: &str = "/apis/gateway.networking.k8s.io/v1";

    fn hold(api: &FakeApi, plural: &str, name: &str, spec: Value, status: Value) {
        let resource = json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec, "status": status});
        api.hold(&format!("{API}/namespaces/shop/{plural}/{name}"), resource);
    }

    fn route_status(controller: &str, condition: Value) -> Value {
        json!({"parents": [{"parentRef": {"name": "web"}, "controllerName": controller, "conditions": [condition]}]})
    }

    #[tokio::test]
    async fn only_problems_of_our_gateways_and_routes_are_reported() {
        let api = FakeApi::default();
        let cluster = testing::cluster(&api);
        assert!(check(&cluster).await.unwrap().is_empty());
        let class = json!({"metadata": {"name": "lictor"}, "spec": {"controllerName": CONTROLLER}});
        api.hold(&format!("{API}/gatewayclasses/lictor"), class);
        let listener = |condition| json!({"listeners": [{"name": "https", "conditions": [condition]}]});
        let unresolved = || condition("ResolvedRefs", "False", "InvalidCertificateRef");
        let (ours, foreign) = (json!({"gatewayClassName": "lictor"}), json!({"gatewayClassName": "istio"}));
        hold(&api, "gateways", "web", ours.clone(), listener(condition("Conflicted", "False", "NoConflicts")));
        hold(&api, "gateways", "other", foreign, listener(unresolved()));
        hold(&api, "httproutes", "a", json!({}), route_status(CONTROLLER, condition("Accepted", "True", "Accepted")));
        hold(&api, "httproutes", "b", json!({}), route_status("example.com/other", unresolved()));
        assert_eq!(check(&cluster).await.unwrap(), [Check::ok(NAME, "1 Gateway and 1 route, none with a problem")]);

        let partial = condition("PartiallyInvalid", "True", "UnsupportedValue");
        hold(&api, "httproutes", "a", json!({}), route_status(CONTROLLER, partial));
        hold(&api, "gateways", "web", ours, listener(unresolved()));
        let checks = check(&cluster).await.unwrap();
        assert_eq!(checks.iter().map(|it| it.result).collect::<Vec<_>>(), [Outcome::Failed, Outcome::Warning]);
        assert_has(&checks[0].message, "Gateway shop/web:\nlistener https: ResolvedRefs=False, InvalidCertificateRef");
        assert_has(&checks[1].message, "HTTPRoute shop/a:\nat Gateway web: PartiallyInvalid=True");
    }
}
