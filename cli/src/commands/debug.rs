//! `lictor debug`: collects an agent's diagnostics into one archive.
//!
//! Only API responses and the agent's log are captured, and neither contains tokens or keys. Failed captures are
//! reported on stderr and in the archive's `index.json`.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use lictor_runtime::{Clock, SystemClock};
use serde_json::{Value, json};

use crate::api::{Api, ApiFlags};
use crate::arguments::go_bool;
use crate::output::{Failure, Output};
use crate::runtime::{Stop, Stops};

/// Size limit of the captured log.
const LOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Minimum interval between metrics captures.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Static captures: target, file name and API path.
const ONCE: [(&str, &str, &str); 7] = [
    ("agent", "agent.json", "/v1/agent/self"),
    ("host", "host.json", "/v1/agent/host"),
    ("members", "members.json", "/v1/agent/members"),
    ("raft", "raft.json", "/v1/operator/raft/configuration"),
    ("raft", "autopilot-configuration.json", "/v1/operator/autopilot/configuration"),
    ("raft", "autopilot-state.json", "/v1/operator/autopilot/state"),
    ("usage", "usage.json", "/v1/operator/usage"),
];
/// Valid values of `-capture`.
const TARGETS: [&str; 7] = ["agent", "host", "members", "raft", "usage", "metrics", "logs"];

/// Flags of `lictor debug`.
#[derive(Args)]
pub(crate) struct DebugFlags {
    /// How long to capture logs and metrics.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = lictor_types::duration::parse)]
    duration: Duration,
    /// Interval between metrics captures, at least 5s.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = lictor_types::duration::parse)]
    interval: Duration,
    /// Path of the archive, without `.tar.gz`. Defaults to `consul-debug-` plus a timestamp.
    #[arg(long, value_name = "PATH")]
    output: Option<PathBuf>,
    /// Data to capture: agent, host, members, raft, usage, metrics or logs. Defaults to all. May be specified multiple
    /// times.
    #[arg(long, value_name = "TARGET")]
    capture: Vec<String>,
    /// Compress the output into an archive. Set to false to write a directory.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    archive: Option<bool>,
    /// Not supported: agents do not retain past logs.
    #[arg(long, value_name = "DURATION", value_parser = lictor_types::duration::parse, hide = true)]
    since: Option<Duration>,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) async fn run(flags: DebugFlags) -> Result<Output, Failure> {
    if let Some(since) = flags.since {
        let since = lictor_types::duration::format(since);
        return Err(Failure::new(format!(
            "-since {since} is not supported: the agent does not retain past logs. Omit -since, and get them with \
             `journalctl --since` or `kubectl logs --since={since}`"
        )));
    }
    if flags.interval < INTERVAL_MIN {
        return Err(Failure::new("interval must be 5s or more"));
    }
    let targets = targets(&flags.capture)?;
    let api = Api::connect(&flags.api)?;
    // Fail fast instead of spending minutes on an empty archive.
    let _: Value = api.get("/v1/agent/self", &[]).await.map_err(Failure::because("Error querying target agent"))?;
    let mut stops = Stops::take()?;
    let begin = SystemClock.unix_millis() / 1000;
    let path = flags.output.unwrap_or_else(|| format!("consul-debug-{begin}").into());
    let mut captured = Capture::default();
    captured.once(&api, &targets).await;
    captured.follow(&api, &targets, flags.duration, flags.interval, stops.next()).await;
    let remark = captured.remark();
    if flags.archive == Some(false) {
        captured.write_directory(&path, begin).map_err(Failure::because("cannot write the directory"))?;
        return Ok(Output { remark, ..Output::line(format!("Saved debug directory: {}", path.display())) });
    }
    let archive = path.with_added_extension("tar.gz");
    let name = path.file_name().map_or_else(|| "consul-debug".into(), |name| name.to_string_lossy().into_owned());
    captured.write(&archive, &name, begin).map_err(Failure::because("cannot write the archive"))?;
    Ok(Output { remark, ..Output::line(format!("Saved debug archive: {}", archive.display())) })
}

/// Resolves capture targets, including Consul's aliases. An empty list selects all.
fn targets(names: &[String]) -> Result<Vec<&'static str>, Failure> {
    if names.is_empty() {
        return Ok(TARGETS.to_vec());
    }
    let mut targets = Vec::new();
    for name in names {
        let name = match name.as_str() {
            "cluster" => "members",
            "log" => "logs",
            other => other,
        };
        match TARGETS.into_iter().find(|target| *target == name) {
            Some(target) => targets.push(target),
            None => {
                let valid = TARGETS.join(", ");
                return Err(Failure::new(format!("-capture {name:?} is not a valid target; expected one of {valid}")));
            }
        }
    }
    Ok(targets)
}

/// Captured files, and the error for each file that could not be captured.
#[derive(Default)]
struct Capture {
    files: Vec<(String, Vec<u8>)>,
    missing: Vec<(String, String)>,
}

impl Capture {
    async fn take(&mut self, api: &Api, file: String, path: &str) {
        match api.client().get_bytes(path, &[]).await {
            Ok((bytes, _)) => self.files.push((file, bytes.to_vec())),
            Err(error) => self.missing.push((file, error.to_string())),
        }
    }

    async fn once(&mut self, api: &Api, targets: &[&str]) {
        for (_, file, path) in ONCE.into_iter().filter(|(target, ..)| targets.contains(target)) {
            self.take(api, file.to_owned(), path).await;
        }
    }

    /// Captures logs and metrics for `duration`, or until `stopped`.
    async fn follow(
        &mut self,
        api: &Api,
        targets: &[&str],
        duration: Duration,
        interval: Duration,
        stopped: impl Future<Output = Stop>,
    ) {
        let (logs, metrics) = (targets.contains(&"logs"), targets.contains(&"metrics"));
        if !logs && !metrics {
            return;
        }
        eprintln!(
            "Capturing logs and metrics for {}; press Ctrl-C to stop early",
            lictor_types::duration::format(duration)
        );
        let mut log = Vec::new();
        let following = async {
            if logs {
                follow_log(api, &mut log).await;
            }
        };
        let capture_metrics = async {
            if !metrics {
                return;
            }
            let mut number = 0;
            loop {
                self.take(api, format!("{number}/metrics.json"), "/v1/agent/metrics").await;
                number += 1;
                tokio::time::sleep(interval).await;
            }
        };
        tokio::select! {
            _ = async { tokio::join!(following, capture_metrics) } => {}
            () = tokio::time::sleep(duration) => {}
            _ = stopped => {}
        }
        if logs {
            self.files.push(("consul.log".into(), log));
        }
    }

    /// Lists the failed captures, for stderr.
    fn remark(&self) -> String {
        let lines: Vec<String> =
            self.missing.iter().map(|(file, reason)| format!("Not captured: {file}: {reason}\n")).collect();
        lines.concat()
    }

    fn index(&self, begin: u64) -> (String, Vec<u8>) {
        let missing: Vec<Value> =
            self.missing.iter().map(|(file, reason)| json!({"File": file, "Reason": reason})).collect();
        let index = json!({"Begin": begin, "Version": env!("CARGO_PKG_VERSION"), "Missing": missing}).to_string();
        ("index.json".to_owned(), index.into_bytes())
    }

    /// Writes all files to a new directory that only the owner can read.
    fn write_directory(&self, path: &Path, begin: u64) -> io::Result<()> {
        let mut private = DirBuilder::new();
        private.mode(0o700).create(path)?;
        for (name, bytes) in self.files.iter().chain(&[self.index(begin)]) {
            let file = path.join(name);
            if let Some(parent) = file.parent().filter(|parent| !parent.exists()) {
                private.create(parent)?;
            }
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&file)?;
            file.write_all(bytes)?;
        }
        Ok(())
    }

    /// Writes all files under `name` in a new archive that only the owner can read.
    fn write(&self, archive: &Path, name: &str, begin: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(archive)?;
        let mut builder = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (path, bytes) in self.files.iter().chain(&[self.index(begin)]) {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(begin);
            builder.append_data(&mut header, format!("{name}/{path}"), bytes.as_slice())?;
        }
        let mut file: File = builder.into_inner()?.finish()?;
        file.flush()?;
        file.sync_all()
    }
}

/// Appends the log to `log` for as long as it is polled.
async fn follow_log(api: &Api, log: &mut Vec<u8>) {
    let mut reply = match api.client().get_stream("/v1/agent/monitor", &[("loglevel", "DEBUG")]).await {
        Ok(reply) => reply,
        Err(error) => return log.extend_from_slice(format!("failed to stream logs: {error}\n").as_bytes()),
    };
    while let Ok(Some(bytes)) = reply.next().await {
        let room = LOG_BYTES_MAX.saturating_sub(log.len());
        log.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::commands::fake::Fake;

    #[tokio::test]
    async fn archive_contains_captures_and_lists_failures() {
        let fake = Fake::responding(&[
            ("GET /v1/agent/self", 200, "{\"Config\":{}}"),
            ("GET /v1/agent/members", 200, "[]"),
            ("GET /v1/agent/host", 403, "Permission denied"),
            ("GET /v1/agent/metrics", 200, "{\"Gauges\":[]}"),
        ])
        .await;
        let mut captured = Capture::default();
        let expected = ["agent", "host", "cluster", "metrics", "log"].map(str::to_owned);
        let targets = targets(&expected).unwrap();
        captured.once(&fake.api(), &targets).await;
        let never = std::future::pending();
        captured.follow(&fake.api(), &targets, Duration::from_millis(200), INTERVAL_MIN, never).await;
        assert!(captured.remark().starts_with("Not captured: host.json: "), "{}", captured.remark());
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("found.tar.gz");
        captured.write(&path, "found", 1_795_367_100).unwrap();
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(&path).unwrap()));
        let mut files = std::collections::BTreeMap::new();
        for entry in archive.entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            files.insert(entry.path().unwrap().to_string_lossy().into_owned(), text);
        }
        let names: Vec<&str> = files.keys().map(String::as_str).collect();
        assert_eq!(
            names,
            ["found/0/metrics.json", "found/agent.json", "found/consul.log", "found/index.json", "found/members.json"]
        );
        let index: Value = serde_json::from_str(&files["found/index.json"]).unwrap();
        assert_eq!(index["Missing"][0]["File"], "host.json");
        let output_path = directory.path().join("found");
        captured.write_directory(&output_path, 1_795_367_100).unwrap();
        assert_eq!(std::fs::read(output_path.join("agent.json")).unwrap(), b"{\"Config\":{}}");
        assert!(output_path.join("0/metrics.json").exists() && captured.write_directory(&output_path, 0).is_err());
        assert!(super::targets(&["pprof".to_owned()]).unwrap_err().to_string().contains("expected one of agent, host"));
        assert!(captured.write(&path, "found", 0).is_err(), "an existing file is never replaced");
    }

    #[tokio::test]
    async fn interrupt_stops_capture_early() {
        let fake = Fake::responding(&[]).await;
        let (api, mut captured) = (fake.api(), Capture::default());
        let (hour, now) = (Duration::from_secs(3600), std::future::ready(Stop::Interrupt));
        let followed = captured.follow(&api, &["metrics"], hour, INTERVAL_MIN, now);
        tokio::time::timeout(Duration::from_secs(30), followed).await.unwrap();
    }
}
