//! The Prometheus text format, version 0.0.4, for the agent, the proxy and the operator.
//!
//! Invariants
//! - The samples of a family are contiguous and follow its one `HELP` and one `TYPE` line, in whatever order the caller
//!   adds them.
//! - Label values and help texts are escaped. Metric and label names are not: the caller passes valid ones.

use std::fmt::{Display, Write};
use std::time::Duration;

/// The names and values of a sample's labels.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// A metric's name and its `HELP` text.
#[derive(Clone, Copy, Debug)]
pub struct Family<'a> {
    name: &'a str,
    help: &'a str,
}

impl<'a> Family<'a> {
    /// The name of a histogram or summary has no `_bucket`, `_sum` or `_count` suffix.
    pub const fn new(name: &'a str, help: &'a str) -> Self {
        Self { name, help }
    }
}

/// Durations counted in fixed buckets.
#[derive(Clone, Debug)]
pub struct Histogram {
    bounds: &'static [f64],
    /// One count per bound, not cumulative, and a last one for `+Inf`.
    counts: Box<[u64]>,
    sum: Duration,
}

impl Histogram {
    /// `bounds` are the inclusive upper bounds in seconds, ascending and finite. The `+Inf` bucket is implied.
    pub fn new(bounds: &'static [f64]) -> Self {
        debug_assert!(bounds.is_sorted() && bounds.iter().all(|bound| bound.is_finite()), "{bounds:?}");
        Self { bounds, counts: vec![0; bounds.len() + 1].into(), sum: Duration::ZERO }
    }

    /// Counts one duration.
    #[inline]
    pub fn record(&mut self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        self.counts[self.bounds.partition_point(|bound| *bound < seconds)] += 1;
        self.sum += duration;
    }
}

/// Builds the response to one scrape.
#[derive(Debug, Default)]
pub struct Encoder {
    /// Each family's name and lines, in the order of their first samples.
    families: Vec<(String, String)>,
}

impl Encoder {
    /// Adds a counter's sample.
    pub fn counter(&mut self, family: Family<'_>, labels: Labels<'_>, value: u64) {
        write_sample(self.lines(family, "counter"), family.name, "", labels, &value);
    }

    /// Adds a gauge's sample. `value` is an integer or a float.
    pub fn gauge(&mut self, family: Family<'_>, labels: Labels<'_>, value: impl Display) {
        write_sample(self.lines(family, "gauge"), family.name, "", labels, &value);
    }

    /// Adds a histogram's cumulative buckets, its sum in seconds and its count.
    pub fn histogram(&mut self, family: Family<'_>, labels: Labels<'_>, histogram: &Histogram) {
        let (lines, mut total) = (self.lines(family, "histogram"), 0);
        let bounds = histogram.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        for (bound, count) in bounds.zip(&histogram.counts) {
            total += count;
            write_sample(lines, family.name, "_bucket", &[labels, &[("le", &bound)]].concat(), &total);
        }
        write_sample(lines, family.name, "_sum", labels, &histogram.sum.as_secs_f64());
        write_sample(lines, family.name, "_count", labels, &total);
    }

    /// Adds a summary. `quantiles` pairs each quantile with its value.
    pub(super) fn summary(
        &mut self,
        family: Family<'_>,
        labels: Labels<'_>,
        quantiles: &[(f64, f64)],
        sum: f64,
        count: u64,
    ) {
        let lines = self.lines(family, "summary");
        for (quantile, value) in quantiles {
            write_sample(lines, family.name, "", &[labels, &[("quantile", &quantile.to_string())]].concat(), value);
        }
        write_sample(lines, family.name, "_sum", labels, &sum);
        write_sample(lines, family.name, "_count", labels, &count);
    }

    /// The response, with the families sorted by name.
    pub fn finish(mut self) -> String {
        self.families.sort();
        self.finish_unsorted()
    }

    /// The response, with the families in the order of their first samples.
    pub(super) fn finish_unsorted(self) -> String {
        self.families.into_iter().map(|(_, lines)| lines).collect()
    }

    /// The lines of `family`, which begin with its header.
    fn lines(&mut self, Family { name, help }: Family<'_>, kind: &str) -> &mut String {
        let index = self.families.iter().rposition(|(existing, _)| existing == name).unwrap_or_else(|| {
            let help = help.replace('\\', r"\\").replace('\n', r"\n");
            self.families.push((name.to_owned(), format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")));
            self.families.len() - 1
        });
        &mut self.families[index].1
    }
}

fn write_sample(lines: &mut String, name: &str, suffix: &str, labels: Labels<'_>, value: &dyn Display) {
    lines.extend([name, suffix]);
    for (index, (label, value)) in labels.iter().enumerate() {
        lines.extend([if index == 0 { "{" } else { "," }, label, "=\""]);
        for character in value.chars() {
            match character {
                '\\' | '"' => lines.extend(['\\', character]),
                '\n' => lines.push_str(r"\n"),
                _ => lines.push(character),
            }
        }
        lines.push('"');
    }
    if !labels.is_empty() {
        lines.push('}');
    }
    // Writing to a String cannot fail.
    let _ = writeln!(lines, " {value}");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(encoder: Encoder) -> Vec<String> {
        encoder.finish().split_terminator('\n').map(str::to_owned).collect()
    }

    #[test]
    fn interleaved_samples_are_grouped_under_one_header_and_sorted_by_family() {
        let (requests, open) = (Family::new("requests_total", "Requests."), Family::new("open", "Connections."));
        let mut encoder = Encoder::default();
        encoder.counter(requests, &[("code", "500"), ("peer", "db")], 1);
        encoder.gauge(open, &[], 0.5);
        encoder.counter(requests, &[("code", "200"), ("peer", "")], 2);
        let expected = [
            "# HELP open Connections.",
            "# TYPE open gauge",
            "open 0.5",
            "# HELP requests_total Requests.",
            "# TYPE requests_total counter",
            r#"requests_total{code="500",peer="db"} 1"#,
            r#"requests_total{code="200",peer=""} 2"#,
        ];
        assert_eq!(lines(encoder), expected);
    }

    #[test]
    fn label_values_and_help_are_escaped() {
        let mut encoder = Encoder::default();
        encoder.gauge(Family::new("up", "a\\b\n\"c\""), &[("peer", "a\\b\n\"c\"")], 1);
        assert_eq!(lines(encoder), [r#"# HELP up a\\b\n"c""#, "# TYPE up gauge", r#"up{peer="a\\b\n\"c\""} 1"#]);
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_include_their_bound() {
        let mut histogram = Histogram::new(&[0.25, 1.0]);
        [250, 500, 1000, 4000].into_iter().for_each(|millis| histogram.record(Duration::from_millis(millis)));
        let mut encoder = Encoder::default();
        encoder.histogram(Family::new("seconds", "Latency."), &[("peer", "db")], &histogram);
        let expected = [
            "# HELP seconds Latency.",
            "# TYPE seconds histogram",
            r#"seconds_bucket{peer="db",le="0.25"} 1"#,
            r#"seconds_bucket{peer="db",le="1"} 3"#,
            r#"seconds_bucket{peer="db",le="+Inf"} 4"#,
            r#"seconds_sum{peer="db"} 5.75"#,
            r#"seconds_count{peer="db"} 4"#,
        ];
        assert_eq!(lines(encoder), expected);
    }
}
