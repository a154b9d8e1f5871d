//! Runs admission on each workload, and predicts which of its calls fail. Pure.

use std::collections::BTreeSet;

use kube::ResourceExt;
use lictor_crds::v1alpha1::Redirect;
use lictor_peering::mesh::target_datacenter;

use super::input::{Input, Workload};
use super::mesh::{ALLOW_FIX, Mesh};
use super::{Finding, Outcome, gateways};
use crate::k8s::cache::{CachedNamespace, CachedService};
use crate::k8s::labels::{SIDECAR, WARNINGS};
use crate::k8s::names::{FIELD_MANAGER, MANAGED_BY};
use crate::k8s::pod_spec::all_containers;
use crate::webhook::injector::{AdmissionContext, Observed, Review, Verdict, review_with};

/// Requests a sidecar, as a namespace's label or a pod's annotation.
pub(super) const INJECT: &str = "lictor.dev/inject";
/// The prefixes of the annotations that configure a sidecar.
const PREFIXES: [&str; 2] = ["consul.hashicorp.com/", "lictor.dev/"];
/// Marks the gateway pods of consul-k8s' chart, which decline injection.
const GATEWAY_KIND: &str = "consul.hashicorp.com/gateway-kind";

/// The injector's decision on a workload.
struct Admission {
    review: Review,
    /// The position of the mesh that it joins.
    mesh: Option<usize>,
    upstreams: Vec<String>,
    placed_upstreams: Vec<(String, String)>,
}

/// A workload that gets a sidecar.
pub(super) struct Member<'a> {
    workload: &'a Workload,
    mesh: usize,
    pub services: Vec<String>,
    upstreams: Vec<String>,
    is_transparent: bool,
}

impl Member<'_> {
    /// A line for each upstream that no workload of the input provides.
    pub(super) fn unread_upstreams(&self, meshes: &[Mesh<'_>]) -> Vec<String> {
        let unread = self.upstreams.iter().filter(|it| !meshes[self.mesh].observed.claims.contains_key(*it));
        let lines = unread.map(|it| format!("calls to the upstream {it:?}: its workload is not in the input"));
        let has_query = self.workload.pod.annotations().values().any(|it| it.contains("prepared_query:"));
        lines
            .chain(has_query.then(|| "upstreams of prepared queries: import the queries from Consul".to_owned()))
            .collect()
    }

    pub(super) fn is_behind(&self, service: &CachedService) -> bool {
        service.namespace == self.workload.namespace && service.selects(self.workload.pod.labels())
    }
}

/// Gives each name to the first namespace that uses it, as the first login does.
pub(super) fn claim_names(input: &Input, meshes: &mut [Mesh<'_>]) {
    for workload in &input.workloads {
        let Admission { review, mesh, .. } = admit(input, meshes, workload, &input.namespace(&workload.namespace));
        if let (Verdict::Inject { services, .. }, Some(mesh)) = (review.verdict, mesh) {
            let claims = services.into_iter().map(|service| (service, workload.namespace.clone()));
            meshes[mesh].observed.claims.extend(claims);
        }
    }
}

/// Notes what happens to each workload, and returns those that get a sidecar.
pub(super) fn review<'a>(input: &'a Input, meshes: &[Mesh<'_>], findings: &mut [Finding]) -> Vec<Member<'a>> {
    let (mut members, mut outsiders) = (Vec::new(), Vec::new());
    for workload in &input.workloads {
        let Admission { review, mesh, upstreams, placed_upstreams } =
            admit(input, meshes, workload, &input.namespace(&workload.namespace));
        let finding = &mut findings[workload.at];
        match review.verdict {
            Verdict::Leave if workload.pod.annotations().contains_key(GATEWAY_KIND) => {
                gateways::review_workload(&workload.pod.annotations()[GATEWAY_KIND], finding);
            }
            Verdict::Leave if is_injected(workload) => {
                finding.note(Outcome::Works, "is in the mesh already");
                // The injector leaves it alone now, but recorded its warnings at the pod's admission.
                let recorded = workload.pod.annotations().get(WARNINGS).into_iter().flat_map(|lines| lines.lines());
                recorded.for_each(|warning| finding.note(Outcome::Warning, warning));
            }
            Verdict::Leave => outsiders.push(workload),
            Verdict::Refuse(error) => finding.note(Outcome::Refused, error),
            Verdict::Inject { services, is_transparent } => {
                let mode = if is_transparent { "transparent mode" } else { "explicit upstreams" };
                let shown = |service: &String| mesh.map_or_else(|| service.clone(), |mesh| meshes[mesh].shown(service));
                let names = Vec::from_iter(services.iter().map(shown)).join(", ");
                finding.note(Outcome::Works, format!("joins the mesh as {names}, with {mode}"));
                members.extend(mesh.map(|mesh| Member { workload, mesh, services, upstreams, is_transparent }));
            }
        }
        if let Some(mesh) = mesh {
            for (name, datacenter) in placed_upstreams {
                meshes[mesh].review_remote(&format!("the upstream {name:?}"), &datacenter, input, finding);
            }
            for (host, peer) in hosts_with(workload, peer_in) {
                meshes[mesh].review_remote(&format!("the name {host}"), &target_datacenter(&peer), input, finding);
            }
        }
        for (host, partition) in hosts_with(workload, partition_in) {
            let warning = format!(
                "the name {host} is in the admin partition {partition:?}, and Lictor has none: peer with that cluster instead"
            );
            finding.note(Outcome::Warning, warning);
        }
        review.warnings.into_iter().for_each(|warning| finding.note(Outcome::Warning, warning));
    }
    let called = members.iter().flat_map(|it| it.upstreams.iter().map(|name| (it.mesh, name.as_str()))).collect();
    for member in &members {
        let mesh = &meshes[member.mesh];
        let unreachable = unreachable_services(input, mesh, member, &members, &called);
        let warnings = denied_upstreams(mesh, member).chain(unreachable).chain(behind_ingress(input, mesh, member));
        for warning in
            warnings.chain(calls_envoy(member.workload)).chain(misnamed_upstreams(input, mesh, member, &members))
        {
            findings[member.workload.at].note(Outcome::Warning, warning);
        }
    }
    for workload in outsiders {
        if let Some(warning) = missing_sidecar(input, meshes, workload, &called) {
            findings[workload.at].note(Outcome::Warning, warning);
        }
    }
    members
}

/// The host names in a pod's spec from whose labels `select` picks one, each with that label.
fn hosts_with(workload: &Workload, select: for<'a> fn(&[&'a str]) -> Option<&'a str>) -> BTreeSet<(String, String)> {
    let spec = serde_json::json!(workload.pod.spec).to_string();
    let hosts = spec.split(|letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter));

    let with_label = |host: &str| {
        let labels = Vec::from_iter(host.trim_end_matches('.').split('.'));
        Some((host.to_owned(), select(&labels)?.to_owned()))
    };
    hosts.filter_map(with_label).collect()
}

/// The peer in `SERVICE.virtual.PEER.consul` or `SERVICE.service.PEER.peer.consul`.
fn peer_in<'a>(labels: &[&'a str]) -> Option<&'a str> {
    match labels {
        [.., "virtual", peer, "consul"] | [.., peer, "peer", "consul"] => Some(peer),
        _ => None,
    }
}

/// The partition in a name such as `SERVICE.virtual.PARTITION.ap.consul`, unless it is the default one.
fn partition_in<'a>(labels: &[&'a str]) -> Option<&'a str> {
    let [_, _, qualifiers @ .., "consul"] = labels else { return None };
    let pair = qualifiers.windows(2).find(|pair| pair[1] == "ap")?;

    Some(pair[0]).filter(|partition| *partition != "default")
}

/// The upstreams that have a workload's name, where that workload joins under another.
fn misnamed_upstreams(input: &Input, mesh: &Mesh<'_>, member: &Member<'_>, members: &[Member<'_>]) -> Vec<String> {
    let warning = |upstream: &String| {
        let namesake = members.iter().find(|other| input.objects[&other.workload.at].name == *upstream)?;
        Some(format!(
            "no service has the name of its upstream {upstream:?}: that workload joins as {}",
            namesake.services.join(", ")
        ))
    };

    let unknown =
        member.upstreams.iter().filter(|name| !mesh.observed.claims.contains_key(*name) && !mesh.mentions(name));
    unknown.filter_map(warning).collect()
}

/// A bare pod of a cluster has the sidecar that a template only requests.
fn is_injected(workload: &Workload) -> bool {
    workload.pod.spec.iter().flat_map(all_containers).any(|container| container.name == SIDECAR)
}

/// Decides twice, as the webhook does: the first decision selects what the second needs of the servers.
fn admit(input: &Input, meshes: &[Mesh<'_>], workload: &Workload, namespace: &CachedNamespace) -> Admission {
    let datacenters = &input.snapshot.datacenters;
    let mut context = AdmissionContext::new(datacenters, namespace, input.services_in(&namespace.name), "lictor");
    context.has_cni = datacenters.iter().any(|datacenter| datacenter.spec.inject.redirect == Redirect::Cni);
    let mut decision = review_with(&workload.pod, &context, &Observed::default());
    let position = decision.datacenter.and_then(|datacenter| meshes.iter().position(|mesh| mesh.is_of(datacenter)));
    if let (Verdict::Inject { services, .. }, Some(position)) = (&decision.review.verdict, position) {
        let mesh = &meshes[position];
        let is_permissive = services.iter().all(|service| mesh.is_permissive(service));
        decision = review_with(&workload.pod, &context, &Observed { is_permissive, ..mesh.observed.clone() });
    }
    Admission {
        review: decision.review,
        mesh: position,
        upstreams: decision.upstreams,
        placed_upstreams: decision.placed_upstreams,
    }
}

/// The intentions of an upstream that is not in the input may not be in it either.
fn denied_upstreams(mesh: &Mesh<'_>, member: &Member<'_>) -> impl Iterator<Item = String> {
    // A pod makes its calls as its first service.
    member.services.first().into_iter().flat_map(move |caller| {
        let is_denied =
            move |it: &&String| mesh.observed.claims.contains_key(*it) && mesh.denies_by_default(caller, it);
        member.upstreams.iter().filter(is_denied).map(move |upstream| {
            let caller = mesh.shown(caller);
            let upstream = mesh.shown(upstream);
            format!(
                "no intention allows {caller:?} to call its upstream {upstream:?}, so the calls are denied: {ALLOW_FIX}"
            )
        })
    })
}

/// A transparent pod declares no upstreams, so it may call any Service. The warning about an upstream is its caller's.
fn unreachable_services(
    input: &Input,
    mesh: &Mesh<'_>,
    member: &Member<'_>,
    members: &[Member<'_>],
    called: &BTreeSet<(usize, &str)>,
) -> Vec<String> {
    let mut services = input.services_in(&member.workload.namespace).iter();
    let has_service =
        services.any(|it| !it.ports.is_empty() && member.is_behind(it) && serves(input, member, members, it));
    let is_caller = |it: &Member<'_>| it.is_transparent && it.mesh == member.mesh && it.services != member.services;
    if !has_service || !members.iter().any(is_caller) {
        return Vec::new();
    }
    let is_denied = |it: &&String| !called.contains(&(member.mesh, it.as_str())) && mesh.denies_all_by_default(it);
    let warning = |service| format!("no intention allows a call to {service:?}, so all are denied: {ALLOW_FIX}");
    member.services.iter().filter(is_denied).map(warning).collect()
}

/// consul-k8s needs a Service even for a pure client, such as a load generator.
fn serves(input: &Input, member: &Member<'_>, members: &[Member<'_>], service: &CachedService) -> bool {
    let Workload { pod, at, .. } = member.workload;
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut others = members.iter().filter(|it| it.workload.at != *at);
    containers.any(|it| it.ports.as_ref().is_some_and(|ports| !ports.is_empty()) || it.readiness_probe.is_some())
        || pod.annotations().keys().any(|key| key.ends_with("/connect-service-port"))
        || others.any(|it| input.objects[&it.workload.at].words.contains(&service.name))
}

fn behind_ingress(input: &Input, mesh: &Mesh<'_>, member: &Member<'_>) -> Option<String> {
    let Workload { namespace, pod, .. } = member.workload;
    let has_open_ports = pod.annotations().keys().any(|key| key.ends_with("/transparent-proxy-exclude-inbound-ports"));
    if !member.is_transparent || has_open_ports || member.services.iter().all(|it| mesh.is_permissive(it)) {
        return None;
    }
    let services = || input.services_in(namespace).iter().filter(|it| member.is_behind(it));
    let mut ingresses = input.objects.values().filter(|it| it.kind == "Ingress" && it.namespace == *namespace);
    let ingress = ingresses.find(|ingress| services().any(|it| ingress.words.contains(&it.name)))?;
    Some(format!(
        "resets the calls of the Ingress {}, unless its controller has a sidecar and an intention",
        ingress.name
    ))
}

/// Scripts wait for Envoy at its admin port, or stop it there.
fn calls_envoy(workload: &Workload) -> Option<String> {
    let spec = serde_json::json!(workload.pod.spec).to_string();
    let is_called = ["localhost:19000", "127.0.0.1:19000"].iter().any(|address| spec.contains(address));
    is_called.then(|| {
        "calls Envoy's admin port 19000, which the sidecar lacks: remove the call, since the sidecar starts first and \
         stops last"
            .to_owned()
    })
}

/// Warns about a workload that seems to rely on consul-k8s' `connectInject.default`.
fn missing_sidecar(
    input: &Input,
    meshes: &[Mesh<'_>],
    workload: &Workload,
    called: &BTreeSet<(usize, &str)>,
) -> Option<String> {
    // The operator's own pods have annotations of Lictor, and need no sidecar.
    if workload.pod.labels().get(MANAGED_BY).is_some_and(|manager| manager == FIELD_MANAGER) {
        return None;
    }
    let mut labelled = input.namespace(&workload.namespace);
    labelled.labels.insert(INJECT.to_owned(), "enabled".to_owned());
    let Admission { review, mesh, .. } = admit(input, meshes, workload, &labelled);
    let services = match review.verdict {
        // It declines the sidecar, or cannot have one.
        Verdict::Leave => return None,
        Verdict::Refuse(_) => Vec::new(),
        Verdict::Inject { services, .. } => services,
    };
    let mut keys = workload.pod.annotations().keys().chain(&workload.own_annotations);
    let evidence = if let Some(key) = keys.find(|key| PREFIXES.iter().any(|prefix| key.starts_with(prefix))) {
        format!("it has the annotation {key}")
    } else {
        let mesh = mesh?;
        let is_used = |it: &&String| called.contains(&(mesh, it.as_str())) || meshes[mesh].mentions(it);
        let is_provided = |it: &&String| meshes[mesh].observed.claims.contains_key(*it);
        let missing = services.iter().find(|service| is_used(service) && !is_provided(service))?;
        format!("an upstream or a resource names {:?}", meshes[mesh].shown(missing))
    };
    Some(format!(
        "gets no sidecar, although {evidence}: label the namespace {INJECT}=enabled, or annotate the pod template with \
         {INJECT}: \"true\""
    ))
}
