//! The site's sidebar, from the tables of the manual's index and the list of decisions.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use anyhow::{Result, ensure};
use regex::Regex;

use super::resolve;

pub(super) const INDEX: &str = "docs/README.md";
pub(super) const DECISIONS: &str = "docs/decisions/README.md";
/// The generated page that lists what the manual links to, but its index does not name.
pub(super) const OTHER_FILES: &str = "other-files.md";

/// The pages above the first part. mdBook also serves the first one as `index.html`, so it must be in the root.
const FRONT_PAGES: [(&str, &str); 2] = [("Lictor", "README.md"), ("All pages", INDEX)];

/// `| [Title](path.md) |`
static PAGE_ROW: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^\| \[(.+?)\]\(([^)#]+\.md)\)").expect("the pattern is valid"));
/// `- [0001](path.md): Title`
static DECISION_ITEM: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)^- \[(\d+)\]\(([^)]+)\): (.+)$").expect("the pattern is valid"));

/// The pages that the index and the list of decisions name.
pub(super) struct Summary {
    parts: Vec<Part>,
    /// In the order of their numbers.
    decisions: Vec<Chapter>,
}

/// One table of the index.
struct Part {
    title: String,
    chapters: Vec<Chapter>,
}

struct Chapter {
    title: String,
    /// From the root of the checkout.
    path: String,
}

impl Summary {
    pub(super) fn parse(index: &str, decisions: &str) -> Self {
        Self { parts: parse_parts(index), decisions: parse_decisions(decisions) }
    }

    /// Returns the path of every page.
    pub(super) fn paths(&self) -> BTreeSet<String> {
        let chapters = self.parts.iter().flat_map(|part| &part.chapters).chain(&self.decisions);
        let front_pages = FRONT_PAGES.iter().map(|(_, path)| path.to_string());
        front_pages.chain(chapters.map(|chapter| chapter.path.clone())).collect()
    }

    /// Fails unless every listed page is among `files`, and every page of the manual is listed.
    pub(super) fn check_against(&self, files: &BTreeSet<String>) -> Result<()> {
        let listed = self.paths();

        let missing: Vec<_> = listed.difference(files).collect();
        ensure!(missing.is_empty(), "{INDEX} or {DECISIONS} lists pages that do not exist: {missing:?}");

        let is_manual_page = |path: &&String| path.starts_with("docs/") && path.ends_with(".md");
        let unlisted: Vec<_> = files.difference(&listed).filter(is_manual_page).collect();
        ensure!(unlisted.is_empty(), "add a row to {INDEX}, or a line to {DECISIONS}, for {unlisted:?}");
        Ok(())
    }

    /// Returns mdBook's `SUMMARY.md`. It ends with `other_pages`, because mdBook renders only what it lists.
    pub(super) fn to_markdown(&self, other_pages: &BTreeSet<String>) -> String {
        let mut markdown = String::from("# Summary\n\n");
        for (title, path) in FRONT_PAGES {
            markdown += &format!("[{title}]({path})\n");
        }

        for part in &self.parts {
            markdown += &format!("\n# {}\n\n", part.title);
            for chapter in &part.chapters {
                markdown += &format!("- [{}]({})\n", chapter.title, chapter.path);
                if chapter.path == DECISIONS {
                    for decision in &self.decisions {
                        markdown += &format!("  - [{}]({})\n", decision.title, decision.path);
                    }
                }
            }
        }

        markdown += &format!("- [Other files]({OTHER_FILES})\n");
        for page in other_pages {
            markdown += &format!("  {}\n", list_item(page));
        }
        markdown
    }
}

/// Returns the content of [`OTHER_FILES`].
pub(super) fn other_files_page(other_pages: &BTreeSet<String>) -> String {
    let items: Vec<String> = other_pages.iter().map(|page| list_item(page)).collect();
    format!("# Other files\n\nThe manual links to these files of the repository.\n\n{}\n", items.join("\n"))
}

fn list_item(page: &str) -> String {
    format!("- [`{}`]({page})", page.trim_end_matches(".md"))
}

fn parse_parts(index: &str) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    let mut section = "";
    let mut previous_line = "";

    for line in index.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading;
        } else if line.starts_with("|-") {
            // A section with several tables names each one in its first column.
            let first_column = previous_line.split('|').nth(1).unwrap_or_default().trim();
            let title = if first_column == "page" { section } else { first_column };
            parts.push(Part { title: title.to_owned(), chapters: Vec::new() });
        } else if let Some(row) = PAGE_ROW.captures(line)
            && let Some(path) = resolve(INDEX, &row[2])
            && let Some(part) = parts.last_mut()
        {
            part.chapters.push(Chapter { title: row[1].to_owned(), path });
        }
        previous_line = line;
    }
    parts
}

fn parse_decisions(list: &str) -> Vec<Chapter> {
    let mut decisions = Vec::new();
    for item in DECISION_ITEM.captures_iter(list) {
        if let Some(path) = resolve(DECISIONS, &item[2]) {
            decisions.push(Chapter { title: format!("{}: {}", &item[1], &item[3]), path });
        }
    }

    decisions.sort_by(|left, right| left.path.cmp(&right.path));
    decisions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary() -> Summary {
        let index = "\
## How-to guides
Prose with [a link](prose.md).

| Any platform | task |
|---|---|
| [Watch `tap`](how-to/tap.md) | like [traffic](how-to/traffic.md) |
| [A report](report.yaml) | is no page |

## Project
| page | content |
|---|---|
| [Decisions](decisions/README.md) | reasons |
| [Changelog](../CHANGELOG.md) | changes |
";
        Summary::parse(index, "## Raft\n- [0002](0002-b.md): Second\n## DNS\n- [0001](0001-a.md): First\n")
    }

    #[test]
    fn each_table_is_a_part_and_decisions_are_nested() {
        let expected = "\
# Summary

[Lictor](README.md)
[All pages](docs/README.md)

# Any platform

- [Watch `tap`](docs/how-to/tap.md)

# Project

- [Decisions](docs/decisions/README.md)
  - [0001: First](docs/decisions/0001-a.md)
  - [0002: Second](docs/decisions/0002-b.md)
- [Changelog](CHANGELOG.md)
- [Other files](other-files.md)
  - [`LICENSE`](LICENSE.md)
";
        assert_eq!(summary().to_markdown(&BTreeSet::from(["LICENSE.md".to_owned()])), expected);
    }

    #[test]
    fn index_and_manual_must_have_the_same_pages() {
        let summary = summary();
        let mut files = summary.paths();
        files.extend(["bench/README.md".to_owned(), "docs/images/map.png".to_owned()]);
        summary.check_against(&files).unwrap();

        files.insert("docs/new.md".to_owned());
        assert!(summary.check_against(&files).unwrap_err().to_string().contains("docs/new.md"));

        files.remove("CHANGELOG.md");
        assert!(summary.check_against(&files).unwrap_err().to_string().contains("CHANGELOG.md"));
    }
}
