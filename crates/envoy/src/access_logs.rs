//! Envoy access logs, from the proxy's `AccessLogs`, usually set in `proxy-defaults`.

use envoy_types::pb::envoy::config::accesslog::v3::access_log::ConfigType;
use envoy_types::pb::envoy::config::accesslog::v3::access_log_filter::FilterSpecifier;
use envoy_types::pb::envoy::config::accesslog::v3::{AccessLog, AccessLogFilter, ResponseFlagFilter};
use envoy_types::pb::envoy::config::core::v3::data_source::Specifier;
use envoy_types::pb::envoy::config::core::v3::substitution_format_string::Format;
use envoy_types::pb::envoy::config::core::v3::{DataSource, SubstitutionFormatString};
use envoy_types::pb::envoy::config::listener::v3::{Filter, Listener, filter};
use envoy_types::pb::envoy::extensions::access_loggers::file::v3::FileAccessLog;
use envoy_types::pb::envoy::extensions::access_loggers::stream::v3::{StderrAccessLog, StdoutAccessLog};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::TcpProxy;
use envoy_types::pb::google::protobuf::Any;
use prost::{Message, Name};
use serde_json::Value;

use crate::protobuf;
use lictor_proxy_config::{self as plan, DEFAULT_LOG_FIELDS, LogFormat, LogSink};

/// The response flag for "no matching filter chain or route".
const NO_ROUTE: &str = "NR";

/// The logs of one proxy.
pub(crate) struct Logs {
    /// For connections that match no filter chain.
    of_listeners: Vec<AccessLog>,
    of_calls: Vec<AccessLog>,
}

impl Logs {
    pub(crate) fn of(settings: Option<&plan::AccessLog>) -> Self {
        let written = settings.map(logger);
        let log = |name: &str, filter| {
            let written = written.clone().map(ConfigType::TypedConfig);
            written.map(|it| AccessLog { name: name.into(), filter, config_type: Some(it) }).into_iter().collect()
        };
        let unheard = FilterSpecifier::ResponseFlagFilter(ResponseFlagFilter { flags: vec![NO_ROUTE.into()] });
        let unheard = AccessLogFilter { filter_specifier: Some(unheard) };
        let are_calls_enough = settings.is_some_and(|settings| !settings.logs_listeners);
        Self {
            of_listeners: if are_calls_enough { Vec::new() } else { log("listener", Some(unheard)) },
            of_calls: log("calls", None),
        }
    }

    /// Adds the access logs to `listener`.
    pub(crate) fn add_to(&self, mut listener: Listener) -> Listener {
        listener.access_log.clone_from(&self.of_listeners);
        let chains = listener.filter_chains.iter_mut().chain(&mut listener.default_filter_chain);
        chains.filter_map(|chain| chain.filters.last_mut()).for_each(|filter| self.add(filter));
        listener
    }

    /// Appends to the filter's encoded config: concatenated protobuf messages decode as one.
    fn add(&self, filter: &mut Filter) {
        let Some(filter::ConfigType::TypedConfig(config)) = &mut filter.config_type else { return };
        let access_log = self.of_calls.clone();
        if config.type_url == HttpConnectionManager::type_url() {
            let more = HttpConnectionManager { access_log, ..HttpConnectionManager::default() };
            config.value.extend(more.encode_to_vec());
        } else if config.type_url == TcpProxy::type_url() {
            config.value.extend(TcpProxy { access_log, ..TcpProxy::default() }.encode_to_vec());
        }
    }
}

/// The log's sink and format.
fn logger(settings: &plan::AccessLog) -> Any {
    // `log_format` is the first field of a stream's log and the fifth of a file's.
    let (type_url, mut value, log_format) = match &settings.sink {
        LogSink::File(path) => {
            let file = FileAccessLog { path: path.clone(), ..FileAccessLog::default() };
            (FileAccessLog::type_url(), file.encode_to_vec(), 5)
        }
        LogSink::Stderr => (StderrAccessLog::type_url(), Vec::new(), 1),
        LogSink::Stdout => (StdoutAccessLog::type_url(), Vec::new(), 1),
    };
    value.extend(protobuf::field(log_format, &format(&settings.format)));
    Any { type_url, value }
}

/// The bytes of a `SubstitutionFormatString`.
fn format(format: &LogFormat) -> Vec<u8> {
    let fields = match format {
        LogFormat::Text(text) => {
            let line = Some(Specifier::InlineString(format!("{text}\n")));
            let format = Some(Format::TextFormatSource(DataSource { specifier: line, ..DataSource::default() }));
            return SubstitutionFormatString { format, ..SubstitutionFormatString::default() }.encode_to_vec();
        }
        LogFormat::Json(fields) => fields.clone(),
        LogFormat::Default => {
            DEFAULT_LOG_FIELDS.into_iter().map(|(name, it)| (name.to_owned(), Value::from(it))).collect()
        }
    };
    // `json_format`.
    protobuf::field(2, &protobuf::object(&fields))
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::listener::v3::FilterChain;
    use envoy_types::pb::envoy::extensions::access_loggers::{file, stream};
    use envoy_types::pb::google::protobuf::value::Kind;
    use envoy_types::pb::google::protobuf::{Struct, Value as Dynamic};
    use serde_json::json;

    use super::*;
    use crate::testing::{ingress, settings, snapshot, terminating, with_upstream};
    use crate::{ProxySnapshot, listeners};

    fn logged(snapshot: ProxySnapshot, logs: &Value) -> Vec<Listener> {
        let mut snapshot = snapshot;
        snapshot.proxy.proxy.access_logs = Some(settings(logs));
        listeners::listeners(&snapshot)
    }

    /// The access logs of the listener's terminal filters.
    fn of_calls(listener: &Listener) -> Vec<AccessLog> {
        let mut chains = listener.filter_chains.iter().chain(&listener.default_filter_chain);
        let all: Vec<_> = chains.clone().map(of_chain).collect();
        assert!(chains.all(|chain| of_chain(chain) == all[0]), "{listener:?}");
        all[0].clone()
    }

    fn of_chain(chain: &FilterChain) -> Vec<AccessLog> {
        let Some(filter::ConfigType::TypedConfig(config)) = &chain.filters.last().unwrap().config_type else {
            panic!("no typed config")
        };
        match HttpConnectionManager::type_url() == config.type_url {
            true => HttpConnectionManager::decode(&*config.value).unwrap().access_log,
            false => TcpProxy::decode(&*config.value).unwrap().access_log,
        }
    }

    fn opened<T: Name + Default>(logs: &[AccessLog]) -> T {
        let Some(ConfigType::TypedConfig(config)) = &logs[0].config_type else { panic!("no typed config") };
        assert_eq!(config.type_url, T::type_url());
        T::decode(&*config.value).unwrap()
    }

    #[test]
    fn all_listeners_and_unmatched_connections_are_logged() {
        let snapshots = [with_upstream("api", "http"), ingress(&[("api", "http", 80), ("db", "tcp", 5432)])];
        let exit = terminating(&[("mail", "tcp", "10.9.0.1"), ("shop", "http", "10.9.0.2")]);
        for snapshot in snapshots.into_iter().chain([exit]) {
            for listener in logged(snapshot.clone(), &json!({"Enabled": true})) {
                assert_eq!((of_calls(&listener).len(), listener.access_log.len()), (1, 1));
                assert!(listener.access_log[0].filter.is_some() && of_calls(&listener)[0].filter.is_none());
            }
            for listener in logged(snapshot.clone(), &json!({"Enabled": true, "DisableListenerLogs": true})) {
                assert_eq!((of_calls(&listener).len(), listener.access_log.len()), (1, 0));
            }
            assert_eq!(logged(snapshot.clone(), &json!({"Type": "stderr"})), listeners::listeners(&snapshot));
        }
    }

    #[test]
    fn sink_and_format_follow_settings() {
        let log_of = |logs: &Value| of_calls(&logged(snapshot(), logs)[0]);
        let usual: stream::v3::StdoutAccessLog = opened(&log_of(&json!({"Enabled": true})));
        let Some(stream::v3::stdout_access_log::AccessLogFormat::LogFormat(usual)) = usual.access_log_format else {
            panic!("no format")
        };
        let Some(Format::JsonFormat(Struct { fields })) = usual.format else { panic!("{usual:?}") };
        let text = |text: &str| Dynamic { kind: Some(Kind::StringValue(text.into())) };
        assert_eq!((fields.len(), &fields["method"]), (DEFAULT_LOG_FIELDS.len(), &text("%REQ(:METHOD)%")));

        let own = json!({"enabled": true, "type": "stderr", "json_format": r#"{"a": {"b": "%PROTOCOL%", "c": [1]}}"#});
        let own: stream::v3::StderrAccessLog = opened(&log_of(&own));
        let Some(stream::v3::stderr_access_log::AccessLogFormat::LogFormat(own)) = own.access_log_format else {
            panic!("no format")
        };
        let Some(Format::JsonFormat(Struct { fields })) = own.format else { panic!("{own:?}") };
        let Some(Kind::StructValue(within)) = &fields["a"].kind else { panic!("{fields:?}") };
        assert_eq!(within.fields["b"], text("%PROTOCOL%"));

        let lines = json!({"Enabled": true, "Type": "file", "Path": "/var/log/calls", "TextFormat": "%PROTOCOL%"});
        let lines: file::v3::FileAccessLog = opened(&log_of(&lines));
        let Some(file::v3::file_access_log::AccessLogFormat::LogFormat(format)) = lines.access_log_format else {
            panic!("no format")
        };
        let Some(Format::TextFormatSource(source)) = format.format else { panic!("{format:?}") };
        let line = Some(Specifier::InlineString("%PROTOCOL%\n".into()));
        assert_eq!((lines.path.as_str(), source.specifier), ("/var/log/calls", line));
    }
}
