//! Parses a file as `kubectl apply` does, which accepts more than the YAML specification.

use serde_json::Value;
use serde_saphyr::{Budget, DuplicateKeyPolicy, Error, Options};

/// The documents of a file.
pub(super) struct Documents {
    pub values: Vec<Value>,
    /// Names the first repeated key.
    pub warning: Option<String>,
}

/// Parses YAML documents, or a sequence of JSON values. The error quotes no value: the file may hold a Secret.
pub(super) fn parse(content: &str) -> Result<Documents, String> {
    // What `helm get values` prints for a release without any.
    let content =
        if content.split_whitespace().eq(["USER-SUPPLIED", "VALUES:", "null"]) { "global: {}" } else { content };
    let parse_yaml = |duplicates| serde_saphyr::from_multiple_with_options(content, options(content, duplicates));
    let error = match parse_yaml(DuplicateKeyPolicy::Error) {
        Ok(values) => return Ok(Documents { values, warning: None }),
        Err(error) => error,
    };
    if let Error::DuplicateMappingKey { key, location } = error.without_snippet() {
        let key = key.as_ref().map_or_else(|| "a key".to_owned(), |key| format!("the key {key:?}"));
        let warning = format!(
            "line {} repeats {key}: kubectl apply uses the last value of every repeated key, so remove the others",
            location.line()
        );
        let values = parse_yaml(DuplicateKeyPolicy::LastWins).map_err(|error| describe(&error, content))?;
        return Ok(Documents { values, warning: Some(warning) });
    }
    let values: Result<_, _> = serde_json::Deserializer::from_str(content).into_iter().collect();
    values.map(|values| Documents { values, warning: None }).map_err(|_| describe(&error, content))
}

/// The parser's default limits suit a configuration file, not a rendered chart or a cluster's dump. These grow with the
/// input; the limits on nesting and on the expansion of aliases stay.
fn options(content: &str, duplicate_keys: DuplicateKeyPolicy) -> Options {
    let default = Budget::default();
    let budget = serde_saphyr::budget! {
        max_documents: default.max_documents + content.len(),
        max_nodes: default.max_nodes + content.len(),
        max_events: default.max_events + content.len(),
        enforce_alias_anchor_ratio: false,
    };
    serde_saphyr::options! { budget: budget, duplicate_keys: duplicate_keys }
}

fn describe(error: &Error, content: &str) -> String {
    // The lines after the first quote the file.
    let cause = error.to_string().lines().next().unwrap_or_default().to_owned();
    let advice = if content.contains("{{") { "; render templates first, as with 'helm template'" } else { "" };
    format!("{}{advice}", cause.trim_start_matches("error: "))
}
