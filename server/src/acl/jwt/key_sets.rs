//! Fetches and caches the keys that an issuer publishes, directly or through OIDC discovery.
//!
//! Invariant
//! - Logins are unauthenticated, so together they fetch one source at most once per [`FETCH_INTERVAL`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::DecodingKey;
use lictor_agent_core::http_client;
use lictor_runtime::Resolver;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

/// How long a key set is cached, and so how long a withdrawn key still works.
const AGE_MAX: Duration = Duration::from_secs(60);
/// The minimum interval between fetches of one source.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of cached sources.
const SOURCES_MAX: usize = 64;

/// Where keys are published. The CA is part of it, so that no method gets keys that it would not have trusted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) url: String,
    pub(super) ca: String,
    pub(super) is_discovery: bool,
}

/// The usable keys of a JWKS.
pub(super) struct KeySet {
    /// The issuer that discovery named.
    pub(super) issuer: Option<String>,
    keys: Vec<(Option<String>, DecodingKey)>,
}

impl KeySet {
    /// The keys that may have signed a token with this `kid`.
    pub(super) fn with_id(&self, id: Option<&str>) -> impl Iterator<Item = &DecodingKey> {
        self.keys.iter().filter(move |(its, _)| id.is_none() || its.is_none() || its.as_deref() == id).map(|it| &it.1)
    }
}

type Fetched = Result<Arc<KeySet>, String>;

/// Cached key sets, by source.
#[derive(Default)]
pub(crate) struct KeySets(Mutex<BTreeMap<Source, Arc<Entry>>>);

#[derive(Default)]
struct Entry {
    cached: Mutex<Option<(Instant, Arc<KeySet>)>>,
    /// When the last fetch began, and its result. Locked during a fetch.
    last: tokio::sync::Mutex<Option<(Instant, Fetched)>>,
}

impl KeySets {
    /// The cached keys of `source`, unless they are too old.
    pub(super) fn cached(&self, source: &Source) -> Option<Arc<KeySet>> {
        let (at, keys) = self.0.lock().get(source)?.cached.lock().clone()?;
        (at.elapsed() < AGE_MAX).then_some(keys)
    }

    /// The result of a fetch that began after this call. Concurrent callers share it.
    pub(super) async fn refresh(&self, resolver: &Resolver, source: &Source) -> Fetched {
        let (called, entry) = (Instant::now(), self.entry(source));
        let mut last = entry.last.lock().await;
        match &*last {
            Some((began, fetched)) if *began > called => return fetched.clone(),
            Some((began, _)) => sleep_until(*began + FETCH_INTERVAL).await,
            None => {}
        }
        let began = Instant::now();
        // Recorded first, so that a cancelled fetch counts too.
        *last = Some((began, Err("the request timed out".into())));
        let fetched = fetch(resolver, source).await.map(Arc::new);
        if let Ok(keys) = &fetched {
            *entry.cached.lock() = Some((began, Arc::clone(keys)));
        }
        *last = Some((began, fetched.clone()));
        fetched
    }

    fn entry(&self, source: &Source) -> Arc<Entry> {
        let mut entries = self.0.lock();
        if entries.len() >= SOURCES_MAX && !entries.contains_key(source) {
            let oldest = entries.iter().min_by_key(|(_, entry)| entry.cached.lock().as_ref().map(|it| it.0));
            if let Some(oldest) = oldest.map(|(source, _)| source.clone()) {
                entries.remove(&oldest);
            }
        }
        Arc::clone(entries.entry(source.clone()).or_default())
    }
}

#[derive(Deserialize)]
struct Discovery {
    issuer: Option<String>,
    jwks_uri: String,
}

#[derive(Deserialize)]
struct Jwks {
    keys: Vec<Value>,
}

async fn fetch(resolver: &Resolver, source: &Source) -> Result<KeySet, String> {
    let roots = || if source.ca.is_empty() { http_client::machine_roots() } else { http_client::roots_of(&source.ca) };
    let (mut url, mut issuer) = (source.url.clone(), None);
    if source.is_discovery {
        let document = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
        let body = http_client::get(resolver, &roots, &document).await?;
        let body: Discovery = serde_json::from_slice(&body).map_err(|error| format!("{document}: {error}"))?;
        issuer = Some(body.issuer.filter(|it| !it.is_empty()).unwrap_or(url));
        url = body.jwks_uri;
    }
    let body = http_client::get(resolver, &roots, &url).await?;
    let body: Jwks = serde_json::from_slice(&body).map_err(|error| format!("{url}: {error}"))?;
    let keys = body.keys.iter().filter_map(|jwk| Some((super::text(&jwk["kid"]), signing_key(jwk)?)));
    Ok(KeySet { issuer, keys: keys.collect() })
}

/// `None` for a key of another type or use, which RFC 7517, section 5, says to ignore.
fn signing_key(jwk: &Value) -> Option<DecodingKey> {
    let field = |name: &str| jwk[name].as_str().map(|it| it.trim_end_matches('='));
    match (field("kty")?, field("crv")) {
        _ if field("use") == Some("enc") => None,
        ("RSA", _) => DecodingKey::from_rsa_components(field("n")?, field("e")?).ok(),
        ("EC", Some("P-256" | "P-384" | "P-521")) => DecodingKey::from_ec_components(field("x")?, field("y")?).ok(),
        ("OKP", Some("Ed25519")) => DecodingKey::from_ed_components(field("x")?).ok(),
        _ => None,
    }
}
