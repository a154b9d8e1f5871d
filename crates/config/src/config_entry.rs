//! Parses config entries, from a request body or from `config_entries.bootstrap`, into commands.

use lictor_peering::{PeerSources, PeeredIntentions};
use lictor_types::command::IntentionsSet;
use lictor_types::config_entry::{ConfigEntrySet, is_intentions};
use lictor_types::intention_jwt::{self, JwtRequirement};
use lictor_types::intention_ports::PortSelector;
use lictor_types::{ApiError, Command, ConfigEntry, ConfigKind, Index, ServiceIntentions, SourceIntention};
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

/// Reads a `service-intentions` entry if a source has a `Peer`, which [`set`] rejects.
#[doc(hidden)]
pub fn peered_intentions(written: &mut Value) -> Result<Option<PeeredIntentions>, ApiError> {
    if !is_intentions(decode::text_field(written, "Kind")) {
        return Ok(None);
    }
    let peer_of = |source| take(source, "Peer").map_or(Ok(String::new()), decoded::<String>);
    let names = elements(written, "Sources").map(peer_of).collect::<Result<Vec<_>, _>>()?;
    if names.iter().all(String::is_empty) {
        return Ok(None);
    }
    let mut entry = intentions(written.take())?;
    let mut peers = PeerSources::new();
    for (peer, source) in names.into_iter().zip(std::mem::take(&mut entry.sources)) {
        if peer.is_empty() { &mut entry.sources } else { peers.entry(peer).or_default() }.push(source);
    }
    Ok(Some(PeeredIntentions { entry, peers }))
}

fn intentions(mut value: Value) -> Result<ServiceIntentions, ApiError> {
    take(&mut value, "Kind");
    let (of_entry, mut of_sources) = (take_jwt(&mut value)?, Vec::new());
    for (at, source) in elements(&mut value, "Sources").enumerate() {
        let location = format!("Sources[{at}].");
        let ports = take_ports(source, &location)?;
        settle_action(source, &location)?;
        of_sources.push((ports, elements(source, "Permissions").map(take_jwt).collect::<Result<Vec<_>, _>>()?));
    }
    let mut entry: ServiceIntentions = decoded(value)?;
    if entry.name.is_empty() {
        return Err(ApiError::failed("Name is required"));
    }
    if of_entry.is_some() && entry.name.ends_with('*') {
        return Err(ApiError::failed("JWT cannot be specified on intentions with wildcarded destinations"));
    }
    for (at, (source, (ports, of_permissions))) in entry.sources.iter_mut().zip(of_sources).enumerate() {
        intention_jwt::require(source, of_entry.as_ref(), &of_permissions).map_err(ApiError::failed)?;
        confine(source, ports, &entry.name, &format!("Sources[{at}]."))?;
    }
    Ok(entry)
}

/// Removes the `Ports` of the intention source `written`, and gives it the action or the permissions that it has there.
/// Call it before [`settle_action`].
#[doc(hidden)]
pub fn take_ports(written: &mut Value, location: &str) -> Result<Vec<PortSelector>, ApiError> {
    let ports = take(written, "Ports").map(serde_json::from_value::<Vec<PortSelector>>).transpose();
    let ports = ports.map_err(|error| undecodable(format!("{location}Ports: {error}")))?;
    // Removing the last port must not open the others.
    if ports.as_ref().is_some_and(Vec::is_empty) {
        return Err(ApiError::failed(format!("{location}Ports is empty: list a port, or omit it to allow every port")));
    }

    let ports = ports.unwrap_or_default();
    let has_permissions = |source: &Value| decode::field(source, "Permissions").is_some_and(has_elements);

    // These two are how a read returns the source.
    if let Some(permissions) =
        take(written, "PortPermissions").or(take(written, "port_permissions")).filter(has_elements)
    {
        if ports.is_empty() || has_permissions(written) {
            return Err(ApiError::failed(format!("{location}PortPermissions needs Ports, and excludes Permissions")));
        }
        take(written, "Permissions");
        written["Permissions"] = permissions;
    }
    if !ports.is_empty() && !has_permissions(written) && decode::text_field(written, "Action").is_empty() {
        take(written, "Action");
        written["Action"] = "allow".into();
    }

    Ok(ports)
}

/// Confines a source of `destination` to the `ports` that [`take_ports`] has returned.
#[doc(hidden)]
pub fn confine(
    source: &mut SourceIntention,
    ports: Vec<PortSelector>,
    destination: &str,
    location: &str,
) -> Result<(), ApiError> {
    // An agent of 0.5.0 shows a source with ports that way.
    if let Some(key) = source.reserved_meta_key() {
        return Err(ApiError::failed(format!(
            "{location}the meta key {key:?} is reserved: remove it, and write Ports to allow ports"
        )));
    }
    // The servers check this only for permissions without ports.
    if !ports.is_empty() && !source.permissions.is_empty() && destination.ends_with('*') {
        let problem = "Permissions cannot be specified on intentions with wildcarded destinations";
        return Err(ApiError::failed(format!("{location}{problem}")));
    }

    source.confine_to(ports).map_err(|problem| ApiError::failed(format!("{location}{problem}")))
}

fn has_elements(list: &Value) -> bool {
    list.as_array().is_some_and(|elements| !elements.is_empty())
}

fn decoded<T: serde::de::DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    decode::from_value(value, Names::SnakeToo).map_err(|error| ApiError {
        text: error.text.replacen("Request decode failed", "Request decoding failed", 1),
        ..error
    })
}

/// Removes the field `name` of `object` in every spelling, and returns a value that is not null.
fn take(object: &mut Value, name: &str) -> Option<Value> {
    let mut taken = None;
    object.as_object_mut()?.retain(|key, value| {
        let is_it = key.eq_ignore_ascii_case(name);
        if is_it && !value.is_null() {
            taken = Some(value.take());
        }
        !is_it
    });
    taken
}

fn take_jwt(object: &mut Value) -> Result<Option<JwtRequirement>, ApiError> {
    take(object, "JWT").map(decoded).transpose()
}

/// The elements of the list `name` of `object`.
fn elements<'a>(object: &'a mut Value, name: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let list = object.as_object_mut().and_then(|it| it.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case(name)));
    list.and_then(|(_, list)| list.as_array_mut()).into_iter().flatten()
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
    fn jwt_of_entry_and_permission_are_stored_in_the_permission() {
        let claims = json!([{"path": ["role"], "value": "admin"}]);
        let permission = json!({"action": "allow", "http": {"path_prefix": "/admin"},
            "jwt": {"providers": [{"name": "own", "verify_claims": claims}]}});
        let written = json!({"kind": "service-intentions", "name": "api", "jwt": {"providers": [{"name": "sso"}]},
            "sources": [{"name": "web", "permissions": [permission]}]});
        let Ok(Command::IntentionsSet(stored)) = set(written, None) else { panic!("they are refused") };
        let (conditions, requirements) = intention_jwt::split(&stored.entry.sources[0].permissions[0].http);
        let own = json!({"Name": "own", "VerifyClaims": [{"Path": ["role"], "Value": "admin"}]});
        assert_eq!(
            json!([conditions, requirements]),
            json!([{"PathPrefix": "/admin"}, [{"Providers": [{"Name": "sso"}]}, {"Providers": [own]}]])
        );
    }

    #[test]
    fn source_with_ports_round_trips_and_is_rejected_without_them() {
        let write = |source: &Value| match set(
            json!({"Kind": "service-intentions", "Name": "api", "Sources": [source]}),
            None,
        )? {
            Command::IntentionsSet(mut stored) => Ok::<_, ApiError>(stored.entry.sources.remove(0)),
            other => panic!("{other:?}"),
        };
        let permissions = json!([{"action": "allow", "http": {"path_prefix": "/", "methods": ["get"]}}]);

        for written in [
            json!({"Name": "web", "Action": "allow", "Ports": ["http", 9102]}),
            json!({"name": "web", "permissions": permissions, "ports": ["http", 9102]}),
        ] {
            let stored = write(&written).unwrap();
            let mut read = json!(stored);
            assert_eq!(read["Ports"], json!(["http", 9102]));
            assert_eq!(write(&read).unwrap(), stored);

            read.as_object_mut().unwrap().retain(|field, _| !field.starts_with("Port"));
            assert_eq!(write(&read).unwrap_err().text, "Sources[0].Action must be set to 'allow' or 'deny'");
        }
        let denial = write(&json!({"Name": "web", "Action": "deny", "Ports": [80]})).unwrap_err();
        assert!(denial.text.starts_with("Sources[0].Ports cannot be specified with the action 'deny'"), "{denial}");

        let empty = write(&json!({"Name": "web", "Action": "allow", "Ports": []})).unwrap_err();
        assert!(empty.text.starts_with("Sources[0].Ports is empty"), "{empty}");

        let stored_form = json!({"lictor-ports": r#"{"Ports":[80]}"#});
        let disguised = write(&json!({"Name": "web", "Action": "deny", "LegacyMeta": stored_form})).unwrap_err();
        assert!(disguised.text.contains("is reserved"), "{disguised}");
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
