//! The last step of a call that leaves for a peer, whose intentions and pods cannot be read from here.

use lictor_client::encode_path;
use serde_json::Value;

use super::Trace;
use crate::Result;
use crate::checks::{Check, Outcome};

const STEP: &str = "peer";

impl Trace<'_> {
    /// Fails if the caller has no gateway to dial for `service`.
    pub(super) async fn check_peer(&self, service: &str, peer: &str) -> Result<Check> {
        let route = format!("the call goes to {service} of the peer {peer}");
        let peering = match self.servers.find::<Value>(&format!("/v1/peering/{}", encode_path(peer)), &[]).await {
            Ok(peering) => peering.unwrap_or_default(),
            // A team's token reads neither peerings nor imports.
            Err(error) => return Ok(Check::new(STEP, Outcome::Skipped, format!("{route}; {error}"))),
        };
        let state = peering["State"].as_str().unwrap_or("missing");
        let fix = "see the conditions of the PeeringAcceptor and the PeeringDialer, or run 'kubectl lictor peer'";
        if !matches!(state, "ACTIVE" | "FAILING") {
            return Ok(Check::failed(STEP, format!("{route}, but that peering is {state}"), fix));
        }
        let path = format!("/v1/health/connect/{}", encode_path(service));
        let gateways: Vec<Value> = self.servers.get(&path, &[("peer", peer)]).await?;
        Ok(if gateways.is_empty() {
            let fix = "in that cluster, list the service in ExportedServices, and set spec.gateways.mesh";
            Check::failed(STEP, format!("{route}, which exports no such service through a mesh gateway"), fix)
        } else if state == "FAILING" {
            Check::warning(STEP, format!("{route}, which is not connected: {}", peering["LastError"]), fix)
        } else {
            let message =
                format!("{route}, which exports it; it needs a healthy pod there, and an intention with a peer");
            Check::new(STEP, Outcome::Skipped, message)
        })
    }
}
