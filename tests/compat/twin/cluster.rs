//! Three servers and a client agent, of Consul or of Lictor, with the same flags.

use std::path::Path;
use std::time::Duration;

use lictor_tests::http::{self, Response};
use lictor_tests::process::next_address;
use lictor_tests::{Agent, eventually};
use tempfile::TempDir;

const SERVERS: usize = 3;
pub(super) const AGENTS: usize = SERVERS + 1;
/// `limits.kv_max_value_size` of each agent.
pub(super) const VALUE_LIMITS: [usize; AGENTS] = [1000, 512 << 10, 2 << 20, 3 << 20];
/// Consul's anti-entropy retries after up to 30 s.
const SETTLE_LIMIT: Duration = Duration::from_secs(90);

pub(super) struct Cluster {
    agents: Vec<Agent>,
    _directory: TempDir,
}

impl Cluster {
    pub(super) async fn start(binary: &Path) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let addresses = [(); AGENTS].map(|()| next_address());

        let mut agents = Vec::new();
        for (number, address) in addresses.iter().enumerate() {
            let name = format!("n{number}");
            let mut arguments = vec![
                format!("-data-dir={}", directory.path().join(&name).display()),
                format!(
                    "-hcl=limits {{ kv_max_value_size = {} http_max_conns_per_client = 1000 }}",
                    VALUE_LIMITS[number]
                ),
                "-hcl=performance { raft_multiplier = 2 }".into(),
                "-hcl=session_ttl_min = \"1s\"".into(),
                "-hcl=disable_update_check = true".into(),
                "-retry-interval=1s".into(),
            ];
            let others = addresses[..SERVERS].iter().filter(|server| *server != address);
            arguments.extend(others.map(|server| format!("-retry-join={server}")));
            if number < SERVERS {
                arguments.extend(["-server".into(), format!("-bootstrap-expect={SERVERS}")]);
            }

            let mut agent = Agent::new(directory.path(), &name, address.clone(), &arguments);
            agent.use_binary(binary);
            agent.start();
            agents.push(agent);
        }

        let cluster = Self { agents, _directory: directory };
        cluster.settle().await;
        cluster
    }

    /// Restarts an agent after kill -9.
    pub(super) async fn restart(&mut self, agent: usize) {
        self.agents[agent].kill();
        self.agents[agent].start();
        self.settle().await;
    }

    async fn settle(&self) {
        for agent in 0..AGENTS {
            self.wait_for(agent, "PUT /v1/kv/ready", |body| body == "true").await;
        }
        self.wait_for(0, "GET /v1/health/state/passing", |body| body.matches("serfHealth").count() == AGENTS).await;
    }

    /// Repeats `request` until it succeeds with an expected body.
    pub(super) async fn wait_for(&self, agent: usize, request: &str, is_expected: impl Fn(&str) -> bool) {
        eventually(request, SETTLE_LIMIT, async || match http::send(&self.address(agent), "", request, "").await {
            Ok(response) if response.status == 200 && is_expected(&response.body) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    pub(super) async fn send(&self, agent: usize, request: &str, body: &str) -> Response {
        http::send(&self.address(agent), "", request, body).await.unwrap_or_else(|error| panic!("{request}: {error}"))
    }

    fn address(&self, agent: usize) -> String {
        format!("{}:8500", self.agents[agent].address)
    }
}
