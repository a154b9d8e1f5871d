//! A compiled `jwt-provider` config entry.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use hyper::header::{HeaderName, HeaderValue};
use lictor_agent_core::jwt::{Claims, Unverified, audiences};
use lictor_types::policy::{Header, JwtProvider, Listed, View};
use parking_lot::Mutex;
use serde_json::Value;

use super::keys::{KeyFetcher, Keys};
use super::location::{self, Location};
use super::{MISSING, OTHER_ISSUER, Verified};
use crate::head::{Head, Headers};
use crate::http::failure::Failure;
use crate::http::{alias, message};

/// The most tokens that one provider verifies for a request.
const TOKENS_MAX: usize = 4;
/// Consul's default for `ClockSkewSeconds`.
const SKEW_SECONDS: u32 = 30;

const TOO_MANY: Failure = Failure::Unauthenticated("the request has too many JWTs");
const MALFORMED: Failure = Failure::Unauthenticated("the JWT is malformed, or its algorithm is not supported");
const NO_KEYS: Failure = Failure::Unauthenticated("the JWT provider's keys are unavailable");
const BAD_SIGNATURE: Failure = Failure::Unauthenticated("the JWT's signature is invalid");
const EXPIRED: Failure = Failure::Unauthenticated("the JWT has expired");
const EARLY: Failure = Failure::Unauthenticated("the JWT is not valid yet");
const OTHER_AUDIENCE: Failure = Failure::JwtDenied("the JWT's audience is not accepted");

/// An issuer of tokens.
pub(crate) struct Provider {
    pub(crate) name: String,
    issuer: Option<String>,
    audiences: Vec<String>,
    locations: Vec<Location>,
    /// The header that carries verified claims to the application, and whether they are padded.
    payload_header: Option<(HeaderName, bool)>,
    skew_seconds: f64,
    keys: Keys,
}

/// The providers in use, by their definitions. Routes share them, and so their keys survive an update.
#[derive(Default)]
pub(crate) struct ProviderCache(Mutex<BTreeMap<String, Weak<Provider>>>);

impl ProviderCache {
    /// The provider of a config entry in Consul's JSON.
    pub(crate) fn compile(&self, entry: &Value) -> Result<Arc<Provider>, String> {
        let (definition, mut cached) = (entry.to_string(), self.0.lock());
        if let Some(provider) = cached.get(&definition).and_then(Weak::upgrade) {
            return Ok(provider);
        }
        let provider = Provider::compile(entry).map_err(|error| {
            let name = Header::from_json(entry).unwrap_or_default().name;
            format!("JWT provider {name:?}: {error}")
        })?;
        let provider = Arc::new(provider);
        cached.retain(|_, it| it.strong_count() > 0);
        cached.insert(definition, Arc::downgrade(&provider));
        Ok(provider)
    }
}

impl Provider {
    fn compile(entry: &Value) -> Result<Self, String> {
        let Listed { header, view, .. } = Listed::<JwtProvider>::from_json(entry).map_err(|error| error.to_string())?;
        let skew_seconds = view.clock_skew_seconds.map_or(Ok(SKEW_SECONDS), u32::try_from);
        let skew_seconds = skew_seconds.map_err(|_| "ClockSkewSeconds is out of range")?;

        let locations = location::locations(&view)?;
        let payload_header = match view.forwarding {
            Some(forwarding) => Some((header_name(&forwarding.header_name)?, forwarding.pad_forward_payload_header)),
            None => None,
        };

        Ok(Self {
            keys: Keys::compile(&header.name, &view.key_set)?,
            name: header.name,
            issuer: Some(view.issuer).filter(|issuer| !issuer.is_empty()),
            audiences: view.audiences,
            locations,
            payload_header,
            skew_seconds: skew_seconds.into(),
        })
    }

    /// Removes the header in which the application expects verified claims, so that no client can forge it.
    pub(crate) fn remove_payload(&self, headers: &mut Headers) {
        self.payload_header.iter().for_each(|(name, _)| alias::remove_with(headers, name));
    }

    /// Verifies every token in this provider's locations.
    pub(super) async fn verify(
        self: &Arc<Self>,
        head: &Head,
        now: SystemTime,
        fetcher: &KeyFetcher,
    ) -> Result<Verified, Failure> {
        let tokens: Vec<&str> = self.locations.iter().flat_map(|location| location.tokens(head)).collect();
        if tokens.len() > TOKENS_MAX {
            return Err(TOO_MANY);
        }
        let (mut verified, mut payload) = (Vec::new(), None);
        for token in tokens {
            let token = Unverified::parse(token, |_| true).map_err(|_| MALFORMED)?;
            // First, so that another issuer's token causes no download.
            if self.issuer.is_some() && token.issuer() != self.issuer.as_deref() {
                return Err(OTHER_ISSUER);
            }
            let keys = self.keys.for_token(token.key_id(), fetcher).await.ok_or(NO_KEYS)?;
            let claims = keys.verify(&token).ok_or(BAD_SIGNATURE)?;
            self.check(&claims, now)?;
            verified.push(claims);
            payload.get_or_insert(token.payload());
        }
        Ok(Verified { provider: Arc::clone(self), claims: verified, payload: payload.ok_or(MISSING)?.to_owned() })
    }

    fn check(&self, claims: &Claims, now: SystemTime) -> Result<(), Failure> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let time = |name: &str| claims.get(name).map(|it| it.as_f64().ok_or(MALFORMED)).transpose();
        if time("exp")?.is_some_and(|expires| now > expires + self.skew_seconds) {
            return Err(EXPIRED);
        }
        if time("nbf")?.is_some_and(|begins| now + self.skew_seconds < begins) {
            return Err(EARLY);
        }
        let is_accepted = |audience: &&str| self.audiences.iter().any(|it| it == audience);
        if self.audiences.is_empty() || audiences(claims).iter().any(is_accepted) {
            Ok(())
        } else {
            Err(OTHER_AUDIENCE)
        }
    }

    /// Replaces the request's tokens by their `payload`.
    pub(super) fn forward(&self, payload: &str, head: &mut Head) -> Result<(), Failure> {
        self.locations.iter().try_for_each(|location| location.remove(head))?;
        if let Some((name, is_padded)) = &self.payload_header {
            let payload = payload.trim_end_matches('=');
            let width = if *is_padded { payload.len().next_multiple_of(4) } else { payload.len() };
            let padded = format!("{payload}{}", "=".repeat(width - payload.len()));
            head.headers.insert(name, HeaderValue::try_from(padded).map_err(|_| MALFORMED)?);
        }
        Ok(())
    }
}

/// A header that a provider may set or remove.
pub(super) fn header_name(name: &str) -> Result<HeaderName, String> {
    name.parse()
        .ok()
        .filter(message::is_editable)
        .ok_or_else(|| format!("the header {name:?} cannot carry a JWT or its claims"))
}
