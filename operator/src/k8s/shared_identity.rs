//! Finds different workloads that have one identity only because they share a label. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use lictor_types::namespaced;

use super::cache::CachedPod;

/// The notes for the injected `pods`, each with the namespace of its workloads.
#[doc(hidden)]
pub fn shared_identities<'a>(pods: impl Iterator<Item = &'a Pod>) -> Vec<(String, String)> {
    let pods = Vec::from_iter(pods.map(CachedPod::from));

    find(&pods).into_iter().map(|(pod, note)| (pod.namespace.clone(), note)).collect()
}

/// One pod of each workload that has got another's identity, with a note.
pub(crate) fn find<'a>(pods: impl IntoIterator<Item = &'a CachedPod>) -> Vec<(&'a CachedPod, String)> {
    let mut by_identity: BTreeMap<(&str, &str), BTreeMap<&str, &CachedPod>> = BTreeMap::new();
    for pod in pods.into_iter().filter(|pod| !pod.is_terminating) {
        if let (Some(identity), Some(workload)) = (&pod.identity, &pod.workload) {
            by_identity.entry((&pod.namespace, identity)).or_default().insert(workload, pod);
        }
    }

    let mut notes = Vec::new();
    for ((_, identity), workloads) in &by_identity {
        let name = namespaced::split(identity).map_or(*identity, |(_, short)| short);
        let Some((server, _)) = workloads.iter().find(|(_, pod)| !pod.services.is_empty()) else { continue };

        // Another version of the server has its port. An annotation or a ServiceAccount shares the name on purpose.
        let is_named_by_label =
            |pod: &CachedPod| pod.derived_name.as_ref().is_some_and(|derived| derived.service_account != name);
        for (client, pod) in workloads.iter().filter(|(_, pod)| pod.services.is_empty() && is_named_by_label(pod)) {
            let note = format!(
                "{client} and {server} are both the service {name:?}, because they share a label, so each intention for \
                 one covers the other; give {client} a name of its own with the pod annotation lictor.dev/services"
            );
            notes.push((*pod, note));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::k8s::cache::DerivedName;

    fn pod(workload: &str, port: Option<u16>, account: Option<&str>) -> CachedPod {
        let derived = |account: &str| DerivedName {
            name: "apps_nats".into(),
            service_account: account.into(),
            labels: BTreeMap::new(),
        };
        CachedPod {
            identity: Some("apps_nats".into()),
            workload: Some(workload.into()),
            services: Vec::from_iter(port.map(|port| ("apps_nats".to_owned(), port))),
            derived_name: account.map(derived).map(Box::new),
            ..CachedPod::default()
        }
    }

    #[test]
    fn toolbox_with_the_label_of_its_server_is_named_with_it() {
        let server = pod("statefulset/nats", Some(4222), Some("default"));
        let notes = |other: CachedPod| Vec::from_iter(find([&server, &other]).into_iter().map(|(_, note)| note));

        let [note] = &notes(pod("deployment/nats-box", None, Some("default")))[..] else { panic!("one note") };
        assert!(note.starts_with("deployment/nats-box and statefulset/nats are both the service \"nats\""), "{note}");

        for intended in [
            pod("statefulset/nats-green", Some(4222), Some("default")),
            pod("deployment/nats-box", None, Some("nats")),
            pod("deployment/nats-box", None, None),
        ] {
            assert_eq!(notes(intended), Vec::<String>::new());
        }
    }
}
