//! A member built on HashiCorp's Serf library: the Go program in `go`, driven by a line protocol.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use lictor_tests::tools;

use crate::serf::PORT;

/// How long the program may take to build: the first time it downloads its modules.
const BUILD_LIMIT: Duration = Duration::from_secs(600);
/// How long a command may take.
const COMMAND_LIMIT: Duration = Duration::from_secs(30);

type Lines = Arc<(Mutex<Vec<String>>, Condvar)>;

/// A running member, killed on drop.
pub(crate) struct Library {
    child: Child,
    input: Mutex<ChildStdin>,
    stdout_lines: Lines,
}

impl Library {
    /// Builds the program in `directory`, with modules verified against `go.sum`.
    pub(crate) fn build(directory: &Path) -> PathBuf {
        let binary = directory.join("gossip-peer");
        let mut build = Command::new("go");
        build.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("gossip/go"));
        build.args(["build", "-mod=readonly", "-o"]).arg(&binary).arg(".");
        tools::run(&mut build, BUILD_LIMIT).expect("the Go program builds");
        binary
    }

    pub(crate) fn start(binary: &Path, name: &str, address: &str, key: &str, protocol: u8) -> Self {
        let mut child = Command::new(binary)
            .args(["-name", name, "-bind", &format!("{address}:{PORT}"), "-key", key])
            .args(["-protocol", &protocol.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the program starts");
        let (input, output) = (child.stdin.take().expect("piped"), child.stdout.take().expect("piped"));
        let stdout_lines = Lines::default();
        let lines = stdout_lines.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                lines.0.lock().expect("no panic holds it").push(line);
                lines.1.notify_all();
            }
        });
        let started = Self { child, input: Mutex::new(input), stdout_lines };
        started.wait(0, |line| (line == "ready").then_some(())).expect("it is ready");
        started
    }

    /// Waits for the first output line from index `from` on that `parse` matches.
    fn wait<T>(&self, from: usize, parse: impl Fn(&str) -> Option<T>) -> Result<T, String> {
        let end = Instant::now() + COMMAND_LIMIT;
        let mut lines = self.stdout_lines.0.lock().expect("no panic holds it");
        loop {
            if let Some(found) = lines[from..].iter().find_map(|line| parse(line)) {
                return Ok(found);
            }
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(format!("it only printed {lines:?}"));
            }
            lines = self.stdout_lines.1.wait_timeout(lines, left).expect("no panic holds it").0;
        }
    }

    /// Sends a command and waits for its response.
    pub(crate) fn request(&self, command: &str) -> Result<String, String> {
        let mut input = self.input.lock().expect("no panic holds it");
        let from = self.stdout_lines.0.lock().expect("no panic holds it").len();
        writeln!(input, "{command}").map_err(|error| error.to_string())?;
        let verb = command.split(' ').next().unwrap_or_default();
        let (done, failed) = (format!("done {verb} "), format!("failed {verb} "));
        self.wait(from, |line| match (line.strip_prefix(&done), line.strip_prefix(&failed)) {
            (Some(response), _) => Some(Ok(response.to_owned())),
            (_, Some(error)) => Some(Err(error.to_owned())),
            _ => None,
        })?
    }

    /// Whether the program has printed this line.
    pub(crate) fn printed(&self, line: &str) -> Result<(), String> {
        let lines = self.stdout_lines.0.lock().expect("no panic holds it");
        if lines.iter().any(|it| it == line) { Ok(()) } else { Err(format!("it only printed {lines:?}")) }
    }
}

impl Drop for Library {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
