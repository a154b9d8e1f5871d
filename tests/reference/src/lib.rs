//! Support for the tests that compare with committed files: the generated pages in `docs/reference`, and golden files.

mod commands;
pub mod golden;

use std::path::{Path, PathBuf};
use std::{env, fs};

pub use commands::Commands;

/// A generated page that is committed to the repository.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The page's path from the repository root.
    pub path: &'a str,
    /// What to edit in order to change the page.
    pub source: &'a str,
    /// The arguments of `cargo xtask unit` that run the generator.
    pub test: &'a str,
}

impl Page<'_> {
    /// Compares the committed page with `body`. If `LICTOR_BLESS` is set, rewrites the page first.
    ///
    /// # Panics
    /// The page is stale, or cannot be read or written.
    pub fn check(self, body: &str) {
        let Self { path, source, test } = self;
        let regenerate = format!("LICTOR_BLESS=1 cargo xtask unit {test}");
        let generated = format!("<!-- Generated from {source} by `{regenerate}`. Do not edit. -->\n\n{body}");
        if env::var_os("LICTOR_BLESS").is_some() {
            fs::write(absolute(path), &generated).unwrap_or_else(|error| panic!("failed to write {path}: {error}"));
        }
        assert!(read(path) == generated, "{path} is stale: run `{regenerate}`");
    }
}

/// Reads a file, given its path from the repository root.
///
/// # Panics
/// The file cannot be read.
pub fn read(path: &str) -> String {
    fs::read_to_string(absolute(path)).unwrap_or_else(|error| panic!("failed to read {path}: {error}"))
}

/// Formats the first two lines of a Markdown table.
pub fn header(titles: &[&str]) -> String {
    format!("{}|{}\n", row(titles), "---|".repeat(titles.len()))
}

/// Formats one row of a Markdown table.
pub fn row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('\n', " ").replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

fn absolute(from_root: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(from_root)
}
