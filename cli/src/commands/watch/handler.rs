//! Runs a watch's script handler.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::OwnedFd;
use std::process::{self, ExitStatus, Stdio};
use std::time::Duration;

use lictor_config::Programs;

use super::follow::Shown;
use crate::commands::child::{self, Child};
use crate::output::Failure;

/// Maximum bytes retained from each output stream of a handler.
const OUTPUT_BYTES_MAX: usize = 4096;
/// Read buffer size for handler output.
const CHUNK_BYTES: usize = 4096;
/// Maximum reads between two exit checks. Together they exceed a pipe's capacity.
const CHUNKS_AT_ONCE: usize = 256;
/// Poll interval for the handler's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the handler with the result on stdin. It inherits stdout and stderr.
///
/// # Errors
/// The handler cannot be started.
pub(super) fn start(program: &[String], shell: bool, shown: Shown) -> Result<Child, Failure> {
    let mut command = child::command(program, shell);
    command.env("CONSUL_INDEX", shown.index.to_string()).stdin(Stdio::piped());
    // On a terminal it stays in the foreground group, so that it can prompt for a password as `sudo` does.
    let mut child = Child::start(&mut command, !std::io::stdin().is_terminal())?;
    feed(child.input(), shown.json).map_err(Failure::because("failed to spawn thread for handler input"))?;
    Ok(child)
}

/// Runs an agent's handler to completion as `programs` configures, and returns the start of its output. After `limit`
/// it is killed with its descendants. Background processes that keep its output open are not awaited.
///
/// # Errors
/// The handler cannot be started, fails or times out. The error includes its output.
pub(super) fn run_quietly(
    program: &[String],
    shell: bool,
    shown: Shown,
    limit: Duration,
    programs: Programs,
) -> Result<String, Failure> {
    let mut command = child::command(program, shell);
    command.env("CONSUL_INDEX", shown.index.to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let name = command.get_program().to_string_lossy().into_owned();
    let start_error = |error: io::Error| failed(format!("{name}: {error}"));
    let mut child = programs.start(&mut command).map_err(start_error)?;
    let (output, errors) = (child.stdout.take().map(OwnedFd::from), child.stderr.take().map(OwnedFd::from));
    let mut captured = [OutputCapture::by(output), OutputCapture::by(errors)];
    let fed = feed(child.stdin.take(), shown.json);
    // Kill the handler immediately if it cannot be given its input.
    let limit = if fed.is_ok() { limit } else { Duration::ZERO };
    let ended = wait(&mut child, limit, &mut captured);
    let captured = captured.map(|captured| String::from_utf8_lossy(&captured.beginning).into_owned()).concat();
    match fed.and(ended).map_err(start_error).and_then(check_status) {
        Ok(()) => Ok(captured),
        Err(failure) => Err(Failure::new(format!("{failure}: {}", captured.trim()))),
    }
}

/// Writes the handler's input on a separate thread, because the handler may read late or never.
fn feed(input: Option<impl Write + Send + 'static>, json: String) -> io::Result<()> {
    let write = move || {
        if let Some(mut input) = input
            && let Err(error) = writeln!(input, "{json}")
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            tracing::warn!(%error, "failed to write to watch handler");
        }
    };
    std::thread::Builder::new().name("watch-input".into()).spawn(write).map(drop)
}

/// Captures one output stream of a handler.
struct OutputCapture {
    /// `None` if the stream cannot be made non-blocking.
    output: Option<File>,
    beginning: Vec<u8>,
}

impl OutputCapture {
    fn by(output: Option<OwnedFd>) -> Self {
        let output = output.filter(|output| rustix::io::ioctl_fionbio(output, true).is_ok()).map(File::from);
        Self { output, beginning: Vec::new() }
    }

    /// Drains the available output, so that the handler never blocks, and retains only its start.
    fn listen(&mut self) {
        let Some(output) = &mut self.output else { return };
        let mut chunk = [0; CHUNK_BYTES];
        for _ in 0..CHUNKS_AT_ONCE {
            match output.read(&mut chunk) {
                // End of file, or no data yet.
                Ok(0) | Err(_) => return,
                Ok(length) => {
                    let room = OUTPUT_BYTES_MAX - self.beginning.len();
                    self.beginning.extend_from_slice(&chunk[..length.min(room)]);
                }
            }
        }
    }
}

fn wait(child: &mut process::Child, limit: Duration, captured: &mut [OutputCapture]) -> io::Result<ExitStatus> {
    let mut left = limit;
    loop {
        let ended = child.try_wait()?;
        captured.iter_mut().for_each(OutputCapture::listen);
        if let Some(status) = ended {
            return Ok(status);
        }
        if left.is_zero() {
            // Also kills its descendants, which could otherwise keep running.
            lictor_config::process::end(child)?;
            return child.wait();
        }
        let delay = left.min(POLL_INTERVAL);
        std::thread::sleep(delay);
        left -= delay;
    }
}

/// # Errors
/// The handler exited unsuccessfully.
pub(super) fn check_status(status: ExitStatus) -> Result<(), Failure> {
    if status.success() { Ok(()) } else { Err(failed(status.to_string())) }
}

fn failed(reason: String) -> Failure {
    Failure::new(format!("Error executing handler: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quietly(script: &str, limit: Duration) -> Result<String, String> {
        let program = ["/bin/sh", "-c", script].map(str::to_owned);
        let shown = Shown { json: "[1]".into(), index: 7 };
        run_quietly(&program, false, shown, limit, Programs::default()).map_err(|failure| failure.to_string())
    }

    #[test]
    fn agent_handler_output_is_captured_and_timeout_kills_it() {
        let captured = quietly("cat; echo $CONSUL_INDEX; echo odd >&2", Duration::from_secs(30)).unwrap();
        assert_eq!(captured, "[1]\n7\nodd\n");
        let failed = quietly("echo why; exit 3", Duration::from_secs(30)).unwrap_err();
        assert_eq!(failed, "Error executing handler: exit status: 3: why");
        let late = quietly("exec sleep 600", Duration::from_millis(100)).unwrap_err();
        assert!(late.contains("signal: 9"), "{late}");
        let left_behind = std::time::Instant::now();
        let late = quietly("sleep 600; true", Duration::from_millis(100)).unwrap_err();
        assert!(late.contains("signal: 9"), "{late}");
        assert!(left_behind.elapsed() < Duration::from_secs(300), "descendants are killed with the handler");
        let much = quietly("yes | head -c 1000000", Duration::from_secs(30)).unwrap();
        assert_eq!(much.len(), OUTPUT_BYTES_MAX);
    }

    #[test]
    fn background_process_is_not_awaited() {
        let begun = std::time::Instant::now();
        assert_eq!(quietly("sleep 30 & echo begun", Duration::from_secs(60)).unwrap(), "begun\n");
        assert!(begun.elapsed() < Duration::from_secs(20), "waited for the background process's output");
    }
}
