//! The findings of `doctor` and `why`.

use serde::Serialize;
use serde_json::json;

use crate::output::{OutputFlags, yaml};
use crate::{Report, Result};

/// One thing that was examined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Check {
    pub name: &'static str,
    pub result: Outcome,
    pub message: String,
    /// A description of the fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// Shell commands that apply the fix, one per line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// YAML that applies the fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    Ok,
    /// The check could not run.
    Skipped,
    Warning,
    Failed,
}

impl Check {
    pub(crate) fn new(name: &'static str, result: Outcome, message: impl Into<String>) -> Self {
        Self { name, result, message: message.into(), fix: None, command: None, manifest: None }
    }

    pub(crate) fn ok(name: &'static str, message: impl Into<String>) -> Self {
        Self::new(name, Outcome::Ok, message)
    }

    pub(crate) fn warning(name: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..Self::new(name, Outcome::Warning, message) }
    }

    pub(crate) fn failed(name: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..Self::new(name, Outcome::Failed, message) }
    }

    pub(crate) fn with_command(self, command: impl Into<String>) -> Self {
        Self { command: Some(command.into()), ..self }
    }

    pub(crate) fn with_manifest(self, manifest: &serde_json::Value) -> Self {
        Self { manifest: Some(yaml(manifest)), ..self }
    }

    pub(crate) fn text(&self) -> String {
        let label = match self.result {
            Outcome::Ok => "ok",
            Outcome::Skipped => "skip",
            Outcome::Warning => "WARN",
            Outcome::Failed => "FAIL",
        };
        let indented = |text: &str| text.lines().map(|line| format!("\n{:19}{line}", "")).collect::<String>();
        let (first, rest) = self.message.split_once('\n').unwrap_or((&self.message, ""));
        let mut text = format!("{label:<5} {:<12} {first}{}", self.name, indented(rest));
        text.extend(self.fix.iter().map(|fix| indented(&format!("fix: {fix}"))));
        text.extend(self.command.iter().map(|command| indented(command)));
        // Not indented, so that it can be copied.
        text.extend(self.manifest.iter().map(|manifest| format!("\n\n{manifest}\n")));
        text
    }
}

/// Reports the checks and a closing line. The exit code is 1 if one failed.
pub(crate) fn report(output: OutputFlags, checks: &[Check], summary: &str) -> Result<Report> {
    let has_failed = checks.iter().any(|check| check.result == Outcome::Failed);
    let text = || {
        let lines: Vec<String> = checks.iter().map(Check::text).collect();
        format!("{}\n\n{summary}", lines.join("\n").trim_end())
    };
    let report = output.render(&json!({ "ok": !has_failed, "summary": summary, "checks": checks }), text)?;
    Ok(report.with_code(has_failed.into()))
}
