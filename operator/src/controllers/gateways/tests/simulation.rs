//! A Gateway, its route and their Secrets under seeded mistakes, faults and restarts of the operator, in virtual time.
//!
//! Invariants
//! - After every transaction, no hostname and no route is served without its policy.
//! - A restart changes nothing that is served, and the new leader goes on publishing.
//!
//! `LICTOR_SEEDS` sets the number of seeds, and `LICTOR_SEED` runs one.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_route_table::Filter;
use lictor_runtime::{Rng, SeededRng};

use super::publishing::endpoints;
use super::*;
use crate::testing::number;

const EVENTS: usize = 12;
/// Longer than any backoff after the short faults of an event.
const SETTLING: Duration = Duration::from_secs(20);
const PROTECTED: &str = "pay.shop.test";

struct World {
    cluster: Cluster,
    rng: SeededRng,
    /// The seed and the events so far.
    trace: String,
}

#[tokio::test(start_paused = true)]
async fn every_seed_serves_only_with_policies_and_survives_restarts() {
    let count = number("LICTOR_SEEDS").unwrap_or(if number("LICTOR_FULL") == Some(1) { 1_000 } else { 25 });
    for seed in number("LICTOR_SEED").map_or(0..count, |seed| seed..seed + 1) {
        let mut world = World::start(seed).await;
        for event in 1..=EVENTS {
            world.change();
            world.disturb().await;
            if event % 4 == 0 {
                world.check_restart(event).await;
            }
            for rows in std::mem::take(&mut world.cluster.servers().history) {
                assert!(is_protected(&rows), "served without a policy: {}", world.trace);
            }
        }
    }
}

impl World {
    async fn start(seed: u64) -> Self {
        let mut world =
            Self { cluster: Cluster::new(), rng: SeededRng::new(seed), trace: format!("LICTOR_SEED={seed}") };
        world.cluster.hold_gateway("shop", json!({}));
        world.cluster.hold_route(json!({ "name": "edge" }), "web");
        let listener = json!({ "kind": "Gateway", "name": "edge", "sectionName": "pay" });
        let route = json!({ "kind": "HTTPRoute", "name": "web" });
        for (name, spec) in [
            ("pay", json!({ "targetRefs": [listener], "deniedCIDRs": ["0.0.0.0/0"] })),
            ("web", json!({ "targetRefs": [route], "basicAuth": { "secretRef": { "name": "pay" } } })),
        ] {
            world.cluster.hold(Kind::GatewayTrafficPolicy, "shop", name, json!({ "spec": spec }));
        }
        world.listen(json!({}));
        world.renew("any");
        world.renew("pay");
        world.cluster.run(5 * SECOND).await;
        world
    }

    fn draw(&mut self, choices: &[&'static str]) -> &'static str {
        let choice = choices[self.rng.below(choices.len() as u64) as usize];
        self.trace.extend([", ", choice]);
        choice
    }

    /// What a user does, rightly or not.
    fn change(&mut self) {
        match self.draw(&["listener", "any", "pay", "parameters", "class"]) {
            "listener" => match self.draw(&["valid", "renamed", "kinds", "mode"]) {
                "valid" => self.listen(json!({})),
                "renamed" => self.listen(json!({ "name": "payments" })),
                "kinds" => self.listen(json!({ "allowedRoutes": { "kinds": [{ "kind": "TCPRoute" }] } })),
                _ => self.listen(json!({ "tls": { "mode": "Passthrough" } })),
            },
            "class" | "parameters" if !self.cluster.api.contains(CLASS) => {
                let spec = json!({ "controllerName": lictor_gateway_api::CONTROLLER });
                self.cluster.hold(Kind::GatewayClass, "", "lictor", json!({ "spec": spec }));
            }
            "class" => self.delete(CLASS),
            "parameters" => match self.draw(&["valid", "invalid", "deleted"]) {
                "valid" => self.cluster.set_parameters(json!({
                    "replicas": self.rng.below(4),
                    "daemonSet": self.rng.below(4) == 0,
                    "trustedProxies": [format!("10.{}.0.0/16", self.rng.below(9))],
                    "allowExternalName": self.rng.below(2) == 0,
                    "minTLSVersion": "1.3",
                    "idleTimeout": "9s",
                })),
                "invalid" => self.cluster.set_parameters(json!({ "trustedProxies": ["none"] })),
                _ => self.delete(PARAMETERS),
            },
            secret => match self.draw(&["renewed", "garbled", "deleted"]) {
                "renewed" => self.renew(secret),
                "garbled" => self.write_secret(secret, json!({ "tls.crt": "", "auth": "" })),
                _ => self.delete(&secret_path(secret)),
            },
        }
    }

    /// Lets the operator take none, some or all of its steps, and may replace it then.
    async fn disturb(&mut self) {
        let fault = self.draw(&["healthy", "unseen", "killed", "slow Secrets", "no servers"]);
        match fault {
            "killed" => self.cluster.api.kill_after(Some(self.rng.below(4) as usize)),
            "slow Secrets" => self.cluster.api.hang("/secrets/"),
            _ => self.cluster.servers().is_down = fault == "no servers",
        }
        if fault != "unseen" {
            self.cluster.run(SECOND).await;
        }
        self.cluster.api.kill_after(None);
        self.cluster.api.resume();
        self.cluster.servers().is_down = false;
        // A request that hangs in the fake API server never ends.
        if fault == "slow Secrets" || self.draw(&["restart", "same leader"]) == "restart" {
            self.cluster.restart();
        }
    }

    async fn check_restart(&mut self, event: usize) {
        let Self { cluster, trace, .. } = self;
        let address = format!("10.1.1.{event}");
        cluster.run(SETTLING).await;
        cluster.take_written();
        cluster.api.take_writes();
        cluster.restart();
        cluster.run(5 * SECOND).await;
        let mut writes = cluster.api.take_writes();
        writes.retain(|it| !it.contains("gateway.networking.k8s.io"));
        assert_eq!([cluster.take_written(), writes].concat(), [""; 0], "a restart has written: {trace}");
        cluster.set_endpoints("shop", "web", &[&address]);
        cluster.run(SECOND).await;
        assert_eq!(endpoints(cluster), [format!("@{address}")], "the table is stale: {trace}");
    }

    /// Sets a listener for all names, and the protected one with `patch` merged into it.
    fn listen(&self, patch: Value) {
        let listener = |name: &str| json!({ "name": name, "port": 443, "protocol": "HTTPS", "tls": { "certificateRefs": [{ "name": name }] } });
        let mut pay = listener("pay");
        pay["hostname"] = PROTECTED.into();
        json_patch::merge(&mut pay, &patch);
        self.cluster.patch(GATEWAY, json!({ "spec": { "listeners": [listener("any"), pay] } }));
    }

    fn renew(&self, name: &str) {
        let issued = rcgen::generate_simple_self_signed([PROTECTED.to_owned()]).unwrap();
        let users = format!("user{}:$1$ab$wyi01ihNh74YfL/eJDXD/.", self.rng.below(9));
        let [chain, key, users] =
            [issued.cert.pem(), issued.signing_key.serialize_pem(), users].map(|it| STANDARD.encode(it));
        self.write_secret(name, json!({ "tls.crt": chain, "tls.key": key, "auth": users }));
    }

    fn write_secret(&self, name: &str, data: Value) {
        let uid = self.cluster.api.read(&secret_path(name), |it| it["metadata"]["uid"].clone());
        self.cluster.hold(Kind::Secret, "shop", name, json!({ "metadata": { "uid": uid }, "data": data }));
    }

    fn delete(&self, path: &str) {
        if self.cluster.api.contains(path) {
            self.cluster.api.lose(path);
        }
    }
}

fn secret_path(name: &str) -> String {
    format!("/api/v1/namespaces/shop/secrets/{name}")
}

fn is_protected(rows: &BTreeMap<String, String>) -> bool {
    rows.iter().all(|(key, value)| {
        match Row::decode(&key[SCOPE.len() + 1..], &STANDARD.decode(value).unwrap()).unwrap() {
            Row::Header(header) => {
                let serving =
                    [PROTECTED, ""].iter().find_map(|name| header.listeners.iter().find(|it| it.hostname == *name));
                serving.is_none_or(|it| matches!(it.filters[..], [Filter::AddressList(_) | Filter::Invalid { .. }]))
            }
            Row::Route(route) => matches!(route.rules[0].filters[..], [Filter::BasicAuth(_) | Filter::Invalid { .. }]),
            _ => true,
        }
    })
}
