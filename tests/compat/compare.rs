//! Field-by-field comparison of two responses, and the list of allowed differences.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use crate::http::Response;

/// Headers that describe the connection or the time rather than the response.
const IGNORED_HEADERS: [&str; 5] = ["date", "content-length", "transfer-encoding", "connection", "vary"];
/// Index fields. The values differ (Lictor counts commands, Consul Raft entries), but equal indexes must stay equal.
const INDEX_FIELDS: [&str; 3] = ["CreateIndex", "ModifyIndex", "x-consul-index"];

/// Requests that return rows in no fixed order. Consul's check order varies between responses, and prepared queries
/// and tokens are sorted by their random IDs.
const UNORDERED: [&str; 3] = ["/v1/agent/health/service/", "/v1/query", "/v1/acl/tokens"];

fn sort_entries(value: &mut Value) {
    match value {
        Value::Array(array) => {
            array.iter_mut().for_each(sort_entries);
            let key = |it: &Value| {
                let identity = it.get("CheckID").or(it.get("Template").and(it.get("Name")));
                identity.or(it.get("AccessorID").and(it.get("Description"))).cloned()
            };
            array.sort_by_key(|it| key(it).and_then(|it| it.as_str().map(str::to_owned)).unwrap_or_default());
        }
        Value::Object(object) => object.values_mut().for_each(sort_entries),
        _ => {}
    }
}

/// How a field differs between two responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Only Consul returns the field.
    Missing,
    /// Only Lictor returns the field.
    Extra,
    /// Both return the field, with different values.
    Value,
}

impl Kind {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "missing" => Some(Self::Missing),
            "extra" => Some(Self::Extra),
            "value" => Some(Self::Value),
            _ => None,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Missing => "missing",
            Self::Extra => "extra",
            Self::Value => "value",
        })
    }
}

/// One difference.
#[derive(Debug, Clone)]
pub(crate) struct Difference {
    pub(crate) kind: Kind,
    pub(crate) request: String,
    pub(crate) field: String,
    /// The value on each side.
    pub(crate) detail: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // One line, so that it can be copied into a list of known differences.
        let detail = self.detail.replace('\n', "\\n");
        write!(formatter, "{} | {} | {} | {detail}", self.kind, self.request, self.field)
    }
}

/// The differences, and the number of fields compared.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) fields: usize,
    pub(crate) differences: Vec<Difference>,
}

/// Labels each index by where it first appeared, so that two systems with different numbering can be compared.
#[derive(Default)]
pub(crate) struct IndexNames(BTreeMap<u64, String>);

impl IndexNames {
    fn name(&mut self, index: u64, location: &str) -> String {
        if index == 0 {
            return "0".into();
        }
        self.0.entry(index).or_insert_with(|| format!("the index first seen at {location}")).clone()
    }

    /// Flattens a response into a map from path to value.
    fn fields(&mut self, number: usize, request: &str, response: &Response) -> BTreeMap<String, String> {
        let mut fields = BTreeMap::from([("status".to_owned(), response.status.to_string())]);
        match serde_json::from_slice::<Value>(&response.body) {
            Ok(mut value) => {
                if UNORDERED.iter().any(|it| request.contains(it)) {
                    sort_entries(&mut value);
                }
                self.flatten(&format!("step {number} {request}"), "", &value, &mut fields);
            }
            Err(_) => {
                fields.insert("text".into(), response.text());
            }
        }
        for (name, value) in response.headers.iter().filter(|(name, _)| !IGNORED_HEADERS.contains(&name.as_str())) {
            let index = INDEX_FIELDS.contains(&name.as_str()).then(|| value.parse().ok()).flatten();
            let shown = match index {
                Some(index) => self.name(index, &format!("step {number} {request} {name}")),
                None => value.clone(),
            };
            fields.insert(format!("header {name}"), shown);
        }
        fields
    }

    fn flatten(&mut self, step: &str, path: &str, value: &Value, fields: &mut BTreeMap<String, String>) {
        match value {
            Value::Object(object) => {
                fields.insert(format!("{path}{{}}"), "an object".into());
                for (name, inner) in object {
                    let location = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                    match inner.as_u64().filter(|_| INDEX_FIELDS.contains(&name.as_str())) {
                        Some(index) => {
                            let shown = self.name(index, &format!("{step} {location}"));
                            fields.insert(location, shown);
                        }
                        None => self.flatten(step, &location, inner, fields),
                    }
                }
            }
            Value::Array(array) => {
                fields.insert(format!("{path}[]"), "an array".into());
                for (number, inner) in array.iter().enumerate() {
                    self.flatten(step, &format!("{path}[{number}]"), inner, fields);
                }
            }
            plain => {
                fields.insert(if path.is_empty() { "body".into() } else { path.to_owned() }, plain.to_string());
            }
        }
    }
}

/// Compares two responses to one request.
pub(crate) fn compare(
    (number, request): (usize, &str),
    (consul, consul_names): (&Response, &mut IndexNames),
    (ours, our_names): (&Response, &mut IndexNames),
    report: &mut Report,
) {
    let theirs = consul_names.fields(number, request, consul);
    let ours = our_names.fields(number, request, ours);
    let locations: BTreeSet<_> = theirs.keys().chain(ours.keys()).collect();
    report.fields += locations.len();
    for location in locations {
        let (kind, detail) = match (theirs.get(location), ours.get(location)) {
            (Some(theirs), Some(ours)) if theirs == ours || are_one_number(theirs, ours) => continue,
            (Some(theirs), Some(ours)) if is_newer_wording(theirs, ours) => continue,
            (Some(theirs), Some(ours)) => (Kind::Value, format!("Consul: {theirs}; ours: {ours}")),
            (Some(theirs), None) => (Kind::Missing, format!("Consul: {theirs}")),
            (None, ours) => (Kind::Extra, format!("ours: {}", ours.map_or("", String::as_str))),
        };
        report.differences.push(Difference { kind, request: request.to_owned(), field: location.clone(), detail });
    }
}

/// Returns whether Lictor's message is the wording of newer Consul releases: denials name the missing permission, and
/// the "Bad request: " prefix is gone.
fn is_newer_wording(theirs: &str, ours: &str) -> bool {
    theirs.strip_prefix("Bad request: ") == Some(ours)
        || theirs.trim_matches('"') == "Permission denied"
            && ours.trim_start_matches('"').starts_with("Permission denied: ")
}

/// Returns whether both are equal numbers. JSON does not distinguish `0` from `0.0`.
fn are_one_number(one: &str, other: &str) -> bool {
    let number = |text: &str| text.parse::<f64>().ok();
    number(one).is_some_and(|one| Some(one) == number(other))
}

/// An entry in the list of allowed differences.
#[derive(Debug)]
pub(crate) struct Allowed {
    kind: Kind,
    request: String,
    field: String,
    pub(crate) line: usize,
    /// The difference depends on timing, so a run may not show it.
    pub(crate) sometimes: bool,
}

impl Allowed {
    /// Parses lines of `kind | request pattern | field pattern | reason`, where `*` matches anything. A reason that
    /// starts with `sometimes:` marks a difference that not every run shows.
    pub(crate) fn parse(text: &str) -> Result<Vec<Self>, String> {
        let lines = text.lines().enumerate().map(|(number, line)| (number + 1, line.trim()));
        lines
            .filter(|(_, text)| !text.is_empty() && !text.starts_with('#'))
            .map(|(line, text)| {
                let parts: Vec<_> = text.splitn(4, '|').map(str::trim).collect();
                let [kind, request, field, reason] = parts[..] else {
                    return Err(format!("line {line}: want `kind | request | field | reason`"));
                };
                let kind = Kind::parse(kind)
                    .ok_or_else(|| format!("line {line}: {kind:?} is none of missing, extra, value"))?;
                if reason.is_empty() {
                    return Err(format!("line {line}: no reason"));
                }
                let sometimes = reason.starts_with("sometimes:");
                Ok(Self { kind, request: request.into(), field: field.into(), line, sometimes })
            })
            .collect()
    }

    /// Whether this line allows that difference.
    pub(crate) fn allows(&self, difference: &Difference) -> bool {
        self.kind == difference.kind
            && matches(&self.request, &difference.request)
            && matches(&self.field, &difference.field)
    }
}

/// Matches `text` against a pattern in which `*` matches any string, including the empty one.
fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let mut parts: Vec<_> = parts.collect();
    let Some(last) = parts.pop() else { return rest.is_empty() };
    for part in parts {
        match rest.find(part) {
            Some(offset) => rest = &rest[offset + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(body: &str) -> Response {
        Response { status: 200, headers: BTreeMap::new(), body: body.as_bytes().to_vec() }
    }

    fn differences(consul: &str, ours: &str) -> Vec<String> {
        let mut report = Report::default();
        let (mut first, mut second) = (IndexNames::default(), IndexNames::default());
        compare((1, "GET /"), (&response(consul), &mut first), (&response(ours), &mut second), &mut report);
        report.differences.iter().map(|it| format!("{} {}", it.kind, it.field)).collect()
    }

    #[test]
    fn missing_extra_and_changed_fields_are_distinguished() {
        assert_eq!(differences(r#"{"A":1,"B":[2]}"#, r#"{"B":[3],"C":4}"#), ["missing A", "value B[0]", "extra C"]);
        assert_eq!(differences("[]", "null"), ["missing []", "extra body"]);
    }

    #[test]
    fn indexes_are_compared_by_equality_not_value() {
        let consul = r#"[{"CreateIndex":10,"ModifyIndex":10}]"#;
        assert!(differences(consul, r#"[{"CreateIndex":3,"ModifyIndex":3}]"#).is_empty());
        assert_eq!(differences(consul, r#"[{"CreateIndex":3,"ModifyIndex":4}]"#), ["value [0].ModifyIndex"]);
    }

    #[test]
    fn wildcard_matches_any_string() {
        assert!(matches("GET /v1/*", "GET /v1/kv/a") && matches("[*].Node", "[0].Node") && matches("*", ""));
        assert!(!matches("[*].Node", "[0].NodeMeta") && !matches("status", "status2") && !matches("ab*ba", "aba"));
    }

    #[test]
    fn entry_without_reason_or_valid_kind_is_rejected() {
        assert!(Allowed::parse("extra | * | a |").is_err());
        assert!(Allowed::parse("more | * | a | because").is_err());
        assert_eq!(Allowed::parse("# why\n\nextra | * | a | because").expect("one line").len(), 1);
    }
}
