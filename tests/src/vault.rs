//! A real Vault.

use std::path::PathBuf;

use crate::{child, conda};

/// The root token of a development server.
pub const ROOT_TOKEN: &str = "root-of-the-test";
/// All that the manual grants to the servers.
pub const POLICY: &str = r#"path "pki/root/sign-intermediate" { capabilities = ["update"] }"#;

/// The binary that `LICTOR_VAULT` names, or else conda-forge's, which the first call installs.
pub fn binary() -> Result<PathBuf, String> {
    if let Some(given) = std::env::var_os("LICTOR_VAULT") {
        return Ok(given.into());
    }

    conda::program(&child::cache(), "vault", "2.0.1", "vault")
}

/// The arguments of a development server on port 8200 of `host`.
pub fn server_arguments(host: &str) -> String {
    format!("server -dev -dev-no-store-token -dev-root-token-id={ROOT_TOKEN} -dev-listen-address={host}:8200")
}
