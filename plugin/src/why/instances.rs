//! The steps `endpoints` and `health`: the instances that a call can reach, by the service's discovery chain.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lictor_client::encode_path;
use lictor_types::address_table::{POD_UID_META, Row};
use serde::Deserialize;
use serde_json::Value;

use super::route::Call;
use super::{Step, Trace};
use crate::Result;
use crate::checks::Check;
use crate::output::{counted, some_of, suggestion};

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
}

/// An entry of `/v1/health/connect`.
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

    fn address(&self) -> Option<IpAddr> {
        self.service["Address"].as_str().filter(|it| !it.is_empty()).unwrap_or(&self.node.address).parse().ok()
    }

    fn failing(&self, is_only_passing: bool) -> impl Iterator<Item = &HealthCheck> {
        let fails = move |status: &str| status != "passing" && (is_only_passing || status != "warning");
        self.checks.iter().flatten().filter(move |check| fails(&check.status))
    }
}

impl Backend {
    pub(super) fn healthy(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.failing(self.is_only_passing).next().is_none())
    }

    fn of_target(target: &Value, home: &str) -> Self {
        let text = |pointer: &str| target.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        let (service, subset, datacenter) = (text("/Service"), text("/ServiceSubset"), text("/Datacenter"));
        let subset = if subset.is_empty() { subset } else { format!(" (subset {subset})") };
        let location = if datacenter == home { String::new() } else { format!(" in datacenter {datacenter}") };
        let (label, is_only_passing) =
            (format!("{service}{subset}{location}"), target["Subset"]["OnlyPassing"] == true);
        Self { service, datacenter, label, filter: text("/Subset/Filter"), is_only_passing, instances: Vec::new() }
    }
}

impl Trace<'_> {
    /// One backend for each resolver of the chain: its first target with a healthy instance, else its own target.
    pub(super) async fn backends(&mut self, call: &Call) -> Step<Vec<Backend>> {
        let home = self.datacenter.spec.datacenter.as_str();
        let datacenter = call.datacenter.as_deref().unwrap_or(home);
        let mut chain = Value::Null;
        if !call.is_direct {
            let path = format!("/v1/discovery-chain/{}", encode_path(&call.service));
            chain = self.servers.get::<Value>(&path, &[("compile-dc", datacenter)]).await?["Chain"].take();
        }
        if call.is_direct || chain["Default"] == true {
            let mut backend =
                Backend::of_target(&serde_json::json!({ "Service": call.service, "Datacenter": datacenter }), home);
            backend.instances = self.instances(&call.service, datacenter, "").await?;
            // A resolver, router or splitter overrides what a Kubernetes Service selects.
            if let Some(addresses) = &call.addresses {
                backend.instances.retain(|instance| instance.address().is_some_and(|it| addresses.contains(&it)));
            }
            return Ok(vec![backend]);
        }
        let mut backends = Vec::new();
        for targets in resolvers(&chain) {
            let mut chosen: Option<Backend> = None;
            for id in targets {
                let mut backend = Backend::of_target(&chain["Targets"][id], home);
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
        self.record(Check::ok("routing", format!("the config entries of {} send calls to {labels}", call.service)))?;
        Ok(backends)
    }

    pub(super) async fn instances(&self, service: &str, datacenter: &str, filter: &str) -> Result<Vec<Instance>> {
        let query = [("dc", datacenter), ("filter", filter)];
        let path = format!("/v1/health/connect/{}", encode_path(service));
        self.servers.get(&path, &query[..if filter.is_empty() { 1 } else { 2 }]).await
    }

    pub(super) async fn check_endpoints(&mut self, call: &Call, backend: &Backend) -> Step<()> {
        const STEP: &str = "endpoints";
        let Backend { label, filter, instances, .. } = backend;
        let Some(first) = instances.first() else {
            if !filter.is_empty() {
                let message = format!("no instance of {label} matches the filter {filter}");
                let fix = "correct the ServiceResolver, or the pods' service-meta and service-tags annotations";
                return Err(Check::failed(STEP, message, fix).into());
            }
            let hint = suggestion(&backend.service, self.mesh_services().await?.iter().map(String::as_str));
            let fix = "its pods need the annotation lictor.dev/inject: \"true\", and their sidecars must start";
            let check = Check::failed(STEP, format!("no instance of {label} is registered{hint}"), fix);
            return Err(check.with_command(self.datacenter.command("doctor")).into());
        };
        if let (Some(port), Some(address)) = (call.extra_port, first.address())
            && let Some(Row::Pod(pod)) = self.row(address).await?
            && pod.service_at(port).is_none()
        {
            let message = format!("the Service's target port {port} is not a mesh port of {label}");
            return Err(
                Check::failed(STEP, message, "target the service's own port, or make its pods transparent").into()
            );
        }
        self.record(Check::ok(STEP, format!("{label} has {}", counted(instances.len(), "instance"))))
    }

    pub(super) fn check_health(&mut self, call: &Call, backend: &Backend) -> Step<()> {
        const STEP: &str = "health";
        let (healthy, all) = (backend.healthy().count(), backend.instances.len());
        if healthy > 0 || call.is_direct {
            let remark = if call.is_direct { "; a call to these addresses ignores health" } else { "" };
            return self.record(Check::ok(STEP, format!("{healthy} of {all} healthy{remark}")));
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
        let check =
            Check::failed(STEP, message, "the pod must be Ready, and its application must listen on 127.0.0.1 too");
        self.record(match backend.instances.iter().find_map(Instance::pod) {
            Some((pod, namespace)) => check.with_command(format!("kubectl -n {namespace} describe pod {pod}")),
            None => check,
        })
    }
}

/// The target IDs of each resolver that gets traffic: its own, then those of its failover.
fn resolvers(chain: &Value) -> Vec<Vec<&str>> {
    let (mut open, mut seen, mut target_lists) =
        (Vec::from_iter(chain["StartNode"].as_str()), BTreeSet::new(), Vec::new());
    while let Some(name) = open.pop() {
        if !seen.insert(name) {
            continue;
        }
        let node = &chain["Nodes"][name];
        let splits = node["Splits"].as_array().into_iter().flatten().filter(|it| it["Weight"].as_f64() > Some(0.0));
        let next = node["Routes"].as_array().into_iter().flatten().chain(splits);
        open.extend(next.filter_map(|it| it["NextNode"].as_str()).rev());
        if let Some(target) = node["Resolver"]["Target"].as_str() {
            let failover = node["Resolver"]["Failover"]["Targets"].as_array().into_iter().flatten();
            target_lists.push([target].into_iter().chain(failover.filter_map(Value::as_str)).collect());
        }
    }
    target_lists
}
