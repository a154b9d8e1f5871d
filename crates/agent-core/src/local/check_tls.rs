//! TLS client configuration for checks. By default they trust the system CAs and present no certificate. With
//! `enable_agent_tls_for_checks` they use the agent's files. A definition can also skip verification.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_config::TlsFiles;
use lictor_identity::material::provider;
use lictor_identity::{KeyedChain, insecure, trust};
use lictor_runtime::text;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;
use zeroize::Zeroizing;

use crate::http_client::{machine_roots, roots_in};

/// The agent's TLS files are re-read after this long. Certificates are renewed well before they expire.
const FILES_AGE_MAX: Duration = Duration::from_secs(60);

/// A configuration built from the files, and when it was built.
type CachedTlsConfig = Option<(Instant, Arc<ClientConfig>)>;

/// Provides the TLS configuration of checks.
#[derive(Debug, Default)]
pub(crate) struct Trust(Option<Mutex<AgentTls>>);

#[derive(Debug)]
struct AgentTls {
    files: TlsFiles,
    made: [CachedTlsConfig; 4],
}

impl Trust {
    /// Uses `files` if given, otherwise the system CAs.
    pub(crate) fn new(files: Option<TlsFiles>) -> Self {
        Self(files.map(|files| Mutex::new(AgentTls { files, made: Default::default() })))
    }

    /// Replaces the files, if checks use the agent's TLS configuration.
    pub(super) fn set_files(&self, files: &TlsFiles) {
        if let Some(agent) = &self.0 {
            *agent.lock() = AgentTls { files: files.clone(), made: Default::default() };
        }
    }

    /// Returns the TLS configuration for a check. With `http2`, ALPN offers only `h2`.
    ///
    /// # Errors
    /// The system has no trusted CAs, or one of the agent's files is unusable.
    pub(super) fn config(&self, skip_verify: bool, http2: bool) -> Result<Arc<ClientConfig>, String> {
        let index = usize::from(skip_verify) + 2 * usize::from(http2);
        let Some(agent) = &self.0 else {
            static MADE: [OnceLock<Result<Arc<ClientConfig>, String>>; 4] = [const { OnceLock::new() }; 4];
            let of_machine = || build(&TlsFiles::default(), skip_verify).map(|it| with_protocol(it, http2));
            return MADE[index].get_or_init(of_machine).clone();
        };
        let AgentTls { files, made } = &mut *agent.lock();
        let made = &mut made[index];
        if let Some((_, config)) = made.as_ref().filter(|(when, _)| when.elapsed() < FILES_AGE_MAX) {
            return Ok(Arc::clone(config));
        }
        let config = build(files, skip_verify).map(|it| with_protocol(it, http2))?;
        *made = Some((Instant::now(), Arc::clone(&config)));
        Ok(config)
    }
}

fn with_protocol(mut config: ClientConfig, http2: bool) -> Arc<ClientConfig> {
    if http2 {
        config.alpn_protocols = vec![b"h2".to_vec()];
    }
    Arc::new(config)
}

/// As in Consul, trusts the CA in `files` instead of the system's, and presents their certificate on request.
fn build(files: &TlsFiles, skip_verify: bool) -> Result<ClientConfig, String> {
    let verifier = if skip_verify {
        insecure::anybody()
    } else {
        trust::verifier(files.ca.as_deref().map_or_else(machine_roots, roots_in)?)?
    };
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
    let (Some(certificate), Some(key)) = (&files.cert_file, &files.key_file) else {
        return Ok(builder.with_no_client_auth());
    };
    let failed = |file: &Path, error: &dyn std::fmt::Display| {
        format!("failed to load the agent's TLS file {}: {error}", file.display())
    };
    let read = |file: &Path| text::read(file).map(Zeroizing::new).map_err(|error| failed(file, &error));
    let chain = KeyedChain::from_pem(&read(certificate)?, &read(key)?).map_err(|error| failed(certificate, &error))?;
    Ok(builder.with_client_cert_resolver(chain.as_client_certificate()))
}
