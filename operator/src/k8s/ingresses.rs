//! The Services that an ingress controller calls. Most controllers run without a sidecar.

use k8s_openapi::api::networking::v1::{Ingress, IngressServiceBackend, ServiceBackendPort};
use kube::ResourceExt;

use super::cache::{CachedService, CachedServicePort};
use super::labels::parse_bool;

/// The annotation by which an Ingress declares that its controller is in the mesh.
const HAS_SIDECAR: &str = "lictor.dev/controller-has-sidecar";
/// The predecessor of `spec.ingressClassName`.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Parts of the names of controllers, for an Ingress of the default class.
const CONTROLLER_NAMES: [&str; 2] = ["ingress", "traefik"];

/// A port of a Service that an Ingress leads to.
#[doc(hidden)]
#[derive(Debug, PartialEq)]
#[non_exhaustive]
pub struct IngressTarget {
    pub namespace: String,
    /// The name of the Ingress.
    pub ingress: String,
    pub service: String,
    port: ServiceBackendPort,
    class: Option<String>,
}

impl IngressTarget {
    /// The targets of `ingress`. None if it says that its controller has a sidecar.
    pub fn all_in(ingress: &Ingress) -> Vec<Self> {
        let annotations = ingress.annotations();
        let has_sidecar = annotations.get(HAS_SIDECAR).and_then(|value| parse_bool(value)) == Some(true);
        let Some(spec) = ingress.spec.as_ref().filter(|_| !has_sidecar) else { return Vec::new() };

        let paths = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths);
        let backends = spec.default_backend.iter().chain(paths.map(|path| &path.backend));
        let target = |service: &IngressServiceBackend| Self {
            namespace: ingress.namespace().unwrap_or_default(),
            ingress: ingress.name_any(),
            service: service.name.clone(),
            port: service.port.clone().unwrap_or_default(),
            class: spec.ingress_class_name.as_ref().or(annotations.get(CLASS_ANNOTATION)).cloned(),
        };
        backends.filter_map(|backend| backend.service.as_ref()).map(target).collect()
    }

    /// The port of `service` that this is, if any.
    pub fn port_of<'a>(&self, service: &'a CachedService) -> Option<&'a CachedServicePort> {
        let is_named = |port: &&CachedServicePort| {
            self.port.number == Some(port.port.into()) || self.port.name.as_ref() == Some(&port.name)
        };

        service
            .ports
            .iter()
            .find(is_named)
            .filter(|_| service.name == self.service && service.namespace == self.namespace)
    }

    /// Whether `service` looks like that of the controller. No object of the API links a class to its pods.
    pub fn is_served_by(&self, service: &CachedService) -> bool {
        let is_entrance = ["LoadBalancer", "NodePort"].contains(&service.service_type());

        is_entrance
            && match &self.class {
                Some(class) => service.name.contains(class),
                None => CONTROLLER_NAMES.iter().any(|name| service.name.contains(name)),
            }
    }
}
