//! How far the audit log has followed this server's history.

use std::io;
use std::path::Path;

use lictor_runtime::fs::{RealFs, write_whole};
use lictor_state::Store;
use lictor_types::history::{HistoryQuery, LIMIT_MAX, kind, kinds_of};
use lictor_types::{Index, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Its name in the data directory.
pub(crate) const FILE: &str = "audit-log-position";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Position {
    /// When the log was first configured, in milliseconds. Earlier changes are left out. 0 once a change is written.
    since: u64,
    /// The indexes up to which changes are written.
    policy: Index,
    kv: Index,
}

impl Position {
    /// The stored position, or else one that begins at `since`.
    pub(super) fn load(file: Option<&Path>, since: Timestamp) -> Self {
        let first = Self { since: since.0, ..Self::default() };
        let Some(file) = file else { return first };

        match std::fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(position) => position,
            Err(error) if error.kind() == io::ErrorKind::NotFound => first,
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "failed to read it; audit_log repeats the history");
                Self::default()
            }
        }
    }

    pub(super) fn store(&self, file: &Path) -> io::Result<()> {
        write_whole(&RealFs, file, json!(self).to_string().as_bytes())
    }

    /// Moves past the next changes, and returns their lines. Changes of policy beyond one page wait for the next call.
    /// Those of KV are skipped beyond `kv_pages`.
    pub(super) fn advance(&mut self, store: &Store, kv_pages: u64) -> Vec<Value> {
        let mut lines = Vec::new();
        read_page(store, "mesh-policy", self.since, &mut self.policy, &mut lines);

        let has_more = (0..kv_pages).all(|_| read_page(store, kind::KV, self.since, &mut self.kv, &mut lines));
        if has_more {
            lines.push(json!({ "Type": "dropped", "Of": kind::KV, "After": self.kv, "Until": store.index() }));
            self.kv = store.index();
        }

        // Every later index is a later record, although its time may be earlier.
        if !lines.is_empty() {
            self.since = 0;
        }
        lines
    }
}

/// Returns whether there are more.
fn read_page(store: &Store, kinds: &str, since: u64, after: &mut Index, lines: &mut Vec<Value>) -> bool {
    let mut query = HistoryQuery::default();
    query.kinds = kinds_of(kinds).into_iter().flatten().map(str::to_owned).collect();
    query.since = Some(Timestamp(since));
    query.after = Some(*after);
    query.limit = LIMIT_MAX;

    let page = store.changes(&query, None, true);
    for change in &page.changes {
        let mut line = json!(change);
        line["Type"] = "change".into();
        lines.push(line);
    }

    *after = page.next;
    page.more
}
