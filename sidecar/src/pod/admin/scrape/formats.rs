//! Converts the sidecar's own metrics from the text format into the format of the application's response.

use std::collections::BTreeSet;

use prost::Message;

/// The content type of the text format.
pub(super) const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `MetricType.UNTYPED`. The series of a histogram are then the same as in the text format.
const UNTYPED: i32 = 3;

/// An exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    OpenMetrics,
    /// Delimited `io.prometheus.client.MetricFamily` messages, which native histograms need.
    Protobuf,
}

#[derive(PartialEq, Message)]
struct MetricFamily {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, tag = "3")]
    kind: i32,
    #[prost(message, repeated, tag = "4")]
    metrics: Vec<Metric>,
}

#[derive(PartialEq, Message)]
struct Metric {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, optional, tag = "5")]
    untyped: Option<Untyped>,
}

#[derive(PartialEq, Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(PartialEq, Message)]
struct Untyped {
    #[prost(double, optional, tag = "1")]
    value: Option<f64>,
}

impl Format {
    pub(super) fn from_content_type(content_type: &str) -> Option<Self> {
        match content_type.split(';').next()?.trim().to_ascii_lowercase().as_str() {
            "text/plain" => Some(Self::Text),
            "application/openmetrics-text" => Some(Self::OpenMetrics),
            "application/vnd.google.protobuf" => Some(Self::Protobuf),
            _ => None,
        }
    }

    /// Converts `exposition`, which is in the text format, into bytes that may precede a response in this format.
    pub(super) fn encode(self, exposition: &str) -> Vec<u8> {
        match self {
            Self::Text => exposition.into(),
            Self::OpenMetrics => open_metrics(exposition).into_bytes(),
            Self::Protobuf => protobuf(exposition),
        }
    }
}

/// OpenMetrics names a counter's family without the suffix `_total`.
fn open_metrics(exposition: &str) -> String {
    let counter_of = |line| str::strip_prefix(line, "# TYPE ")?.strip_suffix(" counter");
    let counters: BTreeSet<&str> = exposition.lines().filter_map(counter_of).collect();

    let mut converted = String::with_capacity(exposition.len());
    for line in exposition.lines().filter(|line| !line.is_empty()) {
        let described = line.strip_prefix("# ").and_then(|comment| comment.split(' ').nth(1));
        let counter = described.filter(|name| counters.contains(name));

        match counter.and_then(|name| Some((name, name.strip_suffix("_total")?))) {
            Some((name, family)) => converted.push_str(&line.replacen(name, family, 1)),
            None => converted.push_str(line),
        }
        converted.push('\n');
    }
    converted
}

fn protobuf(exposition: &str) -> Vec<u8> {
    let mut families: Vec<MetricFamily> = Vec::new();
    for (name, metric) in exposition.lines().filter(|line| !line.starts_with('#')).filter_map(parse_sample) {
        // The series of a histogram alternate between three names, and a name must occur once.
        match families.iter_mut().rev().find(|family| family.name == name) {
            Some(family) => family.metrics.push(metric),
            None => families.push(MetricFamily { name: name.to_owned(), kind: UNTYPED, metrics: vec![metric] }),
        }
    }

    families.iter().flat_map(Message::encode_length_delimited_to_vec).collect()
}

/// Parses `name{label="value",…} number`, as the sidecar writes it.
fn parse_sample(line: &str) -> Option<(&str, Metric)> {
    let (series, number) = line.rsplit_once(' ')?;
    let (name, mut rest) = series.split_once('{').unwrap_or((series, ""));

    let mut labels = Vec::new();
    while let Some((label, quoted)) = rest.split_once("=\"") {
        let mut characters = quoted.chars();
        let mut value = String::new();
        loop {
            match characters.next()? {
                '"' => break,
                '\\' => value.push(characters.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?),
                character => value.push(character),
            }
        }

        labels.push(Label { name: label.trim_start_matches(',').to_owned(), value });
        rest = characters.as_str();
    }

    Some((name, Metric { labels, untyped: Some(Untyped { value: Some(number.parse().ok()?) }) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPOSITION: &str = "# HELP calls_total Calls.\n# TYPE calls_total counter\ncalls_total{peer=\"a \\\"b\\\"\",tls=\"true\"} 7\n\
                              # TYPE time histogram\ntime_bucket{le=\"+Inf\"} 2\ntime_sum 0\ntime_bucket{le=\"1\"} 1\n";

    #[test]
    fn counter_family_loses_its_suffix_in_open_metrics() {
        let converted = String::from_utf8(Format::OpenMetrics.encode(EXPOSITION)).unwrap();

        let expected = EXPOSITION.replace("HELP calls_total", "HELP calls").replace("TYPE calls_total", "TYPE calls");
        assert_eq!(converted, expected);
    }

    #[test]
    fn every_series_survives_in_protobuf() {
        let encoded = Format::Protobuf.encode(EXPOSITION);
        let mut rest = &encoded[..];
        let mut series = Vec::new();

        while !rest.is_empty() {
            let family = MetricFamily::decode_length_delimited(&mut rest).unwrap();
            for Metric { labels, untyped } in family.metrics {
                let labels = Vec::from_iter(labels.iter().map(|label| format!("{}={}", label.name, label.value)));
                series.push(format!("{} {} {}", family.name, labels.join(","), untyped.unwrap().value.unwrap()));
            }
        }
        assert_eq!(
            series,
            ["calls_total peer=a \"b\",tls=true 7", "time_bucket le=+Inf 2", "time_bucket le=1 1", "time_sum  0"]
        );
    }
}
