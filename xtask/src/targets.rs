//! Test target discovery from `cargo metadata`.
//!
//! Invariants
//! - Every test target runs in some level: those of the system packages in the level that claims them, all others in `unit`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::process;
use crate::workspace::Workspace;

/// The packages whose test targets have levels of their own.
pub(crate) const SYSTEM_PACKAGES: [&str; 3] = ["lictor-tests", "lictor-simulation", "lictor-tidy"];

/// Returns cargo's description of the workspace's packages.
pub(crate) fn metadata(workspace: &Workspace) -> Result<Value> {
    let metadata = process::stdout(workspace.cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    serde_json::from_str(&metadata).context("failed to parse cargo metadata")
}

/// Returns cargo's target selection flags for the unit level. `claimed` are the targets that other levels run.
pub(crate) fn discover(workspace: &Workspace, claimed: &[&str]) -> Result<Vec<String>> {
    unit_flags(&metadata(workspace)?, claimed)
}

fn unit_flags(metadata: &Value, claimed: &[&str]) -> Result<Vec<String>> {
    let mut flags = BTreeSet::new();
    for package in metadata["packages"].as_array().context("cargo metadata lists no packages")? {
        for target in package["targets"].as_array().into_iter().flatten() {
            let name = target["name"].as_str().unwrap_or_default();
            match target["kind"][0].as_str() {
                Some("test") if SYSTEM_PACKAGES.iter().any(|system| package["name"] == *system) => ensure!(
                    claimed.contains(&name),
                    "no level runs the test target {name:?}; add one in xtask/src/levels.rs"
                ),
                Some("test") => {
                    // Cargo selects targets by name across the workspace.
                    ensure!(
                        !claimed.contains(&name),
                        "the test target {name:?} of {} has the name of a system test; rename it",
                        package["name"]
                    );
                    flags.insert(format!("--test={name}"));
                }
                Some(kind @ ("example" | "bench")) if target["test"] == true => {
                    flags.insert(format!("--{kind}={name}"));
                }
                _ => {}
            }
        }
    }
    Ok(["--lib", "--bins"].map(String::from).into_iter().chain(flags).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn flags(tests: &[(&str, &str)]) -> Result<Vec<String>> {
        let package = |&(package, name)| json!({ "name": package, "targets": [{ "name": name, "kind": ["test"] }] });
        unit_flags(&json!({ "packages": tests.iter().map(package).collect::<Vec<_>>() }), &["cluster"])
    }

    #[test]
    fn crate_tests_belong_to_the_unit_level() {
        let unit = flags(&[("a", "integration"), ("b", "integration"), ("b", "pool"), (SYSTEM_PACKAGES[0], "cluster")]);
        assert_eq!(unit.unwrap(), ["--lib", "--bins", "--test=integration", "--test=pool"]);
    }

    #[test]
    fn unclaimed_system_test_is_an_error() {
        assert!(flags(&[(SYSTEM_PACKAGES[0], "upgrade")]).unwrap_err().to_string().contains("no level runs"));
    }

    #[test]
    fn crate_test_named_like_a_system_test_is_an_error() {
        assert!(flags(&[("a", "cluster")]).unwrap_err().to_string().contains("rename it"));
    }
}
