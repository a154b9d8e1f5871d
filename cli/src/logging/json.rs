//! JSON log format with Consul's keys.

use std::fmt::{self, Debug};

use lictor_agent_core::log_format::json_line;
use lictor_runtime::{Clock, SystemClock};
use lictor_types::Timestamp;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormattedFields};
use tracing_subscriber::registry::{LookupSpan, Scope};

/// Formats each event as one JSON line. Its keys include the fields of Lictor's enclosing spans.
pub(super) struct JsonLines;

/// Stores the fields of a span as a JSON object, for [`JsonLines`].
pub(super) struct SpanFields;

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut event_fields = EventFields::default();
        let spans = context.event_scope().into_iter().flat_map(Scope::from_root);
        for span in spans.filter(|span| span.metadata().target().starts_with("lictor")) {
            if let Some(fields) = span.extensions().get::<FormattedFields<SpanFields>>() {
                event_fields.fields.extend(serde_json::from_str::<Map<String, Value>>(fields).into_iter().flatten());
            }
        }
        event.record(&mut event_fields);
        let metadata = event.metadata();
        writeln!(writer, "{}", line(*metadata.level(), metadata.target(), &event_fields.message, event_fields.fields))
    }
}

impl<'writer> FormatFields<'writer> for SpanFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut span_fields = EventFields::default();
        fields.record(&mut span_fields);
        write!(writer, "{}", Value::Object(span_fields.fields))
    }
}

/// Formats a line with the current timestamp and no trailing newline.
pub(super) fn line(level: Level, target: &str, message: &str, fields: Map<String, Value>) -> String {
    json_line(Timestamp(SystemClock.unix_millis()), level, target, message, fields)
}

#[derive(Default)]
struct EventFields {
    message: String,
    fields: Map<String, Value>,
}

impl EventFields {
    fn take(&mut self, field: &Field, value: Value) {
        self.fields.insert(field.name().to_owned(), value);
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message);
        } else {
            self.take(field, value.into());
        }
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.take(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.take(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.take(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.take(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::super::throttle::tests::lines_of;
    use super::*;

    #[test]
    fn line_has_consul_keys_and_event_fields() {
        let lines = lines_of(true, || {
            tracing::warn!(target: "lictor_server::raft", term = 7, alone = true, peer = "a \"b\"", "no {}", "votes");
        });
        let [line] = &lines[..] else { panic!("{lines:?}") };
        let Value::Object(mut line) = serde_json::from_str(line).unwrap() else { panic!("{line}") };
        let moment = line.remove("@timestamp").unwrap();
        assert!(moment.as_str().is_some_and(|text| text.len() == 24 && text.ends_with('Z')), "{moment}");
        let expected = serde_json::json!({
            "@level": "warn", "@message": "no votes", "@module": "server.raft", "term": 7, "alone": true,
            "peer": "a \"b\"",
        });
        assert_eq!(Value::Object(line), expected);
    }

    #[test]
    fn line_has_the_fields_of_our_spans() {
        let lines = lines_of(true, || {
            let _library = tracing::warn_span!(target: "kube_runtime", "reconciling", reason = "updated").entered();
            let _ours = tracing::warn_span!("reconcile", controller = "readiness", failures = 0).entered();
            tracing::warn!(failures = 3, "reconcile keeps failing");
        });
        let line: Value = serde_json::from_str(&lines[0]).unwrap();
        let fields = serde_json::json!([line["controller"], line["failures"], line["reason"]]);
        assert_eq!(fields, serde_json::json!(["readiness", 3, null]));
    }
}
