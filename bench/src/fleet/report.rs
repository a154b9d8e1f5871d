//! Prints each phase's results as a table, and as lines of JSON.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::Context;
use serde_json::{Value, json};

use super::arrivals::Arrivals;
use super::targets::Measure;
use super::usage::Summary;

/// One result.
pub(super) struct Row {
    measure: Measure,
    value: f64,
    /// How many pods a wait missed, and how many it expected.
    missing: (usize, usize),
}

pub(super) struct Report {
    pods: u32,
    baseline: Vec<Value>,
    json: Option<File>,
}

impl Measure {
    pub(super) fn is(self, value: f64) -> Row {
        let scale = 10_f64.powi(self.digits as i32);
        // Adding zero turns -0 into 0.
        Row { measure: self, value: (value * scale).round() / scale + 0.0, missing: (0, 0) }
    }

    /// The time within which `percent` of the `arrivals` occurred.
    pub(super) fn took(self, arrivals: &Arrivals, percent: usize) -> Row {
        self.is(arrivals.percentile(percent)).after(arrivals)
    }
}

impl Row {
    /// Marks the result as incomplete if `arrivals` is.
    pub(super) fn after(self, arrivals: &Arrivals) -> Self {
        Self { missing: (self.missing.0 + arrivals.missing, self.missing.1 + arrivals.expected()), ..self }
    }

    /// `None` for a complete result without a target.
    fn is_met(&self) -> Option<bool> {
        if self.missing.0 > 0 { Some(false) } else { self.measure.target.map(|target| self.value <= target) }
    }
}

impl Report {
    pub(super) fn new(pods: u32, baseline: Option<&Path>, json: Option<&Path>) -> anyhow::Result<Self> {
        let read = |path: &Path| -> anyhow::Result<Vec<Value>> {
            Ok(std::fs::read_to_string(path)?.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
        };
        let baseline = baseline.map(|path| read(path).with_context(|| format!("--baseline {}", path.display())));
        let baseline = baseline.transpose()?.unwrap_or_default();
        let json = json.map(|path| File::create(path).with_context(|| format!("--json {}", path.display())));
        Ok(Self { pods, baseline, json: json.transpose()? })
    }

    /// Prints what a phase has measured, also if it then failed.
    pub(super) fn phase(&mut self, phase: &str, rows: &[Row], usage: &anyhow::Result<Summary>) -> anyhow::Result<()> {
        println!("\n## {phase}, {} pods\n", self.pods);
        if !rows.is_empty() {
            let pods = crate::report::number(self.pods.into(), 0);
            println!("| what | {pods} pods | target | at ten times the pods |\n|---|---|---|---|");
        }
        for row in rows {
            println!("{}", self.line(phase, row));
            let Measure { key, what, unit, target, growth, .. } = row.measure;
            self.write(&json!({
                "pods": self.pods, "phase": phase, "key": key, "what": what, "value": row.value, "unit": unit,
                "target": target, "met": row.is_met(), "missing": row.missing.0, "growth_limit": growth,
            }))?;
        }
        match usage {
            Ok(usage) => {
                println!("\n{usage}");
                self.write(&json!({ "pods": self.pods, "phase": phase, "usage": usage.to_json() }))
            }
            Err(error) => {
                println!("\nThe phase failed: {error:#}");
                self.write(&json!({ "pods": self.pods, "phase": phase, "error": format!("{error:#}") }))
            }
        }
    }

    fn line(&self, phase: &str, row: &Row) -> String {
        let Measure { key, what, unit, digits, target, growth } = row.measure;
        let mut result = format!("{:.digits$} {unit}", row.value).trim_end().to_owned();
        if let (missing @ 1.., expected) = row.missing {
            result += &format!("; {missing} of {expected} did not get there");
        }
        if row.is_met() == Some(false) {
            result += " **missed**";
        }
        let before = self.baseline.iter().find(|it| it["phase"] == phase && it["key"] == key);
        let before = before.and_then(|it| Some((it["value"].as_f64().filter(|value| *value > 0.0)?, &it["pods"])));
        let growth = growth.map_or_else(String::new, |limit| match before {
            Some((before, pods)) => {
                let factor = row.value / before;
                let missed = if factor > limit { " **missed**" } else { "" };
                format!("{factor:.2} times that of {pods} pods; at most {limit}{missed}")
            }
            None => format!("at most {limit} times"),
        });
        let target = target.map(|target| format!("{target} {unit}")).unwrap_or_default();

        format!("| {phase}: {what} | {result} | {} | {growth} |", target.trim_end())
    }

    fn write(&mut self, line: &Value) -> anyhow::Result<()> {
        self.json.iter_mut().try_for_each(|file| writeln!(file, "{line}")).context("failed to write the --json file")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::targets::{INSTANCE_BYTES, ROLL_TIME};

    #[test]
    fn line_marks_a_missed_target_missed_growth_and_missing_pods() {
        let baseline = vec![json!({ "pods": 100, "phase": "instance", "key": "bytes", "value": 100.0 })];
        let report = Report { pods: 1000, baseline, json: None };
        for (row, expected) in [
            (INSTANCE_BYTES.is(150.4), "| 150 B | 300 B | 1.50 times that of 100 pods; at most 1.5 |"),
            (
                INSTANCE_BYTES.is(301.0),
                "| 301 B **missed** | 300 B | 3.01 times that of 100 pods; at most 1.5 **missed** |",
            ),
            (Row { missing: (2, 9), ..ROLL_TIME.is(5.0) }, "| 5.0 s; 2 of 9 did not get there **missed** |  |  |"),
        ] {
            let line = report.line("instance", &row);
            assert!(line.ends_with(expected), "{line}");
        }
    }
}
