//! Child processes of `lictor lock` and `lictor watch`.

use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Command, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{self, SignalKind};

use crate::output::Failure;
use crate::runtime::Stop;

/// Fallback when `SHELL` is unset.
const SHELL: &str = "/bin/sh";
/// Grace period before a signalled child is killed.
const GRACE: Duration = Duration::from_secs(5);

/// Builds a command from `arguments`, either directly or joined into one shell command line.
pub(super) fn command(arguments: &[String], shell: bool) -> Command {
    if shell {
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
        let mut command = Command::new(shell.unwrap_or_else(|| SHELL.into()));
        command.arg("-c").arg(arguments.join(" "));
        return command;
    }
    let mut command = Command::new(arguments.first().map_or("", String::as_str));
    command.args(arguments.iter().skip(1));
    command
}

/// A running child and its process group. Killed on drop.
pub(super) struct Child {
    process: std::process::Child,
    /// The child leads its own process group.
    leads: bool,
    changed: unix::Signal,
    ending: Option<ExitStatus>,
}

impl Child {
    /// Spawns `command`. With `leads`, it gets its own process group, so signals also reach its descendants. It then
    /// cannot read from the terminal, which only the foreground group may do.
    ///
    /// # Errors
    /// The executable does not exist, or the process cannot be created.
    pub(super) fn start(command: &mut Command, leads: bool) -> Result<Self, Failure> {
        // Subscribe to SIGCHLD before spawning, so that a fast exit is not missed.
        let changed =
            unix::signal(SignalKind::child()).map_err(Failure::because("failed to install signal handler"))?;
        if leads {
            command.process_group(0);
        }
        let name = command.get_program().to_string_lossy().into_owned();
        let process = command.spawn().map_err(Failure::because(format!("Error executing handler: {name}")))?;
        Ok(Self { process, leads, changed, ending: None })
    }

    /// Takes the child's stdin, if it is piped and not yet taken.
    pub(super) fn input(&mut self) -> Option<ChildStdin> {
        self.process.stdin.take()
    }

    /// Waits for the child to exit. Cancel safe.
    pub(super) async fn ended(&mut self) -> Result<ExitStatus, Failure> {
        loop {
            if let Some(ending) = self.ending {
                return Ok(ending);
            }
            match self.process.try_wait().map_err(Failure::because("cannot wait for the child"))? {
                Some(status) => self.ending = Some(status),
                None => drop(self.changed.recv().await),
            }
        }
    }

    /// Sends the signal for `stop`, then SIGKILL after the grace period.
    pub(super) async fn end(&mut self, stop: Stop) -> Result<(), Failure> {
        // The PID cannot be reused until the child is reaped.
        if self.ending.is_none() {
            self.signal(match stop {
                Stop::Interrupt => Signal::INT,
                Stop::Terminate => Signal::TERM,
            });
        }
        if tokio::time::timeout(GRACE, self.ended()).await.is_err() {
            eprintln!("Child process did not exit within {} s, killing it", GRACE.as_secs());
            self.signal(Signal::KILL);
            self.ended().await?;
        } else if self.leads {
            // A shell may exit before its children.
            self.signal(Signal::KILL);
        }
        Ok(())
    }

    /// Signals the child, or its process group. A process that has already exited is not an error.
    fn signal(&self, signal: Signal) {
        let Some(id) = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw) else { return };
        let _gone = if self.leads { kill_process_group(id, signal) } else { kill_process(id, signal) };
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if self.ending.is_none() {
            self.signal(Signal::KILL);
            let _reaped = self.process.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use lictor_eventually::{eventually, holds};

    use super::*;

    fn start(text: &str) -> Child {
        Child::start(command(&[text.to_owned()], true).stdin(Stdio::null()), true).unwrap()
    }

    #[tokio::test]
    async fn exit_status_is_reported_and_missing_executable_is_named() {
        assert!(start("exit 0").ended().await.unwrap().success());
        assert_eq!(start("exit 3").ended().await.unwrap().code(), Some(3));
        let missing = Child::start(&mut command(&["/nowhere/program".into()], false), true).err().unwrap().to_string();
        assert!(missing.starts_with("Error executing handler: /nowhere/program: "), "{missing}");
    }

    #[tokio::test]
    async fn shell_descendants_are_killed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("pid");
        // The trailing `true` makes the shell wait instead of calling exec.
        let mut child = start(&format!(
            "sh -c 'trap \"\" TERM; echo $$ > {0}.new; mv {0}.new {0}; sleep 300'; true",
            file.display()
        ));
        eventually("the shell starts", Duration::from_secs(20), || holds(file.exists())).await;
        child.end(Stop::Terminate).await.unwrap();
        let pid = std::fs::read_to_string(&file).unwrap();
        let is_gone = || match std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())) {
            Err(_) => true,
            // A zombie that its new parent has not reaped yet.
            Ok(stat) => stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z')),
        };
        eventually("the descendant exits", Duration::from_secs(20), || holds(is_gone())).await;
    }

    #[tokio::test]
    async fn child_is_signalled_before_being_killed() {
        let mut child = start("trap 'exit 0' TERM; while :; do sleep 0.01; done");
        child.end(Stop::Terminate).await.unwrap();
        assert!(child.ending.is_some());
    }
}
