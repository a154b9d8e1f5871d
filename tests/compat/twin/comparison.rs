//! Whether a response has all that Consul's has. Later releases of Consul, and so Lictor, have more fields.

use lictor_tests::http::Response;
use serde_json::Value;

/// The two number their writes differently.
const INDEXES: [&str; 2] = ["CreateIndex", "ModifyIndex"];

pub(super) fn index(response: &Response) -> u64 {
    response.header("X-Consul-Index").map_or(0, |index| index.parse().expect("a number"))
}

pub(super) fn difference(theirs: &Response, ours: &Response) -> Option<String> {
    if theirs.status != ours.status {
        return Some(format!(
            "status {} and {}: {:.200} and {:.200}",
            theirs.status, ours.status, theirs.body, ours.body
        ));
    }
    // The script compares the wording of errors.
    if theirs.status != 200 {
        return None;
    }

    let [theirs, ours] = [theirs, ours]
        .map(|response| serde_json::from_str(&response.body).unwrap_or_else(|_| response.body.as_str().into()));
    let differences = differences("", &theirs, &ours);
    (!differences.is_empty()).then(|| differences.join("; "))
}

fn differences(path: &str, theirs: &Value, ours: &Value) -> Vec<String> {
    match (theirs, ours) {
        (Value::Object(theirs), Value::Object(ours)) => {
            let fields = theirs.iter().filter(|(name, _)| !INDEXES.contains(&name.as_str()));
            let compare = |(name, value): (&String, &Value)| match ours.get(name) {
                Some(own) => differences(&format!("{path}.{name}"), value, own),
                None => vec![format!("{path}.{name} is missing")],
            };
            fields.flat_map(compare).collect()
        }
        (Value::Array(theirs), Value::Array(ours)) if theirs.len() == ours.len() => {
            theirs.iter().zip(ours).flat_map(|(value, own)| differences(&format!("{path}[]"), value, own)).collect()
        }
        // Released operators need a list from `/v1/catalog/node-services`.
        (Value::Null, Value::Array(ours)) if path == ".Services" && ours.is_empty() => Vec::new(),
        _ if theirs == ours => Vec::new(),
        _ => vec![format!("{path}: {:.300} and {:.300}", theirs.to_string(), ours.to_string())],
    }
}
