//! Rules that keep the documentation in step with the tree.

use std::path::Path;

use crate::source::{assert_exists, files, read, root};

const REGRESSIONS: &str = "design/testing.md";
const DECISION_INDEX: &str = "design/decisions/README.md";

#[test]
fn listed_regressions_have_their_tests() {
    let page = read(REGRESSIONS);
    let named = tests_named_in(&page);
    assert!(named.len() >= 40, "{REGRESSIONS} names only {} tests", named.len());
    let rows = page.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| Fault "));
    let mut unmatched = Vec::new();
    for row in rows {
        let headers: Vec<String> = tests_named_in(row).into_iter().map(|(path, name)| header(path, name)).collect();
        assert!(!headers.is_empty(), "no test is named for {row}");
        unmatched.extend(fault_ids(row).into_iter().filter(|id| !headers.iter().any(|it| it.contains(id.as_str()))));
    }
    assert!(unmatched.is_empty(), "no test of their rows has these in its name or comment: {unmatched:?}");
}

#[test]
fn every_listed_cve_has_a_test_or_a_reason() {
    let page = read("design/cves.md");
    let rows: Vec<&str> = page.lines().filter(|line| line.starts_with("| CVE-")).collect();
    assert!(rows.len() >= 34, "only {} CVEs are listed", rows.len());
    for row in rows {
        let headers: Vec<String> = tests_named_in(row).into_iter().map(|(path, name)| header(path, name)).collect();
        assert!(!headers.is_empty() || row.contains("| Does not apply: "), "no test and no reason in {row}");
    }
}

/// The `path::name` pairs in backticks.
fn tests_named_in(text: &str) -> Vec<(&str, &str)> {
    text.split('`').skip(1).step_by(2).filter_map(|it| it.split_once("::")).filter(|it| it.0.ends_with(".rs")).collect()
}

/// What identifies the faults of a row: bug numbers and commits, or else its first word and year.
fn fault_ids(row: &str) -> Vec<String> {
    let fault = row.trim_start_matches("| ").split(" |").next().unwrap_or_default();
    let words: Vec<&str> = fault.split([' ', ',', '(', ')']).filter(|word| !word.is_empty()).collect();
    let is_commit = |word: &str| word.len() == 8 && word.chars().all(|it| it.is_ascii_hexdigit());
    let numbers = words.iter().filter(|word| word.starts_with('#') || is_commit(word));
    let mut ids: Vec<&str> = numbers.map(|word| word.trim_start_matches('#')).collect();
    if ids.is_empty() {
        ids.extend(words.first().and_then(|word| word.split('.').next()));
        ids.extend(words.iter().find(|word| word.len() == 4 && word.starts_with("20")));
    }
    ids.into_iter().map(str::to_lowercase).collect()
}

/// The name, attributes and comment of a test, in lower case. Fails if there is no such test.
fn header(path: &str, name: &str) -> String {
    let text = read(path);
    let start = text.find(&format!("fn {name}(")).unwrap_or_else(|| panic!("{path} has no test {name}"));
    let above = text[..start].rsplit('\n').skip(1).map(str::trim);
    let above: Vec<&str> = above.take_while(|line| line.starts_with("///") || line.starts_with("#[")).collect();
    assert!(above.iter().any(|line| line.starts_with("#[") && line.contains("test")), "{path}: {name} is not a test");
    format!("{name} {}", above.join(" ")).to_lowercase()
}

#[test]
fn every_decision_has_its_four_parts_and_is_in_the_index() {
    let index = read(DECISION_INDEX);
    for (path, text) in files("design/decisions", &["md"]).into_iter().filter(|(path, _)| path != DECISION_INDEX) {
        assert!(index.contains(path.trim_start_matches("design/decisions/")), "{DECISION_INDEX} lacks {path}");
        for part in ["## Context", "## Decision", "## Consequences", "## What would change our mind"] {
            assert!(text.contains(part), "{path} lacks {part:?}");
        }
    }
}

#[test]
fn code_map_has_one_row_per_crate() {
    let text = read("ARCHITECTURE.md");
    let rows: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    rows.iter().for_each(|path| assert_exists(path));
    for (manifest, _) in files(".", &["toml"]) {
        if let Some(directory) = manifest.strip_suffix("/Cargo.toml") {
            assert!(rows.contains(&directory), "ARCHITECTURE.md has no row for {directory}");
        }
    }
}

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for (path, text) in files(".", &["md"]) {
        let directory = root().join(Path::new(&path).parent().unwrap_or(Path::new("")));
        let prose: String = text.split('`').step_by(2).collect();
        let targets = prose.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        let is_broken = |target: &&str| !target.contains("://") && !directory.join(target).exists();
        broken.extend(targets.filter(is_broken).map(|target| format!("{path}: {target}")));
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}
