//! A client of the PKI engine of Vault and OpenBao.
//!
//! Invariants
//! - Only a user's choice of an engine may create a root, and only in an engine without any key or issuer.
//! - A login's token serves one signature, and is then revoked.

mod api;

use std::fmt::Display;
use std::time::Duration;

use http::StatusCode;
use lictor_config::ca::{KEY_TYPE, VaultAuth, VaultConfig};
use lictor_runtime::Resolver;
use lictor_types::ApiError;
use lictor_types::ca::CaSettings;
use lictor_types::json::null_is_default;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use api::{Api, Problem, Reply, VaultError};

/// Timeout of an operation with its login. With the revocation, it is below the time that a follower waits for the leader.
const LIMIT: Duration = Duration::from_secs(5);
/// The same for a renewal, which no request waits for. An HSM may be slow.
const RENEWAL_LIMIT: Duration = Duration::from_secs(30);
const REVOCATION_LIMIT: Duration = Duration::from_secs(1);
/// Vault's warning for a lifetime that it has capped.
const CAPPED: &str = "maxTTL";

/// Why a request is signed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A user has chosen the engine. As in Consul, a missing one is created if the token may do so.
    NewEngine,
    /// A user has changed another setting.
    NewSettings,
    Renewal,
}

/// Vault's response to a signing request.
pub(super) struct Signed {
    pub(super) chain: String,
    pub(super) warnings: Vec<String>,
}

#[derive(Deserialize)]
struct Certificates {
    certificate: String,
    #[serde(default, deserialize_with = "null_is_default")]
    issuing_ca: String,
    #[serde(default, deserialize_with = "null_is_default")]
    ca_chain: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenFacts {
    renewable: bool,
    ttl: u64,
}

/// Why the engine has signed nothing.
#[derive(Debug, thiserror::Error)]
enum SignError {
    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("{cause}; restore the engine and its default issuer, or change RootPKIPath")]
    RootLost { cause: VaultError },
    #[error("{cause}; {error}")]
    RootNotCreated { cause: VaultError, error: Box<RootError> },
}

/// Why no root was created in an engine without one.
#[derive(Debug, thiserror::Error)]
enum RootError {
    #[error("creating it failed: {0}")]
    Vault(#[from] VaultError),
    #[error("it has {objects}, but the engine lacks a default issuer: set one at {mount}/config/issuers")]
    InUse { mount: String, objects: &'static str },
    #[error(
        "the engine lacks a default issuer: set one at {mount}/config/issuers, or let the token list its {objects} \
         ({error})"
    )]
    NotListed { mount: String, objects: &'static str, error: VaultError },
}

pub(super) struct Vault<'a> {
    config: &'a VaultConfig,
    api: Api<'a>,
}

/// The engine that signs.
struct Engine<'a> {
    api: Api<'a>,
    mount: &'a str,
    settings: &'a CaSettings,
}

impl<'a> Vault<'a> {
    pub(super) fn new(resolver: Option<&'a Resolver>, config: &'a VaultConfig) -> Result<Self, ApiError> {
        let resolver = resolver.ok_or_else(|| failed("this server has no DNS resolver"))?;
        Ok(Self { config, api: Api::new(resolver, config).map_err(failed)? })
    }

    /// Returns the chain for a request.
    pub(super) async fn sign(
        mut self,
        csr_pem: &str,
        settings: &CaSettings,
        purpose: Purpose,
    ) -> Result<Signed, ApiError> {
        let deadline = Instant::now() + if purpose == Purpose::Renewal { RENEWAL_LIMIT } else { LIMIT };
        if let Some(auth) = &self.config.auth_method {
            self.api.token = until(deadline, self.log_in(auth)).await?;
        } else if self.api.token.is_empty() {
            return Err(failed("set Token or AuthMethod"));
        }

        let mut engine = Engine { api: self.api.clone(), mount: self.config.root_path.trim_matches('/'), settings };
        if !self.config.root_namespace.is_empty() {
            engine.api.namespace = &self.config.root_namespace;
        }
        let signed = until(deadline, engine.sign_for(purpose, csr_pem)).await;

        if self.config.auth_method.is_some() {
            self.revoke_token().await;
        }
        signed
    }

    /// Checks and renews a configured token, and returns its lifetime if it has one.
    pub(super) async fn renew_token(&self) -> Result<Option<Duration>, ApiError> {
        if self.config.auth_method.is_some() {
            return Ok(None);
        }

        let renewal = async {
            let token: TokenFacts = self.api.get("auth/token/lookup-self").await?.data.unwrap_or_default();
            if !token.renewable {
                return Ok(token.ttl);
            }

            let renewed = self.api.post::<IgnoredAny>("auth/token/renew-self", &json!({})).await?;
            Ok::<_, VaultError>(renewed.auth.unwrap_or_default().lease_duration)
        };
        let seconds = until(Instant::now() + LIMIT, renewal).await?;
        Ok((seconds > 0).then_some(Duration::from_secs(seconds)))
    }

    /// Reads the files at each login, because their credentials rotate.
    async fn log_in(&self, auth: &VaultAuth) -> Result<String, VaultError> {
        let mut params = auth.values();
        for (name, file) in auth.files() {
            params.insert(name.into(), api::read_file(file)?.trim().to_owned());
        }

        let mount = if auth.mount_path.is_empty() { &auth.kind } else { auth.mount_path.trim_matches('/') };
        let reply = self.api.post::<IgnoredAny>(&format!("auth/{mount}/login"), &json!(params)).await?;
        match reply.auth {
            Some(auth) if !auth.client_token.is_empty() => Ok(auth.client_token),
            _ => Err(VaultError::NoToken { warnings: reply.warnings.join(" ") }),
        }
    }

    async fn revoke_token(&self) {
        let body = json!({});
        let revoked = timeout(REVOCATION_LIMIT, self.api.post::<IgnoredAny>("auth/token/revoke-self", &body)).await;
        if let Ok(Err(error)) = revoked {
            // Vault cannot revoke a batch token, which it does not store either.
            tracing::info!(%error, "failed to revoke the token of a login at Vault; it will expire");
        }
    }
}

impl Engine<'_> {
    async fn sign_for(&self, purpose: Purpose, csr_pem: &str) -> Result<Signed, SignError> {
        let cause = match self.sign(csr_pem).await {
            Ok(signed) => return Ok(signed),
            Err(cause) => cause,
        };
        let needs_engine = match cause.problem() {
            Some(Problem::NoEngine) => true,
            Some(Problem::NoIssuer) => false,
            Some(Problem::YoungRoot) | None => return Err(cause.into()),
        };

        if purpose != Purpose::NewEngine {
            return Err(SignError::RootLost { cause });
        }
        if let Err(error) = self.create_root(needs_engine).await {
            return Err(SignError::RootNotCreated { cause, error: Box::new(error) });
        }
        tracing::warn!(mount = self.mount, "generated a root in Vault, because RootPKIPath had none");

        let mut signed = self.sign(csr_pem).await?;
        signed.warnings.push(format!("the engine {} had no root, so \"Lictor root\" was generated in it", self.mount));
        Ok(signed)
    }

    async fn sign(&self, csr_pem: &str) -> Result<Signed, VaultError> {
        let path = format!("{}/root/sign-intermediate", self.mount);
        let mut request =
            json!({ "csr": csr_pem, "use_csr_values": true, "ttl": self.settings.intermediate_seconds() });
        let reply: Reply<Certificates> = match self.api.post(&path, &request).await {
            Err(cause) if cause.problem() == Some(Problem::YoungRoot) => {
                sleep(Duration::from_secs(1)).await;
                request["not_before_duration"] = "1s".into();
                self.api.post(&path, &request).await?
            }
            reply => reply?,
        };

        let Certificates { certificate, issuing_ca, ca_chain } =
            reply.data.ok_or(VaultError::NoCertificate { path })?;
        let warnings = reply.warnings.into_iter().map(|warning| match warning.contains(CAPPED) {
            true => format!("Vault: {warning}: raise max_lease_ttl of the engine {}", self.mount),
            false => format!("Vault: {warning}"),
        });
        Ok(Signed { chain: [certificate, issuing_ca, ca_chain.join("\n")].join("\n"), warnings: warnings.collect() })
    }

    async fn create_root(&self, needs_engine: bool) -> Result<(), RootError> {
        let mount = self.mount;
        let ttl = format!("{}s", self.settings.root_seconds());

        if needs_engine {
            let engine = json!({ "type": "pki", "config": { "max_lease_ttl": ttl } });
            self.api.post::<IgnoredAny>(&format!("sys/mounts/{mount}"), &engine).await?;
        } else {
            self.check_is_empty().await?;
        }

        let bits = self.settings.key_bits();
        let root = json!({ "common_name": "Lictor root", "ttl": ttl, "key_type": KEY_TYPE, "key_bits": bits });
        self.api.post::<IgnoredAny>(&format!("{mount}/root/generate/internal"), &root).await?;
        Ok(())
    }

    /// A new root would become the default issuer of an engine that others use.
    async fn check_is_empty(&self) -> Result<(), RootError> {
        let mount = self.mount;

        for objects in ["issuers", "keys"] {
            match self.api.get::<IgnoredAny>(&format!("{mount}/{objects}?list=true")).await {
                // Vault's response for an empty list.
                Err(VaultError::Response { status: StatusCode::NOT_FOUND, .. }) => {}
                Ok(_) => return Err(RootError::InUse { mount: mount.to_owned(), objects }),
                Err(error) => return Err(RootError::NotListed { mount: mount.to_owned(), objects, error }),
            }
        }

        Ok(())
    }
}

async fn until<T, E: Display>(deadline: Instant, operation: impl Future<Output = Result<T, E>>) -> Result<T, ApiError> {
    timeout_at(deadline, Box::pin(operation)).await.map_err(|_| failed("it did not respond in time"))?.map_err(failed)
}

fn failed(cause: impl Display) -> ApiError {
    // The shared TLS errors advise the flag of the CLI.
    let cause = cause.to_string().replace(" on the command line", "").replace("-ca-file", "CAFile");
    ApiError::failed(format!("Vault: {cause}"))
}
