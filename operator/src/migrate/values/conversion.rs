//! Takes keys out of consul-k8s' values, and puts checked values into Lictor's. Paths are keys joined by dots.

use lictor_crds::v1alpha1::ConsulDatacenter;
use serde_json::{Value, json};

use super::NAMESPACE;
use super::extract::{child, structured};
use crate::controllers::datacenter::{Agents, check_config, check_spec};
use crate::k8s::json::typed;
use crate::k8s::labels::parse_bool;
use crate::migrate::Outcome;
use crate::settings::OperatorSettings;

/// A conversion in progress.
pub(in crate::migrate) struct Conversion {
    /// What has not been taken.
    pub(super) rest: Value,
    /// Lictor's values.
    pub(super) chart: Value,
    /// Result, key and message.
    pub notes: Vec<(Outcome, String, String)>,
    pub label_command: Option<String>,
    /// What replaces `RELEASE-consul` in the names of the release's objects.
    pub full_name: Option<String>,
    /// Where the datacenter is installed.
    pub namespace: String,
    pub(super) is_before_1_0: bool,
    pub(super) has_tls: bool,
    /// `global.enabled`, which `"-"` stands for.
    inherited: bool,
}

/// How a value is read.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Flag,
    Number,
    Text,
    /// A map or a list, also as a string of YAML.
    Yaml,
    /// The same, where Kubernetes wants every scalar as a string.
    Strings,
}

impl Conversion {
    pub(super) fn new(rest: Value, is_before_1_0: bool) -> Self {
        let chart = json!({ "datacenter": { "name": "dc1", "spec": { "profile": "ConsulK8s" } } });
        let full_name = rest["fullnameOverride"].as_str().or(rest["global"]["name"].as_str()).map(str::to_owned);
        let mut conversion = Self {
            rest,
            chart,
            notes: Vec::new(),
            label_command: None,
            full_name,
            namespace: NAMESPACE.to_owned(),
            is_before_1_0,
            has_tls: false,
            inherited: true,
        };
        conversion.inherited = conversion.flag("global.enabled").unwrap_or(true);
        conversion
    }

    /// The ConsulDatacenter as it is once it has taken over.
    pub(in crate::migrate) fn datacenter(&self) -> Value {
        let datacenter = &self.chart["datacenter"];
        let mut spec = datacenter["spec"].clone();
        if let Some(agents) = spec.get_mut("nodeAgents") {
            agents["enabled"] = true.into();
        }

        json!({ "metadata": { "name": datacenter["name"], "namespace": self.namespace }, "spec": spec })
    }

    pub(super) fn note(&mut self, result: Outcome, key: &str, message: impl Into<String>) {
        self.notes.push((result, key.to_owned(), message.into()));
    }

    pub(super) fn peek(&self, key: &str) -> &Value {
        key.split('.').fold(&self.rest, |value, key| &value[key])
    }

    /// `None` for a value that stands for the default.
    pub(super) fn take(&mut self, key: &str) -> Option<Value> {
        let value = key.split('.').try_fold(&mut self.rest, |value, key| value.get_mut(key))?.take();
        (!is_unset(&value)).then_some(value)
    }

    pub(super) fn read(&mut self, key: &str, shape: Shape) -> Option<Value> {
        let value = self.take(key)?;
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        if let Some(cause) = placeholder(&text) {
            self.note(Outcome::Refused, key, cause);
            return None;
        }

        let read = match shape {
            Shape::Flag => parse_bool(&text).map(Value::from).ok_or_else(|| "expected true or false".to_owned()),
            Shape::Number => text.parse::<u16>().map(Value::from).map_err(|_| "expected a number".to_owned()),
            Shape::Text => Ok(text.into()),
            Shape::Yaml => structured(value),
            Shape::Strings => structured(value).map(stringified),
        };
        read.map_err(|cause| self.note(Outcome::Refused, key, cause)).ok().filter(|it| !is_unset(it))
    }

    pub(super) fn flag(&mut self, key: &str) -> Option<bool> {
        self.read(key, Shape::Flag)?.as_bool()
    }

    pub(super) fn text(&mut self, key: &str) -> Option<String> {
        self.read(key, Shape::Text)?.as_str().map(str::to_owned)
    }

    /// Reads `enabled`, and drops a disabled section. Without a default, it follows `global.enabled`.
    pub(super) fn section(&mut self, section: &str, default: Option<bool>) -> bool {
        let key = format!("{section}.enabled");
        let default = default.filter(|_| self.peek(&key) != "-").unwrap_or(self.inherited);
        let is_enabled = self.flag(&key).unwrap_or(default);
        if !is_enabled {
            self.take(section);
        }
        is_enabled
    }

    /// A target that begins with `spec.` is a field of the ConsulDatacenter, and any other a chart value.
    pub(super) fn set(&mut self, target: &str, value: impl Into<Value>) {
        let root = if target.starts_with("spec.") { &mut self.chart["datacenter"] } else { &mut self.chart };
        *target.split('.').fold(root, child) = value.into();
    }

    /// Sets what came from `key`, unless the operator would reject or ignore it.
    pub(super) fn try_set(&mut self, key: &str, target: &str, value: Value) -> bool {
        let before = self.chart.clone();
        self.set(target, value);
        let Err(cause) = self.validate() else { return true };
        self.chart = before;
        self.note(Outcome::Warning, key, format!("is left out: {cause}"));
        false
    }

    /// Moves keys of the section `from` to fields of `to`.
    pub(super) fn carry(&mut self, from: &str, to: &str, fields: &[(&str, &str, Shape)]) {
        for (key, field, shape) in fields {
            let key = format!("{from}.{key}");
            if let Some(value) = self.read(&key, *shape) {
                self.try_set(&key, &format!("{to}.{field}"), value);
            }
        }
    }

    fn validate(&self) -> Result<(), String> {
        let datacenter = typed::<ConsulDatacenter>(&self.datacenter()).map_err(|error| error.to_string())?;
        let settings =
            OperatorSettings::from_environment(|name| (name != "LICTOR_LISTEN").then(|| "lictor".to_owned()));
        let ignored = check_spec(&datacenter, &settings.map_err(|error| error.to_string())?);
        let mut ignored = ignored.map_err(|error| error.to_string())?;
        ignored.extend(check_config(&datacenter, Agents::NodeAgents, "")?);
        ignored.pop().map_or(Ok(()), Err)
    }
}

/// What to do about a value that another tool replaces before or while Helm reads it.
pub(super) fn placeholder(text: &str) -> Option<&'static str> {
    let is_variable = |rest: &str| rest.starts_with(|first: char| first.is_ascii_uppercase() || "{(".contains(first));

    if text.contains("ENC[") || text.contains("$ANSIBLE_VAULT") {
        Some("is encrypted: decrypt it first")
    } else if ["{{", "{%", "<path:", "ref+"].iter().any(|mark| text.contains(mark)) {
        Some("is a template: substitute it first")
    } else if text.split('$').skip(1).any(is_variable) || has_marker(text) {
        Some("substitute its variable first")
    } else {
        None
    }
}

/// Whether `text` has a name such as `__SIZE__`, which a pipeline replaces.
fn has_marker(text: &str) -> bool {
    let mut words =
        text.split(|letter: char| !letter.is_ascii_uppercase() && !letter.is_ascii_digit() && letter != '_');
    words.any(|word| word.starts_with("__") && word.ends_with("__") && word.contains(char::is_alphabetic))
}

pub(super) fn is_unset(value: &Value) -> bool {
    value.is_null()
        || value == ""
        || value == "-"
        || value.as_object().is_some_and(|it| it.values().all(Value::is_null))
}

fn stringified(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            fields.into_iter().filter(|(_, it)| !it.is_null()).map(|(key, it)| (key, stringified(it))).collect()
        }
        Value::Bool(_) | Value::Number(_) => value.to_string().into(),
        value => value,
    }
}
