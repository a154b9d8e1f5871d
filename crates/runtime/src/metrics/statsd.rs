//! Push-based metrics export for statsd and DogStatsD.
//!
//! Values are aggregated before sending, because no sink could take each one. A large sample is reduced to a few
//! evenly spaced quantiles with a sample rate (`|@0.02` means that each stands for 50).

use std::collections::BTreeMap;
use std::fmt::Write;

use super::{Labels, Metrics, Naming, Series};

/// Maximum values sent per sample and flush.
const VALUES_MAX: u64 = 20;
/// Maximum packet size that avoids fragmentation, as in Consul.
const PACKET_BYTES_MAX: usize = 1400;

/// Counter totals at the last flush.
#[derive(Default)]
pub struct Changes {
    counted: BTreeMap<Series, u64>,
}

/// One metric's change since the last flush.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    name: &'static str,
    labels: Labels,
    kind: Kind,
    values: Vec<f64>,
    /// The statsd sample rate.
    share: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Gauge,
    Counter,
    Time,
}

/// How labels are encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Appended to the name.
    Statsd,
    /// As tags, in addition to these.
    DogStatsd(Vec<String>),
}

impl Changes {
    /// Returns all changes since the last call, and every gauge. Use one `Changes` per agent, as this drains samples.
    pub fn take(&mut self, metrics: &Metrics) -> Vec<Change> {
        let gauge =
            |name, value| Change { name, labels: Vec::new(), kind: Kind::Gauge, values: vec![value], share: 1.0 };
        let mut changes: Vec<Change> = metrics.gauges().into_iter().map(|it| gauge(it.name, it.value)).collect();
        for ((name, labels), counter) in &*metrics.counters.read() {
            let total = counter.total();
            let before = self.counted.insert((name, labels.clone()), total).unwrap_or(0);
            if total > before {
                let values = vec![(total - before) as f64];
                changes.push(Change { name, labels: labels.clone(), kind: Kind::Counter, values, share: 1.0 });
            }
        }
        for ((name, labels), sample) in &*metrics.samples.read() {
            let window = sample.take_unflushed();
            let count = window.count.min(VALUES_MAX);
            if count > 0 {
                let values = (0..count).map(|at| window.quantile((at as f64 + 0.5) / count as f64)).collect();
                let share = count as f64 / window.count as f64;
                changes.push(Change { name, labels: labels.clone(), kind: Kind::Time, values, share });
            }
        }
        changes
    }
}

impl Dialect {
    /// Encodes `changes` as packets.
    pub fn packets(&self, changes: &[Change], naming: &Naming) -> Vec<String> {
        let mut packets = vec![String::new()];
        for change in changes {
            let Some((name, tags)) = self.name(change, naming) else { continue };
            let letters = match change.kind {
                Kind::Gauge => "g",
                Kind::Counter => "c",
                Kind::Time => "ms",
            };
            let share = if change.share < 1.0 { format!("|@{}", change.share) } else { String::new() };
            for value in &change.values {
                let mut line = String::new();
                // Writing to a String cannot fail.
                let _ = writeln!(line, "{name}:{value}|{letters}{share}{tags}");
                match packets.last_mut() {
                    Some(last) if last.len() + line.len() <= PACKET_BYTES_MAX => last.push_str(&line),
                    _ => packets.push(line),
                }
            }
        }
        packets.retain(|packet| !packet.is_empty());
        packets
    }

    /// A metric's name and tags; `None` if it is filtered out.
    fn name(&self, change: &Change, naming: &Naming) -> Option<(String, String)> {
        let name = if change.kind == Kind::Gauge { naming.of_gauge(change.name) } else { naming.of(change.name) };
        if !naming.filter.lets(&name) {
            return None;
        }
        let plain = |name: String| name.replace([':', ' '], "_");
        match self {
            Self::Statsd => {
                let labels = change.labels.iter().map(|(_, value)| format!(".{value}"));
                Some((plain(name + &labels.collect::<String>()), String::new()))
            }
            Self::DogStatsd(tags) => {
                let labels = change.labels.iter().map(|(name, value)| format!("{name}:{value}"));
                let tags: Vec<String> = tags.iter().cloned().chain(labels).collect();
                let tags = if tags.is_empty() { String::new() } else { format!("|#{}", tags.join(",")) };
                // Omit the host name: the sink knows it or reads it from the tags.
                Some((plain(naming.of(change.name)), tags))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::metrics::{Gauge, PrefixFilter};

    #[tokio::test]
    async fn changes_are_sent_once_in_both_dialects() {
        let (metrics, mut changes) = (Metrics::default(), Changes::default());
        let (reads, commit) = (metrics.counter("rpc.request", &[("kind", "read")]), metrics.sample("commit", &[]));
        metrics.collect(|gauges| gauges.push(Gauge { name: "leader", value: 1.5 }));
        changes.take(&metrics);
        reads.add(3);
        commit.took(Duration::from_millis(4));
        let naming = Naming { host: Some("n 1".into()), ..Naming::default() };
        let taken = changes.take(&metrics);
        let packets = Dialect::Statsd.packets(&taken, &naming);
        assert_eq!(packets, ["consul.n_1.leader:1.5|g\nconsul.rpc.request.read:3|c\nconsul.commit:4|ms\n"]);
        let packets = Dialect::DogStatsd(vec!["env:a".into()]).packets(&taken, &naming);
        assert_eq!(
            packets,
            ["consul.leader:1.5|g|#env:a\nconsul.rpc.request:3|c|#env:a,kind:read\nconsul.commit:4|ms|#env:a\n"]
        );
        let filter = PrefixFilter::new(vec![("consul.n".into(), false)], true);
        let taken = changes.take(&metrics);
        assert_eq!(taken.len(), 1, "an unchanged metric is not sent again: {taken:?}");
        assert!(Dialect::Statsd.packets(&taken, &Naming { filter, ..naming }).is_empty());
    }

    #[tokio::test]
    async fn large_sample_is_reduced_with_sample_rate() {
        let (metrics, mut changes) = (Metrics::default(), Changes::default());
        let commit = metrics.sample("commit", &[]);
        changes.take(&metrics);
        (1..=1000).for_each(|millis| commit.took(Duration::from_millis(millis)));
        let packets = Dialect::Statsd.packets(&changes.take(&metrics), &Naming::default()).concat();
        let values: Vec<f64> = packets
            .lines()
            .map(|line| {
                line.strip_prefix("consul.commit:").unwrap().strip_suffix("|ms|@0.02").unwrap().parse().unwrap()
            })
            .collect();
        assert_eq!(values.len(), 20);
        let mean = values.iter().sum::<f64>() / 20.0;
        assert!((450.0..600.0).contains(&mean), "{mean}");
    }

    #[test]
    fn packets_do_not_exceed_size_limit() {
        let change = |value| Change {
            name: "a.metric.with.a.long.name",
            labels: Vec::new(),
            kind: Kind::Gauge,
            values: vec![value],
            share: 1.0,
        };
        let changes: Vec<Change> = (0..500).map(|number| change(f64::from(number))).collect();
        let packets = Dialect::Statsd.packets(&changes, &Naming::default());
        assert!(packets.len() > 10 && packets.iter().all(|packet| packet.len() <= PACKET_BYTES_MAX));
        assert_eq!(packets.concat().lines().count(), 500);
    }
}
