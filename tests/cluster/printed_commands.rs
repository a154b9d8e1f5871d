//! Every command line that an error prints works when it is pasted, and none leads a user with TLS to `-insecure`.
//!
//! The agents bind addresses beyond loopback, in a network namespace of the test's own.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::blocking::eventually;
use lictor_tests::namespaces::Namespaces;
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::{sized, tools};
use tempfile::TempDir;

const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// A pasted line may reveal a further error, with a line of its own.
const ROUNDS_MAX: usize = 2;

const ROLES: [&str; 8] = [
    "-server -bootstrap",
    "-server -bootstrap -retry-join=192.0.2.2",
    "-server -bootstrap-expect=1",
    "-server -bootstrap-expect=3 -retry-join=192.0.2.2 -retry-join=192.0.2.1 -retry-join 192.0.2.3:8301",
    "-server -bootstrap-expect 3",
    "-server -retry-join=192.0.2.2",
    "-server -read-replica -join=192.0.2.2",
    "-retry-join=192.0.2.2",
];
const ADDRESSES: [&str; 3] =
    ["-bind=192.0.2.1", "-bind '{{ \"192.0.2.1\" }}'", "-bind=0.0.0.0 -advertise=192.0.2.1 -client=0.0.0.0"];
/// The content of a configuration file, beside its `data_dir`.
const SETTINGS: [&str; 7] = [
    "",
    "datacenter = \"east\" node_name = \"web-1\"",
    "domain = \"example.internal.\"",
    "acl { enabled = false }",
    "ca_file = \"consul-agent-ca.pem\" cert_file = \"dc1-server-consul-0.pem\" key_file = \"dc1-server-consul-0-key.pem\"",
    "tls { https { cert_file = \"dc1-server-consul-0.pem\" key_file = \"dc1-server-consul-0-key.pem\" } }",
    "acl { enabled = false } tls { https { cert_file = \"dc1-server-consul-0.pem\" key_file = \"dc1-server-consul-0-key.pem\" } }",
];

/// A directory with a shell, in which the binary has the name `consul` and no other.
struct Machine {
    directory: TempDir,
    agent: Option<Child>,
}

impl Machine {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        symlink(lictor().canonicalize().expect("the binary"), directory.path().join("consul")).expect("a link");

        Self { directory, agent: None }
    }

    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.current_dir(&self.directory).env_clear().args(["-c", script]);
        shell.env("PATH", format!("{}:/usr/bin:/bin", self.directory.path().display()));
        shell
    }

    fn run(&self, script: &str) -> Result<String, String> {
        tools::captured(&mut self.shell(script), COMMAND_LIMIT)
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.directory.path().join(name), content).expect("a file");
    }

    fn copy_from(&self, other: &Self, name: &str) {
        fs::copy(other.directory.path().join(name), self.directory.path().join(name)).expect("a copy");
    }

    /// Runs a line that ends with the start of an agent. Fails with the output if the agent exits.
    fn start(&mut self, line: &str) -> Result<(), String> {
        self.stop();
        let log = self.directory.path().join("log");
        let file = File::create(&log).expect("a log file");
        // With `exec`, the process that the test later kills is the agent.
        let mut shell = self.shell(&line.replacen("consul agent", "exec consul agent", 1));
        let agent =
            self.agent.insert(shell.stdout(file.try_clone().expect("a handle")).stderr(file).spawn().expect("sh"));

        eventually("the agent runs or exits", START_LIMIT, || {
            let has_exited = agent.try_wait().expect("the process status").is_some();
            match fs::read_to_string(&log).unwrap_or_default() {
                output if has_exited => Ok(Err(output)),
                output if output.contains("Consul agent running!") => Ok(Ok(())),
                output => Err(output),
            }
        })?
    }

    fn stop(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            // It may have exited already.
            let _ = agent.kill();
            let _ = agent.wait();
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Reruns the test in a namespace that has all of 192.0.2.0/24. Returns false in the process outside.
fn is_in_namespace(test: &str) -> bool {
    if Namespaces::enter(&format!("printed_commands::{test}")).is_none() {
        return false;
    }

    tools::run(Command::new("ip").args(["address", "add", "192.0.2.1/24", "dev", "lo"]), COMMAND_LIMIT)
        .expect("an address");
    true
}

/// The command lines of each paragraph that has any. A paragraph is one way to start.
fn choices(error: &str) -> Vec<Vec<String>> {
    let commands = |paragraph: &str| {
        let lines =
            paragraph.lines().filter_map(|line| line.strip_prefix("  ")).filter(|line| line.contains("consul "));
        Vec::from_iter(lines.map(|line| line.replacen("=HOST", "=192.0.2.8", 1).replacen("=HOST", "=192.0.2.9", 1)))
    };

    error.split("\n\n").map(commands).filter(|lines| !lines.is_empty()).collect()
}

/// Pastes `lines`, and then the first choice of each further error, until the agent runs.
fn paste(machine: &mut Machine, start: &str, mut lines: Vec<String>) -> Result<(), String> {
    let mut line = start.to_owned();

    for _ in 0..ROUNDS_MAX {
        let flags = line.rsplit_once("consul agent ").map_or("", |(_, flags)| flags);
        line = lines.pop().ok_or("the error has no command")?.replace("FLAGS", flags);
        lines.iter().try_for_each(|step| machine.run(step).map(drop))?;

        let Err(error) = machine.start(&line) else { return Ok(()) };
        lines = choices(&error).into_iter().next().ok_or_else(|| format!("`{line}` fails:\n{error}"))?;
    }
    Err(format!("`{line}` leads to yet another error"))
}

#[test]
fn each_printed_start_line_starts_the_agent() {
    if !is_in_namespace("each_printed_start_line_starts_the_agent") {
        return;
    }

    let rng = SeededRng::new(1);
    let mut pasted = 0;
    for case in 0..sized(1, 3) * ROLES.len() * SETTINGS.len() {
        let (role, settings) = (ROLES[case % ROLES.len()], SETTINGS[case % SETTINGS.len()]);
        let start = format!("consul agent {role} {} -config-file=own.hcl", ADDRESSES[rng.below(3) as usize]);
        // Such a client is in the test of the deployment guide, which has servers for its join token.
        if !role.contains("-server") && settings.starts_with("ca_file") {
            continue;
        }

        let failing_machine = || {
            let mut machine = Machine::new();
            machine.run("consul tls ca create && consul tls cert create -server").expect("certificates");
            machine.write("own.hcl", &format!("data_dir = \"the data\"\n{settings}"));
            let error = machine.start(&start).expect_err("the start needs more");
            (machine, error)
        };
        let (_, error) = failing_machine();
        let context = format!("`{start}` with {settings:?} prints:\n{error}");
        assert_eq!(error.contains("-insecure"), !settings.contains("cert_file"), "{context}");
        assert!(!choices(&error).is_empty(), "{context}");

        for lines in choices(&error) {
            let (mut machine, _) = failing_machine();
            paste(&mut machine, &start, lines).unwrap_or_else(|cause| panic!("{context}\n{cause}"));
            assert!(machine.directory.path().join("the data/node-id").exists(), "another data directory: {context}");
            pasted += 1;
        }
    }
    println!("\nsummary: {pasted} printed ways to start an agent work when pasted");
}

/// The settings that HashiCorp's deployment guide has for all agents, with `{tls}` for those of one role.
const GUIDE_SETTINGS: &str = r#"
datacenter = "dc1"
data_dir = "data"
encrypt = "{key}"
retry_join = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
tls {
  defaults { ca_file = "consul-agent-ca.pem" verify_incoming = true verify_outgoing = true {tls} }
  internal_rpc { verify_server_hostname = true }
}
acl { enabled = true default_policy = "deny" enable_token_persistence = true }
performance { raft_multiplier = 1 }
"#;
const GUIDE_SERVER: &str = "server = true bootstrap_expect = 3 auto_encrypt { allow_tls = true } \
                            connect { enabled = true } ui_config { enabled = true }";
const GUIDE_CLIENT: &str =
    "auto_encrypt { tls = true } ports { http = -1 https = 8501 } tls { https { verify_incoming = false } }";

#[test]
fn deployment_guide_reaches_the_secure_mode_by_the_steps_of_its_errors() {
    if !is_in_namespace("deployment_guide_reaches_the_secure_mode_by_the_steps_of_its_errors") {
        return;
    }

    let admin = Machine::new();
    admin.run("consul tls ca create && consul tls cert create -server -dc dc1 -domain consul").expect("certificates");
    let key = admin.run("consul keygen").expect("a gossip key");
    let machine = |number: usize, role: &str, tls: &str| {
        let machine = Machine::new();
        for file in ["consul-agent-ca.pem", "dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem"] {
            machine.copy_from(&admin, file);
        }
        machine.write("consul.hcl", &GUIDE_SETTINGS.replace("{key}", key.trim()).replace("{tls}", tls));
        machine.write("role.hcl", &format!("{role}\nnode_name = \"n{number}\"\nbind_addr = \"192.0.2.{number}\"\nclient_addr = \"127.0.0.{number}\""));
        tools::run(
            Command::new("ip").args(["address", "replace", &format!("127.0.0.{number}/32"), "dev", "lo"]),
            COMMAND_LIMIT,
        )
        .expect("an address");
        machine
    };

    // Each error has two lines: one runs once and writes `file`, and the other starts the agent.
    let follow = |machine: &mut Machine, file: &str, prefix: &str| {
        let error = machine.start("consul agent -config-dir=.").expect_err("the start needs more");
        assert!(!error.contains("-insecure") && !error.contains("consul init"), "{error}");
        let [steps] = &choices(&error)[..] else { panic!("{error}") };

        if !admin.directory.path().join(file).exists() {
            admin.run(&format!("{prefix}{}", steps[0])).expect("the first step");
        }
        assert_eq!(admin.run(&format!("stat -c %a {file}")).expect("its mode").trim(), "600", "{file} is a secret");
        machine.copy_from(&admin, file);
        machine.start(&steps[1]).expect("the second step");
    };

    let certificate = r#"cert_file = "dc1-server-consul-0.pem" key_file = "dc1-server-consul-0-key.pem""#;
    let mut servers = [1, 2, 3].map(|number| machine(number, GUIDE_SERVER, certificate));
    servers.iter_mut().for_each(|server| follow(server, "seal.key", ""));
    let bootstrap = "consul acl bootstrap > acl && sed -n 's/^SecretID: *//p' acl > management.token";
    eventually("the ACL bootstrap", START_LIMIT, || admin.run(bootstrap)).expect("a leader");

    let as_admin = "export CONSUL_HTTP_TOKEN_FILE=management.token; ";
    let mut client = machine(4, GUIDE_CLIENT, "");
    follow(&mut client, "join.token", as_admin);

    // As with Consul's auto_encrypt, the client's only API has a certificate of the mesh CA for localhost.
    let roots = "curl -sSf http://127.0.0.1:8500/v1/connect/ca/roots?pem=true > mesh.pem";
    admin.run(roots).expect("the mesh roots");
    let at_client = "-http-addr=https://127.0.0.4:8501 -tls-server-name=localhost -ca-file=mesh.pem";
    let write = format!("{as_admin}consul kv put {at_client} a b");
    eventually("a write through the client", START_LIMIT, || admin.run(&write)).expect("HTTPS");

    let denied = admin.run(&format!("consul kv put {at_client} a b")).expect_err("the request has no token");
    assert!(denied.contains("Permission denied"), "{denied}");
    let members = admin.run(&format!("{as_admin}consul members")).expect("the members");
    assert_eq!(members.matches("alive").count(), 4, "{members}");
}

/// The directories with the product's messages.
const SOURCES: [&str; 7] = ["cli", "crates", "gateway", "operator", "plugin", "server", "sidecar"];

#[test]
fn each_command_that_a_message_names_exists_with_its_flags() {
    let machine = Machine::new();
    for name in ["lictor", "kubectl-lictor"] {
        symlink(machine.directory.path().join("consul"), machine.directory.path().join(name)).expect("a link");
    }

    let mut grep = Command::new("grep");
    grep.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).args([
        "-rhE",
        "--include=*.rs",
        "[`'](kubectl )?lictor ",
    ]);
    let lines = tools::captured(grep.args(["--exclude=tests.rs", "--exclude-dir=tests"]).args(SOURCES), COMMAND_LIMIT)
        .expect("grep");
    let in_code = lines.lines().filter(|line| !line.trim_start().starts_with("//"));
    let quoted = in_code.flat_map(|line| line.split(['`', '\'']).skip(1));
    let commands =
        BTreeSet::from_iter(quoted.filter(|part| part.starts_with("lictor ") || part.starts_with("kubectl lictor ")));
    assert!(commands.len() > 25, "{commands:?}");

    for command in commands {
        // The rest of a command that continues on the next line is not examined.
        let command = command.trim_end_matches([' ', '\\']).replacen("kubectl lictor", "kubectl-lictor", 1);
        let line = format!("{} --help", command.replace(['{', '}'], ""));
        machine.run(&line).unwrap_or_else(|error| panic!("{error}"));
    }
}
