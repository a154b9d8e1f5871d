//! Measures Lictor and its peers in alternating rounds, and prints them side by side.

use crate::report::{median, number};

/// A row of a table.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    name: &'static str,
    digits: usize,
    kind: Kind,
    /// How many times better than the better peer Lictor should be.
    target: Option<f64>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Rate,
    Cost,
    /// Summed over the rounds, and not compared.
    Count,
}

/// The systems of one table, Lictor first.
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
        println!("\n| what | {} | times better | range | target | met |", systems.join(" | "));
        println!("{}|", "|---".repeat(systems.len() + 5));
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
            let values = Vec::from_iter(samples.iter().map(|rounds| rounds.iter().map(|it| it[index]).collect()));
            println!("| {group}: {}", row.line(&values));
        }
        Ok(())
    }
}

impl Row {
    pub(crate) const fn target(self, times_better: f64) -> Self {
        Self { target: Some(times_better), ..self }
    }

    /// The row without its first bar. `values` has the rounds of each system.
    fn line(&self, values: &[Vec<f64>]) -> String {
        let summary = |rounds: &Vec<f64>| match self.kind {
            Kind::Count => rounds.iter().sum(),
            _ => median(rounds.iter().copied().filter(|it| it.is_finite()).collect()),
        };
        let cells = Vec::from_iter(values.iter().map(|rounds| number(summary(rounds), self.digits))).join(" | ");
        let ratios = values[1..].iter().map(|peer| self.ratios(&values[0], peer)).filter(|it| !it.is_empty());
        let Some(ratios) = ratios.min_by(|a, b| median(a.clone()).total_cmp(&median(b.clone()))) else {
            return format!("{} | {cells} | – | – | – | – |", self.name);
        };
        let ratio = median(ratios.clone());
        let range = match ratios[..] {
            [least, .., most] => format!("{least:.2} to {most:.2}"),
            _ => "–".to_owned(),
        };
        let target = match self.target {
            Some(target) => {
                format!("{target} times the better peer | {}", if ratio >= target { "met" } else { "**missed**" })
            }
            None => "– | –".to_owned(),
        };
        format!("{} | {cells} | {ratio:.2} | {range} | {target} |", self.name)
    }

    /// How many times better Lictor was in each round in which both have a result, sorted.
    fn ratios(&self, ours: &[f64], peer: &[f64]) -> Vec<f64> {
        let pairs =
            ours.iter().zip(peer).filter(|(ours, peer)| self.kind != Kind::Count && **ours > 0.0 && **peer > 0.0);
        let mut ratios: Vec<_> =
            pairs.map(|(ours, peer)| if self.kind == Kind::Rate { ours / peer } else { peer / ours }).collect();
        ratios.retain(|it| it.is_finite());
        ratios.sort_by(f64::total_cmp);
        ratios
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_to_the_better_peer_within_each_round() {
        let values = [vec![1000.0, 4000.0, 3000.0], vec![100.0, f64::NAN, 100.0], vec![1000.0, 2000.0, 2500.0]];
        assert_eq!(
            rate("r", 0).target(1.25).line(&values),
            "r | 3,000 | 100 | 2,000 | 1.20 | 1.00 to 2.00 | 1.25 times the better peer | **missed** |"
        );
        assert_eq!(cost("c", 0).line(&values), "c | 3,000 | 100 | 2,000 | 0.07 | 0.03 to 0.10 | – | – |");
        assert_eq!(FAILED.line(&[vec![0.0, 0.0], vec![1.0, 2.0]]), "failed requests | 0 | 3 | – | – | – | – |");
    }
}
