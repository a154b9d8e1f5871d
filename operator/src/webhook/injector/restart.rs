//! What lets a pod's sidecar restart while its application runs: its saved state, and the ports whose callers wait. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PodSpec, ServiceAccountTokenProjection, Volume, VolumeProjection};
use lictor_pod::restart::{LIVENESS_PORT, StateConfig};

use super::injection::Injection;
use super::probes::{self, LIVENESS};
use crate::k8s::container::IDENTITY_DIRECTORY;
use crate::k8s::labels::SIDECAR_HTTP_PORT;
use crate::k8s::pod_spec::running_containers;

/// In the pod's shared memory. An `emptyDir` would make `kubectl drain` reject the pod (decision 0096).
const STATE_DIRECTORY: &str = "/dev/shm/.lictor-sidecar";
/// A token that only seals the state. It rotates at other times than the login's, so that one of them outlasts a restart.
const KEY_FILE: &str = "state-key";
/// No server accepts it.
const KEY_AUDIENCE: &str = "lictor.dev/sidecar-state";
/// The kubelet replaces a token after a day at the latest.
const KEY_SECONDS: i64 = 24 * 60 * 60;

/// `taken` holds the ports in use. `has_own_image` means that the sidecar is of the operator's release.
pub(super) fn configure(injection: &mut Injection<'_>, spec: &PodSpec, taken: &BTreeSet<u16>, has_own_image: bool) {
    let Injection { config, redirect, upstreams, .. } = injection;

    // With `hostIPC`, the shared memory is the node's, and outlasts the pod.
    if spec.host_ipc != Some(true) {
        let mut state = StateConfig::default();
        state.directory = STATE_DIRECTORY.into();
        state.key_files = ["token", KEY_FILE].map(|file| format!("{IDENTITY_DIRECTORY}/{file}").into()).into();
        config.state = Some(state);
    }

    let Some(rules) = redirect else { return };
    rules.held_ports.push(config.http_port.unwrap_or(SIDECAR_HTTP_PORT));
    rules.held_ports.extend(upstreams.iter().map(|upstream| upstream.port));

    // An older release does not listen there, and a tag says nothing reliable about the release.
    let relays_liveness = running_containers(spec)
        .any(|container| config.app_health.contains_key(&probes::path(&container.name, LIVENESS)));
    if relays_liveness && has_own_image && !taken.contains(&LIVENESS_PORT) {
        config.liveness_port = Some(LIVENESS_PORT);
        rules.sidecar_ports.push(LIVENESS_PORT);
        rules.held_ports.push(LIVENESS_PORT);
    }
}

/// Adds the key file of the state to the volume with the login's token.
pub(super) fn add_key_file(identity: &mut Volume) {
    let token = ServiceAccountTokenProjection {
        audience: Some(KEY_AUDIENCE.to_owned()),
        expiration_seconds: Some(KEY_SECONDS),
        path: KEY_FILE.to_owned(),
    };

    let sources = identity.projected.get_or_insert_default().sources.get_or_insert_default();
    sources.push(VolumeProjection { service_account_token: Some(token), ..VolumeProjection::default() });
}
