//! Real processes, each on its own loopback address, and their `/proc` statistics.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::connection;

/// How long a process or a cluster may take to be ready.
pub(crate) const START_LIMIT: Duration = Duration::from_secs(30);
/// Unit of CPU time in `/proc`, assuming `USER_HZ` is 100.
const TICK: Duration = Duration::from_millis(10);

/// A child process, killed on drop.
pub(crate) struct Process {
    pub(crate) name: String,
    pub(crate) address: String,
    child: Child,
}

impl Process {
    /// Starts `lictor` with these arguments, logging to a file in `directory`.
    pub(crate) fn start(
        lictor: &Path,
        directory: &Path,
        name: &str,
        address: &str,
        arguments: &[String],
    ) -> anyhow::Result<Self> {
        Self::of(Command::new(lictor).args(arguments), directory, name, address)
    }

    /// Starts `command`, logging to a file in `directory`.
    pub(crate) fn of(command: &mut Command, directory: &Path, name: &str, address: &str) -> anyhow::Result<Self> {
        Self::spawn(command.stdin(Stdio::null()), directory, name, address)
    }

    /// Like [`Process::of`], and returns a pipe to the process.
    pub(crate) fn with_stdin(
        command: &mut Command,
        directory: &Path,
        name: &str,
    ) -> anyhow::Result<(Self, ChildStdin)> {
        let mut process = Self::spawn(command.stdin(Stdio::piped()), directory, name, "")?;
        let pipe = process.child.stdin.take().context("the process has no pipe")?;
        Ok((process, pipe))
    }

    fn spawn(command: &mut Command, directory: &Path, name: &str, address: &str) -> anyhow::Result<Self> {
        let log = File::options().create(true).append(true).open(directory.join(format!("{name}.log")))?;
        let child = command
            .env("XDG_STATE_HOME", directory.join("state"))
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("failed to start {name}"))?;
        Ok(Self { name: name.to_owned(), address: address.to_owned(), child })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Stops the process as the kubelet does: with SIGTERM, and with SIGKILL after `START_LIMIT`.
    pub(crate) fn terminate(&mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        eventually("the process exits", || self.child.try_wait()?.context("it runs")).map(drop).or_else(|_| self.kill())
    }

    /// Freezes the process, or lets it run again.
    pub(crate) fn set_paused(&self, is_paused: bool) -> anyhow::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), if is_paused { Signal::STOP } else { Signal::CONT })?)
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Fails with the exit status if the process has exited.
    pub(crate) fn still_runs(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("{} exited with {status}", self.name),
        }
    }

    /// Bytes written to storage (`write_bytes`).
    pub(crate) fn written(&self) -> anyhow::Result<u64> {
        let counts = std::fs::read_to_string(format!("/proc/{}/io", self.child.id()))?;
        let line = counts.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        Ok(line.context("no count of written bytes")?.parse()?)
    }

    /// Whether the process has a file open that has been removed.
    pub(crate) fn has_removed_file_open(&self) -> anyhow::Result<bool> {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.child.id()))?.flatten();
        let mut targets = descriptors.filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok());
        Ok(targets.any(|target| target.to_string_lossy().ends_with(" (deleted)")))
    }

    /// Address of the HTTP API.
    pub(crate) fn http(&self) -> String {
        format!("{}:8500", self.address)
    }

    /// CPU time used so far.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        cpu_time(&self.child.id().to_string())
    }

    /// CPU time of the running threads, to the nanosecond. Unlike [`Self::cpu_time`], it omits threads that have exited.
    pub(crate) fn thread_cpu_time(&self) -> anyhow::Result<Duration> {
        let mut total = Duration::ZERO;
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            let Ok(stat) = std::fs::read_to_string(thread?.path().join("schedstat")) else { continue };
            total += Duration::from_nanos(stat.split(' ').next().unwrap_or_default().parse()?);
        }
        Ok(total)
    }

    /// Private memory and RSS.
    pub(crate) fn memory(&self) -> anyhow::Result<Memory> {
        let bytes = |name: &str| self.status_kib(name).map(|kib| kib as f64 * 1024.0);
        Ok(Memory { private: bytes("RssAnon")?, rss: bytes("VmRSS")? })
    }

    /// Proportional set size in KiB: RSS with each shared page divided among the processes that map it.
    pub(crate) fn pss_kib(&self) -> anyhow::Result<u64> {
        proc_field(&self.id().to_string(), "smaps_rollup", "Pss")
    }

    /// A field of `/proc/PID/status`. Sizes are in KiB.
    pub(crate) fn status_kib(&self, name: &str) -> anyhow::Result<u64> {
        proc_field(&self.id().to_string(), "status", name).with_context(|| format!("failed to measure {}", self.name))
    }
}

/// The private memory of the benchmark itself, in bytes.
pub(crate) fn own_memory() -> anyhow::Result<f64> {
    Ok(proc_field("self", "status", "RssAnon")? as f64 * 1024.0)
}

fn proc_field(process: &str, file: &str, name: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{process}/{file}");
    let fields = std::fs::read_to_string(&path).with_context(|| format!("failed to read {path}"))?;
    let line = fields.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let line = line.with_context(|| format!("{path} has no field {name}"))?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}

/// Memory use of a process, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    /// `RssAnon`: heap and stacks.
    pub(crate) private: f64,
    /// `VmRSS`: also counts file-backed pages, such as the binary and a memory-mapped database.
    pub(crate) rss: f64,
}

impl Drop for Process {
    fn drop(&mut self) {
        // An instrumented binary writes its counts only when it exits.
        if std::env::var_os("LLVM_PROFILE_FILE").is_some() && self.still_runs().is_ok() {
            drop(self.terminate());
        }

        // The process may already have exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// CPU time of a process, given its PID or `self`.
pub(crate) fn cpu_time(process: &str) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The parenthesized command name may contain anything, so count fields from its end.
    let (_, after) = stat.rsplit_once(')').context("a stat line without a name")?;
    let field = |number: usize| after.split_whitespace().nth(number).unwrap_or("0").parse::<u32>();
    Ok(TICK * (field(11)? + field(12)?))
}

/// A loopback address unique to this run.
pub(crate) fn address(number: u32) -> String {
    let process = std::process::id();
    format!("127.{}.{}.{number}", 192 + process % 60, process / 60 % 256)
}

/// Polls until `attempt` succeeds or `START_LIMIT` passes.
pub(crate) fn eventually<T>(what: &str, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let with_causes = || attempt().map_err(|error| format!("{error:#}"));
    lictor_tests::blocking::eventually(what, START_LIMIT, with_causes).map_err(anyhow::Error::msg)
}

/// Three servers with durable data directories.
pub(crate) struct Cluster {
    pub(crate) servers: Vec<Process>,
    pub(crate) directory: PathBuf,
    pub(crate) join: Vec<String>,
}

impl Cluster {
    /// Starts the servers and waits for a leader.
    pub(crate) fn start(lictor: &Path, directory: &Path) -> anyhow::Result<Self> {
        Self::start_at(lictor, directory, 1, &[])
    }

    /// The same from the address numbered `first`, with further arguments.
    pub(crate) fn start_at(lictor: &Path, directory: &Path, first: u32, arguments: &[String]) -> anyhow::Result<Self> {
        let addresses: Vec<String> = (first..first + 3).map(address).collect();
        let join: Vec<String> = addresses.iter().map(|it| format!("-server-address={it}:8300")).collect();
        let arguments = [&join, arguments].concat();
        let mut servers = Vec::new();
        for (number, address) in addresses.iter().enumerate() {
            let name = format!("server-{}", number + 1);
            servers.push(Process::start(
                lictor,
                directory,
                &name,
                address,
                &server(&name, address, directory, &arguments),
            )?);
        }
        let cluster = Self { servers, directory: directory.to_owned(), join };
        cluster.leader()?;
        eventually("every server knows all peers", || {
            for server in &cluster.servers {
                let peers: Vec<String> = serde_json::from_slice(&get(&server.http(), "/v1/status/peers?stale")?)?;
                if peers.len() < cluster.servers.len() {
                    bail!("{} knows of {peers:?}", server.name);
                }
            }
            Ok(())
        })?;
        Ok(cluster)
    }

    /// Index of the leader.
    pub(crate) fn leader(&self) -> anyhow::Result<usize> {
        eventually("a leader", || {
            let response = self.servers.iter().find_map(|it| get(&it.http(), "/v1/status/leader").ok());
            let leader: String = serde_json::from_slice(&response.context("no server responds")?)?;
            let position = self.servers.iter().position(|it| leader == format!("{}:8300", it.address));
            position.with_context(|| format!("the leader is {leader:?}"))
        })
    }

    /// Kills a server with SIGKILL.
    pub(crate) fn end(&mut self, position: usize) {
        let server = &mut self.servers[position];
        // The process may already have exited.
        drop(server.child.kill());
        drop(server.child.wait());
    }

    /// Restarts a killed server and waits until it knows the leader.
    pub(crate) fn start_again(&mut self, lictor: &Path, position: usize) -> anyhow::Result<()> {
        let (name, address) = (self.servers[position].name.clone(), self.servers[position].address.clone());
        let arguments = server(&name, &address, &self.directory, &self.join);
        self.servers[position] = Process::start(lictor, &self.directory, &name, &address, &arguments)?;
        eventually("the server knows the leader again", || {
            let leader: String = serde_json::from_slice(&get(&self.servers[position].http(), "/v1/status/leader")?)?;
            if leader.is_empty() { bail!("no leader") } else { Ok(()) }
        })
    }

    /// Total CPU time of all servers.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.servers.iter().map(Process::cpu_time).sum()
    }
}

fn server(name: &str, address: &str, directory: &Path, join: &[String]) -> Vec<String> {
    let mut arguments = agent(name, address, directory);
    arguments.extend(["-server".to_owned(), "-bootstrap-expect=3".to_owned()]);
    arguments.extend_from_slice(join);
    arguments
}

/// The arguments of an agent.
pub(crate) fn agent(name: &str, address: &str, directory: &Path) -> Vec<String> {
    let data = directory.join(name);
    vec![
        "agent".into(),
        format!("-node={name}"),
        format!("-bind={address}"),
        format!("-client={address}"),
        format!("-data-dir={}", data.display()),
    ]
}

/// The body of a successful GET.
pub(crate) fn get(address: &str, path: &str) -> anyhow::Result<Vec<u8>> {
    connection::once(address, "GET", path, Vec::new())
}
