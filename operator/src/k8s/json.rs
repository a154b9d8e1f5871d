//! Conversion of JSON values to typed Kubernetes objects.

use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Error, Value};

/// Like `serde_json::from_value`, but through a string, as the Kubernetes client reads objects. Each kind of input
/// compiles its own copy of a type's deserializer, and those of `Pod` and `ConsulDatacenter` are large.
///
/// # Errors
/// The value does not have the type's shape.
pub fn typed<T: DeserializeOwned>(value: &Value) -> Result<T, Error> {
    serde_json::from_str(&value.to_string()).map_err(without_position)
}

/// The position is in a string that the user never sees.
fn without_position(error: Error) -> Error {
    let position = format!(" at line {} column {}", error.line(), error.column());
    Error::custom(error.to_string().trim_end_matches(&position))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodSpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn result_and_error_equal_those_of_from_value() {
        for value in [json!({ "containers": [{ "name": "a" }] }), json!({ "containers": [{ "name": 7 }] })] {
            let expected = serde_json::from_value::<PodSpec>(value.clone()).map_err(|error| error.to_string());
            assert_eq!(typed::<PodSpec>(&value).map_err(|error| error.to_string()), expected);
        }
    }
}
