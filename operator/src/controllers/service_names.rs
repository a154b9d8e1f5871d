//! The servers' rules for the service names that a pod may log in with, so that its author learns of a rejection. Pure.

use lictor_crds::v1alpha1::{ConsulDatacenter, Naming};
use lictor_types::namespaced;

use super::lookup::Observed;

/// The servers' own service.
const RESERVED: &str = "consul";
/// A claim covers the name of the service's proxy.
pub(super) const PROXY_SUFFIX: &str = "-sidecar-proxy";
const RENAME: &str = "give the pod another name with its ServiceAccount or the annotation lictor.dev/services";

/// A ServiceAccount in a datacenter.
#[derive(Clone, Copy)]
pub(crate) struct Account<'a> {
    pub datacenter: &'a ConsulDatacenter,
    pub namespace: &'a str,
    pub name: &'a str,
}

/// Why a name is not available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NameError {
    #[error("the service name {RESERVED:?} is reserved for the servers: {RENAME}")]
    Reserved,
    #[error(
        "the service name {service:?} belongs to namespace {owner:?}, which has claimed {claim:?}: {RENAME}, set \
         spec.inject.naming: Namespaced in the ConsulDatacenter, or, once the owner's pods are gone, run 'kubectl \
         lictor release {claim}'"
    )]
    Claimed { service: String, claim: String, owner: String },
    #[error(
        "the service name {service:?} belongs to namespace {owner:?}, whose Service catalog sync has registered under \
         it: {RENAME}"
    )]
    Synced { service: String, owner: String },
    #[error(
        "the service {service:?} has an instance outside Kubernetes, on the node {node:?}: {RENAME}, or add {binding} \
         to spec.inject.bindings of the ConsulDatacenter"
    )]
    Outside { service: String, node: String, binding: String },
}

impl Account<'_> {
    /// Checks that the servers would grant the mesh name `service`, as far as `observed` shows.
    pub(crate) fn check_name(self, service: &str, observed: &Observed) -> Result<(), NameError> {
        if service == RESERVED {
            return Err(NameError::Reserved);
        }
        let is_own = observed.claims.get(service).is_some_and(|owner| owner == self.namespace);
        let proxy = format!("{service}{PROXY_SUFFIX}");
        let covering = [Some(service), service.strip_suffix(PROXY_SUFFIX), (!is_own).then_some(proxy.as_str())];
        let mut claims = covering.into_iter().flatten().filter_map(|name| observed.claims.get_key_value(name));
        if let Some((claim, owner)) = claims.find(|(_, owner)| *owner != self.namespace) {
            return Err(NameError::Claimed { service: service.to_owned(), claim: claim.clone(), owner: owner.clone() });
        }
        if let Some(owner) = observed.synced.get(service).filter(|_| !is_own && !self.is_bound(service)) {
            return Err(NameError::Synced { service: service.to_owned(), owner: owner.clone() });
        }
        match observed.outside.get(service).filter(|_| !is_own && !self.is_bound(service)) {
            Some(node) => Err(NameError::Outside {
                service: service.to_owned(),
                node: node.clone(),
                binding: self.binding(&[service]),
            }),
            None => Ok(()),
        }
    }

    /// Whether a binding grants the mesh name `service`.
    pub(crate) fn is_bound(self, service: &str) -> bool {
        let (bindings, short) = (self.datacenter.spec.inject.bindings.iter(), self.short_name(service));
        let mut own = bindings.filter(|it| it.namespace == self.namespace && it.service_account == self.name);
        own.any(|binding| binding.services.iter().any(|allowed| allowed == short))
    }

    /// The entry of `spec.inject.bindings` that grants these mesh names.
    pub(crate) fn binding(self, services: &[&str]) -> String {
        let services = services.iter().map(|service| self.short_name(service)).collect::<Vec<_>>().join(", ");
        format!("{{namespace: {}, serviceAccount: {}, services: [{services}]}}", self.namespace, self.name)
    }

    fn short_name(self, service: &str) -> &str {
        let parts = namespaced::split(service).filter(|_| self.datacenter.spec.naming() == Naming::Namespaced);
        parts.map_or(service, |(_, name)| name)
    }
}
