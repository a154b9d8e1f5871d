//! The settings of an OpenID provider, and the requests to it.

use std::net::IpAddr;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use http::{Request, Uri, request};
use lictor_agent_core::http_client;
use lictor_agent_core::jwt::audiences;
use lictor_runtime::Resolver;
use lictor_types::ApiError;
use lictor_types::acl::AuthMethod;
use lictor_types::json::Opaque;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::State;
use crate::acl::jwt::{self, Published};
use crate::acl::login::Outsider;
use crate::datacenter::ServerDatacenter;

type Claims = Map<String, Value>;

/// The keys beside those of the method `jwt`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    #[serde(rename = "OIDCDiscoveryURL")]
    discovery_url: String,
    #[serde(rename = "OIDCClientID")]
    client_id: String,
    #[serde(rename = "OIDCClientSecret")]
    client_secret: String,
    #[serde(rename = "OIDCClientAssertion")]
    client_assertion: Option<Value>,
    #[serde(rename = "OIDCClientUsePKCE")]
    uses_pkce: Option<bool>,
    #[serde(rename = "OIDCScopes")]
    scopes: Vec<String>,
    #[serde(rename = "OIDCACRValues")]
    acr_values: Vec<String>,
    #[serde(rename = "AllowedRedirectURIs")]
    redirect_uris: Vec<String>,
    #[serde(rename = "VerboseOIDCLogging")]
    logs_claims: bool,
}

/// Validates the auth method's configuration.
pub(in crate::acl) fn check(config: &Opaque) -> Result<(), String> {
    let own: Config = jwt::decode(config)?;
    let rules = [
        (is_confidential(&own.discovery_url), "'OIDCDiscoveryURL' must be an https:// URL"),
        (!own.discovery_url.contains("/.well-known/"), "'OIDCDiscoveryURL' is the issuer, without /.well-known/"),
        (!own.client_id.is_empty(), "'OIDCClientID' must be set"),
        (!own.redirect_uris.is_empty(), "'AllowedRedirectURIs' must be set"),
        (own.client_assertion.is_none(), "'OIDCClientAssertion' is not supported: use 'OIDCClientSecret'"),
        (own.uses_pkce != Some(false), "PKCE cannot be switched off: remove 'OIDCClientUsePKCE'"),
    ];
    rules.iter().find(|(holds, _)| !holds).map_or_else(|| jwt::check(config), |(_, error)| Err((*error).into()))
}

/// Whether a URL has TLS or stays on the machine.
fn is_confidential(url: &str) -> bool {
    let is_loopback = |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
    url.parse::<Uri>().is_ok_and(|uri| {
        url.starts_with("https://") || url.starts_with("http://") && uri.host().is_some_and(is_loopback)
    })
}

/// The provider of one login.
pub(super) struct Provider<'a> {
    datacenter: &'a ServerDatacenter,
    resolver: &'a Resolver,
    state: &'a State,
    config: Config,
    jwt: jwt::Config,
}

impl<'a> Provider<'a> {
    /// Fails unless the login's redirect is allowed.
    pub(super) fn of(
        datacenter: &'a ServerDatacenter,
        method: &AuthMethod,
        state: &'a State,
    ) -> Result<Self, ApiError> {
        let resolver = datacenter.logins.resolver.as_ref().ok_or_else(|| failed("this server has no DNS resolver"))?;
        let config: Config = jwt::decode(&method.config).map_err(ApiError::failed)?;
        if !config.redirect_uris.contains(&state.redirect_uri) {
            let uri = &state.redirect_uri;
            return Err(ApiError::bad_request(format!(
                "unauthorized redirect_uri: {uri:.200} is not in AllowedRedirectURIs"
            )));
        }
        let mut jwt = jwt::Config::read(&method.config).map_err(ApiError::failed)?;
        if jwt.bound_audiences.is_empty() {
            jwt.bound_audiences.push(config.client_id.clone());
        }
        Ok(Self { datacenter, resolver, state, config, jwt })
    }

    pub(super) async fn auth_url(&self, signed_state: &str) -> Result<String, ApiError> {
        let discovered = self.discover().await?;
        let url = endpoint("authorization", discovered.endpoints.authorization_endpoint.as_deref())?;
        let challenge = digest(&SHA256, self.state.verifier(&self.datacenter.seal).as_bytes());
        let scopes = self.config.scopes.iter().map(String::as_str).filter(|it| *it != "openid");
        let query = form(&[
            ("response_type", "code"),
            ("client_id", &self.config.client_id),
            ("redirect_uri", &self.state.redirect_uri),
            ("scope", &Vec::from_iter(["openid"].into_iter().chain(scopes)).join(" ")),
            ("acr_values", &self.config.acr_values.join(" ")),
            ("state", signed_state),
            ("nonce", &self.state.nonce),
            ("code_challenge", &BASE64URL_NOPAD.encode(challenge.as_ref())),
            ("code_challenge_method", "S256"),
        ]);
        Ok(format!("{url}{}{query}", if url.contains('?') { '&' } else { '?' }))
    }

    /// Spends `code`, and returns the user's name and attributes.
    pub(super) async fn identify(&self, code: &str) -> Result<Outsider, ApiError> {
        let discovered = self.discover().await?;
        let tokens = self.exchange(&discovered, code).await?;
        let id_token = string(&tokens, "id_token").ok_or_else(|| failed("it returned no ID token"))?;
        let ServerDatacenter { logins, clock, .. } = self.datacenter;
        let mut claims = jwt::verified_claims(self.resolver, &logins.keys, &self.jwt, id_token, clock.now()).await?;
        check_claims(&self.config, &self.state.nonce, &claims)?;
        // Many providers leave groups out of the ID token. A failure denies, because a selector may exclude a group.
        if let Some(url) = discovered.endpoints.userinfo_endpoint.as_deref().filter(|_| !self.jwt.is_complete(&claims))
        {
            let bearer = format!("Bearer {}", string(&tokens, "access_token").unwrap_or_default());
            let request = Request::get(endpoint("userinfo", Some(url))?).header("authorization", bearer);
            let user = self.send(request, String::new()).await?;
            if user.get("sub") != claims.get("sub") {
                return Err(failed("its userinfo is of another subject"));
            }
            claims = user.into_iter().chain(claims).collect();
        }
        if self.config.logs_claims {
            let claims = json!(claims);
            tracing::info!(%claims, "verified the claims of an OIDC login");
        }
        Ok(jwt::outsider(&self.jwt, &claims))
    }

    async fn discover(&self) -> Result<Arc<Published>, ApiError> {
        let source = self.jwt.source();
        match self.datacenter.logins.keys.cached(&source) {
            Some(cached) => Ok(cached),
            None => self.datacenter.logins.keys.refresh(self.resolver, &source).await.map_err(failed),
        }
    }

    async fn exchange(&self, Published { endpoints, .. }: &Published, code: &str) -> Result<Claims, ApiError> {
        let Config { client_id, client_secret, .. } = &self.config;
        let verifier = self.state.verifier(&self.datacenter.seal);
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &self.state.redirect_uri),
            ("code_verifier", &verifier),
        ];
        let mut request = Request::post(endpoint("token", endpoints.token_endpoint.as_deref())?)
            .header("content-type", "application/x-www-form-urlencoded");
        let methods = endpoints.token_endpoint_auth_methods_supported.as_ref();
        if !client_secret.is_empty() && methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic")) {
            let pair =
                [client_id, client_secret].map(|it| String::from_iter(form_urlencoded::byte_serialize(it.as_bytes())));
            request = request.header("authorization", format!("Basic {}", BASE64.encode(pair.join(":").as_bytes())));
        } else {
            fields.extend([("client_id", &**client_id), ("client_secret", client_secret)]);
        }
        self.send(request, form(&fields)).await
    }

    async fn send(&self, request: request::Builder, body: String) -> Result<Claims, ApiError> {
        let uri = request.uri_ref().cloned().unwrap_or_default();
        let tls = (uri.scheme_str() == Some("https"))
            .then(|| lictor_client::one_shot::tls_config(self.jwt.source().roots()?));
        let tls = tls.transpose().map_err(failed)?.map(|config| (config, ""));
        // The provider has named the address, as in a redirect.
        let response =
            http_client::exchange(self.resolver, tls, request.header("accept", "application/json"), body, true)
                .await
                .map_err(failed)?;
        let status = response.status();
        let body: Claims = serde_json::from_slice(response.body())
            .map_err(|_| failed(format!("{uri} returned {status} without JSON")))?;
        if status.is_success() {
            return Ok(body);
        }
        // Its description may quote the request, and the caller is anonymous.
        let error = string(&body, "error").unwrap_or_default();
        Err(ApiError::permission_denied(format!("the OIDC provider's {uri} returned {status}: {error:.60}")))
    }
}

/// OpenID Connect Core, 3.1.3.7, beyond the checks of any JWT.
fn check_claims(config: &Config, nonce: &str, claims: &Claims) -> Result<(), ApiError> {
    let rules = [
        ("aud", audiences(claims).iter().any(|it| *it == config.client_id)),
        ("azp", string(claims, "azp").is_none_or(|it| it == config.client_id)),
        ("nonce", string(claims, "nonce") == Some(nonce)),
        ("sub", string(claims, "sub").is_some()),
        ("exp", claims.get("exp").is_some_and(Value::is_number)),
        (
            "acr",
            config.acr_values.is_empty() || config.acr_values.iter().any(|it| Some(&**it) == string(claims, "acr")),
        ),
    ];
    let Some((claim, _)) = rules.iter().find(|(_, holds)| !holds) else { return Ok(()) };
    Err(ApiError::permission_denied(format!("the ID token's claim {claim} is missing, or not that of this login")))
}

fn string<'a>(claims: &'a Claims, name: &str) -> Option<&'a str> {
    claims.get(name)?.as_str()
}

/// Omits empty values.
fn form(fields: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields.iter().filter(|(_, value)| !value.is_empty()))
        .finish()
}

fn endpoint<'a>(name: &str, url: Option<&'a str>) -> Result<&'a str, ApiError> {
    url.filter(|it| is_confidential(it)).ok_or_else(|| failed(format!("it has no {name}_endpoint with https://")))
}

fn failed(cause: impl std::fmt::Display) -> ApiError {
    ApiError::failed(format!("cannot use the OIDC provider: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_token_must_be_of_this_client_and_login() {
        let config = Config { client_id: "ours".into(), acr_values: vec!["mfa".into()], ..Config::default() };
        let valid =
            json!({"aud": ["other", "ours"], "azp": "ours", "nonce": "n", "sub": "ann", "exp": 1, "acr": "mfa"});
        assert_eq!(check_claims(&config, "n", valid.as_object().unwrap()), Ok(()));
        for claim in ["aud", "azp", "nonce", "exp", "acr"] {
            let mut claims = valid.clone();
            claims[claim] = "other".into();
            assert!(check_claims(&config, "n", claims.as_object().unwrap()).unwrap_err().text.contains(claim));
        }
    }
}
