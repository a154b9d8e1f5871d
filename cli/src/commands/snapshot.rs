//! `lictor snapshot`: saves, restores and inspects snapshots of server state.

mod decode;

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures_util::stream;
use lictor_identity::SealKey;
use lictor_runtime::SystemRng;
use lictor_server::archive::consul::{self, Carried};
use lictor_server::archive::container::{self, ArchiveError, Contents};
use lictor_server::archive::listing;
use lictor_state::Store;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::Format;
use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::runtime::{Stop, Stops};
use crate::table::{DETAIL_GAP, columns};

/// Chunk size for uploads.
const CHUNK_BYTES: usize = 256 * 1024;
/// Bytes between progress updates.
const PROGRESS_STEP_BYTES: u64 = 4 * 1024 * 1024;
/// File name suffix of a download that is not yet verified.
const UNVERIFIED: &str = "unverified";

/// Subcommands of `lictor snapshot`.
#[derive(Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a snapshot of server state to a file
    Save(SaveFlags),
    /// Replace server state with a snapshot
    Restore(RestoreFlags),
    /// Show the metadata and size breakdown of a snapshot file
    Inspect(InspectFlags),
    /// Print the contents of a snapshot file as JSON, without secrets
    Decode(DecodeFlags),
    /// Print the rows that `kubectl lictor adopt` compares. The format is internal
    #[command(hide = true)]
    Rows(DecodeFlags),
}

/// Flags of `lictor snapshot save`.
#[derive(Args)]
pub(crate) struct SaveFlags {
    /// File to write. Restoring it requires the same seal key, so back the key up too.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Comma-separated agent attributes to append to the file name, before its extension.
    #[arg(long, value_name = "WORDS", value_delimiter = ',')]
    append_filename: Vec<Appended>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Agent attributes that can be appended to the file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Appended {
    /// The Consul version that the agent reports.
    Version,
    /// The agent's datacenter.
    Dc,
    /// The agent's node name.
    Node,
    /// The agent's Raft status: `leader` or `follower`.
    Status,
}

/// Flags of `lictor snapshot restore`.
#[derive(Args)]
pub(crate) struct RestoreFlags {
    /// Snapshot file to restore.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor snapshot inspect`.
#[derive(Args)]
pub(crate) struct InspectFlags {
    /// Snapshot file to inspect.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Also show KV space usage by key prefix.
    #[arg(long)]
    kvdetails: bool,
    /// Number of key segments to group by. Used with -kvdetails.
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    kvdepth: usize,
    /// Count only keys with this prefix. Used with -kvdetails.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    kvfilter: String,
}

/// Flags of `lictor snapshot decode`.
#[derive(Args)]
pub(crate) struct DecodeFlags {
    /// Snapshot file to decode.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(super) async fn run(command: SnapshotCommand) -> Result<Output, Failure> {
    match command {
        SnapshotCommand::Save(flags) => {
            let api = Api::connect(&flags.api)?;
            let file = named(&api, flags.file, &flags.append_filename).await?;
            save(&api, &file, Stops::take()?.next()).await
        }
        SnapshotCommand::Restore(flags) => restore(&Api::connect(&flags.api)?, &flags.file).await,
        SnapshotCommand::Inspect(flags) => inspect(&flags),
        SnapshotCommand::Decode(flags) => decode::decode(&flags.file),
        SnapshotCommand::Rows(flags) => rows(&flags.file),
    }
}

/// Transfer progress, shown only on a terminal.
struct Progress {
    verb: &'static str,
    total: Option<u64>,
    done: u64,
    shown: u64,
    screen: bool,
}

impl Progress {
    fn new(verb: &'static str, total: Option<u64>) -> Self {
        Self { verb, total, done: 0, shown: 0, screen: io::stderr().is_terminal() }
    }

    fn add(&mut self, bytes: usize) {
        self.done += bytes as u64;
        if self.screen && self.done - self.shown >= PROGRESS_STEP_BYTES {
            self.shown = self.done;
            let total = self.total.map_or_else(String::new, |total| format!(" of {}", byte_size(total)));
            eprint!("\r{} {}{total} ", self.verb, byte_size(self.done));
        }
    }

    fn end(&self) {
        if self.shown > 0 {
            eprint!("\r\x1b[K");
        }
    }
}

/// Appends the requested agent attributes to the file name.
async fn named(api: &Api, file: PathBuf, appended: &[Appended]) -> Result<PathBuf, Failure> {
    if appended.is_empty() {
        return Ok(file);
    }
    let agent: Value = api.get("/v1/agent/self", &[]).await.map_err(Failure::because("Error querying agent"))?;
    let text = |pointer: &str| agent.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let mut name = file.file_stem().unwrap_or_default().to_owned();
    for what in appended {
        name.push("-");
        name.push(match what {
            Appended::Version => text("/Config/Version"),
            Appended::Dc => text("/Config/Datacenter"),
            Appended::Node => text("/Config/NodeName"),
            Appended::Status if text("/Stats/consul/leader") == "true" => "leader",
            Appended::Status => "follower",
        });
    }
    if let Some(extension) = file.extension() {
        name.push(".");
        name.push(extension);
    }
    Ok(file.with_file_name(name))
}

async fn save(api: &Api, file: &Path, stopped: impl Future<Output = Stop>) -> Result<Output, Failure> {
    let mut unverified = file.as_os_str().to_owned();
    unverified.push(".");
    unverified.push(UNVERIFIED);
    let unverified = PathBuf::from(unverified);
    let downloaded = tokio::select! {
        downloaded = download(api, &unverified) => downloaded,
        _ = stopped => Err(Failure::new("Interrupted: no snapshot was saved")),
    };
    let saved = downloaded.and_then(|contents| {
        let failed = Failure::because(format!("Error renaming snapshot file to {}", file.display()));
        std::fs::rename(&unverified, file).map_err(failed)?;
        Ok(contents)
    });
    if saved.is_err() {
        // Best-effort cleanup of the partial file. The original error is the one to report.
        let _ = std::fs::remove_file(&unverified);
    }
    Ok(Output::line(format!("Saved and verified snapshot to index {}", saved?.meta.index)))
}

async fn download(api: &Api, to: &Path) -> Result<Contents, Failure> {
    let reply = api.client().get_stream("/v1/snapshot", &api.query(&[])).await;
    let mut reply = reply.map_err(Failure::because("Error saving snapshot"))?;
    let unmade = Failure::because(format!("Error creating snapshot file: {}", to.display()));
    let mut file = private(to).map_err(unmade)?;
    let mut progress = Progress::new("Saved", None);
    while let Some(bytes) = reply.next().await.map_err(Failure::because("Error writing snapshot file"))? {
        file.write_all(&bytes).map_err(Failure::because("Error writing snapshot file"))?;
        progress.add(bytes.len());
    }
    progress.end();
    file.sync_all().map_err(Failure::because("Error closing snapshot file"))?;
    drop(file);
    // Verification is slow, so it runs on a detached thread and stays interruptible.
    let (sender, ended) = oneshot::channel();
    let path = to.to_owned();
    std::thread::spawn(move || sender.send(verified(&path)).is_ok());
    let verified = ended.await.map_err(Failure::because("Error verifying snapshot file"))?;
    Ok(verified.map_err(Failure::because("Error verifying snapshot file"))?.contents)
}

/// A verified Lictor or Consul snapshot.
struct Verified {
    contents: Contents,
    /// For a Consul snapshot, a summary of what a restore would import.
    summary: Vec<String>,
    /// The rows for which a restore would fail.
    obstacles: Vec<String>,
}

fn verified(path: &Path) -> Result<Verified, ArchiveError> {
    match container::verify(File::open(path)?) {
        Err(ArchiveError::OfConsul) => {
            let Carried { contents, tally, .. } = carried(path)?;
            Ok(Verified { contents, summary: tally.lines(), obstacles: tally.obstacles().to_vec() })
        }
        verified => Ok(Verified { contents: verified?, summary: Vec::new(), obstacles: Vec::new() }),
    }
}

/// Verifies a snapshot file for the operator's backup Jobs.
pub(super) fn describe(path: &Path) -> Result<lictor_operator::SnapshotInfo, String> {
    let meta = verified(path).map_err(|error| error.to_string())?.contents.meta;
    Ok(lictor_operator::SnapshotInfo::new(meta.index, meta.lictor.map(|origin| origin.seal_key_id)))
}

/// Converts a Consul snapshot in memory, sealing its secrets with a throwaway key.
fn carried(path: &Path) -> Result<Carried, ArchiveError> {
    let seal = SealKey::generate(&SystemRng).map_err(io::Error::other)?;
    consul::read(File::open(path)?, Store::new(), &seal)
}

/// Creates a file with mode 0600, because a snapshot holds every secret of the cluster, albeit sealed.
fn private(path: &Path) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

fn opened(path: &Path) -> Result<File, Failure> {
    File::open(path).map_err(Failure::because(format!("Error opening snapshot file: {}", path.display())))
}

async fn restore(api: &Api, path: &Path) -> Result<Output, Failure> {
    let file = opened(path)?;
    let total = file.metadata().map_err(Failure::because("Error opening snapshot file"))?.len();
    let begin = (file, Progress::new("Sent", Some(total)));
    let pieces = stream::try_unfold(begin, |(mut file, mut progress)| async move {
        let mut bytes = vec![0; CHUNK_BYTES];
        let read = file.read(&mut bytes)?;
        bytes.truncate(read);
        progress.add(read);
        if read == 0 {
            progress.end();
            return Ok(None);
        }
        Ok::<_, io::Error>(Some((Bytes::from(bytes), (file, progress))))
    });
    let body = lictor_client::stream::body(pieces);
    let reply = api.client().put_stream("/v1/snapshot", &[], body).await;
    let mut reply = reply.map_err(Failure::because("Error restoring snapshot"))?;
    let mut summary = Vec::new();
    while let Some(bytes) = reply.next().await.map_err(Failure::because("Error reading the restore response"))? {
        summary.extend_from_slice(&bytes);
    }
    let summary = String::from_utf8_lossy(&summary);
    Ok(Output::lines(std::iter::once("Restored snapshot").chain(summary.lines())))
}

fn rows(path: &Path) -> Result<Output, Failure> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    listing::write(path, &mut stdout).map_err(Failure::because("Error reading snapshot"))?;
    stdout.flush().map_err(Failure::because("Error printing JSON"))?;

    Ok(Output::default())
}

fn inspect(flags: &InspectFlags) -> Result<Output, Failure> {
    opened(&flags.file)?;
    let Verified { contents, summary, obstacles } =
        verified(&flags.file).map_err(Failure::because("Error reading snapshot"))?;
    let mut sections: Vec<_> = contents.sections.iter().filter(|(_, size)| size.rows > 0).collect();
    sections.sort_by(|(one, a), (other, b)| b.bytes.cmp(&a.bytes).then_with(|| one.cmp(other)));
    let total: u64 = sections.iter().map(|(_, size)| size.bytes).sum();
    let meta = &contents.meta;
    let keys =
        if flags.kvdetails { decode::key_sizes(&flags.file, flags.kvdepth, &flags.kvfilter)? } else { Vec::new() };
    let keys_total: u64 = keys.iter().map(|(_, _, bytes)| bytes).sum();
    if flags.format == Format::Json {
        let stats: Vec<_> = sections
            .iter()
            .map(|(name, size)| json!({ "Name": name, "Sum": size.bytes, "Count": size.rows }))
            .collect();
        let meta_json = json!({
            "ID": meta.id, "Size": meta.size, "Index": meta.index, "Term": meta.term, "Version": meta.version,
        });
        let mut report = json!({ "Meta": meta_json, "Stats": stats, "TotalSize": total });
        if flags.kvdetails {
            let stats = keys.iter().map(|(name, rows, bytes)| json!({ "Name": name, "Sum": bytes, "Count": rows }));
            report["StatsKV"] = stats.collect();
            report["TotalSizeKV"] = keys_total.into();
        }
        if !summary.is_empty() {
            report["Restore"] = summary.into();
        }
        if !obstacles.is_empty() {
            report["Obstacles"] = obstacles.into();
        }
        return Output::json(&report, 3);
    }
    let pair = |name: &str, value: String| [format!(" {name}"), value];
    let mut lines = columns(
        &[
            pair("ID", meta.id.clone()),
            pair("Size", meta.size.to_string()),
            pair("Index", meta.index.to_string()),
            pair("Term", meta.term.to_string()),
            pair("Version", meta.version.to_string()),
        ],
        DETAIL_GAP,
    );
    lines.push(String::new());
    let row = |name: &str, count: &str, size: &str| [format!(" {name}"), count.to_owned(), size.to_owned()];
    let mut rows = vec![row("Type", "Count", "Size"), row("----", "----", "----")];
    rows.extend(sections.iter().map(|(name, size)| row(name, &size.rows.to_string(), &byte_size(size.bytes))));
    rows.extend([row("----", "----", "----"), row("Total", "", &byte_size(total))]);
    lines.extend(columns(&rows, DETAIL_GAP));
    if flags.kvdetails {
        let mut rows = vec![row("Key Name", "Count", "Size"), row("----", "----", "----")];
        rows.extend(keys.iter().map(|(name, count, bytes)| row(name, &count.to_string(), &byte_size(*bytes))));
        rows.extend([row("----", "----", "----"), row("Total", "", &byte_size(keys_total))]);
        lines.push(String::new());
        lines.extend(columns(&rows, DETAIL_GAP));
    }
    if !summary.is_empty() {
        lines.push(String::new());
        lines.extend(summary);
    }
    Ok(Output::lines(lines))
}

/// Formats a size as Consul does: `1.5KB`.
fn byte_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KB", "MB", "GB", "TB"];
    let (mut size, mut unit) = (bytes as f64, 0);
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    let text = format!("{size:.1}");
    format!("{}{}", text.strip_suffix(".0").unwrap_or(&text), UNITS[unit])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_eventually::{eventually, holds};
    use lictor_server::archive::container::{Meta, Origin};

    use super::*;

    #[test]
    fn byte_sizes_match_consul_format() {
        for (bytes, shown) in [(0, "0B"), (1023, "1023B"), (1536, "1.5KB"), (2048, "2KB"), (5 << 20, "5MB")] {
            assert_eq!(byte_size(bytes), shown);
        }
    }

    fn flags(file: PathBuf) -> InspectFlags {
        InspectFlags { file, format: Format::Pretty, kvdetails: false, kvdepth: 2, kvfilter: String::new() }
    }

    #[tokio::test]
    async fn agent_attributes_are_appended_to_file_name() {
        let response = r#"{"Config":{"Version":"1.21.4","Datacenter":"dc1","NodeName":"s1"},"Stats":{"consul":{"leader":"true"}}}"#;
        let fake = crate::commands::fake::Fake::responding(&[("GET /v1/agent/self", 200, response)]).await;
        let all = [Appended::Version, Appended::Dc, Appended::Node, Appended::Status];
        let name = named(&fake.api(), "/x/backup.snap".into(), &all).await.unwrap();
        assert_eq!(name, PathBuf::from("/x/backup-1.21.4-dc1-s1-leader.snap"));
        assert_eq!(named(&fake.api(), "backup".into(), &all[1..2]).await.unwrap(), PathBuf::from("backup-dc1"));
    }

    #[tokio::test]
    async fn interrupted_save_leaves_no_file() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let api = Api::connect(&ApiFlags::at(&listener.local_addr().unwrap().to_string())).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let count = || std::fs::read_dir(directory.path()).unwrap().count();
        let stopped = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf").await.unwrap();
            eventually("the partial file exists", Duration::from_secs(20), || holds(count() > 0)).await;
            Stop::Terminate
        };
        let stopped = save(&api, &directory.path().join("s"), stopped).await.unwrap_err().to_string();
        assert!(stopped.starts_with("Interrupted"), "{stopped}");
        assert_eq!(count(), 0);
    }

    #[test]
    fn corrupt_or_missing_file_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("broken");
        std::fs::write(&file, b"not a snapshot").unwrap();
        let error = inspect(&flags(file)).unwrap_err();
        assert!(error.to_string().starts_with("Error reading snapshot: failed to read snapshot file:"), "{error}");
        let missing = directory.path().join("missing");
        let error = inspect(&flags(missing.clone())).unwrap_err().to_string();
        assert!(error.starts_with(&format!("Error opening snapshot file: {}: ", missing.display())), "{error}");
    }

    /// Scripts parse these columns.
    #[test]
    fn inspect_columns_match_consul() {
        let meta = Meta { version: 1, id: "2-9-1".into(), index: 9, term: 2, size: 0, lictor: Some(Origin::default()) };
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("s");
        container::write(&Default::default(), meta, File::create(&file).unwrap()).unwrap();
        let shown = inspect(&flags(file)).unwrap().bytes;
        let shown = String::from_utf8(shown).unwrap();
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(lines[0], " ID           2-9-1");
        assert_eq!(lines[2], " Index        9");
        assert!(lines[6].starts_with(" Type "), "{shown}");
        assert!(lines.last().unwrap().starts_with(" Total "), "{shown}");
    }
}
