//! The table of `top`: calls by direction, peers, method and path.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use lictor_proxy::telemetry::Call;
use lictor_types::traffic::{Direction, OTHER_PEERS};
use serde::Serialize;
use serde_json::json;

use super::flags::{Sort, TopFlags};
use super::line::{direction, duration, escape};
use crate::output::table;

/// Maximum distinct routes, because paths can hold ids. Further calls share one row for each direction.
const ROUTES_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Top(BTreeMap<Route, Totals>);

#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Route {
    direction: Direction,
    source: String,
    destination: String,
    /// Empty for TCP connections, as is the path.
    method: String,
    path: String,
}

#[derive(Default)]
struct Totals {
    calls: u64,
    failed: u64,
    sum_micros: u64,
    max_micros: u64,
}

impl Top {
    pub(super) fn add(&mut self, call: &Call) {
        let (method, path) = call.http.as_ref().map(|it| (it.method.clone(), it.path.clone())).unwrap_or_default();
        let direction = call.direction;
        let destination = call.host.as_ref().unwrap_or(&call.destination).clone();
        let mut route = Route { direction, source: call.source.clone(), destination, method, path };
        if self.0.len() >= ROUTES_MAX && !self.0.contains_key(&route) {
            route = Route { direction, method: OTHER_PEERS.into(), path: OTHER_PEERS.into(), ..Route::default() };
        }
        let totals = self.0.entry(route).or_default();
        totals.calls += 1;
        totals.failed += u64::from(call.failed);
        totals.sum_micros = totals.sum_micros.saturating_add(call.duration_micros);
        totals.max_micros = totals.max_micros.max(call.duration_micros);
    }

    pub(super) fn text(&self, flags: &TopFlags, elapsed: Duration, dropped: u64) -> String {
        let header = ["DIRECTION", "SOURCE", "DESTINATION", "METHOD", "PATH", "CALLS", "FAILED", "MEAN", "MAX"];
        let cell = |text: &str, otherwise: &str| escape(if text.is_empty() { otherwise } else { text });
        let row = |(route, totals): (&Route, &Totals)| {
            vec![
                direction(route.direction).to_owned(),
                cell(&route.source, "-"),
                cell(&route.destination, "-"),
                cell(&route.method, "TCP"),
                cell(&route.path, "-"),
                totals.calls.to_string(),
                totals.failed.to_string(),
                duration(totals.mean_micros()),
                duration(totals.max_micros),
            ]
        };
        let rows: Vec<_> =
            [header.map(str::to_owned).to_vec()].into_iter().chain(self.sorted(flags).map(row)).collect();
        let (calls, shown) = (self.calls(), rows.len() - 1);
        let (seconds, all) = (elapsed.as_secs(), self.0.len());
        format!("{}\n\ncalls in {seconds}s: {calls}; dropped: {dropped}; rows: {shown} of {all}", table(&rows))
    }

    pub(super) fn json(&self, flags: &TopFlags, elapsed: Duration, dropped: u64) -> String {
        let row = |(route, totals): (&Route, &Totals)| {
            let mut row = json!(route);
            (row["Calls"], row["Failed"]) = (totals.calls.into(), totals.failed.into());
            (row["MeanMicros"], row["MaxMicros"]) = (totals.mean_micros().into(), totals.max_micros.into());
            row
        };
        let rows: Vec<_> = self.sorted(flags).map(row).collect();
        let report = json!({"Seconds": elapsed.as_secs_f64(), "Calls": self.calls(), "Dropped": dropped, "Rows": rows});
        format!("{report:#}").lines().map(escape).collect::<Vec<_>>().join("\n")
    }

    fn calls(&self) -> u64 {
        self.0.values().map(|totals| totals.calls).sum()
    }

    fn sorted(&self, flags: &TopFlags) -> impl Iterator<Item = (&Route, &Totals)> {
        let mut rows: Vec<_> = self.0.iter().collect();
        rows.sort_by_key(|(_, totals)| {
            Reverse(match flags.sort {
                Sort::Calls => totals.calls,
                Sort::Failed => totals.failed,
                Sort::Mean => totals.mean_micros(),
                Sort::Max => totals.max_micros,
            })
        });
        rows.into_iter().take(flags.rows)
    }
}

impl Totals {
    fn mean_micros(&self) -> u64 {
        self.sum_micros / self.calls.max(1)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        flags: TopFlags,
    }

    fn flags(line: &str) -> TopFlags {
        Arguments::parse_from(line.split(' ')).flags
    }

    fn call(path: &str, micros: u64, failed: bool) -> Call {
        let call = json!({"Source": "api", "Destination": "web", "DurationMicros": micros, "Failed": failed,
            "HTTP": {"Method": "GET", "Path": path}});
        serde_json::from_value(call).unwrap()
    }

    #[test]
    fn calls_are_grouped_sorted_and_cut() {
        let mut top = Top::default();
        [call("/b", 1000, false), call("/a", 2_000_000, false), call("/b", 3000, true)]
            .iter()
            .for_each(|it| top.add(it));
        assert_eq!(
            top.text(&flags("top"), Duration::from_secs(5), 7).lines().collect::<Vec<_>>(),
            [
                "DIRECTION   SOURCE   DESTINATION   METHOD   PATH   CALLS   FAILED   MEAN    MAX",
                "in          api      web           GET      /b     2       1        2.0ms   3.0ms",
                "in          api      web           GET      /a     1       0        2.00s   2.00s",
                "",
                "calls in 5s: 3; dropped: 7; rows: 2 of 2",
            ]
        );
        let report: serde_json::Value =
            serde_json::from_str(&top.json(&flags("top --sort max --rows 1"), Duration::ZERO, 0)).unwrap();
        assert_eq!((report["Rows"].as_array().unwrap().len(), &report["Rows"][0]["Path"]), (1, &json!("/a")));
    }

    #[test]
    fn routes_are_bounded_and_lose_no_call() {
        let mut top = Top::default();
        (0..ROUTES_MAX + 9).for_each(|id| top.add(&call(&format!("/{id}"), 1, false)));
        assert_eq!((top.0.len(), top.calls()), (ROUTES_MAX + 1, ROUTES_MAX as u64 + 9));
    }
}
