//! Log setup: levels, formats and sinks.

mod budget;
mod file;
mod json;
mod monitor;
mod sinks;
mod syslog;
mod throttle;

use std::io::IsTerminal;
use std::time::Duration;

use clap::ValueEnum;
use lictor_config::LogConfig;
use lictor_server::raft::HEARTBEAT_LOG_TARGET;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

use crate::output::Failure;
use budget::Budgeted;
use json::{JsonLines, SpanFields};
use sinks::Sinks;
use throttle::Throttled;

/// Timeout for flushing the log file at exit.
const END_LIMIT: Duration = Duration::from_secs(1);

/// Log level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "lower")]
pub(crate) enum Level {
    /// Everything, including debug output of libraries.
    Trace,
    /// Detailed diagnostics.
    Debug,
    /// Normal operation.
    Info,
    /// Warnings and errors.
    #[value(alias = "warning")]
    Warn,
    /// Errors only.
    #[value(alias = "err")]
    Error,
}

impl Level {
    /// Parses a configured level case-insensitively. Falls back to `Info`, although validation rejects unknown names.
    pub(crate) fn of_config(name: &str) -> Self {
        Self::from_str(name, true).unwrap_or(Self::Info)
    }

    fn filter(self) -> LevelFilter {
        match self {
            Self::Trace => LevelFilter::TRACE,
            Self::Debug => LevelFilter::DEBUG,
            Self::Info => LevelFilter::INFO,
            Self::Warn => LevelFilter::WARN,
            Self::Error => LevelFilter::ERROR,
        }
    }
}

/// Logs Lictor's events at `level`. Libraries log only warnings and errors, except at the trace level.
fn targets(level: Level) -> Targets {
    let own = level.filter();
    let others = if level == Level::Trace { LevelFilter::DEBUG } else { own.min(LevelFilter::WARN) };
    let heartbeats = if level == Level::Trace { others } else { LevelFilter::ERROR };
    Targets::new().with_target("lictor", own).with_target(HEARTBEAT_LOG_TARGET, heartbeats).with_default(others)
}

/// Handle for changing the log level at runtime.
#[derive(Clone)]
pub(crate) struct LevelHandle(reload::Handle<Targets, Registry>);

impl LevelHandle {
    /// Sets the log level.
    ///
    /// # Errors
    /// The subscriber has been dropped.
    pub(crate) fn set(&self, level: Level) -> Result<(), Failure> {
        self.0.reload(targets(level)).map_err(Failure::because("failed to set log level"))
    }
}

/// Starts logging to stdout, as Consul does.
///
/// # Errors
/// Logging is already initialized.
pub(crate) fn begin(level: Level, json: bool) -> Result<LevelHandle, Failure> {
    begin_with(targets(level), json, Sinks::default())
}

/// Guard for initialized logging. Dropping it flushes the sinks, waiting at most [`END_LIMIT`].
pub(crate) struct Log {
    /// Handle for changing the level.
    pub(crate) level_handle: LevelHandle,
    outlets: Sinks,
}

impl Drop for Log {
    fn drop(&mut self) {
        self.outlets.settle(END_LIMIT);
    }
}

/// Starts logging to stdout and to the sinks in an agent's configuration.
///
/// # Errors
/// Logging is already initialized, or the log file cannot be opened.
pub(crate) fn begin_with_sinks(config: &LogConfig) -> Result<Log, Failure> {
    let outlets = Sinks::open(config)?;
    let level_handle = begin_with(targets(Level::of_config(&config.level)), config.json, outlets.clone())?;
    Ok(Log { level_handle, outlets })
}

/// Starts logging for an interactive command. Library warnings are hidden except at the debug and trace levels.
///
/// # Errors
/// Logging is already initialized.
pub(crate) fn begin_beside_text(level: Level) -> Result<LevelHandle, Failure> {
    let targets = match level {
        Level::Trace | Level::Debug => targets(level),
        Level::Info | Level::Warn | Level::Error => targets(level).with_default(LevelFilter::ERROR),
    };
    begin_with(targets, false, Sinks::default())
}

fn begin_with(targets: Targets, json: bool, outlets: Sinks) -> Result<LevelHandle, Failure> {
    let (targets, handle) = reload::Layer::new(targets);
    // Use colors only when a terminal is the sole sink.
    let colours = std::io::stdout().is_terminal() && outlets.is_empty();
    let lines = tracing_subscriber::fmt::layer().with_writer(Budgeted::new(outlets, json));
    let lines = if json {
        lines.fmt_fields(SpanFields).event_format(Throttled::new(JsonLines, true)).with_filter(targets).boxed()
    } else {
        let lines = lines.with_ansi(colours);
        lines.map_event_format(|format| Throttled::new(format, false)).with_filter(targets).boxed()
    };
    tracing_subscriber::registry()
        .with(lines)
        .with(monitor::layer())
        .try_init()
        .map_err(Failure::because("failed to initialize logging"))?;
    Ok(LevelHandle(handle))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_log_only_warnings_and_errors() {
        let debug = targets(Level::Debug);
        assert!(debug.would_enable("lictor_server::raft", &tracing::Level::DEBUG));
        assert!(!debug.would_enable("hyper::client", &tracing::Level::INFO));
        assert!(debug.would_enable("hyper::client", &tracing::Level::WARN));
        assert!(!targets(Level::Error).would_enable("hyper::client", &tracing::Level::WARN));
    }

    #[test]
    fn consul_level_names_are_accepted() {
        for (name, level) in
            [("INFO", Level::Info), ("warn", Level::Warn), ("ERR", Level::Error), ("Trace", Level::Trace)]
        {
            assert_eq!(Level::of_config(name), level, "{name}");
        }
    }
}
