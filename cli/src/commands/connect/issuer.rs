//! The subcommands of `lictor connect ca` for an outside issuer.

use std::time::Duration;

use clap::{Args, Subcommand};
use lictor_types::issuer::{self, IssuerStatus};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};

const ACTIVATION_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(crate) enum IssuerCommand {
    /// Print a signing request for an offline root
    Csr(RequestFlags),
    /// Install the chain that an offline root has signed
    Install(InstallFlags),
    /// Have Vault or cert-manager renew the CA's certificate now
    Renew(RequestFlags),
    /// Print when the CA's certificate expires, and the state of its outside issuer
    Status(ApiFlags),
}

#[derive(Args)]
pub(crate) struct RequestFlags {
    /// Also replace the CA's key, which rotates the mesh's root.
    #[arg(long)]
    new_key: bool,
    #[command(flatten)]
    api: ApiFlags,
}

#[derive(Args)]
pub(crate) struct InstallFlags {
    /// Files with the signed certificate and those of its issuers, as PEM, DER or PKCS #7, or - for stdin.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<String>,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) async fn run(command: IssuerCommand) -> Result<Output, Failure> {
    match command {
        IssuerCommand::Csr(flags) => {
            let api = Api::connect(&flags.api)?;
            if is_automatic(&status(&api).await?) {
                return Err(Failure::new(
                    "Vault or cert-manager signs for this datacenter: run `lictor connect ca renew`",
                ));
            }
            put(&api, "request", json!({ "NewKey": flags.new_key })).await?;
            match status(&api).await?.request.trim_end() {
                "" => Err(Failure::new("A chain is being installed: try again in a few seconds")),
                request => Ok(Output::line(request)),
            }
        }
        IssuerCommand::Renew(flags) => {
            let api = Api::connect(&flags.api)?;
            if !is_automatic(&status(&api).await?) {
                return Err(Failure::new(
                    "Neither Vault nor cert-manager signs for this datacenter: run `lictor connect ca csr`",
                ));
            }
            put(&api, "request", json!({ "NewKey": flags.new_key })).await?;
            await_activation(&api).await
        }
        IssuerCommand::Install(flags) => {
            let api = Api::connect(&flags.api)?;
            let mut chain = String::new();
            for file in &flags.files {
                let bytes = crate::input::named(file).map_err(Failure::because("Error reading the chain"))?;
                let unfit = Failure::because(format!("Nothing was sent, because {file} cannot be used"));
                chain += &lictor_identity::bundle::to_pem(&bytes).map_err(unfit)?;
            }

            put(&api, "chain", json!({ "Chain": chain })).await?;
            await_activation(&api).await
        }
        IssuerCommand::Status(flags) => Output::json(&status_with_expiry(&Api::connect(&flags)?).await?, 2),
    }
}

fn is_automatic(status: &IssuerStatus) -> bool {
    status.provider == issuer::VAULT || !status.name.is_empty()
}

pub(super) async fn status(api: &Api) -> Result<IssuerStatus, Failure> {
    let status: Option<_> = api.get(issuer::PATH, &[]).await.map_err(Failure::because("Error reading the issuer"))?;
    let mut built_in = IssuerStatus::default();
    built_in.provider = lictor_config::ca::PROVIDER.into();
    Ok(status.unwrap_or(built_in))
}

/// Without an outside issuer, the CA's certificate is the active root.
async fn status_with_expiry(api: &Api) -> Result<IssuerStatus, Failure> {
    let mut status = status(api).await?;
    if status.not_after.is_empty() {
        let roots: Value =
            api.get("/v1/connect/ca/roots", &[]).await.map_err(Failure::because("Error reading the roots"))?;
        let active = roots["Roots"].as_array().into_iter().flatten().find(|root| root["Active"] == true);
        status.not_after = active.and_then(|root| root["NotAfter"].as_str()).unwrap_or_default().to_owned();
    }

    Ok(status)
}

async fn put(api: &Api, resource: &str, body: Value) -> Result<(), Failure> {
    let written = api.client().put_bytes(&format!("{}/{resource}", issuer::PATH), &[], body.to_string().into()).await;
    written.map(drop).map_err(Failure::because(format!("Error writing the {resource}")))
}

async fn await_activation(api: &Api) -> Result<Output, Failure> {
    let deadline = Instant::now() + ACTIVATION_LIMIT;
    while Instant::now() < deadline {
        let IssuerStatus { request, installing, error, not_after, renew_at, warnings, .. } = status(api).await?;
        if request.is_empty() && !installing {
            let message = format!("The certificate is active until {not_after}. Its renewal is due at {renew_at}.");
            return Ok(Output::line(message).with_warnings(warnings.unwrap_or_default()));
        }
        if !error.is_empty() {
            return Err(Failure::new(format!("The request stays open: {error}")));
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new("The request stays open: check `lictor connect ca status`, and the condition MeshIssuerReady"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    #[tokio::test]
    async fn status_without_an_issuer_has_the_expiry_of_the_active_root() {
        let roots = r#"{"Roots":[{"Active":false,"NotAfter":"2030"},{"Active":true,"NotAfter":"2036"}]}"#;
        let issuer = format!("GET {}", issuer::PATH).leak();
        let fake = Fake::responding(&[(issuer, 200, "null"), ("GET /v1/connect/ca/roots", 200, roots)]).await;

        assert_eq!(status_with_expiry(&fake.api()).await.unwrap().not_after, "2036");
    }
}
