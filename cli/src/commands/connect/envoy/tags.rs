//! Envoy metric tags that Consul dashboards expect: components of cluster and listener names, and the proxy's identity.
//!
//! Envoy removes a pattern's outer capture group from the metric name and uses the inner group as the tag value.

use serde_json::{Value, json};

/// One dot-separated component of a name.
const PART: &str = "[^.]+";
/// Components of a cluster name, by tag. `@` stands for the component. Only customized clusters have the first one.
const CLUSTER: [(&str, &str); 7] = [
    ("custom_hash", r"(?:@~)?"),
    ("service_subset", r"(?:@\.)?"),
    ("service", r"@\."),
    ("namespace", r"@\."),
    ("datacenter", r"@\."),
    ("routing_type", r"@\."),
    ("trust_domain", r"@\."),
];
/// Components of an upstream listener's name.
const UPSTREAM: [(&str, &str); 4] =
    [("service", r"@\."), ("namespace", r"(?:@\.)?"), ("partition", r"(?:@\.)?"), ("datacenter", r"@\.")];

/// Tags extracted from metric names. Tags from before Consul 1.9 lack `destination`; some dashboards still use them.
pub(super) fn of_names(with_old: bool) -> Vec<Value> {
    const CLUSTER_BEGINS: &str = r"^cluster\.(?:passthrough~)?";
    let mut tags = Vec::new();
    for family in ["consul.destination.", "consul."].into_iter().take(1 + usize::from(with_old)) {
        for (tag, _) in CLUSTER {
            let name = pattern(&CLUSTER, Some(tag));
            tags.push(by_pattern(family, tag, &format!(r"{CLUSTER_BEGINS}({name}consul\.)")));
        }
        for (tag, parts) in [("target", 5), ("full_target", CLUSTER.len())] {
            let (captured, rest) = CLUSTER.split_at(parts);
            let (captured, rest) = (pattern(captured, None), pattern(rest, None));
            let captured = captured.trim_end_matches(r"\.");
            tags.push(by_pattern(family, tag, &format!(r"{CLUSTER_BEGINS}(({captured})\.{rest}consul\.)")));
        }
    }
    for (tag, _) in UPSTREAM {
        let name = pattern(&UPSTREAM, Some(tag));
        tags.push(by_pattern("consul.upstream.", tag, &format!(r"^(?:tcp|http)\.upstream\.({name})")));
    }
    tags
}

/// A tag with the same value on every metric.
pub(super) fn fixed(tag: &str, value: &str) -> Value {
    json!({ "tag_name": tag, "fixed_value": value })
}

fn by_pattern(family: &str, tag: &str, pattern: &str) -> Value {
    json!({ "tag_name": format!("{family}{tag}"), "regex": pattern })
}

/// Builds a regex for these components, capturing the one named by `captured`.
fn pattern(parts: &[(&str, &str)], captured: Option<&str>) -> String {
    let capture_group = format!("({PART})");
    parts
        .iter()
        .map(|(tag, form)| form.replace('@', if captured == Some(*tag) { &capture_group } else { PART }))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use regex::Regex;

    use super::*;

    /// Returns a metric's tags, each with the name that remains after Envoy extracts it.
    fn tags(metric: &str) -> BTreeMap<String, (String, String)> {
        let found = of_names(false).into_iter().filter_map(|tag| {
            let pattern = Regex::new(tag["regex"].as_str().unwrap()).unwrap();
            let groups = pattern.captures(metric)?;
            let left = metric.replacen(&groups[1], "", 1);
            Some((tag["tag_name"].as_str().unwrap().to_owned(), (groups.get(2)?.as_str().to_owned(), left)))
        });
        found.collect()
    }

    #[track_caller]
    fn check(metric: &str, left: &str, expected: &[(&str, &str)]) {
        let expected = expected.iter().map(|(tag, value)| ((*tag).to_owned(), ((*value).to_owned(), left.to_owned())));
        assert_eq!(tags(metric), expected.collect::<BTreeMap<_, _>>(), "{metric}");
    }

    #[test]
    fn cluster_name_is_split_into_tags() {
        let always = [
            ("consul.destination.service", "api"),
            ("consul.destination.namespace", "default"),
            ("consul.destination.datacenter", "dc2"),
            ("consul.destination.routing_type", "internal"),
            ("consul.destination.trust_domain", "1-2"),
        ];
        let mut plain = always.to_vec();
        plain.extend([
            ("consul.destination.target", "api.default.dc2"),
            ("consul.destination.full_target", "api.default.dc2.internal.1-2"),
        ]);
        check("cluster.api.default.dc2.internal.1-2.consul.upstream_rq", "cluster.upstream_rq", &plain);
        let mut all = always.to_vec();
        all.extend([
            ("consul.destination.custom_hash", "f8"),
            ("consul.destination.service_subset", "v2"),
            ("consul.destination.target", "f8~v2.api.default.dc2"),
            ("consul.destination.full_target", "f8~v2.api.default.dc2.internal.1-2"),
        ]);
        check("cluster.f8~v2.api.default.dc2.internal.1-2.consul.upstream_rq", "cluster.upstream_rq", &all);
        check("cluster.local_app.upstream_rq", "", &[]);
    }

    #[test]
    fn upstream_name_is_split_into_tags() {
        let parts = [
            ("consul.upstream.service", "api"),
            ("consul.upstream.namespace", "default"),
            ("consul.upstream.partition", "main"),
            ("consul.upstream.datacenter", "dc1"),
        ];
        check("http.upstream.api.default.main.dc1.downstream_cx", "http.upstream.downstream_cx", &parts);
    }

    #[test]
    fn deprecated_tags_can_be_omitted() {
        let names = |with_old| of_names(with_old).iter().map(|tag| tag["tag_name"].to_string()).collect::<Vec<_>>();
        assert!(names(true).contains(&"\"consul.service\"".to_owned()));
        assert!(!names(false).contains(&"\"consul.service\"".to_owned()));
    }
}
