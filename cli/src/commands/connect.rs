//! `lictor connect`: service mesh commands.

mod envoy;
mod expose;
mod issuer;
mod proxy;
mod redirect_traffic;
mod registration;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::runtime::run_here;

/// Subcommands of `lictor connect`.
#[derive(Subcommand)]
pub(crate) enum ConnectCommand {
    /// Manage the service mesh certificate authority (CA)
    #[command(subcommand)]
    Ca(CaCommand),
    /// Expose a service through an ingress gateway
    Expose(expose::ExposeFlags),
    /// Run the built-in mTLS proxy for a service
    Proxy(Box<proxy::ProxyFlags>),
    /// Run the built-in ingress or terminating gateway
    Gateway(Box<proxy::gateway::GatewayFlags>),
    /// Run or configure Envoy as a sidecar proxy or gateway
    Envoy(Box<envoy::EnvoyFlags>),
    /// Apply iptables rules that redirect a service's traffic through its proxy
    RedirectTraffic(Box<redirect_traffic::RedirectFlags>),
}

/// Subcommands of `lictor connect ca`.
#[derive(Subcommand)]
pub(crate) enum CaCommand {
    /// Print the trusted CA roots
    Roots(RootsFlags),
    /// Print the CA configuration
    GetConfig(ApiFlags),
    /// Update the CA configuration
    SetConfig(SetConfigFlags),
    #[command(flatten)]
    Issuer(issuer::IssuerCommand),
}

/// Flags of `lictor connect ca set-config`.
#[derive(Args)]
pub(crate) struct SetConfigFlags {
    /// JSON file with the configuration, in the format of get-config, or - for stdin.
    #[arg(long, value_name = "FILE")]
    config_file: PathBuf,
    /// Rotate the root even if the old CA cannot cross-sign it. The built-in CA always can.
    #[arg(long)]
    force_without_cross_signing: bool,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor connect ca roots`.
#[derive(Args)]
pub(crate) struct RootsFlags {
    /// Print only the certificates, in PEM format.
    #[arg(long)]
    pem: bool,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) fn run(command: ConnectCommand) -> Result<Output, Failure> {
    match command {
        ConnectCommand::Ca(command) => run_here(run_ca(command)),
        ConnectCommand::Expose(flags) => run_here(expose::run(flags)),
        ConnectCommand::Proxy(flags) => proxy::run(*flags),
        ConnectCommand::Gateway(flags) => proxy::gateway::run(*flags),
        ConnectCommand::Envoy(flags) => envoy::run(*flags),
        ConnectCommand::RedirectTraffic(flags) => redirect_traffic::run(&flags),
    }
}

async fn run_ca(command: CaCommand) -> Result<Output, Failure> {
    match command {
        CaCommand::Roots(flags) => roots(&Api::connect(&flags.api)?, flags.pem).await,
        CaCommand::GetConfig(flags) => get_config(&Api::connect(&flags)?).await,
        CaCommand::Issuer(command) => issuer::run(command).await,
        CaCommand::SetConfig(flags) => {
            let named = flags.config_file.display().to_string();
            let content = crate::input::named(&named).map_err(Failure::because("-config-file"))?;
            let text = crate::input::text(&named, &content)?;
            let mut expected: Value =
                serde_json::from_str(&text).map_err(Failure::because(format!("-config-file {named}")))?;
            if let (true, Some(fields)) = (flags.force_without_cross_signing, expected.as_object_mut()) {
                fields.insert("ForceWithoutCrossSigning".into(), true.into());
            }
            set_config(&Api::connect(&flags.api)?, &expected).await
        }
    }
}

async fn get_config(api: &Api) -> Result<Output, Failure> {
    let failed = Failure::because("Error querying CA configuration");
    let found: Value = api.get("/v1/connect/ca/configuration", &[]).await.map_err(failed)?;
    Output::json(&found, 2)
}

async fn set_config(api: &Api, expected: &Value) -> Result<Output, Failure> {
    let bytes = serde_json::to_vec(expected).map_err(Failure::because("Error setting CA configuration"))?;
    let set = api.client().put_bytes("/v1/connect/ca/configuration", &[], bytes.into()).await;
    set.map_err(Failure::because("Error setting CA configuration"))?;

    // Vault has just signed. The change has succeeded even if its warnings cannot be read.
    let mut warnings = None;
    if lictor_config::decode::text_field(expected, "Provider") == lictor_types::issuer::VAULT {
        warnings = issuer::status(api).await.ok().and_then(|status| status.warnings);
    }
    Ok(Output::line("Configuration updated!").with_warnings(warnings.unwrap_or_default()))
}

async fn roots(api: &Api, pem: bool) -> Result<Output, Failure> {
    let failed = Failure::because("Error reading the CA roots");
    let roots: Value = api.get("/v1/connect/ca/roots", &[]).await.map_err(failed)?;
    if !pem {
        return Output::json(&roots, 4);
    }
    let certificates = roots["Roots"].as_array().into_iter().flatten();
    Ok(Output::lines(certificates.filter_map(|root| root["RootCert"].as_str()).map(str::trim_end)))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::arguments::{Parsed, parse};
    use crate::commands::fake::Fake;

    #[test]
    fn unsupported_commands_suggest_an_alternative() {
        for (line, instead) in [
            ("lictor connect envoy -gateway=mesh -expose-servers -- -l debug", "lictor gateway -kind=mesh"),
            ("consul connect envoy pipe-bootstrap /dev/null", "mkfifo"),
            ("consul exec -node=web -shell=false uptime -p", "lictor event"),
        ] {
            let arguments = line.split(' ').map(OsString::from).collect();
            let Parsed::Command { command, .. } = parse(arguments) else { panic!("{line} was rejected") };
            let message = crate::commands::run(*command, false).unwrap_err().to_string();
            assert!(message.contains(instead), "{line}: {message}");
        }
    }

    #[tokio::test]
    async fn ca_configuration_is_read_and_set() {
        let response = r#"{"Provider":"consul"}"#;
        let fake = Fake::responding(&[
            ("GET /v1/connect/ca/configuration", 200, response),
            ("PUT /v1/connect/ca/configuration", 200, ""),
        ])
        .await;
        assert_eq!(get_config(&fake.api()).await.unwrap().bytes, b"{\n  \"Provider\": \"consul\"\n}\n");
        let expected: Value = serde_json::from_str(response).unwrap();
        assert_eq!(set_config(&fake.api(), &expected).await.unwrap().bytes, b"Configuration updated!\n");
        assert_eq!(fake.last_body(), response);
    }

    #[tokio::test]
    async fn roots_are_printed_as_json_or_pem() {
        let response = r#"{"TrustDomain":"t","Roots":[{"RootCert":"one\n"},{"RootCert":"two\n"}]}"#;
        let fake = Fake::responding(&[("GET /v1/connect/ca/roots", 200, response)]).await;
        assert_eq!(roots(&fake.api(), true).await.unwrap().bytes, b"one\ntwo\n");
        let all: Value = serde_json::from_slice(&roots(&fake.api(), false).await.unwrap().bytes).unwrap();
        assert_eq!(all, serde_json::from_str::<Value>(response).unwrap());
    }
}
