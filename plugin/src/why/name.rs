//! The step `name`: resolves the target to calls of mesh services.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lictor_client::encode_path;
use lictor_operator::shared::HTTP_PORT;
use lictor_peering::mesh::{target_datacenter, target_peer};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::lookup::{self, Resolved};
use super::plain::Receivers;
use super::route::{self, Call, STEP};
use super::target::{ConsulName, Target};
use super::{Step, Stop, Trace, caller};
use crate::Result;
use crate::checks::{Check, Outcome};
use crate::output::suggestion;
use crate::sidecar::Upstream;

impl Trace<'_> {
    /// Returns no call if the call does not use mTLS.
    pub(super) async fn resolve(&mut self, target: &Target) -> Step<Vec<Call>> {
        if let Some(upstream) = route::upstream(self.caller, self.scope, target) {
            return self.through_upstream(upstream).await;
        }
        if target.address().is_some_and(|address| address.is_loopback()) {
            return self.within_pod(target).map(|()| Vec::new());
        }
        caller::check_user(self.observed)?;
        let target = &lookup::follow_aliases(self.cluster, target, self.checks).await?;
        if let Some((name, namespace)) = lookup::hidden_service(self.cluster, target).await {
            let service = self.scope.mesh_name(name, namespace);
            let instances = self.instances(&service, &self.datacenter.spec.datacenter, "").await?;
            if instances.iter().any(|instance| instance.pod().is_some_and(|(_, owner)| owner == namespace)) {
                let message = format!(
                    "you may not read Service {namespace}/{name}, so it is taken for the mesh service of that name"
                );
                self.record(Check::new(STEP, Outcome::Skipped, message))?;
                return match self.caller.redirect() {
                    Some(_) => Ok(vec![Call::to(&service)]),
                    None => Err(route::bypass(self.caller, self.scope, target, &service).into()),
                };
            }
            self.record(lookup::not_followed(target, name, namespace)?)?;
        }
        if self.caller.redirect().is_none() {
            return self.without_redirection(target).await.map(|()| Vec::new());
        }
        if let Some(name) = target.consul_service() {
            return self.follow_consul_name(target, name).await;
        }
        match lookup::resolve(self.cluster, target).await? {
            Resolved::Nothing => {
                if let Some(call) = self.follow_destination(target).await? {
                    return Ok(vec![call]);
                }

                self.require_public_name(target).await?;
                let what = format!("{target} is no Service of the cluster");
                self.leave_cluster(what, target, &Resolved::Nothing).await.map(|()| Vec::new())
            }
            resolved => self.follow_address(target, &resolved).await,
        }
    }

    async fn through_upstream(&mut self, upstream: Upstream) -> Step<Vec<Call>> {
        let Upstream { name, address, port, datacenter, is_query } = upstream;
        let listener = SocketAddr::new(address, port);
        if !is_query {
            let location = datacenter
                .as_ref()
                .filter(|it| target_peer(it).is_none())
                .map(|it| format!(" in datacenter {it}"))
                .unwrap_or_default();
            let service = self.scope.short(&name);
            self.record(Check::ok(STEP, format!("{listener} is the upstream for the service {service}{location}")))?;
            return Ok(vec![Call { datacenter, ..Call::to(&name) }]);
        }
        let path = format!("/v1/query/{}/execute", encode_path(&name));
        let Some(result) = self.servers.find::<Value>(&path, &[("connect", "true")]).await? else {
            let message = format!("{listener} is the upstream for the prepared query {name}, which does not exist");
            return Err(Check::failed(STEP, message, "create the query, or correct the annotation").into());
        };
        let [service, datacenter] = ["Service", "Datacenter"].map(|field| result[field].as_str().unwrap_or_default());
        let short = self.scope.short(service);
        self.record(Check::ok(STEP, format!("{listener} is the upstream for the prepared query {name}, of {short}")))?;
        Ok(vec![Call { datacenter: Some(datacenter.to_owned()), ..Call::to(service) }])
    }

    /// A loopback address that is no upstream.
    fn within_pod(&mut self, target: &Target) -> Step<()> {
        let (default, moved) = (HTTP_PORT as u16, self.caller.config().http_port);
        let mut listeners = self.observed.listeners.iter().flatten().map(|it| it.address);
        let is_open = |it: SocketAddr| {
            Some(it.port()) == target.port && (it.ip().is_unspecified() || Some(it.ip()) == target.address())
        };
        let check = match moved {
            _ if target.port == Some(moved.unwrap_or(default)) => {
                Check::ok(STEP, format!("{target} is the sidecar's HTTP API"))
            }
            Some(port) if target.port == Some(default) => {
                let message = format!("the pod declares port {default}, so the sidecar's HTTP API has moved to {port}");
                let fix = format!("to reach that API, dial 127.0.0.1:{port}");
                let result = if listeners.any(is_open) { Outcome::Warning } else { Outcome::Failed };
                Check { result, ..Check::failed(STEP, message, fix) }
            }
            _ if listeners.any(is_open) => Check::ok(STEP, format!("{target} is a listener of the pod itself")),
            _ => route::no_listener(self.caller, self.scope, target),
        };
        self.record(check)
    }

    async fn without_redirection(&mut self, target: &Target) -> Step<()> {
        let resolved = lookup::resolve(self.cluster, target).await?;
        if matches!(resolved, Resolved::Nothing) {
            let in_kubernetes = target.kubernetes_service(self.caller.namespace());
            let named = target.consul_service().map(|name| name.mesh_name(self.scope));
            let named = named.or_else(|| in_kubernetes.map(|(name, namespace)| self.scope.mesh_name(name, namespace)));
            let mesh_services = self.mesh_services().await?;
            if let Some(service) = named.filter(|name| mesh_services.contains(name)) {
                return Err(route::bypass(self.caller, self.scope, target, &service).into());
            }
            if target.is_in_cluster() {
                let hint = self.similar_service(&target.host, &mesh_services);
                let message = format!("{} is no upstream, no mesh service and no Service{hint}", target.host);
                return Err(Check::failed(STEP, message, "correct the name, or deploy the service").into());
            }
        }
        let receivers = Receivers::find(self.cluster, target, &resolved).await?;
        let Some((receiver, _)) = receivers.sidecars().find(|(it, _)| it.datacenter == self.caller.datacenter) else {
            let message = format!("{target} is no upstream and the pod is not transparent, so the call is plain text");
            let fix = "if the target is in the mesh, declare an upstream for its service";
            self.record(Check::warning(STEP, message, fix))?;
            return receivers.check(self.cluster, self.checks).await;
        };
        let bypass = route::bypass(self.caller, self.scope, target, receiver.service());
        // A transparent pod accepts plain text only where its owner has chosen that.
        if receiver.redirect().is_none() {
            return Err(Stop::Bypassed(Box::new(bypass)));
        }
        self.record(Check { result: Outcome::Warning, ..bypass })?;
        receivers.check(self.cluster, self.checks).await
    }

    async fn follow_consul_name(&mut self, target: &Target, name: ConsulName<'_>) -> Step<Vec<Call>> {
        if self.caller.redirect().is_some_and(|rules| rules.dns_port.is_none()) {
            let message = "the pod has consul-dns turned off, so its sidecar does not resolve .consul names";
            let fix = "unless CoreDNS resolves them, remove that annotation or label";
            self.record(Check::warning(STEP, message, fix))?;
        }
        let service = name.mesh_name(self.scope);
        if name.is_virtual {
            let message =
                format!("{} is the virtual address of the service {}", target.host, self.scope.short(&service));
            self.record(Check::ok(STEP, message))?;
            return Ok(vec![Call { datacenter: target.peer().map(target_datacenter), ..Call::to(&service) }]);
        }
        if let Some(peer) = target.peer() {
            let what = format!("{target} leads to pods of the peer {peer}, which only a virtual name reaches by mTLS");
            return self.outside(what, target, &Resolved::Nothing).await.map(|()| Vec::new());
        }
        if let Some(other) = name.datacenter.filter(|it| *it != self.datacenter.spec.datacenter) {
            let what = format!("{target} leads to pods of datacenter {other}, which only an upstream reaches by mTLS");
            return self.outside(what, target, &Resolved::Nothing).await.map(|()| Vec::new());
        }
        // DNS returns the healthy instances, and the application dials one of them.
        let path = format!("/v1/health/service/{}", encode_path(&service));
        let passing: Vec<Value> = self.servers.get(&path, &[("passing", "")]).await?;
        let address =
            |entry: &Value| ["Service", "Node"].iter().find_map(|it| entry[it]["Address"].as_str()?.parse().ok());
        match passing.iter().find_map(address) {
            Some(address) => self.follow_address(target, &Resolved::Address(address, target.port)).await,
            // The next steps say why there is none.
            None => Ok(vec![Call::to(&service)]),
        }
    }

    /// Stops at a name that no Service has, unless it may be a public one.
    async fn require_public_name(&self, target: &Target) -> Step<()> {
        let member = target.kubernetes_member(self.caller.namespace()).map(|(_, name, namespace)| (name, namespace));
        let Some((name, namespace)) = target.kubernetes_service(self.caller.namespace()).or(member) else {
            return Ok(());
        };
        let (service, mesh_services) = (self.scope.mesh_name(name, namespace), self.mesh_services().await?);
        let message = format!("there is no Service {namespace}/{name}");
        if !mesh_services.contains(&service) || !target.host.starts_with(name) {
            let is_namespace = mesh_services.iter().any(|it| self.scope.namespace_of(it) == Some(namespace));
            if !target.is_in_cluster() && !is_namespace {
                return Ok(());
            }
            let hint = self.similar_service(&self.scope.short(&service), &mesh_services);
            return Err(
                Check::failed(STEP, format!("{message}{hint}"), "correct the name, or deploy the service").into()
            );
        }
        let instances = self.instances(&service, &self.datacenter.spec.datacenter, "").await?;
        let owner = instances.iter().find_map(|instance| instance.pod()).map(|(_, namespace)| namespace);
        let (message, host) = (format!("{message}, so the name does not resolve"), self.scope.virtual_host(&service));
        Err(match owner.filter(|owner| *owner == namespace) {
            // Without a selector, a Service stands for the mesh service of its name.
            Some(_) => {
                Check::failed(STEP, message, format!("dial {host}, or apply this Service")).with_manifest(&json!({
                    "apiVersion": "v1",
                    "kind": "Service",
                    "metadata": { "name": name, "namespace": namespace },
                    "spec": { "ports": [{ "port": target.port.unwrap_or(80) }] },
                }))
            }
            None => {
                let other = owner.map(|owner| format!(", or a Service of its namespace, such as {name}.{owner}"));
                Check::failed(STEP, message, format!("dial {host}{}", other.unwrap_or_default()))
            }
        }
        .into())
    }

    /// `; did you mean NAME?` for a misspelt short name, or for the same name in another namespace.
    pub(super) fn similar_service(&self, wrong: &str, mesh_services: &[String]) -> String {
        let names: Vec<String> = mesh_services.iter().map(|it| self.scope.short(it)).collect();
        match names.iter().find(|it| *it != wrong && it.split('.').next() == wrong.split('.').next()) {
            Some(namesake) => format!("; did you mean {namesake}?"),
            None => suggestion(wrong, names.iter().map(String::as_str)),
        }
    }

    /// The mesh names of the services that have a sidecar.
    pub(super) async fn mesh_services(&self) -> Result<Vec<String>> {
        let services: BTreeMap<String, IgnoredAny> = self.servers.get("/v1/catalog/services", &[]).await?;
        Ok(services.keys().filter_map(|name| name.strip_suffix("-sidecar-proxy")).map(str::to_lowercase).collect())
    }
}
