//! `lictor connect envoy pipe-bootstrap`: hands what Envoy starts with through a named pipe, so that its token is in no file.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use crate::output::{Failure, Output};

/// For Envoy to come and read: nobody is left behind by one that never starts.
const READER_LIMIT: Duration = Duration::from_secs(10);
/// Consul's exit code for that.
const NO_READER: u8 = 99;

pub(super) fn run(pipe: PathBuf) -> Result<Output, Failure> {
    hand_over(io::stdin(), pipe, READER_LIMIT)
}

fn hand_over(input: impl Read + Send + 'static, pipe: PathBuf, limit: Duration) -> Result<Output, Failure> {
    let named = pipe.display().to_string();
    let (done, outcome) = sync_channel(1);
    // Opening a pipe waits without a limit; the thread ends with the process. Who listened for it may have given up.
    std::thread::spawn(move || drop(done.send(send(input, &pipe))));
    match outcome.recv_timeout(limit) {
        Ok(Ok(())) => Ok(Output::line("Bootstrap sent, unlinking named pipe")),
        Ok(Err(error)) => Err(Failure::new(format!("{named}: {error}"))),
        Err(_) => Err(Failure::new(format!("nobody has read all from {named} within {limit:?}")).with_code(NO_READER)),
    }
}

fn send(mut input: impl Read, pipe: &Path) -> io::Result<()> {
    let mut opened = File::options().append(true).open(pipe)?;
    if !opened.metadata()?.file_type().is_fifo() {
        return Err(io::Error::other("it is no named pipe: make one with mkfifo"));
    }
    io::copy(&mut input, &mut opened)?;
    // The reader has it open, or we would wait still.
    std::fs::remove_file(pipe)
}

#[cfg(test)]
mod tests {
    use std::process::ExitCode;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;
    use crate::output::report;

    fn pipe_in(directory: &Path) -> PathBuf {
        let pipe = directory.join("pipe");
        mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
        pipe
    }

    #[test]
    fn the_reader_gets_all_and_the_pipe_is_gone() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = pipe_in(directory.path());
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| std::fs::read(&pipe).unwrap());
            hand_over(&b"{}"[..], pipe.clone(), READER_LIMIT).unwrap();
            assert_eq!(reader.join().unwrap(), b"{}");
        });
        assert!(!pipe.exists());
    }

    #[test]
    fn nobody_waits_for_ever_for_a_reader() {
        let directory = tempfile::tempdir().unwrap();
        let ended = hand_over(&b"{}"[..], pipe_in(directory.path()), Duration::from_millis(10));
        assert_eq!(report(ended), ExitCode::from(NO_READER));
    }

    #[test]
    fn a_file_is_neither_written_nor_removed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let told = hand_over(&b"{}"[..], file.path().to_owned(), READER_LIMIT).unwrap_err().to_string();
        assert!(told.contains("mkfifo"), "{told}");
        assert_eq!(std::fs::read(file.path()).unwrap(), b"");
    }
}
