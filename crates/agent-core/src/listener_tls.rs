//! TLS for the HTTPS and gRPC listeners, reloaded when the configuration or its files change.
//!
//! Invariants
//! - An unusable file changes nothing: the active configuration stays, and the error is logged once.
//! - Files are read only after one poll without changes, so a key and a certificate from different renewals are never
//!   paired.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use lictor_config::{Config, TlsFiles};
use lictor_identity::files::{FileError, authority_files, read_keyed_chain, read_roots};
use lictor_identity::{KeyedChain, Roots, RpcMaterial, Tls};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, Stream, Tasks};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;

use crate::agent::Agent;
use crate::tls_reload::{Followed, LOOK_INTERVAL, Stamp, stamps};

/// The TLS configuration for new connections.
pub type ActiveTls = Arc<ArcSwap<ServerConfig>>;

/// Takes over the connections of a TLS listener that have its server name.
#[doc(hidden)]
pub trait VirtualHost: Send + Sync {
    /// The TLS configuration for `server_name`, if that is this host's.
    fn tls(&self, server_name: &str) -> Option<Arc<ServerConfig>>;

    /// Serves a connection of `client` after its handshake.
    fn serve(&self, stream: Stream, client: IpAddr) -> Boxed<'_, ()>;
}

/// Called with a listener's name whenever it loads a certificate.
pub type OnCertificateChange = Box<dyn Fn(&'static str, &KeyedChain) + Send + Sync>;

/// An agent's RPC certificate, used by listeners that have none configured.
pub struct OwnCertificate {
    /// Holds the current certificate.
    pub material: Arc<RpcMaterial>,
    /// Called when a listener's certificate changes.
    pub told: OnCertificateChange,
}

/// A listener that uses TLS.
#[derive(Clone, Copy)]
pub struct TlsListener {
    name: &'static str,
    /// Its section under `tls`.
    section: &'static str,
    files: fn(&Config) -> &TlsFiles,
    port: fn(&Config) -> Option<u16>,
}

/// The HTTP API.
pub const HTTPS: TlsListener = TlsListener {
    name: "HTTPS",
    section: "https",
    files: |config| &config.https_tls,
    port: |config| config.ports.https,
};
/// gRPC.
pub const GRPC: TlsListener = TlsListener {
    name: "gRPC over TLS",
    section: "grpc",
    files: |config| &config.grpc_tls,
    port: |config| config.ports.grpc_tls,
};

impl TlsListener {
    /// Returns the listener's TLS configuration, or `None` if it is disabled. A background task rebuilds it on every
    /// change.
    ///
    /// # Errors
    /// The listener has no certificate, or a file is unusable.
    pub fn in_force(
        self,
        agent: &Arc<Agent>,
        own: Option<&Arc<OwnCertificate>>,
        tasks: &Tasks,
    ) -> io::Result<Option<ActiveTls>> {
        if (self.port)(&agent.config.load()).is_none() {
            return Ok(None);
        }
        let (agent, own) = (Arc::clone(agent), own.cloned());
        // Take the baseline before reading, so that a change in between is detected.
        let mut followed = Followed::new({
            let (agent, own) = (Arc::clone(&agent), own.clone());
            move || self.look(&agent.config.load(), own.as_deref())
        });
        let make = move || self.make(&agent.config.load(), own.as_deref(), &agent.clock);
        let active = Arc::new(ArcSwap::new(make()?));
        let shared = Arc::clone(&active);
        tasks.spawn(async move {
            loop {
                followed.changed(LOOK_INTERVAL).await;
                match make() {
                    Ok(tls) => {
                        tracing::info!(what = self.name, "reloaded listener TLS configuration");
                        shared.store(tls);
                    }
                    Err(error) => tracing::error!(
                        what = self.name,
                        %error,
                        "failed to reload TLS certificates; keeping the current ones until the next change"
                    ),
                }
            }
        });
        Ok(Some(active))
    }

    /// Captures all inputs of the TLS configuration, for change detection.
    fn look(
        self,
        config: &Config,
        own: Option<&OwnCertificate>,
    ) -> (TlsFiles, Vec<Stamp>, Option<CertificateDer<'static>>) {
        let section = (self.files)(config).clone();
        let mut files: Vec<PathBuf> = section.cert_file.iter().chain(&section.key_file).cloned().collect();
        if let Some(ca) = &section.ca {
            // Watch each file of a directory, or the path itself if it is unreadable.
            files.extend(authority_files(ca).unwrap_or_else(|_| vec![ca.clone()]));
        }
        let own = own.and_then(|own| own.material.own()).map(|chain| chain.certificates()[0].clone());
        (section, stamps(&files), own)
    }

    fn make(
        self,
        config: &Config,
        own: Option<&OwnCertificate>,
        clock: &Arc<dyn Clock>,
    ) -> io::Result<Arc<ServerConfig>> {
        let (named, clients) = self.read(config, clock.now()).map_err(io::Error::other)?;
        let chain = named.map(Arc::new).or_else(|| own.and_then(|own| own.material.own()));
        // A client has no certificate before its login, and fails each handshake until then.
        if chain.is_none() && own.is_some() {
            return Tls::new(Arc::clone(clock)).server_without_certificate().map_err(io::Error::other);
        }
        let chain = chain.ok_or_else(|| {
            let reason = format!("{} needs tls.{1}.cert_file and tls.{1}.key_file", self.name, self.section);
            io::Error::new(io::ErrorKind::InvalidInput, reason)
        })?;
        let spoken = &(self.files)(config).spoken;
        let tls = Tls::new(Arc::clone(clock)).https_server(&chain, clients.as_ref(), spoken);
        let tls = tls.map_err(io::Error::other)?;
        if let Some(own) = own {
            (own.told)(self.name, &chain);
        }
        Ok(tls)
    }

    /// Reads the configured certificate, and the CAs that verify clients.
    fn read(self, config: &Config, now: SystemTime) -> Result<(Option<KeyedChain>, Option<Roots>), FileError> {
        let files = (self.files)(config);
        let own = files.cert_file.as_deref().zip(files.key_file.as_deref());
        let clients = files.ca.as_deref().filter(|_| files.verify_incoming);
        Ok((
            own.map(|(certificate, key)| read_keyed_chain(certificate, key, now)).transpose()?,
            clients.map(read_roots).transpose()?,
        ))
    }
}

/// Validates the TLS files of enabled listeners and of internal RPC, where they differ between `old` and `new`.
///
/// # Errors
/// Names the file that cannot be used.
pub(crate) fn check_change(old: &Config, new: &Config, now: SystemTime) -> Result<(), FileError> {
    for listener in [HTTPS, GRPC] {
        if (listener.port)(new).is_some() && (listener.files)(old) != (listener.files)(new) {
            listener.read(new, now)?;
        }
    }
    let files = &new.rpc_tls;
    if old.rpc_tls != *files {
        files.ca.as_deref().map(read_roots).transpose()?;
        let own = files.cert_file.as_deref().zip(files.key_file.as_deref());
        own.map(|(certificate, key)| read_keyed_chain(certificate, key, now)).transpose()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_identity::{RpcTrust, ServerCa, ServerCertificateRequest};
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_runtime::SystemClock;
    use lictor_types::Answer;
    use parking_lot::Mutex;

    use super::*;
    use crate::testing::agent;

    #[tokio::test(start_paused = true)]
    async fn server_certificate_is_fallback_and_follows_renewal() {
        let now = SystemClock.now();
        let ca = ServerCa::create("dc1", "consul", now).unwrap();
        let chain = || {
            let signed = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now).unwrap();
            KeyedChain::from_pem(&signed.chain_pem, &signed.key_pem).unwrap()
        };
        let trust = RpcTrust::new(Roots::from_pem(ca.certificate_pem()).unwrap(), "dc1", "consul").unwrap();
        let (first, second) = (chain(), chain());
        let material = RpcMaterial::new(Tls::new(Arc::new(SystemClock)), Arc::new(trust), Some(first.clone()));
        let shown = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&shown);
        let on_change =
            move |listener, chain: &KeyedChain| seen.lock().push((listener, chain.certificates()[0].clone()));
        let own = Arc::new(OwnCertificate { material: Arc::clone(&material), told: Box::new(on_change) });
        let agent = agent(&FakeDatacenter::answering(at(1, Answer::Keys(Vec::new()))), "server = true");
        let tasks = Tasks::new();
        assert!(HTTPS.in_force(&agent, Some(&own), &tasks).unwrap().is_none(), "it is off");
        let active = GRPC.in_force(&agent, Some(&own), &tasks).unwrap().unwrap();
        let before = active.load_full();
        material.set_own(second.clone());
        tokio::time::sleep(LOOK_INTERVAL * 4).await;
        assert!(!Arc::ptr_eq(&before, &active.load_full()));
        let expected = [first, second].map(|chain| ("gRPC over TLS", chain.certificates()[0].clone()));
        assert_eq!(*shown.lock(), expected);
        assert!(tasks.stop(Duration::from_secs(5)).await);
        let missing = GRPC.in_force(&agent, None, &Tasks::new()).unwrap_err().to_string();
        assert!(missing.contains("needs tls.grpc.cert_file and tls.grpc.key_file"), "{missing}");
    }
}
