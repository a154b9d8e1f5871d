//! Rules for the features that cargo resolves.

use std::collections::BTreeSet;
use std::process::Command;

use crate::source::{read, root};

const TEST_FEATURES: [&str; 3] = ["fault-injection", "test-util", "testing"];

/// One line for each package that this selection compiles: its name and version, `|`, and its features.
fn resolve(arguments: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.current_dir(root()).args(["tree", "--locked", "--prefix=none", "--format={p}|{f}"]).args(arguments);
    let output = tree.output().expect("cargo starts");
    assert!(output.status.success(), "cargo tree failed: {}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    lines.lines().filter(|line| !line.is_empty()).map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

fn with_test_features(arguments: &[&str]) -> Vec<String> {
    let has_one = |line: &String| line.split(['|', ',']).any(|feature| TEST_FEATURES.contains(&feature));
    resolve(arguments).into_iter().filter(has_one).collect()
}

#[test]
fn only_tests_enable_test_features() {
    let enabled = with_test_features(&["--workspace", "--edges=no-dev"]);
    assert!(
        enabled.is_empty(),
        "`cargo build --release --workspace` would contain test features; enable them under [dev-dependencies]: {enabled:#?}"
    );
}

/// `cli/src/main.rs` rejects a release build with `fault-injection`, which stands for all test features.
#[test]
fn binary_notices_a_test_target_beside_it() {
    let enabled = with_test_features(&["--package=lictor-cli"]).concat();
    assert!(enabled.contains("fault-injection"), "enable fault-injection under [dev-dependencies] in cli/Cargo.toml");
    assert!(read("cli/src/main.rs").contains("fault_injection::IS_COMPILED_IN"), "the binary has lost its check");
}

#[test]
fn focused_tests_resolve_the_features_of_the_workspace() {
    let beside = ["--package=lictor-cli", "--package=lictor-bench"];
    assert!(read("xtask/src/focused.rs").contains(&format!("{beside:?}")), "xtask selects others: update this rule");
    // Selecting a further package can only add features, and none beyond those of the workspace.
    let differing = &resolve(&beside) - &resolve(&["--workspace"]);
    assert!(
        differing.is_empty(),
        "`cargo xtask unit` would compile these again; add their other features to cli's [dev-dependencies]: {differing:#?}"
    );
}
