//! The settings of an OpenID provider, and the requests to it.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use http::{Request, Response, Uri, request};
use lictor_agent_core::http_client;
use lictor_agent_core::jwt::{Claims, audiences};
use lictor_runtime::Resolver;
use lictor_types::ApiError;
use lictor_types::acl::AuthMethod;
use lictor_types::json::Opaque;
use serde::Deserialize;
use serde_json::{Value, json};

use super::response::{self, Rejection};
use super::{Oidc, State};
use crate::acl::jwt::{self, Published, is_confidential};
use crate::acl::login::Outsider;

/// Timeout of a request for the userinfo that only names the user.
const NAME_LIMIT: Duration = Duration::from_secs(2);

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

/// How the client authenticates at the token endpoint.
#[derive(Clone, Copy)]
enum ClientAuth {
    /// `client_secret_basic`.
    Header,
    /// `client_secret_post`, or a public client.
    Body,
}

/// The provider of one login.
pub(super) struct Provider<'a> {
    oidc: &'a Oidc,
    resolver: &'a Resolver,
    state: &'a State,
    config: Config,
    jwt: jwt::Config,
}

impl<'a> Provider<'a> {
    /// Fails unless the login's redirect is allowed.
    pub(super) fn of(oidc: &'a Oidc, method: &AuthMethod, state: &'a State) -> Result<Self, ApiError> {
        let resolver = oidc.logins.resolver.as_ref().ok_or_else(|| failed("this server has no DNS resolver"))?;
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
        Ok(Self { oidc, resolver, state, config, jwt })
    }

    pub(super) async fn auth_url(&self, signed_state: &str) -> Result<String, ApiError> {
        let discovered = self.discover().await?;
        let url = endpoint("authorization", discovered.endpoints.authorization_endpoint.as_deref())?;
        let challenge = digest(&SHA256, self.state.verifier(&self.oidc.seal).as_bytes());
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
        let Oidc { logins, clock, .. } = self.oidc;
        let claims = jwt::verified_claims(self.resolver, &logins.keys, &self.jwt, id_token, clock.now()).await?;
        check_claims(&self.config, &self.state.nonce, &claims)?;

        let user = match discovered.endpoints.userinfo_endpoint.as_deref() {
            // Many providers leave groups out of the ID token. A failure denies, because a selector may exclude a group.
            Some(url) if !jwt::is_complete(&self.jwt, &claims) => self.userinfo(url, &tokens, &claims).await?,
            // Okta reports only there whether it has verified the address. Without that, the subject names the user.
            Some(url) if claims.contains_key("email") && !claims.contains_key("email_verified") => {
                let user = tokio::time::timeout(NAME_LIMIT, self.userinfo(url, &tokens, &claims)).await;
                user.ok().and_then(Result::ok).unwrap_or_default()
            }
            _ => Claims::new(),
        };

        if self.config.logs_claims {
            tracing::info!(claims = %json!(claims), userinfo = %json!(user), "verified the claims of an OIDC login");
        }
        Ok(jwt::outsider(&self.jwt, &[&claims, &user]))
    }

    /// OpenID Connect Core, 5.3.
    async fn userinfo(&self, url: &str, tokens: &Claims, id_token: &Claims) -> Result<Claims, ApiError> {
        let access_token = string(tokens, "access_token").ok_or_else(|| failed("it returned no access token"))?;
        let request =
            Request::get(endpoint("userinfo", Some(url))?).header("authorization", format!("Bearer {access_token}"));
        let (uri, response) = self.send(request, String::new()).await?;

        let is_signed = response::header(&response, "content-type").starts_with("application/jwt");
        let user = if is_signed && response.status().is_success() {
            let token = String::from_utf8_lossy(response.body());
            jwt::signed_claims(self.resolver, &self.oidc.logins.keys, &self.jwt, &token).await?.0
        } else {
            response::read(&uri, &response).map_err(|rejection| rejection.report(&[access_token]))?
        };

        if user.get("sub") != id_token.get("sub") {
            return Err(failed("its userinfo is of another subject"));
        }
        Ok(user)
    }

    async fn discover(&self) -> Result<Arc<Published>, ApiError> {
        let source = self.jwt.source();
        match self.oidc.logins.keys.cached(&source) {
            Some(cached) => Ok(cached),
            None => self.oidc.logins.keys.refresh(self.resolver, &source).await.map_err(failed),
        }
    }

    /// Discovery lists the methods of all clients, not the one that ours is registered for. So both are tried.
    async fn exchange(&self, Published { endpoints, .. }: &Published, code: &str) -> Result<Claims, ApiError> {
        let url = endpoint("token", endpoints.token_endpoint.as_deref())?;
        let secret = &self.config.client_secret;
        let offers_header = endpoints
            .token_endpoint_auth_methods_supported
            .as_ref()
            .is_none_or(|methods| methods.iter().any(|method| method == "client_secret_basic"));
        let (first, second) = match (secret.is_empty(), offers_header) {
            (true, _) => (ClientAuth::Body, None),
            (false, true) => (ClientAuth::Header, Some(ClientAuth::Body)),
            (false, false) => (ClientAuth::Body, Some(ClientAuth::Header)),
        };

        let rejection = match self.request_tokens(url, code, first).await? {
            Ok(tokens) => return Ok(tokens),
            Err(rejection) => rejection,
        };
        let Some(second) = second.filter(|_| rejection.may_concern_the_client()) else {
            return Err(rejection.report(&[secret, code]));
        };

        self.request_tokens(url, code, second).await?.map_err(|other| {
            // Either may have the cause, so the log gets both.
            other.report(&[secret, code]);
            rejection.report(&[secret, code])
        })
    }

    async fn request_tokens(
        &self,
        url: &str,
        code: &str,
        auth: ClientAuth,
    ) -> Result<Result<Claims, Rejection>, ApiError> {
        let Config { client_id, client_secret, .. } = &self.config;
        let verifier = self.state.verifier(&self.oidc.seal);
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &self.state.redirect_uri),
            ("code_verifier", &verifier),
        ];

        let mut request = Request::post(url).header("content-type", "application/x-www-form-urlencoded");
        match auth {
            ClientAuth::Header => {
                let encode = |part: &String| String::from_iter(form_urlencoded::byte_serialize(part.as_bytes()));
                let pair = [client_id, client_secret].map(encode).join(":");
                request = request.header("authorization", format!("Basic {}", BASE64.encode(pair.as_bytes())));
            }
            ClientAuth::Body => fields.extend([("client_id", &**client_id), ("client_secret", client_secret)]),
        }

        let (uri, response) = self.send(request, form(&fields)).await?;
        Ok(response::read(&uri, &response))
    }

    async fn send(&self, request: request::Builder, body: String) -> Result<(Uri, Response<Bytes>), ApiError> {
        let uri = request.uri_ref().cloned().unwrap_or_default();
        let mut tls = None;
        if uri.scheme_str() == Some("https") {
            let source = self.jwt.source();
            let roots = source.roots().map_err(failed)?;
            tls = Some(http_client::Tls::trusting(roots, source.ca_setting()).map_err(failed)?);
        }

        // The provider has named the address, as in a redirect.
        let request = request.header("accept", "application/json");
        let response = http_client::exchange(self.resolver, tls, request, body, true).await.map_err(failed)?;
        Ok((uri, response))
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
