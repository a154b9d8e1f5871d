//! Measures Lictor and its peers in alternating rounds, and prints them side by side.

use crate::ratio::{Better, Ratio, rounded};
use crate::report::{median, number};

/// A row of a table.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    name: &'static str,
    digits: usize,
    kind: Kind,
    target: Option<Target>,
}

/// What Lictor's value should be.
#[derive(Clone, Copy)]
enum Target {
    /// This many times better than the better peer's.
    TimesBetter(f64),
    Below(f64),
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Rate,
    Cost,
    /// Summed over the rounds, and not compared.
    Count,
}

/// The systems of one table, Lictor first. Adjacent ones of one name are versions, and each row shows the better.
pub(crate) struct Table<'a>(&'a [&'a str]);

/// The last row of each measurement under load.
pub(crate) const FAILED: Row = Row { name: "failed requests", digits: 0, kind: Kind::Count, target: None };

pub(crate) const fn rate(name: &'static str, digits: usize) -> Row {
    Row { name, digits, kind: Kind::Rate, target: None }
}

pub(crate) const fn cost(name: &'static str, digits: usize) -> Row {
    Row { name, digits, kind: Kind::Cost, target: None }
}

impl<'a> Table<'a> {
    /// Prints the header.
    pub(crate) fn begin(systems: &'a [&'a str]) -> Self {
        let mut columns = systems.to_vec();
        columns.dedup();

        println!("\n| what | {} | times better | range | target | met |", columns.join(" | "));
        println!("{}|", "|---".repeat(columns.len() + 5));
        Self(systems)
    }

    /// Calls `measure` with the position of each system in each round, and prints `rows` under the name `group`.
    pub(crate) fn measure<const N: usize>(
        &self,
        group: &str,
        rows: &[Row; N],
        rounds: u32,
        measure: impl Fn(usize) -> anyhow::Result<[f64; N]>,
    ) -> anyhow::Result<()> {
        let mut samples = vec![Vec::new(); self.0.len()];
        for round in 0..rounds as usize {
            eprintln!("{group}: round {} of {rounds}", round + 1);
            // No system always runs first.
            for at in (round..round + samples.len()).map(|at| at % self.0.len()) {
                samples[at].push(measure(at)?);
            }
        }
        for (index, row) in rows.iter().enumerate() {
            let values = samples.iter().map(|rounds| rounds.iter().map(|round| round[index]).collect()).collect();
            println!("| {group}: {}", row.line(&self.columns(row, values)));
        }
        Ok(())
    }

    /// Reduces the rounds of each system to those of each column.
    fn columns(&self, row: &Row, values: Vec<Vec<f64>>) -> Vec<Vec<f64>> {
        let mut columns: Vec<Vec<f64>> = Vec::new();
        for (at, rounds) in values.into_iter().enumerate() {
            match columns.last_mut().filter(|_| at > 0 && self.0[at - 1] == self.0[at]) {
                None => columns.push(rounds),
                // A failure of either version counts.
                Some(other) if row.kind == Kind::Count => other.extend(rounds),
                Some(other) if row.is_better(&rounds, other) => *other = rounds,
                Some(_) => {}
            }
        }
        columns
    }
}

impl Row {
    pub(crate) const fn target(self, times_better: f64) -> Self {
        Self { target: Some(Target::TimesBetter(times_better)), ..self }
    }

    pub(crate) const fn limit(self, limit: f64) -> Self {
        Self { target: Some(Target::Below(limit)), ..self }
    }

    fn summary(&self, rounds: &[f64]) -> f64 {
        match self.kind {
            Kind::Count => rounds.iter().sum(),
            _ => median(rounds.iter().copied().filter(|value| value.is_finite()).collect()),
        }
    }

    fn is_better(&self, rounds: &[f64], other: &[f64]) -> bool {
        let (value, other) = (self.summary(rounds), self.summary(other));
        if self.kind == Kind::Rate { value > other } else { value < other }
    }

    /// The row without its first bar. `values` has the rounds of each system.
    fn line(&self, values: &[Vec<f64>]) -> String {
        let shown = Vec::from_iter(values.iter().map(|rounds| rounded(self.summary(rounds), self.digits)));
        let cells = Vec::from_iter(shown.iter().map(|value| number(*value, self.digits))).join(" | ");

        let better = match self.kind {
            Kind::Rate => Better::Larger,
            Kind::Cost => Better::Smaller,
            Kind::Count => return format!("{} | {cells} | – | – | – | – |", self.name),
        };
        let ratio = Ratio::with_best_peer((1..values.len()).filter_map(|peer| {
            Some(Ratio::new(better, shown[0], shown[peer])?.with_rounds(better, &values[0], &values[peer]))
        }));

        let verdict = |is_met: bool| if is_met { "met" } else { "**missed**" };
        let target = match (self.target, &ratio) {
            (Some(Target::Below(limit)), _) => format!("under {limit} | {}", verdict(shown[0] < limit)),
            (Some(Target::TimesBetter(target)), Some(ratio)) => {
                // A target above 1 asks for a win.
                let is_met = ratio.quotient >= target && !(target > 1.0 && ratio.is_tie());
                format!("{target} times the better peer | {}", verdict(is_met))
            }
            _ => "– | –".to_owned(),
        };
        format!("{} | {cells} | {} | {target} |", self.name, Ratio::cells(ratio.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tie_is_named_and_meets_no_target() {
        let values = [vec![900.0, 4000.0, 3000.0], vec![1000.0, 2000.0, 2500.0]];
        assert_eq!(
            rate("r", 0).target(1.25).line(&values),
            "r | 3,000 | 2,000 | 1.50 (a tie) | 0.90 to 2.00 | 1.25 times the better peer | **missed** |"
        );
    }

    #[test]
    fn versions_of_a_peer_share_a_column_that_has_the_better_one() {
        let table = Table(&["ours", "peer", "peer"]);
        let columns = |row: Row| table.columns(&row, vec![vec![1.0], vec![2.0], vec![3.0]]);

        assert_eq!(columns(rate("r", 0)), [[1.0], [3.0]]);
        assert_eq!(columns(cost("c", 0)), [[1.0], [2.0]]);
        assert_eq!(columns(FAILED), [vec![1.0], vec![2.0, 3.0]]);
    }

    #[test]
    fn limit_does_not_depend_on_the_peer() {
        let line = |ours: f64| cost("c", 1).limit(1.0).line(&[vec![ours], vec![0.0]]);
        assert_eq!(line(0.2), "c | 0.2 | 0.0 | – | – | under 1 | met |");
        assert!(line(1.0).ends_with("**missed** |"));
    }

    #[test]
    fn ratio_is_the_quotient_of_the_shown_values_of_lictor_and_the_best_peer() {
        let values = [vec![1100.0, 4000.0, 3000.0], vec![100.0, f64::NAN, 100.0], vec![1000.0, 2000.0, 2500.0]];
        assert_eq!(
            rate("r", 0).target(1.25).line(&values),
            "r | 3,000 | 100 | 2,000 | 1.50 | 1.10 to 2.00 | 1.25 times the better peer | met |"
        );
        assert_eq!(cost("c", 0).line(&values), "c | 3,000 | 100 | 2,000 | 0.03 | 0.03 to 0.09 | – | – |");
        assert_eq!(cost("c", 1).line(&[vec![12.24], vec![1.15001]]), "c | 12.2 | 1.2 | 0.10 | – | – | – |");
        assert_eq!(FAILED.line(&[vec![0.0, 0.0], vec![1.0, 2.0]]), "failed requests | 0 | 3 | – | – | – | – |");
    }
}
