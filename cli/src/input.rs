//! Reads command input from arguments, environment variables, files and stdin.

use std::io::Read;
use std::path::Path;

use lictor_config::decode;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::output::Failure;

/// Input size limit, above that of the largest `kv export`.
const INPUT_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// Reads an entire file.
///
/// # Errors
/// It cannot be read, or is too large.
pub(crate) fn file(path: &Path) -> Result<Vec<u8>, Failure> {
    let opened = std::fs::File::open(path).map_err(|error| error.to_string());
    opened.and_then(limited).map_err(Failure::because(format!("Failed to read file: {}", path.display())))
}

/// Reads an entire file, or stdin for `-`.
///
/// # Errors
/// As [`file()`].
pub(crate) fn named(source: &str) -> Result<Vec<u8>, Failure> {
    if source == "-" {
        return limited(std::io::stdin().lock()).map_err(Failure::because("Failed to read stdin"));
    }
    file(Path::new(source))
}

/// Reads a data argument: a literal, `@FILE`, or `-` for stdin.
///
/// # Errors
/// As [`file()`].
pub(crate) fn given(data: &str) -> Result<Vec<u8>, Failure> {
    match data.strip_prefix('@') {
        Some(path) => file(Path::new(path)),
        None if data == "-" => named(data),
        None => Ok(data.as_bytes().to_vec()),
    }
}

/// Decodes the content of `source` as text, in any encoding that [`lictor_runtime::text`] reads.
///
/// # Errors
/// It is not text.
pub(crate) fn text(source: &str, content: &[u8]) -> Result<String, Failure> {
    lictor_runtime::text::decode(content).map_err(Failure::because(source))
}

/// Reads an environment variable, treating an empty value as unset.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn limited(reader: impl Read) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    reader.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(format!("more than {INPUT_BYTES_MAX} bytes"));
    }
    Ok(bytes)
}

/// Parses a file, or stdin for `-`, as HCL or JSON. Input that starts with `{` or `[` is JSON.
///
/// # Errors
/// The input cannot be read or parsed.
pub(crate) fn structured(source: &str) -> Result<Value, Failure> {
    parse(&text(source, &named(source)?)?).map_err(|reason| Failure::new(format!("{source}: {reason}")))
}

fn parse(text: &str) -> Result<Value, String> {
    if text.trim_start().starts_with(['{', '[']) {
        serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))
    } else {
        lictor_config::hcl::parse(text).map_err(|error| format!("invalid HCL: {error}"))
    }
}

/// Decodes an object from a file as Go does: names ignore case, and nulls and unknown fields are skipped.
///
/// # Errors
/// A field has the wrong type.
pub(crate) fn record<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    decode::known_fields(value)
}

/// Looks up a key case-insensitively.
pub(crate) fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    value.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Looks up a string value case-insensitively. Returns an empty string if it is absent.
pub(crate) fn text_field<'a>(value: &'a Value, name: &str) -> &'a str {
    field(value, name).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_hcl_parse_to_same_value() {
        let json = parse("{\"Kind\": \"service-intentions\", \"Sources\": [{\"Name\": \"web\"}]}").unwrap();
        let hcl = parse("Kind = \"service-intentions\"\nSources = [{ Name = \"web\" }]\n").unwrap();
        assert_eq!(json, hcl);
        assert_eq!(text_field(&json, "kind"), "service-intentions");
        assert!(parse("{\"a\":").unwrap_err().contains("invalid JSON"));
        assert!(parse("a = ").unwrap_err().contains("invalid HCL"));
    }

    #[test]
    fn read_error_names_file() {
        for path in ["/nowhere", "/"] {
            let error = given(&format!("@{path}")).unwrap_err().to_string();
            assert!(error.starts_with(&format!("Failed to read file: {path}: ")), "{error}");
        }
    }
}
