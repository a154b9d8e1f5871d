//! Fetches and caches the keys that an issuer publishes, directly or through OIDC discovery.
//!
//! Invariant
//! - Logins are unauthenticated, so together they fetch one source at most once per [`FETCH_INTERVAL`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use lictor_agent_core::http_client;
use lictor_agent_core::jwt::KeySet;
use lictor_runtime::Resolver;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until};

/// How long a key set is cached, and so how long a withdrawn key still works.
const AGE_MAX: Duration = Duration::from_secs(60);
/// The minimum interval between fetches of one source.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of cached sources.
const SOURCES_MAX: usize = 64;

/// Where keys are published. The CA is part of it, so that no method gets keys that it would not have trusted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::acl) struct Source {
    pub(super) url: String,
    pub(super) ca: String,
    pub(super) is_discovery: bool,
}

/// The keys of a source.
pub(in crate::acl) struct Published {
    /// The issuer that discovery named.
    pub(super) issuer: Option<String>,
    pub(super) keys: KeySet,
    pub(in crate::acl) endpoints: Endpoints,
}

/// What discovery reports for a login in a browser.
#[derive(Default, Deserialize)]
pub(in crate::acl) struct Endpoints {
    pub(in crate::acl) authorization_endpoint: Option<String>,
    pub(in crate::acl) token_endpoint: Option<String>,
    pub(in crate::acl) userinfo_endpoint: Option<String>,
    pub(in crate::acl) token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Source {
    pub(in crate::acl) fn roots(&self) -> Result<rustls::RootCertStore, String> {
        if self.ca.is_empty() { http_client::machine_roots() } else { http_client::roots_of(&self.ca) }
    }

    /// The key of the method's `Config` that holds the CA.
    pub(in crate::acl) fn ca_setting(&self) -> &'static str {
        if self.is_discovery { "OIDCDiscoveryCACert" } else { "JWKSCACert" }
    }
}

type Fetched = Result<Arc<Published>, String>;

/// Cached key sets, by source.
#[derive(Default)]
pub(crate) struct KeySets(Mutex<BTreeMap<Source, Arc<Entry>>>);

#[derive(Default)]
struct Entry {
    cached: Mutex<Option<(Instant, Arc<Published>)>>,
    /// When the last fetch began, and its result. Locked during a fetch.
    last: tokio::sync::Mutex<Option<(Instant, Fetched)>>,
}

impl KeySets {
    /// The cached keys of `source`, unless they are too old.
    pub(in crate::acl) fn cached(&self, source: &Source) -> Option<Arc<Published>> {
        let (at, keys) = self.0.lock().get(source)?.cached.lock().clone()?;
        (at.elapsed() < AGE_MAX).then_some(keys)
    }

    /// The result of a fetch that began after this call. Concurrent callers share it.
    pub(in crate::acl) async fn refresh(&self, resolver: &Resolver, source: &Source) -> Fetched {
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

/// Whether a URL has TLS or stays on the machine.
pub(in crate::acl) fn is_confidential(url: &str) -> bool {
    let is_loopback = |host: &str| {
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
    };
    url.parse::<Uri>().is_ok_and(|uri| {
        url.starts_with("https://") || url.starts_with("http://") && uri.host().is_some_and(is_loopback)
    })
}

#[derive(Deserialize)]
struct Discovery {
    issuer: Option<String>,
    jwks_uri: String,
}

async fn fetch(resolver: &Resolver, source: &Source) -> Result<Published, String> {
    let roots = || source.roots();
    let mut endpoints = Endpoints::default();
    let (mut url, mut issuer) = (source.url.clone(), None);
    if source.is_discovery {
        let document = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
        let body = http_client::get_for(resolver, &roots, source.ca_setting(), &document).await?;
        // The method `jwt` needs none of them.
        endpoints = serde_json::from_slice(&body).unwrap_or_default();
        let body: Discovery = serde_json::from_slice(&body).map_err(|error| format!("{document}: {error}"))?;
        // A forged key set would admit any login. Nomad serves both documents without TLS.
        if is_confidential(&url) && !is_confidential(&body.jwks_uri) {
            return Err(format!("{document}: its jwks_uri {:.200} needs https://", body.jwks_uri));
        }

        issuer = Some(body.issuer.filter(|it| !it.is_empty()).unwrap_or(url));
        url = body.jwks_uri;
    }
    let body = http_client::get_for(resolver, &roots, source.ca_setting(), &url).await?;
    Ok(Published { issuer, endpoints, keys: KeySet::parse(&body).map_err(|error| format!("{url}: {error}"))? })
}
