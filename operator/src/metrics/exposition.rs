//! Prometheus' text format.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

/// Upper bounds in seconds, from a cached admission to a reconcile whose calls time out.
const BOUNDS: [f64; 12] = [0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0];

type Labels<'a> = &'a [(&'a str, &'a str)];

/// A histogram of durations.
#[derive(Default)]
pub(super) struct Histogram {
    /// How many durations were at most each of [`BOUNDS`].
    buckets: [u64; BOUNDS.len()],
    count: u64,
    sum: Duration,
}

/// A scrape under construction. The samples of a family stay together, after its `TYPE` line.
#[derive(Default)]
pub(super) struct Exposition(BTreeMap<&'static str, String>);

impl Histogram {
    pub(super) fn record(&mut self, duration: Duration) {
        for (count, bound) in self.buckets.iter_mut().zip(BOUNDS) {
            *count += u64::from(duration.as_secs_f64() <= bound);
        }
        self.count += 1;
        self.sum += duration;
    }
}

impl Exposition {
    pub(super) fn counter(&mut self, name: &'static str, labels: Labels<'_>, value: u64) {
        self.family(name, "counter").push_str(&line(name, labels, &value));
    }

    pub(super) fn gauge(&mut self, name: &'static str, labels: Labels<'_>, value: impl Display) {
        self.family(name, "gauge").push_str(&line(name, labels, &value));
    }

    pub(super) fn histogram(&mut self, name: &'static str, labels: Labels<'_>, histogram: &Histogram) {
        let text = self.family(name, "histogram");
        let finite = BOUNDS.iter().map(f64::to_string).zip(histogram.buckets);
        for (bound, count) in finite.chain([("+Inf".to_owned(), histogram.count)]) {
            text.push_str(&line(&format!("{name}_bucket"), &[labels, &[("le", bound.as_str())]].concat(), &count));
        }
        text.push_str(&line(&format!("{name}_sum"), labels, &histogram.sum.as_secs_f64()));
        text.push_str(&line(&format!("{name}_count"), labels, &histogram.count));
    }

    pub(super) fn finish(self) -> String {
        self.0.into_values().collect()
    }

    fn family(&mut self, name: &'static str, type_: &str) -> &mut String {
        self.0.entry(name).or_insert_with(|| format!("# TYPE {name} {type_}\n"))
    }
}

fn line(name: &str, labels: Labels<'_>, value: &dyn Display) -> String {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let labels: Vec<_> = labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
    if labels.is_empty() { format!("{name} {value}\n") } else { format!("{name}{{{}}} {value}\n", labels.join(",")) }
}
