//! Runs a check's script in its own process group, with bounded output.
//!
//! Invariants
//! - Dropping the future kills the entire group. Every child is reaped, so none stays a zombie.
//! - The run completes when the script exits, even if a descendant still holds its output open.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Stdio};

use lictor_config::process::{self, Programs};
use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::unix::pipe;

/// Size of the read buffer.
const CHUNK_BYTES: usize = 4096;

/// Killed children that had not exited yet. The next run tries to reap them.
static ENDING: Mutex<Vec<Child>> = Mutex::new(Vec::new());

/// The last bytes of an output stream.
#[derive(Debug, Default)]
pub(super) struct Tail {
    limit: usize,
    total: usize,
    bytes: Vec<u8>,
}

impl Tail {
    /// Retains the last `limit` bytes.
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Appends output.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.total += bytes.len();
        self.bytes.extend_from_slice(&bytes[bytes.len().saturating_sub(self.limit)..]);
        let over = self.bytes.len().saturating_sub(self.limit);
        self.bytes.drain(..over);
    }

    /// Returns the output, with a note if it was truncated.
    pub(super) fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        if self.total > self.bytes.len() {
            return format!("Captured {} of {} bytes\n...\n{text}", self.bytes.len(), self.total);
        }
        text.into_owned()
    }
}

/// A running child. Dropping it kills its process group.
struct Running(Option<Child>);

impl Running {
    /// Reaps a child that has already exited.
    fn ended(mut self) -> io::Result<ExitStatus> {
        self.0.take().map_or_else(|| Err(io::Error::other("the process was already reaped")), |mut child| child.wait())
    }

    fn id(&self) -> Option<Pid> {
        i32::try_from(self.0.as_ref()?.id()).ok().and_then(Pid::from_raw)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let Some(mut child) = self.0.take() else { return };
        if let Err(error) = process::end(&child) {
            tracing::debug!(%error, "failed to kill a check's process group");
        }
        if !matches!(child.try_wait(), Ok(Some(_))) {
            ENDING.lock().push(child);
        }
    }
}

/// A descriptor that becomes readable when the process exits.
#[cfg(target_os = "linux")]
fn exit_descriptor(id: Pid) -> io::Result<OwnedFd> {
    Ok(rustix::process::pidfd_open(id, rustix::process::PidfdFlags::empty())?)
}

#[cfg(not(target_os = "linux"))]
fn exit_descriptor(_: Pid) -> io::Result<OwnedFd> {
    Err(lictor_runtime::needs_linux("a script check"))
}

/// Runs the command `arguments` with the privileges in `programs`. Stdout and stderr are streamed into `tail`, so
/// partial output is available if the run is cancelled.
pub(super) async fn run(arguments: &[String], programs: Programs, tail: &Mutex<Tail>) -> Result<ExitStatus, String> {
    ENDING.lock().retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    let program = arguments.first().cloned().unwrap_or_default();
    let failed = |error: io::Error| format!("cannot run {program:?}: {error}");
    let arguments = arguments.to_vec();
    // Spawning blocks on the disk that holds the executable.
    let started = tokio::task::spawn_blocking(move || start(&arguments, programs)).await;
    let (running, output) = started.map_err(io::Error::other).and_then(|started| started).map_err(failed)?;
    let id = running.id().ok_or_else(|| format!("{program:?} has no process id"))?;
    let end = exit_descriptor(id).map_err(failed)?;
    #[expect(
        deprecated,
        reason = "the replacement is unsafe; this value owns its descriptor, as the replacement requires"
    )]
    let end = AsyncFd::with_interest(end, Interest::READABLE).map_err(failed)?;
    let mut output = pipe::Receiver::from_owned_fd(output).map_err(failed)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut open = true;
    loop {
        tokio::select! {
            biased;
            read = output.read(&mut chunk), if open => match read.map_err(failed)? {
                0 => open = false,
                length => tail.lock().push(&chunk[..length]),
            },
            ended = end.readable() => {
                ended.map_err(failed)?.retain_ready();
                break;
            }
        }
    }
    while open {
        match output.try_read(&mut chunk) {
            Ok(0) | Err(_) => open = false,
            Ok(length) => tail.lock().push(&chunk[..length]),
        }
    }
    running.ended().map_err(failed)
}

fn start(arguments: &[String], programs: Programs) -> io::Result<(Running, OwnedFd)> {
    let Some((program, rest)) = arguments.split_first() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"));
    };
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(program);
    command.args(rest).stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
    Ok((Running(Some(programs.start(&mut command)?)), reader.into()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_eventually::{eventually, holds};

    use super::*;

    /// Returns the exit status and the output.
    async fn run_it(arguments: &[String], output_max: usize) -> Result<(ExitStatus, String), String> {
        let output = Mutex::new(Tail::new(output_max));
        let status = run(arguments, Programs::default(), &output).await?;
        Ok((status, output.into_inner().text()))
    }

    fn shell(script: &str) -> Vec<String> {
        ["/bin/sh", "-c", script].map(str::to_owned).to_vec()
    }

    #[tokio::test]
    async fn stdout_stderr_and_exit_code_are_captured() {
        let (status, output) = run_it(&shell("echo one; echo two >&2; exit 3"), 100).await.unwrap();
        assert_eq!((status.code(), output.as_str()), (Some(3), "one\ntwo\n"));
    }

    #[tokio::test]
    async fn long_output_retains_its_tail() {
        let (_, output) = run_it(&shell("head -c 100000 /dev/zero | tr '\\0' x; echo end"), 10).await.unwrap();
        assert_eq!(output, "Captured 10 of 100004 bytes\n...\nxxxxxxend\n");
    }

    #[tokio::test]
    async fn background_descendant_is_not_awaited() {
        let ended = tokio::time::timeout(Duration::from_secs(20), run_it(&shell("sleep 60 & echo done"), 100)).await;
        assert_eq!(ended.unwrap().unwrap().1, "done\n");
    }

    #[tokio::test]
    async fn cancelled_run_kills_process_group() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("pids");
        // The child of the shell is in its group.
        let script = format!("sleep 300 & echo $$ $! > {}.new; mv {0}.new {0}; wait", file.display());
        let arguments = shell(&script);
        tokio::select! {
            ended = run_it(&arguments, 100) => panic!("it ended: {ended:?}"),
            () = eventually("the script starts", Duration::from_secs(20), || holds(file.exists())) => {}
        }
        let pids = std::fs::read_to_string(&file).unwrap();
        let gone = |pid: &str| match std::fs::read_to_string(format!("/proc/{pid}/stat")) {
            Err(_) => true,
            // A zombie that its new parent has not reaped yet.
            Ok(stat) => stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z')),
        };
        eventually("the process group exits", Duration::from_secs(20), || holds(pids.split_whitespace().all(gone)))
            .await;
    }

    #[tokio::test]
    async fn missing_executable_is_named_in_error() {
        let problem = run_it(&["/no/such/program".into()], 100).await.unwrap_err();
        assert!(problem.contains("/no/such/program"), "{problem}");
    }

    #[test]
    fn output_never_exceeds_limit() {
        use lictor_fuzz::random::{random_bytes, random_cases};
        random_cases(5_000, |rng| {
            let limit = rng.below(200) as usize;
            let mut tail = Tail::new(limit);
            let mut all = Vec::new();
            for _ in 0..rng.below(6) {
                let piece = random_bytes(rng, 150);
                tail.push(&piece);
                all.extend_from_slice(&piece);
            }
            assert_eq!(tail.bytes, all[all.len().saturating_sub(limit)..]);
            assert_eq!(tail.text().starts_with("Captured "), all.len() > limit);
        });
    }

    /// The first bytes choose the chunk size and the output limit.
    #[test]
    fn fuzz_outputs() {
        use lictor_fuzz::{Target, outcome};
        let seeds = vec![
            b"\x04\x10all is well\n".to_vec(),
            b"\x01\x03\xc3\xa9\xe2\x82\xac\xf0\x9f\x92\xa9".to_vec(),
            b"\x20\x80DISK CRITICAL - free space: / 3326 MB (5%)|/=2643MB;5948;5958;0;5968\r\n\0\x1b[31m".to_vec(),
        ];
        let dictionary: &[&[u8]] =
            &[b"\xc3\xa9", b"\xe2\x82\xac", b"\xf0\x9f\x92\xa9", b"\xff", b"\n", b"\0", b"Captured "];
        let target = Target { name: "check-outputs", seeds, words: dictionary, cases: 20_000 };
        target.run(|bytes| {
            let [step, limit, output @ ..] = bytes else { return 0 };
            let (step, limit) = (usize::from(*step).max(1), usize::from(*limit));
            let mut tail = Tail::new(limit);
            output.chunks(step).for_each(|piece| tail.push(piece));
            assert_eq!(tail.bytes, output[output.len().saturating_sub(limit)..], "not the tail of the output");
            let text = tail.text();
            let is_cut = output.len() > limit;
            assert_eq!(
                text.starts_with("Captured ") && !output.starts_with(b"Captured "),
                is_cut && !output.starts_with(b"Captured ")
            );
            // Each invalid byte becomes a three-byte replacement character, plus one line for the truncation note.
            assert!(text.len() <= 3 * limit.min(output.len()) + 100, "{} bytes of text", text.len());
            outcome((is_cut, text.contains('\u{fffd}'), output.len() % step == 0, limit == 0, output.is_empty()))
        });
    }
}
