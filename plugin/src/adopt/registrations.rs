//! Moves what programs have registered with an agent. Few of them register again, and only the agent runs their checks.
//!
//! Consul's API does not return a check's definition or a token, so they are read from the agent's data directory.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt};
use lictor_client::{Client, ClientError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::agent::{Agent, each};
use super::deregistrations::Deregistrations;
use super::{Adoption, nodes, restart, switch};
use crate::servers::{self, Servers};
use crate::{Error, Result};

/// Those of one agent.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Registrations {
    /// The node that has its services in Lictor's catalog until they are registered again.
    node: String,
    /// The Kubernetes node of a node agent; `None` for a server.
    host: Option<String>,
    /// Services come before their checks.
    requests: Vec<Request>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Request {
    path: String,
    body: Value,
    /// The one that it was registered with; empty for none.
    token: String,
}

/// A file in an agent's data directory. A definition is passed on with whatever fields its release of Consul has.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct File {
    #[serde(default)]
    token: String,
    service: Option<Map<String, Value>>,
    check: Option<Check>,
    chk_type: Option<Map<String, Value>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    name: String,
    notes: String,
    status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Verdict {
    allow: bool,
}

impl Request {
    fn field(&self, name: &str) -> &str {
        self.body[name].as_str().unwrap_or_default()
    }

    fn is_service(&self) -> bool {
        self.path.ends_with("/service/register")
    }

    /// The agent keeps the token for the catalog, so it must not get a stronger one.
    fn token_query(&self) -> Vec<(&str, &str)> {
        Vec::from_iter(Some(("token", self.token.as_str())).filter(|_| !self.token.is_empty()))
    }

    async fn send(&self, client: &Client) -> Result<(), ClientError> {
        let mut query = self.token_query();

        // A program that has registered since the switch has the newer definition.
        let list = if self.is_service() { "/v1/agent/services" } else { "/v1/agent/checks" };
        if client.get_json::<Map<String, Value>>(list, &query).await?.0.contains_key(self.field("ID")) {
            return Ok(());
        }

        if self.path.contains("/maintenance") {
            query.extend([("enable", "true"), ("reason", self.field("Notes"))]);
        }
        client.put_bytes(&self.path, &query, self.body.to_string().into()).await.map(drop)
    }
}

impl Registrations {
    /// Those of its services and checks.
    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        self.requests.iter().map(|request| request.field("ID"))
    }

    /// What would be rejected after the switch. `agent` is the one that has them.
    pub(super) async fn obstacles(&self, agent: &Agent) -> Result<Vec<String>> {
        let has_acls = agent.config().await?.has_acls();
        let mut obstacles = Vec::new();

        for request in &self.requests {
            let subject = format!("{} at pod {}", request.field("ID"), agent.name());
            if request.body["ScriptArgs"].as_array().is_some_and(|args| !args.is_empty()) {
                obstacles.push(format!("Lictor's agents run no script: replace the check {subject}"));
            }
            if has_acls && !self.is_allowed(request, agent).await? {
                obstacles.push(format!(
                    "the token of {subject} is deleted or lacks its right: register it again with a valid one"
                ));
            }
        }
        Ok(obstacles)
    }

    /// Empty for a check of the node, and `None` if the service is from a configuration file.
    fn service_name(&self, request: &Request) -> Option<&str> {
        let id = request.field(if request.is_service() { "ID" } else { "ServiceID" });
        if id.is_empty() {
            return Some("");
        }

        let service = self.requests.iter().find(|other| other.is_service() && other.field("ID") == id)?;
        Some(service.field("Name"))
    }

    /// Whether a client has deregistered what `request` registers.
    async fn is_deregistered(&self, request: &Request, deregistrations: &Deregistrations<'_>) -> Result<bool> {
        // Without the name, the agent could not check that client's right.
        let Some(service) = self.service_name(request) else { return Ok(false) };

        let kind = if request.is_service() { "service-id" } else { "check-id" };
        let mut query = request.token_query();
        query.extend([(kind, request.field("ID")), ("service", service)]);
        deregistrations.contain(request.field("ID"), &query).await
    }

    async fn is_allowed(&self, request: &Request, agent: &Agent) -> Result<bool> {
        let rights = match self.service_name(request) {
            Some("") => json!([{"Resource": "node", "Segment": self.node, "Access": "write"}]),
            Some(service) => json!([{"Resource": "service", "Segment": service, "Access": "write"}]),
            // The service is from a configuration file, so only the token's existence is checked.
            None => json!([]),
        };

        let operation = format!("try the token of {} at pod {}", request.field("ID"), agent.name());
        let response =
            match agent.client_with(&request.token)?.post_json("/v1/internal/acl/authorize", &[], &rights).await {
                Err(ClientError::Status { status: 403, .. }) => return Ok(false),
                response => response.map_err(Error::during(&operation))?,
            };
        let verdicts: Option<Vec<Verdict>> = serde_json::from_slice(&response).map_err(Error::during(&operation))?;
        Ok(verdicts.iter().flatten().all(|verdict| verdict.allow))
    }

    /// Moves its services in the imported catalog to an interim node.
    pub(super) async fn vacate(&mut self, lictor: &Servers) -> Result<()> {
        nodes::vacate(lictor, &self.node).await?;
        self.node = nodes::interim_name(&self.node);
        Ok(())
    }

    /// Returns the requests that `agent` has rejected, each with the cause. They hold up no other.
    async fn send(&self, client: &Client, agent: &str, deregistrations: &Deregistrations<'_>) -> Result<Vec<String>> {
        // The pod's readiness probe would show this up to 10 s later.
        let leader = client.get_json::<String>("/v1/status/leader", &[]).await;
        if leader.map_err(Error::during(format!("reach {agent}")))?.0.is_empty() {
            return Err(Error::new(format!("{agent} has no leader")));
        }

        let mut rejections = Vec::new();
        let mut absent_services = BTreeSet::new();
        for request in &self.requests {
            let id = request.field("ID");
            if absent_services.contains(request.field("ServiceID")) {
                continue;
            }
            if self.is_deregistered(request, deregistrations).await? {
                if request.is_service() {
                    absent_services.insert(id);
                }
                continue;
            }

            match request.send(client).await {
                Err(ClientError::Status { status: 400 | 403 | 404 | 413, body }) => {
                    rejections.push(format!("{id} at pod {agent}: {}", body.trim()));
                    if request.is_service() {
                        absent_services.insert(id);
                    }
                }
                sent => sent.map_err(Error::during(format!("register {id} with {agent}")))?,
            }
        }
        Ok(rejections)
    }
}

/// Definitions in configuration files are not among them: they move with that configuration.
pub(super) async fn read(agent: &Agent) -> Result<Registrations> {
    let config = agent.config().await?;
    let directories = ["services", "checks"].map(|name| format!("{}/{name}", config.data_dir));
    let directories = directories.each_ref().map(String::as_str);
    let (files, checks) = tokio::try_join!(agent.files(&directories), agent.get("/v1/agent/checks"))?;

    let mut requests = Vec::new();
    for (path, content) in files.iter().filter(|(path, _)| !path.ends_with(".tmp")) {
        // The parser's error could quote a token.
        let file = serde_json::from_str(content)
            .map_err(|_| Error::new(format!("{path} of pod {} is unreadable", agent.name())))?;
        requests.push(request(file, &checks, config.has_acls()));
    }

    let host = Some(agent.host()).filter(|_| !agent.is_server());
    Ok(Registrations { node: config.node_name, host, requests })
}

/// The request that creates what a file of Consul's has. `checks` are the agent's, with their current status.
fn request(file: File, checks: &BTreeMap<String, Check>, has_acls: bool) -> Request {
    // Without ACLs, Consul ignores a token.
    let token = if has_acls { file.token } else { String::new() };

    if let Some(mut service) = file.service {
        for of_catalog in ["CreateIndex", "ModifyIndex", "PeerName", "Proxy", "Connect"] {
            service.remove(of_catalog);
        }
        let name = service.remove("Service").unwrap_or_default();
        service.insert("Name".to_owned(), name);

        return Request { path: "/v1/agent/service/register".to_owned(), body: service.into(), token };
    }

    let Check { id, service_id, name, notes, .. } = file.check.unwrap_or_default();
    let path = match (&file.chk_type, service_id.as_str()) {
        (Some(_), _) => "/v1/agent/check/register".to_owned(),
        // Only maintenance has no definition.
        (None, "") => "/v1/agent/maintenance".to_owned(),
        (None, service) => format!("/v1/agent/service/maintenance/{}", lictor_client::encode_id(service)),
    };

    let mut body = file.chk_type.unwrap_or_default();
    body.retain(|field, _| !["CheckID", "ProxyHTTP", "ProxyGRPC"].contains(&field.as_str()));
    let status = checks.get(&id).map(|check| check.status.clone()).unwrap_or_default();
    for (field, value) in [("ID", id), ("Name", name), ("Notes", notes), ("ServiceID", service_id), ("Status", status)]
    {
        body.insert(field.to_owned(), value.into());
    }

    Request { path, body: body.into(), token }
}

/// Registers everything with the agent of Lictor that has taken each one's place, and removes the interim nodes.
/// Returns the rejections.
pub(super) async fn move_to_lictor(adoption: &Adoption<'_>, all: &[Registrations]) -> Result<Vec<String>> {
    let Adoption { cluster, datacenter, .. } = adoption;
    let lictor = adoption.lictor().await?;

    let move_one = async |(number, registrations): (usize, &Registrations)| {
        let attempt = async || {
            let pod = match &registrations.host {
                Some(host) if is_removed(adoption, host).await? => return Ok(Vec::new()),
                Some(host) => pod_on(switch::lictor_agents(adoption).await?, host)?.name_any(),
                None => format!("{}-{}", datacenter.names.server(), number % datacenter.spec.servers.replicas as usize),
            };
            let agent = Servers::connect_to(cluster, servers::remote(datacenter, Some(pod.clone())), None).await?;
            if registrations.host.is_some() {
                let deregistrations = Deregistrations { agents: vec![&agent.client], ambiguous: BTreeSet::new() };
                return registrations.send(&agent.client, &pod, &deregistrations).await;
            }

            // A Service leads a client to any of the servers.
            let servers = restart::ready_servers(adoption, None).await?;
            let other_servers = all.iter().filter(|other| other.host.is_none() && other.node != registrations.node);
            let deregistrations = Deregistrations {
                agents: servers.iter().map(|server| &server.client).collect(),
                ambiguous: other_servers.flat_map(Registrations::ids).collect(),
            };
            registrations.send(&agent.client, &pod, &deregistrations).await
        };
        let rejections = adoption.until(&format!("the successor of {}", registrations.node), attempt).await?;

        adoption.until("Lictor's servers", async || nodes::remove(&lictor, &registrations.node).await).await?;
        Ok(rejections)
    };
    Ok(each(all.iter().enumerate(), move_one).await?.concat())
}

/// Registers everything with the new pods of Consul's node agents. Its servers still have theirs.
/// Returns the rejections.
pub(super) async fn move_to_consul(adoption: &Adoption<'_>, all: &[Registrations]) -> Result<Vec<String>> {
    let move_one = async |registrations: &Registrations| {
        let Some(host) = &registrations.host else { return Ok(Vec::new()) };
        let attempt = async || {
            if is_removed(adoption, host).await? {
                return Ok(Vec::new());
            }

            let mut pods = adoption.release.pods(adoption.cluster).await?;
            pods.retain(|pod| !super::release::is_server(pod));

            let agent = Agent::connect(adoption, pod_on(pods, host)?, None).await?;
            registrations.send(&agent.client, &agent.name(), &Deregistrations::default()).await
        };
        adoption.until(&format!("Consul's agent on node {host}"), attempt).await
    };
    Ok(each(all, move_one).await?.concat())
}

/// Whether the node `host` has left the cluster, and its services with it.
async fn is_removed(adoption: &Adoption<'_>, host: &str) -> Result<bool> {
    let node = Api::<Node>::all(adoption.cluster.client.clone()).get_metadata_opt(host).await;
    Ok(node.map_err(Error::during(format!("read node {host}")))?.is_none())
}

fn pod_on(pods: Vec<Pod>, host: &str) -> Result<Pod> {
    let is_on_host = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(host);
    let pod = pods.into_iter().find(|pod| is_on_host(pod) && pod.metadata.deletion_timestamp.is_none());

    pod.ok_or_else(|| Error::new(format!("node {host} has no agent")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rejected_service_holds_up_no_other_request() {
        let files = [
            json!({"Service": {"ID": "web-1", "Service": "web"}}),
            json!({"Check": {"CheckID": "of-web", "ServiceID": "web-1"}}),
            json!({"Check": {"CheckID": "disk"}, "ChkType": {"TTL": 1}}),
            json!({"Check": {"CheckID": "_node_maintenance"}}),
        ];
        let requests = files.map(|file| request(serde_json::from_value(file).unwrap(), &BTreeMap::new(), true));
        let registrations = Registrations { node: "n1".into(), host: None, requests: requests.into() };

        // Every other path gets 404.
        let served = [
            ("status/leader", r#""a""#),
            ("agent/services", "{}"),
            ("agent/checks", "{}"),
            ("agent/check/register", ""),
        ];
        let agent =
            Servers::fake(served.into_iter().map(|(path, body)| (format!("/v1/{path}"), body.into())).collect());

        let rejections = async |agents: &[&Client], ambiguous: &[&str]| {
            let deregistrations =
                Deregistrations { agents: agents.into(), ambiguous: ambiguous.iter().copied().collect() };
            registrations.send(&agent.client, "p", &deregistrations).await.unwrap()
        };
        assert_eq!(rejections(&[&agent.client], &[]).await, ["web-1 at pod p: ", "_node_maintenance at pod p: "]);

        // What is deregistered at any server is not sent, unless its ID is ambiguous.
        let other = Servers::fake([("/v1/internal/deregistered".to_owned(), "true".into())].into());
        assert_eq!(rejections(&[&agent.client, &other.client], &["web-1"]).await, ["web-1 at pod p: "]);
    }
}
