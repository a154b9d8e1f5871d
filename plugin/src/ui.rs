//! `ui`: a port-forward to the web UI.

use std::process::{Command, Stdio};

use clap::Args;
use lictor_operator::shared::HTTP_PORT;
use serde_json::json;

use crate::cluster::Cluster;
use crate::tunnel::{Tunnel, listen};
use crate::{Error, Report, Result, servers};

#[derive(Args)]
pub(crate) struct Flags {
    /// Port on 127.0.0.1. Defaults to 8500, or to any free port if that is taken.
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the URL.
    #[arg(long)]
    no_browser: bool,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    if !datacenter.spec.expose.ui {
        let enable = datacenter.patch_command(&json!({ "expose": { "ui": true } }));
        return Err(Error::new(format!(
            "datacenter {datacenter} serves no UI. Enable it, which restarts the servers one by one:\n  {enable}"
        )));
    }
    // The browser stores the login by port, so a fixed one keeps it.
    let listener = match listen(flags.port.unwrap_or(HTTP_PORT as u16)).await {
        Err(_) if flags.port.is_none() => listen(0).await?,
        listener => listener?,
    };
    let tunnel = Tunnel::open(cluster, servers::remote(&datacenter, None), listener).await?;
    let url = format!("http://{}/ui/", tunnel.address);
    println!("{url}");
    let (namespace, secret) = (&datacenter.names.namespace, datacenter.names.bootstrap_token());
    (cluster.note)(&format!(
        "Log in with an ACL token. This prints the management token:\n  \
         kubectl -n {namespace} get secret {secret} -o jsonpath='{{.data.token}}' | base64 -d\nPress Ctrl-C to stop."
    ));
    if !flags.no_browser {
        open_browser(cluster, url).await;
    }
    std::future::pending().await
}

async fn open_browser(cluster: &Cluster, url: String) {
    let mut command = Command::new(std::env::var_os("BROWSER").unwrap_or_else(|| "xdg-open".into()));
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let opened = tokio::task::spawn_blocking(move || command.status()).await;
    if !matches!(opened, Ok(Ok(status)) if status.success()) {
        (cluster.note)("No browser started, so open the URL yourself.");
    }
}
