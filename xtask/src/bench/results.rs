//! Copies results from the Markdown tables that `lictor-bench` prints into those of the docs.
//!
//! A table of the docs selects its results by the first cell of each row, and by its header.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::chart::Bar;

/// Precedes a table whose cells are filled in.
const RESULTS: &str = "<!-- results of `cargo xtask bench` -->";
/// Precedes a table whose rows are replaced by those that miss their target.
const MISSED_ROWS: &str = "<!-- missed targets of `cargo xtask bench` -->";
const MISSED: &str = "**missed**";
/// Ends a ratio whose rounds disagree on the winner.
const TIE: &str = " (a tie)";
const NONE: &str = "–";
/// The columns of the compared systems.
const SYSTEMS: [&str; 6] = ["Lictor", "Envoy", "HAProxy", "Consul", "etcd", "without it"];

/// The rows of all tables of a run, in order.
pub(super) struct Results(Vec<Row>);

struct Row {
    label: String,
    /// By header.
    cells: BTreeMap<String, String>,
}

impl Row {
    /// What was measured, if it misses the target.
    fn missed_result(&self) -> Option<String> {
        let (column, cell) = self.cells.iter().find(|(_, cell)| cell.contains(MISSED))?;
        if cell != MISSED {
            // The mark follows the value. If the column has a name, that is the size of the run.
            let value = cell.trim_end_matches(MISSED).trim_end();
            return Some(if column == "value" { value.to_owned() } else { format!("{value} ({column})") });
        }

        // The mark has a column of its own in a comparison.
        let systems = SYSTEMS.iter().filter_map(|system| {
            let value = self.cells.get(*system).filter(|value| *value != NONE)?;
            Some(format!("{system} {value}"))
        });
        Some(Vec::from_iter(systems).join("; "))
    }
}

impl Results {
    pub(super) fn parse(output: &str) -> Self {
        let mut rows = Vec::new();
        let mut header = None;
        for line in output.lines().filter(|line| !line.starts_with("|-")) {
            match (cells(line), &header) {
                (None, _) => header = None,
                (first, None) => header = first,
                (Some(row), Some(header)) => {
                    let cells = header.iter().zip(&row).map(|(name, cell)| (name.to_string(), cell.to_string()));
                    rows.push(Row { label: row[0].to_owned(), cells: cells.collect() });
                }
            }
        }
        Self(rows)
    }

    /// `document` with the results in each of its marked tables.
    pub(super) fn fill(&self, document: &str) -> Result<String> {
        let mut filled = String::new();
        let mut lines = document.lines().peekable();
        while let Some(line) = lines.next() {
            filled.extend([line, "\n"]);
            if line != RESULTS && line != MISSED_ROWS {
                continue;
            }
            let table =
                Vec::from_iter(std::iter::from_fn(|| lines.next_if(|it| it.starts_with('|'))).filter_map(cells));
            ensure!(table.len() >= 2, "no table follows {line}");
            let rows = if line == RESULTS {
                Vec::from_iter(self.select(&table[0], &table[2..])?.iter().map(|row| row.join(" | ")))
            } else {
                Vec::from_iter(self.missed().iter().map(|row| row.join(" | ")))
            };
            filled += &format!("| {} |\n{}|\n", table[0].join(" | "), "|---".repeat(table[0].len()));
            filled.extend(rows.iter().map(|row| format!("| {row} |\n")));
        }
        Ok(filled)
    }

    /// The ratios of the rows that have a target and that `document` shows, in its order.
    pub(super) fn ratios_in<'a>(&self, document: &'a str) -> Vec<Bar<'a>> {
        let labels = document.lines().filter_map(|line| Some(cells(line)?[0]));
        let has_target = |label: &&str| self.cell(label, "target").is_some_and(|target| target != NONE);
        let bar = |label| {
            let cell = self.cell(label, "times better")?;
            Some(Bar { label, ratio: leading_number(cell)?, is_tie: cell.ends_with(TIE) })
        };
        labels.filter(has_target).filter_map(bar).collect()
    }

    fn select<'a>(&'a self, header: &[&str], rows: &[Vec<&'a str>]) -> Result<Vec<Vec<&'a str>>> {
        for column in &header[1..] {
            ensure!(rows.iter().any(|row| self.cell(row[0], column).is_some()), "no result has the column {column:?}");
        }
        let select = |label: &'a str| {
            let cells = Vec::from_iter(header[1..].iter().map(|column| self.cell(label, column)));
            ensure!(cells.iter().any(Option::is_some), "no result has the row {label:?}");
            Ok([label].into_iter().chain(cells.into_iter().map(|cell| cell.unwrap_or(NONE))).collect())
        };
        rows.iter().map(|row| select(row[0])).collect()
    }

    /// The label, the result and the target of each row that misses its target.
    fn missed(&self) -> Vec<Vec<String>> {
        let mut rows = Vec::new();
        for row in &self.0 {
            let Some(result) = row.missed_result() else { continue };
            let target = row.cells.get("target").map_or(NONE, String::as_str);
            rows.push(vec![row.label.clone(), result, target.to_owned()]);
        }

        rows
    }

    fn cell(&self, label: &str, column: &str) -> Option<&str> {
        let cell = self.0.iter().filter(|row| row.label == label).find_map(|row| row.cells.get(column))?;
        Some(cell.trim_end_matches(MISSED).trim_end())
    }
}

/// The number at the start of a cell such as `15,381/s` or `1.19 (a tie)`.
fn leading_number(cell: &str) -> Option<f64> {
    cell.split([' ', '/']).next()?.replace(',', "").parse().ok()
}

/// The cells of a line, if it is of a table. There is at least one.
fn cells(line: &str) -> Option<Vec<&str>> {
    Some(line.strip_prefix('|')?.strip_suffix('|')?.split('|').map(str::trim).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "\
| what | Lictor | times better | target | met |
|---|---|---|---|---|
| put | 9/s | 0.90 (a tie) | 8 | **missed** |
| get | 7/s | 2.00 | – | – |
progress
| what | 50 pods | target |
|---|---|---|
| start | 3 s **missed** | 2 |

| what | value | target |
|---|---|---|
| idle | 5 **missed** | 4 |
";

    #[test]
    fn marked_tables_are_filled_and_the_rest_stays() {
        let results = Results::parse(OUTPUT);
        let page = |selected: &str, missed: &str| {
            format!(
                "| put | 1 |\n\n{RESULTS}\n|  | Lictor | 50 pods |\n|---|---|---|\n{selected}\nprose\n\
                 {MISSED_ROWS}\n| what | result | target |\n|---|---|---|\n{missed}"
            )
        };
        let filled = results.fill(&page("| start |\n| get | old | old |\n", "| old | 1 |\n")).unwrap();
        let missed = "| put | Lictor 9/s | 8 |\n| start | 3 s (50 pods) | 2 |\n| idle | 5 | 4 |\n";
        assert_eq!(filled, page("| start | – | 3 s |\n| get | 7/s | – |\n", missed));
        assert_eq!(results.ratios_in("| get |\n| put |\n| start |"), [Bar { label: "put", ratio: 0.9, is_tie: true }]);
    }

    /// Ratios of the README and the performance page.
    fn published_ratios() -> Vec<Row> {
        let pages = [include_str!("../../../README.md"), include_str!("../../../docs/reference/performance.md")];
        let mut rows = Results::parse(&pages.join("\n")).0;
        rows.retain(|row| row.cells.get("times better").is_some_and(|cell| cell != NONE));
        assert!(rows.len() > 40, "only {} ratios were found", rows.len());
        rows
    }

    #[test]
    fn published_ratio_is_the_quotient_of_the_values_beside_it() {
        for Row { label, cells } in published_ratios() {
            let ours = leading_number(&cells["Lictor"]).unwrap();
            let is_rate = cells["Lictor"].ends_with("/s") || (label.contains("/s") && !label.ends_with("µs"));
            let peers = SYSTEMS[1..].iter().filter_map(|name| cells.get(*name));
            let quotients = peers
                .filter_map(|cell| leading_number(cell))
                .map(|peer| if is_rate { ours / peer } else { peer / ours });

            let expected = format!("{:.2}", quotients.fold(f64::INFINITY, f64::min));
            assert_eq!(cells["times better"].trim_end_matches(TIE), expected, "{label}");
        }
    }

    #[test]
    fn published_ratio_is_called_a_tie_if_its_range_includes_1() {
        let rows = published_ratios();
        for Row { label, cells } in &rows {
            // The README has no ranges, and neither has every table of the performance page.
            let mut same_label = rows.iter().filter(|row| row.label == *label);
            let Some((lowest, highest)) = same_label.find_map(|row| row.cells.get("range")?.split_once(" to ")) else {
                continue;
            };

            let is_tie = (leading_number(lowest).unwrap()..=leading_number(highest).unwrap()).contains(&1.0);
            assert_eq!(cells["times better"].ends_with(TIE), is_tie, "{label}");
        }
    }

    #[test]
    fn unknown_row_or_column_is_an_error() {
        for (table, cause) in
            [("| | Lictor |\n|-|\n| put |\n| puts |", "\"puts\""), ("| | ours |\n|-|\n| put |", "\"ours\"")]
        {
            let error = Results::parse(OUTPUT).fill(&format!("{RESULTS}\n{table}")).unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
