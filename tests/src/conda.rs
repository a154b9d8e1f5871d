//! Third-party binaries that Debian lacks, installed from conda-forge into the cache with `micromamba`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::tools;

/// Installation timeout.
const INSTALL_LIMIT: Duration = Duration::from_secs(300);

/// The path of `executable` from this version of `package`. The first call installs it.
pub fn program(cache: &Path, package: &str, version: &str, executable: &str) -> Result<PathBuf, String> {
    let prefix = cache.join(format!("tools/{package}-{version}"));
    let path = prefix.join("bin").join(executable);
    let _alone = tools::lock(&prefix)?;
    if !path.exists() {
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        tools::run(create.arg(&prefix).arg(format!("{package}={version}")), INSTALL_LIMIT).map_err(|error| {
            format!("failed to install {package} from conda-forge, which needs micromamba: {error}")
        })?;
    }
    Ok(path)
}
