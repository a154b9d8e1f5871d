//! Moves what programs have registered with an agent. Few of them register again, and only the agent runs their checks.
//!
//! Consul's API does not return a check's definition or a token, so they are read from the agent's data directory.

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt};
use lictor_client::Client;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::agent::{Agent, each};
use super::contents::string;
use super::{Adoption, switch};
use crate::output::some_of;
use crate::servers::{self, Servers, failed};
use crate::{Error, Result};

/// Those of one agent.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Registrations {
    /// The agent's name in the catalog.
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

impl Registrations {
    /// Those of its services and checks.
    pub(super) fn ids(&self) -> impl Iterator<Item = &str> {
        self.requests.iter().map(|request| string(&request.body["ID"]))
    }

    /// The checks that run a command in Consul's container.
    pub(super) fn scripts(&self) -> impl Iterator<Item = &str> {
        let is_script = |request: &&Request| request.body["ScriptArgs"].as_array().is_some_and(|args| !args.is_empty());
        self.requests.iter().filter(is_script).map(|request| string(&request.body["ID"]))
    }

    async fn send(&self, client: &Client, agent: &str) -> Result<()> {
        // The pod's readiness probe would show this up to 10 s later.
        let leader = client.get_json::<String>("/v1/status/leader", &[]).await;
        if leader.map_err(Error::during(format!("reach {agent}")))?.0.is_empty() {
            return Err(Error::new(format!("{agent} has no leader")));
        }

        for Request { path, body, token } in &self.requests {
            // The agent keeps the token for the catalog, so it must not get a stronger one.
            let mut query = Vec::from_iter(Some(("token", token.as_str())).filter(|_| !token.is_empty()));

            // A program that has registered since the switch has the newer definition.
            let list = if path.ends_with("/service/register") { "/v1/agent/services" } else { "/v1/agent/checks" };
            let listed = client.get_json::<Map<String, Value>>(list, &query).await;
            if listed.map_err(Error::during(format!("read {list} of {agent}")))?.0.contains_key(string(&body["ID"])) {
                continue;
            }

            if path.contains("/maintenance") {
                query.push(("enable", "true"));
            }

            let sent = client.put_bytes(path, &query, body.to_string().into()).await;
            sent.map_err(Error::during(format!("register {} with {agent}", body["ID"])))?;
        }
        Ok(())
    }
}

pub(super) async fn read_all(agents: &[Agent]) -> Result<Vec<Registrations>> {
    each(agents, read).await
}

async fn read(agent: &Agent) -> Result<Registrations> {
    let config = agent.config().await?;
    let script = format!(
        r#"cd '{}' && for file in services/* checks/*; do [ ! -f "$file" ] || cat "$file" || exit; done"#,
        string(&config["DataDir"])
    );
    let (files, services, checks) = tokio::try_join!(
        agent.shell(&script),
        agent.get::<Map<String, Value>>("/v1/agent/services"),
        agent.get::<Value>("/v1/agent/checks"),
    )?;

    let mut requests = Vec::new();
    for file in serde_json::Deserializer::from_str(&files).into_iter::<Value>() {
        // The parser's error could quote a token.
        let file = file.map_err(|_| Error::new(format!("pod {} has an unreadable registration", agent.name())))?;
        requests.push(request(file, &checks, config["ACLsEnabled"] == true));
    }

    let is_stored = |id: &&String| requests.iter().any(|request| request.body["ID"] == **id);
    let configured = Vec::from_iter(services.keys().filter(|id| !is_stored(id)));
    if !configured.is_empty() {
        return Err(Error::new(format!(
            "pod {} has services from its configuration files ({}): register them through the API instead",
            agent.name(),
            some_of(configured)
        )));
    }

    let host = Some(agent.host()).filter(|_| !agent.is_server());
    Ok(Registrations { node: string(&config["NodeName"]).to_owned(), host, requests })
}

/// The request that creates what a file of Consul's has. `checks` are the agent's, with their current status.
fn request(mut file: Value, checks: &Value, has_acls: bool) -> Request {
    // Without ACLs, Consul ignores a token, which Lictor would reject.
    let token = if has_acls { string(&file["Token"]).to_owned() } else { String::new() };

    if let Value::Object(mut service) = file["Service"].take() {
        for of_catalog in ["CreateIndex", "ModifyIndex", "PeerName", "Proxy", "Connect"] {
            service.remove(of_catalog);
        }
        let name = service.remove("Service").unwrap_or_default();
        service.insert("Name".to_owned(), name);

        return Request { path: "/v1/agent/service/register".to_owned(), body: service.into(), token };
    }

    let check = file["Check"].take();
    let id = string(&check["CheckID"]);
    let Value::Object(mut definition) = file["ChkType"].take() else {
        // Only maintenance has no definition.
        let path = match string(&check["ServiceID"]) {
            "" => "/v1/agent/maintenance".to_owned(),
            service => format!("/v1/agent/service/maintenance/{}", lictor_client::encode_id(service)),
        };
        return Request { path, body: json!({"ID": id}), token };
    };

    definition.retain(|field, _| !["CheckID", "ProxyHTTP", "ProxyGRPC"].contains(&field.as_str()));
    let mut body = Value::Object(definition);
    body["ID"] = id.into();
    body["Status"] = checks[id]["Status"].clone();
    for field in ["Name", "Notes", "ServiceID"] {
        body[field] = check[field].clone();
    }

    Request { path: "/v1/agent/check/register".to_owned(), body, token }
}

/// Registers everything with the agent of Lictor that has taken each one's place, and removes Consul's nodes.
pub(super) async fn move_to_lictor(adoption: &Adoption<'_>, all: &[Registrations]) -> Result<()> {
    let Adoption { cluster, datacenter, .. } = adoption;
    let lictor = Servers::connect(cluster, datacenter).await?;

    let move_one = async |(number, registrations): (usize, &Registrations)| {
        let attempt = async || {
            let pod = match &registrations.host {
                Some(host) if is_removed(adoption, host).await? => return Ok(()),
                Some(host) => pod_on(switch::lictor_agents(adoption).await?, host)?.name_any(),
                None => format!("{}-{}", datacenter.names.server(), number % datacenter.spec.servers.replicas as usize),
            };
            let agent = Servers::connect_to(cluster, servers::remote(datacenter, Some(pod.clone())), None).await?;
            registrations.send(&agent.client, &pod).await
        };
        adoption.until(&format!("the successor of {}", registrations.node), attempt).await?;

        let node = json!({"Node": registrations.node}).to_string();
        let removed = lictor.client.put_bytes("/v1/catalog/deregister", &[], node.into()).await;
        removed.map(drop).map_err(failed("deregister a node of Consul"))
    };
    each(all.iter().enumerate(), move_one).await.map(drop)
}

/// Registers everything with the new pods of Consul's node agents. Its servers still have theirs.
pub(super) async fn move_to_consul(adoption: &Adoption<'_>, all: &[Registrations]) -> Result<()> {
    let move_one = async |registrations: &Registrations| {
        let Some(host) = &registrations.host else { return Ok(()) };
        let attempt = async || {
            if is_removed(adoption, host).await? {
                return Ok(());
            }

            let mut pods = adoption.release.pods(adoption.cluster).await?;
            pods.retain(|pod| !super::release::is_server(pod));

            let agent = Agent::connect(adoption, pod_on(pods, host)?, None).await?;
            registrations.send(&agent.client, &agent.name()).await
        };
        adoption.until(&format!("Consul's agent on node {host}"), attempt).await
    };
    each(all, move_one).await.map(drop)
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
