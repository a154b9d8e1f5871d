//! A small file system under a server's data directory.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use lictor_tests::process::START_LIMIT;
use lictor_tests::{TestCluster, eventually};

/// A tmpfs mount, unmounted on drop, even if the test fails.
pub(crate) struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs over `directory`, preserving its contents. Fails where mounting is not possible.
    pub(crate) fn under(directory: &Path, bytes: u64) -> Result<Self, String> {
        let aside = directory.with_extension("aside");
        std::fs::rename(directory, &aside).map_err(|error| error.to_string())?;
        std::fs::create_dir(directory).map_err(|error| error.to_string())?;
        let mounted = run(Command::new("mount")
            .args(["-t", "tmpfs", "-o"])
            .arg(format!("size={bytes}"))
            .args(["tmpfs".as_ref(), directory.as_os_str()]))
        .map(|()| Self(directory.to_owned()))?;
        run(Command::new("cp").args(["-a", "--sparse=never"]).arg(aside.join(".")).arg(directory))?;
        Ok(mounted)
    }

    /// Restarts all servers, each on a disk of its own.
    pub(crate) async fn under_servers(cluster: &mut TestCluster, bytes: u64) -> Result<Vec<Self>, String> {
        let mut disks = Vec::new();
        for server in &mut cluster.servers {
            server.kill();
            disks.push(Self::under(&cluster.directory.path().join(&server.name), bytes)?);
            server.start();
        }

        for agent in cluster.servers.iter().chain([&cluster.client]) {
            let client = agent.client();
            let write =
                async || client.put_bytes("/v1/kv/first", &[], Bytes::new()).await.map_err(|error| error.to_string());
            eventually("a first write", START_LIMIT, write).await;
        }
        Ok(disks)
    }

    /// Includes the files that are removed but still open.
    pub(crate) fn used_bytes(&self) -> u64 {
        let usage = rustix::fs::statvfs(&self.0).expect("a mounted file system");
        (usage.f_blocks - usage.f_bfree) * usage.f_frsize
    }

    /// Fills the remaining space.
    pub(crate) fn fill(&self) {
        let mut ballast = File::create(self.0.join("ballast")).expect("a file");
        for size in [1024 * 1024, 4096] {
            while ballast.write_all(&vec![1; size]).is_ok() {}
        }
    }

    /// Fills all but `bytes`, so that a larger file fails in its middle.
    pub(crate) fn fill_all_but(&self, bytes: u64) {
        let usage = rustix::fs::statvfs(&self.0).expect("a mounted file system");
        let ballast = File::create(self.0.join("ballast")).expect("a file");
        let length = usage.f_bavail * usage.f_frsize - bytes;
        rustix::fs::fallocate(ballast, rustix::fs::FallocateFlags::empty(), 0, length).expect("the space is free");
    }

    /// Frees the space taken by `fill`.
    pub(crate) fn free(&self) {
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
