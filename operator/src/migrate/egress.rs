//! Finds the calls through a terminating gateway that would fail. Pure.

use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Body, TerminatingGateway};
use serde_json::json;

use super::mesh::Mesh;
use crate::controllers::policy::resource::Resource;
use crate::controllers::policy::snapshot::is_admin;

/// The paths at which a gateway has the public CAs.
const SYSTEM_BUNDLES: [&str; 2] = ["/etc/ssl/cert.pem", "/etc/ssl/certs/ca-certificates.crt"];

/// `body` is the entry of the accepted `resource`.
pub(super) fn warnings(mesh: &Mesh<'_>, resource: &Resource, body: &Body) -> Vec<String> {
    match body {
        Body::ServiceDefaults(defaults) if defaults.destination.is_some() => {
            Vec::from_iter(unlisted(mesh, &resource.target))
        }
        Body::TerminatingGateway(gateway) => {
            Vec::from_iter(withheld(mesh, resource, gateway).or_else(|| missing_file(mesh, resource, gateway)))
        }
        _ => Vec::new(),
    }
}

fn unlisted(mesh: &Mesh<'_>, destination: &str) -> Option<String> {
    let is_listed = mesh
        .terminating_gateways()
        .flat_map(TerminatingGateway::names)
        .any(|name| name.eq_ignore_ascii_case(destination));
    (!is_listed).then(|| "spec.destination: its calls fail until a TerminatingGateway lists it by name".to_owned())
}

/// What only an admin namespace may set.
fn withheld(mesh: &Mesh<'_>, resource: &Resource, gateway: &TerminatingGateway) -> Option<String> {
    let namespace = &resource.namespace;
    let has_pods = resource.desired.as_ref().is_ok_and(|it| it.pods.is_some());
    let is_foreign =
        |name: &str| name.contains(WILDCARD) || mesh.observed.claims.get(name).is_some_and(|it| it != namespace);
    (!is_admin(mesh.datacenter, namespace) && (has_pods || gateway.names().any(is_foreign))).then(|| {
        format!(
            "a wildcard, another namespace's service, deployment and secretRef apply only from an admin namespace: move \
             it to the datacenter's, or add {namespace} to spec.config.adminNamespaces"
        )
    })
}

fn missing_file(mesh: &Mesh<'_>, resource: &Resource, gateway: &TerminatingGateway) -> Option<String> {
    let pods = resource.desired.as_ref().ok()?.pods.as_ref();
    let is_mounted = |path: &str| {
        let secret = path.strip_prefix("/consul/userconfig/").and_then(|rest| rest.split('/').next());
        secret.zip(pods).is_some_and(|(secret, pods)| pods.secrets.contains(secret))
    };
    // A volume of the user's may have any file.
    if json!(mesh.datacenter.spec.gateways.terminating).to_string().contains("volumeMounts") {
        return None;
    }
    let mut paths =
        gateway.services.iter().flat_map(|service| [&*service.ca_file, &*service.cert_file, &*service.key_file]);
    let path = paths.find(|path| !path.is_empty() && !SYSTEM_BUNDLES.contains(path) && !is_mounted(path))?;
    Some(format!(
        "the gateway's pods lack {path}, so its service's calls fail: name the Secret with that file in secretRef"
    ))
}
