//! Collects the panic messages of tests, for the end of a log whose beginning may be cut off.

use std::io::{BufRead, BufReader, Read, Write};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

/// The lines that are retained from the start of one panic, with its location.
const HEAD_LINES: usize = 4;
/// The lines that are retained from its end, where a failed command's output has the cause.
const TAIL_LINES: usize = 6;
/// Stands for the lines between those.
const ELLIPSIS: &str = "…";
const LINE_CHARS_MAX: usize = 300;
/// The panics that are retained of one stream. Some tests provoke theirs.
const PANICS_MAX: usize = 64;
/// How long stderr may stay open after the tests have exited. A process that they left behind would hold it forever.
const EOF_TIMEOUT: Duration = Duration::from_secs(1);

/// The first and last lines of each panic in one stream.
#[derive(Default)]
pub(crate) struct Panics {
    messages: Vec<Vec<String>>,
    /// Whether the next line belongs to the last message.
    is_in_message: bool,
}

/// Copies a process's stderr to ours, and collects its panics.
pub(crate) struct StderrWatcher {
    panics: Arc<Mutex<Panics>>,
    /// Disconnects at EOF.
    eof: Receiver<()>,
}

impl Panics {
    pub(crate) fn push(&mut self, line: &str) {
        if line.starts_with("thread '") && line.contains(" panicked at ") {
            self.is_in_message = self.messages.len() < PANICS_MAX;
            if self.is_in_message {
                self.messages.push(Vec::new());
            }
        } else if line.is_empty() || ["stack backtrace:", "note: ", "---- "].iter().any(|end| line.starts_with(end)) {
            self.is_in_message = false;
        }

        if let Some(message) = self.messages.last_mut()
            && self.is_in_message
        {
            message.push(line.chars().take(LINE_CHARS_MAX).collect());
            if message.len() > HEAD_LINES + 1 + TAIL_LINES {
                message.splice(HEAD_LINES..HEAD_LINES + 2, [ELLIPSIS.to_owned()]);
            }
        }
    }

    /// The lines of the panics on the threads of these tests. libtest names each thread after its test.
    pub(crate) fn of_tests(&self, names: &[String]) -> Vec<String> {
        let is_of_test = |first: &str| names.iter().any(|name| first.starts_with(&format!("thread '{name}'")));
        self.messages.iter().filter(|message| is_of_test(&message[0])).flatten().cloned().collect()
    }
}

impl StderrWatcher {
    pub(crate) fn start(stderr: impl Read + Send + 'static) -> Self {
        let (panics, (is_open, eof)) = (Arc::new(Mutex::new(Panics::default())), channel());

        let shared = Arc::clone(&panics);
        thread::spawn(move || {
            let _is_open = is_open;
            for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
                // The tests must not block if our own stderr is closed.
                let _ = std::io::stderr().write_all(&[&line[..], b"\n"].concat());
                shared.lock().unwrap_or_else(PoisonError::into_inner).push(&String::from_utf8_lossy(&line));
            }
        });

        Self { panics, eof }
    }

    /// Returns the panics, once the process has exited.
    pub(crate) fn finish(self) -> Panics {
        if self.eof.recv_timeout(EOF_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            eprintln!("a process of the tests still holds their stderr");
        }

        std::mem::take(&mut *self.panics.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_of_a_failed_test_is_retained_without_its_backtrace() {
        let stderr = "thread 'provoked' (1) panicked at a.rs:1:1:\nexpected\n\n\
            thread 'soak' (2) panicked at b.rs:2:2:\n1 call failed:\nUnary\nstack backtrace:\n   0: main\n";

        let panics = StderrWatcher::start(stderr.as_bytes()).finish();

        let expected = ["thread 'soak' (2) panicked at b.rs:2:2:", "1 call failed:", "Unary"];
        assert_eq!(panics.of_tests(&["soak".to_owned()]), expected);
    }

    #[test]
    fn long_message_is_cut_in_the_middle() {
        let mut panics = Panics::default();
        panics.push("thread 'soak' panicked at b.rs:2:2:");
        panics.push(&"é".repeat(1000));
        for number in 0..100 {
            panics.push(&number.to_string());
        }

        let lines = panics.of_tests(&["soak".to_owned()]);
        assert_eq!(lines[1].chars().count(), LINE_CHARS_MAX);
        assert_eq!(lines[2..], ["0", "1", "…", "94", "95", "96", "97", "98", "99"]);
    }
}
