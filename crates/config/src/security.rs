//! Startup validation of insecure or unworkable configurations.

use std::net::SocketAddr;

use crate::definitions::scripts;
use crate::merged::Keys;
use crate::{Config, GossipEncryption, TlsFiles};

/// Stands for the user's command line in errors that show how to start. A caller that knows the line can replace it.
pub const START_COMMAND: &str = "lictor agent FLAGS";

const INSECURE_WARNING: &str = "running with -insecure: anyone who can reach the server port can act as a server, and \
                                can read and change all data and tokens, whatever the ACL and TLS settings; run \
                                `lictor init` to set up a secure cluster";

/// Rejects insecure settings, or warns about them if the user chose them explicitly.
pub(crate) fn safety(keys: &mut Keys<'_>, config: &mut Config) {
    close_listeners_without_certificate(keys, config);
    scripts(keys, config);
    if config.dev && keys.count("bootstrap_expect").is_none() && joins_another_agent(config) {
        if config.insecure {
            config.bootstrap_expect = 0;
        } else {
            keys.warnings.push("-dev starts a cluster of its own: add -insecure to all agents to join them".into());
        }
    }
    if config.insecure {
        keys.warnings.push(INSECURE_WARNING.into());
        // All insecure agents must trust the same CA, so the files serve only HTTPS, gRPC and checks.
        config.rpc_tls = TlsFiles::default();
        if matches!(config.gossip.encryption, GossipEncryption::ByDefault) {
            config.gossip.encryption = GossipEncryption::Off;
        }
        return;
    }
    plain_listeners(keys, config);
    let bind = config.addresses.bind;
    if bind.is_loopback() {
        if !config.acl.enabled {
            keys.warnings.push(
                "bound to loopback: ACLs are off, as in Consul by default; set acl.enabled = true to enable them"
                    .into(),
            );
        }
        return;
    }
    if config.dev {
        keys.warnings.push(format!(
            "-dev on {bind} is for development only; agents on other machines can join if all run with -insecure, see \
             docs/vms/local-agent.md"
        ));
        return;
    }
    if !config.acl.enabled {
        keys.warnings
            .push("acl.enabled = false beyond loopback: anyone who can reach this agent has full access".into());
    } else if config.acl.default_allow {
        keys.warnings
            .push("acl.default_policy = \"allow\" beyond loopback: requests that match no ACL rule are allowed".into());
    }
    if !config.server && config.join.servers.is_empty() {
        keys.warnings.push("no servers are configured: set retry_join or server_addresses".into());
    }
    required_files(keys, config);
}

/// Whether the agent has join addresses, none of which is its own.
fn joins_another_agent(config: &Config) -> bool {
    let own = SocketAddr::new(config.addresses.advertise, config.ports.server).to_string();
    !config.join.servers.is_empty() && !config.join.servers.contains(&own)
}

/// Consul starts such a client too, and fails every handshake. A server falls back to its own certificate.
fn close_listeners_without_certificate(keys: &mut Keys<'_>, config: &mut Config) {
    let Config { server: false, ports, addresses: at, https_tls, grpc_tls, .. } = config else { return };
    for (name, section, files, port, addresses, sockets) in [
        ("https", "https", https_tls, &mut ports.https, &mut at.https, &mut at.sockets.https),
        ("grpc_tls", "grpc", grpc_tls, &mut ports.grpc_tls, &mut at.grpc_tls, &mut at.sockets.grpc_tls),
    ] {
        if files.cert_file.is_none() && port.take().is_some() {
            addresses.clear();
            sockets.clear();
            keys.warnings.push(format!(
                "ports.{name} stays closed without a certificate: set cert_file and key_file in tls.{section} or \
                 tls.defaults"
            ));
        }
    }
}

fn plain_listeners(keys: &mut Keys<'_>, config: &Config) {
    let plain = config.addresses.http.iter().filter(|listener| !listener.ip().is_loopback());
    let plain = plain.map(SocketAddr::to_string).collect::<Vec<_>>().join(", ");
    if !plain.is_empty() && !config.acl.enabled && !config.dev {
        keys.invalid(format!(
            "plain HTTP beyond loopback ({plain}) without ACLs gives full access to anyone who can reach it. Choose \
             one:\n\nRequire tokens, and create the first with `lictor acl bootstrap`:\n  {START_COMMAND} \
             -hcl='acl {{ enabled = true default_policy = \"deny\" }}'\n\n{}",
            insecure_choice()
        ));
    } else if !plain.is_empty() {
        let risk = match config.acl.default_allow {
            true => "anyone who can reach it needs no token; set acl.enabled and acl.default_policy = \"deny\"",
            false => "ACL tokens are sent unencrypted",
        };
        keys.warnings.push(format!("plain HTTP is served beyond loopback on {plain}: {risk}"));
    }
    for listener in config.addresses.grpc.iter().filter(|listener| !listener.ip().is_loopback()) {
        keys.warnings
            .push(format!("gRPC is served without TLS beyond loopback on {listener}: ACL tokens are sent unencrypted"));
    }
}

/// Reports all missing certificates and keys in one error, with the commands that start the agent.
fn required_files(keys: &mut Keys<'_>, config: &Config) {
    let has_certificate = config.rpc_tls.cert_file.is_some();
    let required = [
        ("tls.defaults.ca_file", config.rpc_tls.ca.is_some()),
        ("tls.defaults.cert_file and key_file", !config.server || has_certificate),
        ("seal_key_file", !config.server || config.seal_key_file.is_some()),
        ("login_token_file", config.server || has_certificate || config.login_token_file.is_some()),
    ];
    let missing: Vec<&str> = required.into_iter().filter(|(_, is_set)| !is_set).map(|(key, _)| key).collect();
    if missing.is_empty() {
        return;
    }
    let role = if config.server { "server" } else { "client" };
    keys.invalid(format!(
        "a {role} beyond loopback needs {}. Choose one:\n\n{}\n\n{}",
        missing.join(", "),
        secure_choice(config),
        insecure_choice()
    ));
}

fn secure_choice(config: &Config) -> String {
    let own = config.addresses.advertise.to_string();
    let hosts = config.join.servers.iter().filter_map(|address| address.rsplit_once(':'));
    // A cloud auto-join query is not a host.
    let hosts = hosts.map(|(host, _)| host.trim_matches(['[', ']'])).filter(|host| !host.contains('='));
    let mut servers: Vec<&str> = hosts.filter(|host| !config.server || *host != own).collect();
    let (client, directory) = if config.server {
        servers.insert(0, &own);
        (String::new(), "server-1")
    } else {
        (format!(" -client={}", config.node_name), config.node_name.as_str())
    };
    // Placeholders for the servers that the configuration does not name.
    servers.resize(servers.len().max(config.bootstrap_expect.clamp(1, 7) as usize), "HOST");
    let when = match config.server && servers.len() == 1 {
        true => "",
        false => " (run `lictor init` once for the entire cluster, and copy one directory to each machine)",
    };
    format!(
        "Secure, with mTLS and ACLs{when}:\n  lictor init -datacenter={} -server={}{client} && {START_COMMAND} \
         -config-dir=lictor-config/{directory}",
        config.datacenter,
        servers.join(" -server="),
    )
}

fn insecure_choice() -> String {
    format!(
        "Unprotected, like Consul by default (on every agent; or set LICTOR_INSECURE=true):\n  {START_COMMAND} -insecure"
    )
}
