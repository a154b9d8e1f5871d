//! `cargo xtask docs` and the `site` level: builds the manual as a searchable site with mdBook, and checks its links.
//!
//! ```text
//! the parts' indexes ─> summary ─> pages, with every file that they link to ─> mdBook ─> links
//! ```
//!
//! Invariants
//! - A page has the same path in the site as in the checkout, so one relative link works in both.
//! - Nothing is written to the sources.

mod links;
mod pages;
mod summary;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use self::pages::Checkout;
use self::summary::Summary;
use crate::levels::{Context, Outcome};
use crate::workspace::Workspace;
use crate::{install, process};

/// Files of the checkout, and where mdBook expects each one.
const SETTINGS: [(&str, &str); 3] = [
    ("xtask/site/book.toml", "book.toml"),
    ("xtask/site/site.css", "site.css"),
    ("ui/public/icon.svg", "theme/favicon.svg"),
];

/// Runs the `site` level.
pub(crate) fn test(context: &Context) -> Result<Outcome> {
    build(&context.workspace).map(Outcome::Passed)
}

/// Builds and checks the site. Returns a line that says where it is.
pub(crate) fn build(workspace: &Workspace) -> Result<String> {
    let mdbook = install::mdbook(workspace)?;
    let book = workspace.target_directory().join("site");

    // A page of an earlier build would satisfy a link to a file that has since been deleted.
    if book.exists() {
        fs::remove_dir_all(&book).with_context(|| format!("failed to remove {}", book.display()))?;
    }
    write_sources(workspace, &book)?;
    render(&mdbook, &book)?;

    let html = book.join("html");
    let report = links::check(&html)?;
    for line in &report.broken {
        println!("{line}");
    }
    ensure!(report.broken.is_empty(), "broken links in the site: {}", report.broken.len());

    Ok(format!("{} pages, no broken link: {}", report.pages, html.join("index.html").display()))
}

/// Writes everything that mdBook reads into the directory `book`.
fn write_sources(workspace: &Workspace, book: &Path) -> Result<()> {
    let checkout = Checkout { root: workspace.root.clone(), files: list_files(workspace)? };
    for (source, destination) in SETTINGS {
        write(&book.join(destination), checkout.read(source)?)?;
    }

    let summary = Summary::read(|path| checkout.read(path))?;
    summary.check_against(&checkout.files)?;

    let sources = book.join("src");
    let other_pages = pages::copy_with_linked_files(&checkout, &summary.paths(), &sources)?;
    write(&sources.join(summary::OTHER_FILES), summary::other_files_page(&other_pages))?;
    write(&sources.join("SUMMARY.md"), summary.to_markdown(&other_pages))
}

/// Returns the files that git tracks, and the new ones that it does not ignore.
fn list_files(workspace: &Workspace) -> Result<BTreeSet<String>> {
    let mut git = Command::new("git");
    git.current_dir(&workspace.root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);

    let listing = process::stdout(&mut git)?;
    Ok(listing.split('\0').filter(|path| workspace.root.join(path).is_file()).map(String::from).collect())
}

fn render(mdbook: &Path, book: &Path) -> Result<()> {
    let output = process::capture(Command::new(mdbook).arg("build").arg(book).env("MDBOOK_LOG", "warn"))?;
    let log = String::from_utf8_lossy(&output.stderr);

    // mdBook only warns of a `<placeholder>` outside backticks, which the browser then hides.
    ensure!(output.status.success() && log.trim().is_empty(), "mdBook reported:\n{}", log.trim());
    Ok(())
}

/// Writes a file, and creates its directory first.
fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory).with_context(|| format!("failed to create {}", directory.display()))?;
    fs::write(path, content).with_context(|| format!("failed to write {}", path.display()))
}

/// Returns the path from the root to which a relative `link` on `page` leads, or `None` if it leaves the root.
fn resolve(page: &str, link: &str) -> Option<String> {
    // The site may be served below any prefix, or opened from a disk.
    if link.starts_with('/') {
        return None;
    }

    let mut segments: Vec<&str> = page.split('/').collect();
    segments.pop();

    for segment in link.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop()?;
            }
            name => segments.push(name),
        }
    }
    Some(segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_resolves_from_the_directory_of_its_page() {
        assert_eq!(resolve("docs/manual/tap.md", "../../examples/./shop/").as_deref(), Some("examples/shop"));
        assert_eq!(resolve("README.md", "LICENSE").as_deref(), Some("LICENSE"));
        assert_eq!(resolve("docs/README.md", "../../LICENSE"), None);
        assert_eq!(resolve("README.md", "/LICENSE"), None);
    }
}
