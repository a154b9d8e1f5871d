//! Settings shared by server containers, injected sidecars and gateways.

use k8s_openapi::api::core::v1::{
    Capabilities, ContainerPort, EnvVar, EnvVarSource, ObjectFieldSelector, ProjectedVolumeSource, SecurityContext,
    ServiceAccountTokenProjection, Volume, VolumeProjection,
};
use serde::Serialize;
use serde_json::json;

use super::labels::IDENTITY_VOLUME;

/// UID and GID that the containers run as.
pub(crate) const USER_ID: i64 = 65532;
/// Path of the binary in the image.
pub(crate) const BINARY: &str = "/lictor";
/// Where [`identity_volume`] is mounted.
pub(crate) const IDENTITY_DIRECTORY: &str = "/var/run/lictor/identity";
/// Lifetime of the projected token. The kubelet rotates it before it expires.
const TOKEN_SECONDS: i64 = 3600;

/// No privilege escalation, no capabilities and a read-only root filesystem.
pub(crate) fn confined() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), ..Capabilities::default() }),
        ..SecurityContext::default()
    }
}

/// A named TCP container port.
pub(crate) fn port(name: &str, number: i32) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        container_port: number,
        protocol: Some("TCP".to_owned()),
        ..ContainerPort::default()
    }
}

/// An environment variable set from a pod field through the downward API.
pub(crate) fn field(name: &str, path: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector { field_path: path.to_owned(), ..ObjectFieldSelector::default() }),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    }
}

/// An environment variable with a literal value.
pub(crate) fn variable(name: &str, value: &str) -> EnvVar {
    EnvVar { name: name.to_owned(), value: Some(value.to_owned()), ..EnvVar::default() }
}

/// A variable that holds JSON. Dollar signs are escaped, because the kubelet would expand `$(NAME)` and `$$`.
pub(crate) fn document(name: &str, value: &impl Serialize) -> EnvVar {
    variable(name, &json!(value).to_string().replace('$', "\\u0024"))
}

/// The variable for `spec.postQuantum`. The default needs none, so that an upgrade changes no pod for it.
pub(crate) fn key_exchange_variable(post_quantum: Option<bool>) -> Option<EnvVar> {
    (post_quantum == Some(false)).then(|| variable(lictor_identity::key_exchange::VARIABLE, "false"))
}

/// The variables with which a sidecar or a gateway logs in and registers.
pub(crate) fn login_variables(server_ca: &str) -> Vec<EnvVar> {
    vec![
        variable("LICTOR_CA_PEM", server_ca),
        field("POD_NAME", "metadata.name"),
        field("POD_NAMESPACE", "metadata.namespace"),
        field("POD_IP", "status.podIP"),
        field("POD_IPS", "status.podIPs"),
        field("POD_UID", "metadata.uid"),
        field("NODE_NAME", "spec.nodeName"),
        // Kubernetes 1.35 copies these labels from the node. The variables are empty otherwise.
        field("POD_REGION", "metadata.labels['topology.kubernetes.io/region']"),
        field("POD_ZONE", "metadata.labels['topology.kubernetes.io/zone']"),
    ]
}

/// The projected ServiceAccount token.
pub(crate) fn identity_volume(audience: &str) -> Volume {
    let token = ServiceAccountTokenProjection {
        audience: Some(audience.to_owned()),
        expiration_seconds: Some(TOKEN_SECONDS),
        path: "token".to_owned(),
    };
    let sources = vec![VolumeProjection { service_account_token: Some(token), ..VolumeProjection::default() }];
    Volume {
        name: IDENTITY_VOLUME.to_owned(),
        projected: Some(ProjectedVolumeSource { sources: Some(sources), default_mode: Some(0o444) }),
        ..Volume::default()
    }
}
