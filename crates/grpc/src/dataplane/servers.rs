//! `serverdiscovery.ServerDiscoveryService`: watches the set of servers.

use std::sync::Arc;

use axum::Router;
use futures_util::Stream;
use lictor_agent_core::Agent;
use lictor_types::query::ServiceQuery;
use lictor_types::rpc::{Operation, RaftServer, Report};
use lictor_types::{Answer, CheckServiceNode, Credential, Query, Read};
use tonic::{Request, Status};

use super::{credential, watch};

/// The path of the service's only method.
const WATCH_SERVERS: &str = "/hashicorp.consul.serverdiscovery.ServerDiscoveryService/WatchServers";

/// `WatchServersRequest` of Consul's `serverdiscovery.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct WatchServersRequest {
    /// Whether to return WAN addresses.
    #[prost(bool, tag = "1")]
    wan: bool,
}

/// `WatchServersResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct WatchServersResponse {
    /// The healthy servers.
    #[prost(message, repeated, tag = "1")]
    servers: Vec<Server>,
}

/// `Server`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Server {
    /// Its node id.
    #[prost(string, tag = "1")]
    id: String,
    /// The host only: the client chooses the port.
    #[prost(string, tag = "2")]
    address: String,
    /// The compatible Consul version, or empty if the catalog entry is not visible.
    #[prost(string, tag = "3")]
    version: String,
}

impl Server {
    fn of_catalog(instance: &CheckServiceNode, wan: bool) -> Self {
        let node = &instance.node;
        let far = node.tagged_addresses.get("wan").filter(|_| wan);
        Self {
            id: node.id.clone(),
            address: far.unwrap_or(&node.address).clone(),
            version: instance.service.meta.get("version").cloned().unwrap_or_default(),
        }
    }

    fn of_raft(server: RaftServer) -> Self {
        let address = server.server.address;
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        Self { id: server.server.id, address: host.trim_matches(['[', ']']).to_owned(), version: String::new() }
    }
}

pub(super) fn routes(agent: &Arc<Agent>) -> Router {
    Router::new().route(WATCH_SERVERS, crate::streaming(agent, watch_servers))
}

fn watch_servers(
    agent: Arc<Agent>,
    request: Request<WatchServersRequest>,
) -> impl Stream<Item = Result<WatchServersResponse, Status>> {
    let servers = ServiceQuery::all("consul".parse().expect("a constant that is a legal service name"));
    let query = Query::HealthService(ServiceQuery { passing: true, ..servers });
    let wan = request.get_ref().wan;
    watch(agent, credential(&request), query, move |agent, read| shown(agent, wan, read))
}

/// The healthy servers in the catalog. Any valid token may list all servers, so this falls back to the Raft peers if
/// the token cannot read the catalog.
async fn shown(agent: Arc<Agent>, wan: bool, read: Read) -> Result<WatchServersResponse, Status> {
    let Answer::CheckServiceNodes(instances) = &read.answer else { return Err(crate::unexpected_response()) };
    let mut servers: Vec<Server> = instances.iter().map(|instance| Server::of_catalog(instance, wan)).collect();
    if servers.is_empty() || read.filtered_by_acls {
        let status = agent.datacenter.operate(&Credential::anonymous(), Operation::Status).await;
        let Report::Status(status) = status.map_err(crate::refused)? else {
            return Err(crate::unexpected_response());
        };
        servers = status.servers.into_iter().map(Server::of_raft).collect();
    }
    if servers.is_empty() {
        return Err(Status::unavailable("the servers have not formed a cluster yet; try again in a moment"));
    }
    servers.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(WatchServersResponse { servers })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_agent_core::testing::{ACLS, agent};
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_runtime::Tasks;
    use lictor_types::{ApiError, NodeService};
    use serde_json::json;
    use tonic::{Code, Streaming};

    use super::*;
    use crate::client::{connect, listen};

    fn row(id: &str) -> CheckServiceNode {
        let node = json!({
            "ID": id, "Node": id, "Address": format!("{id}.near"), "Datacenter": "dc1",
            "TaggedAddresses": { "wan": format!("{id}.far") },
        });
        let mut service = NodeService::new("consul".parse().unwrap());
        service.meta.insert("version".into(), "1.21.4".into());
        CheckServiceNode { node: serde_json::from_value(node).unwrap(), service, checks: Vec::new() }
    }

    fn rows(index: u64, ids: &[&str]) -> Result<Read, ApiError> {
        at(index, Answer::CheckServiceNodes(ids.iter().copied().map(row).collect::<Vec<_>>().into()))
    }

    async fn watched(agent: &Arc<Agent>, wan: bool, token: &str, tasks: &Tasks) -> Streaming<WatchServersResponse> {
        listen(&connect(agent, tasks).await, WATCH_SERVERS, token, WatchServersRequest { wan }).await
    }

    async fn addresses(stream: &mut Streaming<WatchServersResponse>) -> Vec<String> {
        let response = stream.message().await.unwrap().unwrap();
        response.servers.into_iter().map(|server| server.address).collect()
    }

    #[tokio::test]
    async fn watch_servers_streams_initial_set_and_changes() {
        let fake = FakeDatacenter::answering(rows(5, &["b", "a"]));
        fake.reads.lock().extend([rows(6, &["a", "b"]), rows(7, &["a"])]);
        let (agent, tasks) = (agent(&fake, ""), Tasks::new());
        let mut stream = watched(&agent, false, "", &tasks).await;
        assert_eq!(addresses(&mut stream).await, ["a.near", "b.near"]);
        assert_eq!(addresses(&mut stream).await, ["a.near"]);
        let waited: Vec<_> = fake.asked.lock().reads.iter().map(|it| it.2.block.map(|block| block.after.0)).collect();
        assert_eq!(waited[..3], [None, Some(5), Some(6)]);
        let mut far = watched(&agent, true, "", &tasks).await;
        assert_eq!(addresses(&mut far).await, ["a.far"]);
        drop((stream, far));
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn token_without_catalog_access_gets_raft_peers() {
        let shown_in_part = rows(5, &["a"]).map(|read| Read { filtered_by_acls: true, ..read });
        let fake = FakeDatacenter::answering(shown_in_part);
        let tasks = Tasks::new();
        let mut stream = watched(&agent(&fake, ACLS), false, "of-a-pod", &tasks).await;
        assert_eq!(addresses(&mut stream).await, ["10.0.0.1"]);
        drop(stream);
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn missing_or_unknown_token_is_unauthenticated() {
        let fake = FakeDatacenter::answering(Err(ApiError::acl_not_found()));
        let (agent, tasks) = (agent(&fake, ACLS), Tasks::new());
        for (token, message, reads) in
            [("", "x-consul-token", 0), ("anonymous", "x-consul-token", 0), ("x", "ACL not found", 1)]
        {
            let refused = watched(&agent, false, token, &tasks).await.message().await.unwrap_err();
            assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
            assert!(refused.message().contains(message), "{refused}");
            assert_eq!(fake.asked.lock().reads.len(), reads);
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
