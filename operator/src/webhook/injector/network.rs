//! The sidecar's part in the pod's network: its ports, the redirection, and the callers that it cuts off.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kube::ResourceExt;
use lictor_crds::v1alpha1::{Profile, Redirect, SourceAddress};
use lictor_pod::Probe;
use lictor_redirect::{DNS_PORT, RedirectConfig};

use super::annotations::{Annotation, Annotations, SOURCE_ADDRESS};
use super::decide::AdmissionContext;
use super::error::AdmissionError;
use super::injection::Injection;
use super::listeners::{self, MetricsDefaults};
use super::scrape::Scrape;
use super::{caveats, handlers, multus, ports, probes, restart, transparent};
use crate::k8s::cache::CachedService;
use crate::k8s::cluster;
use crate::k8s::exposure::{is_redirected, plain_callers, reset_warning};
use crate::k8s::injected::sidecar_ports;
use crate::k8s::labels::{HEALTH_PORT, SIDECAR_HTTP_PORT, inbound_ports};
use crate::k8s::pod_spec::{named_ports, running_containers, tcp_ports};
use crate::k8s::selection::selecting;

/// What the manifests show about who connects to the pod.
struct Callers<'a> {
    /// The Services that select it.
    selecting: Vec<&'a CachedService>,
    /// Its `prometheus.io` annotations.
    scrape: Option<Scrape>,
    /// The kubelet's probes that the sidecar can relay, by their path on the health port.
    probes: BTreeMap<String, Probe>,
}

/// Adds the sidecar's ports, the redirection and the optional listeners.
pub(super) fn configure(
    injection: &mut Injection<'_>,
    pod: &Pod,
    spec: &PodSpec,
    annotations: &mut Annotations<'_>,
    context: &AdmissionContext<'_>,
    is_transparent: bool,
) -> Result<(), AdmissionError> {
    let callers = Callers {
        selecting: selecting(context.services, pod.labels()),
        scrape: Scrape::of(pod.annotations(), spec),
        probes: probes::relayed(spec),
    };

    // The ports that a further listener of the sidecar must not have.
    let mut taken: BTreeSet<u16> = tcp_ports(spec).collect();
    taken.extend(injection.upstreams.iter().map(|upstream| upstream.port));
    taken.extend(main_ports(injection));
    taken.extend(&injection.services.extra_ports);

    avoid_conflicts(injection, spec, &callers, &taken, is_transparent)?;
    taken.extend([SIDECAR_HTTP_PORT, DNS_PORT]);

    injection.sysctl = ports::sysctl(spec, &injection.upstreams)?;
    let restores_callers = configure_source(injection, annotations, is_transparent)?;
    // The pod's own name servers may not know the servers' names, or may start after the sidecar.
    if matches!(spec.dns_policy.as_deref(), Some("None" | "Default")) {
        injection.config.name_servers.clone_from(&cluster::current().name_servers);
    }

    let redirect = injection.datacenter.spec.inject.redirect;
    if is_transparent {
        let mut rules = transparent::rules(annotations, spec, context, redirect, &mut taken)?;
        rules.dns_port = rules.dns_port.map(|default| injection.config.dns_port.unwrap_or(default));
        rules.restores_callers = restores_callers;

        // Without `publishNotReadyAddresses`, a headless Service's name does not resolve until a pod is ready.
        let headless = context.services.iter().filter(|service| service.is_headless && service.publishes_not_ready);
        let idle_waits =
            caveats::idle_waits(spec, &rules, &Vec::from_iter(headless.map(|service| service.name.as_str())));
        for warning in caveats::unprotected_ports(spec, &callers.selecting).into_iter().chain(idle_waits) {
            annotations.warn(warning);
        }
        injection.redirect = Some(rules);
    } else {
        injection.config.port_names = named_ports(spec);
    }

    // The metrics listener depends on the rules, and the rest of the rules on its port.
    add_optional_listeners(injection, spec, annotations, callers.scrape.as_ref(), &mut taken)?;
    injection.config.mesh_ports = mesh_ports(injection).into_iter().collect();

    taken.extend(&injection.services.target_ports);
    taken.extend(callers.probes.values().map(|probe| probe.port));
    taken.extend(callers.scrape.iter().flat_map(|scrape| &scrape.ports));
    complete_redirection(injection, spec, annotations, callers);
    restart::configure(injection, spec, &taken, injection.image == context.image);

    if let Some(rules) = &injection.redirect
        && context.uses_multus
        && redirect == Redirect::Cni
    {
        injection.networks = Some(multus::networks(pod.annotations(), rules)?);
    }

    Ok(())
}

/// The main port of each service that has one.
fn main_ports(injection: &Injection<'_>) -> Vec<u16> {
    injection.services.list.iter().filter_map(|service| service.port).collect()
}

/// Moves the sidecar's HTTP and DNS listeners off the ports that the pod uses, and rejects any other conflict.
fn avoid_conflicts(
    injection: &mut Injection<'_>,
    spec: &PodSpec,
    callers: &Callers<'_>,
    taken: &BTreeSet<u16>,
    is_transparent: bool,
) -> Result<(), AdmissionError> {
    let Injection { services, config, .. } = injection;

    let mut used: Vec<u16> = taken.iter().copied().collect();
    used.extend(&services.target_ports);
    if let Some(scrape) = &callers.scrape {
        used.extend(&scrape.ports);
    }
    used.extend(callers.probes.values().map(|probe| probe.port));

    ports::move_listeners(config, spec, &callers.selecting, &used);
    ports::check(spec, &callers.selecting, &sidecar_ports(services.list.len(), config, is_transparent))
}

/// Adds the listeners for metrics and for consul-k8s' graceful endpoints, if the pod gets them.
fn add_optional_listeners(
    injection: &mut Injection<'_>,
    spec: &PodSpec,
    annotations: &mut Annotations<'_>,
    scrape: Option<&Scrape>,
    taken: &mut BTreeSet<u16>,
) -> Result<(), AdmissionError> {
    let application = scrape.and_then(Scrape::mergeable);
    let is_cut_off = match (&application, &injection.redirect) {
        (Some((port, _)), Some(rules)) => is_redirected(*port, rules),
        _ => false,
    };
    let announced = application.clone();
    let defaults = MetricsDefaults {
        is_on: injection.datacenter.spec.inject.metrics,
        service_port: main_ports(injection).first().copied(),
        is_cut_off,
        application,
    };
    injection.config.metrics = listeners::metrics(annotations, spec, defaults, taken)?;
    let merged = injection.config.metrics.as_ref().and_then(|metrics| metrics.application.as_ref());
    injection.config.replaces_scrape = merged.is_some() && merged == announced.as_ref();

    if injection.datacenter.spec.profile == Profile::ConsulK8s {
        taken.extend(&injection.services.target_ports);
        injection.config.graceful = listeners::graceful(annotations, taken)?;
    }

    let is_unmergeable = scrape.is_some_and(|scrape| scrape.mergeable().is_none());
    let is_unmerged = injection.config.metrics.as_ref().is_some_and(|metrics| metrics.application.is_none());
    if is_unmergeable && is_unmerged {
        let cause = "the sidecar merges only one port that serves plain HTTP";
        let fix = "set lictor.dev/enable-metrics: \"false\" to retain them";
        annotations.warn(format!("the pod's prometheus.io annotations are replaced, and {cause}; {fix}"));
    }

    Ok(())
}

/// The ports that callers in the mesh may reach, besides the services' main ports.
fn mesh_ports(injection: &Injection<'_>) -> BTreeSet<u16> {
    let Injection { services, upstreams, config, redirect, .. } = injection;
    let mut mesh_ports = services.extra_ports.clone();
    if redirect.is_none() {
        return mesh_ports;
    }

    // A caller must never reach a listener of the sidecar: an upstream's port would lend it this pod's identity.
    let mut own = sidecar_ports(services.list.len(), config, true);
    own.extend(config.metrics.as_ref().map(|metrics| metrics.port));
    own.extend(upstreams.iter().map(|upstream| upstream.port));

    let main_ports = main_ports(injection);
    mesh_ports.extend(services.target_ports.iter().filter(|port| !own.contains(port) && !main_ports.contains(port)));
    mesh_ports
}

/// In a transparent pod, exempts the sidecar's ports from the rules, relays the probes, and notes who is cut off.
fn complete_redirection(
    injection: &mut Injection<'_>,
    spec: &PodSpec,
    annotations: &mut Annotations<'_>,
    callers: Callers<'_>,
) {
    let Injection { services, config, redirect, uid, exposures, history, .. } = injection;
    let Some(rules) = redirect else { return };
    let Callers { selecting, scrape, probes } = callers;

    *uid = rules.proxy_uid.into();
    let metrics_port = config.metrics.as_ref().map(|metrics| metrics.port);
    rules.sidecar_ports = inbound_ports(services.list.len()).chain([HEALTH_PORT]).chain(metrics_port).collect();

    if annotations.flag("transparent-proxy-overwrite-probes") != Some(false) {
        config.app_health = probes;
        check_unknown_fields(&mut config.app_health, &history.unknown_actions, rules, annotations);
    } else if let Some(probe) = probes.values().find(|probe| !rules.exclude_inbound_ports.contains(&probe.port)) {
        let port = probe.port;
        let fix = "add it to transparent-proxy-exclude-inbound-ports";
        annotations.warn(format!("probes are not rewritten, so the kubelet cannot reach port {port}; {fix}"));
    }

    // With a metrics listener, the patch points the scrape annotations at the sidecar.
    let direct_scrape = scrape.filter(|_| metrics_port.is_none());
    *exposures = cut_off(spec, &selecting, direct_scrape, rules);
}

/// Leaves a probe with an unknown field to the kubelet if that can reach its port, and else warns.
fn check_unknown_fields(
    relayed: &mut BTreeMap<String, Probe>,
    unknown: &handlers::UnknownActions,
    rules: &RedirectConfig,
    annotations: &mut Annotations<'_>,
) {
    for (path, (action, fields)) in unknown {
        let Some(port) = relayed.get(path).map(|probe| probe.port) else { continue };

        if rules.exclude_inbound_ports.contains(&port) {
            relayed.remove(path);
        } else if let Some(field) = handlers::unknown_field(action, fields) {
            annotations.warn(format!(
                "the sidecar runs {path} without its field {action}.{field}; to let the kubelet run it, add port {port} to \
                 transparent-proxy-exclude-inbound-ports"
            ));
        }
    }
}

/// Sets the address from which the application sees its callers. Returns whether that is each caller's own.
fn configure_source(
    injection: &mut Injection<'_>,
    annotations: &mut Annotations<'_>,
    is_transparent: bool,
) -> Result<bool, AdmissionError> {
    let Some(annotation) = annotations.exact(SOURCE_ADDRESS) else {
        return Ok(injection.datacenter.spec.source_address == SourceAddress::Caller);
    };

    if annotation.value != "caller" {
        injection.config.source_address = fixed_source(annotations, annotation)?;
        return Ok(false);
    }
    if !is_transparent {
        let problem = "\"caller\" needs the rules of transparent mode: set lictor.dev/transparent-proxy: \"true\"";
        annotations.reject(annotation.key, problem.to_owned())?;
    }
    Ok(true)
}

/// The unspecified address stands for the pod's own.
fn fixed_source(
    annotations: &mut Annotations<'_>,
    annotation: Annotation<'_>,
) -> Result<Option<Ipv4Addr>, AdmissionError> {
    if annotation.value == "pod" {
        return Ok(Some(Ipv4Addr::UNSPECIFIED));
    }

    // The network's own address and its broadcast address cannot be a source.
    let hosts = Ipv4Addr::LOCALHOST..Ipv4Addr::new(127, 255, 255, 255);
    let address = annotation.value.parse().ok().filter(|address: &Ipv4Addr| hosts.contains(address));
    if address.is_none() {
        let expected = "expected \"caller\", \"pod\" or an address of 127.0.0.0/8, such as 127.0.0.6";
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

    let pod_warnings = [
        reset_warning("callers of the pod's hostPort", on_host, rules),
        reset_warning("scrapes by the pod's prometheus.io annotations", scraped, rules),
    ];

    selecting
        .iter()
        .flat_map(|service| plain_callers(service, spec, rules))
        .chain(pod_warnings.into_iter().flatten())
        .collect()
}
