//! Runs child processes.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

/// With scheduler autogroups, `nice` counts only within a session, and the test cluster's daemons have their own. So the
/// command gets a session too, with the lowest priority. After Ctrl-C it runs on until it has finished.
const LOWEST_PRIORITY: &str = r#"echo 19 > /proc/self/autogroup; exec nice -n 19 "$@""#;

/// Runs a command with inherited output; a non-zero exit status is an error.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    println!("    $ {}", display(command));
    let status = command.stdin(Stdio::null()).status().with_context(|| failed_to_start(command))?;
    ensure!(status.success(), "`{}` failed with {status}", display(command));
    Ok(())
}

/// Runs a command and returns its standard output; a non-zero exit status is an error.
pub(crate) fn stdout(command: &mut Command) -> Result<String> {
    let Output { status, stdout, stderr } = capture(command)?;
    if !status.success() {
        bail!("`{}` failed with {status}: {}", display(command), String::from_utf8_lossy(&stderr).trim());
    }
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Runs a command and returns its output, whatever the exit status.
pub(crate) fn capture(command: &mut Command) -> Result<Output> {
    command.stdin(Stdio::null()).output().with_context(|| failed_to_start(command))
}

/// Returns `command` at the lowest priority, so that it uses only CPU time that would be idle.
pub(crate) fn at_lowest_priority(command: &Command) -> Command {
    let mut nice = Command::new("setsid");
    nice.args(["--wait", "sh", "-c", LOWEST_PRIORITY, "sh"]).arg(command.get_program()).args(command.get_args());
    nice.current_dir(command.get_current_dir().unwrap_or(".".as_ref()));
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => nice.env(name, value),
            None => nice.env_remove(name),
        };
    }
    nice
}

/// Formats a command line for the log.
pub(crate) fn display(command: &Command) -> String {
    let argv = std::iter::once(command.get_program()).chain(command.get_args());
    argv.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

/// Looks up an executable in `PATH`.
pub(crate) fn which(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Returns `PATH` with `directory` in front.
pub(crate) fn path_with(directory: PathBuf) -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    Ok(std::env::join_paths(std::iter::once(directory).chain(std::env::split_paths(&path)))?)
}

/// Returns whether this process runs as root.
pub(crate) fn is_root() -> bool {
    stdout(Command::new("id").arg("-u")).is_ok_and(|id| id.trim() == "0")
}

fn failed_to_start(command: &Command) -> String {
    format!("failed to start `{}`", display(command))
}
