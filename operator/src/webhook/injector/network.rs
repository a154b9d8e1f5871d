//! The sidecar's place in the pod's network: its ports, the redirection, and the callers that it cuts off.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kube::ResourceExt;
use lictor_crds::v1alpha1::{Profile, Redirect};
use lictor_redirect::{DNS_PORT, RedirectConfig};

use super::annotations::{Annotations, SOURCE_ADDRESS};
use super::decide::{AdmissionContext, Injection};
use super::error::AdmissionError;
use super::listeners::{self, MetricsDefaults};
use super::scrape::Scrape;
use super::{multus, ports, probes, transparent};
use crate::k8s::cache::CachedService;
use crate::k8s::cluster;
use crate::k8s::exposure::{is_redirected, plain_callers, reset_warning};
use crate::k8s::injected::sidecar_ports;
use crate::k8s::labels::{HEALTH_PORT, SIDECAR_HTTP_PORT, inbound_ports};
use crate::k8s::pod_spec::{running_containers, tcp_ports};
use crate::k8s::selection::selecting;

/// Adds the sidecar's ports, the redirection and the optional listeners.
pub(super) fn configure(
    injection: &mut Injection<'_>,
    (pod, spec): (&Pod, &PodSpec),
    annotations: &mut Annotations<'_>,
    context: &AdmissionContext<'_>,
    is_transparent: bool,
) -> Result<(), AdmissionError> {
    let Injection { datacenter, services, upstreams, config, redirect, networks, uid, sysctl, exposures, .. } =
        injection;
    let main_ports: Vec<u16> = services.list.iter().filter_map(|service| service.port).collect();
    let mut mesh_ports = services.extra_ports.clone();
    let mut taken: BTreeSet<u16> = tcp_ports(spec).chain(upstreams.iter().map(|upstream| upstream.port)).collect();
    taken.extend(main_ports.iter().chain(&mesh_ports));

    let (selecting, scrape) = (selecting(context.services, pod.labels()), Scrape::of(pod.annotations(), spec));
    let relayed = probes::relayed(spec);
    let used = taken.iter().chain(&services.target_ports).chain(scrape.iter().flat_map(|it| &it.ports));
    let used: Vec<u16> = used.chain(relayed.values().map(|probe| &probe.port)).copied().collect();
    ports::move_listeners(config, spec, &selecting, &used);
    ports::check(spec, &selecting, &sidecar_ports(services.list.len(), config, is_transparent))?;
    taken.extend([SIDECAR_HTTP_PORT, DNS_PORT]);
    *sysctl = ports::sysctl(spec, upstreams)?;
    config.source_address = source_address(annotations)?;
    // The pod's own name servers may not know the servers' names, or may start after the sidecar.
    if matches!(spec.dns_policy.as_deref(), Some("None" | "Default")) {
        config.name_servers.clone_from(&cluster::current().name_servers);
    }

    if is_transparent {
        let mut rules = transparent::rules(annotations, spec, context, datacenter.spec.inject.redirect, &mut taken)?;
        rules.dns_port = rules.dns_port.map(|default| config.dns_port.unwrap_or(default));
        *redirect = Some(rules);
    }
    let application = scrape.as_ref().and_then(Scrape::mergeable);
    let defaults = MetricsDefaults {
        is_on: datacenter.spec.inject.metrics,
        service_port: main_ports.first().copied(),
        is_cut_off: application.as_ref().zip(redirect.as_ref()).is_some_and(|(it, rules)| is_redirected(it.0, rules)),
        application,
    };
    config.metrics = listeners::metrics(annotations, spec, defaults, &mut taken)?;
    if datacenter.spec.profile == Profile::ConsulK8s {
        taken.extend(&services.target_ports);
        config.graceful = listeners::graceful(annotations, &mut taken)?;
    }
    let is_unmerged = |it: &lictor_pod::Metrics| it.application.is_none();
    if scrape.as_ref().is_some_and(|it| it.mergeable().is_none()) && config.metrics.as_ref().is_some_and(is_unmerged) {
        let cause = "the sidecar merges only one port that serves plain HTTP";
        let fix = "set lictor.dev/enable-metrics: \"false\" to retain them";
        annotations.warn(format!("the pod's prometheus.io annotations are replaced, and {cause}; {fix}"));
    }
    if let Some(rules) = redirect {
        *uid = rules.proxy_uid.into();
        let metrics_port = config.metrics.as_ref().map(|metrics| metrics.port);
        rules.sidecar_ports = inbound_ports(services.list.len()).chain([HEALTH_PORT]).chain(metrics_port).collect();
        // A caller must never reach a listener of the sidecar: an upstream's port would lend it this pod's identity.
        let mut own = sidecar_ports(services.list.len(), config, true);
        own.extend(metrics_port.into_iter().chain(upstreams.iter().map(|upstream| upstream.port)));
        mesh_ports
            .extend(services.target_ports.iter().filter(|port| !own.contains(port) && !main_ports.contains(port)));
        if annotations.flag("transparent-proxy-overwrite-probes") != Some(false) {
            config.app_health = relayed;
        } else if let Some(probe) = relayed.values().find(|probe| !rules.exclude_inbound_ports.contains(&probe.port)) {
            let (port, fix) = (probe.port, "add it to transparent-proxy-exclude-inbound-ports");
            annotations.warn(format!("probes are not rewritten, so the kubelet cannot reach port {port}; {fix}"));
        }
        *exposures = cut_off(spec, &selecting, scrape.filter(|_| metrics_port.is_none()), rules);
        if context.uses_multus && datacenter.spec.inject.redirect == Redirect::Cni {
            *networks = Some(multus::networks(pod.annotations(), rules)?);
        }
    }
    config.mesh_ports = mesh_ports.into_iter().collect();
    Ok(())
}

/// The unspecified address stands for the pod's own.
fn source_address(annotations: &mut Annotations<'_>) -> Result<Option<Ipv4Addr>, AdmissionError> {
    let Some(annotation) = annotations.exact(SOURCE_ADDRESS) else { return Ok(None) };
    if annotation.value == "pod" {
        return Ok(Some(Ipv4Addr::UNSPECIFIED));
    }
    // The network's own address and its broadcast address cannot be a source.
    let hosts = Ipv4Addr::LOCALHOST..Ipv4Addr::new(127, 255, 255, 255);
    let address = annotation.value.parse().ok().filter(|address: &Ipv4Addr| hosts.contains(address));
    if address.is_none() {
        let expected = "expected \"pod\" or an address of 127.0.0.0/8, such as 127.0.0.6";
        annotations.reject(annotation.key, format!("invalid value {:?}: {expected}", annotation.value))?;
    }
    Ok(address)
}

/// The warnings about callers without a sidecar that the manifests show.
fn cut_off(
    spec: &PodSpec,
    selecting: &[&CachedService],
    scrape: Option<Scrape>,
    rules: &RedirectConfig,
) -> Vec<String> {
    let declared = running_containers(spec).flat_map(|container| container.ports.iter().flatten());
    let on_host = declared.filter(|port| ports::is_tcp(port) && port.host_port.is_some_and(|port| port > 0));
    let on_host = on_host.filter_map(|port| port.container_port.try_into().ok());
    let scraped = scrape.into_iter().flat_map(|scrape| scrape.ports);
    let of_pod = [
        reset_warning("callers of the pod's hostPort", on_host, rules),
        reset_warning("scrapes by the pod's prometheus.io annotations", scraped, rules),
    ];
    selecting
        .iter()
        .flat_map(|service| plain_callers(service, spec, rules))
        .chain(of_pod.into_iter().flatten())
        .collect()
}
