//! Running sidecars when the servers' state or settings are replaced.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Tasks;
use lictor_types::Action;
use tokio::time::{interval, timeout};

use super::lifecycle::{CLUSTER_ID, FakeServer, any_port, application, call, settings, start};
use crate::testing::{LIMIT, Servers, intention};
use crate::{Sidecar, UpstreamSpec};

/// The time in which a sidecar must be registered again.
const GAP: Duration = Duration::from_secs(5);

/// `api` calls `web`.
struct Mesh {
    servers: Arc<Servers>,
    server: FakeServer,
    api: Sidecar,
    web: Sidecar,
    tasks: Tasks,
}

impl Mesh {
    /// Allows the call by default, or else by an intention.
    async fn start(default_allow: bool) -> Self {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        servers.set_default_intention(default_allow);
        servers.set_intentions(Vec::from_iter((!default_allow).then(|| intention("api", "web", Action::Allow))));
        let server = FakeServer::open(&servers, &tasks).await;
        let web = start(settings(&server, "web", application(&tasks).await)).await;
        let mut caller = settings(&server, "api", application(&tasks).await);
        caller.upstreams = vec![UpstreamSpec { service: "web".parse().unwrap(), datacenter: None, local: any_port() }];
        let mesh = Self { api: start(caller).await, servers, server, web, tasks };
        mesh.until(LIMIT, "the first call succeeds", async || mesh.is_carried().await).await;
        mesh
    }

    async fn is_carried(&self) -> bool {
        call(self.api.addresses().upstreams[0]).await.is_ok_and(|response| response == "hello")
    }

    async fn until(&self, limit: Duration, expectation: &str, holds: impl AsyncFn() -> bool) {
        let mut polls = interval(Duration::from_millis(20));
        let polling = async {
            while !holds().await {
                polls.tick().await;
            }
        };
        timeout(limit, polling).await.expect(expectation);
    }

    async fn recovers(&self, limit: Duration) {
        let is_back = async || self.servers.healthy_count("web") == 1 && self.servers.healthy_count("api") == 1;
        self.until(limit, "both sidecars register again", is_back).await;
        self.until(LIMIT, "calls succeed again", async || self.is_carried().await).await;
    }

    async fn stop(self) {
        tokio::join!(self.web.stop(LIMIT), self.api.stop(LIMIT));
        assert!(self.tasks.stop(LIMIT).await);
    }
}

#[tokio::test]
async fn restore_without_the_token_starts_a_login() {
    let mesh = Mesh::start(false).await;
    mesh.servers.restore(false);
    mesh.recovers(GAP).await;
    assert_eq!(mesh.servers.logins(), 4);
    mesh.stop().await;
}

#[tokio::test]
async fn restore_with_the_token_starts_a_sync_and_no_login() {
    let mesh = Mesh::start(false).await;
    mesh.servers.restore(true);
    mesh.recovers(GAP).await;
    assert_eq!(mesh.servers.logins(), 2);
    mesh.stop().await;
}

#[tokio::test]
async fn empty_cluster_is_not_joined_but_a_restored_one_is() {
    let mesh = Mesh::start(false).await;
    let (mut hellos, before) = (mesh.server.hellos.clone(), *mesh.server.hellos.borrow());
    // No response of the next state may travel over a connection to the previous one.
    mesh.servers.set_away(true);
    mesh.servers.change_domain(&format!("{CLUSTER_ID}.consul").parse().unwrap());
    mesh.servers.restore(false);
    mesh.servers.set_intentions(Vec::new());
    mesh.server.restart(&mesh.servers, &mesh.tasks).await;
    mesh.servers.set_away(false);
    timeout(GAP * 2, hellos.wait_for(|count| *count >= before + 4)).await.expect("they try to log in").unwrap();
    assert_eq!(mesh.servers.logins(), 2);
    assert!(mesh.is_carried().await, "roots, intentions and endpoints are as before");

    mesh.servers.change_domain(&"88888888-2222-3333-4444-555555555555.consul".parse().unwrap());
    mesh.servers.set_intentions(vec![intention("api", "web", Action::Allow)]);
    mesh.server.restart(&mesh.servers, &mesh.tasks).await;
    mesh.recovers(GAP * 3).await;
    mesh.stop().await;
}

#[tokio::test]
async fn running_sidecar_follows_the_default_intention() {
    let mesh = Mesh::start(true).await;
    for allow in [false, true] {
        mesh.servers.set_default_intention(allow);
        mesh.until(GAP * 2, "the next keepalive applies it", async || mesh.is_carried().await == allow).await;
    }
    mesh.stop().await;
}
