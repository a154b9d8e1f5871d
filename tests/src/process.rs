//! Agents as real processes on loopback.
//!
//! Each agent has its own address in 127.0.0.0/8, so all can use the default ports without collisions between tests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lictor_client::{Client, ClientSettings};

use crate::eventually;

/// Timeout for a leader election or an agent's startup on a busy machine.
pub const START_LIMIT: Duration = Duration::from_secs(30);

/// The `lictor` binary under test.
pub fn lictor() -> PathBuf {
    std::env::var_os("LICTOR_BINARY")
        .map(PathBuf::from)
        .expect("LICTOR_BINARY names the binary under test; `cargo xtask test` sets it")
}

/// An address in 127.0.0.0/8 that no other agent of any running test has.
pub fn next_address() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    let process = std::process::id();
    // Each test process gets 1,024 addresses.
    let number = process / 128 % 64 * 1024 + NEXT.fetch_add(1, Ordering::Relaxed);
    format!("127.{}.{}.{}", 64 + process % 128, number / 256, number % 256)
}

/// One agent process.
pub struct Agent {
    /// Its node name.
    pub name: String,
    /// Its address.
    pub address: String,
    arguments: Vec<String>,
    binary: PathBuf,
    /// An optional wrapper command with its arguments.
    runner: Vec<String>,
    /// Additional environment variables.
    variables: Vec<(String, String)>,
    state: PathBuf,
    log: PathBuf,
    child: Option<Child>,
}

impl Agent {
    /// An agent of these arguments, not started yet. Its log goes to `directory`.
    pub fn new(directory: &Path, name: &str, address: String, arguments: &[String]) -> Self {
        let mut all: Vec<String> =
            ["agent".into(), format!("-node={name}"), format!("-bind={address}"), format!("-client={address}")].into();
        all.extend_from_slice(arguments);
        Self {
            name: name.into(),
            address,
            arguments: all,
            binary: lictor(),
            runner: Vec::new(),
            variables: Vec::new(),
            state: directory.join("state"),
            log: directory.join(format!("{name}.log")),
            child: None,
        }
    }

    /// Runs the agent under a wrapper command, such as a profiler.
    pub fn run_by(&mut self, runner: &[&str]) {
        self.runner = runner.iter().map(|it| (*it).to_owned()).collect();
    }

    /// Uses another binary from the next start on.
    pub fn use_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Adds an environment variable.
    pub fn variable(&mut self, name: &str, value: &str) {
        self.variables.push((name.into(), value.into()));
    }

    /// Starts the process, reusing its data directory.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let log = File::options().create(true).append(true).open(&self.log).expect("a log file");
        let mut command = match self.runner.split_first() {
            None => Command::new(&self.binary),
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&self.binary);
                command
            }
        };
        let child = command
            .args(&self.arguments)
            .env("XDG_STATE_HOME", &self.state)
            .envs(self.variables.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("the binary under test starts");
        self.child = Some(child);
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("it can be killed");
            child.wait().expect("the process exits");
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> std::process::ExitStatus {
        let mut child = self.child.take().expect("it runs");
        let killed = Command::new("kill").arg(child.id().to_string()).status().expect("kill");
        assert!(killed.success());
        child.wait().expect("the process exits")
    }

    /// The exit status, or `None` while the process runs.
    pub fn ended(&mut self) -> Option<std::process::ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("the process status")?;
        self.child = None;
        Some(status)
    }

    /// Sends SIGSTOP or SIGCONT.
    pub fn pause(&self, is_paused: bool) {
        let Some(child) = &self.child else { return };
        let signal = if is_paused { "-STOP" } else { "-CONT" };
        let sent = Command::new("kill").arg(signal).arg(child.id().to_string()).status().expect("kill");
        assert!(sent.success());
    }

    /// Whether there is a process.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// The process id, for tests that look at the process itself.
    pub fn process_id(&self) -> u32 {
        self.child.as_ref().expect("it runs").id()
    }

    /// A client of its HTTP API.
    pub fn client(&self) -> Client {
        self.client_with(None)
    }

    /// A client of its HTTP API with a token.
    pub fn client_with(&self, token: Option<&str>) -> Client {
        Client::new(ClientSettings {
            address: format!("http://{}:8500", self.address),
            token: token.map(str::to_owned),
            ..ClientSettings::default()
        })
        .expect("a client")
    }

    /// Its log, of all its starts.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The last lines of its log, for a failing test.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }

    /// The leader that this agent reports, as `host:port`.
    pub async fn leader(&self) -> Result<String, String> {
        let (leader, _) =
            self.client().get_json::<String>("/v1/status/leader", &[]).await.map_err(|error| error.to_string())?;
        if leader.is_empty() { Err("no leader yet".into()) } else { Ok(leader) }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("---- {} ({}):\n{}", self.name, self.address, self.log_tail());
        }
    }
}

/// Servers and one client agent, each a process.
pub struct TestCluster {
    /// The servers.
    pub servers: Vec<Agent>,
    /// The servers' advertise addresses, which may be those of relays.
    pub reachable_addresses: Vec<String>,
    /// A client agent that knows all of them.
    pub client: Agent,
    /// Where data and logs are.
    pub directory: tempfile::TempDir,
}

impl TestCluster {
    /// Starts `count` servers and a client, and waits until the client knows a leader.
    pub async fn start(count: usize) -> Self {
        Self::start_with(count, &[]).await
    }

    /// Like `start`, with extra arguments for every agent.
    pub async fn start_with(count: usize, more: &[String]) -> Self {
        let addresses: Vec<String> = (0..count).map(|_| next_address()).collect();
        Self::start_behind(&addresses, &addresses, more).await
    }

    /// Starts servers that bind `addresses` and advertise the corresponding entries of `advertised`.
    pub async fn start_behind(addresses: &[String], advertised: &[String], more: &[String]) -> Self {
        let (directory, count) = (tempfile::tempdir().expect("a temporary directory"), addresses.len());
        let join: Vec<String> = advertised.iter().map(|address| format!("-server-address={address}:8300")).collect();
        let mut servers: Vec<Agent> = addresses
            .iter()
            .enumerate()
            .map(|(number, address)| {
                let name = format!("s{}", number + 1);
                let mut arguments = vec![
                    "-server".to_owned(),
                    format!("-bootstrap-expect={count}"),
                    format!("-data-dir={}", directory.path().join(&name).display()),
                ];
                if advertised[number] != *address {
                    arguments.push(format!("-advertise-server-address={}:8300", advertised[number]));
                }
                arguments.extend_from_slice(&join);
                arguments.extend_from_slice(more);
                Agent::new(directory.path(), &name, address.clone(), &arguments)
            })
            .collect();
        servers.iter_mut().for_each(Agent::start);
        let mut arguments = vec![format!("-data-dir={}", directory.path().join("c1").display())];
        arguments.extend_from_slice(&join);
        arguments.extend_from_slice(more);
        let mut client = Agent::new(directory.path(), "c1", next_address(), &arguments);
        client.start();
        let cluster = Self { servers, reachable_addresses: advertised.to_vec(), client, directory };
        eventually("the client agent knows a leader", START_LIMIT, || cluster.client.leader()).await;
        cluster
    }

    /// Starts another server, which joins without bootstrapping.
    pub fn add_server(&mut self, more: &[String]) -> usize {
        let name = format!("s{}", self.servers.len() + 1);
        let mut arguments =
            vec!["-server".to_owned(), format!("-data-dir={}", self.directory.path().join(&name).display())];
        arguments.extend(self.servers.iter().map(|it| format!("-server-address={}:8300", it.address)));
        arguments.extend_from_slice(more);
        let mut server = Agent::new(self.directory.path(), &name, next_address(), &arguments);
        server.start();
        self.reachable_addresses.push(server.address.clone());
        self.servers.push(server);
        self.servers.len() - 1
    }

    /// Index of the leader in `servers`, as reported by any running server.
    pub async fn leader(&self) -> usize {
        eventually("a server knows the leader", START_LIMIT, || async {
            let mut last = "no server runs".to_owned();
            for server in self.servers.iter().filter(|it| it.child.is_some()) {
                match server.leader().await {
                    Ok(leader) => {
                        let host = leader.rsplit_once(':').map_or(leader.as_str(), |(host, _)| host);
                        let position = self.reachable_addresses.iter().position(|it| it == host);
                        let position = position.filter(|position| self.servers[*position].child.is_some());
                        match position {
                            Some(position) => return Ok(position),
                            None => last = format!("{leader} does not run"),
                        }
                    }
                    Err(error) => last = error,
                }
            }
            Err(last)
        })
        .await
    }
}
