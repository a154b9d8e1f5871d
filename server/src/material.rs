//! Loads a server's certificates and keys from the configured files or, on loopback, from the current user's shared
//! state.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use lictor_config::{Config, TlsFiles};
use lictor_identity::files::{FileError, read_keyed_chain, read_roots, read_seal_key};
use lictor_identity::loopback::{LoopbackError, LoopbackMaterial};
use lictor_identity::{KeyedChain, Roots, SealKey, well_known};
use lictor_runtime::Rng;

/// Why a server's certificates or keys cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum MaterialError {
    /// A configured file cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The shared material on loopback cannot be used.
    #[error(transparent)]
    Loopback(#[from] LoopbackError),
    /// Some of the files are configured, not all.
    #[error("tls.internal_rpc: {missing} is missing; ca_file, cert_file and key_file must be set together")]
    Incomplete {
        /// The key that is missing.
        missing: &'static str,
    },
    /// A server generates its own certificates only on loopback.
    #[error(
        "a server of {datacenter} on {bind} needs a certificate of the server CA and a seal key: create them with \
         `lictor init`"
    )]
    Missing {
        /// The address it would listen on.
        bind: String,
        /// Its datacenter.
        datacenter: String,
    },
    /// There is no directory for the shared loopback state.
    #[error("set HOME or XDG_STATE_HOME to an absolute path: agents on loopback keep their shared certificates there")]
    NoStateDirectory,
}

impl MaterialError {
    /// Whether the user has no directory in which to store the shared material.
    fn is_unwritable(&self) -> bool {
        match self {
            Self::Loopback(LoopbackError::Path { source, .. }) => {
                matches!(source.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
            }
            other => matches!(other, Self::NoStateDirectory),
        }
    }
}

/// A server's certificates and keys.
pub struct ServerMaterial {
    /// The server CA.
    pub roots: Roots,
    /// Its certificate on the server port.
    pub own: KeyedChain,
    /// Both are from the files of `tls.internal_rpc`.
    pub is_of_files: bool,
    /// The key that secrets are sealed with.
    pub seal: Arc<SealKey>,
    /// The join token of agents on the same loopback.
    pub loopback_join_token: Option<String>,
}

impl ServerMaterial {
    /// Loads the configured files. On loopback, generates the rest under `state_base`.
    ///
    /// # Errors
    /// A file cannot be used, or something is missing beyond loopback.
    pub fn load(
        config: &Config,
        state_base: Option<&Path>,
        now: SystemTime,
        rng: &dyn Rng,
    ) -> Result<Self, MaterialError> {
        // On loopback, a certificate without a CA applies only to HTTPS.
        let files = match config.is_trial() && config.rpc_tls.ca.is_none() {
            true => None,
            false => complete(&config.rpc_tls)?,
        };
        let configured = match files {
            Some((ca, cert, key)) => Some((read_roots(ca)?, read_keyed_chain(cert, key, now)?)),
            None => None,
        };
        let seal = config.seal_key_file.as_deref().map(read_seal_key).transpose()?.map(Arc::new);
        if let (Some((roots, own)), Some(seal)) = (configured, seal.clone()) {
            return Ok(Self { roots, own, is_of_files: true, seal, loopback_join_token: None });
        }
        if !config.is_trial() {
            return Err(MaterialError::Missing {
                bind: config.addresses.bind.to_string(),
                datacenter: config.datacenter.clone(),
            });
        }
        if files.is_some() {
            tracing::warn!(
                "tls.internal_rpc has no effect without seal_key_file: this agent uses the shared loopback \
                 certificates"
            );
        }
        let shared = loopback(config, state_base, now, rng)?;
        Ok(Self {
            roots: shared.server_roots,
            own: shared.server,
            // Shared certificates are reissued at startup, not reloaded from files.
            is_of_files: false,
            seal: seal.unwrap_or_else(|| Arc::new(shared.seal_key)),
            loopback_join_token: Some(shared.join_token.to_string()),
        })
    }
}

/// Opens the certificates and keys that loopback agents share, or with `insecure` creates the public ones.
///
/// # Errors
/// There is no directory for it, or it cannot be used.
pub fn loopback(
    config: &Config,
    state_base: Option<&Path>,
    now: SystemTime,
    rng: &dyn Rng,
) -> Result<LoopbackMaterial, MaterialError> {
    let domain = config.dns.domain.trim_end_matches('.');
    if config.insecure {
        return Ok(well_known::material(&config.datacenter, domain, now)?);
    }

    let base = state_base.ok_or(MaterialError::NoStateDirectory);
    match base.and_then(|base| Ok(LoopbackMaterial::open(base, &config.datacenter, domain, now, rng)?)) {
        // A container's user often has no home. `-dev` stores nothing that would need the same keys again.
        Err(error) if config.dev && config.server && error.is_unwritable() => {
            tracing::info!(%error, "-dev keeps its certificates in memory, so no other agent can join it");
            Ok(LoopbackMaterial::in_memory(&config.datacenter, domain, now, rng)?)
        }
        result => result,
    }
}

/// Returns the CA, certificate and key files, or `None` if no certificate is configured.
fn complete(files: &TlsFiles) -> Result<Option<(&PathBuf, &PathBuf, &PathBuf)>, MaterialError> {
    let missing = match (&files.ca, &files.cert_file, &files.key_file) {
        (_, None, None) => return Ok(None),
        (Some(ca), Some(cert), Some(key)) => return Ok(Some((ca, cert, key))),
        (_, None, Some(_)) => "cert_file",
        (_, Some(_), None) => "key_file",
        (None, Some(_), Some(_)) => "ca_file",
    };
    Err(MaterialError::Incomplete { missing })
}

#[cfg(test)]
mod tests {
    use lictor_config::{Flags, Host};
    use lictor_runtime::{Clock, SystemClock, SystemRng};

    use super::*;

    #[test]
    fn dev_agent_generates_certificates_on_any_address() {
        let base = tempfile::tempdir().unwrap();
        let flags = Flags { dev: true, bind: Some("10.0.0.7".into()), ..Flags::default() };
        let config = Config::load(&flags, &Host { name: "n1".into(), ..Host::default() }).unwrap();
        let made = ServerMaterial::load(&config, Some(base.path()), SystemClock.now(), &SystemRng).unwrap();
        // The manual has users copy these files to another machine.
        let token = std::fs::read_to_string(base.path().join("lictor/loopback/dc1/join.token")).unwrap();
        assert_eq!(made.loopback_join_token, Some(token));
        read_roots(&base.path().join("lictor/loopback/ca.crt")).unwrap();
    }
}
