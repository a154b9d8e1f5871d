//! The configuration of a pair of HAProxy processes, with certificates from the agent's CA.
//!
//! HAProxy does less than a sidecar: it verifies the peer's chain but not its SPIFFE id, and adds neither
//! `x-forwarded-client-cert` nor a request id.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::Value;

use super::Protocol;
use crate::agents::{Process, get};

/// HAProxy's default `tune.bufsize`.
pub(super) const DEFAULT_BUFFER: usize = 16 * 1024;
/// The `tune.bufsize` for one bulk stream.
pub(super) const BULK_BUFFER: usize = 64 * 1024;

/// One process of a pair.
pub(super) struct Config<'a> {
    /// The service whose certificate it presents.
    pub(super) name: &'a str,
    pub(super) protocol: Protocol,
    pub(super) is_inbound: bool,
    pub(super) listener: SocketAddr,
    pub(super) backend: SocketAddr,
    pub(super) buffer_bytes: usize,
}

impl Config<'_> {
    /// Writes the configuration and its certificates into `directory`, and returns the configuration's path.
    pub(super) fn write(&self, agent: &Process, directory: &Path) -> anyhow::Result<PathBuf> {
        let Self { name, protocol, is_inbound, listener, backend, buffer_bytes } = *self;
        let read = |path: &str| anyhow::Ok(serde_json::from_slice::<Value>(&get(&agent.http(), path)?)?);
        let pem = |value: &Value| value.as_str().map(|it| format!("{it}\n")).context("the agent returned no PEM");
        let (leaf, roots) = (read(&format!("/v1/agent/connect/ca/leaf/{name}"))?, read("/v1/connect/ca/roots")?);
        let [certificate, root, path] = ["pem", "ca.pem", "cfg"].map(|it| directory.join(format!("{name}.{it}")));
        std::fs::write(&certificate, pem(&leaf["CertPEM"])? + &pem(&leaf["PrivateKeyPEM"])?)?;
        std::fs::write(&root, pem(&roots["Roots"][0]["RootCert"])?)?;

        let (alpn, plain) = if protocol == Protocol::Grpc { ("alpn h2", "proto h2") } else { ("", "") };
        let tls = format!("ssl crt {} ca-file {} verify required {alpn}", certificate.display(), root.display());
        // Sidecars resume no TLS session.
        let (bind, server) =
            if is_inbound { (tls, plain.to_owned()) } else { (plain.to_owned(), format!("{tls} no-ssl-reuse")) };
        let mode = if protocol == Protocol::Tcp { "mode tcp" } else { "mode http\n  http-reuse always" };
        let rules = match protocol.allowed_request() {
            Some((method, prefix)) if is_inbound => format!(
                "http-request deny if {{ path_beg /admin }}\n  \
                 http-request deny unless {{ method {method} }} {{ path_beg {prefix} }}"
            ),
            _ => String::new(),
        };
        // From 3.3 on, HAProxy would require the request's host in the peer's certificate.
        let any_host = ".if version_atleast(3.3)\n  default-server no-sni-auto\n.endif";
        let text = format!(
            "global\n  nbthread 1\n  maxconn 8000\n  tune.bufsize {buffer_bytes}\n\
             listen proxy\n  {mode}\n  timeout connect 5s\n  timeout client 5m\n  timeout server 5m\n  \
             bind {listener} {bind}\n  {rules}\n{any_host}\n  server backend {backend} {server}\n"
        );
        std::fs::write(&path, text)?;
        Ok(path)
    }
}
