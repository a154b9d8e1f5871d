//! Whether the ports of a ServiceIntentions open what they name, in each pod of its destination. Pure.

use std::sync::Arc;

use lictor_crds::policy::Kind;
use lictor_types::config_entry::PROXY_DEFAULTS_NAME;
use lictor_types::intention::WILDCARD;
use lictor_types::intention_ports::{DeclaredPorts, NameError, PortRule, PortSelector};
use lictor_types::policy::ServiceDefaults;

use super::references::KnownServices;
use super::resource::{Problem, Reason, Resource};
use super::workloads::target_port;
use super::{protocols, wildcards};
use crate::k8s::cache::CachedPod;

/// One service of one pod, with its ports as its sidecar sees them.
struct Receiver<'a> {
    service: &'a str,
    pod: &'a CachedPod,
    main_port: Option<u16>,
    declared: DeclaredPorts,
    /// The number of each port of its Services, with the pod's port that it leads to.
    service_ports: Vec<(u16, u16)>,
}

/// Reports the first port of `resource` that opens nothing. `reads_protocols` if Services declare them.
pub(super) fn check(resource: &Resource, known: &KnownServices<'_>, reads_protocols: bool) -> Result<(), Problem> {
    let rules = resource.desired.as_ref().map_or(&[][..], |desired| &desired.port_rules);
    if rules.is_empty() {
        return Ok(());
    }

    let mut receivers = Vec::new();
    for (service, pods) in known.workloads.mesh_services() {
        if wildcards::matches(&resource.target, service) {
            receivers.extend(pods.iter().map(|pod| Receiver::new(service, pod, known, reads_protocols)));
        }
    }

    let is_wildcard = resource.target.ends_with(WILDCARD);
    // A wildcard's port may be meant for other services than those with an authorizer.
    let has_authorizer = !is_wildcard && !known.guards(&resource.target).authorizers.is_empty();

    for (field, rule) in rules {
        check_names(field, rule, &receivers, is_wildcard)?;
        if !is_wildcard {
            check_numbers(field, rule, &receivers)?;
        }
        check_protocols(field, rule, &receivers, known)?;
        if has_authorizer {
            receivers.iter().try_for_each(|receiver| check_authorized_ports(field, rule, receiver))?;
        }
    }
    Ok(())
}

/// Whether `rule` lets no call reach the main port of any pod of `service`. False for a service without pods.
pub(super) fn closes_main_port(rule: &PortRule, service: &str, known: &KnownServices<'_>) -> bool {
    let pods = known.workloads.pods_of(service);
    let can_apply = rule.permissions.is_empty() || has_http_protocol(service, known);
    let is_open = |pod: &Arc<CachedPod>| {
        // The protocols of the other ports do not matter here.
        let Receiver { main_port, declared, .. } = Receiver::new(service, pod, known, false);
        main_port.is_none_or(|port| can_apply && declared.selects(&rule.ports, port))
    };

    !pods.is_empty() && !pods.iter().any(is_open)
}

/// Of the many services of a wildcard, only one needs to have a name.
fn check_names(field: &str, rule: &PortRule, receivers: &[Receiver<'_>], is_wildcard: bool) -> Result<(), Problem> {
    for selector in &rule.ports {
        let may_be_missing =
            is_wildcard && receivers.iter().any(|receiver| receiver.declared.resolve(selector).is_ok());

        for Receiver { pod, declared, .. } in receivers {
            let error = match declared.resolve(selector) {
                Ok(_) => continue,
                Err(NameError::Unknown) if may_be_missing => continue,
                Err(error) => error,
            };

            let hint = if pod.is_transparent { "" } else { "; outside transparent mode, only containers name ports" };
            let message = format!(
                "{field}: \"{selector}\" opens no port of the pod {}/{}, because {error}: use the port's number{hint}",
                pod.namespace, pod.name
            );
            return Err(Problem::new(Reason::UnknownPort, message));
        }
    }
    Ok(())
}

/// Reports the number of a Service's port, where the pod's port was meant.
fn check_numbers(field: &str, rule: &PortRule, receivers: &[Receiver<'_>]) -> Result<(), Problem> {
    for Receiver { pod, main_port, service_ports, .. } in receivers {
        let is_of_pod = |number: u16| {
            *main_port == Some(number)
                || pod.named_ports.iter().any(|(_, named)| *named == number)
                || service_ports.iter().any(|(_, target)| *target == number)
        };

        for (number, target) in service_ports {
            if rule.ports.contains(&PortSelector::Number(*number)) && !is_of_pod(*number) {
                let message = format!(
                    "{field}: {number} is the port of a Service, but a number means the port of the pod {}/{}: use {target}",
                    pod.namespace, pod.name
                );
                return Err(Problem::new(Reason::UnknownPort, message));
            }
        }
    }
    Ok(())
}

fn check_protocols(
    field: &str,
    rule: &PortRule,
    receivers: &[Receiver<'_>],
    known: &KnownServices<'_>,
) -> Result<(), Problem> {
    if rule.permissions.is_empty() {
        return Ok(());
    }

    for Receiver { service, pod, main_port, declared, .. } in receivers {
        for port in rule.ports.iter().filter_map(|selector| declared.resolve(selector).ok()) {
            let is_http = if Some(port) == *main_port {
                has_http_protocol(service, known)
            } else {
                declared.http.contains(&port)
            };
            if !is_http {
                let message = format!(
                    "{field}: permissions and JWTs deny every call at port {port} of the pod {}/{}, which is not \
                     declared to have HTTP: declare its protocol, or use action: allow",
                    pod.namespace, pod.name
                );
                return Err(Problem::new(Reason::DeniesAll, message));
            }
        }
    }
    Ok(())
}

/// An authorizer closes every port of its service but the main one.
fn check_authorized_ports(field: &str, rule: &PortRule, receiver: &Receiver<'_>) -> Result<(), Problem> {
    let Receiver { pod, main_port, declared, .. } = receiver;
    let mut ports = rule.ports.iter().filter_map(|selector| declared.resolve(selector).ok());
    let Some(port) = ports.find(|port| Some(*port) != *main_port) else { return Ok(()) };

    let message = format!(
        "{field}: every call at port {port} of the pod {}/{} is denied, because its authorizer reads only the main \
         port: make the port a service of its own, with its own intention",
        pod.namespace, pod.name
    );
    Err(Problem::new(Reason::DeniesAll, message))
}

/// Whether the stored entries give the main port of `service` an HTTP protocol.
fn has_http_protocol(service: &str, known: &KnownServices<'_>) -> bool {
    let own: ServiceDefaults = known.stored(Kind::ServiceDefaults, service);

    own.protocol_or(&known.stored(Kind::ProxyDefaults, PROXY_DEFAULTS_NAME))
        .is_some_and(|protocol| lictor_proxy_config::Protocol::named(&protocol).is_http())
}

impl<'a> Receiver<'a> {
    fn new(service: &'a str, pod: &'a CachedPod, known: &KnownServices<'_>, reads_protocols: bool) -> Self {
        let services = known.workloads.services_in(&pod.namespace).iter();
        let selecting = services.filter(|service| service.selects(&pod.labels));
        let targets = selecting.flat_map(|service| {
            service.ports.iter().filter_map(move |port| Some((&**service, port, target_port(port, pod)?)))
        });
        let service_ports = targets.clone().map(|(_, port, target)| (port.port, target)).collect();

        // Only a transparent pod learns of its Services.
        let protocols::PodPorts { names, mut http } = protocols::of_pod(pod, targets.filter(|_| pod.is_transparent));
        if !reads_protocols {
            http.clear();
        }

        let (own, others): (Vec<_>, Vec<_>) =
            pod.services.iter().partition(|(name, _)| name.eq_ignore_ascii_case(service));
        let foreign = Vec::from_iter(others.into_iter().map(|(_, port)| *port));
        let declared = DeclaredPorts::new(names, &http, &foreign);

        Self { service, pod, main_port: own.first().map(|(_, port)| *port), declared, service_ports }
    }
}
