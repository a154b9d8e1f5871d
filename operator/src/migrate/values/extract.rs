//! Finds the values of consul-k8s in a document.

use serde_json::{Value, json};

use super::wrappers::{self, Wrapper};
use crate::migrate::documents;
use crate::migrate::sources::is_object;

/// Keys that the values of other charts lack.
const DISTINCTIVE: &str = "/connectInject /syncCatalog /meshGateway /ingressGateways /terminatingGateways \
    /externalServers /global/datacenter /global/acls /global/gossipEncryption /global/secretsBackend /global/federation \
    /global/peering /server/bootstrapExpect /server/exposeGossipAndRPCPorts /client/exposeGossipPorts";
/// Sections that other charts have too.
const COMMON: [&str; 5] = ["global", "server", "client", "ui", "dns"];
/// The chart's remaining keys at the top.
const RARE: &str = "fullnameOverride nameOverride apiGateway controller webhookCertManager prometheus \
    telemetryCollector tests";
/// Keys of Bitnami's chart of the same name.
const OF_OTHER_CHART: [&str; 5] = ["replicaCount", "datacenterName", "persistence", "gossipKey", "localConfig"];
/// Limits the lists and the nesting that a parameter such as `a[9].b` creates.
const PARAMETER_MAX: usize = 64;

/// The values of one document.
#[derive(Default)]
pub(in crate::migrate) struct Layer {
    pub values: Value,
    /// The file that has them.
    pub source: String,
    /// The name of the HelmRelease, Application or the like that has them.
    pub release: Option<String>,
    /// The namespace of that release.
    pub namespace: Option<String>,
    /// The files, ConfigMaps and Secrets with its other values.
    pub references: Vec<String>,
    /// Whether those files win against its own values.
    pub yields_to_files: bool,
    /// Those of `helm --set`, which are in `values` too. They win against every file.
    pub parameters: Vec<(String, Value)>,
    /// Whether it names a version of the chart before 1.0, which has other defaults.
    pub is_before_1_0: bool,
    /// Why it cannot be converted.
    pub problems: Vec<String>,
}

/// Whether a document among other manifests is known to configure consul-k8s.
pub(in crate::migrate) fn is_of_consul(document: &Value) -> bool {
    if !matches!(wrappers::of(document), Ok(None)) {
        return true;
    }
    if is_object(document) {
        return false;
    }

    let names_consul = |key: &str| document["global"][key].as_str().is_some_and(|name| name.contains("consul"));
    let has_only_agents =
        document["server"].is_object() && document["client"].is_object() && has_only_own_keys(document);
    is_distinctive(document)
        || has_sections(&document["consul"])
        || dependencies(document).iter().any(|key| is_distinctive(&document[*key]))
        || names_consul("name")
        || names_consul("image")
        || has_only_agents
}

impl Layer {
    /// `None` for a document without values.
    pub(in crate::migrate) fn of(document: &Value) -> Result<Option<Self>, String> {
        let (mut layer, given) = match wrappers::of(document)? {
            Some(wrapper) => Self::of_release(wrapper)?,
            None if is_object(document) => return Ok(None),
            None => {
                let Some(values) = own_values(document) else { return Ok(None) };
                (Self { values, ..Self::default() }, document.clone())
            }
        };

        if given.get("sops").is_some() || document.get("sops").is_some() {
            layer.problems.push("is encrypted by SOPS: decrypt it first".to_owned());
        }
        if let (None, Some(key)) = (alias(&given), possible_alias(&given)) {
            let fix = "pass Consul's values under the key consul, and no other chart's";
            layer.problems.push(format!("has {key}, which may be an alias of Consul's chart, or contain it: {fix}"));
        }
        if let Some(key) = OF_OTHER_CHART.iter().find(|key| layer.values.get(key).is_some()) {
            layer.problems.push(format!("has {key}, so it is of another chart than HashiCorp's, such as Bitnami's"));
        }
        Ok(Some(layer))
    }

    /// Also returns the values as the release has them.
    fn of_release(wrapper: Wrapper) -> Result<(Self, Value), String> {
        let mut given = json!({});
        for inline in wrapper.inline {
            match structured(inline)? {
                Value::Null => {}
                inline @ Value::Object(_) => merge(&mut given, &inline),
                _ => return Err("its values are no map: substitute or decrypt them first".to_owned()),
            }
        }
        for (name, value) in &wrapper.parameters {
            parameter_slot(&mut given, name).ok_or_else(|| format!("invalid parameter {name:?}"))?.clone_from(value);
        }

        let layer = Self {
            values: own_values(&given).unwrap_or_else(|| given.clone()),
            source: String::new(),
            release: Some(wrapper.name),
            parameters: wrapper.parameters,
            namespace: wrapper.namespace,
            references: wrapper.references,
            yields_to_files: wrapper.yields_to_files,
            is_before_1_0: wrapper.version.trim_start_matches(['v', '~', '^', '=']).starts_with("0."),
            problems: wrapper.problems,
        };
        Ok((layer, given))
    }
}

/// Whether `values` name an image that only a chart before 1.0 runs: Consul before 1.14, or a control plane 0.x.
pub(super) fn has_image_before_1_0(values: &Value) -> bool {
    let version = |key: &str| {
        let (_, tag) = values["global"][key].as_str()?.rsplit_once(':')?;
        let mut numbers = tag.trim_start_matches('v').split(['.', '-']).map(str::parse::<u32>);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    };

    version("image").is_some_and(|consul| consul < (1, 14)) || version("imageK8S").is_some_and(|(major, _)| major == 0)
}

/// Parses a value that the chart takes as a string of YAML.
pub(super) fn structured(value: Value) -> Result<Value, String> {
    match value {
        Value::String(text) => Ok(documents::parse(&text)?.values.pop().unwrap_or_default()),
        value => Ok(value),
    }
}

/// Merges as Helm does: maps by key, and anything else as a whole.
pub(super) fn merge(into: &mut Value, from: &Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            from.iter().for_each(|(key, value)| merge(into.entry(key).or_insert(Value::Null), value));
        }
        (into, from) => into.clone_from(from),
    }
}

/// The value of `key`, in a map that replaces anything else.
pub(super) fn child<'a>(parent: &'a mut Value, key: &str) -> &'a mut Value {
    if !parent.is_object() {
        *parent = json!({});
    }
    &mut parent[key]
}

pub(super) fn is_distinctive(values: &Value) -> bool {
    DISTINCTIVE.split_whitespace().any(|pointer| values.pointer(pointer).is_some())
}

fn has_sections(values: &Value) -> bool {
    is_distinctive(values) || COMMON.iter().any(|key| values[key].is_object())
}

fn has_only_own_keys(values: &Value) -> bool {
    let is_own = |key: &String| COMMON.contains(&key.as_str()) || RARE.split_whitespace().any(|rare| rare == key);
    values.as_object().is_some_and(|fields| !fields.is_empty() && fields.keys().all(is_own))
}

/// The fields that Consul's chart lacks.
fn foreign_fields(values: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let is_own = |key: &str| {
        let others = DISTINCTIVE.split_whitespace().map(|pointer| &pointer[1..]).chain(RARE.split_whitespace());
        COMMON.into_iter().chain(others).any(|own| own == key)
    };

    values.as_object().into_iter().flatten().filter(move |(key, _)| !is_own(key))
}

/// The keys under which an umbrella chart may have them: `consul`, or an alias.
fn dependencies(values: &Value) -> Vec<&String> {
    foreign_fields(values).filter(|(_, value)| has_sections(value)).map(|(key, _)| key).collect()
}

/// The first key that may have them at any depth, because a dependency can be an umbrella chart too.
fn possible_alias(values: &Value) -> Option<&String> {
    foreign_fields(values).find(|(_, value)| has_sections(value) || contains_consul(value)).map(|(key, _)| key)
}

fn contains_consul(values: &Value) -> bool {
    is_distinctive(values)
        || has_sections(&values["consul"])
        || foreign_fields(values).any(|(_, value)| contains_consul(value))
}

/// The one dependency that is known to be Consul.
fn alias(values: &Value) -> Option<&String> {
    let mut keys = dependencies(values);
    keys.retain(|key| *key == "consul" || is_of_consul(&values[*key]));

    if keys.len() == 1 { keys.pop() } else { None }
}

/// An umbrella chart shares its own `global` with them.
fn own_values(values: &Value) -> Option<Value> {
    let Some(alias) = alias(values) else {
        return Some(values.clone()).filter(|values| has_sections(values) || has_only_own_keys(values));
    };

    let mut own = values[alias].clone();
    if values["global"].is_object() {
        merge(&mut own["global"], &values["global"]);
    }
    Some(own)
}

/// The value that a name of `helm --set` stands for.
pub(super) fn parameter_slot<'a>(mut slot: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    if name.matches('.').count() > PARAMETER_MAX {
        return None;
    }
    for part in name.replace("\\.", "\0").split('.') {
        let (key, index) = part.split_once('[').map_or((part, None), |(key, index)| (key, Some(index)));
        slot = child(slot, &key.replace('\0', "."));
        if let Some(index) = index {
            let index: usize = index.strip_suffix(']')?.parse().ok().filter(|it| *it < PARAMETER_MAX)?;
            let mut items = slot.as_array().cloned().unwrap_or_default();
            items.resize(items.len().max(index + 1), Value::Null);
            *slot = items.into();
            slot = &mut slot[index];
        }
    }
    Some(slot)
}
