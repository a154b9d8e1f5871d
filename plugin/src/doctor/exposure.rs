//! Checks where the mesh protects less, or more, than its users expect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use kube::api::{DynamicObject, ListParams};
use kube::core::PartialObjectMeta;
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::Profile;
use lictor_operator::admission::CachedService;
use lictor_operator::shared::{ApiTarget, INJECTED_LABEL, IngressTarget, is_metrics_name, parse_bool};

use crate::Result;
use crate::checks::{Check, Outcome};
use crate::cluster::{Cluster, list, list_with, without_managers};
use crate::datacenter::Datacenter;
use crate::mtls::{ADMIT_PLAIN_TEXT, MtlsModes};
use crate::output::some_of;
use crate::pods::{self, qualified};
use crate::servers::Servers;
use crate::sidecar::{Sidecar, UNFINISHED};

/// A Service, with the pods of the datacenter that it selects. There is at least one.
struct MeshService<'a> {
    object: &'a Service,
    fields: CachedService,
    sidecars: Vec<&'a Sidecar>,
}

/// A port that is meant for callers outside the mesh.
struct Entry<'a> {
    description: String,
    sidecar: &'a Sidecar,
    port: u16,
}

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter, sidecars: &[Sidecar]) -> Result<Vec<Check>> {
    let client = &cluster.client;
    let sidecars: Vec<_> = sidecars.iter().filter(|sidecar| !sidecar.is_terminating()).collect();
    let services =
        list_with(&Api::<Service>::all(client.clone()), ListParams::default(), "Services", without_managers).await?;
    let plain = ListParams::default().labels(&format!("{INJECTED_LABEL}!=true")).fields(UNFINISHED);
    let plain = list_with(&Api::<PartialObjectMeta<Pod>>::all(client.clone()), plain, "pods", without_managers).await?;
    let services = mesh_services(&services, &sidecars);

    let mut checks = Vec::from_iter(without_profile(datacenter));
    checks.extend(unredirected(&services, &sidecars));
    checks.extend(without_sidecar(&services, &plain));
    checks.extend(loopback_callers(&sidecars));
    checks.extend(other_protocols(&services, &sidecars));

    let api_targets = match api_targets(cluster).await {
        Ok(targets) => targets,
        Err(error) => {
            checks.push(Check::new("outside", Outcome::Skipped, error.to_string()));
            Vec::new()
        }
    };
    let mut entries = entries(&services, &sidecars, &api_targets);
    match list(&Api::<Ingress>::all(cluster.client.clone()), ListParams::default(), "Ingresses").await {
        Ok(ingresses) => entries.extend(ingress_entries(&services, &ingresses)),
        Err(error) => checks.push(Check::new("outside", Outcome::Skipped, error.to_string())),
    }

    entries.retain(|entry| entry.sidecar.intercepts(entry.port));
    if !entries.is_empty() && datacenter.status.leader.is_none() {
        checks.push(Check::new("outside", Outcome::Skipped, format!("{datacenter} has no leader")));
    } else if !entries.is_empty() {
        // The findings so far do not depend on the servers.
        let modes = async { MtlsModes::read(&Servers::connect(cluster, datacenter).await?).await };
        checks.extend(match modes.await {
            Ok(modes) => reset_callers(&entries, &modes),
            Err(error) => Some(Check::new("outside", Outcome::Skipped, error.to_string())),
        });
    }
    if checks.is_empty() {
        checks.push(Check::ok("exposure", "every pod is transparent, and no port for outside callers is strict"));
    }
    Ok(checks)
}

async fn api_targets(cluster: &Cluster) -> Result<Vec<ApiTarget>> {
    let mut targets = Vec::new();
    for kind in ApiTarget::kinds() {
        let objects = Api::<DynamicObject>::all_with(cluster.client.clone(), &kind);
        targets.extend(list(&objects, ListParams::default(), &kind.plural).await?.iter().flat_map(ApiTarget::all_in));
    }
    Ok(targets)
}

fn mesh_services<'a>(services: &'a [Service], sidecars: &[&'a Sidecar]) -> Vec<MeshService<'a>> {
    let mut by_namespace = BTreeMap::<&str, Vec<&Sidecar>>::new();
    for &sidecar in sidecars {
        by_namespace.entry(sidecar.namespace()).or_default().push(sidecar);
    }
    let of = |object: &'a Service| {
        let fields = CachedService::from(object);
        let mut sidecars = by_namespace.get(fields.namespace.as_str())?.clone();
        sidecars.retain(|it| fields.selects(it.pod.labels()));
        (!sidecars.is_empty()).then_some(MeshService { object, fields, sidecars })
    };
    services.iter().filter_map(of).collect()
}

fn without_profile(datacenter: &Datacenter) -> Option<Check> {
    let message = format!("{datacenter} has no profile, so calls to a Service are plain text and bypass intentions");
    let fix = "set spec.inject.transparent: true, or move the datacenter to profile: Kubernetes";
    (datacenter.spec.profile == Profile::Lictor && !datacenter.spec.transparent())
        .then(|| Check::warning("bypass", message, fix))
}

fn unredirected(services: &[MeshService<'_>], sidecars: &[&Sidecar]) -> Option<Check> {
    let is_open = |it: &&Sidecar| it.redirect().is_none() && !it.config().is_client_only;
    let open = listed(sidecars.iter().copied().filter(is_open))?;
    let selecting = services.iter().filter(|it| it.sidecars.iter().any(is_open)).map(|it| qualified(it.object));
    let through = listed(selecting).map(|names| format!(", also through the Service {names}")).unwrap_or_default();
    let message = format!("plain calls bypass the intentions of pods that are not transparent: {open}{through}");
    let fix = "make them transparent, or let their applications listen only on 127.0.0.1";
    Some(Check::warning("bypass", message, fix))
}

fn without_sidecar(services: &[MeshService<'_>], pods: &[PartialObjectMeta<Pod>]) -> Option<Check> {
    let is_plain = |pod: &&PartialObjectMeta<Pod>| {
        pod.metadata.deletion_timestamp.is_none() && pod.labels().get(INJECTED_LABEL).is_none_or(|it| it != "true")
    };
    let selected = pods.iter().filter(is_plain).filter_map(|pod| {
        let selects = |it: &&MeshService<'_>| {
            it.object.metadata.namespace == pod.metadata.namespace && it.fields.selects(pod.labels())
        };
        Some(format!("{} (Service {})", qualified(pod), services.iter().find(selects)?.fields.name))
    });
    let message =
        format!("pods without a sidecar get a share of a mesh Service's calls, in plain text: {}", listed(selected)?);
    Some(Check::warning("bypass", message, "give them a sidecar, or narrow the Service's selector"))
}

/// The declared UDP and SCTP ports, which pass the sidecar.
fn other_protocols(services: &[MeshService<'_>], sidecars: &[&Sidecar]) -> Option<Check> {
    let mut ports = BTreeSet::from_iter(services.iter().flat_map(|service| ports_without_tcp(service.object)));

    // A Service's ports mostly repeat those of its pods.
    let listed_by_service = services.iter().filter(|service| !ports_without_tcp(service.object).is_empty());
    let covered = BTreeSet::from_iter(listed_by_service.flat_map(|service| &service.sidecars).map(ToString::to_string));
    for sidecar in sidecars.iter().filter(|sidecar| !covered.contains(&sidecar.to_string())) {
        let declared = sidecar
            .pod
            .spec
            .iter()
            .flat_map(|spec| &spec.containers)
            .flat_map(|container| container.ports.iter().flatten());
        for port in declared {
            if let Some(protocol) = port.protocol.as_deref().filter(|protocol| *protocol != "TCP") {
                ports.insert(format!("{protocol} port {} of pod {sidecar}", port.container_port));
            }
        }
    }

    unprotected(ports)
}

/// The finding for `ports`, which are not TCP.
pub(super) fn unprotected(ports: impl IntoIterator<Item = String>) -> Option<Check> {
    let message = format!("the mesh proxies only TCP, so these stay unprotected: {}", listed(ports)?);
    Some(Check::warning(
        "network",
        message,
        "restrict them with a NetworkPolicy, or configure the applications to use TCP",
    ))
}

pub(super) fn ports_without_tcp(service: &Service) -> Vec<String> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let others =
        ports.filter_map(|port| Some((port.protocol.as_deref().filter(|protocol| *protocol != "TCP")?, port.port)));

    others.map(|(protocol, port)| format!("{protocol} port {port} of Service {}", qualified(service))).collect()
}

fn loopback_callers(sidecars: &[&Sidecar]) -> Option<Check> {
    let sees_localhost = |sidecar: &&Sidecar| {
        let config = sidecar.config();
        match config.source_address {
            Some(address) => address == Ipv4Addr::LOCALHOST,
            None => sidecar.redirect().is_none() && !config.is_client_only,
        }
    };
    let message = format!(
        "the application sees every mesh caller as 127.0.0.1, which databases and admin pages may trust, in {}",
        listed(sidecars.iter().copied().filter(sees_localhost))?
    );
    Some(Check::warning("source", message, "set their annotation lictor.dev/source-address to pod"))
}

/// The ports behind node ports, load balancers, external IPs, host ports, scrapes and webhooks.
fn entries<'a>(services: &[MeshService<'a>], sidecars: &[&'a Sidecar], api_targets: &[ApiTarget]) -> Vec<Entry<'a>> {
    let mut entries = Vec::new();
    for MeshService { object, fields, sidecars } in services {
        let has_external_ips = object.spec.iter().any(|spec| spec.external_ips.iter().flatten().next().is_some());
        let is_exposed = has_external_ips || ["NodePort", "LoadBalancer"].contains(&fields.service_type());
        let is_called = |port: u16| {
            api_targets
                .iter()
                .any(|target| (&target.namespace, &target.name, target.port) == (&fields.namespace, &fields.name, port))
        };

        for &sidecar in sidecars {
            let targets = || fields.ports.iter().filter_map(|port| pods::target_port(&sidecar.pod, &port.target));
            let exposed = targets().filter(|_| is_exposed).map(|port| (fields.service_type(), port));
            let monitored = fields.ports.iter().filter(|port| is_metrics_name(&port.name));
            let monitored = monitored.filter_map(|port| pods::target_port(&sidecar.pod, &port.target));
            let scraped = scrape_ports(object.annotations(), targets()).into_iter().chain(monitored);
            let scraped = scraped.map(|port| ("scraped", port));
            let called = fields.ports.iter().filter(|port| is_called(port.port));
            let called =
                called.filter_map(|port| Some(("the API server's", pods::target_port(&sidecar.pod, &port.target)?)));
            entries.extend(exposed.chain(scraped).chain(called).map(|(kind, port)| Entry {
                description: format!("{kind} Service {} (port {port})", qualified(*object)),
                sidecar,
                port,
            }));
        }
    }
    for &sidecar in sidecars {
        let declared = |needs_host_port: bool| {
            let ports = pods::ports(&sidecar.pod).filter(move |it| !needs_host_port || it.host_port.is_some());
            ports.filter_map(|it| u16::try_from(it.container_port).ok())
        };
        let scraped = scrape_ports(sidecar.pod.annotations(), declared(false)).into_iter().map(|port| ("scrape", port));
        entries.extend(declared(true).map(|port| ("host", port)).chain(scraped).map(|(kind, port)| Entry {
            description: format!("the {kind} port of pod {sidecar} (port {port})"),
            sidecar,
            port,
        }));
    }
    entries
}

/// The ports that an ingress controller calls, unless a Service of the mesh looks like that controller's.
fn ingress_entries<'a>(services: &[MeshService<'a>], ingresses: &[Ingress]) -> Vec<Entry<'a>> {
    let mut targets = Vec::from_iter(ingresses.iter().flat_map(IngressTarget::all_in));
    targets.retain(|target| !services.iter().any(|service| target.is_served_by(&service.fields)));

    let mut entries = Vec::new();
    for target in &targets {
        let Some((service, port)) =
            services.iter().find_map(|service| Some((service, target.port_of(&service.fields)?)))
        else {
            continue;
        };

        for &sidecar in &service.sidecars {
            let Some(port) = pods::target_port(&sidecar.pod, &port.target) else { continue };
            let description = format!("Ingress {}/{} (port {port})", target.namespace, target.ingress);
            entries.push(Entry { description, sidecar, port });
        }
    }
    entries
}

/// The ports that Prometheus' usual annotations select. Without a port, it scrapes all `declared` ones.
fn scrape_ports(annotations: &BTreeMap<String, String>, declared: impl Iterator<Item = u16>) -> Vec<u16> {
    let is_scraped = annotations.get("prometheus.io/scrape").and_then(|it| parse_bool(it));
    match annotations.get("prometheus.io/port").and_then(|it| it.parse().ok()) {
        Some(port) if is_scraped != Some(false) => vec![port],
        None if is_scraped == Some(true) => declared.collect(),
        _ => Vec::new(),
    }
}

fn reset_callers(entries: &[Entry<'_>], modes: &MtlsModes) -> Option<Check> {
    let reset = entries.iter().filter(|it| modes.resets(it.sidecar, it.port)).map(|it| &it.description);
    let message =
        format!("strict pods reset every caller from outside the mesh at {}", listed(BTreeSet::from_iter(reset))?);
    Some(Check::warning("outside", message, ADMIT_PLAIN_TEXT))
}

fn listed(names: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    Some(some_of(names)).filter(|names| !names.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{self, FakeApi, Responses, assert_has};

    /// A pod of the service `name`, with the label `app`.
    fn pod(name: &str, redirect: Option<Value>, config: &Value) -> Value {
        let mut pod = json!(testing::pod(name, &[], redirect));
        pod["metadata"]["labels"] = json!({"app": name, INJECTED_LABEL: "true"});
        let variable = json!({"name": lictor_pod::CONFIG_VARIABLE, "value": config.to_string()});
        pod["spec"]["initContainers"][0]["env"].as_array_mut().unwrap().push(variable);
        pod
    }

    fn transparent(name: &str) -> Value {
        pod(name, Some(json!({"sidecarPorts": [20200]})), &json!({}))
    }

    fn service(name: &str, type_: &str) -> Value {
        let spec = json!({"type": type_, "selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]});
        json!({"metadata": {"name": name, "namespace": "demo"}, "spec": spec})
    }

    /// The service `open` is permissive.
    async fn findings(profile: &str, pods: &[Value], services: &[Value]) -> String {
        let api = FakeApi::default();
        testing::hold_datacenter(&api, json!({"profile": profile}));
        for (plural, objects) in [("pods", pods), ("services", services)] {
            for object in objects {
                let name = object["metadata"]["name"].as_str().unwrap();
                api.hold(&format!("/api/v1/namespaces/demo/{plural}/{name}"), object.clone());
            }
        }
        let webhook = json!({"clientConfig": {"service": {"namespace": "demo", "name": "hook", "port": 80}}});
        let configuration = json!({"metadata": {"name": "policy"}, "webhooks": [webhook]});
        api.hold("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/policy", configuration);
        let defaults = json!([{"Name": "open", "MutualTLSMode": "permissive"}]).to_string().into_bytes();
        let mut cluster = testing::cluster(&api);
        cluster.fakes.insert(String::new(), Responses::from([("/v1/config/service-defaults".to_owned(), defaults)]));
        let datacenter = cluster.datacenter().await.unwrap();
        let checks = check(&cluster, &datacenter, &Sidecar::all(&cluster, &datacenter).await.unwrap()).await.unwrap();
        checks.iter().map(Check::text).collect::<Vec<_>>().join("\n")
    }

    #[tokio::test]
    async fn datacenter_without_a_profile_and_pods_without_redirection_are_bypassed() {
        assert_has(&findings("Lictor", &[], &[]).await, "WARN  bypass       consul/dc1 has no profile");
        let pods = [pod("api", None, &json!({})), pod("job", None, &json!({"isClientOnly": true})), transparent("web")];
        let report = findings("Kubernetes", &pods, &[service("api", "ClusterIP"), service("web", "ClusterIP")]).await;
        assert_has(&report, "not transparent: demo/api-5d-x, also through the Service demo/api\n");
        assert_has(&findings("Kubernetes", &pods[1..], &[service("web", "ClusterIP")]).await, "ok    exposure");
    }

    #[tokio::test]
    async fn only_strict_ports_for_outside_callers_warn() {
        let scraped = |name: &str, port: &str| {
            let mut pod = transparent(name);
            pod["metadata"]["annotations"] = json!({"prometheus.io/scrape": "true", "prometheus.io/port": port});
            pod
        };
        let excluded = pod("excluded", Some(json!({"excludeInboundPorts": [8080]})), &json!({}));
        let pods = [
            transparent("a"),
            transparent("b"),
            transparent("open"),
            excluded,
            scraped("c", "9102"),
            scraped("d", "20200"),
        ];
        let services = [("a", "NodePort"), ("b", "LoadBalancer"), ("open", "NodePort"), ("excluded", "NodePort")];
        let report = findings("Kubernetes", &pods, &services.map(|(name, type_)| service(name, type_))).await;
        let expected = "at LoadBalancer Service demo/b (port 8080), NodePort Service demo/a (port 8080), \
                        the scrape port of pod demo/c-5d-x (port 9102)\n";
        for part in [expected, "transparent-proxy-exclude-inbound-ports", "mutualTLSMode: permissive"] {
            assert_has(&report, part);
        }
    }

    #[tokio::test]
    async fn strict_pod_behind_a_webhook_warns() {
        let report = findings("Kubernetes", &[transparent("hook")], &[service("hook", "ClusterIP")]).await;
        assert_has(&report, "at the API server's Service demo/hook (port 8080)");
    }

    #[tokio::test]
    async fn pods_that_see_callers_as_localhost_are_named() {
        let pods = [
            pod("a", None, &json!({})),
            pod("b", None, &json!({"sourceAddress": "127.0.0.6"})),
            pod("c", Some(json!({})), &json!({"sourceAddress": "127.0.0.1"})),
            transparent("d"),
        ];
        assert_has(&findings("Kubernetes", &pods, &[]).await, "may trust, in demo/a-5d-x, demo/c-5d-x\n");
    }

    #[tokio::test]
    async fn pod_without_a_sidecar_is_named_only_behind_a_mesh_service() {
        let plain =
            |name: &str, app: &str| json!({"metadata": {"name": name, "namespace": "demo", "labels": {"app": app}}});
        let pods = [transparent("api"), plain("old", "api"), plain("db", "db")];
        let report = findings("Kubernetes", &pods, &[service("api", "ClusterIP"), service("db", "ClusterIP")]).await;
        assert_has(&report, "in plain text: demo/old (Service api)\n");
    }
}
