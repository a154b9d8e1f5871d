//! `lictor redirect`: applies a pod's redirection rules, from its init container or as a CNI plugin.

use std::ffi::OsStr;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

use clap::{Args, Subcommand};
use lictor_redirect::cni::{self, Installer, PLUGIN_NAME};
use lictor_redirect::{Backend, CONFIG_VARIABLE, RedirectConfig};

use crate::logging::{self, Level};
use crate::output::{Failure, Output};
use crate::runtime::{Signals, run_here};

/// How often the installer checks that the plugin is still in the list.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// The chart sets this variable to `true` if Multus calls the plugin.
const MULTUS_VARIABLE: &str = "LICTOR_CNI_MULTUS";
/// The name of the installer's DaemonSet, in the namespace `POD_NAMESPACE`.
const DAEMON_SET_VARIABLE: &str = "LICTOR_CNI_DAEMON_SET";
/// Limit of a plugin call's input. A pod's annotations take up to 256 KiB before escaping.
const MAX_INPUT: u64 = 4 << 20;

/// Subcommands of `lictor redirect`.
#[derive(Subcommand)]
pub(crate) enum RedirectCommand {
    /// Apply the rules that LICTOR_REDIRECT describes to this network namespace; requires CAP_NET_ADMIN
    Apply,
    /// Keep the CNI plugin installed on this node, until its DaemonSet is deleted
    InstallCni(CniFlags),
    /// Exit with 0 if the CNI plugin is installed on this node
    CheckCni(CniFlags),
}

/// A node's CNI directories.
#[derive(Args)]
pub(crate) struct CniFlags {
    /// Directory of the CNI plugin binaries.
    #[arg(long, value_name = "DIRECTORY", default_value = "/opt/cni/bin")]
    bin_dir: PathBuf,
    /// Directory of the CNI network configurations.
    #[arg(long, value_name = "DIRECTORY", default_value = "/etc/cni/net.d")]
    conf_dir: PathBuf,
}

pub(super) fn run(command: RedirectCommand) -> Result<Output, Failure> {
    match command {
        RedirectCommand::Apply => apply(),
        RedirectCommand::InstallCni(CniFlags { bin_dir, conf_dir }) => {
            logging::begin(Level::Info, false)?;
            run_here(install(Installer { bin_dir, conf_dir }))
        }
        RedirectCommand::CheckCni(CniFlags { bin_dir, conf_dir }) => {
            let installer = Installer { bin_dir, conf_dir };
            let is_installed =
                if uses_multus() { installer.is_installed_for_multus() } else { installer.is_installed() };
            let is_installed = is_installed.map_err(|error| Failure::of(&error))?;
            let output = is_installed.then(|| Output::line(format!("{PLUGIN_NAME} is installed")));
            output.ok_or_else(|| Failure::new(format!("{PLUGIN_NAME} is not installed")))
        }
    }
}

/// Whether the container runtime executed the installed copy of this binary.
pub(crate) fn is_cni_plugin_call() -> bool {
    env::args_os().next().is_some_and(|name| Path::new(&name).file_name() == Some(OsStr::new(PLUGIN_NAME)))
}

/// Handles one call of the CNI protocol, which reports errors on stdout too.
///
/// # Errors
/// The caller is not a container runtime, or stdin cannot be read.
pub(crate) fn run_cni_plugin() -> Result<Output, Failure> {
    let command = env::var("CNI_COMMAND").map_err(Failure::because("this is a CNI plugin: CNI_COMMAND"))?;
    let mut config = Vec::new();
    io::stdin().take(MAX_INPUT).read_to_end(&mut config).map_err(Failure::because("failed to read stdin"))?;
    let namespace = env::var_os("CNI_NETNS").map(PathBuf::from);
    let request = cni::Request { command: &command, network_namespace: namespace.as_deref(), config: &config };
    let output = |text: String| Output { bytes: text.into_bytes(), ..Output::default() };
    Ok(cni::handle(&request).map_or_else(|error| output(error).with_code(1), output))
}

fn apply() -> Result<Output, Failure> {
    let text = env::var(CONFIG_VARIABLE).map_err(|_| {
        Failure::new(format!("{CONFIG_VARIABLE} is not set: the injector sets it in a pod's init container"))
    })?;
    let mut config = RedirectConfig::from_json(&text).map_err(Failure::because(CONFIG_VARIABLE))?;
    // Every container of a pod has the same file. Without it, all queries are redirected.
    config.name_servers = lictor_redirect::name_servers(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    Ok(Output::line(match lictor_redirect::apply(&config).map_err(|error| Failure::of(&error))? {
        Backend::Nftables => "Applied traffic redirection rules with nftables",
        Backend::Iptables => "Applied traffic redirection rules with iptables",
    }))
}

async fn install(installer: Installer) -> Result<Output, Failure> {
    let mut signals = Signals::take()?;
    let binary = env::current_exe().map_err(Failure::because("failed to find this binary"))?;
    installer.install_binary(&binary).map_err(|error| Failure::of(&error))?;
    let mut last_error = None;
    loop {
        let result = if uses_multus() {
            installer.reconcile_for_multus(&binary).map(|()| None)
        } else {
            installer.reconcile(&binary)
        };
        let result = result.map_err(|error| error.to_string());
        match &result {
            Ok(Some(list)) => tracing::info!(list = %list.display(), "installed CNI plugin"),
            Err(error) if last_error.as_ref() != Some(error) => {
                tracing::warn!(error, "failed to install CNI plugin; retrying")
            }
            _ => {}
        }
        last_error = result.err();
        if tokio::time::timeout(RECONCILE_INTERVAL, signals.stop()).await.is_ok() {
            break;
        }
    }
    // The binary stays in any case: CRI-O and Multus call it to tear down every pod that was created with it.
    if !uses_multus() && is_uninstall().await {
        installer.remove_from_lists().map_err(|error| Failure::of(&error))?;
        tracing::info!("removed CNI plugin");
    }
    Ok(Output::default())
}

fn uses_multus() -> bool {
    env::var(MULTUS_VARIABLE).is_ok_and(|value| value == "true")
}

/// Whether no other installer follows this one. In doubt the plugin stays, since it works without an installer.
async fn is_uninstall() -> bool {
    let (Ok(namespace), Ok(name)) = (env::var("POD_NAMESPACE"), env::var(DAEMON_SET_VARIABLE)) else { return true };
    lictor_operator::is_daemon_set_deleted(namespace, name).await.unwrap_or_else(|error| {
        tracing::warn!(error, "failed to read the DaemonSet; leaving the CNI plugin installed");
        false
    })
}
