//! Merges the desired status with the one that an object has.

use serde_json::{Map, Value, json};

use super::{Condition, Entry, ListenerStatus, Status};
use crate::policy::TARGETS_MAX;
use crate::{CONSUL_CONTROLLER, CONTROLLER};

/// The most entries of `status.parents`.
const PARENTS_MAX: usize = 32;
/// The longest message, in characters. It may quote a user's values.
const MESSAGE_MAX: usize = 2_000;

/// What the API server last reported of an object, other than its spec.
pub(crate) struct Observed {
    resource_version: Value,
    generation: i64,
    /// In JSON, which takes a fraction of the memory of a parsed value.
    status: String,
}

impl Observed {
    pub(crate) fn of(object: &Value) -> Self {
        Self {
            resource_version: object["metadata"]["resourceVersion"].clone(),
            generation: object["metadata"]["generation"].as_i64().unwrap_or(0),
            status: object["status"].to_string(),
        }
    }
}

/// Whether Lictor serves consul-k8s' classes in a namespace. `None` is that of the object.
type ServesConsulClass<'a> = &'a dyn Fn(Option<&str>) -> bool;

impl Status {
    /// A JSON merge patch with the fields that differ, if any do.
    pub(crate) fn patch(&self, observed: &Observed, now: &str, serves: ServesConsulClass) -> Option<Value> {
        let current: Value = serde_json::from_str(&observed.status).ok()?;
        let writer = Writer { generation: observed.generation, now };
        let desired = match self {
            Self::Own { conditions, listeners, fields } => {
                let mut desired = fields.clone();
                desired.push(("conditions", writer.conditions(conditions, &current["conditions"])));
                desired.extend(listeners.as_ref().map(|it| ("listeners", writer.listeners(it, &current["listeners"]))));
                desired
            }
            Self::Parents(entries) => {
                vec![("parents", writer.entries(entries, &current["parents"], ("parentRef", PARENTS_MAX), serves))]
            }
            Self::Ancestors(entries) => {
                vec![(
                    "ancestors",
                    writer.entries(entries, &current["ancestors"], ("ancestorRef", TARGETS_MAX), serves),
                )]
            }
        };
        let differs = |(name, value): &(&str, Value)| match &current[*name] {
            Value::Null => *value != 0 && *value != json!([]),
            current => current != value,
        };
        let status: Map<_, _> = desired.into_iter().filter(differs).map(|(name, it)| (name.to_owned(), it)).collect();
        let metadata = json!({ "resourceVersion": observed.resource_version });
        (!status.is_empty()).then(|| json!({ "metadata": metadata, "status": status }))
    }
}

struct Writer<'a> {
    generation: i64,
    now: &'a str,
}

impl Writer<'_> {
    /// Our conditions, followed by those with another controller's domain.
    fn conditions(&self, desired: &[Condition], current: &Value) -> Value {
        let ours = desired.iter().map(|condition| {
            let status = if condition.is_true { "True" } else { "False" };
            let previous = items(current).find(|it| it["type"] == condition.name && it["status"] == status);
            json!({
                "type": condition.name,
                "status": status,
                "reason": condition.reason,
                "message": condition.message.chars().take(MESSAGE_MAX).collect::<String>(),
                "observedGeneration": self.generation,
                "lastTransitionTime": previous.and_then(|it| it["lastTransitionTime"].as_str()).unwrap_or(self.now),
            })
        });
        let is_foreign =
            |it: &&Value| it["type"].as_str().is_some_and(|it| it.contains('/') && !it.starts_with("lictor.dev/"));
        ours.chain(items(current).filter(is_foreign).cloned()).collect()
    }

    fn listeners(&self, desired: &[ListenerStatus], current: &Value) -> Value {
        let listener = |listener: &ListenerStatus| {
            let previous = items(current).find(|it| it["name"] == listener.name).unwrap_or(&Value::Null);
            let kinds: Value =
                listener.kinds.iter().map(|it| json!({ "group": it.group(), "kind": it.name() })).collect();
            json!({
                "name": listener.name,
                "supportedKinds": kinds,
                "attachedRoutes": listener.attached_routes,
                "conditions": self.conditions(&listener.conditions, &previous["conditions"]),
            })
        };
        desired.iter().map(listener).collect()
    }

    /// Replaces our entries where they are, so that two controllers do not keep reordering each other's.
    fn entries(
        &self,
        desired: &[Entry],
        current: &Value,
        (field, limit): (&str, usize),
        serves: ServesConsulClass,
    ) -> Value {
        let render = |entry: &Entry, previous: &Value| {
            let conditions = self.conditions(&entry.conditions, &previous["conditions"]);
            json!({ field: entry.reference, "controllerName": entry.controller, "conditions": conditions })
        };
        let mut missing: Vec<_> = desired.iter().collect();
        let mut entries = Vec::new();
        for previous in items(current) {
            let (controller, reference) = (&previous["controllerName"], &previous[field]);
            if let Some(index) =
                missing.iter().position(|it| controller == it.controller && *reference == json!(it.reference))
            {
                entries.push(render(missing.remove(index), previous));
            } else if controller != CONTROLLER
                && !(controller == CONSUL_CONTROLLER && serves(reference["namespace"].as_str()))
            {
                entries.push(previous.clone());
            }
        }
        let room = limit.saturating_sub(entries.len());
        entries.extend(missing.into_iter().take(room).map(|entry| render(entry, &Value::Null)));
        entries.into()
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
