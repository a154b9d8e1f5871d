//! An agent's metrics registry. Values are recorded in shards and aggregated on scrape.
//!
//! Names are Consul's, with dots, which become underscores for Prometheus. No library emits both of Consul's formats,
//! and the implementation is small: sharded counters and bucketed samples.
//!
//! Invariants
//! - Counting is one relaxed addition on a cache line that few threads share; a sample takes a lock of its shard.
//! - Memory is bounded. Labels are static and never come from a request, so they cannot leak secrets or grow
//!   cardinality.
//! - Gauges are computed on scrape and are never stale.

mod filter;
pub mod prometheus;
mod statsd;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

pub use filter::PrefixFilter;
use prometheus::{Encoder, Family};
pub use statsd::{Change, Changes, Dialect};

/// Cache lines that a counter is spread over.
const SHARDS: usize = 8;
/// The aggregation interval for samples; Consul's default.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// Buckets of a sample: four for each doubling of microseconds, up to about an hour.
const BUCKETS: usize = 128;
/// Maximum series of counters, and of samples, per agent. Further series are not exported.
const SERIES_MAX: usize = 512;

/// The shard of this thread.
fn shard() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: usize = NEXT.fetch_add(1, Ordering::Relaxed) % SHARDS;
    }
    // The thread-local is gone while a thread exits; any shard will do.
    OWN.try_with(|own| *own).unwrap_or(0)
}

#[derive(Default)]
#[repr(align(64))]
struct Line(AtomicU64);

/// A monotonic counter.
#[derive(Clone, Default)]
pub struct Counter(Arc<[Line; SHARDS]>);

impl Counter {
    /// Adds one.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0[shard()].0.fetch_add(count, Ordering::Relaxed);
    }

    /// The total since startup.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|line| line.0.load(Ordering::Relaxed)).sum()
    }
}

/// Samples of one interval.
#[derive(Clone)]
struct Window {
    begin: Instant,
    count: u64,
    sum: f64,
    squares: f64,
    least: f64,
    most: f64,
    buckets: [u32; BUCKETS],
}

impl Window {
    fn new(begin: Instant) -> Self {
        Self { begin, count: 0, sum: 0.0, squares: 0.0, least: f64::MAX, most: 0.0, buckets: [0; BUCKETS] }
    }

    fn take(&mut self, micros: u64, times: u32) {
        let value = micros as f64 / 1000.0;
        self.count += u64::from(times);
        self.sum += value * f64::from(times);
        self.squares += value * value * f64::from(times);
        self.least = self.least.min(value);
        self.most = self.most.max(value);
        self.buckets[bucket_of(micros)] += times;
    }

    fn merge(&mut self, other: &Self) {
        self.count += other.count;
        self.sum += other.sum;
        self.squares += other.squares;
        self.least = self.least.min(other.least);
        self.most = self.most.max(other.most);
        self.buckets.iter_mut().zip(other.buckets).for_each(|(own, other)| *own += other);
    }

    /// The approximate quantile `part`, accurate to within a fifth.
    fn quantile(&self, part: f64) -> f64 {
        if self.count == 0 {
            return f64::NAN;
        }
        let rank = (part * self.count as f64).ceil() as u64;
        let mut seen = 0;
        for (bucket, count) in self.buckets.iter().enumerate() {
            seen += u64::from(*count);
            if seen >= rank.max(1) {
                return (upper_bound(bucket) as f64 / 1000.0).clamp(self.least, self.most);
            }
        }
        self.most
    }
}

fn bucket_of(micros: u64) -> usize {
    if micros < 4 {
        return micros as usize;
    }
    let doubling = micros.ilog2() as usize;
    let quarter = (micros >> (doubling - 2)) as usize & 3;
    ((doubling - 1) * 4 + quarter).min(BUCKETS - 1)
}

fn upper_bound(bucket: usize) -> u64 {
    if bucket < 4 {
        return bucket as u64;
    }
    let (doubling, quarter) = (bucket / 4 + 1, (bucket % 4) as u64);
    ((5 + quarter) << (doubling - 2)) - 1
}

struct Shard {
    now: Window,
    before: Option<Window>,
    /// Samples not yet flushed to statsd; `None` without a statsd sink.
    unflushed: Option<Box<Window>>,
    count: u64,
    sum: f64,
}

/// A histogram of durations, in milliseconds.
#[derive(Clone)]
pub struct Sample(Arc<[Mutex<Shard>; SHARDS]>);

impl Default for Sample {
    fn default() -> Self {
        let begin = Instant::now();
        let shard =
            |_| Mutex::new(Shard { now: Window::new(begin), before: None, unflushed: None, count: 0, sum: 0.0 });
        Self(Arc::new(std::array::from_fn(shard)))
    }
}

impl Sample {
    /// Records one duration.
    pub fn took(&self, duration: Duration) {
        self.took_each(duration, 1);
    }

    /// Records `duration` once for each of `times` operations in a batch.
    pub fn took_each(&self, duration: Duration, times: u32) {
        if times == 0 {
            return;
        }
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let mut shard = self.0[shard()].lock();
        shard.rotate(Instant::now());
        shard.now.take(micros, times);
        if let Some(unflushed) = &mut shard.unflushed {
            unflushed.take(micros, times);
        }
        shard.count += u64::from(times);
        shard.sum += micros as f64 / 1000.0 * f64::from(times);
    }

    /// Takes the samples recorded since the last call. The first call starts the recording.
    fn take_unflushed(&self) -> Window {
        let now = Instant::now();
        let mut window = Window::new(now);
        for shard in &*self.0 {
            match &mut shard.lock().unflushed {
                Some(unflushed) => window.merge(&std::mem::replace(&mut **unflushed, Window::new(now))),
                begun => *begun = Some(Box::new(Window::new(now))),
            }
        }
        window
    }

    /// The samples of the previous and current interval, and the total count and sum.
    fn gathered(&self) -> (Window, u64, f64) {
        let now = Instant::now();
        let (mut window, mut count, mut sum) = (Window::new(now), 0, 0.0);
        for shard in &*self.0 {
            let mut shard = shard.lock();
            shard.rotate(now);
            window.merge(&shard.now);
            shard.before.iter().for_each(|before| window.merge(before));
            count += shard.count;
            sum += shard.sum;
        }
        (window, count, sum)
    }
}

impl Shard {
    fn rotate(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.now.begin);
        if age >= INTERVAL {
            let full = std::mem::replace(&mut self.now, Window::new(now));
            self.before = Some(full).filter(|_| age < 2 * INTERVAL);
        }
    }
}

/// Static label pairs.
type Labels = Vec<(&'static str, &'static str)>;
/// A name with its labels.
type Series = (&'static str, Labels);

/// A gauge's current value.
#[derive(Clone, Debug, PartialEq)]
pub struct Gauge {
    /// Consul's name, without the prefix.
    pub name: &'static str,
    /// The gauge's value.
    pub value: f64,
}

/// A gauge with labels whose values are known only at run time.
#[doc(hidden)]
pub type LabeledGauge = (Gauge, Vec<(&'static str, String)>);

type LabeledCollector = Box<dyn Fn() -> Vec<LabeledGauge> + Send + Sync>;
type Collector = Box<dyn Fn(&mut Vec<Gauge>) + Send + Sync>;

/// How metrics are named and filtered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Naming {
    /// What every name begins with (`telemetry.metrics_prefix`).
    pub prefix: String,
    /// The host name inserted after the prefix of gauges, as in Consul, unless `telemetry.disable_hostname` is set.
    pub host: Option<String>,
    /// Which metrics are exported (`telemetry.prefix_filter`).
    pub filter: PrefixFilter,
}

impl Default for Naming {
    fn default() -> Self {
        Self { prefix: "consul".into(), host: None, filter: PrefixFilter::default() }
    }
}

/// Summary statistics of a sample over the last interval.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    /// The name with its prefix.
    pub name: String,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Number of values.
    pub count: u64,
    /// Per second.
    pub rate: f64,
    /// Sum of the values.
    pub sum: f64,
    /// Minimum.
    pub min: f64,
    /// Maximum.
    pub max: f64,
    /// Arithmetic mean.
    pub mean: f64,
    /// The standard deviation.
    pub deviation: f64,
}

/// An agent's metrics registry.
#[derive(Default)]
pub struct Metrics {
    counters: RwLock<BTreeMap<Series, Counter>>,
    samples: RwLock<BTreeMap<Series, Sample>>,
    collectors: RwLock<Vec<Collector>>,
    labeled: RwLock<Vec<LabeledCollector>>,
}

impl Metrics {
    /// Gets or registers a counter. Callers should retain the handle.
    pub fn counter(&self, name: &'static str, labels: &[(&'static str, &'static str)]) -> Counter {
        series(&self.counters, name, labels)
    }

    /// Gets or registers a sample. Callers should retain the handle.
    pub fn sample(&self, name: &'static str, labels: &[(&'static str, &'static str)]) -> Sample {
        series(&self.samples, name, labels)
    }

    /// Registers a gauge collector that runs on each scrape. Counters that it updates appear in the same scrape.
    pub fn collect(&self, collector: impl Fn(&mut Vec<Gauge>) + Send + Sync + 'static) {
        self.collectors.write().push(Box::new(collector));
    }

    /// Like [`Self::collect`]. The collector must bound the number of its series. statsd gets none of them.
    #[doc(hidden)]
    pub fn collect_labeled(&self, collector: impl Fn() -> Vec<LabeledGauge> + Send + Sync + 'static) {
        self.labeled.write().push(Box::new(collector));
    }

    /// The gauges without labels, and then the others.
    #[doc(hidden)]
    pub fn all_gauges(&self) -> Vec<LabeledGauge> {
        let plain = self.gauges().into_iter().map(|gauge| (gauge, Vec::new()));
        plain.chain(self.labeled.read().iter().flat_map(|collector| collector())).collect()
    }

    /// Every gauge without labels, as it is now.
    pub fn gauges(&self) -> Vec<Gauge> {
        let mut gauges = Vec::new();
        self.collectors.read().iter().for_each(|collector| collector(&mut gauges));
        gauges.sort_by_key(|gauge| gauge.name);
        gauges
    }

    /// All nonzero counters, totalled since startup.
    pub fn counters(&self, naming: &Naming) -> Vec<Summary> {
        let all = self.counters.read();
        all.iter()
            .map(|((name, labels), counter)| {
                let total = counter.total();
                let sum = total as f64;
                let one = if total > 0 { 1.0 } else { 0.0 };
                Summary {
                    name: naming.of(name),
                    labels: owned(labels),
                    count: total,
                    rate: 0.0,
                    sum,
                    min: one,
                    max: one,
                    mean: one,
                    deviation: 0.0,
                }
            })
            .filter(|summary| summary.count > 0 && naming.filter.lets(&summary.name))
            .collect()
    }

    /// All samples that have values in the last interval.
    pub fn samples(&self, naming: &Naming) -> Vec<Summary> {
        let all = self.samples.read();
        let summary = |((name, labels), sample): (&Series, &Sample)| {
            let (window, _, _) = sample.gathered();
            (window.count > 0).then(|| {
                let count = window.count as f64;
                let mean = window.sum / count;
                let variance =
                    if window.count < 2 { 0.0 } else { (window.squares - mean * window.sum) / (count - 1.0) };
                Summary {
                    name: naming.of(name),
                    labels: owned(labels),
                    count: window.count,
                    rate: window.sum / INTERVAL.as_secs_f64(),
                    sum: window.sum,
                    min: window.least,
                    max: window.most,
                    mean,
                    deviation: variance.max(0.0).sqrt(),
                }
            })
        };
        all.iter().filter_map(summary).filter(|summary| naming.filter.lets(&summary.name)).collect()
    }

    /// All metrics in the Prometheus text format.
    pub fn prometheus(&self, naming: &Naming) -> String {
        // As in Consul, a metric's help text is its name.
        let mut encoder = Encoder::default();
        for (Gauge { name, value }, labels) in self.all_gauges() {
            let name = naming.of_gauge(name);
            if naming.filter.lets(&name) {
                let name = underscored(&name);
                let labels: Vec<_> = labels.iter().map(|(key, value)| (*key, value.as_str())).collect();
                encoder.gauge(Family::new(&name, &name), &labels, value);
            }
        }
        let is_exported = |name: &str| naming.filter.lets(&naming.of(name));
        for ((name, labels), counter) in self.counters.read().iter().filter(|((name, _), _)| is_exported(name)) {
            let name = underscored(&naming.of(name));
            encoder.counter(Family::new(&name, &name), labels, counter.total());
        }
        for ((name, labels), sample) in self.samples.read().iter().filter(|((name, _), _)| is_exported(name)) {
            let name = underscored(&naming.of(name));
            let (window, count, sum) = sample.gathered();
            let quantiles = [0.5, 0.9, 0.99].map(|quantile| (quantile, window.quantile(quantile)));
            encoder.summary(Family::new(&name, &name), labels, &quantiles, sum, count);
        }
        encoder.finish_unsorted()
    }
}

impl Naming {
    fn of(&self, name: &str) -> String {
        format!("{}.{name}", self.prefix)
    }

    /// The name of a gauge, which carries the host's name.
    pub fn of_gauge(&self, name: &str) -> String {
        match &self.host {
            Some(host) => format!("{}.{host}.{name}", self.prefix),
            None => self.of(name),
        }
    }
}

fn series<T: Clone + Default>(
    all: &RwLock<BTreeMap<Series, T>>,
    name: &'static str,
    labels: &[(&'static str, &'static str)],
) -> T {
    let mut all = all.write();
    let key = (name, labels.to_vec());
    if let Some(existing) = all.get(&key) {
        return existing.clone();
    }
    let new = T::default();
    if all.len() < SERIES_MAX {
        all.insert(key, new.clone());
    }
    new
}

fn owned(labels: &[(&'static str, &'static str)]) -> BTreeMap<String, String> {
    labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn underscored(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || c == ':' { c } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_falls_in_bucket_with_matching_bounds() {
        for micros in (0..5000).chain([1 << 20, (1 << 20) + 1, 3_000_000_000]) {
            let bucket = bucket_of(micros);
            assert!(micros <= upper_bound(bucket), "{micros} is above bucket {bucket}");
            assert!(bucket == 0 || micros > upper_bound(bucket - 1), "{micros} belongs below bucket {bucket}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn samples_expire_but_totals_persist() {
        let metrics = Metrics::default();
        let commit = metrics.sample("raft.commitTime", &[]);
        (1..=100).for_each(|millis| commit.took(Duration::from_millis(millis)));
        let naming = Naming::default();
        let of = |metrics: &Metrics| metrics.samples(&naming).first().cloned();
        let summary = of(&metrics).unwrap();
        assert_eq!((summary.name.as_str(), summary.count), ("consul.raft.commitTime", 100));
        assert!((summary.mean - 50.5).abs() < 0.01 && (summary.deviation - 29.01).abs() < 0.01, "{summary:?}");
        let text = metrics.prometheus(&naming);
        let p50: f64 = text
            .lines()
            .find_map(|line| line.strip_prefix("consul_raft_commitTime{quantile=\"0.5\"} "))
            .unwrap()
            .parse()
            .unwrap();
        assert!((50.0..60.0).contains(&p50), "{p50}");
        tokio::time::advance(3 * INTERVAL).await;
        assert_eq!(of(&metrics), None);
        assert!(metrics.prometheus(&naming).contains("consul_raft_commitTime_count 100\n"));
    }

    #[test]
    fn prometheus_lists_gauges_then_counters_then_summaries() {
        let metrics = Metrics::default();
        metrics.sample("api.http", &[("method", "GET")]);
        metrics.counter("rpc.request", &[]).add(2);
        metrics.collect(|gauges| gauges.push(Gauge { name: "version", value: 1.0 }));
        let expected = r#"# HELP consul_version consul_version
# TYPE consul_version gauge
consul_version 1
# HELP consul_rpc_request consul_rpc_request
# TYPE consul_rpc_request counter
consul_rpc_request 2
# HELP consul_api_http consul_api_http
# TYPE consul_api_http summary
consul_api_http{method="GET",quantile="0.5"} NaN
consul_api_http{method="GET",quantile="0.9"} NaN
consul_api_http{method="GET",quantile="0.99"} NaN
consul_api_http_sum{method="GET"} 0
consul_api_http_count{method="GET"} 0
"#;
        assert_eq!(metrics.prometheus(&Naming::default()), expected);
    }

    #[test]
    fn concurrent_increments_are_counted_once() {
        let metrics = Metrics::default();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                let counter = metrics.counter("rpc.request", &[("kind", "read")]);
                scope.spawn(move || (0..1000).for_each(|_| counter.increment()));
            }
        });
        metrics.collect(|gauges| gauges.push(Gauge { name: "raft.state.leader", value: 1.0 }));
        let naming = Naming { prefix: "lictor".into(), host: Some("a-host".into()), ..Naming::default() };
        let text = metrics.prometheus(&naming);
        assert!(text.contains("lictor_rpc_request{kind=\"read\"} 4000\n"), "{text}");
        assert!(text.contains("lictor_a_host_raft_state_leader 1\n"), "{text}");
    }
}
