//! `audit_log`: changes, logins and denials as JSON lines, for a SIEM.
//!
//! Invariants
//! - No request waits for the file.
//! - Logins, denials and KV changes each have their own rate limit, and what exceeds one is reported.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::origin;
use lictor_state::Author;
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::history::{HistoryQuery, LIMIT_MAX, kind, kinds_of};
use lictor_types::{ApiError, Credential, Index, Outcome, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::datacenter::ServerDatacenter;

/// The lines of this time are written together.
const INTERVAL: Duration = Duration::from_secs(1);
/// Logins in one interval, and as many denials.
const EVENTS_MAX: usize = 200;
/// A larger file becomes `FILE.1`.
const FILE_BYTES_MAX: u64 = 100 * 1024 * 1024;
/// Group-readable, for log shippers.
const MODE: u32 = 0o640;
const STANDARD_OUTPUT: &str = "-";

/// The events of the current interval.
#[derive(Default)]
pub(crate) struct AuditLog {
    logins: Mutex<Events>,
    denials: Mutex<Events>,
}

#[derive(Default)]
struct Events {
    lines: Vec<Value>,
    dropped: u64,
}

impl ServerDatacenter {
    pub(crate) fn log_login(&self, author: &Author) {
        self.log_event(&self.audit_log.logins, || json!({ "Type": "login", "Actor": author.actor }));
    }

    /// Logs `error` if it denies a login. `user` is whom the auth method has verified, if it got that far.
    pub(crate) fn log_denied_login(&self, user: Option<Author>, error: &ApiError) {
        self.log_denial_of(|| user.unwrap_or_else(|| Author::at(origin::current())), "login", error);
    }

    /// Logs `error` if it denies a request.
    pub(crate) fn log_denial(&self, credential: &Credential, request: &str, error: &ApiError) {
        self.log_denial_of(|| self.caller(credential), request, error);
    }

    fn log_denial_of(&self, author: impl FnOnce() -> Author, request: &str, error: &ApiError) {
        if error.kind == ErrorKind::Forbidden {
            self.log_event(&self.audit_log.denials, || {
                let error = format!("{:.512}", error.text);
                json!({ "Type": "denial", "Request": request, "Error": error, "Actor": author().actor })
            });
        }
    }

    /// A transaction reports a denial as its result.
    pub(crate) fn log_denied_write(&self, credential: &Credential, result: &Result<Outcome, ApiError>) {
        match result.as_ref().map(|outcome| &outcome.effect) {
            Err(error) | Ok(Effect::Refused(error)) => self.log_denial(credential, "write", error),
            Ok(Effect::Transaction(outcome)) => {
                if let Some(denied) = outcome.errors.iter().find(|it| it.what.starts_with("Permission denied")) {
                    self.log_denial(credential, "write", &ApiError::new(ErrorKind::Forbidden, denied.what.clone()));
                }
            }
            Ok(_) => {}
        }
    }

    fn log_event(&self, events: &Mutex<Events>, event: impl FnOnce() -> Value) {
        if self.options.extensions.read().audit_log.is_none() {
            return;
        }
        let mut events = events.lock();
        if events.lines.len() < EVENTS_MAX {
            events.lines.push(event());
        } else {
            events.dropped += 1;
        }
    }
}

/// Follows this server's history.
struct Follower {
    policy: HistoryQuery,
    kv: HistoryQuery,
}

impl Follower {
    /// A server that starts applies its log again, so what is older than `since` is left out.
    fn new(since: Timestamp) -> Self {
        let query = |kind| {
            let mut query = HistoryQuery::default();
            query.kinds = kinds_of(kind).into_iter().flatten().map(str::to_owned).collect();
            query.since = Some(since);
            query.after = Some(Index(0));
            query.limit = LIMIT_MAX;
            query
        };
        Self { policy: query("mesh-policy"), kv: query(kind::KV) }
    }

    /// Changes of policy wait for a later interval, and those of KV are skipped.
    fn next(&self, datacenter: &ServerDatacenter) -> (Self, Vec<Value>) {
        let store = datacenter.published.load();
        let mut next = Self { policy: self.policy.clone(), kv: self.kv.clone() };
        let mut lines = Vec::new();
        for (query, may_skip) in [(&mut next.policy, false), (&mut next.kv, true)] {
            let page = store.changes(query, None, true);
            for change in &page.changes {
                let mut line = json!(change);
                line["Type"] = "change".into();
                lines.push(line);
            }
            query.after = Some(page.next);
            if page.more && may_skip {
                lines.push(json!({ "Type": "dropped", "Of": kind::KV, "After": page.next, "Until": store.index() }));
                query.after = Some(store.index());
            }
        }
        (next, lines)
    }
}

/// Writes the log while it is configured.
pub(crate) async fn run(datacenter: Arc<ServerDatacenter>) {
    let mut follower = Follower::new(datacenter.now());
    let mut is_failing = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(path) = datacenter.options.extensions.read().audit_log.clone() else {
            follower = Follower::new(datacenter.now());
            continue;
        };
        let here = Arc::clone(&datacenter);
        let write = move || {
            let (next, changes) = follower.next(&here);
            match append(&path, &lines(&here, changes)) {
                Ok(()) => (next, Ok(())),
                // The changes are tried again.
                Err(error) => (follower, Err(format!("{path}: {error}"))),
            }
        };
        let Ok((next, written)) = tokio::task::spawn_blocking(write).await else { return };
        follower = next;
        if let Some(error) = written.as_ref().err().filter(|_| !is_failing) {
            tracing::error!(error, "failed to write audit_log; logins and denials are lost until it can be written");
        }
        is_failing = written.is_err();
    }
}

/// Adds the interval's events to `lines`.
fn lines(datacenter: &ServerDatacenter, mut lines: Vec<Value>) -> String {
    for (events, of) in [(&datacenter.audit_log.logins, "login"), (&datacenter.audit_log.denials, "denial")] {
        let events = std::mem::take(&mut *events.lock());
        lines.extend(events.lines);
        lines.extend((events.dropped > 0).then(|| json!({ "Type": "dropped", "Of": of, "Count": events.dropped })));
    }
    let complete = |mut line: Value| {
        if line["Time"].is_null() {
            line["Time"] = datacenter.now().to_rfc3339().into();
        }
        line["Datacenter"] = datacenter.settings.datacenter.as_str().into();
        format!("{line}\n")
    };
    lines.into_iter().map(complete).collect()
}

/// Opens the file each time, so that another program can rotate it.
fn append(path: &str, lines: &str) -> io::Result<()> {
    if path == STANDARD_OUTPUT {
        return io::stdout().lock().write_all(lines.as_bytes());
    }
    if std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > FILE_BYTES_MAX) {
        std::fs::rename(path, format!("{path}.1"))?;
    }
    OpenOptions::new().append(true).create(true).mode(MODE).open(path)?.write_all(lines.as_bytes())
}
