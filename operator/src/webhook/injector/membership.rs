//! Which datacenter a pod joins, and whether it may provide its services there.

use std::sync::Arc;

use kube::ResourceExt;
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming};
use lictor_types::namespaced;

use super::annotations::{Annotations, DATACENTER, SERVICES};
use super::error::AdmissionError;
use super::services::{Services, is_service_name};
use crate::controllers::lookup::Observed;
use crate::controllers::service_names::{Account, NameError};
use crate::k8s::advice::{how_to_join, plain_text_caveat};
use crate::k8s::assignment::oldest_first;
use crate::k8s::cache::CachedNamespace;
use crate::k8s::names::Names;

/// Of the datacenters that `requested` or the namespace's annotation names, or else of all, selects the oldest that the
/// namespace is a member of, else the only one.
pub(crate) fn choose_datacenter<'a>(
    requested: Option<&str>,
    namespace: &CachedNamespace,
    all: &'a [Arc<ConsulDatacenter>],
) -> Result<&'a ConsulDatacenter, AdmissionError> {
    let live: Vec<&ConsulDatacenter> =
        all.iter().map(AsRef::as_ref).filter(|datacenter| datacenter.metadata.deletion_timestamp.is_none()).collect();
    if live.is_empty() {
        return Err(AdmissionError::NoDatacenter);
    }

    let mut candidates = live.clone();
    if let Some(requested) = requested.or(namespace.annotations.get(DATACENTER).map(|name| name.trim())) {
        candidates.retain(|datacenter| full_name(datacenter) == requested || datacenter.name_any() == requested);
        if candidates.is_empty() {
            return Err(AdmissionError::UnknownDatacenter {
                requested: requested.to_owned(),
                there: list_names(&live),
            });
        }
    }

    let is_member = |datacenter: &&ConsulDatacenter| datacenter.spec.is_member(&namespace.name, &namespace.labels);
    if let Some(oldest) = candidates.iter().copied().filter(is_member).min_by(|one, other| oldest_first(one, other)) {
        return Ok(oldest);
    }

    match candidates[..] {
        // `permit` rejects the pod later, with a message that names the fix.
        [only] => Ok(only),
        _ => Err(AdmissionError::Ambiguous { there: list_names(&candidates) }),
    }
}

fn list_names(datacenters: &[&ConsulDatacenter]) -> String {
    let mut names: Vec<_> = datacenters.iter().map(|datacenter| full_name(datacenter)).collect();
    names.sort();
    names.join(", ")
}

/// Turns the short names of `services` into mesh names.
pub(super) fn qualify(
    services: &mut Services,
    account: Account<'_>,
    namespace: &CachedNamespace,
    observed: &Observed,
    annotations: &mut Annotations<'_>,
) {
    let spec = &account.datacenter.spec;
    if spec.naming() == Naming::Namespaced {
        services.stage_name = services.stage_name.take().map(|name| namespaced::join(&namespace.name, &name));
        for service in &mut services.list {
            service.name = namespaced::join(&namespace.name, &service.name);
        }
        return;
    }
    if !services.is_name_incidental || !spec.selects(&namespace.name, &namespace.labels) {
        return;
    }

    // The name changes only where the login would fail, so no pod that works is renamed.
    let name = &mut services.list[0].name;
    let cause = match account.check_name(name, observed) {
        Ok(()) => return,
        Err(NameError::Reserved) => "is reserved for the servers".to_owned(),
        Err(NameError::Claimed { owner, .. } | NameError::Synced { owner, .. }) => {
            format!("belongs to namespace {owner:?}")
        }
        Err(NameError::Outside { .. }) => "has an instance outside Kubernetes".to_owned(),
    };

    let qualified = format!("{name}-{}", namespace.name);
    if is_service_name(&qualified) {
        let fix = format!("use that name in intentions, or choose one with the annotation {SERVICES}");
        annotations.warn(format!("the pod is the service {qualified:?}, because {name:?} {cause}; {fix}"));
        *name = qualified;
    }
}

/// Mirrors the servers' login check, so that the user sees the error at admission time. Returns the token's audience.
pub(super) fn permit(
    services: &[&str],
    account: Account<'_>,
    namespace: &CachedNamespace,
    observed: &Observed,
) -> Result<String, AdmissionError> {
    let datacenter = account.datacenter;
    let CachedNamespace { name: namespace, labels, .. } = namespace;
    if !datacenter.spec.is_member(namespace, labels) {
        let mut fix = how_to_join(&datacenter.spec);
        // The CRD rejects a binding of the ServiceAccount `default`.
        if account.name != "default" {
            fix += &format!(
                "; to admit only this ServiceAccount, add {} to spec.inject.bindings",
                account.binding(services)
            );
        }
        return Err(AdmissionError::Namespace { namespace: namespace.clone(), datacenter: full_name(datacenter), fix });
    }

    let mut audience = Names::new(datacenter).audience();
    let is_selected = datacenter.spec.selects(namespace, labels);
    let may_provide = |service: &str| account.is_bound(service) || (is_selected && service == account.name);
    // A namespace that has only bindings stays limited to them, whatever the naming.
    if is_selected && datacenter.spec.naming() != Naming::ServiceAccount {
        let mut sorted = services.to_vec();
        sorted.sort_unstable();
        audience = format!("{audience}/services/{}", sorted.join(","));
    } else if account.name == "default" {
        return Err(AdmissionError::DefaultAccount { caveat: plain_text_caveat(&datacenter.spec) });
    } else if let Some(service) = services.iter().find(|service| !may_provide(service)) {
        return Err(AdmissionError::Service {
            service: (*service).to_owned(),
            account: account.name.to_owned(),
            namespace: namespace.clone(),
            datacenter: full_name(datacenter),
            binding: account.binding(&[service]),
        });
    }

    for service in services {
        account.check_name(service, observed)?;
    }

    Ok(audience)
}

/// `namespace/name`.
pub(super) fn full_name(datacenter: &ConsulDatacenter) -> String {
    Names::new(datacenter).full_name()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::k8s::assignment::tests::{created, demo};

    #[test]
    fn namespace_stays_with_the_older_datacenter_unless_it_names_the_newer() {
        let all = [created("a-drill", 2031), created("consul", 2030)];
        for (chosen, expected) in
            [(None, "consul/dc1"), (Some("dc1"), "consul/dc1"), (Some("a-drill/dc1"), "a-drill/dc1")]
        {
            assert_eq!(full_name(choose_datacenter(None, &demo(chosen), &all).unwrap()), expected, "{chosen:?}");
        }
    }
}
