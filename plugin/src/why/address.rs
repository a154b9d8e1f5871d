//! Follows a dialled address through the address table, as a transparent sidecar does.

use std::net::{IpAddr, SocketAddr};

use lictor_client::encode_path;
use lictor_operator::admission::CachedService;
use lictor_proxy::outbound::{AddressFacts, Transport};
use lictor_runtime::Cidr;
use lictor_types::address_table::{HEADER_KEY, Header, MeshPod, Row, RowOptions, ServicePort, row_key};
use lictor_types::encoding::decode;
use lictor_types::gateway::VIRTUAL_NETWORK;
use lictor_types::policy::{Listed, Mesh};

use super::lookup::{self, Resolved};
use super::observed::EXAMINED_MAX;
use super::plain::Receivers;
use super::route::{self, Call, STEP};
use super::target::Target;
use super::{Step, Trace, failures};
use crate::checks::Check;
use crate::output::{counted, some_of};
use crate::{Error, Result, pods, servers};

/// The address that the application connects to.
struct Dialled<'a> {
    target: &'a Target,
    address: IpAddr,
    port: Option<u16>,
    /// The Service that has the address, if it was dialled by name.
    service: Option<&'a CachedService>,
    /// Its description in messages.
    what: String,
}

impl<'a> Dialled<'a> {
    fn new(target: &'a Target, resolved: &'a Resolved) -> Option<Self> {
        let (address, port, service) = match resolved {
            Resolved::Service(service, port) => (*service.cluster_ips.first()?, Some(*port), Some(&**service)),
            Resolved::Address(address, port) => (*address, *port, None),
            Resolved::Nothing => return None,
        };
        let socket = Target { host: address.to_string(), port };
        let what = match service {
            Some(service) => format!("Service {}/{} ({socket})", service.namespace, service.name),
            None if socket.host == target.host => socket.to_string(),
            None => format!("{} ({socket})", target.host),
        };
        Some(Self { target, address, port, service, what })
    }
}

impl Trace<'_> {
    pub(super) async fn follow_address(&mut self, target: &Target, resolved: &Resolved) -> Step<Vec<Call>> {
        let dialled = Dialled::new(target, resolved).ok_or_else(|| Error::new(format!("{target} has no address")))?;
        let Dialled { address, port, what, .. } = &dialled;
        if let Some(reason) = self.exclusion(*address, *port) {
            let message = format!("{what} is excluded from redirection by its {reason}, so the call bypasses the mesh");
            let fix = "if the target is in the mesh, correct the pod's transparent-proxy-exclude annotations";
            self.record(Check::warning(STEP, message, fix))?;
            Receivers::find(self.cluster, target, resolved).await?.check(self.cluster, self.checks).await?;
            return Ok(Vec::new());
        }
        if pods::addresses(&self.caller.pod).any(|own| own == *address) {
            self.record(Check::ok(STEP, format!("{what} is the pod itself, which is not redirected")))?;
            return Ok(Vec::new());
        }
        let row = self.row(*address).await?;
        if let (Some(scope), Some(port)) = (row.as_ref().and_then(|(_, options)| options.route_scope.as_ref()), *port)
            && let Some(calls) = self.follow_service_routes(scope, (target, port), what).await?
        {
            return Ok(calls);
        }
        let mut calls = match row {
            Some((Row::Service(ports), options)) => self.follow_endpoints(&dialled, ports, &options).await?,
            Some((Row::NamedService(name), _)) => {
                let message = format!("{what} stands for the mesh service {}", self.scope.short(name.as_str()));
                self.record(Check::ok(STEP, message))?;
                vec![Call::to(name.as_str())]
            }
            Some((Row::Pod(pod), options)) => {
                let call = self.call_of_pod(&pod, &options, *port).await?;
                match &call {
                    Some(call) => {
                        let service = self.scope.short(&call.service);
                        self.record(Check::ok(STEP, format!("{what} is a pod of the service {service}")))?;
                    }
                    None => {
                        let what = format!("{what} is a pod of the mesh, but that port is not reached by mTLS");
                        self.outside(what, target, resolved).await?;
                    }
                }
                Vec::from_iter(call)
            }
            row => {
                if row.is_none() {
                    self.require_foreign_address(&dialled).await?;
                }
                if let Some(call) = self.follow_destination(target).await? {
                    return Ok(vec![call]);
                }

                self.leave_cluster(format!("{what} is outside the mesh"), target, resolved).await?;
                Vec::new()
            }
        };
        for call in &mut calls {
            (call.dialled_address, call.dialled_port) = (Some(*address), *port);
        }
        Ok(calls)
    }

    /// A call that the sidecar forwards in plain text, unless the mesh forbids that.
    pub(super) async fn outside(&mut self, what: String, target: &Target, resolved: &Resolved) -> Step<()> {
        if self.is_mesh_only().await? {
            let fix = "add the target to the mesh, allow it by an EgressPolicy of an admin namespace, or exclude it with \
                       the annotation transparent-proxy-exclude-outbound-cidrs";
            return Err(
                Check::failed(STEP, format!("{what}, and the Mesh resource sets meshDestinationsOnly"), fix).into()
            );
        }
        let receivers = Receivers::find(self.cluster, target, resolved).await?;
        let what = receivers.entry.as_ref().map_or(what, |entry| format!("{target} is {entry}"));
        let fix = match receivers.sidecars().next() {
            Some(_) => "for mTLS, dial the name of a Service that selects the pod, and restart pods of older releases",
            None => "if the target should be in the mesh, give its pods the annotation lictor.dev/inject: \"true\"",
        };
        self.record(Check::warning(STEP, format!("{what}, so the call is plain text and no intention applies"), fix))?;
        receivers.check(self.cluster, self.checks).await?;
        let dialled = Dialled::new(target, resolved);
        let (address, port) = dialled.map_or((None, target.port), |it| (Some(it.address), it.port));
        failures::check_plain(self.observed, address, port).map_or(Ok(()), |check| self.record(check))
    }

    pub(super) async fn is_mesh_only(&self) -> Result<bool> {
        let mesh: Option<Listed<Mesh>> = self.servers.find("/v1/config/mesh/mesh", &[]).await?;

        Ok(mesh.is_some_and(|mesh| mesh.transparent_proxy.mesh_destinations_only))
    }

    /// The call to a mesh pod's own address, if it uses mTLS. Without a port, the main one is meant.
    async fn call_of_pod(&self, pod: &MeshPod, options: &RowOptions, port: Option<u16>) -> Result<Option<Call>> {
        let Some(number) = port.or(pod.services.first().map(|main| main.port)) else { return Ok(None) };
        let mut facts = AddressFacts::default();
        facts.listed = Some((pod, options));
        loop {
            match facts.transport(number) {
                Transport::Mesh(address, service) => {
                    let mut call = Call::to_pod(address, &service, port);
                    call.is_port_named &= pod.service_at(number).is_some();
                    return Ok(Some(call));
                }
                Transport::NeedsAnyPort(address, service) => {
                    facts.accepts_any_port = Some(self.both_accept_any_port(service.name.as_str(), address).await?);
                }
                // The row was just read, so the catalog would confirm it.
                _ => return Ok(None),
            }
        }
    }

    /// The caller counts too: a sidecar that does not accept every port does not dial them by mTLS either.
    async fn both_accept_any_port(&self, service: &str, pod: IpAddr) -> Result<bool> {
        let Some(own_address) = pods::addresses(&self.caller.pod).next() else { return Ok(false) };
        for (name, address) in [(service, pod), (self.caller.service(), own_address)] {
            if !self.instance_at(name, address).await?.is_some_and(|it| it.accepts_any_port()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stops at an address without a row that should have one.
    async fn require_foreign_address(&self, Dialled { address, service, what, .. }: &Dialled<'_>) -> Step<()> {
        let header: Option<Header> = self.raw_key(HEADER_KEY).await?.and_then(|bytes| decode(&bytes).ok());
        let holds =
            |ranges: &[String]| ranges.iter().any(|range| range.parse().is_ok_and(|it: Cidr| it.holds(*address)));
        let message = match header {
            None => "there is no address table, or the ACL token cannot read it".to_owned(),
            Some(header) if service.is_some() || holds(&header.service_ranges) => {
                format!("{what} is not in the address table")
            }
            Some(header)
                if matches!(address, IpAddr::V4(it) if *it >= VIRTUAL_NETWORK) && !holds(&header.pod_ranges) =>
            {
                return Err(Error::new(format!("{what} is a virtual IP: name it as SERVICE.virtual.consul")).into());
            }
            Some(_) => return Ok(()),
        };
        let fix = "check that the Service exists, that the operator runs and that the datacenter is not paused";
        Err(Check::failed(STEP, message, fix).with_command(self.datacenter.command("doctor")).into())
    }

    async fn follow_endpoints(
        &mut self,
        dialled: &Dialled<'_>,
        ports: Vec<ServicePort>,
        options: &RowOptions,
    ) -> Step<Vec<Call>> {
        let Dialled { target, port, service, what, .. } = dialled;
        let listed = some_of(ports.iter().map(|it| it.port));
        let fallback = || ports.iter().find(|it| Some(it.port) == options.fallback_port);
        let Some(mut port) = ports.iter().find(|it| port.is_none_or(|port| port == it.port)).or_else(fallback).cloned()
        else {
            let message = format!("{what} has no such TCP port; it has [{listed}]");
            return Err(Check::failed(STEP, message, "dial one of its ports, or add this one to the Service").into());
        };
        let node = self.caller.pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        if let (Some(node), Some(by_node)) = (node, &options.endpoints_by_node) {
            let Some(local) = by_node.get(node).filter(|local| !local.is_empty()) else {
                let message = format!("{what} has internalTrafficPolicy: Local, and no pod on the node {node}");
                return Err(Check::failed("endpoints", message, "run a pod on that node, or remove the policy").into());
            };
            for addresses in port.groups.iter_mut().flat_map(|group| [&mut group.ready, &mut group.unready]) {
                addresses.retain(|address| local.contains(address));
            }
        }
        let (mut calls, unlisted) = route::through_service(&port);
        // The catalog alone decides which instances such a Service reaches.
        for call in calls.iter_mut().filter(|call| options.selects_all && !call.is_direct) {
            call.addresses = None;
        }
        let mut plain: Vec<SocketAddr> = unlisted.iter().skip(EXAMINED_MAX).copied().collect();
        // The row of such an endpoint decides how it is reached.
        for endpoint in unlisted.into_iter().take(EXAMINED_MAX).rev() {
            let call = match self.row(endpoint.ip()).await? {
                Some((Row::Pod(pod), options)) => self.call_of_pod(&pod, &options, Some(endpoint.port())).await?,
                _ => None,
            };
            match call {
                Some(call) if calls.iter().any(|it| it.service == call.service) => {}
                Some(call) => calls.push(call),
                None => plain.insert(0, endpoint),
            }
        }
        if !calls.is_empty() {
            let names = some_of(calls.iter().map(|call| self.scope.short(&call.service)));
            self.record(Check::ok(STEP, format!("{what} leads to the mesh service {names}")))?;
        }
        if let Some(first) = plain.first() {
            let what = format!("{what} has {} outside the mesh", counted(plain.len(), "ready pod"));
            self.outside(what, target, &Resolved::Address(first.ip(), Some(first.port()))).await?;
        } else if calls.is_empty() {
            self.record(Check::ok(STEP, format!("{what} is in the address table")))?;
            return Err(lookup::no_pods(what, *service).into());
        }
        Ok(calls)
    }

    /// What exempts the call from redirection.
    fn exclusion(&self, address: IpAddr, port: Option<u16>) -> Option<&'static str> {
        let rules = self.caller.redirect()?;
        let holds =
            |range: &String| range.parse() == Ok(address) || range.parse().is_ok_and(|it: Cidr| it.holds(address));
        let is_exempt = |uid: Option<i64>| rules.exclude_uids.iter().any(|it| Some(i64::from(*it)) == uid);
        let reasons = [
            ("port", port.is_some_and(|port| rules.exclude_outbound_ports.contains(&port))),
            ("address", rules.exclude_outbound_cidrs.iter().any(holds)),
            ("caller's user", pods::users(&self.caller.pod).all(|(_, uid)| is_exempt(uid))),
        ];
        reasons.into_iter().find(|(_, applies)| *applies).map(|(reason, _)| reason)
    }

    /// The row of the address table that the sidecars have.
    pub(super) async fn row(&self, address: IpAddr) -> Result<Option<(Row, RowOptions)>> {
        let decoded =
            self.raw_key(&row_key(address)).await?.map(|it| decode(&it).map(|row| (row, RowOptions::of(&it))));
        decoded.transpose().map_err(Error::during("decode the address table, which may be newer than this plugin"))
    }

    async fn raw_key(&self, key: &str) -> Result<Option<Vec<u8>>> {
        match self.servers.client.get_bytes(&format!("/v1/kv/{}", encode_path(key)), &[("raw", "")]).await {
            Err(error) if error.is_not_found() => Ok(None),
            read => Ok(Some(read.map_err(servers::failed("read the address table"))?.0.to_vec())),
        }
    }
}
