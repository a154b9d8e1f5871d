//! fsync failure on a real file system: the server must exit.
//!
//! The disk is thin-provisioned: an ext4 image in a sparse file, on a tmpfs that is too small to back it.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lictor_tests::{TestCluster, eventually, skipped};

use crate::journal::{Writers, nothing_is_lost};

/// Nominal size of the disk, enough for the log's segments.
const PROMISED_BYTES: u64 = 700 * 1024 * 1024;
/// Size of the backing tmpfs.
const REAL_BYTES: u64 = 80 * 1024 * 1024;
/// Timeout for a server to exit or rejoin.
const LIMIT: Duration = Duration::from_secs(60);
/// Acknowledged writes in each phase.
const WRITES: u64 = 200;

/// A disk mounted on a directory. Unmounted on drop, even if the test fails.
pub(crate) struct Disk {
    directory: PathBuf,
    memory: PathBuf,
    image: PathBuf,
}

impl Disk {
    /// Mounts a disk over `directory`, preserving its contents. Fails where mounting is not possible.
    pub(crate) fn under(directory: &Path) -> Result<Self, String> {
        let (aside, memory) = (directory.with_extension("aside"), directory.with_extension("memory"));
        std::fs::rename(directory, &aside).map_err(|error| error.to_string())?;
        for made in [directory, &memory] {
            std::fs::create_dir(made).map_err(|error| error.to_string())?;
        }
        let size = format!("size={REAL_BYTES}");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&memory))?;
        let disk = Self { directory: directory.to_owned(), image: memory.join("image"), memory };
        let image = File::create(&disk.image).map_err(|error| error.to_string())?;
        image.set_len(PROMISED_BYTES).map_err(|error| error.to_string())?;
        let lazy = "lazy_itable_init=1,lazy_journal_init=1,nodiscard";
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-E", lazy]).arg(&disk.image))?;
        disk.mount()?;
        run(Command::new("cp").args(["-a", "--sparse=always"]).arg(aside.join(".")).arg(directory))?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        // The long commit interval ensures that only fsync persists data during a test.
        run(Command::new("mount").args(["-o", "loop,commit=300"]).arg(&self.image).arg(&self.directory))
    }

    fn unmount(&self) -> Result<(), String> {
        run(Command::new("umount").arg(&self.directory))
    }

    /// Simulates a power loss: only fsynced data survives. The disk must not be in use.
    pub(crate) fn cut_power(&self) -> Result<(), String> {
        // Unsynced data is in the page cache until the unmount flushes it, so copy the image first.
        let saved = self.memory.join("kept");
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&saved))?;
        self.unmount()?;
        std::fs::rename(&saved, &self.image).map_err(|error| error.to_string())?;
        self.mount()
    }

    /// Fills the backing store, so that further fsyncs fail.
    fn fill_backing_store(&self) {
        let mut ballast = File::create(self.memory.join("ballast")).expect("a file");
        for size in [1024 * 1024, 4096] {
            while ballast.write_all(&vec![1; size]).is_ok() {}
        }
    }

    /// Frees the backing store, repairs the file system and remounts it.
    fn repair(&self) {
        self.unmount().expect("the disk is unused");
        std::fs::remove_file(self.memory.join("ballast")).expect("the ballast file is deleted");
        // e2fsck exits nonzero when it has repaired something.
        let _output = Command::new("e2fsck").arg("-fy").arg(&self.image).output().expect("e2fsck runs");
        self.mount().expect("the repaired disk mounts");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        for directory in [&self.directory, &self.memory] {
            // Lazy unmount: the server may still be running.
            if let Err(error) = run(Command::new("umount").arg("-l").arg(directory)) {
                eprintln!("{} stays mounted: {error}", directory.display());
            }
        }
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fsync_failure_stops_server_and_loses_no_acknowledged_write() {
    let mut cluster = TestCluster::start(3).await;
    let victim = cluster.leader().await;
    cluster.servers[victim].terminate();
    let disk = match Disk::under(&cluster.directory.path().join(&cluster.servers[victim].name)) {
        Ok(disk) => disk,
        Err(reason) => return skipped("a sync that fails", &reason),
    };
    cluster.servers[victim].start();
    let of_victim = cluster.servers[victim].client();
    let writers = Writers::start(&cluster.client.client());
    writers.journal.until_more(WRITES).await;
    eventually("it follows", LIMIT, || async {
        let response = of_victim.get_bytes("/v1/kv/writers/0/000000", &[("stale", "")]).await;
        response.map_err(|error| error.to_string())
    })
    .await;

    disk.fill_backing_store();
    let ending = std::cell::RefCell::new(&mut cluster.servers[victim]);
    let ended = || async { ending.borrow_mut().ended().ok_or("still running") };
    let status = eventually("the server exits", LIMIT, ended).await;
    assert!(!status.success(), "expected a failure status, so that a supervisor restarts it: {status}");
    let log = cluster.servers[victim].log();
    assert!(log.contains("Raft log write failed") && log.contains("sync"), "{}", cluster.servers[victim].log_tail());
    assert!(!log.contains("panicked"), "{}", cluster.servers[victim].log_tail());
    writers.journal.until_more(WRITES).await;

    disk.repair();
    cluster.servers[victim].start();
    writers.journal.until_more(WRITES).await;
    let acknowledged = writers.stop().await;
    nothing_is_lost(&cluster.servers, &acknowledged).await;
    println!("summary: {} writes acknowledged around a sync that failed, 0 lost", acknowledged.len());
    cluster.servers[victim].kill();
}
