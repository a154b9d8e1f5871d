//! How far a namespace has got: its pods without a sidecar, the effect of its annotation, and its callers without mTLS.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use lictor_crds::policy::{AUDIT, INTENTIONS_MODE, MTLS_MODE, PERMISSIVE};
use lictor_operator::admission::CachedService;
use lictor_operator::shared::INJECTED_LABEL;
use lictor_pod::gateway::OWNER_LABEL;

use super::Subject;
use crate::Result;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::doctor::pods::requests_sidecar;
use crate::mtls::MtlsModes;
use crate::naming::Scope;
use crate::output::{counted, some_of};
use crate::servers::Servers;
use crate::sidecar::{Sidecar, UNFINISHED, restart_commands};
use crate::traffic::plain;

/// As far as the servers remember.
const WINDOW: Duration = Duration::from_hours(24);

/// Names the pods that still need a sidecar, with the commands that give them one without a failed call.
pub(super) async fn sidecars(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    let name = subject.name();
    let label = format!("kubectl label --overwrite namespace {name} lictor.dev/inject=enabled");
    let has_sidecars = !injected(cluster, subject).await?.is_empty();
    if has_sidecars && !subject.is_member {
        let message =
            format!("{name} has pods with a sidecar, but is no member, so its policy resources have no effect");
        return Ok(vec![Check::failed("sidecars", message, "restore its label").with_command(label)]);
    }

    let api = Api::<PartialObjectMeta<Pod>>::namespaced(cluster.client.clone(), name);
    let params = ListParams::default().labels(&format!("!{INJECTED_LABEL},!{OWNER_LABEL}")).fields(UNFINISHED);
    let mut pods = list(&api, params, "pods").await?;
    pods.retain(|pod| requests_sidecar(pod.annotations(), true));
    if pods.is_empty() {
        return Ok(vec![Check::ok("sidecars", "no pod lacks a sidecar, unless it declines one")]);
    }

    let names = some_of(pods.iter().map(ResourceExt::name_any));
    let message = format!("there is no sidecar in {}: {names}", counted(pods.len(), "pod"));

    // The annotations would open every service of a namespace that is already enforced.
    if has_sidecars && subject.has_label && !is_relaxed(subject) {
        let fix = "allow the calls to and from them with intentions, then replace them";
        return Ok(vec![Check::warning("sidecars", message, fix).with_command(restart_commands(&pods))]);
    }

    let mut commands = Vec::new();
    if !has_annotation(subject, MTLS_MODE, PERMISSIVE) || !has_annotation(subject, INTENTIONS_MODE, AUDIT) {
        commands.push(format!(
            "kubectl annotate --overwrite namespace {name} {MTLS_MODE}={PERMISSIVE} {INTENTIONS_MODE}={AUDIT}"
        ));
    }
    if !subject.has_label {
        commands.push(label);
    }
    commands.push(restart_commands(&pods));

    let fix = "replace them while the namespace is permissive and in audit mode, which admits every caller";
    Ok(vec![Check::warning("sidecars", message, fix).with_command(commands.join("\n"))])
}

/// Compares the annotation with what the servers store.
pub(super) async fn permissive_services(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    let is_permissive = has_annotation(subject, MTLS_MODE, PERMISSIVE);
    if !is_permissive && injected(cluster, subject).await?.is_empty() {
        return Ok(Vec::new());
    }

    let datacenter = &subject.datacenter;
    let scope = Scope::new(datacenter, subject.name());
    let modes = MtlsModes::read(&Servers::connect(cluster, datacenter).await?).await?;
    let mut differing = mesh_services(cluster, subject, scope).await?;
    differing.retain(|service| modes.is_permissive(service) != is_permissive);
    if differing.is_empty() {
        return Ok(Vec::new());
    }

    let names = some_of(differing.iter().map(|service| scope.short(service)));
    if !is_permissive {
        let message = format!("these services accept calls without mTLS, to which no intention applies: {names}");
        let fix = "remove mutualTLSMode from their ServiceDefaults or the ProxyDefaults; if none has it, check that the \
                   operator runs";
        return Ok(vec![Check::warning("permissive", message, fix)]);
    }

    let message = format!("despite the annotation {MTLS_MODE}, these services reset calls without mTLS: {names}");
    let fix = "a ServiceDefaults with a mutualTLSMode, and an entry that was written through the API, keep their mode; \
               for other causes, read the datacenter's Events";
    let command =
        format!("kubectl -n {} get events --field-selector reason=PermissiveNotApplied", datacenter.names.namespace);
    Ok(vec![Check::warning("permissive", message, fix).with_command(command)])
}

/// The services to which the operator applies the annotation.
async fn mesh_services(cluster: &Cluster, subject: &Subject, scope: Scope<'_>) -> Result<BTreeSet<String>> {
    let sidecars = injected(cluster, subject).await?;
    let running = sidecars.iter().flat_map(Sidecar::services);
    let mut names: BTreeSet<String> = running.map(|(name, _)| name.to_owned()).collect();

    if scope.is_namespaced {
        let api = Api::<Service>::namespaced(cluster.client.clone(), subject.name());
        let services = list(&api, ListParams::default(), "Services").await?;
        let naming = services
            .iter()
            .map(CachedService::from)
            .filter(|service| !service.is_ignored && !service.selector.is_empty());
        names.extend(naming.map(|service| scope.mesh_name(&service.name, subject.name())));
    }
    Ok(names)
}

/// Names the callers that strict mTLS cuts off. Only a sidecar can observe them.
pub(super) async fn plain_callers(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    const NAME: &str = "callers";
    if injected(cluster, subject).await?.is_empty() {
        return Ok(Vec::new());
    }

    let servers = Servers::connect(cluster, &subject.datacenter).await?;
    let found = plain::find(cluster, &servers.client, Some(subject.name()), WINDOW).await?;
    if found.is_empty() {
        return Ok(vec![Check::ok(NAME, "the sidecars have reported no call without mTLS")]);
    }

    let check = |calls: &plain::PlainCalls| {
        let fix =
            if calls.callers.is_empty() { "nothing, if that was before all pods had a sidecar" } else { plain::FIX };
        Check::warning(NAME, calls.to_string(), fix)
    };
    Ok(found.iter().map(check).collect())
}

pub(super) async fn injected(cluster: &Cluster, subject: &Subject) -> Result<Vec<Sidecar>> {
    let api = Api::<Pod>::namespaced(cluster.client.clone(), subject.name());
    let params = ListParams::default().labels(&format!("{INJECTED_LABEL}=true")).fields(UNFINISHED);
    Ok(list(&api, params, "the injected pods").await?.into_iter().filter_map(Sidecar::of).collect())
}

/// Whether an annotation admits callers that have no mTLS or no intention.
pub(super) fn is_relaxed(subject: &Subject) -> bool {
    has_annotation(subject, MTLS_MODE, PERMISSIVE) || has_annotation(subject, INTENTIONS_MODE, AUDIT)
}

fn has_annotation(subject: &Subject, key: &str, value: &str) -> bool {
    subject.object.annotations().get(key).is_some_and(|written| written == value)
}
