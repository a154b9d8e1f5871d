//! Keeps the manual a short book about one profile and the current release.

use crate::source::{files, read};

const MANUAL: &str = "docs/manual";
/// The manual's index lists this page of the reference as a chapter, so it counts towards the size.
const KNOWN_FAULTS: &str = "docs/reference/known-faults.md";
const MAX_PAGES: usize = 30;
const MAX_WORDS: usize = 25_000;

/// Phrases that name a profile other than `Kubernetes`, in lower case.
const OTHER_PROFILES: [&str; 7] = [
    "consulk8s",
    "profile: lictor",
    "profile `lictor`",
    "no profile",
    "without a profile",
    "other profile",
    "profiles",
];

#[test]
fn manual_stays_within_its_size() {
    let mut pages = files(MANUAL, &["md"]);
    pages.push((KNOWN_FAULTS.to_owned(), read(KNOWN_FAULTS)));
    let words: usize = pages.iter().map(|(_, page)| page.split_whitespace().count()).sum();

    assert!(pages.len() <= MAX_PAGES, "{MANUAL} has {} pages: move a topic to docs/reference", pages.len());
    assert!(words <= MAX_WORDS, "{MANUAL} has {words} words: move a topic to docs/reference, and pack no prose");
}

#[test]
fn manual_names_no_other_profile() {
    let mut violations = Vec::new();
    for (path, page) in files(MANUAL, &["md"]) {
        violations.extend(other_profiles_in(&page).into_iter().map(|phrase| format!("{path}: {phrase}")));
    }

    assert!(violations.is_empty(), "other profiles belong in docs/consul:\n{}", violations.join("\n"));
}

#[test]
fn manual_names_no_release() {
    let changelog = read("CHANGELOG.md");
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    let releases: Vec<&str> = headings.flat_map(versions_in).collect();
    assert!(releases.contains(&"0.1.0"), "the changelog's headings name no releases: update this rule");

    let mut violations = Vec::new();
    for (path, page) in files(MANUAL, &["md"]) {
        for version in versions_in(&page) {
            if releases.contains(&version) {
                violations.push(format!("{path}: {version}"));
            }
        }
    }

    assert!(violations.is_empty(), "write $VERSION, or move the note to CHANGELOG.md:\n{}", violations.join("\n"));
}

#[test]
fn other_profile_is_found_across_lines() {
    assert_eq!(other_profiles_in("Without a\n  profile, or under `ConsulK8s`"), ["consulk8s", "without a profile"]);
    assert!(other_profiles_in("`profile: Kubernetes`, beside consul-k8s").is_empty());
}

#[test]
fn version_is_found_in_a_file_name_but_not_in_an_address() {
    assert_eq!(versions_in("lictor-0.7.0.tgz at 10.0.1.0, since 0.6.0."), ["0.7.0", "0.6.0"]);
}

fn other_profiles_in(page: &str) -> Vec<&'static str> {
    let prose = page.split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase();
    OTHER_PROFILES.into_iter().filter(|phrase| prose.contains(phrase)).collect()
}

/// Returns the numbers that have three parts.
fn versions_in(page: &str) -> Vec<&str> {
    let numbers = page.split(|character: char| !character.is_ascii_digit() && character != '.');
    numbers.map(|number| number.trim_matches('.')).filter(|number| number.split('.').count() == 3).collect()
}
