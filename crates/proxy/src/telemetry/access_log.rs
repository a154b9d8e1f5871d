//! Access logs: one line per request or TCP connection, in Envoy's formats.
//!
//! Invariant
//! - Traffic never waits for the log. Lines pass through a bounded queue to one thread, and are dropped and counted
//!   when it is full.

pub(crate) mod template;

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use lictor_identity::SpiffeId;
use lictor_proxy_config::{self as plan, DEFAULT_LOG_FIELDS, LogFormat, LogSink};
use lictor_runtime::Clock;
use serde_json::Value;

use template::Template;

use crate::head::{Head, Headers};

/// The most lines and bytes that wait for the writer.
const QUEUED_LINES_MAX: usize = 4096;
const QUEUED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Lines that were dropped because the queue was full or the sink failed.
pub(crate) static DROPPED: AtomicU64 = AtomicU64::new(0);
static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);
static QUEUE: LazyLock<SyncSender<(Arc<LogSink>, String)>> = LazyLock::new(|| {
    let (sender, receiver) = sync_channel(QUEUED_LINES_MAX);
    // It lives as long as the process: a write to a full pipe cannot be cancelled.
    if let Err(error) = std::thread::Builder::new().name("access-log".into()).spawn(move || drain(&receiver)) {
        tracing::error!(%error, "failed to start the access log's thread");
    }
    sender
});

/// What a log line or header value can refer to.
pub(crate) struct Record<'a> {
    /// The client's address.
    pub(crate) remote: SocketAddr,
    /// The address that the client connected to.
    pub(crate) local: SocketAddr,
    /// The SNI of an inbound connection.
    pub(crate) server_name: Option<&'a str>,
    /// The caller of an inbound connection.
    pub(crate) identity: Option<&'a SpiffeId>,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) duration: Duration,
    /// `None` for a TCP connection.
    pub(crate) head: Option<&'a Head>,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// The response's status; 0 without one.
    pub(crate) status: u16,
    pub(crate) grpc_status: Option<u8>,
    pub(crate) response_headers: Option<&'a Headers>,
    /// If the proxy ended the request: the cause or the `failure` label of metrics, and Envoy's response flag.
    pub(crate) failure: Option<(&'static str, &'static str)>,
    /// The target's name and the address of the last attempt.
    pub(crate) upstream: Option<(&'a str, &'a str)>,
    /// The time until the upstream's response head.
    pub(crate) upstream_time: Option<Duration>,
    pub(crate) route: Option<&'a str>,
}

/// A compiled access log.
pub(crate) struct AccessLog {
    settings: plan::AccessLog,
    sink: Arc<LogSink>,
    format: Format,
}

enum Format {
    Text(Template),
    Json(Node),
}

enum Node {
    Constant(Value),
    Template(Template),
    List(Vec<Node>),
    Object(Vec<(String, Node)>),
}

impl AccessLog {
    /// Compiles `settings`, unless they are those of `before`.
    pub(crate) fn of(settings: Option<plan::AccessLog>, before: Option<&Arc<Self>>) -> Option<Arc<Self>> {
        let settings = settings?;
        if let Some(before) = before.filter(|it| it.settings == settings) {
            return Some(Arc::clone(before));
        }
        let format = match &settings.format {
            LogFormat::Text(text) => Format::Text(Template::parse(text)),
            LogFormat::Json(fields) => Format::Json(Node::of(&Value::Object(fields.clone()))),
            LogFormat::Default => {
                let fields = DEFAULT_LOG_FIELDS.into_iter().chain([("trace_id", "%TRACE_ID%")]);
                Format::Json(Node::of(&fields.collect()))
            }
        };
        Some(Arc::new(Self { sink: Arc::new(settings.sink.clone()), settings, format }))
    }

    /// Queues the line for `record`.
    pub(crate) fn write(&self, record: &Record<'_>) {
        let line = self.line(record);
        let length = line.len();
        let has_room = QUEUED_BYTES.fetch_add(length, Ordering::Relaxed) + length <= QUEUED_BYTES_MAX;
        if !has_room || QUEUE.try_send((Arc::clone(&self.sink), line)).is_err() {
            QUEUED_BYTES.fetch_sub(length, Ordering::Relaxed);
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn line(&self, record: &Record<'_>) -> String {
        let line = match &self.format {
            Format::Text(template) => template.render(record, "-"),
            Format::Json(node) => node.render(record).to_string(),
        };
        line + "\n"
    }
}

impl Node {
    fn of(value: &Value) -> Self {
        match value {
            Value::String(text) => Self::Template(Template::parse(text)),
            Value::Array(values) => Self::List(values.iter().map(Self::of).collect()),
            Value::Object(fields) => {
                Self::Object(fields.iter().map(|(name, it)| (name.clone(), Self::of(it))).collect())
            }
            other => Self::Constant(other.clone()),
        }
    }

    fn render(&self, record: &Record<'_>) -> Value {
        match self {
            Self::Constant(value) => value.clone(),
            Self::Template(template) => template.typed(record),
            Self::List(nodes) => nodes.iter().map(|node| node.render(record)).collect(),
            Self::Object(fields) => fields.iter().map(|(name, node)| (name.as_str(), node.render(record))).collect(),
        }
    }
}

/// Writes queued lines, as many at a time as are waiting.
fn drain(queue: &Receiver<(Arc<LogSink>, String)>) {
    let mut is_failing = false;
    while let Ok(first) = queue.recv() {
        let batch: Vec<_> = [first].into_iter().chain(queue.try_iter().take(QUEUED_LINES_MAX)).collect();
        for lines in batch.chunk_by(|one, other| one.0 == other.0) {
            let text: String = lines.iter().map(|(_, line)| line.as_str()).collect();
            let written = append(&lines[0].0, text.as_bytes());
            QUEUED_BYTES.fetch_sub(text.len(), Ordering::Relaxed);
            if let Err(error) = &written {
                DROPPED.fetch_add(lines.len() as u64, Ordering::Relaxed);
                if !is_failing {
                    tracing::warn!(sink = ?lines[0].0, %error, "failed to write access log; dropping lines");
                }
            }
            is_failing = written.is_err();
        }
    }
}

fn append(sink: &LogSink, text: &[u8]) -> io::Result<()> {
    match sink {
        LogSink::Stdout => io::stdout().write_all(text),
        LogSink::Stderr => io::stderr().write_all(text),
        // Opened for each batch, so that a rotated file is replaced.
        LogSink::File(path) => OpenOptions::new().create(true).append(true).open(path)?.write_all(text),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{head, record};

    fn line(format: LogFormat, request: Option<&str>) -> String {
        let log = AccessLog::of(Some(plan::AccessLog { sink: LogSink::Stdout, format, logs_listeners: true }), None);
        let head = request.map(head);
        log.unwrap().line(&Record {
            received: 3,
            sent: 5,
            upstream: Some(("v1.api", "10.0.0.2:20000")),
            status: 504,
            failure: Some(("timeout", "UT")),
            duration: Duration::from_millis(1500),
            ..record(head.as_ref())
        })
    }

    #[test]
    fn default_format_has_consuls_fields_and_the_trace_id() {
        let request =
            "PUT /a?b\nhost: api\nuser-agent: \"curl\"\ntraceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f0-01";
        let fields: Value = serde_json::from_str(&line(LogFormat::Default, Some(request))).unwrap();
        assert_eq!(fields.as_object().unwrap().len(), 25);
        let expected = json!({
            "authority": "api", "method": "PUT", "path": "/a?b", "protocol": "HTTP/1.1", "user_agent": "\"curl\"",
            "response_code": 504, "response_flags": "UT", "duration": 1500, "bytes_received": 3, "bytes_sent": 5,
            "upstream_cluster": "v1.api", "upstream_host": "10.0.0.2:20000", "x_forwarded_for": null,
            "trace_id": "4bf92f3577b34da6a3ce929d0e0e4736",
        });
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(fields[name], *value, "{name}");
        }
    }

    #[test]
    fn text_format_truncates_and_marks_missing_values() {
        let format = || {
            LogFormat::Text("%REQ(x-a?:METHOD):2% %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% %NO_SUCH% 5%% 9% off".into())
        };
        assert_eq!(line(format(), Some("DELETE /")), "DE 127.0.0.1 - 5% 9% off\n");
        assert_eq!(line(format(), None), "- 127.0.0.1 - 5% 9% off\n");
    }
}
