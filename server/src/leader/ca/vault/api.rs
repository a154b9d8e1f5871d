//! One request to Vault's HTTP API, sent as Vault's own client sends it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use lictor_agent_core::http_client;
use lictor_client::ClientCertificate;
use lictor_config::ca::VaultConfig;
use lictor_identity::files::authority_files;
use lictor_runtime::Resolver;
use lictor_types::json::null_is_default;
use rustls::ClientConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Errors and warnings are stored.
const MESSAGE_CHARS_MAX: usize = 300;
const WARNINGS_MAX: usize = 5;
/// A performance standby responds with 412 until it has replicated a login.
const STALE_RETRIES: usize = 2;
const STALE_BACKOFF: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(super) enum VaultError {
    #[error("{path} returned {status}: {message}")]
    Response { path: String, status: StatusCode, message: String },
    /// A file, TLS or the connection has failed.
    #[error("{0}")]
    Transport(String),
    #[error("{path} returned {status} with a body that is not Vault's: check Address")]
    Unreadable { path: String, status: StatusCode },
    /// As for a login that needs MFA.
    #[error("the login returned no token. {warnings}")]
    NoToken { warnings: String },
    #[error("{path} returned no certificate")]
    NoCertificate { path: String },
}

/// A response of Vault that the caller can remedy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Problem {
    /// No engine is mounted at the path.
    NoEngine,
    /// The engine has no default CA.
    NoIssuer,
    /// Vault backdates by 30 s, and rejects the result under a root that is younger.
    YoungRoot,
}

impl From<String> for VaultError {
    fn from(message: String) -> Self {
        Self::Transport(message)
    }
}

impl VaultError {
    /// Vault has no error codes, so this reads its message.
    pub(super) fn problem(&self) -> Option<Problem> {
        let Self::Response { message, .. } = self else { return None };

        if message.contains("no handler for route") {
            Some(Problem::NoEngine)
        } else if message.contains("no default issuer") {
            Some(Problem::NoIssuer)
        } else if message.contains("notBefore before signer") {
            Some(Problem::YoungRoot)
        } else {
            None
        }
    }
}

/// A successful response.
#[derive(Deserialize)]
pub(super) struct Reply<T> {
    pub(super) data: Option<T>,
    pub(super) auth: Option<Auth>,
    #[serde(default, deserialize_with = "null_is_default")]
    pub(super) warnings: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Auth {
    pub(super) client_token: String,
    pub(super) lease_duration: u64,
}

#[derive(Deserialize)]
struct Errors {
    errors: Vec<String>,
}

/// Vault's API for one token and namespace.
#[derive(Clone)]
pub(super) struct Api<'a> {
    config: &'a VaultConfig,
    resolver: &'a Resolver,
    tls: Option<Arc<ClientConfig>>,
    pub(super) namespace: &'a str,
    pub(super) token: String,
}

impl<'a> Api<'a> {
    pub(super) fn new(resolver: &'a Resolver, config: &'a VaultConfig) -> Result<Self, VaultError> {
        let mut tls = None;
        if config.address.starts_with("https://") {
            tls = Some(tls_config(config)?);
        }

        Ok(Self { config, resolver, tls, namespace: &config.namespace, token: config.token.clone() })
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Reply<T>, VaultError> {
        self.send(Method::GET, path, String::new()).await
    }

    pub(super) async fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<Reply<T>, VaultError> {
        self.send(Method::POST, path, body.to_string()).await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Reply<T>, VaultError> {
        let mut url = format!("{}/v1/{path}", self.config.address.trim_end_matches('/'));
        let mut response = self.exchange(&method, &url, &body).await?;

        // A standby that does not forward requests names the active node.
        if let (301 | 302 | 307 | 308, Some(location)) = (response.status().as_u16(), location(&response)) {
            url = http_client::redirected(&url, location)?;
            response = self.exchange(&method, &url, &body).await?;
        }

        for _ in 0..STALE_RETRIES {
            if response.status() == StatusCode::PRECONDITION_FAILED {
                tokio::time::sleep(STALE_BACKOFF).await;
                response = self.exchange(&method, &url, &body).await?;
            }
        }

        self.read(path, &response)
    }

    async fn exchange(&self, method: &Method, url: &str, body: &str) -> Result<Response<Bytes>, String> {
        let mut request = Request::builder().method(method).uri(url);
        let headers =
            [("x-vault-request", "true"), ("x-vault-token", &self.token), ("x-vault-namespace", self.namespace)];
        for (name, value) in headers {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }

        // A redirect may lead from HTTP to HTTPS.
        let mut tls = None;
        if url.starts_with("https://") {
            let config = self.tls.clone().map_or_else(|| tls_config(self.config), Ok)?;
            tls = Some(http_client::Tls::new(config, &self.config.server_name, "CAFile or CAPath"));
        }

        let is_redirected = !url.starts_with(&format!("{}/", self.config.address.trim_end_matches('/')));
        http_client::exchange(self.resolver, tls, request, body.to_owned(), is_redirected).await
    }

    fn read<T: DeserializeOwned>(&self, path: &str, response: &Response<Bytes>) -> Result<Reply<T>, VaultError> {
        let (status, body) = (response.status(), response.body());
        if !status.is_success() {
            let message = match (serde_json::from_slice(body), location(response)) {
                (_, Some(location)) => format!("it redirects to {location}: set Address to the active node"),
                (Ok(Errors { errors }), _) => errors.join(" "),
                // A proxy or load balancer has responded.
                (Err(_), _) => String::from_utf8_lossy(body).into_owned(),
            };
            return Err(VaultError::Response { path: path.to_owned(), status, message: self.shown(&message) });
        }

        // The parser's error may quote a token.
        let unreadable = |_| VaultError::Unreadable { path: path.to_owned(), status };
        let mut reply: Reply<T> =
            serde_json::from_slice(if body.is_empty() { b"{}" } else { body }).map_err(unreadable)?;

        reply.warnings = reply.warnings.iter().take(WARNINGS_MAX).map(|warning| self.shown(warning)).collect();
        for warning in &reply.warnings {
            tracing::warn!(path, warning, "Vault has returned a warning");
        }
        Ok(reply)
    }

    /// One short line without our credentials, which a proxy's error page may quote.
    fn shown(&self, message: &str) -> String {
        let mut message = Vec::from_iter(message.split_whitespace()).join(" ");
        let login =
            self.config.auth_method.iter().flat_map(|auth| ["secret_id", "jwt"].map(|name| auth.params.get(name)));
        for secret in login.flatten().chain([&self.token]).filter(|secret| !secret.is_empty()) {
            message = message.replace(secret, "(hidden)");
        }

        format!("{message:.MESSAGE_CHARS_MAX$}")
    }
}

fn location(response: &Response<Bytes>) -> Option<&str> {
    response.headers().get(http::header::LOCATION)?.to_str().ok()
}

fn tls_config(config: &VaultConfig) -> Result<Arc<ClientConfig>, String> {
    let mut roots = None::<String>;
    for path in [&config.ca_file, &config.ca_path].into_iter().filter(|path| !path.is_empty()) {
        for file in authority_files(Path::new(path)).map_err(|error| error.to_string())? {
            roots.get_or_insert_default().extend([read_file(file)?.as_str(), "\n"]);
        }
    }

    let own = match &*config.cert_file {
        "" => None,
        file => Some(ClientCertificate { chain_pem: read_file(file)?, key_pem: read_file(&config.key_file)?.into() }),
    };
    lictor_client::tls_config(roots.as_deref(), config.skip_verify, own.as_ref()).map(Arc::new)
}

pub(super) fn read_file(file: impl AsRef<Path>) -> Result<String, String> {
    let file = file.as_ref();
    // A device or a pipe would block the leader.
    if !file.is_file() {
        return Err(format!("the leader has no file {file:?}"));
    }

    lictor_runtime::text::read(file).map_err(|error| format!("the leader cannot read {file:?}: {error}"))
}
