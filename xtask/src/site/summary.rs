//! The site's sidebar, from the indexes of the documentation's parts and the list of decisions.
//!
//! ```text
//! docs/README.md ─> one index for each part ─> one group for each heading ─> one page for each table row
//! ```

use std::collections::BTreeSet;
use std::sync::LazyLock;

use anyhow::{Result, ensure};
use regex::Regex;

use super::resolve;

/// The page whose table names the index of each part.
const PARTS: &str = "docs/README.md";
const DECISIONS: &str = "design/decisions/README.md";
/// The generated page that lists what the documentation links to, but no index names.
pub(super) const OTHER_FILES: &str = "other-files.md";

/// The pages above the first part. mdBook also serves the first one as `index.html`, so it must be in the root.
const FRONT_PAGES: [(&str, &str); 2] = [("Lictor", "README.md"), ("Where to start", PARTS)];
/// An index must list every page below these directories.
const PAGE_DIRECTORIES: [&str; 2] = ["docs/", "design/"];

/// `| [Title](path.md) |`
static PAGE_ROW: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)^\| \[(.+?)\]\(([^)#]+\.md)\)").expect("the pattern is valid"));
/// `- [0001](path.md): Title`
static DECISION_ITEM: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)^- \[(\d+)\]\(([^)]+)\): (.+)$").expect("the pattern is valid"));

/// The pages that the indexes and the list of decisions name.
pub(super) struct Summary {
    parts: Vec<Part>,
    /// In the order of their numbers.
    decisions: Vec<Chapter>,
}

/// The pages for one kind of reader.
struct Part {
    index: Chapter,
    groups: Vec<Group>,
}

/// The pages under one heading of an index.
struct Group {
    title: String,
    chapters: Vec<Chapter>,
}

#[derive(Clone)]
struct Chapter {
    title: String,
    /// From the root of the checkout.
    path: String,
}

impl Summary {
    /// Reads the indexes with `read`, which takes a path from the root of the checkout.
    pub(super) fn read(read: impl Fn(&str) -> Result<String>) -> Result<Self> {
        let indexes = parse_rows(PARTS, &read(PARTS)?);

        let mut parts = Vec::new();
        for index in &indexes {
            let groups = parse_groups(index, &read(&index.path)?, &indexes);
            parts.push(Part { index: index.clone(), groups });
        }

        Ok(Self { parts, decisions: parse_decisions(&read(DECISIONS)?) })
    }

    /// Returns the path of every page.
    pub(super) fn paths(&self) -> BTreeSet<String> {
        let indexes = self.parts.iter().map(|part| &part.index);
        let pages = self.parts.iter().flat_map(|part| &part.groups).flat_map(|group| &group.chapters);
        let chapters = indexes.chain(pages).chain(&self.decisions);

        let front_pages = FRONT_PAGES.iter().map(|(_, path)| path.to_string());
        front_pages.chain(chapters.map(|chapter| chapter.path.clone())).collect()
    }

    /// Fails unless every listed page is among `files`, and every page of the documentation is listed.
    pub(super) fn check_against(&self, files: &BTreeSet<String>) -> Result<()> {
        let listed = self.paths();

        let missing: Vec<_> = listed.difference(files).collect();
        ensure!(missing.is_empty(), "an index or {DECISIONS} lists pages that do not exist: {missing:?}");

        let unlisted: Vec<_> = files.difference(&listed).filter(|path| needs_listing(path)).collect();
        ensure!(unlisted.is_empty(), "add a row to its part's README.md, or a line to {DECISIONS}, for {unlisted:?}");
        Ok(())
    }

    /// Returns mdBook's `SUMMARY.md`. It ends with `other_pages`, because mdBook renders only what it lists.
    pub(super) fn to_markdown(&self, other_pages: &BTreeSet<String>) -> String {
        let mut markdown = String::from("# Summary\n\n");
        for (title, path) in FRONT_PAGES {
            markdown += &format!("[{title}]({path})\n");
        }

        for part in &self.parts {
            markdown += &format!("\n# {}\n\n- [Overview]({})\n", part.index.title, part.index.path);
            for group in &part.groups {
                markdown += &self.group_markdown(group);
            }
        }

        markdown += &format!("- [Other files]({OTHER_FILES})\n");
        for page in other_pages {
            markdown += &format!("  {}\n", list_item(page));
        }
        markdown
    }

    fn group_markdown(&self, group: &Group) -> String {
        // mdBook shows an entry without a path as a label that folds its pages.
        let mut markdown = format!("- [{}]()\n", group.title);

        for chapter in &group.chapters {
            markdown += &format!("  - [{}]({})\n", chapter.title, chapter.path);
            if chapter.path == DECISIONS {
                for decision in &self.decisions {
                    markdown += &format!("    - [{}]({})\n", decision.title, decision.path);
                }
            }
        }
        markdown
    }
}

impl Chapter {
    /// Whether `other` is in this page's directory, or below it.
    fn shares_directory_with(&self, other: &Self) -> bool {
        self.path.rsplit_once('/').is_some_and(|(directory, _)| other.path.starts_with(&format!("{directory}/")))
    }
}

/// Returns the content of [`OTHER_FILES`].
pub(super) fn other_files_page(other_pages: &BTreeSet<String>) -> String {
    let items: Vec<String> = other_pages.iter().map(|page| list_item(page)).collect();
    format!("# Other files\n\nThe documentation links to these files of the repository.\n\n{}\n", items.join("\n"))
}

fn list_item(page: &str) -> String {
    format!("- [`{}`]({page})", page.trim_end_matches(".md"))
}

fn needs_listing(path: &str) -> bool {
    path.ends_with(".md") && PAGE_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
}

/// Returns the groups of the part whose `index` has the content `markdown`.
fn parse_groups(index: &Chapter, markdown: &str, indexes: &[Chapter]) -> Vec<Group> {
    // An index may refer to a page of another part, but mdBook rejects a page that is listed twice.
    let is_in_another_part = |chapter: &Chapter| {
        indexes.iter().any(|other| other.path != index.path && other.shares_directory_with(chapter))
    };

    let mut groups = Vec::new();
    for section in markdown.split("\n## ").skip(1) {
        let mut chapters = parse_rows(&index.path, section);
        chapters.retain(|chapter| !is_in_another_part(chapter));

        if !chapters.is_empty() {
            groups.push(Group { title: section.lines().next().unwrap_or_default().to_owned(), chapters });
        }
    }
    groups
}

/// Returns the pages with which the table rows in `markdown`, a part of `page`, begin.
fn parse_rows(page: &str, markdown: &str) -> Vec<Chapter> {
    let rows = PAGE_ROW.captures_iter(markdown);
    rows.filter_map(|row| Some(Chapter { title: row[1].to_owned(), path: resolve(page, &row[2])? })).collect()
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

    const MANUAL: &str = "\
# Manual
## Observe
Prose with [a link](prose.md).

| page | task |
|---|---|
| [Watch `tap`](tap.md) | like [traffic](traffic.md) |
| [A report](report.yaml) | is no page |

## In other parts
| page | content |
|---|---|
| [Decisions](../../design/decisions/README.md) | reasons |
";
    const DESIGN: &str = "\
# Design
## Project
| page | content |
|---|---|
| [Decisions](decisions/README.md) | reasons |
| [Changelog](../CHANGELOG.md) | changes |
";

    fn summary() -> Summary {
        let read = |path: &str| {
            let content = match path {
                PARTS => "| [Manual](manual/README.md) | users |\n| [Design](../design/README.md) | developers |\n",
                DECISIONS => "## Raft\n- [0002](0002-b.md): Second\n## DNS\n- [0001](0001-a.md): First\n",
                "docs/manual/README.md" => MANUAL,
                "design/README.md" => DESIGN,
                _ => anyhow::bail!("{path} is no index"),
            };
            Ok(content.to_owned())
        };
        Summary::read(read).unwrap()
    }

    #[test]
    fn each_index_is_a_part_that_lists_its_own_pages() {
        let expected = "\
# Summary

[Lictor](README.md)
[Where to start](docs/README.md)

# Manual

- [Overview](docs/manual/README.md)
- [Observe]()
  - [Watch `tap`](docs/manual/tap.md)

# Design

- [Overview](design/README.md)
- [Project]()
  - [Decisions](design/decisions/README.md)
    - [0001: First](design/decisions/0001-a.md)
    - [0002: Second](design/decisions/0002-b.md)
  - [Changelog](CHANGELOG.md)
- [Other files](other-files.md)
  - [`LICENSE`](LICENSE.md)
";
        assert_eq!(summary().to_markdown(&BTreeSet::from(["LICENSE.md".to_owned()])), expected);
    }

    #[test]
    fn indexes_and_directories_must_have_the_same_pages() {
        let summary = summary();
        let mut files = summary.paths();
        files.extend(["bench/README.md".to_owned(), "docs/images/map.png".to_owned()]);
        summary.check_against(&files).unwrap();

        for unlisted in ["docs/manual/new.md", "design/new.md"] {
            files.insert(unlisted.to_owned());
            assert!(summary.check_against(&files).unwrap_err().to_string().contains(unlisted));
        }

        files.remove("CHANGELOG.md");
        assert!(summary.check_against(&files).unwrap_err().to_string().contains("CHANGELOG.md"));
    }
}
