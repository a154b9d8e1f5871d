//! What an injection leaves in the pod for the next one. It is a variable of the sidecar, because a copy of a pod may
//! lack its annotations.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::annotations::{CONSUL, LICTOR};
use super::budget::Raise;
use super::handlers::UnknownActions;
use super::keys::is_output;
use crate::k8s::digest::digest;

/// The variable that holds a [`Record`] as JSON.
pub(super) const VARIABLE: &str = "LICTOR_INJECTION";
/// The annotations that a metrics listener replaces.
pub(super) const SCRAPE_KEYS: [&str; 3] = ["prometheus.io/scrape", "prometheus.io/port", "prometheus.io/path"];
/// The fields of our containers that other webhooks set, such as an image from a mirror.
const ADJUSTABLE: [&str; 10] = [
    "image",
    "command",
    "args",
    "lifecycle",
    "imagePullPolicy",
    "resources",
    "securityContext",
    "startupProbe",
    "readinessProbe",
    "livenessProbe",
];

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    /// The original annotations that the injector reads.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unknown_actions: UnknownActions,
    /// Whether the pod is a copy that takes no calls.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_debug_copy: bool,
    /// The fields of the spec that were raised for the sidecar.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub raised: Vec<Raise>,
    /// Of each adjustable field of the sidecar, as it was injected.
    digests: BTreeMap<String, String>,
}

/// What the decision needs to know beyond the original pod.
#[derive(Default)]
pub(super) struct History {
    /// Whether the pod was submitted with a sidecar.
    pub had_sidecar: bool,
    /// Whether it had lost its labels and annotations, as with `kubectl debug --copy-to`.
    pub is_debug_copy: bool,
    /// Whether such a copy has no [`Record`] either, so that only its sidecar has its settings.
    pub has_lost_settings: bool,
    /// The short name of its first service.
    pub name: Option<String>,
    /// The main port of its only service.
    pub port: Option<u16>,
    pub unknown_actions: UnknownActions,
}

impl Record {
    pub(super) fn new(original: &Pod, history: &History, sidecar: &Container, raised: Vec<Raise>) -> Self {
        let mut annotations = original.annotations().clone();
        annotations.retain(|key, _| {
            let is_ours = key.starts_with(LICTOR) || key.starts_with(CONSUL);
            (is_ours && !is_output(key)) || SCRAPE_KEYS.contains(&key.as_str())
        });

        let sidecar = json!(sidecar);
        Self {
            annotations,
            unknown_actions: history.unknown_actions.clone(),
            is_debug_copy: history.is_debug_copy,
            raised,
            digests: ADJUSTABLE.map(|field| (field.to_owned(), digest(&sidecar[field]))).into(),
        }
    }

    /// `None` for a sidecar of release 0.5.0 or earlier.
    pub(super) fn read(sidecar: &Value) -> Option<Self> {
        let variable = sidecar["env"].as_array()?.iter().find(|variable| variable["name"] == VARIABLE)?;
        serde_json::from_str(variable["value"].as_str()?).ok()
    }

    /// The adjustable fields that both injections have set alike. Any difference in them is another webhook's.
    pub(super) fn unchanged_fields(&self, later: &Self) -> Vec<&'static str> {
        ADJUSTABLE.into_iter().filter(|field| self.digests.get(*field) == later.digests.get(*field)).collect()
    }
}
