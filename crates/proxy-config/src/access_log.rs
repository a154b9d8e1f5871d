//! Access log settings, from the proxy's `AccessLogs`, usually set in `proxy-defaults`.

use lictor_types::NodeService;
use lictor_types::json::Opaque;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::Settings;

/// The default format. It uses Consul's field names, so existing log queries keep working.
pub const DEFAULT_LOG_FIELDS: [(&str, &str); 24] = [
    ("authority", "%REQ(:AUTHORITY)%"),
    ("bytes_received", "%BYTES_RECEIVED%"),
    ("bytes_sent", "%BYTES_SENT%"),
    ("connection_termination_details", "%CONNECTION_TERMINATION_DETAILS%"),
    ("downstream_local_address", "%DOWNSTREAM_LOCAL_ADDRESS%"),
    ("downstream_remote_address", "%DOWNSTREAM_REMOTE_ADDRESS%"),
    ("duration", "%DURATION%"),
    ("method", "%REQ(:METHOD)%"),
    ("path", "%REQ(X-ENVOY-ORIGINAL-PATH?:PATH)%"),
    ("protocol", "%PROTOCOL%"),
    ("request_id", "%REQ(X-REQUEST-ID)%"),
    ("requested_server_name", "%REQUESTED_SERVER_NAME%"),
    ("response_code", "%RESPONSE_CODE%"),
    ("response_code_details", "%RESPONSE_CODE_DETAILS%"),
    ("response_flags", "%RESPONSE_FLAGS%"),
    ("route_name", "%ROUTE_NAME%"),
    ("start_time", "%START_TIME%"),
    ("upstream_cluster", "%UPSTREAM_CLUSTER%"),
    ("upstream_host", "%UPSTREAM_HOST%"),
    ("upstream_local_address", "%UPSTREAM_LOCAL_ADDRESS%"),
    ("upstream_service_time", "%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)%"),
    ("upstream_transport_failure_reason", "%UPSTREAM_TRANSPORT_FAILURE_REASON%"),
    ("user_agent", "%REQ(USER-AGENT)%"),
    ("x_forwarded_for", "%REQ(X-FORWARDED-FOR)%"),
];

/// An enabled access log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessLog {
    /// Where lines go.
    pub sink: LogSink,
    /// What a line holds.
    pub format: LogFormat,
    /// Whether connections that match no route are logged too.
    pub logs_listeners: bool,
}

/// The destination of an access log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogSink {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// The file at this path, appended to.
    File(String),
}

/// A line's format. Strings hold Envoy's command operators, such as `%RESPONSE_CODE%`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFormat {
    /// JSON with [`DEFAULT_LOG_FIELDS`].
    Default,
    /// A JSON object.
    Json(Map<String, Value>),
    /// A line of text, without its line break.
    Text(String),
}

impl AccessLog {
    /// The access log of `proxy`, if it is enabled.
    pub fn of(proxy: &NodeService) -> Option<Self> {
        Self::from_settings(proxy.proxy.access_logs.as_ref()?)
    }

    /// The same from `AccessLogs` alone.
    #[doc(hidden)]
    pub fn from_settings(access_logs: &Opaque) -> Option<Self> {
        let settings = Some(Settings::of(access_logs)).filter(|settings| settings.truth("Enabled"))?;
        let sink = match settings.text("Type") {
            "file" => LogSink::File(settings.text("Path").into()),
            "stderr" => LogSink::Stderr,
            _ => LogSink::Stdout,
        };
        let format = match (settings.text("JSONFormat"), settings.text("TextFormat")) {
            ("", text) if !text.is_empty() => LogFormat::Text(text.trim_end_matches('\n').into()),
            (json, _) => serde_json::from_str(json).map_or(LogFormat::Default, LogFormat::Json),
        };
        Some(Self { sink, format, logs_listeners: !settings.truth("DisableListenerLogs") })
    }
}
