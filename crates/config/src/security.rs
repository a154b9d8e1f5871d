//! Startup validation of insecure or unworkable configurations.

use std::net::SocketAddr;

use crate::definitions::scripts;
use crate::merged::Keys;
use crate::{Config, GossipEncryption, TlsFiles, secure_start};

/// Stands for the user's command line in errors that show how to start. A caller that knows the line can replace it.
pub const START_COMMAND: &str = "lictor agent FLAGS";

const INSECURE_WARNING: &str = "running with -insecure: anyone who can reach the server port can act as a server, and \
                                can read and change all data and tokens, whatever the ACL and TLS settings";
/// What TLS files for RPC achieve without `-insecure`, and what happens with it.
const DISABLED_GUARDS: [(&str, &str); 3] = [
    ("verify_incoming", "an agent without a certificate of your CA can join, read and write"),
    ("verify_outgoing", "this agent accepts a server without a certificate of your CA"),
    ("verify_server_hostname", "any agent can act as a server"),
];
/// The file under `serf` in the data directory with the configured gossip key that an insecure agent last joined with.
#[doc(hidden)]
pub const JOINED_KEY_FILE: &str = "joined.keyring";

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
        return insecure(keys, config);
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
    if let Some(problem) = secure_start::missing_files(config) {
        keys.invalid(problem);
    }
}

/// Applies Consul's defaults, and names each guard that they turn off.
fn insecure(keys: &mut Keys<'_>, config: &mut Config) {
    if config.rpc_tls.ca.is_some() {
        keys.warnings
            .push(format!("{INSECURE_WARNING}; a secure cluster with your CA needs empty data directories; start without it to see the steps"));
        for (guard, effect) in DISABLED_GUARDS {
            keys.warnings.push(format!("-insecure turns off {guard} for RPC and Raft: {effect}"));
        }
    } else {
        keys.warnings.push(format!("{INSECURE_WARNING}; run `lictor init` to set up a secure cluster"));
    }
    // All insecure agents must trust the same CA, so the files serve only HTTPS, gRPC and checks.
    config.rpc_tls = TlsFiles::default();

    // As in Consul, an agent that once had `encrypt` goes on with its keyring.
    let is_stored = |file: &&str| config.data_dir.as_ref().is_some_and(|data| data.join("serf").join(file).exists());
    let has_keyring = config.gossip.keyring_file && ["local.keyring", JOINED_KEY_FILE].iter().any(is_stored);
    if matches!(config.gossip.encryption, GossipEncryption::ByDefault) && !has_keyring {
        config.gossip.encryption = GossipEncryption::Off;
    }
}

/// Whether the agent has join addresses, none of which is its own.
fn joins_another_agent(config: &Config) -> bool {
    let own = SocketAddr::new(config.addresses.advertise, config.ports.server).to_string();
    !config.join.servers.is_empty() && !config.join.servers.contains(&own)
}

/// Consul starts such a client too, and fails every handshake. A server falls back to its own certificate, and so does
/// a client with `auto_encrypt`.
fn close_listeners_without_certificate(keys: &mut Keys<'_>, config: &mut Config) {
    if keys.flag("auto_encrypt.tls") == Some(true) {
        return;
    }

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
                 tls.defaults, or auto_encrypt.tls"
            ));
        }
    }
}

fn plain_listeners(keys: &mut Keys<'_>, config: &Config) {
    let plain = config.addresses.http.iter().filter(|listener| !listener.ip().is_loopback());
    let plain = plain.map(SocketAddr::to_string).collect::<Vec<_>>().join(", ");
    if !plain.is_empty() && !config.acl.enabled && !config.dev {
        keys.invalid(secure_start::missing_acls(config, &plain));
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
