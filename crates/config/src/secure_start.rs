//! The errors for an agent beyond loopback that lacks certificates, keys or ACLs. Each shows how to start it.
//!
//! Invariants
//! - An indented line is a command that works as printed, once `HOST` and [`START_COMMAND`] are replaced.
//! - A user who has TLS files is never offered `-insecure`, which would disregard them.

use std::net::IpAddr;

use crate::Config;
use crate::security::START_COMMAND;

/// The error for plain HTTP on `listeners` without ACLs.
pub(crate) fn missing_acls(config: &Config, listeners: &str) -> String {
    let secure = format!(
        "Require tokens, and create the first with `lictor acl bootstrap`:\n  {START_COMMAND} \
         -hcl='acl {{ enabled = true default_policy = \"deny\" }}'"
    );

    format!(
        "plain HTTP beyond loopback ({listeners}) without ACLs gives full access to anyone who can reach it.{}",
        choices(config, &secure)
    )
}

/// The error for all missing certificates and keys, if any is missing.
pub(crate) fn missing_files(config: &Config) -> Option<String> {
    let has_ca = config.rpc_tls.ca.is_some();
    let has_certificate = config.rpc_tls.cert_file.is_some();
    let required = [
        ("tls.defaults.ca_file", has_ca),
        ("tls.defaults.cert_file and key_file", !config.server || has_certificate),
        ("seal_key_file", !config.server || config.seal_key_file.is_some()),
        ("login_token_file", config.server || has_certificate || config.login_token_file.is_some()),
    ];
    let missing: Vec<&str> = required.into_iter().filter(|(_, is_set)| !is_set).map(|(key, _)| key).collect();
    if missing.is_empty() {
        return None;
    }

    // A user with a CA keeps it.
    let secure = match (has_ca, config.server) {
        (false, _) => with_a_new_ca(config),
        (true, false) => with_a_join_token(),
        (true, true) if has_certificate => with_a_seal_key(),
        (true, true) => format!(
            "Have your CA issue a certificate for server.{}.{}, as `lictor tls cert create -server` does.",
            config.datacenter,
            domain(config)
        ),
    };
    let role = if config.server { "server" } else { "client" };
    Some(format!("a {role} beyond loopback needs {}.{}", missing.join(", "), choices(config, &secure)))
}

/// Whether any listener has a CA or a certificate.
pub(crate) fn has_tls_files(config: &Config) -> bool {
    [&config.rpc_tls, &config.https_tls, &config.grpc_tls]
        .iter()
        .any(|files| files.ca.is_some() || files.cert_file.is_some())
}

fn choices(config: &Config, secure: &str) -> String {
    if has_tls_files(config) {
        return format!("\n\n{secure}");
    }

    format!(
        " Choose one:\n\n{secure}\n\nUnprotected, like Consul by default (on every agent; or set \
         LICTOR_INSECURE=true):\n  {START_COMMAND} -insecure"
    )
}

fn with_a_seal_key() -> String {
    format!(
        "The seal key encrypts the secrets in the servers' state. Create it once, and copy the file to every server:\n  \
         lictor seal-key create -out=seal.key\nThen add that one key to the configuration, or start each server with \
         it:\n  {START_COMMAND} -hcl='seal_key_file = \"seal.key\"'"
    )
}

fn with_a_join_token() -> String {
    format!(
        "A join token replaces auto_encrypt. Create one for all clients on a server, with a management token, and copy \
         the file to each client:\n  (umask 077; lictor join-token create -reusable > join.token)\nThen add that one key to the \
         configuration, or start each client with it:\n  {START_COMMAND} -login-token-file=join.token"
    )
}

fn with_a_new_ca(config: &Config) -> String {
    let (servers, own_position) = servers(config);
    let mut init = format!("lictor init -datacenter={} -server={}", config.datacenter, servers.join(" -server="));
    if !config.server {
        init += &format!(" -client={}", config.node_name);
    }
    if domain(config) != "consul" {
        init += &format!(" -domain={}", domain(config));
    }
    // The new file would otherwise replace a directory that another file names.
    if let Some(data_dir) = &config.data_dir {
        init += &format!(" -data-dir='{}'", data_dir.display().to_string().replace('\'', "'\\''"));
    }

    let directory = if config.server { format!("server-{}", own_position + 1) } else { config.node_name.to_string() };
    // The new file sets `bootstrap_expect`, which these two exclude.
    let overrides = match config.bootstrap_expect {
        _ if config.read_replica => " -bootstrap-expect=0",
        1 if servers.len() > 1 => " -bootstrap=false",
        _ => "",
    };

    let when = match (config.server && servers.len() == 1, servers.iter().any(|server| server == "HOST")) {
        (true, _) => "",
        (false, false) => " (run `lictor init` once for the entire cluster, and copy one directory to each machine)",
        (false, true) => {
            " (replace each HOST with a server's address, run `lictor init` once for the entire cluster, and copy one \
             directory to each machine)"
        }
    };
    format!(
        "Secure, with mTLS and ACLs{when}:\n  {init} && {START_COMMAND} -config-dir=lictor-config/{directory}{overrides}"
    )
}

/// The hosts of all servers, with `HOST` for each that the configuration does not name, and the position of this one.
fn servers(config: &Config) -> (Vec<String>, usize) {
    let hosts = config.join.servers.iter().filter_map(|address| address.rsplit_once(':'));
    let mut servers: Vec<String> = Vec::new();
    for host in hosts.map(|(host, _)| host.trim_matches(['[', ']'])) {
        // A cloud auto-join query is not a host, and several servers on one host differ only in their ports.
        if !host.contains('=') && servers.iter().all(|server| server != host) {
            servers.push(host.to_owned());
        }
    }

    let own = config.addresses.advertise.to_string();
    let expected = config.bootstrap_expect.clamp(1, 7) as usize;
    // Servers that share one list of names are all in it, and any of their directories suits any of them.
    let is_named =
        expected > 1 && servers.len() >= expected && servers.iter().all(|host| host.parse::<IpAddr>().is_err());
    if config.server && !is_named && !servers.contains(&own) {
        servers.insert(0, own.clone());
    }
    servers.resize(servers.len().max(expected), "HOST".to_owned());

    let own_position = servers.iter().position(|server| *server == own).unwrap_or(0);
    (servers, own_position)
}

fn domain(config: &Config) -> &str {
    config.dns.domain.trim_end_matches('.')
}
