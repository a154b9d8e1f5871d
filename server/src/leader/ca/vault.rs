//! A client of the PKI engine of Vault and OpenBao.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request};
use lictor_agent_core::http_client;
use lictor_client::ClientCertificate;
use lictor_config::ca::{KEY_TYPE, VaultConfig};
use lictor_identity::files::authority_files;
use lictor_runtime::Resolver;
use lictor_types::ApiError;
use lictor_types::ca::CaSettings;
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::datacenter::ServerDatacenter;

/// Timeout of an operation with its login. It is below the time that a follower waits for the leader.
const LIMIT: Duration = Duration::from_secs(5);
const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// Errors are stored.
const ERROR_CHARS_MAX: usize = 300;
/// Vault's errors for a missing engine, and for an engine without a CA.
const NO_MOUNT: &str = "no handler for route";
const NO_CA: &str = "no default issuer";
/// Vault backdates by 30 s, and rejects the result under a root that is younger.
const YOUNG_ROOT: &str = "notBefore before signer";

pub(super) struct Vault<'a> {
    config: &'a VaultConfig,
    resolver: &'a Resolver,
    tls: Option<Arc<ClientConfig>>,
}

impl<'a> Vault<'a> {
    pub(super) fn new(datacenter: &'a ServerDatacenter, config: &'a VaultConfig) -> Result<Self, ApiError> {
        let resolver = datacenter.logins.resolver.as_ref().ok_or_else(|| failed("this server has no DNS resolver"))?;
        let tls = config.address.starts_with("https://").then(|| tls(config)).transpose().map_err(failed)?;
        Ok(Self { config, resolver, tls })
    }

    /// Returns the chain for a request. As in Consul, a missing engine or root is created if the token may do so.
    pub(super) async fn sign(&self, csr_pem: &str, settings: &CaSettings) -> Result<String, ApiError> {
        let VaultConfig { root_path, root_namespace, namespace, .. } = self.config;
        let mount = root_path.trim_matches('/');
        let namespace = if root_namespace.is_empty() { namespace } else { root_namespace };
        limited(async {
            let token = self.token().await?;
            let post = |path: String, body| self.send(namespace, &token, path, body);
            let request = json!({ "csr": csr_pem, "use_csr_values": true, "ttl": settings.intermediate_seconds() });
            let path = format!("{mount}/root/sign-intermediate");
            let sign = || post(path.clone(), request.clone());
            let signed = match sign().await {
                Err(cause) if cause.contains(NO_MOUNT) || cause.contains(NO_CA) => {
                    let both = |error| format!("{cause}; creating it failed: {error}");
                    let ttl = format!("{}s", settings.root_seconds());
                    if cause.contains(NO_MOUNT) {
                        let engine = json!({ "type": "pki", "config": { "max_lease_ttl": ttl } });
                        post(format!("sys/mounts/{mount}"), engine).await.map_err(both)?;
                    }
                    let root = json!({ "common_name": "Lictor root", "ttl": ttl, "key_type": KEY_TYPE, "key_bits": settings.key_bits() });
                    post(format!("{mount}/root/generate/internal"), root).await.map_err(both)?;
                    tracing::warn!(mount, "generated a root in Vault, because RootPKIPath had none");
                    sign().await?
                }
                Err(cause) if cause.contains(YOUNG_ROOT) => {
                    sleep(Duration::from_secs(1)).await;
                    let mut request = request.clone();
                    request["not_before_duration"] = "1s".into();
                    post(path.clone(), request).await?
                }
                signed => signed?,
            };
            let data = &signed["data"];
            let chain = [&data["certificate"], &data["issuing_ca"]].into_iter().chain(data["ca_chain"].as_array().into_iter().flatten());
            Ok(Vec::from_iter(chain.filter_map(Value::as_str)).join("\n"))
        })
        .await
    }

    /// Checks and renews a configured token, and returns its lifetime if it has one. A login's token serves one call.
    pub(super) async fn renew_token(&self) -> Result<Option<Duration>, ApiError> {
        if self.config.auth_method.is_some() {
            return Ok(None);
        }
        let send = |path: &str, body| self.send(&self.config.namespace, &self.config.token, path.to_owned(), body);
        limited(async {
            let token = send("auth/token/lookup-self", Value::Null).await?;
            let seconds = if token["data"]["renewable"] == true {
                send("auth/token/renew-self", json!({})).await?["auth"]["lease_duration"].as_u64()
            } else {
                token["data"]["ttl"].as_u64()
            };
            Ok(seconds.filter(|it| *it > 0).map(Duration::from_secs))
        })
        .await
    }

    async fn token(&self) -> Result<String, String> {
        let Some(auth) = &self.config.auth_method else {
            let token = Some(self.config.token.clone()).filter(|it| !it.is_empty());
            return token.ok_or_else(|| "set Token or AuthMethod".to_owned());
        };
        let mut params = auth.params.clone();
        let file = params.remove("token_path");
        if auth.kind == "kubernetes" && !params.contains_key("jwt") {
            params.insert("jwt".into(), read(file.as_deref().unwrap_or(SERVICE_ACCOUNT_TOKEN))?.trim().to_owned());
        }
        let mount = if auth.mount_path.is_empty() { &auth.kind } else { auth.mount_path.trim_matches('/') };
        let login = self.send(&self.config.namespace, "", format!("auth/{mount}/login"), json!(params)).await?;
        Ok(login["auth"]["client_token"].as_str().ok_or("the login returned no token")?.to_owned())
    }

    /// POST with a body, GET without.
    async fn send(&self, namespace: &str, token: &str, path: String, body: Value) -> Result<Value, String> {
        let (method, body) =
            if body.is_null() { (Method::GET, String::new()) } else { (Method::POST, body.to_string()) };
        let mut request =
            Request::builder().method(method).uri(format!("{}/v1/{path}", self.config.address.trim_end_matches('/')));
        for (name, value) in [("x-vault-request", "true"), ("x-vault-token", token), ("x-vault-namespace", namespace)] {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        let tls = self.tls.clone().map(|config| (config, &*self.config.server_name));
        let response = http_client::exchange(self.resolver, tls, request, body, false).await?;
        let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if response.status().is_success() {
            return Ok(body);
        }
        let errors = body["errors"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let message = Vec::from_iter(errors.flat_map(str::split_whitespace)).join(" ");
        Err(format!("{path} returned {}: {message:.ERROR_CHARS_MAX$}", response.status()))
    }
}

fn tls(config: &VaultConfig) -> Result<Arc<ClientConfig>, String> {
    let mut roots = None::<String>;
    for path in [&config.ca_file, &config.ca_path].into_iter().filter(|it| !it.is_empty()) {
        for file in authority_files(Path::new(path)).map_err(|error| error.to_string())? {
            roots.get_or_insert_default().extend([read(file)?.as_str(), "\n"]);
        }
    }
    let own = match &*config.cert_file {
        "" => None,
        file => Some(ClientCertificate { chain_pem: read(file)?, key_pem: read(&config.key_file)?.into() }),
    };
    lictor_client::tls_config(roots.as_deref(), config.skip_verify, own.as_ref()).map(Arc::new)
}

fn read(file: impl AsRef<Path>) -> Result<String, String> {
    let file = file.as_ref();
    // A device or a pipe would block the leader.
    if !file.is_file() {
        return Err(format!("the leader has no file {file:?}"));
    }
    lictor_runtime::text::read(file).map_err(|error| format!("the leader cannot read {file:?}: {error}"))
}

async fn limited<T>(operation: impl Future<Output = Result<T, String>>) -> Result<T, ApiError> {
    timeout(LIMIT, Box::pin(operation))
        .await
        .unwrap_or_else(|_| Err(format!("no response in {LIMIT:?}")))
        .map_err(failed)
}

fn failed(cause: impl AsRef<str>) -> ApiError {
    // The shared TLS errors advise the flag of the CLI.
    ApiError::failed(format!(
        "Vault: {}",
        cause.as_ref().replace(" on the command line", "").replace("-ca-file", "CAFile")
    ))
}
