//! Copies the manual's pages into mdBook's source directory, with every file of the checkout that they link to.
//!
//! A browser would download a manifest or a source file instead of showing it, so each one becomes a page.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use regex::Regex;

use super::{resolve, write};

const IMAGE_EXTENSIONS: [&str; 4] = ["gif", "jpg", "png", "svg"];

/// The path in `](path#anchor)`. It also matches code, but no match there names a file.
static LINK: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\]\(([^)#\s]+)").expect("the pattern is valid"));

/// The files that a page may link to.
pub(super) struct Checkout {
    pub(super) root: PathBuf,
    /// Paths from the root.
    pub(super) files: BTreeSet<String>,
}

/// What a link leads to, which decides how the site shows it.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Markdown,
    Image,
    /// Any other file: a page with one code block.
    Code,
    /// A page that lists the entries.
    Directory,
}

impl Checkout {
    pub(super) fn read(&self, path: &str) -> Result<String> {
        fs::read_to_string(self.root.join(path)).with_context(|| format!("failed to read {path}"))
    }

    /// Returns `None` if the checkout has no such path.
    fn kind(&self, path: &str) -> Option<Kind> {
        if !self.files.contains(path) {
            return (!self.entries(path).is_empty()).then_some(Kind::Directory);
        }

        Some(match extension(path) {
            "md" => Kind::Markdown,
            extension if IMAGE_EXTENSIONS.contains(&extension) => Kind::Image,
            _ => Kind::Code,
        })
    }

    /// Returns the names of the files and directories in `directory`.
    fn entries(&self, directory: &str) -> BTreeSet<&str> {
        let prefix = format!("{directory}/");
        self.files.iter().filter_map(|file| file.strip_prefix(&prefix)?.split('/').next()).collect()
    }
}

impl Kind {
    /// What a path of the checkout gains to name its page.
    fn suffix(self) -> &'static str {
        match self {
            Self::Markdown | Self::Image => "",
            Self::Code => ".md",
            Self::Directory => "/index.md",
        }
    }
}

/// Copies the `listed` pages and all that they lead to into `destination`. Returns the pages that are not listed.
pub(super) fn copy_with_linked_files(
    checkout: &Checkout,
    listed: &BTreeSet<String>,
    destination: &Path,
) -> Result<BTreeSet<String>> {
    let mut pending: Vec<(String, Kind)> = listed.iter().map(|path| (path.clone(), Kind::Markdown)).collect();
    let mut visited = BTreeSet::new();
    let mut other_pages = BTreeSet::new();

    while let Some((path, kind)) = pending.pop() {
        if !visited.insert(path.clone()) {
            continue;
        }

        let page = format!("{path}{}", kind.suffix());
        let content = match kind {
            Kind::Image => fs::read(checkout.root.join(&path)).with_context(|| format!("failed to read {path}"))?,
            Kind::Code => code_page(&path, &checkout.read(&path)?).into(),
            Kind::Markdown => follow_links(checkout, &page, &checkout.read(&path)?, &mut pending).into(),
            Kind::Directory => follow_links(checkout, &page, &directory_page(checkout, &path), &mut pending).into(),
        };
        write(&destination.join(&page), content)?;

        if kind != Kind::Image && !listed.contains(&page) {
            other_pages.insert(page);
        }
    }
    Ok(other_pages)
}

/// Returns `markdown` with each link pointing at its target's page, and adds the targets to `pending`.
fn follow_links(checkout: &Checkout, page: &str, markdown: &str, pending: &mut Vec<(String, Kind)>) -> String {
    let mut rewritten = String::new();
    let mut copied_to = 0;

    for link in LINK.captures_iter(markdown).filter_map(|captures| captures.get(1)) {
        // A link without a target stays as it is, for the check of the built site to report.
        if let Some(target) = resolve(page, link.as_str())
            && let Some(kind) = checkout.kind(&target)
        {
            rewritten += markdown[copied_to..link.end()].trim_end_matches('/');
            rewritten += kind.suffix();
            copied_to = link.end();
            pending.push((target, kind));
        }
    }
    rewritten + &markdown[copied_to..]
}

fn code_page(path: &str, code: &str) -> String {
    let mut fence = String::from("```");
    while code.contains(&fence) {
        fence.push('`');
    }

    // mdBook hides the lines of `rust` blocks that begin with `#`, but highlights `rs` just as well.
    let language = if extension(path).is_empty() { "text" } else { extension(path) };
    format!("# `{path}`\n\n{fence}{language}\n{}\n{fence}\n", code.trim_end())
}

fn directory_page(checkout: &Checkout, directory: &str) -> String {
    let items: Vec<String> = checkout.entries(directory).iter().map(|name| format!("- [`{name}`]({name})")).collect();
    format!("# `{directory}`\n\n{}\n", items.join("\n"))
}

fn extension(path: &str) -> &str {
    Path::new(path).extension().and_then(|extension| extension.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_outside_the_manual_become_pages() {
        let guide = "[a](../bench/README.md#run) [b](../shop/) ![c](map.png) [d](gone.yaml) `[a-z]([0-9])`";
        let files = [
            ("docs/guide.md", guide),
            ("docs/map.png", "pixels"),
            ("bench/README.md", "[back](../docs/guide.md) [license](../LICENSE)"),
            ("LICENSE", "```\n"),
            ("shop/shop.yaml", "kind: Pod\n"),
            ("unlinked.md", ""),
        ];
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            write(&root.path().join(path), content).unwrap();
        }
        let checkout = Checkout { root: root.path().into(), files: files.map(|(path, _)| path.to_owned()).into() };

        let site = tempfile::tempdir().unwrap();
        let other_pages = copy_with_linked_files(&checkout, &["docs/guide.md".to_owned()].into(), site.path()).unwrap();

        let read = |path: &str| fs::read_to_string(site.path().join(path)).unwrap();
        assert_eq!(
            Vec::from_iter(other_pages),
            ["LICENSE.md", "bench/README.md", "shop/index.md", "shop/shop.yaml.md"]
        );
        assert_eq!(read("docs/guide.md"), guide.replace("shop/", "shop/index.md"));
        assert_eq!(read("docs/map.png"), "pixels");
        assert_eq!(read("shop/index.md"), "# `shop`\n\n- [`shop.yaml`](shop.yaml.md)\n");
        assert_eq!(read("shop/shop.yaml.md"), "# `shop/shop.yaml`\n\n```yaml\nkind: Pod\n```\n");
        assert_eq!(read("LICENSE.md"), "# `LICENSE`\n\n````text\n```\n````\n");
    }
}
