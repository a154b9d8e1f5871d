//! Spawns the child processes of script checks and watch handlers.
//!
//! Invariants
//! - A child inherits the agent's environment, except for the agent's secrets and the handles from its service manager.
//!   It inherits only the file descriptors created for it; all others are close-on-exec.
//! - A child cannot gain privileges through setuid bits or file capabilities, unless the configuration allows it.
//! - A child leads its own process group, so it can be killed with all its descendants: see [`end`].

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process_group};

/// Prefixes of the agent's environment variables.
const OURS: [&str; 2] = ["CONSUL_", "LICTOR_"];
/// A prefixed variable whose name contains one of these words holds a secret.
const SECRET_NAME_PARTS: [&str; 6] = ["AUTH", "ENCRYPT", "KEY", "PASSWORD", "SECRET", "TOKEN"];
/// Exceptions: variables with these suffixes hold paths of files, which have their own permissions.
const OF_FILES: [&str; 2] = ["_FILE", "CONSUL_CLIENT_KEY"];
/// Variables meant only for the agent: complete configurations, which contain secrets, and service manager state.
const OF_THE_AGENT: [&str; 9] = [
    "CONSUL_LOCAL_CONFIG",
    "CREDENTIALS_DIRECTORY",
    "GOSSIP_KEY",
    "LISTEN_FDNAMES",
    "LISTEN_FDS",
    "LISTEN_PID",
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
];
/// Variables that do not apply to another user.
const OF_THE_USER: [&str; 5] = ["HOME", "LOGNAME", "MAIL", "USER", "XDG_RUNTIME_DIR"];

/// The user and privileges of child processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Programs {
    /// The uid and gid; `None` for the agent's own.
    pub user: Option<(u32, u32)>,
    /// Whether setuid bits and file capabilities take effect.
    pub new_privileges: bool,
}

impl Programs {
    /// Whether a child inherits this environment variable.
    fn passes_on(&self, name: &OsStr) -> bool {
        // A name that is not UTF-8 cannot be on the deny lists.
        let Some(name) = name.to_str() else { return true };
        let is_ours = OURS.iter().any(|prefix| name.starts_with(prefix));
        let is_secret = is_ours
            && SECRET_NAME_PARTS.iter().any(|part| name.contains(part))
            && !OF_FILES.iter().any(|end| name.ends_with(end));
        let is_wrong = self.user.is_some() && OF_THE_USER.contains(&name);
        !(is_secret || is_wrong || OF_THE_AGENT.contains(&name))
    }

    /// Starts `command` in a process group of its own.
    ///
    /// # Errors
    /// The process cannot be started, or cannot run as the configured user.
    pub fn start(&self, command: &mut Command) -> io::Result<Child> {
        for (name, _) in std::env::vars_os() {
            if !self.passes_on(&name) {
                command.env_remove(name);
            }
        }
        command.process_group(0);
        if let Some((user, group)) = self.user {
            // Changing the user also drops the agent's supplementary groups.
            command.uid(user).gid(group);
        }
        self.spawned(command).map_err(|error| match self.user {
            Some((user, group)) if error.kind() == io::ErrorKind::PermissionDenied => io::Error::new(
                error.kind(),
                format!("{error}: only an agent that runs as root can run programs as user {user}, group {group}"),
            ),
            _ => error,
        })
    }

    fn spawned(&self, command: &mut Command) -> io::Result<Child> {
        if self.new_privileges {
            return command.spawn();
        }
        // `no_new_privs` is per thread, irreversible and inherited by children, so set it on a throwaway thread.
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("program-start".into()).spawn_scoped(scope, || {
                forbid_new_privileges()?;
                command.spawn()
            })?;
            thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread that spawns the process panicked")))
        })
    }
}

#[cfg(target_os = "linux")]
fn forbid_new_privileges() -> io::Result<()> {
    Ok(rustix::thread::set_no_new_privs(true)?)
}

#[cfg(not(target_os = "linux"))]
fn forbid_new_privileges() -> io::Result<()> {
    Err(lictor_runtime::needs_linux("running a program without new privileges"))
}

/// Kills a child and its process group. The caller must still reap it.
///
/// # Errors
/// The signal could not be sent.
pub fn end(child: &Child) -> io::Result<()> {
    let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) else { return Ok(()) };
    Ok(kill_process_group(group, Signal::KILL)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output_of(programs: Programs, script: &str) -> String {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]).stdout(std::process::Stdio::piped());
        let child = programs.start(&mut command).unwrap();
        String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap().trim().to_owned()
    }

    #[test]
    fn child_environment_excludes_agent_secrets() {
        let programs = Programs::default();
        let passed = |name: &str| programs.passes_on(name.as_ref());
        for name in ["PATH", "HOME", "LANG", "PGPASSWORD", "API_TOKEN", "CONSUL_HTTP_ADDR", "CONSUL_HTTP_TOKEN_FILE"] {
            assert!(passed(name), "{name}");
        }
        for name in ["CONSUL_CLIENT_KEY", "CONSUL_CACERT", "LICTOR_BINARY", "CONSUL_INDEX"] {
            assert!(passed(name), "{name}");
        }
        for name in ["CONSUL_HTTP_TOKEN", "CONSUL_HTTP_AUTH", "CONSUL_ENCRYPT", "CONSUL_GOSSIP_ENCRYPTION_KEY"] {
            assert!(!passed(name), "{name}");
        }
        for name in ["CONSUL_LOCAL_CONFIG", "GOSSIP_KEY", "LICTOR_TOKEN", "NOTIFY_SOCKET", "LISTEN_FDS"] {
            assert!(!passed(name), "{name}");
        }
        assert!(!Programs { user: Some((1, 1)), ..programs }.passes_on("HOME".as_ref()), "another user's");
    }

    #[test]
    fn child_cannot_gain_privileges_by_default() {
        let look = "sed -n 's/^NoNewPrivs:[[:space:]]*//p' /proc/self/status";
        assert_eq!(output_of(Programs::default(), look), "1");
        assert!(!rustix::thread::no_new_privs().unwrap(), "the calling thread is unaffected");
        assert_eq!(output_of(Programs { new_privileges: true, ..Programs::default() }, look), "0");
    }

    #[test]
    fn child_inherits_no_sockets_or_files() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = output_of(Programs::default(), "for it in /proc/self/fd/*; do readlink $it; done; true");
        assert!(!open.contains("socket:"), "{open}");
        assert!(!open.contains(file.path().to_str().unwrap()), "{open}");
        drop(socket);
    }

    #[test]
    fn only_root_can_run_child_as_another_user() {
        let programs = Programs { user: Some((65_534, 65_534)), ..Programs::default() };
        if rustix::process::geteuid().is_root() {
            assert_eq!(output_of(programs, "echo $(id -u) $(id -g) $(id -G) $HOME"), "65534 65534 65534");
        } else {
            let refused = programs.start(&mut Command::new("/bin/true")).unwrap_err();
            assert!(refused.to_string().contains("runs as root"), "{refused}");
        }
    }
}
