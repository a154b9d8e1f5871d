//! Finds the files to check: those that git tracks and that are not exempt.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::process;
use crate::workspace::Workspace;

/// The languages that have a linter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Language {
    /// Includes JavaScript.
    TypeScript,
    Go,
    Python,
    Shell,
}

/// The files of the checkout, as paths relative to its root.
pub(super) struct Sources {
    pub(super) tracked: Vec<String>,
    /// Paths of files, and of directories if they end with a slash.
    pub(super) exempt: BTreeSet<String>,
}

impl Sources {
    pub(super) fn list(workspace: &Workspace) -> Result<Self> {
        let listing = process::stdout(Command::new("git").current_dir(&workspace.root).args(["ls-files", "-z"]))?;
        let tracked = listing.split('\0').filter(|path| workspace.root.join(path).is_file());
        let path = workspace.root.join(super::CONFIG).join("exempt.txt");
        let exempt = fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let exempt = exempt.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        Ok(Self { tracked: tracked.map(String::from).collect(), exempt: exempt.map(String::from).collect() })
    }

    /// Returns the files of one language that are not exempt.
    pub(super) fn checked(&self, workspace: &Workspace, selected: Language) -> Vec<&str> {
        let is_selected = |path: &&str| language(path, &first_line(&workspace.root.join(path))) == Some(selected);
        self.tracked.iter().map(String::as_str).filter(|path| !self.is_exempt(path)).filter(is_selected).collect()
    }

    pub(super) fn is_exempt(&self, path: &str) -> bool {
        self.exempt.iter().any(|entry| entry == path || (entry.ends_with('/') && path.starts_with(entry)))
    }
}

/// Returns whether a file is test code, which is linted but not type-checked.
pub(super) fn is_test(path: &str) -> bool {
    path.starts_with("ui/browser/")
        || path.split('/').any(|part| part == "tests" || part.starts_with("test_"))
        || [".test.", ".spec.", "_test."].iter().any(|infix| path.contains(infix))
}

/// Classifies a file by its extension, else by its shebang line.
fn language(path: &str, first_line: &str) -> Option<Language> {
    match Path::new(path).extension().and_then(|extension| extension.to_str()) {
        Some("ts" | "tsx" | "mts" | "cts" | "js" | "jsx" | "mjs" | "cjs") => Some(Language::TypeScript),
        Some("go") => Some(Language::Go),
        Some("py" | "pyi") => Some(Language::Python),
        Some("sh" | "bash") => Some(Language::Shell),
        _ => first_line.strip_prefix("#!")?.split([' ', '/']).find_map(|word| match word {
            "sh" | "bash" | "dash" => Some(Language::Shell),
            "python" | "python3" => Some(Language::Python),
            _ => None,
        }),
    }
}

/// Returns the start of a file's first line, or nothing if the file is unreadable.
fn first_line(path: &Path) -> String {
    let mut head = [0; 128];
    let length = File::open(path).and_then(|mut file| file.read(&mut head)).unwrap_or_default();
    String::from_utf8_lossy(&head[..length]).lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn language_comes_from_extension_or_shebang() {
        assert_eq!(language("ui/src/app.tsx", ""), Some(Language::TypeScript));
        assert_eq!(language("hack/run", "#!/usr/bin/env bash"), Some(Language::Shell));
        assert_eq!(language("hack/run", "#!/usr/bin/python3"), Some(Language::Python));
        assert_eq!(language("src/lib.rs", "#![allow(missing_docs)]"), None);
    }

    #[test]
    fn only_a_trailing_slash_exempts_a_directory() {
        let sources = Sources { tracked: Vec::new(), exempt: ["ui/dist/", "a.ts"].map(String::from).into() };
        assert!(sources.is_exempt("ui/dist/ui.js") && sources.is_exempt("a.ts"));
        assert!(!sources.is_exempt("a.tsx"));
    }
}
