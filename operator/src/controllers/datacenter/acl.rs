//! Keeps the ACL objects behind `spec.acl`, `spec.dns`, `spec.monitoring` and `spec.federation` in the servers' state.
//!
//! Each is read first and written only if it differs, so a snapshot restore or a manual change is repaired. In a
//! secondary datacenter the tokens are local, because replication deletes a global one that the primary lacks.

use http::Method;
use serde_json::{Value, json};

use super::{Pass, federation};
use crate::k8s::digest::digest;
use crate::servers::{ServerError, Servers};

const ANONYMOUS_TOKEN: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002";
/// The accessor of the DNS token. It is fixed, so that the token can be found without its secret.
const DNS_ACCESSOR: &str = "6c696374-6f72-4000-8000-000000000053";
/// The same in a secondary, which also holds the primary's DNS token.
const SECONDARY_DNS_ACCESSOR: &str = "6c696374-6f72-4000-8001-000000000053";
/// The accessor of the token that reads upstreams in other datacenters.
const UPSTREAM_ACCESSOR: &str = "6c696374-6f72-4000-8000-000000000075";
/// The accessor of the operator's token in a secondary.
const MANAGEMENT_ACCESSOR: &str = "6c696374-6f72-4000-8001-000000000001";

const ANONYMOUS_READ: Policy<'static> = Policy {
    name: "lictor-anonymous-read",
    rules: "node_prefix \"\" { policy = \"read\" }\nservice_prefix \"\" { policy = \"read\" }\n",
};
const DNS: Policy<'static> = Policy {
    name: "lictor-dns",
    rules: "node_prefix \"\" { policy = \"read\" }\nservice_prefix \"\" { policy = \"read\" }\n\
            query_prefix \"\" { policy = \"read\" }\n",
};
const REPLICATION: Policy<'static> = Policy {
    name: "lictor-replication",
    rules: "acl = \"write\"\nmesh = \"read\"\n\
            service_prefix \"\" {\n  policy = \"read\"\n  intentions = \"read\"\n}\n",
};
/// Built into the servers.
const MANAGEMENT: Policy<'static> = Policy { name: "global-management", rules: "" };

struct Policy<'a> {
    name: &'a str,
    rules: &'a str,
}

/// The ACL API of the leader.
pub(super) struct Acls {
    servers: Servers,
    leader: i32,
    is_secondary: bool,
}

impl Acls {
    /// `None` without a leader. A secondary uses its replication token, because only a global token can write a policy.
    pub(super) fn of(pass: &Pass<'_>) -> Option<Self> {
        let (servers, leader) = pass.leader()?;
        let replication = federation::replication_token(pass);
        let servers = servers.with_token(replication.as_deref().unwrap_or(servers.token()));
        Some(Self { servers, leader, is_secondary: replication.is_some() })
    }

    /// Attaches or detaches the read policy of the anonymous token. Its other policies stay.
    pub(super) async fn sync_anonymous_read(&self, is_enabled: bool) -> Result<(), ServerError> {
        // A secondary's anonymous token is a copy of the primary's.
        if self.is_secondary {
            return Ok(());
        }
        if is_enabled {
            self.sync_policy(&ANONYMOUS_READ).await?;
        }
        let mut token = self.servers.at(self.leader).get(ANONYMOUS_TOKEN).await?;
        if links(&token, &ANONYMOUS_READ) == is_enabled {
            return Ok(());
        }
        let mut policies = token["Policies"].as_array().cloned().unwrap_or_default();
        policies.retain(|link| link["Name"] != ANONYMOUS_READ.name);
        policies.extend(is_enabled.then(|| json!({ "Name": ANONYMOUS_READ.name })));
        token["Policies"] = policies.into();
        self.put(ANONYMOUS_TOKEN, token).await
    }

    /// Creates the DNS token with `secret`, or revokes it if there is none.
    pub(super) async fn sync_dns_token(&self, secret: Option<&str>) -> Result<(), ServerError> {
        let accessor = if self.is_secondary { SECONDARY_DNS_ACCESSOR } else { DNS_ACCESSOR };
        self.sync_token(accessor, "DNS queries to the servers", &DNS, secret).await
    }

    /// Creates the token with which the servers of `datacenter` write their own nodes, or revokes it if there is none.
    pub(super) async fn sync_agent_token(&self, datacenter: &str, secret: Option<&str>) -> Result<(), ServerError> {
        let accessor = format!("6c696374-6f72-4003-8000-{:.12}", digest(&json!(datacenter)));
        let rules = format!("node_prefix \"{}-\" {{ policy = \"write\" }}\n", self.servers.names().server());
        let policy = Policy { name: &format!("lictor-servers-{datacenter}"), rules: &rules };
        self.sync_token(&accessor, "Agent token of the servers", &policy, secret).await
    }

    /// The same for the node agents, whose nodes are named like their pods, or have one of `node_names`.
    pub(super) async fn sync_node_agent_token(
        &self,
        datacenter: &str,
        node_names: &[&str],
        secret: Option<&str>,
    ) -> Result<(), ServerError> {
        let accessor = format!("6c696374-6f72-4004-8000-{:.12}", digest(&json!(datacenter)));
        let mut rules = format!(
            "node_prefix \"{}-\" {{ policy = \"write\" }}\nservice_prefix \"\" {{ policy = \"read\" }}\n",
            self.servers.names().node_agent()
        );
        rules.extend(node_names.iter().map(|name| format!("node \"{name}\" {{ policy = \"write\" }}\n")));

        let policy = Policy { name: &format!("lictor-node-agents-{datacenter}"), rules: &rules };
        self.sync_token(&accessor, "Agent token of the node agents", &policy, secret).await
    }

    /// Creates the global token with which servers read upstreams in other datacenters for their pods, or revokes it.
    pub(super) async fn sync_upstream_token(&self, secret: Option<&str>) -> Result<(), ServerError> {
        let policy = Policy { name: "lictor-remote-upstreams", ..ANONYMOUS_READ };
        self.sync_token(UPSTREAM_ACCESSOR, "Upstreams in other datacenters", &policy, secret).await
    }

    /// Creates the token with which a secondary replicates, or revokes it if there is no `secret`.
    pub(super) async fn sync_replication_token(
        &self,
        secondary: &str,
        secret: Option<&str>,
    ) -> Result<(), ServerError> {
        let accessor = format!("6c696374-6f72-4002-8000-{:.12}", digest(&json!(secondary)));
        self.sync_token(&accessor, &format!("Replication to {secondary}"), &REPLICATION, secret).await
    }

    /// Creates the operator's own token in a secondary, whose servers ignore `acl.tokens.initial_management`.
    pub(super) async fn sync_management_token(&self, secret: &str) -> Result<(), ServerError> {
        self.sync_token(MANAGEMENT_ACCESSOR, "Management of this datacenter", &MANAGEMENT, Some(secret)).await
    }

    /// Creates the token that reads the servers' metrics, or removes it and its policy if there is no `secret`. Both
    /// are named after `datacenter`, because federated datacenters share their ACLs.
    pub(super) async fn sync_metrics_token(&self, datacenter: &str, secret: Option<&str>) -> Result<(), ServerError> {
        let accessor = format!("6c696374-6f72-4001-8000-{:.12}", digest(&json!(datacenter)));
        let rules = format!("agent_prefix \"{}-\" {{ policy = \"read\" }}\n", self.servers.names().server());
        let name = format!("lictor-metrics-{datacenter}");
        if secret.is_none() {
            if self.find(&format!("/v1/acl/token/{accessor}")).await?.is_none() {
                return Ok(());
            }
            if let Some(policy) = self.find(&format!("/v1/acl/policy/name/{name}")).await? {
                let path = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap_or_default());
                self.servers.at(self.leader).send(Method::DELETE, &path, Value::Null).await?;
            }
        }
        self.sync_token(&accessor, "Scrapes of the servers", &Policy { name: &name, rules: &rules }, secret).await
    }

    async fn sync_token(
        &self,
        accessor: &str,
        purpose: &str,
        policy: &Policy<'_>,
        secret: Option<&str>,
    ) -> Result<(), ServerError> {
        if secret.is_some() && policy.name != MANAGEMENT.name {
            self.sync_policy(policy).await?;
        }
        let path = format!("/v1/acl/token/{accessor}");
        if let Some(token) = self.find(&path).await? {
            if token["SecretID"].as_str() == secret && links(&token, policy) {
                return Ok(());
            }
            self.servers.at(self.leader).send(Method::DELETE, &path, Value::Null).await?;
        }
        let Some(secret) = secret else { return Ok(()) };
        let token = json!({
            "AccessorID": accessor,
            "SecretID": secret,
            "Description": format!("{purpose}; managed by the Lictor operator"),
            "Policies": [{ "Name": policy.name }],
            "Local": self.is_secondary,
        });
        self.put("/v1/acl/token", token).await
    }

    async fn sync_policy(&self, Policy { name, rules }: &Policy<'_>) -> Result<(), ServerError> {
        let path = match self.find(&format!("/v1/acl/policy/name/{name}")).await? {
            Some(stored) if stored["Rules"] == *rules => return Ok(()),
            Some(stored) => format!("/v1/acl/policy/{}", stored["ID"].as_str().unwrap_or_default()),
            None => "/v1/acl/policy".to_owned(),
        };
        self.put(&path, json!({ "Name": name, "Description": "Managed by the Lictor operator", "Rules": rules })).await
    }

    /// As in Consul, a missing token is a 403 and a missing policy a 404.
    async fn find(&self, path: &str) -> Result<Option<Value>, ServerError> {
        match self.servers.at(self.leader).get(path).await {
            Err(error) if error.to_string().contains("ACL not found") => Ok(None),
            stored => stored.map(Some),
        }
    }

    async fn put(&self, path: &str, body: Value) -> Result<(), ServerError> {
        self.servers.at(self.leader).send(Method::PUT, path, body).await.map(drop)
    }
}

fn links(token: &Value, policy: &Policy<'_>) -> bool {
    token["Policies"].as_array().is_some_and(|links| links.iter().any(|link| link["Name"] == policy.name))
}
