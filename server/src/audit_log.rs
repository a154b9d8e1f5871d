//! `audit_log`: changes, logins and denials as JSON lines, for a SIEM.
//!
//! Invariants
//! - No request waits for the file.
//! - Logins, denials and KV changes each have their own rate limit, and what exceeds one is reported.

mod file;
mod position;
mod writer;

use std::sync::Arc;

use lictor_config::Extensions;
use lictor_rpc::origin;
use lictor_runtime::Clock;
use lictor_state::Author;
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Credential, Outcome, Timestamp};
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};

use crate::history::History;
use crate::shared::Shared;

pub(crate) use position::FILE as POSITION_FILE;
pub(crate) use writer::run;

/// Logins between two writes, and as many denials.
const EVENTS_MAX: usize = 200;

#[derive(Default)]
struct Events {
    lines: Vec<Value>,
    dropped: u64,
}

/// Collects the logins and denials of the current interval.
pub(crate) struct AuditLog {
    logins: Mutex<Events>,
    denials: Mutex<Events>,
    history: Arc<History>,
    clock: Arc<dyn Clock>,
    extensions: Arc<RwLock<Extensions>>,
}

impl AuditLog {
    pub(crate) fn new(shared: &Shared, history: &Arc<History>) -> Self {
        Self {
            logins: Mutex::default(),
            denials: Mutex::default(),
            history: Arc::clone(history),
            clock: Arc::clone(&shared.clock),
            extensions: Arc::clone(&shared.options.extensions),
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from(self.clock.now())
    }

    /// Removes the events, and returns their lines.
    fn take(&self) -> Vec<Value> {
        let mut lines = Vec::new();
        for (events, of) in [(&self.logins, "login"), (&self.denials, "denial")] {
            let events = std::mem::take(&mut *events.lock());
            lines.extend(events.lines);
            if events.dropped > 0 {
                lines.push(json!({ "Type": "dropped", "Of": of, "Count": events.dropped }));
            }
        }

        lines
    }

    pub(crate) fn log_login(&self, author: &Author) {
        self.log_event(&self.logins, || json!({ "Type": "login", "Actor": author.actor }));
    }

    /// Logs `error` if it denies a login. `user` is whom the auth method has verified, if it got that far.
    pub(crate) fn log_denied_login(&self, user: Option<Author>, error: &ApiError) {
        self.log_denial_of(|| user.unwrap_or_else(|| Author::at(origin::current())), "login", error);
    }

    /// Logs `error` if it denies a request.
    pub(crate) fn log_denial(&self, credential: &Credential, request: &str, error: &ApiError) {
        self.log_denial_of(|| self.history.caller(credential), request, error);
    }

    fn log_denial_of(&self, author: impl FnOnce() -> Author, request: &str, error: &ApiError) {
        if error.kind == ErrorKind::Forbidden {
            self.log_event(&self.denials, || {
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
        if self.extensions.read().audit_log.is_none() {
            return;
        }
        let mut events = events.lock();
        if events.lines.len() < EVENTS_MAX {
            let mut line = event();
            line["Time"] = self.now().to_rfc3339().into();
            events.lines.push(line);
        } else {
            events.dropped += 1;
        }
    }
}
