//! Selects the initial gossip encryption keys.
//!
//! A persisted keyring in the data directory takes precedence, followed by the configured key. Otherwise servers derive
//! a key from the datacenter's seal key and clients fetch it over mTLS, so gossip is encrypted by default. Fetched keys
//! may be rotated, so they are fetched again at every start and whenever the agent is alone in its pool. A server that
//! missed a rotation, for example because its data directory is new, takes the rotated keys of both pools from the
//! leader. An insecure agent has no such key, so without a configured one it uses that with which it last joined.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_config::{GossipEncryption, GossipKey, JOINED_KEY_FILE};
use lictor_gossip::keyring::KeyError;
use lictor_gossip::{Gossip, Keyring};
use lictor_runtime::fs::{Open, read_all, write_whole};
use lictor_runtime::{Backoff, Rng};
use lictor_types::rpc::{Operation, Report};
use zeroize::Zeroizing;

use super::join::is_alone;
use super::{PoolKind, Pools, Setup};
use crate::agent::Agent;

/// Backoff between attempts to fetch the keys.
const FETCH_RETRY: Backoff = Backoff { shortest: Duration::from_millis(250), longest: Duration::from_secs(10) };

/// Interval between checks for whether the keys may have been rotated.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// The keys of both pools, primary key first. Empty for an unencrypted pool.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    lan: Vec<GossipKey>,
    wan: Vec<GossipKey>,
}

/// Why the keys cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    /// A keyring file is unreadable or invalid.
    #[error("cannot use the gossip keyring {path}: {reason}; remove the file to go back to the configured key")]
    File {
        /// The file's path.
        path: String,
        /// The cause.
        reason: String,
    },
}

impl Keys {
    fn both(key: GossipKey) -> Self {
        Self { lan: vec![key.clone()], wan: vec![key] }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        !self.lan.is_empty()
    }

    pub(super) fn keyring(&self, kind: PoolKind) -> Result<Option<Keyring>, KeyError> {
        let keys = match kind {
            PoolKind::Lan => &self.lan,
            PoolKind::Wan => &self.wan,
        };
        let texts: Vec<&str> = keys.iter().map(GossipKey::expose).collect();
        (!texts.is_empty()).then(|| Keyring::from_base64(&texts)).transpose()
    }
}

impl Pools {
    /// Returns the initial keys, or `None` if they must be fetched from a server. `derived` is the key that a server
    /// derives from the seal key.
    ///
    /// # Errors
    /// A keyring file cannot be used.
    pub fn own_keys(&self, derived: Option<&Zeroizing<String>>) -> Result<Option<Keys>, KeysError> {
        let Some(setup) = &self.setup else { return Ok(Some(Keys::default())) };
        let persisted = (setup.persisted_keys(PoolKind::Lan)?, setup.persisted_keys(PoolKind::Wan)?);
        let configured = match &setup.config.encryption {
            GossipEncryption::Key(key) => Some(Keys::both(key.clone())),
            GossipEncryption::Off => Some(Keys::default()),
            GossipEncryption::ByDefault if setup.is_insecure => {
                let keys = setup.read_keys(setup.joined_key_file())?.unwrap_or_default();
                Some(Keys { lan: keys.clone(), wan: keys })
            }
            GossipEncryption::ByDefault if setup.is_plain_by_default() => Some(Keys::default()),
            GossipEncryption::ByDefault => derived.map(|key| Keys::both(GossipKey::new(key.to_string()))),
        };
        if matches!(persisted, (None, None)) {
            return Ok(configured);
        }
        if matches!(setup.config.encryption, GossipEncryption::Off) {
            tracing::warn!("encrypt = \"off\": the keys in the data directory are not used");
            return Ok(configured);
        }
        // Each pool has its own file, because a key change may have affected only one.
        let (lan, wan) = persisted;
        let Some(lan) = lan.or_else(|| Some(configured.as_ref()?.lan.clone())) else { return Ok(None) };
        tracing::info!(
            keys = lan.len(),
            "using the gossip keyring in the data directory instead of the configured key"
        );
        let wan = wan.or_else(|| Some(configured?.wan)).unwrap_or_else(|| lan.clone());
        Ok(Some(Keys { lan, wan }))
    }

    /// Persists the configured key of an insecure agent. Unlike a keyring, it does not override a key that is configured
    /// later.
    pub(super) async fn persist_joined_key(&self) {
        let Some(setup) = &self.setup else { return };
        let (GossipEncryption::Key(key), Some(path)) = (&setup.config.encryption, setup.joined_key_file()) else {
            return;
        };

        let content = Zeroizing::new(format!("[{:?}]", key.expose()));
        let files = Arc::clone(&setup.files);
        let written = tokio::task::spawn_blocking(move || write_whole(&*files, &path, content.as_bytes())).await;
        if let Err(error) = written.unwrap_or_else(|error| Err(io::Error::other(error))) {
            tracing::warn!(%error, "failed to persist the gossip key; a restart needs encrypt");
        }
    }

    /// Fetches the keys from the servers, retrying until it succeeds, and starts the pools.
    ///
    /// # Errors
    /// The pools fail to start.
    pub async fn start_with_the_servers_keys(&self, agent: &Agent) -> Result<(), lictor_gossip::StartError> {
        let keys = fetch_keys(agent).await;
        self.start(&Keys { wan: keys.clone(), lan: keys }).await
    }

    /// Keeps unconfigured keys in sync with the leader's. A fresh server knows only the derived key, and an agent that
    /// was offline may have missed a rotation.
    pub(super) async fn follow_the_leaders_keys(self: Arc<Self>, agent: Arc<Agent>) {
        let Some(setup) = &self.setup else { return };
        if !setup.has_no_configured_key() {
            if agent.identity.server {
                self.follow_rotated_keys(agent, PoolKind::Lan).await;
            }
            return;
        }
        let pool = self.lan_opened().await;
        let is_persisted = matches!(setup.persisted_keys(PoolKind::Lan), Ok(Some(_)));
        if agent.identity.server && !is_persisted {
            adopt(&pool, PoolKind::Lan, fetch_keys(&agent).await).await;
        }
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            if is_alone(&pool).await {
                adopt(&pool, PoolKind::Lan, fetch_keys(&agent).await).await;
            }
        }
    }

    /// Gives a server the keys that the leader has from a rotation: once if it has no keyring file, and whenever it is
    /// alone in the pool. Without a rotation nothing changes, so a new value of `encrypt` still takes effect.
    pub(super) async fn follow_rotated_keys(self: Arc<Self>, agent: Arc<Agent>, kind: PoolKind) {
        let pool = match kind {
            PoolKind::Lan => self.lan_opened().await,
            PoolKind::Wan => self.wan_opened().await,
        };
        if pool.with_core(|core, _| core.keys().is_empty()).await.unwrap_or(true) {
            return;
        }
        // New servers that start together are not alone: they share the original key.
        let mut may_be_stale = self.rotated_keys(kind).is_ok_and(|keys| keys.is_empty());
        let operation = Operation::RotatedGossipKeys { wan: kind == PoolKind::Wan };
        loop {
            if may_be_stale || is_alone(&pool).await {
                match agent.datacenter.operate(&agent.tokens.agent(), operation.clone()).await {
                    Ok(Report::GossipKeys(keys)) => {
                        may_be_stale = false;
                        adopt(&pool, kind, keys.iter().map(|key| GossipKey::new(key.secret.clone())).collect()).await;
                    }
                    Ok(_) => {}
                    // A leader of release 0.1.0 does not know the request.
                    Err(error) => tracing::debug!(%error, pool = ?kind, "failed to fetch the rotated gossip keys"),
                }
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Returns the keys in a pool's keyring file, which exists once they have been changed.
    ///
    /// # Errors
    /// The file cannot be used.
    pub fn rotated_keys(&self, kind: PoolKind) -> Result<Vec<GossipKey>, KeysError> {
        let Some(setup) = &self.setup else { return Ok(Vec::new()) };
        Ok(setup.persisted_keys(kind)?.unwrap_or_default())
    }

    /// Returns the active LAN keys, for an agent that has none yet.
    pub async fn keys_in_force(&self) -> Vec<String> {
        match self.lan() {
            Some(pool) => pool.with_core(|core, _| core.keys()).await.unwrap_or_default(),
            None => Vec::new(),
        }
    }
}

/// Installs the leader's keys in `pool`, unless there are none.
async fn adopt(pool: &Gossip, kind: PoolKind, theirs: Vec<GossipKey>) {
    let Ok(Some(keyring)) = (Keys { lan: theirs.clone(), wan: theirs }).keyring(kind) else { return };
    let adopted = pool.with_core(move |core, now| {
        let differs = core.keys() != keyring.to_base64();
        if differs {
            core.adopt_keys(now, keyring);
        }
        differs
    });
    if adopted.await.unwrap_or_default() {
        tracing::info!(pool = ?kind, "installed the leader's gossip keys");
    }
}

/// Fetches the leader's keys, retrying until it succeeds.
async fn fetch_keys(agent: &Agent) -> Vec<GossipKey> {
    let mut failures = 0;
    loop {
        let operation = Operation::GossipKeys(agent.identity.node_name.clone());
        let problem = match agent.datacenter.operate(&agent.tokens.agent(), operation).await {
            Ok(Report::GossipKeys(keys)) => {
                return keys.into_iter().map(|key| GossipKey::new(key.secret.clone())).collect();
            }
            Ok(_) => "unexpected response type from the server".into(),
            Err(error) => error.text,
        };
        if failures % 16 == 0 {
            tracing::info!(problem, "failed to fetch the gossip keys from the servers; retrying");
        }
        tokio::time::sleep(FETCH_RETRY.after(failures, &*agent.rng as &dyn Rng)).await;
        failures = failures.saturating_add(1);
    }
}

impl Setup {
    /// Whether gossip is unencrypted without a configured or a persisted key.
    fn is_plain_by_default(&self) -> bool {
        self.is_insecure || self.config.lan.is_none_or(|pool| pool.bind.ip().is_loopback())
    }

    /// Whether no key is configured, so that servers derive it and clients fetch it.
    fn has_no_configured_key(&self) -> bool {
        matches!(self.config.encryption, GossipEncryption::ByDefault) && !self.is_plain_by_default()
    }

    /// Returns a pool's keyring file, or `None` if it is not persisted. A client that fetches its keys does so at every
    /// start.
    pub(super) fn keyring_file(&self, kind: PoolKind) -> Option<PathBuf> {
        let is_persisted = self.config.keyring_file && (self.identity.server || !self.has_no_configured_key());
        let directory = self.data_dir.as_ref().filter(|_| is_persisted)?;
        Some(directory.join(format!("{}.keyring", kind.file())))
    }

    /// Reads a pool's keyring file, if it exists.
    fn persisted_keys(&self, kind: PoolKind) -> Result<Option<Vec<GossipKey>>, KeysError> {
        self.read_keys(self.keyring_file(kind))
    }

    fn joined_key_file(&self) -> Option<PathBuf> {
        let directory = self.data_dir.as_ref().filter(|_| self.is_insecure && self.config.keyring_file)?;
        Some(directory.join(JOINED_KEY_FILE))
    }

    fn read_keys(&self, path: Option<PathBuf>) -> Result<Option<Vec<GossipKey>>, KeysError> {
        let Some(path) = path else { return Ok(None) };
        let wrong = |reason: String| KeysError::File { path: path.display().to_string(), reason };
        let file = match self.files.open(&path, Open::Existing) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(wrong(error.to_string())),
        };
        let bytes = Zeroizing::new(read_all(&*file).map_err(|error| wrong(error.to_string()))?);
        // The content is secret, so the error omits it.
        let texts: Vec<String> = serde_json::from_slice(&bytes).map_err(|_| wrong("not a JSON list of keys".into()))?;
        Keyring::from_base64(&texts).map_err(|error| wrong(error.to_string()))?;
        Ok(Some(texts.into_iter().map(GossipKey::new).collect()))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use lictor_config::{Config, Flags, Host};
    use lictor_runtime::fs::{Fs, MemoryFs};
    use lictor_runtime::{Resolver, SystemRng, Tasks};

    use super::*;
    use crate::agent::AgentIdentity;

    const CONFIGURED: &str = "Y29uZmlndXJlZCAxNmJ5dA==";
    const DERIVED: &str = "ZGVyaXZlZCBrZXkgMTZieQ==";
    const PERSISTED: &str = "a2VwdCBrZXkgMTYgYnl0ZQ==";
    const SERVER: &str = r#"server = true bind_addr = "10.0.0.7" bootstrap_expect = 1 seal_key_file = "/seal"
        tls { defaults { ca_file = "/ca" cert_file = "/cert" key_file = "/key" } }"#;
    const CLIENT: &str = r#"bind_addr = "10.0.0.7" retry_join = ["10.0.0.8"] login_token_file = "/token"
        tls { defaults { ca_file = "/ca" } }"#;

    /// Returns the initial LAN keys when the keyring file holds `persisted`. A server derives [`DERIVED`].
    fn begins_with(text: &str, persisted: Option<&str>) -> Result<Option<Vec<String>>, String> {
        Ok(begins_with_files(text, persisted, None)?.map(|[lan, _]| lan))
    }

    /// Returns the initial LAN and WAN keys when the keyring files hold `lan` and `wan`.
    fn begins_with_files(text: &str, lan: Option<&str>, wan: Option<&str>) -> Result<Option<[Vec<String>; 2]>, String> {
        let flags = Flags { fragments: vec![format!("data_dir = \"/data\"\n{text}")], ..Flags::default() };
        let config = Config::load(&flags, &Host { name: "machine".into(), ..Host::default() }).unwrap();
        let identity = AgentIdentity::new(&config, String::new());
        let files = MemoryFs::new();
        files.create_dir_all(Path::new("/data/serf")).unwrap();
        for (name, persisted) in [("local", lan), ("remote", wan)] {
            let Some(persisted) = persisted else { continue };
            let file = files.open(&Path::new("/data/serf").join(format!("{name}.keyring")), Open::Empty).unwrap();
            file.write_all_at(persisted.as_bytes(), 0).unwrap();
        }
        let pools = Pools::new(&config, &identity, Resolver::from_system(), Arc::new(SystemRng), &Tasks::new());
        let mut pools = Arc::into_inner(pools).unwrap();
        pools.setup.as_mut().unwrap().files = Arc::new(files);
        let derived = config.server.then(|| Zeroizing::new(DERIVED.to_owned()));
        let keys = pools.own_keys(derived.as_ref()).map_err(|error| error.to_string())?;
        let texts = |keys: &[GossipKey]| -> Vec<String> { keys.iter().map(|key| key.expose().to_owned()).collect() };
        Ok(keys.map(|keys| [texts(&keys.lan), texts(&keys.wan)]))
    }

    fn with_key(text: &str) -> String {
        format!("{text}\nencrypt = {CONFIGURED:?}")
    }

    #[test]
    fn servers_derive_key_and_clients_fetch_it() {
        assert_eq!(begins_with(SERVER, None), Ok(Some(vec![DERIVED.to_owned()])));
        assert_eq!(begins_with(CLIENT, None), Ok(None));
        let loopback = r#"server = true bind_addr = "127.0.0.1" bootstrap_expect = 1"#;
        assert_eq!(begins_with(loopback, None), Ok(Some(Vec::new())), "gossip on loopback is not encrypted");
    }

    #[test]
    fn persisted_keys_override_configured_and_derived_keys() {
        let persisted = format!("[{PERSISTED:?},{CONFIGURED:?}]");
        let both = vec![PERSISTED.to_owned(), CONFIGURED.to_owned()];
        for text in [SERVER.to_owned(), with_key(SERVER), with_key(CLIENT)] {
            assert_eq!(begins_with(&text, Some(&persisted)), Ok(Some(both.clone())), "{text}");
            let without = format!("{text}\ndisable_keyring_file = true");
            assert_ne!(begins_with(&without, Some(&persisted)), Ok(Some(both.clone())), "{without}");
        }
        assert_eq!(begins_with(CLIENT, Some(&persisted)), Ok(None), "a client that fetches its keys persists none");
    }

    #[test]
    fn wan_only_key_change_is_persisted() {
        let persisted = format!("[{PERSISTED:?}]");
        let [configured, derived, changed] = [CONFIGURED, DERIVED, PERSISTED].map(|key| vec![key.to_owned()]);
        for (text, lan) in [(with_key(SERVER), configured), (SERVER.to_owned(), derived)] {
            assert_eq!(begins_with_files(&text, None, Some(&persisted)), Ok(Some([lan, changed.clone()])), "{text}");
        }
    }

    #[test]
    fn encryption_that_is_off_stays_off() {
        let persisted = format!("[{PERSISTED:?}]");
        assert_eq!(begins_with(&format!("{SERVER}\nencrypt = \"off\""), Some(&persisted)), Ok(Some(Vec::new())));
    }

    #[test]
    fn a_broken_keyring_file_is_named_and_its_content_is_not() {
        for persisted in [format!("[{PERSISTED:?}"), format!("[\"{}\"]", &PERSISTED[4..])] {
            let error = begins_with(&with_key(SERVER), Some(&persisted)).unwrap_err();
            assert!(error.contains("/data/serf/local.keyring"), "{error}");
            assert!(!error.contains(&PERSISTED[4..12]), "{error}");
        }
    }
}
