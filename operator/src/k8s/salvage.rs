//! Decodes a ConsulDatacenter that its schema admits and its type does not, such as one with too large an integer.
//!
//! One such object must neither fail the list of all nor pass for deleted. So the fields that fail are dropped, and the
//! rest is marked.
//!
//! Invariant
//! - Nothing acts on the default that replaces a dropped field.

use std::borrow::Cow;

use k8s_openapi::NamespaceResourceScope;
use kube::Resource;
use kube::api::ObjectMeta;
use lictor_crds::v1alpha1::ConsulDatacenter;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use serde_path_to_error::Segment;

/// Marks a salvaged object in memory, and says what is wrong. It is never stored.
const PROBLEM: &str = "lictor.dev/undecodable";
/// The parts of the spec that only the datacenter's own reconcile reads. That stops for any dropped field.
const OF_SERVERS: [&str; 4] = ["servers", "gossip", "tls", "monitoring"];
/// The exceptions in `servers`, which clients and gateways read.
const SHARED: [&str; 2] = ["replicas", "allowedCIDRs"];
/// How many fields are dropped one by one, before the complete spec and status are.
const DROPS_MAX: usize = 16;

/// A datacenter whose decoding does not fail for its spec or status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Salvaged(pub ConsulDatacenter);

/// The field of `datacenter` that could not be decoded, with the cause.
pub fn undecodable(datacenter: &ConsulDatacenter) -> Option<&str> {
    datacenter.metadata.annotations.as_ref()?.get(PROBLEM).map(String::as_str)
}

/// Whether a field was dropped on which more than the datacenter's own reconcile depends.
pub(crate) fn has_unknown_spec(datacenter: &ConsulDatacenter) -> bool {
    undecodable(datacenter).is_some() && datacenter.spec.paused
}

impl<'de> Deserialize<'de> for Salvaged {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        salvage(Value::deserialize(deserializer)?).map(Self).map_err(D::Error::custom)
    }
}

fn salvage(mut object: Value) -> Result<ConsulDatacenter, serde_json::Error> {
    let mut problem = None;
    let mut is_confined = true;

    let mut drops = 0;
    let mut datacenter = loop {
        let error = match super::json::typed::<ConsulDatacenter>(&object) {
            Ok(datacenter) => break datacenter,
            Err(error) if drops > DROPS_MAX => return Err(error),
            Err(error) => error,
        };

        let path = if drops < DROPS_MAX { path_of_error(&object) } else { Vec::new() };
        problem.get_or_insert_with(|| format!("{}: {error}", path.join(".")));
        is_confined &= is_of_servers(&path);
        drop_field(&mut object, &path);
        drops += 1;
    };

    if let Some(annotations) = &mut datacenter.metadata.annotations {
        annotations.remove(PROBLEM);
    }
    if let Some(problem) = problem {
        datacenter.metadata.annotations.get_or_insert_default().insert(PROBLEM.to_owned(), problem);
        datacenter.spec.paused |= !is_confined;
    }
    Ok(datacenter)
}

fn is_of_servers(path: &[String]) -> bool {
    let [root, part, field, ..] = path else { return false };

    root == "spec" && OF_SERVERS.contains(&part.as_str()) && !SHARED.contains(&field.as_str())
}

/// The keys that lead to the field that fails. For an element, they lead to its list.
fn path_of_error(object: &Value) -> Vec<String> {
    let text = object.to_string();
    let decoded =
        serde_path_to_error::deserialize::<_, ConsulDatacenter>(&mut serde_json::Deserializer::from_str(&text));
    let Err(error) = decoded else { return Vec::new() };

    let keys = error.path().iter().map_while(|segment| match segment {
        Segment::Map { key } => Some(key.clone()),
        _ => None,
    });
    keys.collect()
}

/// Without a path into the spec or the status, drops both.
fn drop_field(object: &mut Value, path: &[String]) {
    if let Some((field, parents @ [_, ..])) = path.split_last() {
        let parent = parents.iter().try_fold(&mut *object, |value, key| value.get_mut(key));
        if parent.and_then(Value::as_object_mut).and_then(|fields| fields.remove(field)).is_some() {
            return;
        }
    }

    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
        if path.first().is_none_or(|part| part != "status") {
            fields.insert("spec".to_owned(), json!({}));
        }
    }
}

impl Resource for Salvaged {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind(dynamic: &()) -> Cow<'_, str> {
        ConsulDatacenter::kind(dynamic)
    }

    fn group(dynamic: &()) -> Cow<'_, str> {
        ConsulDatacenter::group(dynamic)
    }

    fn version(dynamic: &()) -> Cow<'_, str> {
        ConsulDatacenter::version(dynamic)
    }

    fn plural(dynamic: &()) -> Cow<'_, str> {
        ConsulDatacenter::plural(dynamic)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.0.metadata
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(spec: Value) -> ConsulDatacenter {
        let metadata = json!({ "name": "dc1", "namespace": "a", "annotations": { PROBLEM: "written by a user" } });

        serde_json::from_value::<Salvaged>(json!({ "metadata": metadata, "spec": spec })).expect("salvaged").0
    }

    #[test]
    fn valid_datacenter_is_not_marked() {
        assert_eq!(undecodable(&decoded(json!({ "datacenter": "east" }))), None);
    }

    #[test]
    fn field_of_the_servers_is_named_and_the_other_controllers_go_on() {
        let datacenter = decoded(json!({ "datacenter": "east", "gossip": { "rotation": 202_701_042_130_u64 } }));

        let problem = undecodable(&datacenter).expect("marked");
        assert!(problem.starts_with("spec.gossip.rotation: invalid value"), "{problem}");
        assert_eq!((datacenter.spec.datacenter.as_str(), datacenter.spec.paused), ("east", false));
    }

    #[test]
    fn any_other_field_pauses_the_datacenter() {
        for spec in [
            json!({ "profile": "OfALaterRelease" }),
            json!({ "inject": { "namespaces": [1] } }),
            json!({ "servers": { "replicas": "many" } }),
            json!(7),
        ] {
            let datacenter = decoded(spec.clone());

            assert!(undecodable(&datacenter).is_some() && datacenter.spec.paused, "{spec}");
        }
    }
}
