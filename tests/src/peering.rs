//! Drives the HTTP APIs of two clusters that peer.

use serde_json::{Value, json};

use crate::http::{self, Response};
use crate::process::START_LIMIT;
use crate::{Agent, eventually};

/// One agent's HTTP API, with a token.
pub struct Api {
    address: String,
    token: String,
}

impl Api {
    /// Anonymous.
    pub fn of(agent: &Agent) -> Self {
        Self { address: format!("{}:8500", agent.address), token: String::new() }
    }

    /// The same API for another caller.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { address: self.address.clone(), token: token.to_owned() }
    }

    /// Sends `request`, such as `GET /v1/peerings`. `null` is no body.
    pub async fn send(&self, request: &str, body: Value) -> Response {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        http::send(&self.address, &self.token, request, &body).await.expect(request)
    }

    /// The JSON of a request that must succeed.
    pub async fn ok(&self, request: &str, body: Value) -> Value {
        let response = self.send(request, body).await;
        assert_eq!(response.status, 200, "{request}: {}", response.body);
        serde_json::from_str(&response.body).unwrap_or_default()
    }

    /// The JSON at `path`.
    pub async fn get(&self, path: &str) -> Value {
        self.ok(&format!("GET {path}"), Value::Null).await
    }

    /// Waits until the JSON at `path` meets a condition.
    pub async fn until(&self, path: &str, is_met: impl Fn(&Value) -> bool) {
        eventually(path, 2 * START_LIMIT, || async {
            let body = self.send(&format!("GET {path}"), Value::Null).await.body;
            if serde_json::from_str(&body).is_ok_and(|value| is_met(&value)) { Ok(()) } else { Err(body) }
        })
        .await;
    }

    /// Waits for a state of the peering with `peer`.
    pub async fn has_state(&self, peer: &str, state: &str) {
        self.until(&format!("/v1/peering/{peer}"), |peering| peering["State"] == state).await;
    }

    /// Exports exactly these services.
    pub async fn export(&self, peer: &str, services: &[&str]) {
        let services: Value =
            services.iter().map(|name| json!({"Name": name, "Consumers": [{"Peer": peer}]})).collect();
        self.ok("PUT /v1/config", json!({"Kind": "exported-services", "Name": "default", "Services": services})).await;
    }

    /// Lets `west` dial `east`, and returns the spent token.
    pub async fn peer(east: &Self, west: &Self) -> Value {
        let token = east.ok("POST /v1/peering/token", json!({"PeerName": "west"})).await["PeeringToken"].take();
        west.ok("POST /v1/peering/establish", json!({"PeerName": "east", "PeeringToken": token})).await;
        east.has_state("west", "ACTIVE").await;
        west.has_state("east", "ACTIVE").await;
        token
    }
}
