//! The `scripts` level: lints and type-checks TypeScript, JavaScript, Go, Python and shell files, and lints the workflows.
//!
//! Invariants
//! - A file in `xtask/lint/exempt.txt` never causes a failure, even when a checked file imports it.
//! - A language's tools are installed only if it has a file to check.
//! - Nothing is written to the checkout.

mod diagnostics;
mod go;
mod node;
mod sources;

use std::process::Command;

use anyhow::{Result, ensure};

use self::sources::{Language, Sources, is_test};
use crate::install;
use crate::levels::{Context, Outcome};
use crate::process::run;
use crate::workspace::Workspace;

/// The directory with the linters' configuration and pinned versions.
const CONFIG: &str = "xtask/lint";

pub(crate) fn lint(context: &Context) -> Result<Outcome> {
    let workspace = &context.workspace;
    let sources = Sources::list(workspace)?;
    let (mut counts, mut errors) = (Vec::new(), Vec::new());
    for language in [Language::TypeScript, Language::Go, Language::Python, Language::Shell] {
        let files = sources.checked(workspace, language);
        counts.push(format!("{} {language:?}", files.len()));
        let result = match language {
            _ if files.is_empty() => Ok(()),
            Language::TypeScript => node::lint(workspace, &sources, &files),
            Language::Go => go::lint(workspace, &sources, &files, context.options.full),
            Language::Python => python(workspace, &files),
            Language::Shell => shell(workspace, &files),
        };
        errors.extend(result.err().map(|error| format!("{error:#}")));
    }
    errors.extend(workflows(workspace).err().map(|error| format!("{error:#}")));
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    Ok(Outcome::Passed(format!("files checked: {}, the workflows", counts.join(", "))))
}

fn python(workspace: &Workspace, files: &[&str]) -> Result<()> {
    let (config, home) = (workspace.root.join(CONFIG), workspace.cache.join("lint/python"));
    install::python_packages(&config.join("requirements.txt"), &home)?;
    let tool = |name: &str| {
        let mut command = Command::new(home.join("bin").join(name));
        command.current_dir(&workspace.root);
        command
    };
    run(tool("ruff").args(["check", "--no-cache", "--config"]).arg(config.join("ruff.toml")).args(files))?;
    // One at a time: mypy rejects two scripts with the same file name.
    for file in files.iter().filter(|file| !is_test(file)) {
        let mut mypy = tool("mypy");
        mypy.arg("--config-file").arg(config.join("mypy.ini")).arg("--cache-dir").arg(home.join("mypy-cache"));
        run(mypy.arg(file))?;
    }
    Ok(())
}

fn shell(workspace: &Workspace, files: &[&str]) -> Result<()> {
    // `--external-sources` reads sourced files without reporting on them.
    let mut shellcheck = Command::new(install::shellcheck(workspace)?);
    run(shellcheck.current_dir(&workspace.root).args(["--external-sources", "--source-path=SCRIPTDIR"]).args(files))
}

fn workflows(workspace: &Workspace) -> Result<()> {
    let mut actionlint = Command::new(install::actionlint(workspace)?);
    run(actionlint.current_dir(&workspace.root).arg("-shellcheck").arg(install::shellcheck(workspace)?))
}
