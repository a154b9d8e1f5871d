//! `lictor connect`: the mesh.

mod envoy;
mod expose;
mod proxy;
mod redirect_traffic;
mod registration;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::runtime::run_here;

/// What of the mesh.
#[derive(Subcommand)]
pub(crate) enum ConnectCommand {
    /// Shows the mesh's certificate authority
    #[command(subcommand)]
    Ca(CaCommand),
    /// Lets an ingress gateway pass calls on to a service
    Expose(expose::ExposeFlags),
    /// Carries the calls of a service by mutual TLS, beside an agent
    Proxy(Box<proxy::ProxyFlags>),
    /// Starts Envoy to carry the calls of a service, beside an agent
    Envoy(Box<envoy::EnvoyFlags>),
    /// Leads the calls of a service through its proxy, by iptables
    RedirectTraffic(Box<redirect_traffic::RedirectFlags>),
}

/// What of the authority.
#[derive(Subcommand)]
pub(crate) enum CaCommand {
    /// Shows the roots that workloads trust
    Roots(RootsFlags),
    /// Shows how the authority signs
    GetConfig(ApiFlags),
    /// Sets how the authority signs
    SetConfig(SetConfigFlags),
}

/// What to set.
#[derive(Args)]
pub(crate) struct SetConfigFlags {
    /// File with the configuration as JSON, as get-config shows it; - for standard input.
    #[arg(long, value_name = "FILE")]
    config_file: PathBuf,
    /// Change the root even where the old one cannot vouch for it; ours always can.
    #[arg(long)]
    force_without_cross_signing: bool,
    #[command(flatten)]
    api: ApiFlags,
}

/// How to show them.
#[derive(Args)]
pub(crate) struct RootsFlags {
    /// Only the certificates, as PEM.
    #[arg(long)]
    pem: bool,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) fn run(command: ConnectCommand) -> Result<Output, Failure> {
    match command {
        ConnectCommand::Ca(command) => run_here(authority(command)),
        ConnectCommand::Expose(flags) => run_here(expose::run(flags)),
        ConnectCommand::Proxy(flags) => proxy::run(*flags),
        ConnectCommand::Envoy(flags) => envoy::run(*flags),
        ConnectCommand::RedirectTraffic(flags) => redirect_traffic::run(&flags),
    }
}

async fn authority(command: CaCommand) -> Result<Output, Failure> {
    match command {
        CaCommand::Roots(flags) => roots(&Api::connect(&flags.api)?, flags.pem).await,
        CaCommand::GetConfig(flags) => get_config(&Api::connect(&flags)?).await,
        CaCommand::SetConfig(flags) => {
            let named = flags.config_file.display().to_string();
            let text = if named == "-" {
                std::io::read_to_string(std::io::stdin())
            } else {
                std::fs::read_to_string(&flags.config_file)
            };
            let text = text.map_err(Failure::because(format!("-config-file {named}")))?;
            let mut wanted: Value =
                serde_json::from_str(&text).map_err(Failure::because(format!("-config-file {named}")))?;
            if let (true, Some(fields)) = (flags.force_without_cross_signing, wanted.as_object_mut()) {
                fields.insert("ForceWithoutCrossSigning".into(), true.into());
            }
            set_config(&Api::connect(&flags.api)?, &wanted).await
        }
    }
}

async fn get_config(api: &Api) -> Result<Output, Failure> {
    let failed = Failure::because("Error querying CA configuration");
    let found: Value = api.get("/v1/connect/ca/configuration", &[]).await.map_err(failed)?;
    Output::json(&found, 2)
}

async fn set_config(api: &Api, wanted: &Value) -> Result<Output, Failure> {
    let bytes = serde_json::to_vec(wanted).map_err(Failure::because("Error setting CA configuration"))?;
    let set = api.client().put_bytes("/v1/connect/ca/configuration", &[], bytes.into()).await;
    set.map_err(Failure::because("Error setting CA configuration"))?;
    Ok(Output::line("Configuration updated!"))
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
    fn what_is_not_here_names_what_to_do_instead_whatever_it_is_given() {
        for (line, instead) in [
            ("lictor connect envoy -gateway=mesh -expose-servers -- -l debug", "reach each other directly"),
            ("consul connect envoy pipe-bootstrap /dev/null", "mkfifo"),
            ("consul exec -node=web -shell=false uptime -p", "lictor event"),
            ("consul peering generate-token -name far", "join -wan"),
        ] {
            let words = line.split(' ').map(OsString::from).collect();
            let Parsed::Command { command, .. } = parse(words) else { panic!("{line} is not taken") };
            let told = crate::commands::run(*command, false).unwrap_err().to_string();
            assert!(told.contains(instead), "{line}: {told}");
        }
    }

    #[tokio::test]
    async fn the_configuration_is_shown_and_set() {
        let answer = r#"{"Provider":"consul"}"#;
        let fake = Fake::answering(&[
            ("GET /v1/connect/ca/configuration", 200, answer),
            ("PUT /v1/connect/ca/configuration", 200, ""),
        ])
        .await;
        assert_eq!(get_config(&fake.api()).await.unwrap().bytes, b"{\n  \"Provider\": \"consul\"\n}\n");
        let wanted: Value = serde_json::from_str(answer).unwrap();
        assert_eq!(set_config(&fake.api(), &wanted).await.unwrap().bytes, b"Configuration updated!\n");
        assert_eq!(fake.last_body(), answer);
    }

    #[tokio::test]
    async fn roots_are_shown_whole_or_as_certificates() {
        let answer = r#"{"TrustDomain":"t","Roots":[{"RootCert":"one\n"},{"RootCert":"two\n"}]}"#;
        let fake = Fake::answering(&[("GET /v1/connect/ca/roots", 200, answer)]).await;
        assert_eq!(roots(&fake.api(), true).await.unwrap().bytes, b"one\ntwo\n");
        let whole: Value = serde_json::from_slice(&roots(&fake.api(), false).await.unwrap().bytes).unwrap();
        assert_eq!(whole, serde_json::from_str::<Value>(answer).unwrap());
    }
}
