//! The step `name`: resolves the target to calls of mesh services.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Pod, Service};
use kube::Api;
use kube::api::ListParams;
use lictor_client::encode_path;
use lictor_operator::admission::{CachedService, TargetPort};
use lictor_runtime::Cidr;
use lictor_types::address_table::{HEADER_KEY, Header, Row, ServicePort, row_key};
use lictor_types::encoding::decode;
use lictor_types::gateway::VIRTUAL_NETWORK;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::route::{self, Call, STEP};
use super::target::Target;
use super::{Step, Trace};
use crate::checks::Check;
use crate::cluster::list;
use crate::output::{counted, some_of, suggestion};
use crate::sidecar::{UNFINISHED, Upstream};
use crate::{Error, Result, servers};

impl Trace<'_> {
    /// Returns no call if the target is outside the mesh.
    pub(super) async fn resolve(&mut self, target: &Target) -> Step<Vec<Call>> {
        if let Some(upstream) = route::upstream(self.caller, target) {
            return self.through_upstream(upstream).await;
        }
        if target.address().is_some_and(|address| address.is_loopback()) {
            return Err(route::no_listener(self.caller, target).into());
        }
        if self.caller.redirect().is_none() {
            return self.without_redirection(target).await;
        }
        if let Some(address) = target.address() {
            return self.follow_address(target, address, target.port, None).await;
        }
        if let Some((service, is_virtual)) = target.consul_service() {
            return self.follow_consul_name(target, service, is_virtual).await;
        }
        if let Some((name, namespace)) = target.kubernetes_pod() {
            let pod = Api::<Pod>::namespaced(self.cluster.client.clone(), namespace).get(name).await;
            let pod = pod.map_err(Error::during(format!("read the pod of {target}")))?;
            let address = address_of(&pod).ok_or_else(|| Error::new(format!("pod {name} has no address yet")))?;
            return self.follow_address(target, address, target.port, None).await;
        }
        if let Some(service) = self.kubernetes_service(target).await? {
            return self.follow_service(target, &service).await;
        }
        // Two labels are a Service with its namespace, or a public name.
        let mesh_services = self.mesh_services().await?;
        let in_cluster = target.kubernetes_service(self.caller.namespace());
        match in_cluster
            .filter(|(name, _)| target.host.split('.').count() != 2 || mesh_services.iter().any(|it| it == name))
        {
            Some((name, namespace)) => Err(self.no_service(name, namespace, target.port, &mesh_services).await?.into()),
            None => self.outside(format!("{target} is no Service of the cluster")).await,
        }
    }

    async fn through_upstream(&mut self, upstream: Upstream) -> Step<Vec<Call>> {
        let Upstream { name, address, port, datacenter, is_query } = upstream;
        let listener = SocketAddr::new(address, port);
        if !is_query {
            let location = datacenter.as_ref().map(|it| format!(" in datacenter {it}")).unwrap_or_default();
            self.record(Check::ok(STEP, format!("{listener} is the upstream for the service {name}{location}")))?;
            return Ok(vec![Call { datacenter, ..Call::to(&name) }]);
        }
        let path = format!("/v1/query/{}/execute", encode_path(&name));
        let Some(result) = self.servers.find::<Value>(&path, &[("connect", "true")]).await? else {
            let message = format!("{listener} is the upstream for the prepared query {name}, which does not exist");
            return Err(Check::failed(STEP, message, "create the query, or correct the annotation").into());
        };
        let [service, datacenter] = ["Service", "Datacenter"].map(|field| result[field].as_str().unwrap_or_default());
        self.record(Check::ok(
            STEP,
            format!("{listener} is the upstream for the prepared query {name}, of {service}"),
        ))?;
        Ok(vec![Call { datacenter: Some(datacenter.to_owned()), ..Call::to(service) }])
    }

    async fn without_redirection(&mut self, target: &Target) -> Step<Vec<Call>> {
        let in_kubernetes = target.kubernetes_service(self.caller.namespace()).map(|(name, _)| name);
        let name = target.consul_service().map(|(name, _)| name).or(in_kubernetes);
        let mesh_services = self.mesh_services().await?;
        match name.filter(|name| mesh_services.iter().any(|it| it == name)) {
            Some(service) => Err(route::bypass(self.caller, target, service).into()),
            None if target.host.contains(['.', ':']) || self.kubernetes_service(target).await?.is_some() => {
                let message =
                    format!("{target} is no upstream and the pod is not transparent, so the call is plain text");
                let fix = "if the target is in the mesh, declare an upstream for its service";
                self.record(Check::warning(STEP, message, fix)).map(|()| Vec::new())
            }
            None => {
                let hint = suggestion(&target.host, mesh_services.iter().map(String::as_str));
                let message = format!("{} is no upstream, no mesh service and no Service{hint}", target.host);
                Err(Check::failed(STEP, message, "correct the name, or deploy the service").into())
            }
        }
    }

    async fn follow_consul_name(&mut self, target: &Target, service: &str, is_virtual: bool) -> Step<Vec<Call>> {
        if self.caller.redirect().is_some_and(|rules| rules.dns_port.is_none()) {
            let message = "the pod has consul-dns turned off, so its sidecar does not resolve .consul names";
            self.record(Check::warning(
                STEP,
                message,
                "unless CoreDNS resolves them, remove that annotation or label",
            ))?;
        }
        if is_virtual {
            self.record(Check::ok(STEP, format!("{} is the virtual address of the service {service}", target.host)))?;
            return Ok(vec![Call::to(service)]);
        }
        if let Some(other) = target.consul_datacenter().filter(|name| *name != self.datacenter.spec.datacenter) {
            return self
                .outside(format!(
                    "{target} leads to pods of datacenter {other}, which only an upstream reaches by mTLS"
                ))
                .await;
        }
        // DNS returns the healthy instances, and the application dials one of them.
        let path = format!("/v1/health/service/{}", encode_path(service));
        let passing: Vec<Value> = self.servers.get(&path, &[("passing", "")]).await?;
        let address =
            |entry: &Value| ["Service", "Node"].iter().find_map(|it| entry[it]["Address"].as_str()?.parse().ok());
        match passing.iter().find_map(address) {
            Some(address) => self.follow_address(target, address, target.port, None).await,
            // The next steps say why there is none.
            None => Ok(vec![Call::to(service)]),
        }
    }

    async fn follow_service(&mut self, target: &Target, service: &CachedService) -> Step<Vec<Call>> {
        let (name, ports) = (format!("{}/{}", service.namespace, service.name), &service.ports);
        if !service.is_headless && service.cluster_ips.is_empty() {
            return self.outside(format!("Service {name} is an ExternalName")).await;
        }
        if service.is_headless {
            let only_port = match &ports[..] {
                [only] => Some(&only.target),
                _ => None,
            };
            let port = match (target.port, only_port) {
                (None, Some(TargetPort::Number(number))) => Some(*number),
                (port, _) => port,
            };
            return match self.selected_pods(service).await?.iter().find_map(address_of) {
                Some(address) => self.follow_address(target, address, port, None).await,
                None => Err(no_pods(&name, Some(service)).into()),
            };
        }
        let listed = some_of(ports.iter().map(|it| it.port));
        let port = match (target.port, &ports[..]) {
            (Some(port), _) if ports.iter().any(|it| it.port == port) => port,
            (None, [only]) => only.port,
            (None, [_, ..]) => {
                return Err(
                    Error::new(format!("Service {name} has the ports {listed}: name one, as {target}:PORT")).into()
                );
            }
            (port, _) => {
                let message = format!("Service {name} has no TCP port {}; it has [{listed}]", port.unwrap_or_default());
                return Err(
                    Check::failed(STEP, message, "dial one of its ports, or add this one to the Service").into()
                );
            }
        };
        self.follow_address(target, service.cluster_ips[0], Some(port), Some(service)).await
    }

    /// Follows the address table, as the sidecar does. `service` is the Service that has the address, if known.
    async fn follow_address(
        &mut self,
        target: &Target,
        address: IpAddr,
        port: Option<u16>,
        service: Option<&CachedService>,
    ) -> Step<Vec<Call>> {
        let dialled = Target { host: address.to_string(), port };
        let what = match service {
            Some(service) => format!("Service {}/{} ({dialled})", service.namespace, service.name),
            None if dialled.host == target.host => dialled.to_string(),
            None => format!("{} ({dialled})", target.host),
        };
        if self.is_excluded(address, port) {
            let message = format!("{what} is excluded from redirection, so the call bypasses the mesh");
            let fix =
                "if the target is in the mesh, remove it from the pod's transparent-proxy-exclude-outbound annotations";
            return self.record(Check::warning(STEP, message, fix)).map(|()| Vec::new());
        }
        match self.row(address).await? {
            Some(Row::Service(ports)) => self.follow_endpoints(&what, &ports, port, service).await,
            Some(Row::NamedService(name)) => {
                self.record(Check::ok(STEP, format!("{what} stands for the mesh service {name}")))?;
                Ok(vec![Call::to(name.as_str())])
            }
            Some(Row::Pod(pod)) => match route::to_pod(&pod, port) {
                Some(call) => {
                    self.record(Check::ok(STEP, format!("{what} is a pod of the service {}", call.service)))?;
                    Ok(vec![call])
                }
                None => {
                    let ports = pod.services.iter().map(|it| it.port).chain(pod.extra_ports.iter().map(|it| it.port));
                    let message = format!("{what} is a pod of the mesh, but its mesh ports are [{}]", some_of(ports));
                    Err(Check::failed(
                        STEP,
                        message,
                        "dial one of those, or select the pod with a Service for this port",
                    )
                    .into())
                }
            },
            Some(Row::PlainService | Row::PlainPod) => self.outside(format!("{what} is outside the mesh")).await,
            None => self.without_row(&what, address, service.is_some()).await,
        }
    }

    async fn without_row(&mut self, what: &str, address: IpAddr, is_service: bool) -> Step<Vec<Call>> {
        let header: Option<Header> = self.raw_key(HEADER_KEY).await?.and_then(|bytes| decode(&bytes).ok());
        let holds =
            |ranges: &[String]| ranges.iter().any(|range| range.parse().is_ok_and(|it: Cidr| it.holds(address)));
        let message = match header {
            None => "there is no address table, or the ACL token cannot read it".to_owned(),
            Some(header) if is_service || holds(&header.service_ranges) => {
                format!("{what} is not in the address table")
            }
            Some(header)
                if matches!(address, IpAddr::V4(it) if it >= VIRTUAL_NETWORK) && !holds(&header.pod_ranges) =>
            {
                return Err(Error::new(format!("{what} is a virtual IP: name it as SERVICE.virtual.consul")).into());
            }
            Some(_) => return self.outside(format!("{what} is outside the mesh")).await,
        };
        let fix = "check that the Service exists, that the operator runs and that the datacenter is not paused";
        Err(Check::failed(STEP, message, fix).with_command(self.datacenter.command("doctor")).into())
    }

    async fn follow_endpoints(
        &mut self,
        what: &str,
        ports: &[ServicePort],
        port: Option<u16>,
        service: Option<&CachedService>,
    ) -> Step<Vec<Call>> {
        let Some(port) = ports.iter().find(|it| port.is_none_or(|port| port == it.port)) else {
            let message = format!("{what} has no such TCP port; it has [{}]", some_of(ports.iter().map(|it| it.port)));
            return Err(Check::failed(STEP, message, "dial one of its ports, or add this one to the Service").into());
        };
        let (calls, plain) = route::through_service(port);
        if !calls.is_empty() {
            let names = some_of(calls.iter().map(|call| &call.service));
            self.record(Check::ok(STEP, format!("{what} leads to the mesh service {names}")))?;
        }
        if plain > 0 {
            self.outside(format!("{what} has {} outside the mesh", counted(plain, "ready pod"))).await?;
        } else if calls.is_empty() {
            self.record(Check::ok(STEP, format!("{what} is in the address table")))?;
            return Err(no_pods(what, service).into());
        }
        Ok(calls)
    }

    /// A call that leaves in plain text, unless the mesh forbids that.
    async fn outside(&mut self, what: String) -> Step<Vec<Call>> {
        let mesh: Option<Value> = self.servers.find("/v1/config/mesh/mesh", &[]).await?;
        self.record(match mesh.is_some_and(|mesh| mesh["TransparentProxy"]["MeshDestinationsOnly"] == true) {
            true => Check::failed(
                STEP,
                format!("{what}, and the Mesh resource sets meshDestinationsOnly"),
                "add the target to the mesh, or exclude it with the annotation transparent-proxy-exclude-outbound-cidrs",
            ),
            false => Check::warning(
                STEP,
                format!("{what}, so the call is plain text and no intention applies"),
                "if the target should be in the mesh, give its pods the annotation lictor.dev/inject: \"true\"",
            ),
        })?;
        Ok(Vec::new())
    }

    /// The finding for a name that does not resolve.
    async fn no_service(
        &self,
        name: &str,
        namespace: &str,
        port: Option<u16>,
        mesh_services: &[String],
    ) -> Result<Check> {
        let message = format!("there is no Service {namespace}/{name}");
        if !mesh_services.iter().any(|it| it == name) {
            let hint = suggestion(name, mesh_services.iter().map(String::as_str));
            return Ok(Check::failed(STEP, format!("{message}{hint}"), "correct the name, or deploy the service"));
        }
        let backend = self.instances(name, &self.datacenter.spec.datacenter, "").await?;
        let owner = backend.iter().find_map(|instance| instance.pod()).map(|(_, namespace)| namespace);
        let message = format!("{message}, so the name does not resolve");
        Ok(match owner.filter(|owner| *owner == namespace) {
            // Without a selector, a Service stands for the mesh service of its name.
            Some(_) => Check::failed(STEP, message, format!("dial {name}.virtual.consul, or apply this Service"))
                .with_manifest(&json!({
                    "apiVersion": "v1",
                    "kind": "Service",
                    "metadata": { "name": name, "namespace": namespace },
                    "spec": { "ports": [{ "port": port.unwrap_or(80) }] },
                })),
            None => {
                let other = owner.map(|owner| format!(", or a Service of its namespace, such as {name}.{owner}"));
                Check::failed(STEP, message, format!("dial {name}.virtual.consul{}", other.unwrap_or_default()))
            }
        })
    }

    fn is_excluded(&self, address: IpAddr, port: Option<u16>) -> bool {
        let holds =
            |range: &String| range.parse() == Ok(address) || range.parse().is_ok_and(|it: Cidr| it.holds(address));
        self.caller.redirect().is_some_and(|rules| {
            port.is_some_and(|port| rules.exclude_outbound_ports.contains(&port))
                || rules.exclude_outbound_cidrs.iter().any(holds)
        })
    }

    /// The row of the address table that the sidecars have.
    pub(super) async fn row(&self, address: IpAddr) -> Result<Option<Row>> {
        let decoded = self.raw_key(&row_key(address)).await?.map(|bytes| decode(&bytes));
        decoded.transpose().map_err(Error::during("decode the address table, which may be newer than this plugin"))
    }

    async fn raw_key(&self, key: &str) -> Result<Option<Vec<u8>>> {
        match self.servers.client.get_bytes(&format!("/v1/kv/{}", encode_path(key)), &[("raw", "")]).await {
            Err(error) if error.is_not_found() => Ok(None),
            read => Ok(Some(read.map_err(servers::failed("read the address table"))?.0.to_vec())),
        }
    }

    /// The names of the services that have a sidecar.
    pub(super) async fn mesh_services(&self) -> Result<Vec<String>> {
        let services: BTreeMap<String, IgnoredAny> = self.servers.get("/v1/catalog/services", &[]).await?;
        Ok(services.keys().filter_map(|name| name.strip_suffix("-sidecar-proxy")).map(str::to_lowercase).collect())
    }

    async fn kubernetes_service(&self, target: &Target) -> Result<Option<CachedService>> {
        let Some((name, namespace)) = target.kubernetes_service(self.caller.namespace()) else { return Ok(None) };
        let service = Api::<Service>::namespaced(self.cluster.client.clone(), namespace).get_opt(name).await;
        Ok(service
            .map_err(Error::during(format!("read Service {namespace}/{name}")))?
            .as_ref()
            .map(CachedService::from))
    }

    async fn selected_pods(&self, service: &CachedService) -> Result<Vec<Pod>> {
        if service.selector.is_empty() {
            return Ok(Vec::new());
        }
        let params = ListParams::default().labels(&selector(service)).fields(UNFINISHED);
        list(&Api::<Pod>::namespaced(self.cluster.client.clone(), &service.namespace), params, "pods").await
    }
}

fn no_pods(what: &str, service: Option<&CachedService>) -> Check {
    let check = Check::failed(
        "endpoints",
        format!("{what} has no ready pod"),
        "compare its selector with the pods' labels and readiness",
    );
    match service.filter(|service| !service.selector.is_empty()) {
        Some(service) => {
            check.with_command(format!("kubectl -n {} get pods -l {}", service.namespace, selector(service)))
        }
        None => check,
    }
}

fn selector(service: &CachedService) -> String {
    service.selector.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

fn address_of(pod: &Pod) -> Option<IpAddr> {
    pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()
}
