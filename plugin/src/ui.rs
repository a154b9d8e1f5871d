//! `ui`: the web UI on a local port, with a port-forward to the servers' API.

mod local;

use std::process::{Command, Stdio};

use clap::Args;
use lictor_operator::shared::HTTP_PORT;
use lictor_runtime::Tasks;

use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::tunnel::{Tunnel, listen};
use crate::viewer::Viewer;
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
    // The browser stores the login by port, so a fixed one keeps it.
    let listener = match listen(flags.port.unwrap_or(HTTP_PORT as u16)).await {
        Err(_) if flags.port.is_none() => listen(0).await?,
        listener => listener?,
    };
    let address = listener.local_addr().map_err(Error::during("read the local port"))?;
    let tasks = Tasks::new();
    let (_tunnel, advice) = match connect(cluster).await {
        Err(error) if error.is_forbidden() => {
            let viewer = Viewer::log_in(cluster, None, &error).await?;
            let tunnel = Tunnel::open(cluster, viewer.remote, listen(0).await?).await?;
            let token = viewer.token.parse().map_err(Error::during("use the login's token"))?;
            local::serve(listener, tunnel.address, Some(token), &tasks);
            (tunnel, format!("It shows the namespace {} for eight hours, and changes nothing.", cluster.namespace()))
        }
        connected => {
            let (datacenter, mut tunnel) = connected?;
            // The servers' own UI matches their version, and has their settings, such as the dashboard links.
            if datacenter.spec.expose.ui {
                tunnel = Tunnel::open(cluster, servers::remote(&datacenter, None), listener).await?;
            } else {
                local::serve(listener, tunnel.address, None, &tasks);
            }
            let secret = format!("-n {} get secret {}", datacenter.names.namespace, datacenter.names.bootstrap_token());
            let command = format!("kubectl {secret} -o jsonpath='{{.data.token}}' | base64 -d");
            (tunnel, format!("Log in with an ACL token. This prints the management token:\n  {command}"))
        }
    };
    let url = format!("http://{address}/ui/");
    println!("{url}");
    (cluster.note)(&format!("{advice}\nPress Ctrl-C to stop."));
    if !flags.no_browser {
        open_browser(cluster, url).await;
    }
    std::future::pending().await
}

/// `-n` is the namespace of the datacenter, or of some of its pods.
async fn connect(cluster: &Cluster) -> Result<(Datacenter, Tunnel)> {
    let is_near = cluster.find_datacenters().await.is_ok_and(|datacenters| !datacenters.is_empty());
    let datacenter = if is_near { cluster.datacenter().await? } else { cluster.datacenter_of_workloads().await? };
    let tunnel = Tunnel::open(cluster, servers::remote(&datacenter, None), listen(0).await?).await?;
    Ok((datacenter, tunnel))
}

async fn open_browser(cluster: &Cluster, url: String) {
    let mut command = Command::new(std::env::var_os("BROWSER").unwrap_or_else(|| "xdg-open".into()));
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let opened = tokio::task::spawn_blocking(move || command.status()).await;
    if !matches!(opened, Ok(Ok(status)) if status.success()) {
        (cluster.note)("No browser started, so open the URL yourself.");
    }
}
