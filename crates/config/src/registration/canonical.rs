//! Canonicalizes the field names of definitions, which Consul matches ignoring case and underscores.

use lictor_types::json::Opaque;
use lictor_types::{ConfigEntry, ConfigKind};
use serde_json::{Map, Value, json};

/// The shape of a field's value.
enum Shape {
    /// A value that is copied unchanged.
    Leaf,
    /// A count, for which Consul treats a negative value as 0.
    Count,
    /// A weight, with Consul's error for a negative value.
    Weight(&'static str),
    /// A string with this default.
    Or(&'static str),
    /// Accepted and ignored.
    Dropped,
    /// An alias of another field.
    As(&'static str),
    /// A Consul Enterprise field, with its error hint. Only an empty or default value is accepted.
    Enterprise(&'static str),
    /// A map of objects with user-defined keys.
    Map(&'static [(&'static str, Shape)]),
    /// A list of objects.
    List(&'static [(&'static str, Shape)]),
    /// A definition of a service.
    Service,
    /// A setting shared with `proxy-defaults`, and canonicalized and validated the same way.
    Setting,
    /// One object.
    Object(&'static [(&'static str, Shape)]),
}

use Shape::{As, Count, Dropped, Enterprise, Leaf, List, Object, Or, Setting, Weight};

type Fields = &'static [(&'static str, Shape)];

const NAMESPACE: Shape = Enterprise("Namespaces are a Consul Enterprise feature");

const PARTITION: Shape = Enterprise("Partitions are a Consul Enterprise feature");

const ADDRESS: Fields = &[("Address", Leaf), ("Port", Leaf)];

const WEIGHTS: Fields = &[
    ("Passing", Weight("Passing must be greater than 0")),
    ("Warning", Weight("Warning must be greater or equal than 0")),
];

const CHECK: Fields = &[
    ("CheckID", Leaf),
    ("ID", As("CheckID")),
    ("Name", Leaf),
    ("ServiceID", Leaf),
    ("Status", Leaf),
    ("Notes", Leaf),
    ("HTTP", Leaf),
    ("Header", Leaf),
    ("Method", Leaf),
    ("Body", Leaf),
    ("TCP", Leaf),
    ("TCPUseTLS", Leaf),
    ("TLSSkipVerify", Leaf),
    ("TLSServerName", Leaf),
    ("Interval", Leaf),
    ("Timeout", Leaf),
    ("TTL", Leaf),
    ("SuccessBeforePassing", Count),
    ("FailuresBeforeWarning", Count),
    ("FailuresBeforeCritical", Count),
    ("DeregisterCriticalServiceAfter", Leaf),
    ("OutputMaxSize", Leaf),
    ("Token", Leaf),
    ("ScriptArgs", Leaf),
    ("Args", As("ScriptArgs")),
    ("DisableRedirects", Leaf),
    ("Shell", Leaf),
    ("UDP", Leaf),
    ("GRPC", Leaf),
    ("GRPCUseTLS", Leaf),
    ("H2PING", Leaf),
    ("H2PingUseTLS", Leaf),
    ("DockerContainerID", Leaf),
    ("AliasNode", Leaf),
    ("AliasService", Leaf),
    ("OSService", Leaf),
    // The addresses at which a proxy exposes the check. Users cannot set them.
    ("ProxyHTTP", Dropped),
    ("ProxyGRPC", Dropped),
    ("Namespace", NAMESPACE),
    ("Partition", PARTITION),
];

const UPSTREAM: Fields = &[
    ("DestinationType", Or("service")),
    ("DestinationName", Leaf),
    ("Datacenter", Leaf),
    ("LocalBindAddress", Leaf),
    ("LocalBindPort", Leaf),
    ("LocalBindSocketPath", Leaf),
    ("LocalBindSocketMode", Leaf),
    ("DestinationPeer", Leaf),
    ("DestinationNamespace", NAMESPACE),
    ("DestinationPartition", PARTITION),
    ("Config", Leaf),
    ("MeshGateway", Setting),
    // These two come from config entries. Clients read them and may write them back.
    ("CentrallyConfigured", Leaf),
    ("IngressHosts", Dropped),
];

const PROXY: Fields = &[
    ("DestinationServiceName", Leaf),
    ("DestinationServiceID", Leaf),
    ("LocalServiceAddress", Leaf),
    ("LocalServicePort", Leaf),
    ("Mode", Setting),
    ("Config", Leaf),
    ("Upstreams", List(UPSTREAM)),
    ("MeshGateway", Setting),
    ("Expose", Setting),
    ("LocalServiceSocketPath", Leaf),
    ("TransparentProxy", Setting),
    ("MutualTLSMode", Setting),
    ("AccessLogs", Setting),
    ("EnvoyExtensions", Setting),
];

const SERVICE: Fields = &[
    ("Kind", Leaf),
    ("ID", Leaf),
    ("Name", Leaf),
    ("Tags", Leaf),
    ("Address", Leaf),
    ("TaggedAddresses", Shape::Map(ADDRESS)),
    ("Meta", Leaf),
    ("Port", Leaf),
    ("Ports", List(&[("Name", Leaf), ("Port", Leaf), ("Default", Leaf)])),
    ("SocketPath", Leaf),
    ("Weights", Object(WEIGHTS)),
    ("EnableTagOverride", Leaf),
    ("Check", Object(CHECK)),
    ("Checks", List(CHECK)),
    ("Proxy", Object(PROXY)),
    ("Connect", Object(&[("Native", Leaf), ("SidecarService", Shape::Service)])),
    ("Locality", Object(&[("Region", Leaf), ("Zone", Leaf)])),
    ("Token", Leaf),
    ("Namespace", NAMESPACE),
    ("Partition", PARTITION),
];

/// Canonicalizes a service definition.
pub(crate) fn service(value: &Value) -> Result<Value, String> {
    object(value, SERVICE)
}

/// Canonicalizes a check definition.
pub(crate) fn check(value: &Value) -> Result<Value, String> {
    object(value, CHECK)
}

fn fold(name: &str) -> String {
    name.chars().filter(|c| *c != '_').map(|c| c.to_ascii_lowercase()).collect()
}

fn object(value: &Value, fields: Fields) -> Result<Value, String> {
    let written = match value {
        Value::Object(written) => written,
        Value::Null => &Map::new(),
        // HCL 1, and files made from it, put a lone block in a list.
        Value::Array(blocks) if blocks.len() == 1 => return object(&blocks[0], fields),
        other => return Err(format!("expected an object, found {}", kind_of(other))),
    };
    let mut result = Map::new();
    for (name, value) in written {
        let folded = fold(name);
        let Some((canonical, shape)) = fields.iter().find(|(field, _)| fold(field) == folded) else {
            return Err(format!("json: unknown field {name:?}"));
        };
        if value.is_null() {
            continue;
        }
        let is_negative = value.as_i64().is_some_and(i64::is_negative);
        let (name, value) = match shape {
            Count if is_negative => continue,
            Weight(problem) if is_negative => return Err(format!("Invalid Weights: {problem}")),
            Or(_) if value == "" => continue,
            Leaf | Count | Weight(_) | Or(_) => (*canonical, value.clone()),
            As(name) => (*name, value.clone()),
            Dropped => continue,
            Enterprise(_) if matches!(value.as_str(), Some("" | "default")) => continue,
            Enterprise(feature) => return Err(format!("json: unknown field {name:?} - {feature}")),
            Object(fields) => (*canonical, object(value, fields)?),
            Shape::Service => (*canonical, object(value, SERVICE)?),
            Setting => match setting(name, value)?.get(canonical) {
                Some(value) => (*canonical, value.clone()),
                None => continue,
            },
            // A single block.
            List(fields) if value.is_object() => (*canonical, Value::Array(vec![object(value, fields)?])),
            List(fields) => {
                let items = value.as_array().ok_or_else(|| format!("{name} must be a list, not {}", kind_of(value)))?;
                (
                    *canonical,
                    items
                        .iter()
                        .filter(|item| !item.is_null())
                        .map(|item| object(item, fields))
                        .collect::<Result<_, _>>()?,
                )
            }
            Shape::Map(fields) => {
                let entries =
                    value.as_object().ok_or_else(|| format!("{name} must be an object, not {}", kind_of(value)))?;
                let entries = entries.iter().map(|(key, entry)| Ok((key.clone(), object(entry, fields)?)));
                (*canonical, Value::Object(entries.collect::<Result<_, String>>()?))
            }
        };
        // `ID` and `CheckID` may both be there: an empty one does not hide the other.
        if result.get(name).is_none_or(|there: &Value| there.as_str() == Some("")) {
            result.insert(name.into(), value);
        }
    }
    for (name, shape) in fields {
        if let Or(default) = shape {
            result.entry(*name).or_insert_with(|| (*default).into());
        }
    }
    Ok(Value::Object(result))
}

/// Parses one setting as a `proxy-defaults` entry.
fn setting(name: &str, value: &Value) -> Result<Opaque, String> {
    let entry = ConfigEntry::parse(ConfigKind::ProxyDefaults, &json!({ name: value }))?;
    // Exposed paths are validated with the rest of the proxy, as on every other registration path.
    if fold(name) != "expose" {
        entry.admit()?;
    }
    Ok(entry.body)
}

fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
