//! Drives the test cluster through `node/kube`, which runs kubectl, helm, curl and other tools inside it.
//!
//! Invariants
//! - Every process and every wait is bounded by its own timeout and by the phase's deadline.
//! - A failure reports the expected and the actual state.
//! - Dropping the harness stops the cluster, unless the run keeps it.

use std::{
    env,
    fmt::Display,
    fs,
    io::{self, Read},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use lictor_tests::blocking;
use serde_json::Value;

pub(crate) type Outcome<T = ()> = Result<T, String>;

/// Default timeout for a command.
const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// Grace period beyond the `timeout` that wraps a command inside the node.
const MARGIN: Duration = Duration::from_secs(5);
/// Command output in error messages is truncated to this length.
const SHOWN: usize = 4000;
/// With the name of the suite, the state directory unless `KUBE_RUN` is set. Its last part also names the cgroups.
const RUN_PREFIX: &str = "/run/lictor-kube-";
/// The large parts of the state directory, which are removed when the cluster stops. The logs stay.
const STATE: [&str; 4] = ["nodes", "images", "volumes", "etcd"];
/// The node that runs the control plane and the test's own commands. It cannot be partitioned or powered off.
pub(crate) const CONTROL_PLANE_NODE: &str = "n1";

/// The cluster's DNS domain. It is not `cluster.local`, so that nothing can depend on that.
pub(crate) const DOMAIN: &str = "k8s.test";

/// The shape of a suite's cluster.
#[derive(Clone, Copy)]
pub(crate) struct Cluster {
    pub(crate) domain: &'static str,
    /// `4`, `6`, or both with the primary one first.
    pub(crate) families: &'static str,
    /// `LICTOR_KUBE_NODES` overrides it.
    pub(crate) nodes: usize,
}

/// One node for each server.
pub(crate) const CLUSTER: Cluster = Cluster { domain: DOMAIN, families: "4", nodes: 3 };

/// A process's exit status and output.
pub(crate) struct CommandOutput {
    pub(crate) success: bool,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// An HTTP response, as reported by curl.
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: String,
}

pub(crate) struct Harness {
    /// The cluster's DNS domain.
    pub(crate) domain: &'static str,
    /// The IP families of pods and Services, as `KUBE_FAMILIES` takes them.
    pub(crate) families: &'static str,
    script: PathBuf,
    run: PathBuf,
    nodes: usize,
    begun: Instant,
    deadline: Instant,
    keep: bool,
}

impl Harness {
    pub(crate) fn new(suite: &str, cluster: Cluster, keep: bool) -> Self {
        let Cluster { domain, families, nodes } = cluster;
        let now = Instant::now();
        let nodes = env::var("LICTOR_KUBE_NODES").map_or(Ok(nodes), |count| count.parse());
        // The kubelet reserves `_` in the names of cgroups.
        let default_run = || format!("{RUN_PREFIX}{}", suite.replace('_', "-")).into();
        Self {
            domain,
            families,
            script: repository().join("tests/kubernetes/node/kube"),
            run: env::var_os("KUBE_RUN").map_or_else(default_run, PathBuf::from),
            nodes: nodes.expect("LICTOR_KUBE_NODES must be a number from 1 to 9"),
            begun: now,
            deadline: now,
            keep,
        }
    }

    /// Another cluster of the same shape, with the same addresses and the current deadline. It is not started yet.
    pub(crate) fn twin(&self) -> Self {
        Self { script: self.script.clone(), run: format!("{}-twin", self.run.display()).into(), ..*self }
    }

    /// The ID of a process in the network namespace of the first node.
    pub(crate) fn network_pid(&self) -> Outcome<String> {
        let pid = fs::read_to_string(self.run.join("unshare.pid"));
        Ok(pid.map_err(|error| format!("the cluster does not run: {error}"))?.trim().to_owned())
    }

    /// The number of nodes, which are named `n1` to `nN`.
    pub(crate) fn nodes(&self) -> usize {
        self.nodes
    }

    pub(crate) fn node_names(&self) -> impl Iterator<Item = String> {
        (1..=self.nodes).map(|number| format!("n{number}"))
    }

    /// Takes a node's network link down. Its pods keep running.
    pub(crate) fn partition(&self, node: &str) -> Outcome {
        self.script(COMMAND_LIMIT, &["cut", node]).map(drop)
    }

    /// Ends a [`partition`](Self::partition).
    pub(crate) fn heal(&self, node: &str) -> Outcome {
        self.script(COMMAND_LIMIT, &["heal", node]).map(drop)
    }

    /// Kills every process of a node at once. Its volumes and images stay.
    pub(crate) fn power_off(&self, node: &str) -> Outcome {
        self.script(COMMAND_LIMIT, &["kill", node]).map(drop)
    }

    /// Boots a node after [`power_off`](Self::power_off), without waiting for it to become ready.
    pub(crate) fn power_on(&self, node: &str) -> Outcome {
        self.script(COMMAND_LIMIT, &["up", node]).map(drop)
    }

    /// Sets a shared deadline for the following calls.
    pub(crate) fn allow(&mut self, limit: Duration) {
        self.deadline = Instant::now() + limit;
    }

    pub(crate) fn log(&self, text: &str) {
        println!("[{:7.1} s] {text}", self.begun.elapsed().as_secs_f32());
    }

    /// A path in the cluster's state directory.
    pub(crate) fn state(&self, name: &str) -> PathBuf {
        self.run.join(name)
    }

    /// Returns a path in this run's scratch directory.
    pub(crate) fn scratch(&self, name: &str) -> Outcome<PathBuf> {
        let folder = self.run.join("e2e");
        // The directory holds the cluster's tokens and keys.
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        made.map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
        Ok(folder.join(name))
    }

    /// Removes the files of an earlier run.
    pub(crate) fn clear_scratch(&self) -> Outcome {
        let folder = self.run.join("e2e");
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("cannot remove {}: {error}", folder.display()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Outcome<String> {
        let path = self.scratch(name)?;
        fs::write(&path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        Ok(path.display().to_string())
    }

    fn left(&self, limit: Duration) -> Duration {
        limit.min(self.deadline.saturating_duration_since(Instant::now()))
    }

    /// Calls the node's script; it must succeed.
    pub(crate) fn script(&self, limit: Duration, arguments: &[&str]) -> Outcome<String> {
        let output = wait(self.command(arguments), self.left(limit))?;
        require(&format!("kube {}", arguments.join(" ")), output)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        // With scheduler autogroups, one session gets as much CPU as one of the cluster's daemons. In ours, kubectl would
        // share that with all other tests of the run. The child leads no process group, so `setsid` keeps its PID.
        let mut command = Command::new("setsid");
        command
            .arg(&self.script)
            .args(arguments)
            .env("KUBE_RUN", &self.run)
            .env("KUBE_NODES", self.nodes.to_string())
            .env("KUBE_DOMAIN", self.domain)
            .env("KUBE_FAMILIES", self.families)
            .stdin(Stdio::null());
        command
    }

    /// Runs a command in the node's namespaces, whatever its exit status.
    pub(crate) fn try_run(&self, limit: Duration, arguments: &[&str]) -> Outcome<CommandOutput> {
        self.try_run_on(CONTROL_PLANE_NODE, limit, arguments)
    }

    fn try_run_on(&self, node: &str, limit: Duration, arguments: &[&str]) -> Outcome<CommandOutput> {
        let limit = self.left(limit);
        let seconds = format!("{:.1}", limit.as_secs_f32().max(0.1));
        let mut argv = vec!["exec", "-n", node, "timeout", "--verbose", "-k", "1", &seconds];
        argv.extend(arguments);
        wait(self.command(&argv), limit + MARGIN)
    }

    /// Runs a command in the node's namespaces; it must succeed.
    pub(crate) fn run(&self, limit: Duration, arguments: &[&str]) -> Outcome<String> {
        self.run_on(CONTROL_PLANE_NODE, limit, arguments)
    }

    /// Like [`run`](Self::run), on any node.
    pub(crate) fn run_on(&self, node: &str, limit: Duration, arguments: &[&str]) -> Outcome<String> {
        require(&arguments.join(" "), self.try_run_on(node, limit, arguments)?)
    }

    /// Runs a command in the network namespace of a container; it must succeed.
    pub(crate) fn run_in_pod(&self, process: &Process, limit: Duration, arguments: &[&str]) -> Outcome<String> {
        self.run_on(&process.node, limit, &[&["nsenter", "-t", process.pid.as_str(), "-n"], arguments].concat())
    }

    /// Starts a background process in a node's namespaces.
    pub(crate) fn start(&self, node: &str, limit: Duration, arguments: &[&str]) -> Outcome<Background> {
        let seconds = format!("{:.1}", self.left(limit).as_secs_f32().max(0.1));
        let mut argv = vec!["exec", "-n", node, "timeout", "-s", "INT", "-k", "1", &seconds];
        argv.extend(arguments);
        let mut command = self.command(&argv);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().map_err(|error| format!("cannot run {}: {error}", arguments.join(" ")))?;
        Ok(Background(child))
    }

    pub(crate) fn kubectl(&self, arguments: &[&str]) -> Outcome<String> {
        self.run(COMMAND_LIMIT, &[&["kubectl"], arguments].concat())
    }

    pub(crate) fn kubectl_json(&self, arguments: &[&str]) -> Outcome<Value> {
        parse(&self.kubectl(&[arguments, &["-o", "json"]].concat())?)
    }

    /// Applies a manifest. The error is the API server's message.
    pub(crate) fn apply(&self, manifest: &impl Display) -> Outcome {
        let file = self.write("manifest.yaml", &manifest.to_string())?;
        self.kubectl(&["apply", "-f", &file]).map(drop)
    }

    /// Deletes the pods of a StatefulSet that `selection` names, and waits until each is gone or replaced.
    ///
    /// kubectl's own wait can take a replacement for the deleted pod, and then never ends (kubernetes/kubernetes#135562).
    pub(crate) fn delete_stateful_pods(&self, namespace: &str, selection: &[&str], flags: &[&str]) -> Outcome {
        let ids = |selection: &[&str]| {
            let output = "-o=custom-columns=:metadata.uid";
            self.kubectl(&[&["get", "pods", "-n", namespace, "--no-headers", output], selection].concat())
        };
        let deleted = ids(selection)?;
        self.kubectl(&[&["delete", "pods", "-n", namespace, "--wait=false"], selection, flags].concat())?;

        self.eventually("the pods to be deleted", Duration::from_secs(120), || {
            let existing = ids(&[])?;
            match deleted.split_whitespace().find(|id| existing.contains(id)) {
                Some(id) => Err(format!("the pod {id} exists")),
                None => Ok(()),
            }
        })
    }

    /// Waits until the API server serves a CRD. `kubectl wait` fails at once on one that has no conditions yet.
    pub(crate) fn wait_for_definition(&self, name: &str) -> Outcome {
        self.eventually(&format!("the CRD {name} to be established"), Duration::from_secs(30), || {
            let conditions = self.kubectl_json(&["get", "crd", name])?["status"]["conditions"].take();
            let is_established =
                |condition: &Value| condition["type"] == "Established" && condition["status"] == "True";

            if conditions.as_array().is_some_and(|all| all.iter().any(is_established)) {
                Ok(())
            } else {
                Err(conditions.to_string())
            }
        })
    }

    /// Polls until `attempt` succeeds, for `limit` or until the phase's deadline.
    pub(crate) fn eventually<T>(&self, what: &str, limit: Duration, attempt: impl FnMut() -> Outcome<T>) -> Outcome<T> {
        blocking::eventually(what, self.left(limit), attempt)
    }

    /// Sends a request with curl from the node. Fails only if there is no response, never on an HTTP status.
    pub(crate) fn curl(&self, arguments: &[&str]) -> Outcome<Response> {
        read_response(self.try_run(COMMAND_LIMIT, &[CURL, arguments].concat())?)
    }

    /// Like [`curl`](Self::curl), from a pod's network namespace.
    pub(crate) fn curl_in_pod(&self, process: &Process, arguments: &[&str]) -> Outcome<Response> {
        let command = [&["nsenter", "-t", process.pid.as_str(), "-n"], CURL, arguments].concat();
        read_response(self.try_run_on(&process.node, COMMAND_LIMIT, &command)?)
    }

    /// Calls `ctr` of a node's containerd.
    pub(crate) fn containerd(&self, node: &str, arguments: &[&str]) -> Outcome<String> {
        let socket = self.run.join(format!("nodes/{node}/containerd.sock")).display().to_string();
        self.run(COMMAND_LIMIT, &[&["ctr", "-a", &socket, "-n", "k8s.io"], arguments].concat())
    }

    /// The pods of an app that are not terminating.
    pub(crate) fn pods(&self, namespace: &str, app: &str) -> Outcome<Vec<Pod>> {
        let list = self.kubectl_json(&["get", "pods", "-n", namespace, "-l", &format!("app={app}")])?;
        let items = list["items"].as_array().into_iter().flatten();
        items.filter(|item| item["metadata"]["deletionTimestamp"].is_null()).map(Pod::read).collect()
    }

    /// The one running pod of an app.
    pub(crate) fn pod(&self, namespace: &str, app: &str) -> Outcome<Pod> {
        let pods = <[Pod; 1]>::try_from(self.pods(namespace, app)?);
        let [pod] = pods.map_err(|pods| format!("{} pods of {app} in {namespace}, not one", pods.len()))?;
        Ok(pod)
    }

    /// The process of a pod's application container.
    pub(crate) fn process(&self, pod: &Pod) -> Outcome<Process> {
        let tasks = self.containerd(&pod.node, &["tasks", "list"])?;
        let mut lines = tasks.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        lines
            .find(|argv| argv.first() == Some(&pod.container.as_str()))
            .and_then(|argv| argv.get(1).map(|pid| Process { node: pod.node.clone(), pid: (*pid).to_owned() }))
            .ok_or_else(|| format!("containerd has no task {} of pod {}: {tasks}", pod.container, pod.name))
    }

    /// Writes pods, events and logs to a file after a failure, and prints its tail. A kept cluster is its own report.
    pub(crate) fn report_failure(&mut self) {
        if self.keep {
            return;
        }
        self.allow(Duration::from_secs(90));
        let mut text = String::new();
        let mut add = |title: &str, output: Outcome<String>| {
            text.push_str(&format!("==== {title}\n{}\n", output.unwrap_or_else(|error| error)));
        };
        add("nodes", self.kubectl(&["get", "nodes"]));
        add("pods", self.kubectl(&["get", "pods", "-A", "-o", "wide"]));
        add("datacenters", self.kubectl(&["get", "consuldatacenters", "-A", "-o", "yaml"]));
        add(
            "events",
            self.kubectl(&["get", "events", "-A", "--sort-by=.metadata.creationTimestamp"]).map(|t| tail(&t, 6000)),
        );
        let workloads = ["apps", "transparent", "shop", "staging", "team-a", "ops-apps", "east-apps", "west-apps"]
            .map(|name| (name, "25"));
        let datacenters = ["lictor-system", "ops", "drill", "east", "west"].map(|name| (name, "60"));
        for (namespace, lines) in datacenters.into_iter().chain(workloads) {
            let names = self.kubectl(&["get", "pods", "-n", namespace, "-o", "name"]).unwrap_or_default();
            for name in names.lines() {
                let logs = ["logs", "-n", namespace, name, "--all-containers", "--prefix", "--tail", lines];
                add(&format!("logs of {namespace} {name}"), self.kubectl(&logs));
                let last = [&logs[..], &["--previous", "--ignore-errors"]].concat();
                add(&format!("logs of the container before, {namespace} {name}"), self.kubectl(&last));
            }
        }
        match self.write("failure.txt", &text) {
            Ok(path) => println!("{}\n(all of it: {path})", tail(&text, 12_000)),
            Err(error) => println!("{text}\n({error})"),
        }
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        self.allow(Duration::from_secs(30));
        if self.keep {
            let (run, script) = (self.run.display(), self.script.display());
            println!("the cluster stays: export KUBE_RUN={run}; {script} exec kubectl get pods -A; {script} stop");
        } else if let Err(error) = self.script(COMMAND_LIMIT, &["stop"]) {
            println!("{error}");
        } else {
            for directory in STATE {
                // It does not exist if the cluster never started, and the next start removes what is left.
                let _ = fs::remove_dir_all(self.run.join(directory));
            }
        }
    }
}

/// Common curl flags: silent except for errors, with the status on the last line.
const CURL: &[&str] = &["curl", "-sS", "--connect-timeout", "3", "--max-time", "15", "-w", "\n%{http_code}"];

fn read_response(output: CommandOutput) -> Outcome<Response> {
    if !output.success {
        return Err(format!("no response: {}", output.err.trim()));
    }
    let (body, status) = output.out.rsplit_once('\n').ok_or("curl printed no status")?;
    let status = status.parse().map_err(|_| format!("curl printed {status:?} as the status"))?;
    Ok(Response { status, body: body.to_owned() })
}

/// The fields of a pod that the tests use.
pub(crate) struct Pod {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) node: String,
    /// The id of its application container.
    pub(crate) container: String,
}

impl Pod {
    pub(crate) fn read(item: &Value) -> Outcome<Self> {
        let text = |path: &str| item.pointer(path).and_then(Value::as_str).map(str::to_owned);
        let name = text("/metadata/name").ok_or("a pod without a name")?;
        let address = text("/status/podIP").ok_or_else(|| format!("pod {name} has no address"))?;
        let node = text("/spec/nodeName").ok_or_else(|| format!("pod {name} is not scheduled"))?;
        let container = text("/status/containerStatuses/0/containerID")
            .and_then(|id| id.strip_prefix("containerd://").map(str::to_owned))
            .ok_or_else(|| format!("pod {name} has no running container"))?;
        Ok(Self { name, address, node, container })
    }

    /// Its address as the host of a URL.
    pub(crate) fn host(&self) -> String {
        url_host(&self.address)
    }
}

/// Puts an IPv6 address in brackets.
pub(crate) fn url_host(address: &str) -> String {
    if address.contains(':') { format!("[{address}]") } else { address.to_owned() }
}

/// A container's process. Each node has its own PID namespace, so the PID is valid only on that node.
pub(crate) struct Process {
    pub(crate) node: String,
    pub(crate) pid: String,
}

/// A background process.
pub(crate) struct Background(Child);

impl Background {
    /// Waits for the process to exit.
    pub(crate) fn finish(&mut self, limit: Duration) -> Outcome {
        blocking::eventually("the process to exit", limit, || match self.0.try_wait() {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err("it still runs".to_owned()),
            Err(error) => Err(error.to_string()),
        })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // `timeout` stops the command inside the node. Both calls fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The root of the repository.
pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().map_or_else(PathBuf::new, Path::to_path_buf)
}

/// The cache directory that `node/kube` also uses.
pub(crate) fn cache() -> PathBuf {
    let variable = |name: &str| env::var_os(name).map(PathBuf::from);
    let base = || variable("XDG_CACHE_HOME").unwrap_or_else(|| variable("HOME").unwrap_or_default().join(".cache"));
    variable("LICTOR_CACHE").unwrap_or_else(|| base().join("lictor"))
}

pub(crate) fn parse(text: &str) -> Outcome<Value> {
    serde_json::from_str(text).map_err(|error| format!("not JSON ({error}): {}", tail(text, SHOWN)))
}

/// Returns about the last `length` bytes of `text`.
pub(crate) fn tail(text: &str, length: usize) -> String {
    let mut from = text.len().saturating_sub(length);
    while !text.is_char_boundary(from) {
        from += 1;
    }
    if from == 0 { text.to_owned() } else { format!("…{}", &text[from..]) }
}

fn require(what: &str, output: CommandOutput) -> Outcome<String> {
    if output.success {
        return Ok(output.out);
    }
    Err(format!("{what} failed: {}", tail(&format!("{}{}", output.out, output.err), SHOWN).trim()))
}

/// Runs a process until it exits or `limit` passes.
fn wait(mut command: Command, limit: Duration) -> Outcome<CommandOutput> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    let (out, err) = (collect(child.stdout.take()), collect(child.stderr.take()));
    let begun = Instant::now();
    let status = loop {
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) => break Some(status),
            None if begun.elapsed() >= limit => break None,
            None => thread::sleep(Duration::from_millis(5)),
        }
    };
    if status.is_none() {
        // Fails only if the process has just exited.
        let _ = child.kill();
        let _ = child.wait();
    }
    let text = |stream: &mpsc::Receiver<Vec<u8>>| {
        let bytes = stream.recv_timeout(Duration::from_secs(2)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let (out, err) = (text(&out), text(&err));
    match status {
        Some(status) => Ok(CommandOutput { success: status.success(), out, err }),
        None => Err(format!(
            "{command:?} did not end within {:.0} s; its output: {}",
            limit.as_secs_f32(),
            tail(&format!("{out}{err}"), SHOWN)
        )),
    }
}

/// Drains a stream on another thread, so that a full pipe cannot block the child.
fn collect(stream: Option<impl Read + Send + 'static>) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut stream) = stream {
            // On error, keep what was read so far.
            let _ = stream.read_to_end(&mut bytes);
        }
        // The receiver is gone after a timeout.
        let _ = sender.send(bytes);
    });
    receiver
}
