//! Saves and restores the spooled snapshot through the servers' HTTP API.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::time::Duration;

use lictor_client::{Client, ClientError, ClientSettings, encode_path};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Fault, Worker, body, spool_error};
use crate::backup_job::task::{Problem, Reason, Servers, TOKEN_VARIABLE};

/// How long the servers may send nothing. They give up on a piece after five minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6 * 60);
/// The prefix of the lines of an import report that name omitted rows.
const LEFT_OUT: &str = "Left out: ";
/// `ServiceMeta["managed-by"]` of the instances that consul-k8s registered begins with this.
const CONSUL_K8S: &str = "consul-k8s";

/// Writes a consistent snapshot to the spool.
pub(super) async fn save(worker: &Worker<'_>, servers: &Servers) -> Result<(), Problem> {
    let client = client(worker, servers)?;
    let failed = |error: &dyn std::fmt::Display| {
        Fault::Transient(Problem::new(Reason::ServerError, format!("failed to save a snapshot: {error}")))
    };
    let attempt = async || {
        let mut file = File::create(&worker.spool).map_err(|error| Fault::Permanent(spool_error(error)))?;
        let mut reply = client.get_stream("/v1/snapshot", &[]).await.map_err(|error| failed(&error))?;
        loop {
            let next = timeout(IDLE_TIMEOUT, reply.next()).await.map_err(|error| failed(&error))?;
            let Some(bytes) = next.map_err(|error| failed(&error))? else { return Ok(()) };
            file.write_all(&bytes).map_err(|error| Fault::Permanent(spool_error(error)))?;
        }
    };
    worker.retry(attempt).await
}

/// The mesh's trust domain, which identifies the servers' state. Servers without a mesh have none.
pub(super) async fn trust_domain(worker: &Worker<'_>, servers: &Servers) -> Option<String> {
    let (roots, _) = client(worker, servers).ok()?.get_json::<Value>("/v1/connect/ca/roots", &[]).await.ok()?;
    roots["TrustDomain"].as_str().filter(|domain| !domain.is_empty()).map(str::to_owned)
}

/// Sends the spooled snapshot once, and returns what the restore omitted.
pub(super) async fn restore(worker: &Worker<'_>, servers: &Servers, is_consul: bool) -> Result<Vec<String>, Problem> {
    let client = client(worker, servers)?;
    let failed = |message: String| Problem::new(Reason::ServerError, message);
    // This needs a leader and the token, and unlike the restore it is safe to repeat.
    let probe = async || {
        let probed = client.get_bytes("/v1/acl/token/self", &[]).await;
        probed.map_err(|error| Fault::Transient(failed(format!("{error}; nothing was changed"))))
    };
    worker.retry(probe).await?;
    let file = File::open(&worker.spool).map_err(spool_error)?;
    let mut reply = client.put_stream("/v1/snapshot", &[], body(file)).await.map_err(|error| match error {
        ClientError::Status { body, .. } => failed(format!("the servers did not restore the snapshot: {body}")),
        error => failed(format!("{error}; the restore may have taken effect, but never in part")),
    })?;
    let mut report = Vec::new();
    // The status has already reported that the restore took effect, so a broken report is no failure.
    while let Ok(Ok(Some(bytes))) = timeout(IDLE_TIMEOUT, reply.next()).await {
        report.extend_from_slice(&bytes);
    }
    let report = String::from_utf8_lossy(&report);
    let mut left_out = Vec::new();
    if is_consul {
        // The leader creates the management token again a moment after the restore, so the first attempt may fail.
        let attempt = async || remove_pods(&client).await.map_err(|it| Fault::Transient(failed(it.to_string())));
        match worker.retry(attempt).await {
            Ok(0) => {}
            Ok(count) => left_out.push(format!("{count} Service: consul-k8s registered them for its own pods")),
            Err(problem) => {
                left_out.push(format!("deregister the instances of consul-k8s by hand: {}", problem.message))
            }
        }
    }
    left_out.extend(report.lines().filter_map(|line| line.strip_prefix(LEFT_OUT)).map(str::to_owned));
    Ok(left_out)
}

/// Deregisters the instances of consul-k8s, which nothing here would keep up to date. Returns their number.
async fn remove_pods(client: &Client) -> Result<usize, ClientError> {
    // With a token that is not known yet, this fails instead of listing nothing.
    client.get_bytes("/v1/acl/token/self", &[]).await?;
    let (services, _) = client.get_json::<BTreeMap<String, Value>>("/v1/catalog/services", &[]).await?;
    let mut count = 0;
    for service in services.keys() {
        let path = format!("/v1/catalog/service/{}", encode_path(service));
        for instance in client.get_json::<Vec<Value>>(&path, &[]).await?.0 {
            if instance["ServiceMeta"]["managed-by"].as_str().is_some_and(|by| by.starts_with(CONSUL_K8S)) {
                let request = json!({ "Node": instance["Node"], "ServiceID": instance["ServiceID"] });
                client.put_json::<_, Value>("/v1/catalog/deregister", &[], &request).await?;
                count += 1;
            }
        }
    }
    Ok(count)
}

fn client(worker: &Worker<'_>, servers: &Servers) -> Result<Client, Problem> {
    let settings = ClientSettings {
        address: servers.address.clone(),
        ca_pem: servers.ca_pem.clone(),
        token: (worker.variable)(TOKEN_VARIABLE).map(|token| token.trim().to_owned()),
        ..ClientSettings::default()
    };
    Client::new(settings).map_err(|error| Problem::new(Reason::ServerError, error.to_string()))
}
