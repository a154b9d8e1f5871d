//! Authenticates requests by JSON Web Tokens, for gateways' policies and for intentions.
//!
//! Invariants
//! - Fails closed: a provider that is missing, invalid or without keys accepts no token.
//! - Every token that a request carries in a provider's locations is verified, so the application reads no other.
//! - No token and no claim appears in a log or a response.

mod keys;
mod location;
mod provider;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod watched;

use std::sync::Arc;
use std::time::SystemTime;

use lictor_agent_core::jwt::{Claims, scalar};
use lictor_types::intention_jwt::{JwtRequirement, RequiredProvider};
use serde_json::Value;

use crate::head::Head;
use crate::http::failure::Failure;
pub(crate) use keys::KeyFetcher;
pub(crate) use location::locations;
pub(crate) use provider::{Provider, ProviderCache};
pub(crate) use watched::WatchedProviders;

const MISSING: Failure = Failure::NO_TOKEN;
const OTHER_ISSUER: Failure = Failure::Unauthenticated("the JWT's issuer is not accepted");
const NO_PROVIDER: Failure = Failure::Unauthenticated("the JWT provider is missing or invalid");
const OTHER_CLAIMS: Failure = Failure::JwtDenied("the JWT lacks a required claim");

/// Alternatives, of which a request must satisfy one.
pub(crate) struct Requirement(pub(crate) Vec<Alternative>);

/// A provider, and what its tokens must claim.
pub(crate) struct Alternative {
    pub(crate) provider: String,
    /// Each claim's path and value.
    pub(crate) claims: Vec<(Vec<String>, String)>,
}

/// The verified tokens of a request.
#[derive(Clone, Default)]
pub(crate) struct Tokens(Vec<Verified>);

/// The tokens that one provider has accepted. There is at least one.
#[derive(Clone)]
struct Verified {
    provider: Arc<Provider>,
    claims: Vec<Claims>,
    /// The first token's claims, as they were signed.
    payload: String,
}

impl From<JwtRequirement> for Requirement {
    fn from(requirement: JwtRequirement) -> Self {
        let alternative = |RequiredProvider { name, verify_claims, .. }| Alternative {
            provider: name,
            claims: verify_claims.into_iter().map(|claim| (claim.path, claim.value)).collect(),
        };
        Self(requirement.providers.into_iter().map(alternative).collect())
    }
}

impl Tokens {
    /// Verifies the tokens of `head` until they satisfy `requirement`, whose providers should be among `providers`.
    pub(crate) async fn require(
        &mut self,
        requirement: &Requirement,
        providers: &[Arc<Provider>],
        head: &Head,
        now: SystemTime,
        fetcher: &KeyFetcher,
    ) -> Result<(), Failure> {
        let mut failure = MISSING;
        for alternative in &requirement.0 {
            let verified = match providers.iter().find(|it| it.name == alternative.provider) {
                Some(provider) if self.of(&provider.name).is_some() => Ok(()),
                Some(provider) => provider.verify(head, now, fetcher).await.map(|it| self.0.push(it)),
                None => Err(NO_PROVIDER),
            };
            match verified {
                Ok(()) if self.has(alternative) => return Ok(()),
                verified => failure = std::cmp::max_by_key(verified.err().unwrap_or(OTHER_CLAIMS), failure, progress),
            }
        }
        Err(failure)
    }

    /// Whether the tokens that are verified already satisfy `requirement`.
    pub(crate) fn satisfy(&self, requirement: &Requirement) -> bool {
        requirement.0.iter().any(|alternative| self.has(alternative))
    }

    /// Prepares the request for the application: removes the tokens and adds their claims, as their providers say.
    pub(crate) fn forward(&self, head: &mut Head) -> Result<(), Failure> {
        self.0.iter().try_for_each(|it| it.provider.forward(&it.payload, head))
    }

    fn of(&self, provider: &str) -> Option<&Verified> {
        self.0.iter().find(|it| it.provider.name == provider)
    }

    fn has(&self, Alternative { provider, claims: required }: &Alternative) -> bool {
        let has_all = |claims: &Claims| required.iter().all(|(path, value)| has_claim(claims, path, value));
        self.of(provider).is_some_and(|verified| verified.claims.iter().all(has_all))
    }
}

/// How far a token got. The client learns the failure of the provider that it meant.
fn progress(failure: &Failure) -> u8 {
    match *failure {
        MISSING => 0,
        OTHER_ISSUER => 1,
        NO_PROVIDER => 2,
        Failure::JwtDenied(_) => 4,
        _ => 3,
    }
}

fn has_claim(claims: &Claims, path: &[String], value: &str) -> bool {
    let Some((first, rest)) = path.split_first() else { return false };
    let is_it = |claim: &Value| scalar(claim).is_some_and(|it| it == value);
    match rest.iter().fold(claims.get(first), |claim, key| claim?.get(key)) {
        Some(Value::Array(elements)) => elements.iter().any(is_it),
        // OAuth separates scopes by spaces (RFC 8693, section 4.2).
        Some(Value::String(scopes)) if rest.is_empty() && matches!(first.as_str(), "scope" | "scp") => {
            scopes == value || scopes.split_ascii_whitespace().any(|scope| scope == value)
        }
        claim => claim.is_some_and(is_it),
    }
}
