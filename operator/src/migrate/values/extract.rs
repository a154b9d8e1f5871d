//! Finds the values of consul-k8s in a document.

use serde_json::{Value, json};

use crate::migrate::documents;
use crate::migrate::sources::is_object;

/// Keys that the values of other charts lack.
const DISTINCTIVE: &str = "/connectInject /syncCatalog /meshGateway /ingressGateways /terminatingGateways \
    /externalServers /global/datacenter /global/acls /global/gossipEncryption /global/secretsBackend /global/federation \
    /global/peering /server/bootstrapExpect";
/// Sections that other charts have too.
const COMMON: [&str; 5] = ["global", "server", "client", "ui", "dns"];
/// Limits the lists and the nesting that a parameter such as `a[9].b` creates.
const PARAMETER_MAX: usize = 64;

/// The values of one document.
pub(in crate::migrate) struct Layer {
    pub values: Value,
    /// The name of the HelmRelease or Application that has them.
    pub release: Option<String>,
    /// The files, ConfigMaps and Secrets with its other values.
    pub references: Vec<String>,
    /// Whether it names a version of the chart before 1.0, which has other defaults.
    pub is_before_1_0: bool,
}

/// Whether a document among other manifests is known to configure consul-k8s.
pub(in crate::migrate) fn is_of_consul(document: &Value) -> bool {
    if is_object(document) {
        return chart_settings(document).is_some();
    }
    let names_consul = |key: &str| document["global"][key].as_str().is_some_and(|it| it.contains("consul"));
    is_distinctive(document) || has_sections(&document["consul"]) || names_consul("name") || names_consul("image")
}

impl Layer {
    /// `None` for a document without values.
    pub(in crate::migrate) fn of(document: &Value) -> Result<Option<Self>, String> {
        if !is_object(document) {
            let file = |values| Self { values, release: None, references: Vec::new(), is_before_1_0: false };
            return Ok(own_values(document).map(file));
        }
        let Some((settings, version)) = chart_settings(document) else { return Ok(None) };
        let inline = ["valuesObject", "values", "valuesContent"].into_iter().find_map(|key| settings.get(key));
        let mut values = structured(inline.cloned().unwrap_or_default())?;
        for parameter in settings["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap_or_default();
            *parameter_slot(&mut values, name).ok_or_else(|| format!("invalid parameter {name:?}"))? =
                parameter_value(parameter);
        }
        let lists =
            ["valueFiles", "valuesFrom", "fileParameters"].into_iter().filter_map(|key| settings[key].as_array());
        // Flux lists the chart's own defaults among these.
        let of_flux = settings["chart"]["spec"]["valuesFiles"].as_array().into_iter().flatten();
        let files = lists.flatten().chain(of_flux.filter(|it| **it != "values.yaml"));
        let references = files.filter_map(|it| it.as_str().or(it["name"].as_str())).map(str::to_owned).collect();
        let is_before_1_0 =
            version.as_str().is_some_and(|it| it.trim_start_matches(['v', '~', '^', '=']).starts_with("0."));
        let release = Some(document["metadata"]["name"].as_str().unwrap_or_default().to_owned());
        Ok(Some(Self { values: own_values(&values).unwrap_or_else(|| json!({})), release, references, is_before_1_0 }))
    }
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

fn is_distinctive(values: &Value) -> bool {
    DISTINCTIVE.split_whitespace().any(|pointer| values.pointer(pointer).is_some())
}

fn has_sections(values: &Value) -> bool {
    is_distinctive(values) || COMMON.iter().any(|key| values[key].is_object())
}

/// An umbrella chart has them under `consul`, and shares its own `global` with them.
fn own_values(values: &Value) -> Option<Value> {
    if !has_sections(&values["consul"]) {
        return has_sections(values).then(|| values.clone());
    }
    let mut own = values["consul"].clone();
    if values["global"].is_object() {
        merge(&mut own["global"], &values["global"]);
    }
    Some(own)
}

/// The part of a HelmRelease, HelmChart or Application that configures the chart, if that is consul-k8s', and the chart's version.
fn chart_settings(object: &Value) -> Option<(&Value, &Value)> {
    let is_chart = |name: &Value| {
        let last = name.as_str().and_then(|it| it.trim_end_matches(".git").rsplit('/').next());
        matches!(last, Some("consul" | "consul-helm" | "consul-k8s"))
    };
    let spec = &object["spec"];
    match object["kind"].as_str()? {
        "HelmRelease" | "HelmChart" => {
            let names =
                [&spec["chart"]["spec"]["chart"], &spec["chart"]["name"], &spec["chart"], &spec["chartRef"]["name"]];
            let version = ["/chart/spec/version", "/chart/version"].into_iter().find_map(|path| spec.pointer(path));
            (names.into_iter().any(is_chart) || is_distinctive(&spec["values"]))
                .then_some((spec, version.unwrap_or(&spec["version"])))
        }
        "Application" => {
            let mut sources = spec["sources"].as_array().into_iter().flatten().chain([&spec["source"]]);
            let is_local = |it: &Value| is_chart(&it["path"]) && it["helm"].is_object();
            let source = sources.find(|it| is_chart(&it["chart"]) || is_chart(&it["repoURL"]) || is_local(it))?;
            // The revision of a local chart is that of the user's repository.
            Some((&source["helm"], if is_local(source) { &Value::Null } else { &source["targetRevision"] }))
        }
        _ => None,
    }
}

/// Argo CD passes a parameter to `helm --set`, which reads booleans, unless it has `forceString`.
fn parameter_value(parameter: &Value) -> Value {
    let flag = parameter["value"].as_str().and_then(|it| it.to_ascii_lowercase().parse::<bool>().ok());
    flag.filter(|_| parameter["forceString"] != true).map_or_else(|| parameter["value"].clone(), Value::Bool)
}

/// The value that a name of `helm --set` stands for.
fn parameter_slot<'a>(mut slot: &'a mut Value, name: &str) -> Option<&'a mut Value> {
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
