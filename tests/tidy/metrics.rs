//! Keeps `docs/reference/metrics.md` in step with the metric names in the sources.

use std::collections::BTreeSet;

use crate::source::{PRODUCT, files, read};

const PAGE: &str = "docs/reference/metrics.md";
/// The default of `telemetry.metrics_prefix`, which the page shows and the sources omit.
const AGENT_PREFIX: &str = "consul.";
/// The prefixes of names that the sources spell out.
const OWN_PREFIXES: [&str; 2] = ["lictor_sidecar_", "lictor_operator_"];
/// A file that holds one of these defines agent metrics.
const REGISTRATIONS: [&str; 3] = [".counter(", ".sample(", "Gauge {"];

#[test]
fn metrics_page_lists_exactly_the_metrics_in_the_sources() {
    let page = read(PAGE);
    let first_cells = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    let documented: BTreeSet<String> = first_cells.map(str::to_owned).collect();
    let defined: BTreeSet<String> = PRODUCT
        .iter()
        .flat_map(|directory| files(directory, &["rs"]))
        .filter(|(path, _)| !path.contains("tests") && !path.contains("/testing"))
        .flat_map(|(_, text)| metric_names(&text))
        .collect();
    let missing: Vec<_> = defined.difference(&documented).collect();
    let obsolete: Vec<_> = documented.difference(&defined).collect();
    assert!(missing.is_empty() && obsolete.is_empty(), "{PAGE} is stale: add {missing:?}, remove {obsolete:?}");
}

#[test]
fn metric_names_are_found_in_calls_tables_and_format_strings() {
    let text = r#"
        metrics.counter("undotted", &[("network", "lan")]);
        let table = [("raft.term", 1), ("Not a metric.", 2)]; // "in.comment"
        format!("lictor_sidecar_open{{way=\"{way}\"}} {}");
    "#;
    assert_eq!(metric_names(text), ["consul.undotted", "consul.raft.term", "lictor_sidecar_open"]);
    assert!(metric_names(r#"read("config.json")"#).is_empty());
}

/// Extracts metric names from the string literals of a source file. Names often reach the registry through a table, so
/// every dotted literal counts in a file that registers metrics.
fn metric_names(text: &str) -> Vec<String> {
    let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let registers = REGISTRATIONS.iter().any(|call| production.contains(call));
    let is_name = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '-' | '.');
    let mut names = Vec::new();
    for line in production.lines().filter_map(|line| line.split("//").next()) {
        let parts: Vec<&str> = line.split('"').collect();
        for pair in parts.chunks_exact(2) {
            let (before, literal) = (pair[0], pair[1]);
            let is_argument = [".counter(", ".sample(", "Gauge { name: "].iter().any(|call| before.ends_with(call));
            let is_dotted = literal.starts_with(char::is_alphabetic)
                && literal.trim_end_matches('.').contains('.')
                && literal.chars().all(is_name);
            if OWN_PREFIXES.iter().any(|prefix| literal.starts_with(prefix)) {
                names.extend(literal.split(|it| !is_name(it)).next().map(str::to_owned));
            } else if is_argument || (registers && is_dotted) {
                names.push(format!("{AGENT_PREFIX}{literal}"));
            }
        }
    }
    names
}
