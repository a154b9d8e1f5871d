//! `/v1/internal/ui`: catalog summaries, as Consul serves them to its web UI. Dashboards and exporters read them too.

use std::collections::{BTreeMap, BTreeSet};

use lictor_filter::{Fields, rows};
use lictor_types::gateway::GatewayService;
use lictor_types::query::NodeContents;
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{Answer, CheckServiceNode, CheckStatus, HealthCheck, NodeService, Query};
use serde::Serialize;

use super::catalog::node_in_path;
use crate::error::{HandlerResult, unexpected};
use crate::extract::{PathSuffix, ReadContext};
use crate::filter_params;

/// The service meta key that names the tool that registered an instance.
const EXTERNAL_SOURCE: &str = "external-source";

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    node: &'a str,
    address: &'a str,
    #[serde(serialize_with = "lictor_types::json::null_if_empty")]
    tagged_addresses: &'a BTreeMap<String, String>,
    #[serde(serialize_with = "lictor_types::json::null_if_empty")]
    meta: &'a BTreeMap<String, String>,
    services: &'a [NodeService],
    checks: &'a [HealthCheck],
}

fn shown(NodeContents { node, services, checks }: &NodeContents) -> NodeJson<'_> {
    let (id, address, tagged_addresses, meta) = (&node.id, &node.address, &node.tagged_addresses, &node.meta);
    NodeJson { id, node: node.name.as_str(), address, tagged_addresses, meta, services, checks }
}

/// The node selectors for `?filter`.
fn fields(of: &mut Fields<'_, NodeContents>) {
    of.text("ID", |it| &it.node.id)
        .text("Node", |it| it.node.name.as_str())
        .text("Address", |it| &it.node.address)
        .texts_by_key("TaggedAddresses", |it| &it.node.tagged_addresses)
        .texts_by_key("Meta", |it| &it.node.meta)
        .structs("Services", |it| &it.services, rows::service)
        .structs("Checks", |it| &it.checks, rows::check);
}

/// `GET /v1/internal/ui/nodes`.
pub(crate) async fn nodes(ctx: ReadContext) -> HandlerResult {
    let filter = filter_params::filter(&ctx.params, fields).await?;
    let (meta, Answer::Overview(found)) = ctx.read(Query::Overview(None)).await? else { return unexpected() };
    filter_params::evaluate(&ctx.params, || {
        let chosen = found.nodes.iter().filter(|row| filter.as_ref().is_none_or(|it| it.matches(row)));
        ctx.respond(meta, &chosen.map(shown).collect::<Vec<_>>())
    })
    .await?
}

/// `GET /v1/internal/ui/node/NODE`.
pub(crate) async fn node(ctx: ReadContext, PathSuffix(node): PathSuffix) -> HandlerResult {
    let query = Query::Overview(Some(node_in_path(node)?));
    let (meta, Answer::Overview(found)) = ctx.read(query).await? else { return unexpected() };
    found.nodes.first().map_or_else(|| Ok(ReadContext::absent(meta)), |row| ctx.respond(meta, &shown(row)))
}

/// `GET /v1/internal/ui/services`: `?filter` applies to instances before they are counted.
pub(crate) async fn services(ctx: ReadContext) -> HandlerResult {
    let filter = filter_params::filter(&ctx.params, rows::check_service_node).await?;
    let (meta, Answer::Overview(found)) = ctx.read(Query::Overview(None)).await? else { return unexpected() };
    filter_params::evaluate(&ctx.params, || {
        let all = found.nodes.iter().flat_map(instances);
        let chosen = all.filter(|row| filter.as_ref().is_none_or(|it| it.matches(row)));
        ctx.respond(meta, &summaries(chosen, &found.links))
    })
    .await?
}

/// The instances on a node, each with the checks of the node and its own.
fn instances(row: &NodeContents) -> impl Iterator<Item = CheckServiceNode> {
    let mut by_instance: BTreeMap<&str, Vec<&HealthCheck>> = BTreeMap::new();
    row.checks.iter().for_each(|check| by_instance.entry(&check.service_id).or_default().push(check));
    row.services.iter().map(move |service| {
        let checks = ["", service.id_text()].into_iter().filter_map(|id| by_instance.get(id)).flatten();
        let checks = checks.map(|check| (*check).clone()).collect();
        CheckServiceNode { node: row.node.clone(), service: service.clone(), checks }
    })
}

/// Aggregate counts for one service.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Summary {
    #[serde(skip_serializing_if = "String::is_empty")]
    kind: String,
    name: String,
    datacenter: String,
    tags: Option<BTreeSet<String>>,
    /// One for each instance.
    nodes: Option<Vec<String>>,
    external_sources: Option<BTreeSet<String>>,
    instance_count: usize,
    checks_passing: usize,
    checks_warning: usize,
    checks_critical: usize,
    gateway_config: GatewayConfig,
    /// Whether all of the service's proxies are transparent.
    transparent_proxy: bool,
    connect_native: bool,
    connected_with_proxy: bool,
    connected_with_gateway: bool,
    /// The checks counted so far, by node and ID. A node check counts once, however many instances the node has.
    #[serde(skip)]
    counted: BTreeSet<(String, String)>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GatewayConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    associated_service_count: Option<usize>,
}

impl Summary {
    fn add_instance(&mut self, row: &CheckServiceNode) {
        let CheckServiceNode { node, service, .. } = row;
        self.kind.clone_from(&service.kind);
        self.datacenter.clone_from(&node.datacenter);
        self.instance_count += 1;
        self.connect_native |= service.connect.native;
        self.nodes.get_or_insert_default().push(node.name.to_string());
        for tag in &service.tags {
            self.tags.get_or_insert_default().insert(tag.clone());
        }
        if let Some(source) = service.meta.get(EXTERNAL_SOURCE).filter(|it| !it.is_empty()) {
            self.external_sources.get_or_insert_default().insert(source.clone());
        }
        self.count_checks(row);
    }

    /// A proxy's checks count toward its destination service.
    fn add_proxy(&mut self, row: &CheckServiceNode) {
        self.transparent_proxy = row.service.is_transparent() && (self.transparent_proxy || !self.connected_with_proxy);
        self.connected_with_proxy = true;
        self.count_checks(row);
    }

    fn count_checks(&mut self, row: &CheckServiceNode) {
        for check in &row.checks {
            let id = check.check_id.as_ref().map(ToString::to_string).unwrap_or_default();
            if self.counted.insert((row.node.name.to_string(), id)) {
                *match check.status {
                    CheckStatus::Passing => &mut self.checks_passing,
                    CheckStatus::Warning => &mut self.checks_warning,
                    CheckStatus::Critical => &mut self.checks_critical,
                } += 1;
            }
        }
    }
}

/// Summaries sorted by name. A service that has only proxies is included, with no instances.
fn summaries(instances: impl Iterator<Item = CheckServiceNode>, links: &[GatewayService]) -> Vec<Summary> {
    fn of<'a>(all: &'a mut BTreeMap<String, Summary>, name: &str) -> &'a mut Summary {
        all.entry(name.to_owned()).or_insert_with(|| Summary { name: name.to_owned(), ..Summary::default() })
    }
    let mut all = BTreeMap::new();
    for row in instances {
        of(&mut all, row.service.name.as_str()).add_instance(&row);
        if row.service.kind == KIND_CONNECT_PROXY {
            of(&mut all, &row.service.proxy.destination_service_name).add_proxy(&row);
        }
    }
    for link in links {
        let Some(gateway) = all.get_mut(&link.gateway) else { continue };
        *gateway.gateway_config.associated_service_count.get_or_insert(0) += 1;
        if let Some(service) = all.get_mut(&link.service) {
            service.connected_with_gateway = service.instance_count > 0;
        }
    }
    all.into_values().collect()
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use lictor_rpc::testing::at;
    use lictor_types::query::Overview;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::Tested;

    fn on(name: &str, services: Value, checks: &[(&str, &str, &str)]) -> NodeContents {
        let node = json!({ "ID": "", "Node": name, "Address": "10.0.0.1", "Datacenter": "dc1" });
        let check = |(id, service, status): &(&str, &str, &str)| {
            serde_json::from_value(json!({ "CheckID": id, "ServiceID": service, "Status": status })).unwrap()
        };
        let (node, services) = (serde_json::from_value(node).unwrap(), serde_json::from_value(services).unwrap());
        NodeContents { node, services, checks: checks.iter().map(check).collect() }
    }

    fn api() -> Tested {
        let first = json!([
            { "ID": "w1", "Service": "web", "Tags": ["b", "a"], "Meta": { "external-source": "nomad" } },
            { "ID": "w2", "Service": "web", "Tags": ["a"] },
            { "ID": "p1", "Service": "web-proxy", "Kind": "connect-proxy", "Proxy": { "DestinationServiceName": "web" } },
        ]);
        let second = json!([{ "ID": "edge", "Service": "edge", "Kind": "ingress-gateway" }]);
        let checks = [("alive", "", "passing"), ("http", "w1", "warning"), ("listens", "p1", "critical")];
        let link = GatewayService { gateway: "edge".into(), service: "web".into(), ..GatewayService::default() };
        let overview = Overview { nodes: vec![on("n1", first, &checks), on("n2", second, &[])], links: vec![link] };
        Tested::responding(at(9, Answer::Overview(overview)))
    }

    async fn read(api: &Tested, path: &str) -> Value {
        let got = api.get(path).await;
        assert_eq!((got.status, got.header("x-consul-index")), (StatusCode::OK, "9"), "{}", got.body);
        serde_json::from_str(&got.body).unwrap()
    }

    #[tokio::test]
    async fn summary_counts_instance_proxy_and_node_checks_once() {
        let all = read(&api(), "/v1/internal/ui/services").await;
        let web = json!({
            "Name": "web", "Datacenter": "dc1", "Tags": ["a", "b"], "Nodes": ["n1", "n1"], "ExternalSources": ["nomad"],
            "InstanceCount": 2, "ChecksPassing": 1, "ChecksWarning": 1, "ChecksCritical": 1, "GatewayConfig": {},
            "TransparentProxy": false, "ConnectNative": false, "ConnectedWithProxy": true, "ConnectedWithGateway": true,
        });
        assert_eq!(all[1], web);
        assert_eq!(all[0]["GatewayConfig"], json!({ "AssociatedServiceCount": 1 }));
        assert_eq!((&all[2]["Kind"], &all[2]["ChecksWarning"]), (&json!("connect-proxy"), &json!(0)));
    }

    #[tokio::test]
    async fn filter_applies_to_nodes_and_instances() {
        let api = api();
        let nodes = read(&api, "/v1/internal/ui/nodes?filter=Services.Service==edge").await;
        assert_eq!((nodes.as_array().unwrap().len(), &nodes[0]["Node"]), (1, &json!("n2")));
        assert_eq!((&nodes[0]["Services"][0]["ID"], &nodes[0]["Checks"]), (&json!("edge"), &json!([])));
        let services = read(&api, "/v1/internal/ui/services?filter=Service.ID==w2").await;
        assert_eq!((services.as_array().unwrap().len(), &services[0]["InstanceCount"]), (1, &json!(1)));
        assert_eq!(api.get("/v1/internal/ui/nodes?filter=Nope==1").await.status, StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[tokio::test]
    async fn node_is_fetched_by_name() {
        let api = api();
        assert_eq!(read(&api, "/v1/internal/ui/node/n1").await["Checks"][1]["CheckID"], "http");
        assert_eq!(api.fake.asked.lock().reads[0].1, Query::Overview(Some("n1".parse().unwrap())));
        let empty = Tested::responding(at(9, Answer::Overview(Overview::default())));
        assert_eq!(empty.get("/v1/internal/ui/node/n1").await.status, StatusCode::NOT_FOUND);
        assert_eq!(empty.get("/v1/internal/ui/node/").await.body, "Missing node name");
    }
}
