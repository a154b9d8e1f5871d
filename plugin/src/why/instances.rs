//! The steps `endpoints`, `health` and `balancer`: the instances that a call can reach, by the service's discovery chain.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use lictor_client::encode_path;
use lictor_peering::mesh::target_peer;
use lictor_pod::ANY_PORT_META;
use lictor_types::address_table::{POD_UID_META, Row};
use lictor_types::check::SERF_HEALTH;
use lictor_types::direct_ports;
use serde::Deserialize;
use serde_json::Value;

use super::chain::{self, Chain, ChainResponse, ChainTarget, Resolver};
use super::observed::{EXAMINED_MAX, Observed};
use super::request::Payload;
use super::route::Call;
use super::{Step, Trace};
use crate::checks::Check;
use crate::naming::Scope;
use crate::output::{counted, some_of};
use crate::sidecar::Sidecar;
use crate::{Error, Result, traffic};

/// Maximum failing checks that are quoted.
const QUOTED_MAX: usize = 5;

/// One target of a discovery chain, with its instances.
#[derive(Debug, Default)]
pub(super) struct Backend {
    pub service: String,
    pub datacenter: String,
    /// The service, with its subset and datacenter if those matter.
    label: String,
    /// The subset's filter expression.
    filter: String,
    is_only_passing: bool,
    /// The instances that the call can go to.
    pub instances: Vec<Instance>,
    /// The call as it arrives.
    pub payload: Payload,
}

/// An entry of `/v1/health/connect` or `/v1/health/service`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Instance {
    node: Node,
    service: Value,
    checks: Option<Vec<HealthCheck>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    node: String,
    address: String,
    meta: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthCheck {
    #[serde(default, rename = "CheckID")]
    id: String,
    name: String,
    status: String,
    #[serde(default)]
    output: String,
}

impl Instance {
    /// Name and namespace of its pod.
    pub(super) fn pod(&self) -> Option<(&str, &str)> {
        self.node.meta.as_ref()?.get(POD_UID_META)?;
        self.node.node.rsplit_once('.')
    }

    /// Whether its sidecar takes mTLS for every port of the pod.
    pub(super) fn accepts_any_port(&self) -> bool {
        let of_node = self.node.meta.as_ref().and_then(|meta| meta.get(ANY_PORT_META));
        of_node.is_some_and(|it| it == "true") || self.service["Meta"][ANY_PORT_META] == "true"
    }

    /// The main port of its application.
    pub(super) fn main_port(&self) -> u16 {
        let port = self.service["Proxy"]["LocalServicePort"].as_u64().and_then(|port| u16::try_from(port).ok());
        port.unwrap_or_default()
    }

    /// False for a pod whose sidecar is too old for the ports of intentions. Only a proxy's instance shows that.
    pub(super) fn knows_ports(&self) -> bool {
        let features = self.service["Meta"]["lictor-proxy-features"].as_str().unwrap_or_default();
        let is_sidecar = self.pod().is_some() && self.service["Kind"] == "connect-proxy";

        !is_sidecar || features.split(',').any(|feature| feature == "ports")
    }

    pub(super) fn address(&self) -> Option<IpAddr> {
        self.service["Address"].as_str().filter(|it| !it.is_empty()).unwrap_or(&self.node.address).parse().ok()
    }

    fn failing(&self, is_only_passing: bool) -> impl Iterator<Item = &HealthCheck> {
        let fails = move |status: &str| status != "passing" && (is_only_passing || status != "warning");
        self.checks.iter().flatten().filter(move |check| fails(&check.status))
    }
}

impl Backend {
    fn healthy(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.failing(self.is_only_passing).next().is_none())
    }

    /// Whether the sidecar of `pod` accepts mTLS only at its inbound port. Only a proxy's instance shows that.
    pub(super) fn has_older_sidecar_in(&self, pod: &Pod) -> bool {
        let name = pod.metadata.name.as_deref().zip(pod.metadata.namespace.as_deref());
        let mut proxies = self.instances.iter().filter(|instance| instance.service["Kind"] == "connect-proxy");

        proxies.any(|proxy| proxy.pod() == name && proxy.service["Meta"][direct_ports::META].is_null())
    }

    fn of_target(target: &ChainTarget, home: &str, scope: Scope<'_>, payload: &Payload) -> Self {
        let ChainTarget { service, service_subset, datacenter, subset, .. } = target;
        let subset_name = if service_subset.is_empty() { String::new() } else { format!(" (subset {service_subset})") };
        let location = if datacenter == home { String::new() } else { format!(" in datacenter {datacenter}") };

        Self {
            service: service.clone(),
            datacenter: datacenter.clone(),
            label: format!("{}{subset_name}{location}", scope.short(service)),
            filter: subset.filter.clone(),
            is_only_passing: subset.only_passing,
            instances: Vec::new(),
            payload: payload.clone(),
        }
    }
}

impl Trace<'_> {
    /// One backend for each resolver of the chain: its first target with a healthy instance, else its own target.
    pub(super) async fn backends(&mut self, call: &Call) -> Step<Vec<Backend>> {
        let home = self.datacenter.spec.datacenter.as_str();
        let datacenter = call.datacenter.as_deref().unwrap_or(home);
        if let Some(peer) = target_peer(datacenter) {
            return Err(self.check_peer(&call.service, peer).await?.into());
        }
        let mut chain = Chain::default();
        if !call.is_direct {
            let path = format!("/v1/discovery-chain/{}", encode_path(&call.service));
            chain = self.servers.get::<ChainResponse>(&path, &[("compile-dc", datacenter)]).await?.chain;
        }
        if call.is_direct || chain.is_default {
            let target = ChainTarget {
                service: call.service.clone(),
                datacenter: datacenter.to_owned(),
                ..ChainTarget::default()
            };
            let mut backend = Backend::of_target(&target, home, self.scope, &self.payload);
            backend.instances = self.instances(&call.service, datacenter, "").await?;
            // A resolver, router or splitter overrides what a Kubernetes Service selects.
            if let Some(addresses) = &call.addresses {
                backend.instances.retain(|instance| instance.address().is_some_and(|it| addresses.contains(&it)));
                // A pod that declares no port registers no proxy.
                if let ([address], true) = (&addresses[..], call.is_direct && backend.instances.is_empty()) {
                    backend.instances.extend(self.instance_at(&call.service, *address).await?);
                }
            }
            return Ok(vec![backend]);
        }
        let mut backends = Vec::new();
        let resolve = if call.extra_port.is_none() { chain::resolvers } else { chain::default_resolvers };
        for Resolver { targets, payload } in resolve(&chain, &self.payload) {
            let mut chosen: Option<Backend> = None;
            for (position, target) in targets.iter().enumerate() {
                let mut backend = Backend::of_target(target, home, self.scope, &payload);
                if !target.peer.is_empty() {
                    let check = self.check_peer(&backend.service, &target.peer).await?;
                    if check.result == crate::checks::Outcome::Failed && position + 1 < targets.len() {
                        continue;
                    }
                    return Err(check.into());
                }
                backend.instances = self.instances(&backend.service, &backend.datacenter, &backend.filter).await?;
                let is_usable = backend.healthy().next().is_some();
                if let Some(primary) = chosen.as_ref().filter(|_| is_usable) {
                    backend.label = format!("{} (failover from {})", backend.label, primary.label);
                }
                if is_usable || chosen.is_none() {
                    chosen = Some(backend);
                }
                if is_usable {
                    break;
                }
            }
            backends.extend(chosen);
        }
        let labels = some_of(backends.iter().map(|backend| &backend.label));
        let service = self.scope.short(&call.service);
        self.record(Check::ok("routing", format!("the config entries of {service} send the call to {labels}")))?;
        Ok(backends)
    }

    pub(super) async fn instances(&self, service: &str, datacenter: &str, filter: &str) -> Result<Vec<Instance>> {
        let query = [("dc", datacenter), ("filter", filter)];
        let path = format!("/v1/health/connect/{}", encode_path(service));
        self.servers.get(&path, &query[..if filter.is_empty() { 1 } else { 2 }]).await
    }

    /// The application's own instance at a pod's address.
    pub(super) async fn instance_at(&self, service: &str, address: IpAddr) -> Result<Option<Instance>> {
        let instances: Vec<Instance> =
            self.servers.get(&format!("/v1/health/service/{}", encode_path(service)), &[]).await?;
        Ok(instances.into_iter().find(|instance| instance.address() == Some(address)))
    }

    /// The pod of an instance, if there is one that the user may read.
    pub(super) async fn sidecar_of(&self, instance: &Instance) -> Result<Option<Sidecar>> {
        let Some((name, namespace)) = instance.pod() else { return Ok(None) };
        let pod = Api::<Pod>::namespaced(self.cluster.client.clone(), namespace).get_opt(name).await;
        match pod.map_err(Error::during(format!("read pod {namespace}/{name}"))) {
            Err(error) if error.is_forbidden() => Ok(None),
            pod => Ok(pod?.and_then(Sidecar::of)),
        }
    }

    /// The first pods that can get the call, each with the application's port.
    pub(super) async fn receivers(&self, call: &Call, backend: &Backend) -> Result<Vec<(Observed, u16)>> {
        let is_local = backend.datacenter == self.datacenter.spec.datacenter;
        let is_usable = |it: &&Instance| call.is_direct || it.failing(backend.is_only_passing).next().is_none();
        let observe = async |instance: &Instance| {
            let Some(sidecar) = self.sidecar_of(instance).await? else { return Ok(None) };
            let main = sidecar.services().find(|(name, _)| name.eq_ignore_ascii_case(&backend.service));
            let Some(port) = call.extra_port.or(main.map(|(_, port)| port)) else { return Ok(None) };
            Ok::<_, Error>(Some((Observed::read(self.cluster, sidecar).await, port)))
        };
        let instances = backend.instances.iter().filter(|it| is_local && is_usable(it)).take(EXAMINED_MAX);
        Ok(try_join_all(instances.map(observe)).await?.into_iter().flatten().collect())
    }

    /// Another datacenter treats a local token as anonymous, and then hides even the service of its servers.
    async fn sees_catalog_of(&self, datacenter: &str) -> Result<bool> {
        if datacenter == self.datacenter.spec.datacenter {
            return Ok(true);
        }
        let services: Value = self.servers.get("/v1/catalog/services", &[("dc", datacenter)]).await?;
        Ok(services.get("consul").is_some())
    }

    pub(super) async fn check_endpoints(&mut self, call: &Call, backend: &Backend) -> Step<()> {
        const STEP: &str = "endpoints";
        let Backend { label, filter, instances, .. } = backend;
        let Some(first) = instances.first() else {
            if !self.sees_catalog_of(&backend.datacenter).await? {
                let message =
                    format!("your token cannot see the instances of {label}, so the call is not traced further");
                let fix = "use a global token; with servers of 0.2.0 or older, the pod too needs spec.acl.anonymousRead in \
                           the primary datacenter";
                return Err(Check::warning(STEP, message, fix).into());
            }
            if !filter.is_empty() {
                let message = format!("no instance of {label} matches the filter {filter}");
                let fix = "correct the ServiceResolver, or the pods' service-meta and service-tags annotations";
                return Err(Check::failed(STEP, message, fix).into());
            }
            let hint = self.similar_service(&self.scope.short(&backend.service), &self.mesh_services().await?);
            let fix = "its pods need the annotation lictor.dev/inject: \"true\", and their sidecars must start";
            let check = Check::failed(STEP, format!("no instance of {label} is registered{hint}"), fix);
            return Err(check.with_command(self.datacenter.command("doctor")).into());
        };
        if let (Some(port), Some(address)) = (call.extra_port, first.address())
            && !first.accepts_any_port()
            && let Some((Row::Pod(pod), _)) = self.row(address).await?
            && pod.service_at(port).is_none()
        {
            let message = format!("the Service's target port {port} is not a mesh port of {label}");
            return Err(
                Check::failed(STEP, message, "target the service's own port, or make its pods transparent").into()
            );
        }
        self.record(Check::ok(STEP, format!("{label} has {}", counted(instances.len(), "instance"))))
    }

    /// Warns of each instance that the caller's service avoids although its checks pass.
    pub(super) async fn check_balancer(&mut self, call: &Call, backend: &Backend) -> Step<()> {
        let query = [("from", self.caller.service()), ("to", &backend.service)];
        // The servers may be older, or retain no traffic.
        let Ok(table) = traffic::fetch(&self.servers.client, &query).await else { return Ok(()) };

        for row in &table.avoided {
            let is_avoided = |instance: &&Instance| instance.node.node == row.instance.node;
            let Some(instance) = backend.healthy().find(is_avoided).filter(|_| !call.is_direct) else { continue };

            let fix = "find the cause in its application; calls return once it recovers";
            let check = Check::warning("balancer", traffic::avoidance(row, None), fix);
            self.record(match instance.pod() {
                Some((pod, namespace)) => check.with_command(format!("kubectl -n {namespace} logs {pod}")),
                None => check,
            })?;
        }
        Ok(())
    }

    pub(super) fn check_health(&mut self, call: &Call, backend: &Backend) -> Step<()> {
        const STEP: &str = "health";
        let (healthy, all) = (backend.healthy().count(), backend.instances.len());
        if healthy > 0 || call.is_direct {
            let remark = if call.is_direct { "; a call to these addresses ignores health" } else { "" };
            return self.record(Check::ok(STEP, format!("{healthy} of {all} healthy{remark}")));
        }
        if backend.instances.iter().any(|it| it.failing(backend.is_only_passing).all(|check| check.id == SERF_HEALTH)) {
            let message = format!(
                "the servers hear no healthy instance of {}; sidecars of 0.4.0 or later call those that respond",
                backend.label
            );
            return self.record(Check::warning(
                STEP,
                message,
                "check that its pods run, and reach port 8300 of the servers",
            ));
        }
        let quoted = backend.instances.iter().flat_map(|instance| {
            let line = |check: &HealthCheck| {
                let output = check.output.lines().next().map(|line| format!(": {line}")).unwrap_or_default();
                format!("\n{}: check {:?} is {}{output}", instance.node.node, check.name, check.status)
            };
            instance.failing(backend.is_only_passing).map(line)
        });
        let message =
            format!("no instance of {} is healthy{}", backend.label, quoted.take(QUOTED_MAX).collect::<String>());
        let fix =
            "the pod must be Ready, and listen on one of its ports: on loopback, its own address or all addresses";
        let check = Check::failed(STEP, message, fix);
        self.record(match backend.instances.iter().find_map(Instance::pod) {
            Some((pod, namespace)) => check.with_command(format!("kubectl -n {namespace} describe pod {pod}")),
            None => check,
        })
    }
}
