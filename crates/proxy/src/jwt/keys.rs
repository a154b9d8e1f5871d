//! A provider's keys: fixed, or downloaded and cached.
//!
//! Invariants
//! - Requests are unauthenticated until their keys are known, so they start at most one download at a time, with a pause
//!   between two. A download runs in a task of its own, where no client can cancel it.
//! - While the source fails, the last keys stay active for [`STALE_MAX`]. A valid set without keys is no failure: it
//!   withdraws them.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64;
use lictor_agent_core::http_client;
use lictor_agent_core::jwt::KeySet;
use lictor_runtime::{Resolver, Tasks};
use lictor_types::policy::{KeySetSource, KeySetTrust, positive};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The default of `CacheDuration`.
const CACHE_DURATION: Duration = Duration::from_secs(300);
/// How long expired keys are used while they cannot be downloaded.
pub(super) const STALE_MAX: Duration = Duration::from_secs(3600);
/// The default of `RequestTimeoutMs`, and its limit.
const TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// The least time between downloads while there are no current keys.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same while there are. It bounds how long a new key is unknown.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The largest key set or CA file.
const BYTES_MAX: usize = 1024 * 1024;
const NO_USABLE_KEY: &str = "the key set has no RSA, ECDSA or Ed25519 key for signatures";

/// What a download needs.
#[derive(Clone)]
pub(crate) struct KeyFetcher {
    /// `None` is the system's.
    pub(crate) resolver: Option<Resolver>,
    pub(crate) tasks: Tasks,
}

pub(super) enum Keys {
    Fixed(Arc<KeySet>),
    Cached(Arc<Cache>),
}

pub(super) struct Cache {
    provider: String,
    source: Source,
    max_age: Duration,
    timeout: Duration,
    state: watch::Sender<State>,
}

enum Source {
    File(PathBuf),
    Url(String, Trust),
}

/// The CAs that may sign the key server's certificate.
enum Trust {
    System,
    Pem(String),
    File(PathBuf),
}

#[derive(Default)]
struct State {
    /// With the time of their download.
    keys: Option<(Instant, Arc<KeySet>)>,
    /// When the last download began.
    began: Option<Instant>,
    is_downloading: bool,
    has_failed: bool,
}

impl Keys {
    /// Compiles the `JSONWebKeySet` of `provider`.
    pub(super) fn compile(provider: &str, definition: &KeySetSource) -> Result<Self, String> {
        let KeySetSource { local, remote, .. } = definition;
        let source = match (non_empty(&local.jwks), non_empty(&local.filename), non_empty(&remote.uri)) {
            (Some(encoded), None, None) => {
                let keys = parse(&BASE64.decode(encoded.as_bytes()).map_err(|_| "JWKS is not in base64")?)?;
                return if is_empty(&keys) { Err(NO_USABLE_KEY.into()) } else { Ok(Self::Fixed(keys)) };
            }
            (None, Some(path), None) => Source::File(path.into()),
            (None, None, Some(url)) => Source::Url(url.into(), Trust::new(&remote.cluster.trust)?),
            _ => return Err("JSONWebKeySet must set exactly one of Local.JWKS, Local.Filename and Remote.URI".into()),
        };
        let timeout = positive(remote.request_timeout_ms).map_or(TIMEOUT, Duration::from_millis);

        Ok(Self::Cached(Arc::new(Cache {
            provider: provider.into(),
            source,
            max_age: remote.cache_duration.positive().unwrap_or(CACHE_DURATION),
            timeout: timeout.min(TIMEOUT_MAX),
            state: watch::Sender::new(State::default()),
        })))
    }

    /// The keys to verify a token with, whose `kid` is `id`. Waits only for a download that the token depends on.
    pub(super) async fn for_token(&self, id: Option<&str>, fetcher: &KeyFetcher) -> Option<Arc<KeySet>> {
        let cache = match self {
            Self::Fixed(keys) => return Some(Arc::clone(keys)),
            Self::Cached(cache) => cache,
        };
        let (cached, has_failed) = (cache.usable(), cache.state.borrow().has_failed);
        let age = cached.as_ref().map_or(Duration::MAX, |(age, _)| *age);
        let has_key = cached.as_ref().is_some_and(|(_, keys)| keys.with_id(id).next().is_some());
        let is_expired = age >= cache.max_age;
        // Keys that are in use are refreshed before they expire, so that no request waits.
        if !has_key || age >= cache.max_age / 4 * 3 {
            cache.refresh(if is_expired { RETRY_INTERVAL } else { REFRESH_INTERVAL }, fetcher);
        }
        if !has_key || is_expired && !has_failed {
            let mut state = cache.state.subscribe();
            // Either way, the state tells the result.
            _ = timeout(cache.timeout, async { state.wait_for(|it| !it.is_downloading).await.is_ok() }).await;
        }
        cache.usable().map(|(_, keys)| keys)
    }
}

impl Cache {
    /// The keys with their age, unless they expired too long ago.
    fn usable(&self) -> Option<(Duration, Arc<KeySet>)> {
        let (at, keys) = self.state.borrow().keys.clone()?;
        Some((at.elapsed(), keys)).filter(|(age, _)| *age < self.max_age.saturating_add(STALE_MAX))
    }

    /// Starts a download, unless one is running or began within `interval`.
    fn refresh(self: &Arc<Self>, interval: Duration, fetcher: &KeyFetcher) {
        let begin = |state: &mut State| {
            let is_due = !state.is_downloading && state.began.is_none_or(|began| began.elapsed() >= interval);
            if is_due {
                (state.began, state.is_downloading) = (Some(Instant::now()), true);
            }
            is_due
        };
        if !self.state.send_if_modified(begin) {
            return;
        }
        let download = Download(Arc::clone(self));
        let resolver = fetcher.resolver.clone();
        fetcher.tasks.spawn(async move { download.run(resolver).await });
    }
}

/// A download in progress. It ends when it is dropped, also with a listener's tasks.
struct Download(Arc<Cache>);

impl Download {
    async fn run(self, resolver: Option<Resolver>) {
        let Cache { provider, source, timeout: limit, state, .. } = &*self.0;
        let result = timeout(*limit, source.load(resolver)).await.unwrap_or_else(|_| Err("timed out".into()));
        match result {
            Ok(keys) => {
                if is_empty(&keys) && state.borrow().keys.as_ref().is_none_or(|(_, before)| !is_empty(before)) {
                    tracing::warn!(provider, cause = NO_USABLE_KEY, "the JWT provider accepts no token");
                }
                state.send_modify(|it| (it.keys, it.has_failed) = (Some((Instant::now(), keys)), false));
            }
            Err(error) => {
                if !state.borrow().has_failed {
                    tracing::warn!(provider, error, "failed to load the JWT provider's keys; retrying on demand");
                }
                state.send_modify(|it| it.has_failed = true);
            }
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.is_downloading = false);
    }
}

impl Source {
    async fn load(&self, resolver: Option<Resolver>) -> Result<Arc<KeySet>, String> {
        let (url, trust) = match self {
            Self::File(path) => return parse(&read(path.clone()).await?),
            Self::Url(url, trust) => (url, trust),
        };
        let pem = match trust {
            Trust::System => None,
            Trust::Pem(pem) => Some(pem.clone()),
            Trust::File(path) => Some(String::from_utf8_lossy(&read(path.clone()).await?).into_owned()),
        };
        let roots = || pem.as_deref().map_or_else(http_client::machine_roots, http_client::roots_of);
        let resolver = resolver.unwrap_or_else(Resolver::from_system);
        parse(&http_client::get_for(&resolver, &roots, "TrustedCA of the provider's JWKSCluster", url).await?)
    }
}

impl Trust {
    fn new(trust: &KeySetTrust) -> Result<Self, String> {
        if trust.ca_certificate_provider_instance.is_some() {
            return Err("CaCertificateProviderInstance needs Envoy; set TrustedCA instead".into());
        }

        let ca = &trust.trusted_ca;
        Ok(if let Some(pem) = non_empty(&ca.inline_string) {
            Self::Pem(pem.into())
        } else if let Some(encoded) = non_empty(&ca.inline_bytes) {
            let pem = BASE64.decode(encoded.as_bytes()).map_err(|_| "InlineBytes is not in base64")?;
            Self::Pem(String::from_utf8_lossy(&pem).into_owned())
        } else if let Some(name) = non_empty(&ca.environment_variable) {
            Self::Pem(std::env::var(name).map_err(|_| format!("the environment variable {name} is not set"))?)
        } else {
            non_empty(&ca.filename).map_or(Self::System, |path| Self::File(path.into()))
        })
    }
}

fn non_empty(value: &str) -> Option<&str> {
    Some(value).filter(|value| !value.is_empty())
}

fn is_empty(keys: &KeySet) -> bool {
    keys.with_id(None).next().is_none()
}

fn parse(json: &[u8]) -> Result<Arc<KeySet>, String> {
    if json.len() > BYTES_MAX {
        return Err(format!("the key set exceeds {BYTES_MAX} bytes"));
    }
    // Without serde's message, which would quote a file that holds something else.
    KeySet::parse(json).map(Arc::new).map_err(|_| "the key set is not a JWKS".into())
}

async fn read(path: PathBuf) -> Result<Vec<u8>, String> {
    let read = move || {
        let mut content = Vec::new();
        let read = std::fs::File::open(&path).and_then(|it| it.take(BYTES_MAX as u64 + 1).read_to_end(&mut content));
        read.map(|_| content).map_err(|error| format!("{}: {error}", path.display()))
    };
    tokio::task::spawn_blocking(read).await.map_err(|error| error.to_string())?
}
