//! Reaches the servers with rights in one namespace: through one of its sidecars, with a token that views only it.

use futures_util::future::LocalBoxFuture;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::Api;
use kube::api::PostParams;
use lictor_client::ClientError;
use lictor_crds::v1alpha1::{ConsulDatacenter, Decision, Naming};
use lictor_types::viewer::{AUTH_METHOD, audience};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::naming::Scope;
use crate::servers::Servers;
use crate::sidecar::Sidecar;
use crate::tunnel::{Pods, Remote};
use crate::{Error, Result};

/// The shortest that Kubernetes issues.
const TOKEN_SECONDS: i64 = 600;

/// A login through a sidecar.
pub(crate) struct Viewer {
    sidecar: Sidecar,
    pub remote: Remote,
    pub token: String,
}

/// Connects to the datacenter of `caller`, or else of the namespace. A user who may not reach its servers gets the view
/// of that namespace.
pub(crate) fn connect<'a>(
    cluster: &'a Cluster,
    caller: Option<&'a Sidecar>,
) -> LocalBoxFuture<'a, Result<(Datacenter, Servers)>> {
    // Boxed, or `why` overflows the stack of an unoptimised build.
    Box::pin(connect_unboxed(cluster, caller))
}

async fn connect_unboxed(cluster: &Cluster, caller: Option<&Sidecar>) -> Result<(Datacenter, Servers)> {
    let directly = async {
        let datacenter = match caller {
            Some(caller) => cluster.datacenter_of(caller).await?,
            None => cluster.datacenter_of_workloads().await?,
        };
        let servers = Servers::connect(cluster, &datacenter).await?;
        Ok::<_, Error>((datacenter, servers))
    };
    let viewer = match directly.await {
        Err(error) if error.is_forbidden() => Viewer::log_in(cluster, caller, &error).await?,
        connected => return connected,
    };
    let mut servers = Servers::connect_to(cluster, viewer.remote.clone(), Some(viewer.token.clone())).await?;
    servers.is_viewer = true;
    Ok((viewer.datacenter(cluster, &servers).await?, servers))
}

impl Viewer {
    /// `denial` says why the user cannot reach the servers.
    pub(crate) async fn log_in(cluster: &Cluster, caller: Option<&Sidecar>, denial: &Error) -> Result<Self> {
        Self::try_log_in(cluster, caller).await.map_err(|error| {
            let namespace = cluster.namespace();
            let fix =
                if error.is_forbidden() { "; name a namespace with -n in which you have the role edit" } else { "" };
            Error::new(format!("{denial}\nfailed to view the namespace {namespace} instead: {error}{fix}"))
        })
    }

    async fn try_log_in(cluster: &Cluster, caller: Option<&Sidecar>) -> Result<Self> {
        let namespace = cluster.namespace();
        let is_chosen = |sidecar: &Sidecar| match caller {
            Some(caller) => caller.datacenter == sidecar.datacenter,
            None => cluster.chosen_datacenter.as_ref().is_none_or(|name| *name == sidecar.datacenter.name),
        };
        let sidecar = Sidecar::any(cluster, is_chosen).await?;
        let account = sidecar.pod.spec.as_ref().and_then(|it| it.service_account_name.as_deref()).unwrap_or("default");
        let audiences = vec![audience(&sidecar.datacenter.audience())];
        let spec = TokenRequestSpec { audiences, expiration_seconds: Some(TOKEN_SECONDS), bound_object_ref: None };
        let request = TokenRequest { spec, ..TokenRequest::default() };
        let accounts = Api::<ServiceAccount>::namespaced(cluster.client.clone(), namespace);
        let issued = accounts.create_token_request(account, &PostParams::default(), &request).await;
        let issued = issued.map_err(Error::during(format!("request a token of the ServiceAccount {account}")))?;

        let pods = Pods::Sidecars(sidecar.datacenter.clone());
        let remote = Remote { namespace: namespace.to_owned(), pods, port: sidecar.http_port() };
        let agent = Servers::connect_to(cluster, remote.clone(), None).await?;
        let login = json!({ "AuthMethod": AUTH_METHOD, "BearerToken": issued.status.map(|status| status.token) });
        let response = agent.client.post_json("/v1/acl/login", &[], &login).await.map_err(|error| match error {
            ClientError::Status { body, .. } if body.contains(AUTH_METHOD) => {
                Error::new("that needs servers of 0.4.0 or later")
            }
            error => Error::during("log in")(error),
        })?;
        let token: Value = serde_json::from_slice(&response).map_err(Error::during("decode the login's response"))?;
        let token = token["SecretID"].as_str().ok_or_else(|| Error::new("the login returned no token"))?.to_owned();
        Ok(Self { sidecar, remote, token })
    }

    /// What the sidecar knows of the ConsulDatacenter, which the user may not read.
    async fn datacenter(&self, cluster: &Cluster, servers: &Servers) -> Result<Datacenter> {
        // Without a token, the sidecar uses its own, which may read its agent.
        let agent = Servers::connect_to(cluster, self.remote.clone(), None).await?;
        let own: Value = agent.get("/v1/agent/self", &[]).await?;
        let is_default_allow = match own["DebugConfig"]["DefaultIntentionPolicy"].as_str() {
            Some(policy) => policy == "allow",
            // A sidecar up to 0.3.0 shows it only in a decision.
            None => {
                let strangers = [("source", "lictor.unknown"), ("destination", "lictor.unknown")];
                servers.get::<Value>("/v1/connect/intentions/check", &strangers).await?["Allowed"] == true
            }
        };
        let naming = if Scope::of_sidecar(&self.sidecar).is_namespaced { Naming::Namespaced } else { Naming::Service };
        let leader: String = servers.get("/v1/status/leader", &[]).await?;
        let resource = json!({
            "metadata": { "namespace": self.sidecar.datacenter.namespace, "name": self.sidecar.datacenter.name },
            "spec": {
                "datacenter": own["Config"]["Datacenter"],
                "inject": { "naming": naming },
                "acl": { "defaultIntention": if is_default_allow { Decision::Allow } else { Decision::Deny } },
            },
            "status": { "leader": Some(leader).filter(|leader| !leader.is_empty()) },
        });
        let resource = serde_json::from_value::<ConsulDatacenter>(resource);
        resource.map(Datacenter::from).map_err(Error::during("read the sidecar's settings"))
    }
}
