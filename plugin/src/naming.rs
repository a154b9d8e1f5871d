//! Translates between mesh names and the short names that users write under `inject.naming: Namespaced`.

use lictor_crds::policy::NO_NAMESPACE;
use lictor_crds::v1alpha1::Naming;
use lictor_types::namespaced::{join, split};
use serde_json::{Value, json};

use crate::datacenter::Datacenter;

/// The service names of a datacenter, as seen from one namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub is_namespaced: bool,
    namespace: &'a str,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(datacenter: &Datacenter, namespace: &'a str) -> Self {
        Self { is_namespaced: datacenter.spec.naming() == Naming::Namespaced, namespace }
    }

    /// The names under `inject.naming: Namespaced`.
    pub(crate) fn namespaced(namespace: &'a str) -> Self {
        Self { is_namespaced: true, namespace }
    }

    /// The names as the pod of `sidecar` sees them, for a user who cannot read the datacenter.
    pub(crate) fn of_sidecar(sidecar: &'a crate::sidecar::Sidecar) -> Self {
        let namespace = sidecar.namespace();
        Self { is_namespaced: split(sidecar.service()).is_some_and(|(prefix, _)| prefix == namespace), namespace }
    }

    /// The mesh name of the service `name` of `namespace`.
    pub(crate) fn mesh_name(self, name: &str, namespace: &str) -> String {
        if self.is_namespaced { join(namespace, name) } else { name.to_owned() }
    }

    /// The mesh name for `NAME`, `NAME.NAMESPACE` or `NAME.service.consul`.
    pub(crate) fn parse(self, written: &str) -> String {
        match written.split_once('.') {
            _ if !self.is_namespaced => written.to_owned(),
            Some((name, NO_NAMESPACE)) => name.to_owned(),
            Some((name, namespace)) => join(namespace, name),
            None if split(written).is_some() => written.to_owned(),
            None => join(self.namespace, written),
        }
    }

    /// The inverse of [`Scope::parse`].
    pub(crate) fn short(self, mesh_name: &str) -> String {
        match self.parts(mesh_name) {
            (name, Some(namespace)) if mesh_name != "*" => format!("{name}.{namespace}"),
            (name, _) => name.to_owned(),
        }
    }

    /// The namespace that is part of a mesh name.
    pub(crate) fn namespace_of(self, mesh_name: &str) -> Option<&str> {
        split(mesh_name).filter(|_| self.is_namespaced).map(|(namespace, _)| namespace)
    }

    /// The DNS name of a service's virtual address.
    pub(crate) fn virtual_host(self, mesh_name: &str) -> String {
        match split(mesh_name).filter(|_| self.is_namespaced) {
            Some((namespace, name)) => format!("{name}.virtual.{namespace}.ns.consul"),
            None => format!("{mesh_name}.virtual.consul"),
        }
    }

    /// How a policy resource of this namespace refers to a service.
    pub(crate) fn reference(self, mesh_name: &str) -> Value {
        match self.parts(mesh_name) {
            (name, Some(namespace)) => json!({ "name": name, "namespace": namespace }),
            (name, None) => json!({ "name": name }),
        }
    }

    /// Whether a source or destination in a policy resource of this namespace names exactly this service.
    pub(crate) fn refers_to(self, reference: &Value, mesh_name: &str) -> bool {
        let name = reference["name"].as_str().unwrap_or_default();
        let namespace = reference["namespace"].as_str().filter(|namespace| !namespace.is_empty());

        let named = match (namespace, name.split_once('.').filter(|_| self.is_namespaced)) {
            (Some(NO_NAMESPACE), _) => name.to_owned(),
            // The operator rejects a name with two namespaces.
            (Some(namespace), Some((_, suffix))) if namespace != suffix => return false,
            (_, Some(_)) => self.parse(name),
            (_, None) => self.mesh_name(name, namespace.unwrap_or(self.namespace)),
        };
        named.eq_ignore_ascii_case(mesh_name)
    }

    /// The short name, and the namespace unless that goes without saying.
    fn parts(self, mesh_name: &str) -> (&str, Option<&str>) {
        match split(mesh_name) {
            _ if !self.is_namespaced => (mesh_name, None),
            Some((namespace, name)) => (name, Some(namespace).filter(|it| *it != self.namespace)),
            None => (mesh_name, Some(NO_NAMESPACE)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::datacenter;

    #[test]
    fn short_names_round_trip_only_under_namespaced_naming() {
        let scope = Scope::new(&datacenter(json!({"profile": "Kubernetes"}), json!({})), "shop");
        for (short, full) in [("api", "shop_api"), ("api.team-b", "team-b_api"), ("db.service.consul", "db")] {
            assert_eq!((scope.parse(short).as_str(), scope.short(full).as_str()), (full, short));
            assert!(scope.refers_to(&scope.reference(full), full), "{full}");
            assert!(scope.refers_to(&json!({"name": short}), full), "{short}");
        }
        assert_eq!((scope.parse("team-b_api").as_str(), scope.short("*").as_str()), ("team-b_api", "*"));
        assert!(!scope.refers_to(&json!({"name": "api"}), "team-b_api"));
        assert!(!scope.refers_to(&json!({"name": "api.shop", "namespace": "blog"}), "shop_api"));
        assert!(scope.refers_to(&json!({"name": "api.shop", "namespace": "service.consul"}), "api.shop"));

        let global = Scope::new(&datacenter(json!({}), json!({})), "shop");
        assert_eq!((global.parse("a.b").as_str(), global.short("a_b").as_str()), ("a.b", "a_b"));
    }
}
