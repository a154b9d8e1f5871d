//! Parses a file as `kubectl apply` does, which accepts more than the YAML specification.

use std::borrow::Cow;

use serde_json::Value;
use serde_saphyr::{Budget, DuplicateKeyPolicy, Error, Options};

/// Limits the comments of a file that get a space, each of which takes another pass of the parser.
const ADJACENT_COMMENTS_MAX: usize = 200;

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
    let content = &*with_separate_comments(content);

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

/// Puts a space before each comment that directly follows a quote or a bracket, as in `name: "a"# note`.
fn with_separate_comments(content: &str) -> Cow<'_, str> {
    let mut content = Cow::Borrowed(content);
    if !["\"#", "'#", "]#", "}#"].iter().any(|adjacent| content.contains(adjacent)) {
        return content;
    }

    // Only the parser knows which of them are inside a string.
    for _ in 0..ADJACENT_COMMENTS_MAX {
        let Some(offset) = rejected_comment(&content) else { break };
        content.to_mut().insert(offset, ' ');
    }
    content
}

/// The offset of the `#` at which the parser fails, if it follows no space.
fn rejected_comment(content: &str) -> Option<usize> {
    let options = options(content, DuplicateKeyPolicy::LastWins);
    let location = serde_saphyr::from_multiple_with_options::<Value>(content, options).err()?.location()?;

    let lines_before = usize::try_from(location.line()).ok()?.checked_sub(1)?;
    let line_start: usize = content.split_inclusive('\n').take(lines_before).map(str::len).sum();
    let (column, character) =
        content[line_start..].char_indices().nth(usize::try_from(location.column()).ok()?.checked_sub(1)?)?;

    let offset = line_start + column;
    Some(offset).filter(|_| character == '#' && !content[..offset].ends_with(char::is_whitespace))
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
