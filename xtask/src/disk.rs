//! Frees and checks disk space before a run builds, because a full disk fails it half an hour later with a linker error.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::process;
use crate::workspace::Workspace;

/// What `cargo xtask test` leaves in an empty cache, and so the least that `--full` needs. The README states it too.
const COMPLETE_RUN_GB: u64 = 20;
const GB: u64 = 1_000_000_000;
/// How long a crate's incremental state stays after its last compilation.
const INCREMENTAL_AGE_MAX: Duration = Duration::from_secs(2 * 24 * 60 * 60);

/// Removes old incremental state, which cargo never does. Each version, profile and set of features has its own.
pub(crate) fn prune_incremental(target_directory: &Path) {
    let entries = |directory: &Path| std::fs::read_dir(directory).into_iter().flatten().flatten();

    for state in entries(target_directory).flat_map(|profile| entries(&profile.path().join("incremental"))) {
        let modified = state.metadata().and_then(|metadata| metadata.modified());
        let is_old = modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > INCREMENTAL_AGE_MAX));

        if is_old && let Err(error) = std::fs::remove_dir_all(state.path()) {
            println!("    failed to remove {}: {error}", state.path().display());
        }
    }
}

/// Fails unless the file system of the build has room for what the complete run still adds.
pub(crate) fn check_space(workspace: &Workspace) -> Result<()> {
    // It is in the cache, unless `CARGO_TARGET_DIR` is set.
    let build = workspace.target_directory();
    std::fs::create_dir_all(&build).with_context(|| format!("failed to create {}", build.display()))?;

    let listing = process::stdout(Command::new("df").arg("-Pk").arg(&build))?;
    let free = free_bytes(&listing).context("failed to parse the output of df")?;
    // Adding up a warm cache takes seconds, and cannot change the result here.
    if free >= COMPLETE_RUN_GB * GB {
        return Ok(());
    }

    // du fails if a file vanishes or is unreadable, but still prints the total. It counts no directory twice.
    let usage = process::capture(Command::new("du").arg("-sckH").args([&workspace.cache, &build]))?;
    let used = total_bytes(&String::from_utf8_lossy(&usage.stdout)).context("failed to parse the output of du")?;
    check(&build, free, used)
}

fn check(build: &Path, free: u64, used: u64) -> Result<()> {
    ensure!(
        free + used >= COMPLETE_RUN_GB * GB,
        "the tests need {COMPLETE_RUN_GB} GB, of which they have {:.1} GB, and {} has {:.1} GB free: free some space, \
         set LICTOR_CACHE to a directory on a larger disk, or run `cargo xtask test --quick`",
        used as f64 / GB as f64,
        build.display(),
        free as f64 / GB as f64,
    );
    Ok(())
}

/// Parses `df -Pk`. The free space precedes the percentage, and the names around them may have spaces.
fn free_bytes(listing: &str) -> Option<u64> {
    let fields: Vec<&str> = listing.lines().last()?.split_whitespace().collect();
    let pair = fields.windows(2).find(|pair| pair[1].ends_with('%'))?;
    Some(pair[0].parse::<u64>().ok()? * 1024)
}

/// Parses the last line of `du -ck`.
fn total_bytes(usage: &str) -> Option<u64> {
    let field = usage.lines().last()?.split_whitespace().next()?;
    Some(field.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_incremental_state_is_pruned() {
        let target = tempfile::tempdir().unwrap();
        let [old, recent, other] = ["debug/incremental/old", "debug/incremental/recent", "debug/build/old"]
            .map(|path| target.path().join(path));
        for (path, age) in [(&old, 2), (&recent, 0), (&other, 2)] {
            std::fs::create_dir_all(path).unwrap();
            let modified = path.metadata().unwrap().modified().unwrap() - INCREMENTAL_AGE_MAX * age;
            std::fs::File::open(path).unwrap().set_modified(modified).unwrap();
        }

        prune_incremental(target.path());

        assert_eq!([old, recent, other].map(|path| path.exists()), [false, true, true]);
    }

    #[test]
    fn warm_cache_counts_towards_the_space() {
        let cache = Path::new("/cache");
        assert!(check(cache, 5 * GB, 15 * GB).is_ok());

        let error = check(cache, 5 * GB, 14 * GB).unwrap_err().to_string();
        assert!(error.contains("20 GB, of which they have 14.0 GB, and /cache has 5.0 GB free"), "{error}");
    }

    #[test]
    fn free_space_is_found_after_a_name_with_spaces() {
        let listing = "Filesystem 1024-blocks Used Available Capacity Mounted on\n//host/my share 900 600 300 67% /\n";
        assert_eq!(free_bytes(listing), Some(300 * 1024));
    }
}
