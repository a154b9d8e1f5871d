//! The task that writes the audit log.
//!
//! Invariant
//! - The position moves, and an event is forgotten, only after its line is written. A crash repeats lines, but skips no
//!   change.

use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Tasks;
use lictor_types::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::file;
use super::position::Position;
use crate::datacenter::ServerDatacenter;

/// The lines of this time are written together.
const INTERVAL: Duration = Duration::from_secs(1);
/// The logins and denials that wait while the file cannot be written.
const WAITING_MAX: usize = 20_000;
/// More than the history of KV holds.
const KV_PAGES_MAX: u64 = 200;
/// How long after its start a server may apply a backlog of changes at once.
const CATCH_UP: Duration = Duration::from_secs(60);

struct Writer {
    datacenter: Arc<ServerDatacenter>,
    /// `None` until the log is configured.
    position: Option<Position>,
    /// When it was last seen not to be. A new log begins there.
    unconfigured_at: Timestamp,
    /// Whether the data directory has a position from which no line is repeated.
    is_stored: bool,
    waiting: Vec<Value>,
    /// The events that exceeded [`WAITING_MAX`].
    dropped: usize,
    is_failing: bool,
    started_at: Instant,
    written_at: Instant,
}

/// Writes the log while it is configured, and once more when the server stops.
pub(crate) async fn run(datacenter: Arc<ServerDatacenter>, tasks: Tasks) {
    let now = Instant::now();
    let mut writer = Writer {
        unconfigured_at: datacenter.now(),
        datacenter,
        position: None,
        is_stored: false,
        waiting: Vec::new(),
        dropped: 0,
        is_failing: false,
        started_at: now,
        written_at: now,
    };

    loop {
        let is_last = tasks.is_stopping();
        let path = writer.datacenter.options.extensions.read().audit_log.clone();
        if let Some(path) = path {
            let write = move || {
                writer.write(&path);
                writer
            };
            let Ok(returned) = tokio::task::spawn_blocking(write).await else { return };
            writer = returned;
        } else {
            writer.unconfigured_at = writer.datacenter.now();
        }
        if is_last {
            return;
        }

        tokio::select! {
            biased;
            () = tasks.stopping() => {}
            () = writer.datacenter.options.audit_reloaded.notified() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

impl Writer {
    fn write(&mut self, path: &str) {
        let datacenter = Arc::clone(&self.datacenter);
        let position_file = datacenter.options.audit_position_file.as_deref();
        let mut next = self.position.get_or_insert_with(|| Position::load(position_file, self.unconfigured_at)).clone();

        self.waiting.extend(datacenter.audit_log.take());
        self.dropped += self.waiting.len().saturating_sub(WAITING_MAX);
        self.waiting.truncate(WAITING_MAX);

        let changes = next.advance(&datacenter.published.load(), self.kv_pages());
        let written = file::append(path, &self.lines(&changes));
        match &written {
            Ok(()) => {
                self.is_stored &= changes.is_empty();
                self.position = Some(next);
                self.waiting.clear();
                self.dropped = 0;
                self.written_at = Instant::now();
            }
            Err(error) if !self.is_failing => {
                tracing::error!(path, %error, "failed to write audit_log; its lines wait until it can be written");
            }
            Err(_) => {}
        }
        self.is_failing = written.is_err();

        // An older position only repeats lines after a restart, so a failure is retried in silence.
        if let (false, Some(position), Some(file)) = (self.is_stored, &self.position, position_file) {
            self.is_stored = position.store(file).is_ok();
        }
    }

    /// One page for each interval since the last write, so that a backlog is not taken for a busy writer.
    fn kv_pages(&self) -> u64 {
        if self.started_at.elapsed() < CATCH_UP {
            return KV_PAGES_MAX;
        }

        self.written_at.elapsed().as_secs().clamp(1, KV_PAGES_MAX)
    }

    fn lines(&self, changes: &[Value]) -> String {
        let mut lines = [changes, &self.waiting].concat();
        if self.dropped > 0 {
            lines.push(json!({ "Type": "dropped", "Of": "unwritten", "Count": self.dropped }));
        }

        let mut written = String::new();
        for mut line in lines {
            if line["Time"].is_null() {
                line["Time"] = self.datacenter.now().to_rfc3339().into();
            }
            line["Datacenter"] = self.datacenter.settings.datacenter.as_str().into();
            written += &format!("{line}\n");
        }

        written
    }
}
