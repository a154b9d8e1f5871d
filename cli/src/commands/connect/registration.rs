//! Self-registration of the built-in proxy for as long as it runs.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::{Client, ClientError, encode_path};
use lictor_runtime::{SystemRng, Tasks};
use lictor_types::service::KIND_CONNECT_PROXY;
use serde_json::{Value, json};

use super::proxy::RETRY;

/// TTL of the proxy's health check.
const TTL: &str = "30s";
/// Heartbeat interval. Two heartbeats may be lost within the TTL.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The proxy's registration, with the same names as Consul's built-in proxy uses.
pub(super) struct Registration {
    client: Client,
    id: String,
    check: String,
    definition: Value,
}

impl Registration {
    /// Describes the proxy of `service` at `listens`. A non-empty `suffix` is appended to its ID.
    pub(super) fn new(client: Client, service: &str, listens: SocketAddr, suffix: &str) -> Self {
        let name = format!("{service}-proxy");
        let mut registration = Self::of_kind(client, KIND_CONNECT_PROXY, &name, listens, suffix);
        registration.definition["Proxy"] = json!({ "DestinationServiceName": service });
        registration
    }

    /// Describes a proxy or gateway `name` at `listens`. A non-empty `suffix` is appended to its ID.
    pub(super) fn of_kind(client: Client, kind: &str, name: &str, listens: SocketAddr, suffix: &str) -> Self {
        let id = if suffix.is_empty() { name.to_owned() } else { format!("{name}-{suffix}") };
        let check = format!("{id}-ttl");
        // For a wildcard IP, leave the address empty so that the node's applies.
        let address = if listens.ip().is_unspecified() { String::new() } else { listens.ip().to_string() };
        let definition = json!({
            "Kind": kind,
            "ID": id,
            "Name": name,
            "Address": address,
            "Port": listens.port(),
            "Check": { "CheckID": check, "Name": "proxy heartbeat", "TTL": TTL, "Status": "passing" },
        });
        Self { client, id, check, definition }
    }

    /// Adds a tagged address. An empty host stands for the instance's.
    pub(super) fn tag_address(&mut self, tag: &str, host: &str, port: u16) {
        self.definition["TaggedAddresses"][tag] = json!({ "Address": host, "Port": port });
    }

    /// Keeps the proxy registered and passing until `tasks` stop, then deregisters it. Not cancel safe: dropping the
    /// future can leak an in-flight registration.
    pub(super) async fn run(self, tasks: Tasks) {
        let (mut is_registered, mut failures) = (false, 0u32);
        loop {
            let delay = match self.heartbeat(is_registered).await {
                Ok(()) => {
                    (is_registered, failures) = (true, 0);
                    HEARTBEAT_INTERVAL
                }
                Err(error) => {
                    tracing::warn!(id = self.id, %error, "proxy registration or heartbeat failed; retrying");
                    let delay = RETRY.after(failures, &SystemRng);
                    (is_registered, failures) = (false, failures.saturating_add(1));
                    delay
                }
            };
            tokio::select! {
                biased;
                () = tasks.stopping() => break,
                () = tokio::time::sleep(delay) => {}
            }
        }
        let path = format!("/v1/agent/service/deregister/{}", encode_path(&self.id));
        if let Err(error) = self.client.put_bytes(&path, &[], Bytes::new()).await {
            tracing::warn!(id = self.id, %error, "failed to deregister proxy");
        }
    }

    /// Sends a heartbeat, registering the proxy first if needed.
    async fn heartbeat(&self, is_registered: bool) -> Result<(), ClientError> {
        if !is_registered {
            let definition = self.definition.to_string().into();
            self.client.put_bytes("/v1/agent/service/register", &[], definition).await?;
        }
        let path = format!("/v1/agent/check/pass/{}", encode_path(&self.check));
        self.client.put_bytes(&path, &[], Bytes::new()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const REGISTER: &str = "PUT /v1/agent/service/register";
    const PASS: &str = "PUT /v1/agent/check/pass/web-proxy-2-ttl";
    const DEREGISTER: &str = "PUT /v1/agent/service/deregister/web-proxy-2";

    fn registration(fake: &Fake, listens: &str) -> Registration {
        Registration::new(fake.api().client().clone(), "web", listens.parse().unwrap(), "2")
    }

    #[tokio::test]
    async fn proxy_registers_and_deregisters_on_stop() {
        let fake = Fake::responding(&[(REGISTER, 200, ""), (PASS, 200, ""), (DEREGISTER, 200, "")]).await;
        let tasks = Tasks::new();
        tasks.cancel();
        registration(&fake, "127.0.0.1:8443").run(tasks).await;
        assert_eq!(fake.requests(), [REGISTER, PASS, DEREGISTER]);
    }

    #[tokio::test]
    async fn wildcard_listener_registers_empty_address() {
        let fake = Fake::responding(&[]).await;
        let address = |listens| registration(&fake, listens).definition["Address"].clone();
        assert_eq!((address("0.0.0.0:8443"), address("10.0.0.1:8443")), (json!(""), json!("10.0.0.1")));
    }
}
