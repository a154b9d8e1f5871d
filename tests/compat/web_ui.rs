//! The web UI: checks the embedded files against their sources, and runs a real browser against an agent.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::{clients, tools};

/// The management token of the agent under test.
const TOKEN: &str = "2f6c1a9e-0000-4000-8000-000000000001";
/// Timeout for one build step.
const STEP_LIMIT: Duration = Duration::from_secs(120);

/// Returns the agent's configuration, in addition to `-dev`.
pub(crate) fn configuration() -> String {
    format!("acl {{ enabled = true default_policy = \"deny\" tokens {{ initial_management = {TOKEN:?} }} }}")
}

/// A copy of the UI sources with their npm packages.
pub(crate) struct WebUi {
    home: PathBuf,
}

impl WebUi {
    /// Copies the sources into the cache, once per test run, so that nothing writes to the source tree.
    pub(crate) fn prepare(cache: &Path) -> Result<Self, String> {
        static COPIED: OnceLock<Result<(), String>> = OnceLock::new();
        let home = cache.join("ui");
        COPIED.get_or_init(|| Self::copy_sources(&home)).clone()?;
        Ok(Self { home })
    }

    fn copy_sources(home: &Path) -> Result<(), String> {
        clients::install_packages(&sources(), home)?;
        for name in ["package.json", "index.html", "tsconfig.json", "vite.config.ts", "src", "public", "browser"] {
            tools::run(Command::new("rm").arg("-rf").arg(home.join(name)), STEP_LIMIT)?;
            tools::run(Command::new("cp").arg("-r").args([sources().join(name), home.join(name)]), STEP_LIMIT)?;
        }
        Ok(())
    }

    /// Runs the type check and unit tests, and verifies that the embedded files match a fresh build.
    pub(crate) fn check(&self) -> Result<(), String> {
        for step in ["check", "test", "build"] {
            tools::run(Command::new("npm").current_dir(&self.home).args(["run", step]), STEP_LIMIT)?;
        }
        let [built, carried] = [self.home.join("dist"), sources().join("dist")].map(|directory| files(&directory));
        let (built, carried) = (built?, carried?);
        let differing: Vec<&String> =
            built.keys().chain(carried.keys()).filter(|name| built.get(*name) != carried.get(*name)).collect();
        if differing.is_empty() {
            return Ok(());
        }
        Err(format!("ui/dist is not what the sources give ({differing:?}): run `npm ci && npm run build` in ui"))
    }

    /// Runs the browser suite. Returns the number of tests that passed.
    pub(crate) fn run_browser(&self, agent: &str) -> Result<usize, String> {
        let mut suite = Command::new("node");
        suite.current_dir(&self.home).args(["--test-reporter=tap", "browser/suite.js"]);
        suite.env("CONSUL_HTTP_ADDR", agent).env("CONSUL_HTTP_TOKEN", TOKEN);

        // The twin opens every page once for each of its requests.
        clients::run_node(&mut suite, Duration::from_secs(lictor_tests::sized(600, 1_800)))
    }
}

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../ui")
}

/// The files of a directory by name.
fn files(directory: &Path) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let mut found = BTreeMap::new();
    let shown = |error: std::io::Error| format!("{}: {error}", directory.display());
    for entry in std::fs::read_dir(directory).map_err(shown)? {
        let entry = entry.map_err(shown)?;
        found.insert(entry.file_name().to_string_lossy().into_owned(), std::fs::read(entry.path()).map_err(shown)?);
    }
    Ok(found)
}
