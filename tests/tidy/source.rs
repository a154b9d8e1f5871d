//! Reads the repository's files for the rules.

use std::fs;
use std::path::{Path, PathBuf};

/// The directories that hold production code.
pub(crate) const PRODUCT: &[&str] = &["crates", "server", "sidecar", "gateway", "operator", "plugin", "crds", "cli"];

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("tests/ is at the root").to_owned()
}

pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("failed to read {path}: {error}"))
}

/// Fails when a path that a rule names is gone, so that a rename cannot disarm the rule.
pub(crate) fn assert_exists(path: &str) {
    assert!(root().join(path).exists(), "a tidy rule names {path}, which does not exist: update the rule");
}

/// Every file below `directory` with one of these extensions, as (path from the root, content).
pub(crate) fn files(directory: &str, extensions: &[&str]) -> Vec<(String, String)> {
    assert_exists(directory);
    let (root, mut found, mut open) = (root(), Vec::new(), vec![root().join(directory)]);
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            if path.is_dir() {
                if !matches!(name.as_str(), "target" | ".git" | "node_modules" | "dist") {
                    open.push(path);
                }
            } else if path.extension().is_some_and(|it| extensions.iter().any(|one| it == *one))
                && let Ok(text) = fs::read_to_string(&path)
            {
                let shown = path.strip_prefix(&root).expect("below the root").to_string_lossy().into_owned();
                found.push((shown, text));
            }
        }
    }
    found.sort();
    found
}

/// Whether only tests compile this file.
pub(crate) fn is_test_code(path: &str) -> bool {
    ["tests.rs", "/testing.rs"].iter().any(|end| path.ends_with(end))
        || ["/tests/", "/testing/"].iter().any(|directory| path.contains(directory))
}

/// The Rust files below `directory` that the product compiles, as (path, code without comments and test modules).
pub(crate) fn production_code(directory: &str) -> Vec<(String, String)> {
    let sources = files(directory, &["rs"]).into_iter().filter(|(path, _)| !is_test_code(path));
    let code = |text: &str| {
        production_lines(text).iter().map(|(_, line)| without_comment(line)).collect::<Vec<_>>().join("\n")
    };
    sources.map(|(path, text)| (path, code(&text))).collect()
}

fn without_comment(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

/// The production lines below `directories` that hold one of `words` outside of comments.
fn uses(directories: &[&str], words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in directories.iter().flat_map(|directory| files(directory, &["rs"])) {
        if is_test_code(&path) {
            continue;
        }
        for (number, line) in production_lines(&text) {
            let line = without_comment(line);
            if words.iter().any(|word| line.contains(word)) {
                found.push(format!("{path}:{number}: {}", line.trim()));
            }
        }
    }
    found
}

/// Asserts that no production line below `directories` holds one of `words`, except below the `allowed` paths.
pub(crate) fn must_be_absent(directories: &[&str], words: &[&str], allowed: &[&str], rule: &str) {
    allowed.iter().for_each(|path| assert_exists(path));
    let found: Vec<_> = uses(directories, words)
        .into_iter()
        .filter(|line| !allowed.iter().any(|path| line.starts_with(path)))
        .collect();
    assert!(found.is_empty(), "{rule}:\n{}", found.join("\n"));
}

/// The numbered lines of a formatted Rust file, without its inline `#[cfg(test)]` modules.
fn production_lines(text: &str) -> Vec<(usize, &str)> {
    let lines: Vec<&str> = text.lines().collect();
    let (mut production, mut at) = (Vec::new(), 0);
    while at < lines.len() {
        let item = lines[at + 1..].iter().find(|line| !line.starts_with("#["));
        let opens_module = |line: &&str| line.ends_with('{') && line.split(' ').take(2).any(|word| word == "mod");
        if lines[at] == "#[cfg(test)]" && item.is_some_and(opens_module) {
            at += lines[at..].iter().position(|line| *line == "}").expect("the module is closed");
        } else {
            production.push((at + 1, lines[at]));
        }
        at += 1;
    }
    production
}

#[test]
fn only_inline_test_modules_are_skipped() {
    let text = "#[cfg(test)]\nmod declared;\nfn a() {}\n#[cfg(test)]\nmod tests {\n    fn b() {\n    }\n}\nfn c() {}\n";
    assert_eq!(production_lines(text), [(1, "#[cfg(test)]"), (2, "mod declared;"), (3, "fn a() {}"), (9, "fn c() {}")]);
}

#[test]
#[should_panic(expected = "which does not exist")]
fn a_rule_that_allows_a_missing_path_fails() {
    must_be_absent(&["crds"], &["no such word"], &["crds/src/gone.rs"], "");
}

#[test]
#[should_panic(expected = "which does not exist")]
fn a_rule_that_searches_a_missing_path_fails() {
    must_be_absent(&["crates/gone"], &["no such word"], &[], "");
}
