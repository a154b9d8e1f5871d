//! Feeds log lines to `/v1/agent/monitor` subscribers.

use std::fmt::{Debug, Write};

use lictor_runtime::log_stream::{self, Line};
use lictor_server::raft::HEARTBEAT_LOG_TARGET;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, Filter};
use tracing_subscriber::registry::LookupSpan;

/// Maximum line length.
const LINE_BYTES_MAX: usize = 16 * 1024;

/// The layer that publishes to subscribers. It costs nothing while there are none.
pub(super) fn layer<S>() -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    MonitorLayer.with_filter(MonitorFilter)
}

/// Enables Lictor's events at the level that subscribers currently request, and only warnings and errors of libraries.
struct MonitorFilter;

impl MonitorFilter {
    fn lets(metadata: &Metadata<'_>) -> bool {
        let most = log_stream::wanted();
        let most = match metadata.target() {
            own if own.starts_with("lictor") => most,
            HEARTBEAT_LOG_TARGET => most.min(LevelFilter::ERROR),
            _ => most.min(LevelFilter::WARN),
        };
        metadata.is_event() && *metadata.level() <= most
    }
}

impl<S> Filter<S> for MonitorFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        Self::lets(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        // Re-evaluated whenever a subscriber connects or disconnects.
        if Self::lets(metadata) { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(log_stream::wanted())
    }
}

struct MonitorLayer;

impl<S: Subscriber> Layer<S> for MonitorLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = Text::default();
        event.record(&mut text);
        let mut message = text.message + &text.fields;
        if message.len() > LINE_BYTES_MAX {
            message.truncate(message.floor_char_boundary(LINE_BYTES_MAX));
        }
        let metadata = event.metadata();
        log_stream::tell(Line { level: *metadata.level(), target: metadata.target(), message: message.into() });
    }
}

#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a String cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
