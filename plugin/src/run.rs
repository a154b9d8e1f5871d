//! `run`: runs this binary as `lictor`, with a port-forward and a token in its environment.

use std::ffi::OsString;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;

use clap::Args;
use lictor_types::history::USER_VARIABLE;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Cluster;
use crate::servers::{self, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use crate::tunnel::{Tunnel, listen};
use crate::{Error, Report, Result};

#[derive(Args)]
pub(crate) struct Flags {
    /// The command and its flags, such as `kv get KEY`.
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    pub arguments: Vec<OsString>,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    let token = servers::token(cluster, &datacenter).await?;
    let tunnel = Tunnel::open(cluster, servers::remote(&datacenter, None), listen(0).await?).await?;

    // Ctrl-C reaches the child too, which may need the tunnel to release a lock. So this process must outlive it.
    let _interrupts = signal(SignalKind::interrupt()).map_err(Error::during("handle SIGINT"))?;
    let mut terminations = signal(SignalKind::terminate()).map_err(Error::during("handle SIGTERM"))?;
    let mut exits = signal(SignalKind::child()).map_err(Error::during("handle SIGCHLD"))?;
    let mut child = Command::new(std::env::current_exe().map_err(Error::during("find the lictor binary"))?)
        .arg0("lictor")
        .args(flags.arguments)
        .env("CONSUL_HTTP_ADDR", format!("http://{}", tunnel.address))
        .env(TOKEN_VARIABLE, token)
        .envs(cluster.user().await.map(|user| (USER_VARIABLE, user)))
        .env_remove(TOKEN_FILE_VARIABLE)
        .spawn()
        .map_err(Error::during("start lictor"))?;
    loop {
        if let Some(status) = child.try_wait().map_err(Error::during("wait for lictor"))? {
            let code = status.code().or(status.signal().map(|number| 128 + number));
            return Ok(Report::default().with_code(code.and_then(|code| code.try_into().ok()).unwrap_or(1)));
        }
        tokio::select! {
            _ = exits.recv() => {}
            _ = terminations.recv() => {
                kill_process(Pid::from_child(&child), Signal::TERM).map_err(Error::during("stop lictor"))?;
            }
        }
    }
}
