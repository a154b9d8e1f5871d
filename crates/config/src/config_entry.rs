//! Parses config entries, from a request body or from `config_entries.bootstrap`, into commands.

use lictor_types::command::IntentionsSet;
use lictor_types::config_entry::{ConfigEntrySet, is_intentions};
use lictor_types::{ApiError, Command, ConfigEntry, ConfigKind, Index, ServiceIntentions};
use serde_json::Value;

use crate::decode::{self, Names};

/// Returns Consul's error for a body that cannot be decoded.
pub fn undecodable(problem: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("Request decoding failed: {problem}"))
}

/// Builds the command that writes the entry `written`. With `cas`, the write applies only at that index; 0 means that
/// the entry must not exist.
///
/// # Errors
/// `written` is not a valid config entry.
pub fn set(written: Value, cas: Option<Index>) -> Result<Command, ApiError> {
    let Some(kind) = decode::field(&written, "Kind") else {
        return Err(undecodable("Payload does not contain a kind/Kind key at the top level"));
    };
    let Some(kind) = kind.as_str() else { return Err(undecodable("Kind value in payload is not a string")) };
    if is_intentions(kind) {
        return Ok(Command::IntentionsSet(IntentionsSet { entry: intentions(written)?, cas }));
    }
    let kind: ConfigKind = kind.parse().map_err(undecodable)?;
    let entry = ConfigEntry::parse(kind, &written).map_err(undecodable)?;
    Ok(Command::ConfigEntrySet(Box::new(ConfigEntrySet { entry, cas })))
}

fn intentions(mut value: Value) -> Result<ServiceIntentions, ApiError> {
    if let Some(entry) = value.as_object_mut() {
        entry.retain(|key, _| !key.eq_ignore_ascii_case("Kind"));
        let sources = entry.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case("Sources"));
        for (at, source) in sources.and_then(|(_, it)| it.as_array_mut()).into_iter().flatten().enumerate() {
            settle_action(source, &format!("Sources[{at}]."))?;
        }
    }
    let entry: ServiceIntentions = decode::from_value(value, Names::SnakeToo).map_err(|error| ApiError {
        text: error.text.replacen("Request decode failed", "Request decoding failed", 1),
        ..error
    })?;
    if entry.name.is_empty() {
        return Err(ApiError::failed("Name is required"));
    }
    Ok(entry)
}

/// Checks that the intention source `written` has either an action, or permissions with an action each. An empty action
/// next to permissions is removed. `location` is the field path for error messages.
///
/// # Errors
/// The source has both or neither. The messages are Consul's.
pub fn settle_action(written: &mut Value, location: &str) -> Result<(), ApiError> {
    let has_action = |item: &Value| matches!(decode::text_field(item, "Action"), "allow" | "deny");
    let unsaid = |location: &str| ApiError::failed(format!("{location}Action must be set to 'allow' or 'deny'"));
    let permissions = decode::field(written, "Permissions").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    if permissions.is_empty() {
        return if has_action(written) { Ok(()) } else { Err(unsaid(location)) };
    }
    if !decode::text_field(written, "Action").is_empty() {
        return Err(ApiError::failed(format!("{location}Action must be omitted if Permissions are specified")));
    }
    if let Some(at) = permissions.iter().position(|it| !has_action(it)) {
        return Err(unsaid(&format!("{location}Permissions[{at}].")));
    }
    if let Some(fields) = written.as_object_mut() {
        fields.retain(|name, _| !name.eq_ignore_ascii_case("Action"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn l7_intentions_round_trip() {
        let header = json!({"Name": "x-team", "Contains": "a", "IgnoreCase": true});
        let http = json!({"PathPrefix": "/v2", "Header": [header], "Methods": ["GET"]});
        let source = json!({"Name": "web", "Permissions": [{"Action": "allow", "HTTP": http}], "Precedence": 9,
            "Type": "consul"});
        let Ok(Command::IntentionsSet(IntentionsSet { entry, .. })) =
            set(json!({"Kind": "service-intentions", "Name": "api", "Sources": [source]}), None)
        else {
            panic!("they are refused");
        };
        assert_eq!(serde_json::to_value(&entry.sources).unwrap(), json!([source]));
        let snake = json!({"kind": "service-intentions", "name": "api", "sources": [{"name": "web", "action": "",
            "permissions": [{"action": "allow", "http": {"path_prefix": "/v2", "methods": ["GET"],
            "header": [{"name": "x-team", "contains": "a", "ignore_case": true}]}}]}]});
        let Ok(Command::IntentionsSet(again)) = set(snake, None) else { panic!("snake_case is refused") };
        assert_eq!(again.entry.sources[0].permissions, entry.sources[0].permissions);
    }

    #[test]
    fn source_with_both_or_neither_action_and_permissions_is_rejected_by_index() {
        let rejection = |second: serde_json::Value| {
            let sources = json!([{"Name": "web", "Action": "allow"}, second]);
            set(json!({"Kind": "service-intentions", "Name": "api", "Sources": sources}), None).unwrap_err().text
        };
        assert_eq!(rejection(json!({"Name": "db"})), "Sources[1].Action must be set to 'allow' or 'deny'");
        let permissions = json!([{"Action": "allow", "HTTP": {"PathExact": "/"}}]);
        assert_eq!(
            rejection(json!({"Name": "db", "Action": "deny", "Permissions": permissions})),
            "Sources[1].Action must be omitted if Permissions are specified"
        );
    }
}
