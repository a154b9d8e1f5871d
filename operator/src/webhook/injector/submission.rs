//! A pod as the API server sends it. It has a sidecar already if it is restored or copied, or if a later webhook has
//! changed it. Pure.
//!
//! Invariants
//! - The decision sees only the original pod and its [`History`].
//! - No field is lost that this version's Pod type does not know, or that another webhook has added to our containers.

use json_patch::Patch;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::containers::NET;
use super::decide::{AdmissionContext, Decision, Review, Verdict, review_original};
use super::record::{History, Record};
use super::removal::{self, init_container};
use super::{handlers, ports};
use crate::controllers::lookup::Observed;
use crate::k8s::injected::SidecarSpec;
use crate::k8s::json::typed;
use crate::k8s::labels::SIDECAR;
use crate::k8s::names::INJECTED_LABEL;

/// The variables that only some injections give the sidecar.
const OPTIONAL_VARIABLES: [&str; 2] = [lictor_redirect::CONFIG_VARIABLE, ports::HTTP_VARIABLE];

pub(crate) struct Submission {
    submitted: Value,
    /// Without an earlier injection.
    original: Value,
    /// The typed form of `original`.
    pub pod: Pod,
    history: History,
}

impl Submission {
    pub(crate) fn new(submitted: Value) -> Result<Self, serde_json::Error> {
        let mut original = submitted.clone();
        let mut pod: Pod = typed(&submitted)?;
        let mut history = History::default();

        if let Some(sidecar) = pod.spec.as_ref().and_then(SidecarSpec::of) {
            history = removal::remove(&mut original, &pod, &sidecar);
            pod = typed(&original)?;
        }
        history.unknown_actions = handlers::unknown_actions(&mut original);

        Ok(Self { submitted, original, pod, history })
    }

    /// Decides on the pod, given what the servers store about its services.
    pub(crate) fn decide<'a>(&'a self, context: &AdmissionContext<'a>, observed: &Observed) -> Decision<'a> {
        let mut decision = review_original(&self.pod, &self.history, context, observed);

        if self.history.had_sidecar && decision.retains_sidecar {
            // Only with its label does the operator see that a Service leaves the pod out.
            let mut labelled = self.submitted.clone();
            labelled["metadata"]["labels"][INJECTED_LABEL] = "true".into();
            decision.review.patch = json_patch::diff(&self.submitted, &labelled);
        } else if self.history.had_sidecar || !self.history.unknown_actions.is_empty() {
            self.rebase(&mut decision.review);
        }
        decision
    }

    /// Turns the patch of the original pod into one of the submitted pod.
    fn rebase(&self, review: &mut Review) {
        if matches!(review.verdict, Verdict::Refuse(_)) {
            return;
        }

        let mut result = self.original.clone();
        if let Err(error) = json_patch::patch(&mut result, &review.patch) {
            review.verdict = Verdict::Refuse(format!("failed to apply the sidecar patch: {error}"));
            review.patch = Patch::default();
            return;
        }

        // The kubelet would apply an unknown field to its request of the sidecar.
        handlers::for_each(&mut result, |path, handler| {
            if handlers::sidecar_path(handler) == Some(&path) {
                handler["httpGet"] = json!({ "path": path, "port": handler["httpGet"]["port"] });
            }
        });
        self.retain_foreign_edits(&mut result);

        review.patch = json_patch::diff(&self.submitted, &result);
    }

    /// A webhook that has edited our containers is usually not called again.
    fn retain_foreign_edits(&self, result: &mut Value) {
        let record = |pod: &Value| init_container(pod, SIDECAR).and_then(Record::read).unwrap_or_default();
        let unchanged = record(&self.submitted).unchanged_fields(&record(result));

        for container in handlers::containers(result) {
            let name = [NET, SIDECAR].into_iter().find(|name| container["name"] == *name);
            let earlier = name.and_then(|name| init_container(&self.submitted, name)?.as_object());

            for (field, value) in earlier.into_iter().flatten() {
                let is_unchanged = unchanged.contains(&field.as_str());
                match (field.as_str(), container.get_mut(field)) {
                    ("env" | "volumeMounts", Some(Value::Array(items))) => add_foreign_items(items, value),
                    // A sidecar with `fast-start` has none.
                    ("startupProbe", None) | (_, Some(_)) if !is_unchanged => {}
                    _ => container[field] = value.clone(),
                }
            }
        }
    }
}

fn add_foreign_items(items: &mut Vec<Value>, earlier: &Value) {
    let own: Vec<Value> =
        items.iter().map(|item| item["name"].clone()).chain(OPTIONAL_VARIABLES.map(Value::from)).collect();

    items.extend(earlier.as_array().into_iter().flatten().filter(|item| !own.contains(&item["name"])).cloned());
}
