//! The syslog sink (`enable_syslog`), over the local Unix socket.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tracing::Level;

use crate::output::Failure;

/// The syslog daemon's socket.
const SOCKET: &str = "/dev/log";
/// Syslog tag. It is Consul's, so that existing filters match.
const TAG: &str = "consul";
/// Longest message that every syslog daemon accepts.
const LINE_BYTES_MAX: usize = 8 * 1024;

/// A non-blocking syslog sender. A line that the daemon does not accept immediately is dropped.
#[derive(Clone)]
pub(super) struct SyslogSink {
    socket: Arc<UnixDatagram>,
    path: PathBuf,
    facility: u8,
}

impl SyslogSink {
    /// Opens a sender for this facility. A missing daemon is only a warning, because it may start later.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub(super) fn open(facility: u8) -> Result<Self, Failure> {
        if !Path::new(SOCKET).exists() {
            eprintln!("enable_syslog: {SOCKET} does not exist; is a syslog daemon running?");
        }
        Self::to(SOCKET.into(), facility)
    }

    fn to(path: PathBuf, facility: u8) -> Result<Self, Failure> {
        let failed = "failed to create syslog socket";
        let socket = UnixDatagram::unbound().map_err(Failure::because(failed))?;
        socket.set_nonblocking(true).map_err(Failure::because(failed))?;
        Ok(Self { socket: Arc::new(socket), path, facility })
    }

    /// Sends complete lines.
    pub(super) fn take(&self, level: Level, lines: &[u8]) {
        let severity = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 5,
            Level::DEBUG => 6,
            Level::TRACE => 7,
        };
        let head = format!("<{}>{TAG}[{}]: ", u32::from(self.facility) * 8 + severity, std::process::id());
        for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let line = &line[..line.len().min(LINE_BYTES_MAX - head.len())];
            // The daemon adds the timestamp. Errors are ignored because stdout also has the line.
            let _ = self.socket.send_to(&[head.as_bytes(), line].concat(), &self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_has_facility_and_severity_and_never_blocks() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let outlet = SyslogSink::to(path.clone(), 16).unwrap();
        outlet.take(Level::INFO, b"nobody listens yet\n");
        let log = UnixDatagram::bind(&path).unwrap();
        outlet.take(Level::WARN, b"one\ntwo\n");
        let receive = || {
            let mut bytes = [0; LINE_BYTES_MAX + 1];
            let count = log.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..count]).into_owned()
        };
        let id = std::process::id();
        assert_eq!([receive(), receive()], [format!("<132>consul[{id}]: one"), format!("<132>consul[{id}]: two")]);
        outlet.take(Level::ERROR, &[b'x'; 2 * LINE_BYTES_MAX]);
        assert_eq!(receive().len(), LINE_BYTES_MAX);
        (0..10_000).for_each(|_| outlet.take(Level::ERROR, b"more than it takes\n"));
    }
}
