//! Benchmark samples and result tables.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use serde_json::json;

use crate::agents::Memory;
use crate::compare::rows::{ROWS, Row, Target, Unit};
use crate::compare::systems::System;
use crate::load::Outcome;
use crate::ratio::{Better, Ratio, rounded};
use crate::report::{median, quantile};

/// One measurement of one system.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// In the row's unit. For memory rows, private memory (`RssAnon`).
    pub(crate) value: f64,
    /// For memory rows, the RSS in the row's unit.
    pub(crate) rss: Option<f64>,
    pub(crate) p50_millis: Option<f64>,
    pub(crate) p99_millis: Option<f64>,
    /// Server CPU time per operation, in microseconds.
    pub(crate) cost: Option<f64>,
    /// The load generator's CPU use, in percent of the machine.
    pub(crate) own: Option<f64>,
    pub(crate) errors: u64,
    pub(crate) first_error: Option<String>,
}

impl Sample {
    pub(crate) fn of(value: f64) -> Self {
        Self { value, ..Self::default() }
    }

    /// `value`, with the latencies and errors of a load run.
    pub(crate) fn with_latencies(value: f64, outcome: Outcome) -> Self {
        let millis = |share| Some(outcome.quantile(share).as_secs_f64() * 1e3);
        let (p50_millis, p99_millis) = (millis(0.5), millis(0.99));
        Self { p50_millis, p99_millis, errors: outcome.errors, first_error: outcome.first_error, ..Self::of(value) }
    }

    /// Private memory and RSS in megabytes.
    pub(crate) fn megabytes(memory: Memory) -> Self {
        Self { rss: Some(memory.rss / 1e6), ..Self::of(memory.private / 1e6) }
    }
}

/// All samples by row and system, in measurement order.
#[derive(Default)]
pub(crate) struct Results {
    samples: BTreeMap<(&'static str, System), Vec<Sample>>,
    failures: Vec<String>,
}

impl Results {
    pub(crate) fn add(&mut self, row: &'static str, system: System, sample: Sample) {
        self.samples.entry((row, system)).or_default().push(sample);
    }

    /// Records a failed measurement. Its result is left blank and the run continues.
    pub(crate) fn fail(&mut self, row: &'static str, system: System, error: &anyhow::Error) {
        self.failures.push(format!("{row} of {} failed: {error:#}", system.name()));
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    fn samples(&self, row: &'static str, system: System) -> &[Sample] {
        self.samples.get(&(row, system)).map_or(&[], Vec::as_slice)
    }

    /// A row's result: the median of its rounds, or the 99th percentile for failover.
    fn result(&self, row: &'static str, system: System) -> Option<f64> {
        let values: Vec<f64> = self.samples(row, system).iter().map(|it| it.value).collect();
        if values.is_empty() {
            return None;
        }
        Some(if row == "failover" { quantile(values, 0.99) } else { median(values) })
    }

    fn middle(&self, row: &'static str, system: System, of: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
        let values: Vec<f64> = self.samples(row, system).iter().filter_map(of).collect();
        (!values.is_empty()).then(|| median(values))
    }

    /// Formats `value` in the row's unit, followed by the median RSS for a memory row.
    fn cell(&self, row: &'static Row, system: System, value: f64) -> String {
        match self.middle(row.name, system, |it| it.rss) {
            Some(rss) => format!("{} (RSS {})", row.unit.show(value), row.unit.show(rss)),
            None => row.unit.show(value),
        }
    }

    /// The table of ratios and targets.
    pub(crate) fn print(&self) {
        println!(
            "| what | Lictor | Consul | etcd | times better | range | target | met | server CPU per operation, µs | failed requests |"
        );
        println!("|---|---|---|---|---|---|---|---|---|---|");
        for row in self.rows() {
            println!("{}", self.line(row));
        }
    }

    fn rows(&self) -> impl Iterator<Item = &'static Row> {
        ROWS.iter().filter(|row| System::ALL.iter().any(|system| !self.samples(row.name, *system).is_empty()))
    }

    /// Compares Lictor with the better of the other systems.
    fn ratio(&self, row: &'static Row) -> Option<Ratio> {
        let better = if row.unit == Unit::PerSecond { Better::Larger } else { Better::Smaller };
        let shown = |system| Some(rounded(self.result(row.name, system)?, row.unit.digits()));
        let rounds = |system| Vec::from_iter(self.samples(row.name, system).iter().map(|sample| sample.value));

        Ratio::with_best_peer([System::Consul, System::Etcd].into_iter().filter_map(|peer| {
            let ratio = Ratio::new(better, shown(System::Ours)?, shown(peer)?)?;
            // The samples of a failover are single kills, not rounds.
            if row.name == "failover" {
                return Some(ratio);
            }
            Some(ratio.with_rounds(better, &rounds(System::Ours), &rounds(peer)))
        }))
    }

    fn line(&self, row: &'static Row) -> String {
        let [ours, consul, etcd] = System::ALL.map(|system| self.result(row.name, system));
        let shown = |system: System, value: Option<f64>| value.map_or("–".into(), |it| self.cell(row, system, it));
        let peer = if matches!(row.target, Target::ShareOfEtcd(_)) { etcd } else { consul };
        let met = match row.target.met(ours, peer, |other| {
            ROWS.iter().find(|it| it.name == other).and_then(|it| self.result(it.name, System::Ours))
        }) {
            Some(true) => "met",
            Some(false) => "**missed**",
            None => "–",
        };
        let costs = System::ALL
            .map(|system| self.middle(row.name, system, |it| it.cost).map_or("–".into(), |it| format!("{it:.0}")));
        let costs = if costs.iter().all(|it| it == "–") { "–".into() } else { costs.join(", ") };
        let errors = System::ALL.map(|system| match self.samples(row.name, system) {
            [] => "–".to_owned(),
            samples => samples.iter().map(|it| it.errors).sum::<u64>().to_string(),
        });
        let errors = errors.join(", ");
        format!(
            "| {} | {} | {} | {} | {} | {} | {met} | {costs} | {errors} |",
            row.title,
            shown(System::Ours, ours),
            shown(System::Consul, consul),
            shown(System::Etcd, etcd),
            Ratio::cells(self.ratio(row).as_ref()),
            row.target.text(row.unit),
        )
    }

    /// Prints the per-system table.
    pub(crate) fn print_details(&self) {
        println!(
            "| what | system | median (min to max), rounds | p50 ms | p99 ms | servers' CPU µs per operation | load generator's share of the machine | errors |"
        );
        println!("|---|---|---|---|---|---|---|---|");
        for row in self.rows() {
            for system in System::ALL {
                let samples = self.samples(row.name, system);
                if samples.is_empty() {
                    continue;
                }
                let values: Vec<f64> = samples.iter().map(|it| it.value).collect();
                let shown =
                    |value: Option<f64>, digits: usize| value.map_or("–".into(), |it| format!("{it:.digits$}"));
                println!(
                    "| {} | {} | {} ({} to {}), {} | {} | {} | {} | {} | {} |",
                    row.title,
                    system.name(),
                    self.cell(row, system, median(values.clone())),
                    row.unit.show(quantile(values.clone(), 0.0)),
                    row.unit.show(quantile(values, 1.0)),
                    samples.len(),
                    shown(self.middle(row.name, system, |it| it.p50_millis), 2),
                    shown(self.middle(row.name, system, |it| it.p99_millis), 2),
                    shown(self.middle(row.name, system, |it| it.cost), 0),
                    shown(self.middle(row.name, system, |it| it.own), 0) + " %",
                    samples.iter().map(|it| it.errors).sum::<u64>(),
                );
            }
        }
        for ((row, system), samples) in &self.samples {
            if let Some(error) = samples.iter().find_map(|it| it.first_error.as_deref()) {
                println!("\nfirst error of {row} at {}: {error}", system.name());
            }
        }
        self.failures.iter().for_each(|it| println!("\n{it}"));
    }

    /// Writes JSON lines: the run's metadata, then one line per sample.
    pub(crate) fn write(&self, path: &Path, machine: &serde_json::Value) -> anyhow::Result<()> {
        let mut file = std::fs::File::create(path)?;
        writeln!(file, "{machine}")?;
        for row in self.rows() {
            for system in System::ALL {
                for (round, sample) in self.samples(row.name, system).iter().enumerate() {
                    let line = json!({
                        "row": row.name, "system": system.name(), "round": round + 1, "unit": format!("{:?}", row.unit),
                        "value": sample.value, "rss": sample.rss,
                        "p50_ms": sample.p50_millis, "p99_ms": sample.p99_millis,
                        "servers_cpu_us": sample.cost, "generator_per_cent": sample.own,
                        "errors": sample.errors, "first_error": sample.first_error,
                    });
                    writeln!(file, "{line}")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_shows_ratios_and_target() {
        let mut results = Results::default();
        for (system, value) in [(System::Ours, 60.0), (System::Consul, 13.0), (System::Etcd, 31.0)] {
            results.add("get-leader", system, Sample::of(value));
        }
        let line = results.line(&ROWS[3]);
        assert!(line.contains("| 60/s | 13/s | 31/s | 1.94 | – | ≥ 5x Consul | **missed** |"), "{line}");
    }

    #[test]
    fn memory_row_shows_private_memory_and_rss_without_target() {
        let mut results = Results::default();
        results.add("memory-empty", System::Ours, Sample::megabytes(Memory { private: 5e6, rss: 30e6 }));
        results.add("memory-empty", System::Consul, Sample::megabytes(Memory { private: 20e6, rss: 90e6 }));
        let line = results.line(crate::compare::rows::find("memory-empty").expect("the row exists"));
        assert!(
            line.contains("| 5.0 MB (RSS 30.0 MB) | 20.0 MB (RSS 90.0 MB) | – | 4.00 | – | – | – | – | 0, 0, – |"),
            "{line}"
        );
    }
}
