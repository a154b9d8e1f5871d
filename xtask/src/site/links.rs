//! Checks that every link and image of the built site leads to a file, and every `#anchor` to an element.
//!
//! Links to other sites are not followed, so the result does not depend on the network.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use percent_encoding::percent_decode_str;
use regex::Regex;

use super::resolve;

/// An opening tag. mdBook escapes every `<` of prose and code, so an example of HTML does not match.
static TAG: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"<[a-z](?:[^>"]|"[^"]*")*>"#).expect("the pattern is valid"));
static ATTRIBUTE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#" (id|href|src)="([^"]*)""#).expect("the pattern is valid"));

/// The result of a check.
pub(super) struct Report {
    pub(super) pages: usize,
    /// One line for each broken link, with its page and the cause.
    pub(super) broken: Vec<String>,
}

/// What one file of the site offers and refers to. Both are empty unless it is HTML.
#[derive(Default)]
struct SiteFile {
    anchors: BTreeSet<String>,
    links: BTreeSet<String>,
}

/// Checks the site in the directory `root`.
pub(super) fn check(root: &Path) -> Result<Report> {
    let mut files = BTreeMap::new();
    read_directory(root, "", &mut files)?;

    // mdBook's page for a missing file links to the server's root.
    files.remove("404.html");

    let mut broken = Vec::new();
    for (page, file) in &files {
        for link in &file.links {
            if let Some(cause) = why_broken(&files, page, link) {
                broken.push(format!("{page}: {link}: {cause}"));
            }
        }
    }

    Ok(Report { pages: files.keys().filter(|path| path.ends_with(".html")).count(), broken })
}

/// Adds the files below `directory` to `files`, each under `prefix` and its path from there.
fn read_directory(directory: &Path, prefix: &str, files: &mut BTreeMap<String, SiteFile>) -> Result<()> {
    for entry in fs::read_dir(directory).with_context(|| format!("failed to list {}", directory.display()))? {
        let entry = entry?;
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());

        if entry.file_type()?.is_dir() {
            read_directory(&entry.path(), &format!("{path}/"), files)?;
        } else if path.ends_with(".html") {
            let html = fs::read_to_string(entry.path()).with_context(|| format!("failed to read {path}"))?;
            files.insert(path, parse(&html));
        } else {
            files.insert(path, SiteFile::default());
        }
    }
    Ok(())
}

fn parse(html: &str) -> SiteFile {
    let mut file = SiteFile::default();
    for tag in TAG.find_iter(html) {
        for attribute in ATTRIBUTE.captures_iter(tag.as_str()) {
            let values = if &attribute[1] == "id" { &mut file.anchors } else { &mut file.links };
            values.insert(attribute[2].to_owned());
        }
    }
    file
}

fn why_broken(files: &BTreeMap<String, SiteFile>, page: &str, link: &str) -> Option<&'static str> {
    if link.contains("://") || link.starts_with("mailto:") {
        return None;
    }

    let link = percent_decode_str(link).decode_utf8_lossy();
    let (path, anchor) = link.split_once('#').unwrap_or((&link, ""));
    let target = if path.is_empty() { Some(page.to_owned()) } else { resolve(page, path) };

    match target.and_then(|target| files.get(&target)) {
        None => Some("no such file"),
        Some(file) if !anchor.is_empty() && !file.anchors.contains(anchor) => Some("no such anchor"),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::write;
    use super::*;

    /// Returns the broken links of a small site, in which `docs/guide.html` holds `html`.
    fn broken_links(html: &str) -> Vec<String> {
        let site = tempfile::tempdir().unwrap();
        write(&site.path().join("README.html"), r#"<h2 id="limits">, <h2 id="µs">, <code>id="quoted"</code>"#).unwrap();
        write(&site.path().join("docs/map.png"), "").unwrap();
        write(&site.path().join("docs/guide.html"), format!(r#"<h1 id="guide">{html}"#)).unwrap();

        check(site.path()).unwrap().broken
    }

    #[test]
    fn working_links_other_sites_and_examples_pass() {
        let html = r##"<a href="../README.html#limits"> <a href="../README.html#%C2%B5s"> <a href="#guide">
            <img src="map.png"> <a href="https://example.com/gone"> <code>&lt;a href="gone.html"&gt;</code>"##;
        assert_eq!(broken_links(html), [""; 0]);
    }

    #[test]
    fn broken_link_is_reported_with_its_page_and_cause() {
        for (html, report) in [
            (r#"<a href="README.html">"#, "README.html: no such file"),
            (r#"<a href="../../README.html">"#, "../../README.html: no such file"),
            (r#"<a href="../docs">"#, "../docs: no such file"),
            (r#"<img alt="a > b" src="gone.png">"#, "gone.png: no such file"),
            (r##"<a href="#limits">"##, "#limits: no such anchor"),
            (r#"<a href="../README.html#quoted">"#, "../README.html#quoted: no such anchor"),
        ] {
            assert_eq!(broken_links(html), [format!("docs/guide.html: {report}")]);
        }
    }
}
