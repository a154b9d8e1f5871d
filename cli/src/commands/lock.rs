//! `lictor lock`: runs a child process while holding a lock or a semaphore slot.
//!
//! Invariants
//! - The child runs only while the latest read showed the lock as held. It is terminated when the lock is lost.
//! - Unless this process gets SIGKILL, the child exits before the lock is released.

mod recipe;

use std::io::IsTerminal;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use tokio::time::Instant;

use super::child::{self, Child};
use crate::api::{Api, ApiFlags};
use crate::arguments::go_bool;
use crate::output::{Failure, Output};
use crate::runtime::{Signals, Stop};
use recipe::LockRecipe;

/// Exit code for a failed child, with `-child-exit-code`.
const CHILD_FAILED: u8 = 2;

/// Flags of `lictor lock`.
#[derive(Args)]
pub(crate) struct LockFlags {
    /// Exit with code 2 if the child process fails.
    #[arg(long)]
    child_exit_code: bool,
    /// Number of times to retry a failed read of the lock before treating it as lost.
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    monitor_retry: u32,
    /// Maximum number of concurrent holders. Above 1, a semaphore is used instead of a lock.
    #[arg(long = "n", value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Name of the lock's session.
    #[arg(long, default_value = "")]
    name: String,
    /// Pass stdin to the child process.
    #[arg(long)]
    pass_stdin: bool,
    /// Run the child command through a shell. Defaults to true.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    shell: Option<bool>,
    /// Give up if the lock is not acquired within this time.
    #[arg(long = "try", value_name = "DURATION", value_parser = lictor_types::duration::parse)]
    within: Option<Duration>,
    /// Like -try, but 0s waits indefinitely. If both are set, the shorter one applies.
    #[arg(long, value_name = "DURATION", value_parser = lictor_types::duration::parse)]
    timeout: Option<Duration>,
    /// Enable verbose output.
    #[arg(long)]
    verbose: bool,
    /// KV prefix of the lock, followed by the child command and its arguments.
    #[arg(value_name = "PREFIX CHILD", trailing_var_arg = true, required = true)]
    arguments: Vec<String>,
    #[command(flatten)]
    api: ApiFlags,
}

impl LockFlags {
    /// Timeout for acquiring the lock, or `None` to wait indefinitely.
    fn longest_wait(&self) -> Option<Duration> {
        let timeout = self.timeout.filter(|timeout| !timeout.is_zero());
        self.within.into_iter().chain(timeout).min()
    }
}

pub(super) async fn run(flags: LockFlags) -> Result<Output, Failure> {
    let (prefix, command) = match flags.arguments.split_first() {
        Some((prefix, command)) if !command.is_empty() => (prefix.trim_matches('/').to_owned(), command),
        _ => return Err(Failure::new("Key prefix and child command must be specified")),
    };
    if prefix.is_empty() {
        return Err(Failure::new("Key prefix must not be empty"));
    }
    let say = |text: &str| {
        if flags.verbose {
            eprintln!("{text}");
        }
    };
    let api = Api::connect(&flags.api)?;
    let mut signals = Signals::take()?;
    let name = if flags.name.is_empty() {
        format!("Lictor lock for '{}' at '{prefix}'", command.join(" "))
    } else {
        flags.name.clone()
    };
    say(&format!("Setting up the lock at {prefix}"));
    let lock =
        LockRecipe::open(api, &prefix, flags.limit, &name).await.map_err(Failure::because("Lock setup failed"))?;
    let deadline = flags.longest_wait().map(|wait| Instant::now() + wait);
    say("Attempting lock acquisition");
    let taken = tokio::select! {
        taken = lock.take(deadline) => taken,
        _ = signals.stop() => Ok(None),
    };
    let token = match taken {
        Ok(Some(token)) => token,
        Ok(None) => {
            lock.close().await;
            return Err(Failure::new("Shutdown triggered or timeout during lock acquisition"));
        }
        Err(failure) => {
            lock.close().await;
            return Err(Failure::because("Lock acquisition failed")(failure));
        }
    };
    say("Starting handler");
    let has_failed = run_child(&flags, command, &token, &lock, &mut signals, &say).await;
    say("Cleaning up");
    lock.close().await;
    let code = if has_failed? && flags.child_exit_code { CHILD_FAILED } else { 0 };
    Ok(Output::default().with_code(code))
}

/// Runs the child until it exits or the lock is lost. Returns whether it failed on its own.
async fn run_child(
    flags: &LockFlags,
    command: &[String],
    token: &str,
    lock: &LockRecipe,
    signals: &mut Signals,
    say: &impl Fn(&str),
) -> Result<bool, Failure> {
    let mut child = start(flags, command, token)?;
    let ended = tokio::select! {
        status = child.ended() => {
            let status = status?;
            if !status.success() {
                eprintln!("Error running handler: {status}");
            }
            return Ok(!status.success());
        }
        lost = lock.watch(flags.monitor_retry) => Some(lost),
        _ = signals.stop() => None,
    };
    match &ended {
        Some(why) => eprintln!("Lock lost, killing child: {why}"),
        None => say("Shutdown triggered, killing child"),
    }
    child.end(Stop::Terminate).await?;
    match ended {
        Some(why) => Err(Failure::new(format!("Lock lost: {why}"))),
        None => Ok(false),
    }
}

/// Starts the child with `CONSUL_LOCK_HELD` and `LICTOR_FENCING_TOKEN` set.
fn start(flags: &LockFlags, command: &[String], token: &str) -> Result<Child, Failure> {
    let mut command = child::command(command, flags.shell.unwrap_or(true));
    command.env("CONSUL_LOCK_HELD", "true").env("LICTOR_FENCING_TOKEN", token);
    command.stdin(if flags.pass_stdin { Stdio::inherit() } else { Stdio::null() });
    Child::start(&mut command, !(flags.pass_stdin && std::io::stdin().is_terminal()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: LockFlags,
    }

    #[test]
    fn shell_flag_accepts_go_booleans() {
        for (flag, shell) in [("--shell", Some(true)), ("--shell=1", Some(true)), ("--shell=0", Some(false))] {
            assert_eq!(Cli::parse_from(["lock", flag, "--", "p", "true"]).flags.shell, shell, "{flag}");
        }
    }

    #[tokio::test]
    async fn child_receives_fencing_token() {
        let flags = Cli::parse_from(["lock", "p", "true"]).flags;
        let script = "test \"$CONSUL_LOCK_HELD$LICTOR_FENCING_TOKEN\" = true7".to_owned();
        assert!(start(&flags, &[script], "7").unwrap().ended().await.unwrap().success());
    }

    #[test]
    fn shorter_timeout_applies_and_zero_waits_forever() {
        let wait = |arguments: &[&str]| {
            let arguments = ["lock"].iter().chain(arguments).chain(&["p", "true"]);
            Cli::parse_from(arguments).flags.longest_wait()
        };
        assert_eq!(wait(&[]), None);
        assert_eq!(wait(&["--timeout=0s"]), None);
        assert_eq!(wait(&["--timeout=3s"]), Some(Duration::from_secs(3)));
        assert_eq!(wait(&["--timeout=3s", "--try=1m"]), Some(Duration::from_secs(3)));
        assert_eq!(wait(&["--timeout=0s", "--try=2s"]), Some(Duration::from_secs(2)));
    }
}
