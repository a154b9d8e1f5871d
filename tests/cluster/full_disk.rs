//! The leader's disk fills up, on a real file system.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use lictor_tests::{TestCluster, eventually, skipped};

use crate::journal::{Writers, everything, nothing_is_lost, write_large_values};

/// Room for the log's segment, its spare, and one more, of 64 MiB each.
const DISK_BYTES: u64 = 220 * 1024 * 1024;
/// Timeout for the log to fill its segment and for the cluster to react.
const DISK_LIMIT: Duration = Duration::from_secs(30);
/// Acknowledged writes in each phase.
const WRITES: u64 = 200;

/// A tmpfs mount, unmounted on drop, even if the test fails.
struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs over `directory`, preserving its contents. Fails where mounting is not possible.
    fn under(directory: &Path) -> Result<Self, String> {
        let aside = directory.with_extension("aside");
        std::fs::rename(directory, &aside).map_err(|error| error.to_string())?;
        std::fs::create_dir(directory).map_err(|error| error.to_string())?;
        let mounted = run(Command::new("mount")
            .args(["-t", "tmpfs", "-o"])
            .arg(format!("size={DISK_BYTES}"))
            .args(["tmpfs".as_ref(), directory.as_os_str()]))
        .map(|()| Self(directory.to_owned()))?;
        run(Command::new("cp").args(["-a", "--sparse=never"]).arg(aside.join(".")).arg(directory))?;
        Ok(mounted)
    }

    /// Fills the remaining space.
    fn fill(&self) {
        let mut ballast = File::create(self.0.join("ballast")).expect("a file");
        for size in [1024 * 1024, 4096] {
            while ballast.write_all(&vec![1; size]).is_ok() {}
        }
    }

    /// Frees the space taken by `fill`.
    fn free(&self) {
        std::fs::remove_file(self.0.join("ballast")).expect("the ballast file is deleted");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazy unmount: the server may still be running.
        if let Err(error) = run(Command::new("umount").arg("-l").arg(&self.0)) {
            eprintln!("{} stays mounted: {error}", self.0.display());
        }
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()) }
}

/// Consul #665: a full disk crashed the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_disk_steps_down_and_loses_no_write() {
    let mut cluster = TestCluster::start(3).await;
    let victim = cluster.leader().await;
    cluster.servers[victim].terminate();
    let disk = match Disk::under(&cluster.directory.path().join(&cluster.servers[victim].name)) {
        Ok(disk) => disk,
        Err(reason) => return skipped("a full disk", &reason),
    };
    cluster.servers[victim].start();
    let client = cluster.client.client();
    let of_victim = cluster.servers[victim].client();
    transfer_leadership(&cluster, victim).await;

    let writers = Writers::start(&client);
    writers.journal.until_more(WRITES).await;
    disk.fill();
    let growing = write_large_values(&client, 1);
    let logged = |message: &'static str| {
        let server = &cluster.servers[victim];
        eventually("the server logs that its disk is full", DISK_LIMIT, move || async move {
            let text = server.log();
            if text.contains(message) { Ok(()) } else { Err(server.log_tail()) }
        })
    };
    logged("the disk is nearly full: rejecting new writes").await;
    eventually("a different leader", DISK_LIMIT, || async {
        let leader = cluster.leader().await;
        if leader == victim { Err("the full one") } else { Ok(()) }
    })
    .await;
    writers.journal.until_more(WRITES).await;
    logged("the disk is full: Raft log writes are blocked until space is free").await;
    drop(growing);
    writers.journal.until_more(WRITES).await;
    let stale = everything(&of_victim, &[("recurse", ""), ("stale", "")]).await;
    assert!(stale.len() as u64 >= WRITES, "the full server returns {} entries only", stale.len());

    disk.free();
    let acknowledged = writers.stop().await;
    eventually("the server catches up", DISK_LIMIT, || async {
        let stored = everything(&of_victim, &[("recurse", ""), ("stale", "")]).await;
        match acknowledged.iter().find(|(key, value)| stored.get(*key) != Some(value)) {
            Some((key, _)) => Err(format!("{key} was acknowledged and is not there")),
            None => Ok(()),
        }
    })
    .await;
    transfer_leadership(&cluster, victim).await;
    nothing_is_lost(&cluster.servers, &acknowledged).await;
    for server in &mut cluster.servers {
        assert!(server.ended().is_none() && !server.log().contains("panicked"), "{} exited or panicked", server.name);
    }
    println!("summary: {} writes acknowledged around a full disk, 0 lost", acknowledged.len());
}

/// Transfers leadership to this server.
async fn transfer_leadership(cluster: &TestCluster, position: usize) {
    let server = &cluster.servers[position];
    let (own, client) = (server.client(), cluster.client.client());
    eventually("the server becomes leader", DISK_LIMIT, || async {
        if cluster.leader().await == position {
            return Ok(());
        }
        let itself =
            own.get_json::<serde_json::Value>("/v1/agent/self", &[]).await.map_err(|error| error.to_string())?;
        let id = itself.0["Config"]["NodeID"].as_str().unwrap_or_default().to_owned();
        let moved = client.put_bytes("/v1/operator/raft/transfer-leader", &[("id", &id)], Bytes::new()).await;
        moved.map_err(|error| error.to_string())?;
        Err("transfer requested".to_owned())
    })
    .await;
}
