//! Child processes other than agents.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Seek};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::NamedTempFile;
use tokio::net::TcpStream;

use crate::eventually;
use crate::process::{START_LIMIT, next_address};

/// A child process with its output in a file. It is killed on drop.
pub struct Process {
    name: String,
    child: Child,
    log: NamedTempFile,
}

impl Process {
    /// Starts `command`. A failed test prints the end of its output under `name`.
    pub fn start(name: &str, command: &mut Command) -> Self {
        let log = NamedTempFile::new().expect("a log file");
        let output = || File::options().append(true).open(log.path()).expect("the log file exists");
        let child = command.stdin(Stdio::null()).stdout(output()).stderr(output()).spawn();
        Self {
            name: name.to_owned(),
            child: child.unwrap_or_else(|error| panic!("failed to start {name}: {error}")),
            log,
        }
    }

    /// Starts a server and waits until it listens on `address`.
    pub async fn serve(name: &str, command: &mut Command, address: SocketAddr) -> Self {
        let process = Self::start(name, command);
        eventually(&format!("{name} listens"), START_LIMIT, || TcpStream::connect(address)).await;
        process
    }

    /// Returns the lines that were completed since the last call.
    pub fn new_output(&self) -> String {
        let mut output = Vec::new();
        self.log.as_file().read_to_end(&mut output).expect("the log is readable");
        // A read can see the first part of a write.
        let unfinished = output.iter().rev().take_while(|byte| **byte != b'\n').count();
        self.log.as_file().seek_relative(-(unfinished as i64)).expect("the log is seekable");
        output.truncate(output.len() - unfinished);
        String::from_utf8_lossy(&output).into_owned()
    }

    /// Sends SIGSTOP or SIGCONT.
    pub fn pause(&self, is_paused: bool) {
        let signal = if is_paused { "-STOP" } else { "-CONT" };
        let status = Command::new("kill").arg(signal).arg(self.child.id().to_string()).status();
        assert!(status.expect("kill runs").success(), "{} has exited", self.name);
    }

    /// Returns the resident anonymous memory in MiB, or 0 after the exit.
    pub fn memory_mib(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).expect("a child's status");
        let kib =
            status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse().ok());
        kib.unwrap_or(0_u64) / 1024
    }

    /// Returns the MiB that wait in the queues of its IPv4 TCP sockets.
    pub fn socket_mib(&self) -> u64 {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.child.id())).into_iter().flatten().flatten();
        let open = BTreeSet::from_iter(descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()));

        let mut bytes = 0;
        for line in std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets").lines() {
            if let [_, _, _, _, queues, _, _, _, _, inode, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                && open.contains(&PathBuf::from(format!("socket:[{inode}]")))
            {
                bytes += queues.split(':').filter_map(|queue| u64::from_str_radix(queue, 16).ok()).sum::<u64>();
            }
        }
        bytes >> 20
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() && self.log.rewind().is_ok() {
            let output = self.new_output();
            let lines: Vec<_> = output.lines().filter(|line| !line.starts_with("request ")).collect();
            eprintln!("---- {}\n{}", self.name, lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

/// Returns a loopback address that nothing else uses.
pub fn free_address() -> SocketAddr {
    SocketAddr::new(next_address().parse().expect("an IP address"), 20_080)
}

/// Returns the directory that caches tools between runs.
pub fn cache() -> PathBuf {
    std::env::var_os("LICTOR_CACHE").expect("LICTOR_CACHE names a directory; `cargo xtask test` sets it").into()
}
