//! `lictor init`: writes everything that a secure cluster on machines needs, as one directory per agent.
//!
//! Invariants
//! - A client's directory holds no secret of the servers or of another client, except the shared DNS token.
//! - The output directory is written completely or not at all, and an existing one is never changed.

use std::fs::DirBuilder;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use clap::Args;
use lictor_identity::{SealKey, ServerCa, ServerCertificateRequest};
use lictor_runtime::{Clock, Rng, SystemClock, SystemRng};
use zeroize::Zeroizing;

use crate::key_file::{Secrecy, create_all};
use crate::output::{Failure, Output};

/// The names that `lictor tls cert create` expects, so that it can renew certificates in the output directory.
const CA_FILE: &str = "consul-agent-ca.pem";
const CA_KEY_FILE: &str = "consul-agent-ca-key.pem";
const TOKEN_FILE: &str = "management.token";

/// Flags of `lictor init`.
#[derive(Args)]
pub(crate) struct InitFlags {
    /// IP address or DNS name of a server. Specify it once for each server. Defaults to one server on this machine.
    #[arg(long, value_name = "HOST", value_parser = host)]
    server: Vec<String>,
    /// Node name of a client agent, optionally with the IP address to advertise. May be specified multiple times.
    #[arg(long, value_name = "NAME[=ADDRESS]", value_parser = client)]
    client: Vec<(String, Option<IpAddr>)>,
    /// Name of the datacenter.
    #[arg(long, value_name = "NAME", default_value = "dc1", value_parser = datacenter)]
    datacenter: String,
    /// Domain of the DNS interface, which the servers' certificates name.
    #[arg(long, value_name = "NAME", default_value = "consul", value_parser = domain)]
    domain: String,
    /// Data directory of each agent. Defaults to /var/lib/lictor, or without -server to `data` in the agent's directory.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<String>,
    /// Directory to create. Must not exist.
    #[arg(long, value_name = "DIRECTORY", default_value = "lictor-config")]
    out: PathBuf,
}

/// A file under the output directory.
struct File {
    path: PathBuf,
    content: Zeroizing<String>,
    secrecy: Secrecy,
}

/// The secrets and the CA of the new cluster.
struct Cluster<'a> {
    flags: &'a InitFlags,
    ca: ServerCa,
    seal: SealKey,
    management_token: String,
    dns_token: String,
    clients: Vec<ClientAgent<'a>>,
}

struct ClientAgent<'a> {
    name: &'a str,
    address: Option<IpAddr>,
    agent_token: String,
    join_token: String,
}

pub(super) fn run(flags: &InitFlags) -> Result<Output, Failure> {
    let servers = flags.server.len().max(1);
    let mut directories: Vec<String> = (1..=servers).map(|number| format!("server-{number}")).collect();
    directories.extend(flags.client.iter().map(|(name, _)| name.clone()));
    for names in [&directories, &flags.server] {
        let is_repeated = |at: usize| names[..at].iter().any(|name| name.eq_ignore_ascii_case(&names[at]));
        if let Some(at) = (0..names.len()).find(|at| is_repeated(*at)) {
            return Err(Failure::new(format!(
                "{} is used twice: every agent needs its own name and address",
                names[at]
            )));
        }
    }
    if flags.server.is_empty() && !flags.client.is_empty() {
        return Err(Failure::new("clients need the address of each server: add -server=HOST"));
    }
    write(&flags.out, &directories, &Cluster::new(flags)?.files()?)?;
    Ok(instructions(flags, &directories))
}

impl<'a> Cluster<'a> {
    fn new(flags: &'a InitFlags) -> Result<Self, Failure> {
        let ca = ServerCa::create(&flags.datacenter, &flags.domain, SystemClock.now());
        let clients = flags.client.iter().map(|(name, address)| ClientAgent {
            name,
            address: *address,
            agent_token: SystemRng.uuid(),
            join_token: SystemRng.uuid(),
        });
        Ok(Self {
            flags,
            ca: ca.map_err(Failure::because("failed to create the CA"))?,
            seal: SealKey::generate(&SystemRng).map_err(Failure::because("failed to generate the seal key"))?,
            management_token: SystemRng.uuid(),
            dns_token: SystemRng.uuid(),
            clients: clients.collect(),
        })
    }

    fn files(&self) -> Result<Vec<File>, Failure> {
        let mut files = Vec::new();
        let mut add = |directory: &str, name: &str, content: &str, secrecy| {
            let content = Zeroizing::new(format!("{}\n", content.trim_end()));
            files.push(File { path: Path::new(directory).join(name), content, secrecy });
        };
        let ca = self.ca.certificate_pem();
        add("", CA_FILE, ca, Secrecy::Public);
        add("", CA_KEY_FILE, self.ca.key_pem(), Secrecy::Secret);
        add("", TOKEN_FILE, &self.management_token, Secrecy::Secret);
        for number in 0..self.flags.server.len().max(1) {
            let (directory, host) = (format!("server-{}", number + 1), self.flags.server.get(number));
            let address: Option<IpAddr> = host.and_then(|host| host.parse().ok());
            let request = ServerCertificateRequest {
                dns_names: ["localhost".to_owned()]
                    .into_iter()
                    .chain(host.filter(|_| address.is_none()).cloned())
                    .collect(),
                ip_addresses: [IpAddr::from([127, 0, 0, 1])].into_iter().chain(address).collect(),
                ..ServerCertificateRequest::new(&self.flags.datacenter, &self.flags.domain)
            };
            let issued = self.ca.sign_server(&request, SystemClock.now());
            let issued = issued.map_err(Failure::because("failed to sign a server certificate"))?;
            add(&directory, CA_FILE, ca, Secrecy::Public);
            add(&directory, "server.pem", &issued.chain_pem, Secrecy::Public);
            add(&directory, "server-key.pem", &issued.key_pem, Secrecy::Secret);
            add(&directory, "seal.key", &self.seal.to_base64(), Secrecy::Secret);
            add(&directory, "agent.hcl", &self.server_config(address), Secrecy::Secret);
        }
        for client in &self.clients {
            add(client.name, CA_FILE, ca, Secrecy::Public);
            add(client.name, "join.token", &client.join_token, Secrecy::Secret);
            add(client.name, "agent.hcl", &self.client_config(client), Secrecy::Secret);
        }
        Ok(files)
    }

    /// The settings that servers and clients have in common.
    fn common_config(&self, address: Option<IpAddr>) -> String {
        let InitFlags { server, datacenter, domain, data_dir, .. } = self.flags;
        let usual = if server.is_empty() { "${config_dir}/data" } else { "/var/lib/lictor" };
        let data_dir = data_dir.as_deref().unwrap_or(usual);
        let advertise = address.map(|address| format!("advertise_addr = \"{address}\"\n")).unwrap_or_default();
        let domain = if domain == "consul" { String::new() } else { format!("domain = {domain:?}\n") };
        format!("datacenter = {datacenter:?}\n{domain}data_dir = {data_dir:?}\n{advertise}")
    }

    /// A server holds the seal key and all state, so using the management token as its agent token exposes nothing more.
    fn server_config(&self, address: Option<IpAddr>) -> String {
        let Self { management_token, dns_token, flags, .. } = self;
        let (common, count) = (self.common_config(address), flags.server.len().max(1));
        let join = if count > 1 { format!("retry_join = {:?}\n", flags.server) } else { String::new() };
        let (mut agent_tokens, mut join_tokens) = (String::new(), String::new());
        for ClientAgent { name, agent_token, join_token, .. } in &self.clients {
            agent_tokens += &format!("    {name:?} = {agent_token:?}\n");
            join_tokens += &format!("    {name:?} = {join_token:?}\n");
        }
        format!(
            r#"{common}{join}server = true
bootstrap_expect = {count}
seal_key_file = "${{config_dir}}/seal.key"

tls {{
  defaults {{
    ca_file = "${{config_dir}}/{CA_FILE}"
    cert_file = "${{config_dir}}/server.pem"
    key_file = "${{config_dir}}/server-key.pem"
  }}
}}

acl {{
  enabled = true
  default_policy = "deny"
  enable_token_persistence = true
  tokens {{
    initial_management = {management_token:?}
    agent = {management_token:?}
    dns = {dns_token:?}
  }}
}}

# The first leader creates these tokens. Later changes have no effect.
initial_tokens {{
  dns = {dns_token:?}
  agent {{
{agent_tokens}  }}
  join {{
{join_tokens}  }}
}}
"#
        )
    }

    fn client_config(&self, ClientAgent { name, address, agent_token, .. }: &ClientAgent<'_>) -> String {
        let (common, servers, dns_token) = (self.common_config(*address), &self.flags.server, &self.dns_token);
        format!(
            r#"{common}node_name = {name:?}
retry_join = {servers:?}
login_token_file = "${{config_dir}}/join.token"

tls {{
  defaults {{
    ca_file = "${{config_dir}}/{CA_FILE}"
  }}
}}

acl {{
  enabled = true
  default_policy = "deny"
  enable_token_persistence = true
  tokens {{
    agent = {agent_token:?}
    dns = {dns_token:?}
  }}
}}
"#
        )
    }
}

fn write(out: &Path, directories: &[String], files: &[File]) -> Result<(), Failure> {
    let create = |path: &Path| {
        DirBuilder::new().mode(0o700).create(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => Failure::new(format!(
                "{} already exists, and may hold the keys of a cluster: start the agents from it, or choose another \
                 directory with -out",
                path.display()
            )),
            _ => Failure::new(format!("cannot create {}: {error}", path.display())),
        })
    };
    create(out)?;
    let paths: Vec<PathBuf> = files.iter().map(|file| out.join(&file.path)).collect();
    let files: Vec<_> =
        paths.iter().zip(files).map(|(path, it)| (path.as_path(), it.content.as_str(), it.secrecy)).collect();
    let written = directories.iter().try_for_each(|name| create(&out.join(name))).and_then(|()| create_all(&files));
    if written.is_err() {
        // Best-effort rollback. The original error is the one to report.
        let _ = std::fs::remove_dir_all(out);
    }
    written
}

fn instructions(flags: &InitFlags, directories: &[String]) -> Output {
    let out = flags.out.display();
    let mut lines = vec![format!("==> Saved {out}"), String::new()];
    lines.push("Copy each agent's directory to its machine, and start the agent there:".into());
    let hosts = flags.server.iter().map(|host| format!("  # on {host}")).chain(std::iter::repeat(String::new()));
    lines.extend(
        directories.iter().zip(hosts).map(|(name, host)| format!("  lictor agent -config-dir={out}/{name}{host}")),
    );
    lines.extend([
        String::new(),
        "Commands and API clients need an ACL token. This one can do everything:".into(),
        format!("  export CONSUL_HTTP_TOKEN_FILE={out}/{TOKEN_FILE}"),
        String::new(),
        format!("Keep {out} secret and back it up: snapshots need its seal key, and new certificates its CA key."),
    ]);
    Output::lines(lines)
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

fn host(text: &str) -> Result<String, String> {
    match text.parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => Ok(text.to_owned()),
        // `HOST` is the placeholder in help and errors, and a bare number is probably meant as a count.
        Err(_) if is_name(text) && text != "HOST" && !text.chars().all(|c| c.is_ascii_digit() || c == '.') => {
            Ok(text.to_owned())
        }
        _ => Err("expected the IP address or DNS name of one server, without a port".into()),
    }
}

fn client(text: &str) -> Result<(String, Option<IpAddr>), String> {
    let (name, address) = text.split_once('=').map_or((text, None), |(name, address)| (name, Some(address)));
    if !is_name(name) {
        return Err("expected a node name of letters, digits, hyphens, underscores and dots".into());
    }
    Ok((name.to_owned(), address.map(str::parse).transpose().map_err(|_| "expected an IP address after =")?))
}

fn domain(name: &str) -> Result<String, String> {
    if !is_name(name) {
        return Err("expected a DNS name".into());
    }
    Ok(name.trim_end_matches('.').to_ascii_lowercase())
}

fn datacenter(text: &str) -> Result<String, String> {
    let is_valid = is_name(text) && !text.contains('.');
    is_valid
        .then(|| text.to_ascii_lowercase())
        .ok_or_else(|| "expected letters, digits, hyphens and underscores".into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use clap::Parser;
    use lictor_config::{Config, Flags, Host};

    use super::*;

    fn init(out: &Path, arguments: &str) -> Result<Output, String> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            flags: InitFlags,
        }
        let out = format!("--out={}", out.display());
        let line = Line::try_parse_from(["init", &out].into_iter().chain(arguments.split_whitespace()));
        run(&line.map_err(|error| error.to_string())?.flags).map_err(|failure| failure.to_string())
    }

    fn load(directory: PathBuf) -> Config {
        let host = Host { name: "here".into(), private_addresses: vec![[10, 0, 0, 9].into()], ..Host::default() };
        Config::load(&Flags { config_paths: vec![directory], ..Flags::default() }, &host).unwrap()
    }

    #[test]
    fn directories_are_secure_valid_and_movable() {
        let directory = tempfile::tempdir().unwrap();
        let (out, moved) = (directory.path().join("out"), directory.path().join("moved"));
        init(&out, "--server=10.0.0.1 --server=s2.example --server=fd00::3 --client=web --client=db=10.0.0.5").unwrap();
        std::fs::rename(&out, &moved).unwrap();
        let [first, second, web] = ["server-1", "server-2", "web"].map(|name| load(moved.join(name)));
        for config in [&first, &second, &web] {
            assert!(config.acl.enabled && !config.acl.default_allow && !config.is_trial());
            assert!(config.rpc_tls.ca.as_ref().unwrap().exists() && config.warnings.is_empty(), "{config:?}");
            assert_eq!(config.join.servers, ["10.0.0.1:8300", "s2.example:8300", "[fd00::3]:8300"]);
        }
        assert_eq!((first.bootstrap_expect, first.addresses.advertise), (3, IpAddr::from([10, 0, 0, 1])));
        assert_eq!(second.initial_tokens.agent[&web.node_name], web.acl.agent_token);
        assert_ne!(load(moved.join("db")).acl.agent_token, web.acl.agent_token);
        let mut files: Vec<_> =
            std::fs::read_dir(moved.join("web")).unwrap().map(|it| it.unwrap().file_name()).collect();
        files.sort();
        assert_eq!(files, ["agent.hcl", CA_FILE, "join.token"]);
        assert_eq!(moved.join("server-1/agent.hcl").metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn default_is_one_server_here_and_is_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("out");
        init(&out, "").unwrap();
        let config = load(out.join("server-1"));
        assert_eq!((config.bootstrap_expect, config.data_dir), (1, Some(out.join("server-1/data"))));
        assert!(init(&out, "").unwrap_err().contains("already exists"));
        let token = std::fs::read_to_string(out.join(TOKEN_FILE)).unwrap();
        assert_eq!(token.trim(), config.acl.initial_management.unwrap().secret);
    }

    #[test]
    fn invalid_arguments_write_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("out");
        for (arguments, expected) in [
            ("--server=3", "IP address or DNS name"),
            ("--server=a:8301", "without a port"),
            ("--server=a --server=A", "used twice"),
            ("--server=a --client=server-1", "used twice"),
            ("--server=a --client=../b", "node name"),
            ("--server=a --client=management.token", "already exists"),
            ("--client=b", "add -server"),
        ] {
            let error = init(&out, arguments).unwrap_err();
            assert!(error.contains(expected) && !out.exists(), "{arguments}: {error}");
        }
    }
}
