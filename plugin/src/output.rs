//! What a verb prints to stdout.

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::{Error, Result};

/// The result of a verb that ran to completion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// For stdout, without the final newline. Empty if there is nothing to print.
    pub text: String,
    /// The exit code.
    pub code: u8,
}

impl Report {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: 0 }
    }

    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }
}

#[derive(Args, Clone, Copy)]
pub(crate) struct OutputFlags {
    /// Output format.
    #[arg(short, long, alias = "format", value_enum, value_name = "FORMAT", default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    #[value(alias = "pretty")]
    Text,
    Json,
    Yaml,
}

impl OutputFlags {
    /// Formats `value` as one of a stream: a line of JSON, or a YAML document.
    pub(crate) fn stream_item(self, value: &serde_json::Value, text: impl FnOnce() -> String) -> String {
        match self.output {
            Format::Text => text(),
            Format::Json => crate::tap::escape(&value.to_string()),
            Format::Yaml => format!("---\n{}", yaml(value)),
        }
    }

    /// Reports `value` in the chosen format.
    pub(crate) fn render(self, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<Report> {
        let value = serde_json::to_value(value).map_err(Error::during("encode the report"))?;
        Ok(Report::text(match self.output {
            Format::Text => text(),
            Format::Json => format!("{value:#}"),
            Format::Yaml => yaml(&value),
        }))
    }
}

/// YAML without the final newline.
pub(crate) fn yaml(value: &serde_json::Value) -> String {
    // JSON is YAML too.
    serde_saphyr::to_string(value).map_or_else(|_| format!("{value:#}"), |text| text.trim_end().to_owned())
}

/// Aligns rows of cells, as `kubectl get` does.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().filter_map(|row| Some(row.get(column)?.chars().count())).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column)));
        cells.collect::<Vec<_>>().join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Joins the first few names, and counts the rest.
pub(crate) fn some_of(names: impl IntoIterator<Item = impl ToString>) -> String {
    const SHOWN: usize = 5;
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    match names.split_at_checked(SHOWN) {
        Some((shown, rest)) if !rest.is_empty() => format!("{} and {} more", shown.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// `1 pod`, `2 pods`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// `; did you mean NAME?` if one of `candidates` is close to `wrong`, else nothing.
pub(crate) fn suggestion<'a>(wrong: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    let distances = candidates.into_iter().map(|name| (strsim::damerau_levenshtein(wrong, name), name));
    let nearest = distances.filter(|(distance, _)| (1..=2).contains(distance) && *distance < wrong.len()).min();
    nearest.map(|(_, name)| format!("; did you mean {name}?")).unwrap_or_default()
}
