//! Takes an earlier injection out of a pod, of this release or an older one. Pure.
//!
//! The variables of the application's containers and the sysctl stay. They follow from the pod alone, and a new
//! injection does not add them twice.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use lictor_pod::{HOLD_PATH, PodConfig};
use lictor_types::namespaced;
use serde_json::{Value, json};

use super::containers::NET;
use super::keys::is_output;
use super::patch::CONNECT_VOLUME;
use super::probes::LIVENESS_MARGIN_SECONDS;
use super::record::{History, Record, SCRAPE_KEYS};
use super::{budget, handlers, multus};
use crate::k8s::cache::CachedPod;
use crate::k8s::injected::SidecarSpec;
use crate::k8s::labels::{CONSUL_STATUS, IDENTITY_VOLUME, SIDECAR};
use crate::k8s::names::INJECTED_LABEL;

/// Turns `json`, of which `pod` is the typed form, into the original pod.
pub(super) fn remove(json: &mut Value, pod: &Pod, sidecar: &SidecarSpec) -> History {
    let record = init_container(json, SIDECAR).and_then(Record::read);
    let has_lost_labels = !pod.labels().contains_key(INJECTED_LABEL);
    let has_lost_settings = record.is_none() && !pod.annotations().keys().any(|key| is_output(key));

    remove_named(&mut json["spec"], "initContainers", &[NET, SIDECAR]);
    remove_named(&mut json["spec"], "volumes", &[IDENTITY_VOLUME, CONNECT_VOLUME]);
    restore_metadata(json, pod, &sidecar.config, record.as_ref());

    let record = record.unwrap_or_default();
    restore_containers(json, &sidecar.config, &record);
    budget::restore(&mut json["spec"], &record.raised);

    let name = sidecar.services.first().map(|name| namespaced::split(name).map_or(name.as_str(), |(_, short)| short));
    History {
        had_sidecar: true,
        has_lost_settings,
        is_debug_copy: has_lost_labels || record.is_debug_copy,
        name: name.map(str::to_owned),
        port: if let [(_, port)] = CachedPod::from(pod).services[..] { Some(port) } else { None },
        ..History::default()
    }
}

pub(super) fn init_container<'a>(pod: &'a Value, name: &str) -> Option<&'a Value> {
    pod["spec"]["initContainers"].as_array()?.iter().find(|container| container["name"] == name)
}

fn restore_metadata(json: &mut Value, pod: &Pod, config: &PodConfig, record: Option<&Record>) {
    let mut labels = pod.labels().clone();
    labels.retain(|key, _| key != INJECTED_LABEL && key != CONSUL_STATUS);

    let mut annotations = pod.annotations().clone();
    let has_lost_annotations = !annotations.keys().any(|key| is_output(key));
    annotations.retain(|key, _| !is_output(key));
    multus::deselect(&mut annotations);

    let [_, port_key, _] = SCRAPE_KEYS;
    let listener =
        config.metrics.as_ref().filter(|metrics| annotations.get(port_key) == Some(&metrics.port.to_string()));
    if let Some(metrics) = listener {
        annotations.retain(|key, _| !SCRAPE_KEYS.contains(&key.as_str()));
        // An older release has recorded only what its sidecar scrapes.
        if let (None, Some((port, path))) = (record, metrics.application.clone()) {
            annotations.extend(SCRAPE_KEYS.map(str::to_owned).into_iter().zip([
                "true".to_owned(),
                port.to_string(),
                path,
            ]));
        }
    }

    for (key, value) in record.iter().flat_map(|record| &record.annotations) {
        let is_missing = if SCRAPE_KEYS.contains(&key.as_str()) { listener.is_some() } else { has_lost_annotations };
        if is_missing {
            annotations.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }

    json["metadata"]["labels"] = json!(labels);
    json["metadata"]["annotations"] = json!(annotations);
}

fn restore_containers(json: &mut Value, config: &PodConfig, record: &Record) {
    handlers::for_each(json, |_, handler| {
        let relayed = handlers::sidecar_path(handler).and_then(|path| config.app_health.get_key_value(path));
        if let Some((path, probe)) = relayed {
            let (name, fields) =
                record.unknown_actions.get(path).cloned().unwrap_or_else(|| handlers::action_of(probe));
            remove_field(handler, "httpGet");
            handler[name] = fields;

            if handler["timeoutSeconds"] == i64::from(probe.timeout_seconds) + i64::from(LIVENESS_MARGIN_SECONDS) {
                handler["timeoutSeconds"] = probe.timeout_seconds.into();
            }
        }
    });

    for container in handlers::containers(json) {
        remove_named(container, "volumeMounts", &[CONNECT_VOLUME]);

        if handlers::sidecar_path(&container["lifecycle"]["preStop"]) == Some(HOLD_PATH) {
            remove_field(&mut container["lifecycle"], "preStop");
            if container["lifecycle"] == json!({}) {
                remove_field(container, "lifecycle");
            }
        }
    }
}

/// Removes the items with these `names` from a `list` of `object`, and the list if nothing else is in it.
fn remove_named(object: &mut Value, list: &str, names: &[&str]) {
    let Some(items) = object.get_mut(list).and_then(Value::as_array_mut) else { return };
    items.retain(|item| !names.iter().any(|name| item["name"] == *name));

    if items.is_empty() {
        remove_field(object, list);
    }
}

fn remove_field(object: &mut Value, field: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(field);
    }
}
