//! Log level and destinations.

use std::path::PathBuf;
use std::time::Duration;

use crate::merged::Keys;

/// Default log rotation interval, as in Consul.
const ROTATE_AFTER: Duration = Duration::from_secs(24 * 3600);
/// File name used when `log_file` is a directory.
const FILE_NAME: &str = "consul.log";
/// Syslog facility names, indexed by code. A few codes have no name.
const FACILITIES: [&str; 24] = [
    "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP", "", "", "",
    "", "LOCAL0", "LOCAL1", "LOCAL2", "LOCAL3", "LOCAL4", "LOCAL5", "LOCAL6", "LOCAL7",
];

/// Logging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// `TRACE`, `DEBUG`, `INFO`, `WARN` or `ERROR`.
    pub level: String,
    /// Whether lines are JSON objects.
    pub json: bool,
    /// An additional log file.
    pub file: Option<LogFile>,
    /// The syslog facility, if syslog is enabled.
    pub syslog: Option<u8>,
}

/// A log file and its rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// The file's path.
    pub path: PathBuf,
    /// Size at which the file is rotated; `None` for no limit.
    pub rotate_bytes: Option<u64>,
    /// Age at which the file is rotated.
    pub rotate_after: Duration,
    /// Number of rotated files to retain; `None` retains all.
    pub kept_files: Option<usize>,
}

pub(crate) fn log(keys: &mut Keys<'_>, dev: bool) -> LogConfig {
    let level = keys
        .text("log_level")
        .map_or_else(|| if dev { "DEBUG" } else { "INFO" }.into(), |level| level.to_ascii_uppercase());
    let level = match level.as_str() {
        "ERR" => "ERROR".into(),
        "WARNING" => "WARN".into(),
        "TRACE" | "DEBUG" | "INFO" | "WARN" | "ERROR" => level,
        _ => {
            keys.invalid(format!("log_level {level:?} must be one of TRACE, DEBUG, INFO, WARN, ERROR"));
            level
        }
    };
    let facility = facility(keys);
    LogConfig {
        level,
        json: keys.flag("log_json").unwrap_or(false),
        file: file(keys),
        syslog: keys.flag("enable_syslog").unwrap_or(false).then_some(facility),
    }
}

fn file(keys: &Keys<'_>) -> Option<LogFile> {
    let rotate_bytes = keys.number("log_rotate_bytes").filter(|bytes| *bytes > 0.0);
    let rotate_after = keys.duration("log_rotate_duration").filter(|after| !after.is_zero());
    let max_files = keys.number("log_rotate_max_files").unwrap_or(0.0);
    let mut path = keys.text("log_file")?;
    if path.ends_with('/') {
        path.push_str(FILE_NAME);
    }
    Some(LogFile {
        path: PathBuf::from(path),
        rotate_bytes: rotate_bytes.map(|bytes| bytes as u64),
        rotate_after: rotate_after.unwrap_or(ROTATE_AFTER),
        // As in Consul, 0 retains all files and a negative number retains none.
        kept_files: (max_files != 0.0).then_some(max_files.max(0.0) as usize),
    })
}

fn facility(keys: &mut Keys<'_>) -> u8 {
    let name = keys.text("syslog_facility").unwrap_or_else(|| "LOCAL0".into()).to_ascii_uppercase();
    let position = FACILITIES.iter().position(|known| *known == name);
    position.and_then(|position| u8::try_from(position).ok()).unwrap_or_else(|| {
        keys.invalid(format!(
            "syslog_facility {name:?} must be one of LOCAL0 to LOCAL7, DAEMON, USER, or another syslog facility"
        ));
        0
    })
}
