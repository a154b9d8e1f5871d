//! The teams `shop` and `blog` share a Gateway in `edge`. Each is a user with only the role `admin` in its namespace.

pub(crate) mod authors;
pub(crate) mod budgets;
pub(crate) mod history;
pub(crate) mod member;
pub(crate) mod views;

use serde_json::{Value, json};

use crate::{
    Fixture,
    conformance::upstream,
    harness::{Harness, Outcome, parse, repository},
    install,
    manifests::{self, SYSTEM, Workload},
    seconds,
};

const SHOP: &str = "shop";
const BLOG: &str = "blog";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
/// The Deployment and the mesh service of the Gateway.
const GATEWAY: &str = "shared-lictor";

impl Harness {
    /// Runs a command line of kubectl as a team, in its namespace.
    fn as_team(&self, team: &str, line: &str) -> Outcome<String> {
        self.run(
            seconds(180),
            &Vec::from_iter(["kubectl", "--as", team, "-n", team].into_iter().chain(line.split(' '))),
        )
    }

    fn apply_as(&self, team: &str, objects: impl IntoIterator<Item = Value>) -> Outcome {
        let file = self.write("team.json", &manifests::list(objects).to_string())?;
        self.as_team(team, &format!("apply --server-side -f {file}")).map(drop)
    }

    /// Waits until the JSON of what `blog` gets for `what` contains `expected`.
    fn blog_sees(&self, what: &str, expected: &str) -> Outcome {
        self.eventually(&format!("{expected} in {what}"), seconds(120), || {
            let output = self.as_team(BLOG, &format!("get -o json {what}"))?;
            if output.contains(expected) { Ok(()) } else { Err(crate::harness::tail(&output, 2000)) }
        })
    }

    /// The URL of a team's listener.
    fn entrance(&self, team: &str) -> Outcome<String> {
        let address =
            self.kubectl(&["get", "-n", "edge", "gateway/shared", "-o=jsonpath={.status.addresses[0].value}"])?;
        Ok(format!("http://{address}:{}", port_of(team)))
    }

    fn wait_for_status(&self, url: &str, status: u16) -> Outcome {
        self.eventually(&format!("status {status} from {url}"), seconds(60), || match self.curl(&[url])? {
            response if response.status == status => Ok(()),
            response => Err(format!("status {}: {}", response.status, response.body)),
        })
    }
}

fn port_of(team: &str) -> u16 {
    if team == SHOP { 81 } else { 82 }
}

fn gateway_ref() -> Value {
    json!({"name": "shared", "namespace": "edge"})
}

fn route(team: &str, name: &str, parent: &Value, rules: &Value) -> Value {
    manifests::object(GATEWAY_API, "HTTPRoute", team, name, json!({"parentRefs": [parent], "rules": rules}))
}

/// A Deployment with its ServiceAccount and an HTTP Service.
fn workload(team: &str, name: &str) -> [Value; 3] {
    let arguments = ["shop", "8080", "--name", name];
    let workload = Workload { namespace: team, ..Workload::injected(name, &arguments) };
    let mut service = workload.service();
    service["spec"]["ports"][0]["name"] = "http".into();
    [workload.account(), service, workload.deployment(1)]
}

/// Each team has the services `web` and `api`, which its own services and the Gateway may call.
pub(crate) fn start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.kubectl(&["apply", "--server-side", "-f", &upstream::crds("standard")?])?;
    let gateways = repository().join("examples/shop/gateway-values.yaml").display().to_string();
    let datacenter = "datacenter.name=dc1,datacenter.spec.profile=Kubernetes,datacenter.spec.servers.storage.size=1Gi";
    let members = "datacenter.spec.inject.namespaces={shop,blog,edge},gateways.class.parameters.replicas=1";
    install::chart_with(fixture, &["-f", &gateways, "--set", datacenter, "--set", members])?;
    let wait = |namespace, what, condition| {
        harness.run(seconds(125), &["kubectl", "wait", "-n", namespace, what, condition, "--timeout=120s"])
    };
    wait(SYSTEM, "consuldatacenter/dc1", "--for=condition=Ready")?;
    harness.kubectl(&["create", "namespace", "edge"])?;
    let listener = |team| {
        let namespaces =
            json!({"from": "Selector", "selector": {"matchLabels": {"kubernetes.io/metadata.name": team}}});
        json!({"name": team, "port": port_of(team), "protocol": "HTTP", "allowedRoutes": {"namespaces": namespaces}})
    };
    let listeners = [SHOP, BLOG].map(listener);
    let spec = json!({"gatewayClassName": "lictor", "listeners": listeners, "allowedListeners": {"namespaces": {"from": "All"}}});
    harness.apply(&manifests::object(GATEWAY_API, "Gateway", "edge", "shared", spec))?;
    for team in [SHOP, BLOG] {
        harness.kubectl(&["create", "namespace", team])?;
        harness.kubectl(&["create", "rolebinding", "admin", "-n", team, "--clusterrole=admin", "--user", team])?;
        let sources =
            json!([{"name": "*", "action": "allow"}, {"name": GATEWAY, "namespace": "edge", "action": "allow"}]);
        let mut objects = [workload(team, "web"), workload(team, "api")].concat();
        objects.push(manifests::config(
            "ServiceIntentions",
            team,
            "all",
            json!({"destination": {"name": "*"}, "sources": sources}),
        ));
        objects.push(route(team, "api", &gateway_ref(), &json!([{"backendRefs": [{"name": "api", "port": 80}]}])));
        harness.eventually("the team's rights", seconds(30), || harness.apply_as(team, objects.clone()))?;
    }
    wait("edge", "gateway/shared", "--for=condition=Programmed")?;
    [SHOP, BLOG].into_iter().try_for_each(|team| {
        harness.wait_for_rollouts(team, &["deployment/web", "deployment/api"])?;
        harness.wait_for_status(&harness.entrance(team)?, 200)
    })
}

pub(crate) fn roles_cover_only_the_kinds_of_a_member(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.kubectl(&["create", "rolebinding", "view", "-n", BLOG, "--clusterrole=view", "--user=reader"])?;
    for (user, verb, kinds, is_allowed) in [
        (BLOG, "create", "servicerouters referencegrants gatewaytrafficpolicies", true),
        (BLOG, "create", "consuldatacenters consulacltokens consulrestores proxydefaults terminatinggateways", false),
        ("reader", "list", "serviceintentions httproutes", true),
        ("reader", "patch", "serviceintentions httproutes", false),
    ] {
        for kind in kinds.split(' ') {
            if harness.kubectl(&["auth", "can-i", "--as", user, "-n", BLOG, verb, kind]).is_ok() != is_allowed {
                return Err(format!("whether {user} may {verb} {kind} should be {is_allowed}"));
            }
        }
    }
    Ok(())
}

pub(crate) fn router_leads_to_another_team_only_with_its_grant(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let backend = json!({"group": "consul.hashicorp.com", "kind": "MeshService", "name": "side"});
    let rules = json!([{"matches": [{"path": {"value": "/side"}}], "backendRefs": [backend]}]);
    let routes = json!([{"match": {"http": {"pathPrefix": "/side"}}, "destination": {"service": "api", "namespace": SHOP, "prefixRewrite": "/"}}]);
    harness.apply_as(
        BLOG,
        [
            manifests::config("MeshService", BLOG, "side", json!({"name": "blog_side"})),
            manifests::config("ServiceDefaults", BLOG, "side", json!({"protocol": "http"})),
            manifests::config("ServiceRouter", BLOG, "side", json!({"routes": routes})),
            route(BLOG, "side", &gateway_ref(), &rules),
        ],
    )?;
    harness.blog_sees("httproute/side", "RefNotPermitted")?;
    let url = format!("{}/side", harness.entrance(BLOG)?);
    harness.wait_for_status(&url, 500)?;
    let from = json!({"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": BLOG});
    let grant = json!({"from": [from], "to": [{"group": "", "kind": "Service", "name": "api"}]});
    harness.apply_as(SHOP, [manifests::object(GATEWAY_API, "ReferenceGrant", SHOP, BLOG, grant)])?;
    harness.wait_for_status(&url, 200)?;
    harness.as_team(SHOP, "delete referencegrant blog")?;
    harness.wait_for_status(&url, 500)
}

/// The management token does this, because a team's has no key at all.
pub(crate) fn deleting_the_root_of_kv_fails_no_request(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let load = harness.start_load_from_node("shop", &harness.entrance(SHOP)?, 10)?;
    let table = || fixture.get_json("/v1/kv/lictor/routes/?recurse");
    let before = table()?;
    for prefix in ["", "lictor"] {
        fixture.consul("DELETE", &format!("/v1/kv/{prefix}?recurse"), None)?;
    }
    if table()? != before || fixture.consul("GET", "/v1/kv/?keys", None)?.body.contains("lictor/") {
        return Err("an operation on the root has shown or changed the route table".to_owned());
    }
    let deployment = format!("deployment/{GATEWAY}");
    harness.kubectl(&["rollout", "restart", "-n", "edge", &deployment])?;
    harness.wait_for_rollouts("edge", &[&deployment])?;
    load.wait_for(harness, load.sent()? + 50)?;
    load.stop_without_loss(harness)?;

    let row = format!("/v1/kv/{}", before[0]["Key"].as_str().ok_or("the route table is empty")?);
    fixture.consul("DELETE", &row, None)?;
    harness.eventually("a deleted row to be repaired", seconds(10), || fixture.get_json(&row)).map(drop)
}

pub(crate) fn machine_is_not_of_the_namespace_that_it_is_named_like(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let machine = json!({"Node": "machine", "Address": "192.0.2.1", "Service": {"Service": "blog_alert"}});
    parse(&fixture.consul("PUT", "/v1/catalog/register", Some(&machine.to_string()))?.body)?;
    harness.blog_sees("serviceintentions/all", "OutsideService")?;
    for pair in ["source=blog_alert&destination=blog_api", "source=blog_api&destination=blog_alert"] {
        if fixture.get_json(&format!("/v1/connect/intentions/check?{pair}"))?["Allowed"] != false {
            return Err(format!("{pair} is allowed"));
        }
    }
    match harness.apply_as(BLOG, [manifests::allow(BLOG, "alert", &["api"])]) {
        Err(error) if !error.contains("NotPermitted") => return Err(error),
        Err(_) => {}
        // The webhook leaves the decision to the controller if the servers are slow.
        Ok(()) => harness.blog_sees("serviceintentions/alert", "NotPermitted")?,
    }
    harness.wait_for_response(&harness.process_of(BLOG, "web")?, "http://api", "api on")
}
