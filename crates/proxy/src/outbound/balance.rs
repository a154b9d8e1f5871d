//! Chooses an endpoint: failover across targets, then locality, then the load balancing policy.
//!
//! Three mechanisms take an endpoint out, and none of them takes out the last.
//!
//! - A failed connect *suspends* it briefly.
//! - Consecutive failures *eject* it, as the upstream's `PassiveHealthCheck` says.
//! - The default balancer *avoids* it while it [fails or hangs](vitals) and the others do not. That causes no failover.
//!
//! An endpoint is *unheard* if only the servers have lost contact with it. It keeps its weight while it responds to a probe.

mod consistent;
mod outlier;
mod policy;
mod results;
mod scoring;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod twin;
mod vitals;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lictor_peering::mesh::{PeerTarget, target_key};
use lictor_proxy_config::{self as plan, Balancing, OutlierDetection};
use lictor_runtime::Rng;
use lictor_types::direct_ports::DirectPorts;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::access::{Access, Way};
use super::affinity::Affinity;
use super::hash;
use super::limits::Limiter;
use super::port_choice::DirectPort;
use crate::http::pool::{APPLICATION_IDLE, MESH_IDLE, Pool};
use crate::telemetry::EdgeMetrics;
use outlier::Outlier;
pub(crate) use outlier::OutlierPolicy;
use policy::Policy;
pub(crate) use scoring::{Scoring, Waiting};
use vitals::Vitals;
pub(crate) use vitals::{Symptom, Wait};

/// How long a failed endpoint is suspended: roughly the time for its health check to fail and reach the catalog.
pub(crate) const SUSPENSION: Duration = Duration::from_secs(5);

/// An upstream instance, with its load, health and connections. It outlives changes of the plan.
pub struct Endpoint {
    address: Arc<str>,
    /// `None` for a hostname.
    socket_address: Option<SocketAddr>,
    /// How the endpoint of a route table is reached. `None` is mTLS to the service of its target.
    access: Option<Arc<Access>>,
    load: AtomicUsize,
    health: Mutex<Health>,
    pool: OnceLock<Arc<Pool>>,
    /// The HTTP connections to each of its application's other ports. The address table bounds their number.
    port_pools: Mutex<Vec<(u16, Arc<Pool>)>>,
    /// Cleared when a handshake has failed for that offer.
    is_offered_reuse: AtomicBool,
    direct: Mutex<Direct>,
}

/// Where an instance accepts mTLS besides its address.
#[derive(Default)]
struct Direct {
    ports: Option<DirectPorts>,
    is_advertised: bool,
    /// The port of the last connection that succeeded, unless it was the main port.
    admitted: Option<u16>,
}

#[derive(Default)]
struct Health {
    suspended_until: Option<Instant>,
    /// Set while a probe runs.
    silence: Option<Silence>,
    is_unheard: bool,
    outlier: Outlier,
    /// Those of the main port.
    vitals: Vitals,
    /// Those of each other port that has had HTTP calls. The address table bounds their number.
    port_vitals: Vec<(u16, Vitals)>,
}

/// What is known about an endpoint that has not responded to a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Silence {
    /// A later attempt overtook it. Calls without affinity prefer the other endpoints of its target.
    Slow,
    /// An attempt has timed out. It stays suspended.
    Lost,
}

impl Health {
    fn is_suspended(&self, now: Instant) -> bool {
        self.silence == Some(Silence::Lost) || self.suspended_until.is_some_and(|until| now < until)
    }

    /// The vitals of `port`, or else of the main port. Creates none, because a TCP call may name any port.
    fn existing_vitals(&mut self, port: Option<u16>) -> Option<&mut Vitals> {
        let Some(port) = port else { return Some(&mut self.vitals) };

        self.port_vitals.iter_mut().find(|(number, _)| *number == port).map(|(_, vitals)| vitals)
    }

    /// The vitals of `port`, or else of the main port.
    fn vitals_mut(&mut self, port: Option<u16>) -> &mut Vitals {
        let Some(port) = port else { return &mut self.vitals };

        let index = self.port_vitals.iter().position(|(number, _)| *number == port).unwrap_or_else(|| {
            self.port_vitals.push((port, Vitals::default()));
            self.port_vitals.len() - 1
        });
        &mut self.port_vitals[index].1
    }
}

/// A connection or request that counts as load of its endpoint until it is dropped.
pub(crate) struct Load(Arc<Endpoint>);

/// A resolver's targets, in failover order.
pub(crate) struct Backend {
    /// Never empty.
    pub(crate) targets: Vec<Target>,
    pub(crate) connect_timeout: Duration,
    pub(crate) limiter: Arc<Limiter>,
}

/// The healthy endpoints of a service or subset in one datacenter.
pub(crate) struct Target {
    pub(crate) id: TargetId,
    /// The name in metrics and logs: `SERVICE`, `SUBSET.SERVICE` or `SERVICE.PEER.peer`.
    pub(crate) name: Arc<str>,
    /// The number of instances that the catalog reports as unhealthy.
    pub(crate) unhealthy: usize,
    /// Its metrics, once it has had traffic.
    pub(crate) edge: OnceLock<Arc<EdgeMetrics>>,
    /// Whether its endpoints are of several mesh services, or only some are in the mesh.
    pub(crate) is_mixed: bool,
    members: Vec<Member>,
    /// Whether no call has started the probes of its unheard endpoints yet.
    needs_probes: AtomicBool,
    policy: Policy,
    outliers: OutlierPolicy,
}

/// What connections to a target authenticate and name. Endpoints are shared only between targets with equal ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TargetId {
    /// Empty for a target that is not one mesh service.
    pub(crate) service: String,
    pub(crate) subset: String,
    pub(crate) datacenter: String,
    pub(crate) sni: String,
    /// Set for a service of a peered cluster.
    pub(crate) peer: Option<Arc<PeerTarget>>,
}

#[derive(Clone)]
struct Member {
    endpoint: Arc<Endpoint>,
    weight: u32,
    priority: u8,
}

/// The constraints on one choice.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pick<'a> {
    /// Endpoints that must not be chosen.
    pub(crate) excluded: &'a [Arc<Endpoint>],
    /// Endpoints that are chosen only if their target has no other.
    pub(crate) avoided: &'a [Arc<Endpoint>],
    /// If set, only these addresses are chosen. Sorted.
    pub(crate) within: Option<&'a [SocketAddr]>,
    /// If set, other addresses are chosen only if none of these is available. Sorted.
    pub(crate) preferred: Option<&'a [SocketAddr]>,
    /// The request's hash.
    pub(crate) hash: Option<u64>,
    /// The session that the choice continues, unless the request has a hash.
    pub(crate) affinity: Option<&'a Affinity>,
    /// If set, only endpoints on this host are chosen.
    pub(crate) host: Option<IpAddr>,
    /// The application's port, unless it is the main port. An endpoint is avoided only where it has done badly.
    pub(crate) port: Option<u16>,
    /// Whether ejected endpoints are chosen too. Ejection covers the main port only.
    pub(crate) ignores_ejection: bool,
}

impl Pick<'_> {
    /// Whether the call belongs to one instance, by its hash or its session.
    pub(crate) fn has_affinity(&self) -> bool {
        self.hash.is_some() || self.affinity.is_some()
    }
}

impl Endpoint {
    /// An instance at `address` (`host:port`), with no load yet.
    pub fn new(address: String) -> Self {
        let socket_address = address.parse().ok();
        Self {
            address: address.into(),
            socket_address,
            access: None,
            load: AtomicUsize::new(0),
            health: Mutex::default(),
            pool: OnceLock::new(),
            port_pools: Mutex::default(),
            is_offered_reuse: AtomicBool::new(true),
            direct: Mutex::default(),
        }
    }

    /// An endpoint of a route table.
    pub(super) fn with_access(address: String, access: Arc<Access>) -> Self {
        Self { access: Some(access), ..Self::new(address) }
    }

    pub(super) fn access(&self) -> Option<&Arc<Access>> {
        self.access.as_ref()
    }

    /// `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// `host:port`, for retaining.
    pub(crate) fn shared_address(&self) -> &Arc<str> {
        &self.address
    }

    /// Its pooled connections.
    pub(crate) fn pool(&self) -> &Arc<Pool> {
        // The sidecar of a route table's endpoint may relay bytes, and then the application's own timeout applies.
        self.pool.get_or_init(|| Pool::new(if self.access.is_some() { APPLICATION_IDLE } else { MESH_IDLE }))
    }

    /// Its pooled HTTP connections to `port`, or else to the main port.
    #[inline]
    pub(super) fn http_pool(&self, port: Option<u16>) -> Arc<Pool> {
        let Some(port) = port else { return Arc::clone(self.pool()) };

        let mut pools = self.port_pools.lock();
        if let Some((_, pool)) = pools.iter().find(|(number, _)| *number == port) {
            return Arc::clone(pool);
        }
        // An older sidecar may relay bytes, and then the application's own timeout applies. A connection to one that
        // reads HTTP stays longer.
        let pool = Pool::new(APPLICATION_IDLE);
        pools.push((port, Arc::clone(&pool)));
        pool
    }

    /// The application's port at which it accepts mTLS for a call to `port`, or else to the main port.
    pub(super) fn direct_port(&self, port: Option<u16>) -> Option<DirectPort> {
        let direct = self.direct.lock();
        let number = direct.ports.as_ref()?.for_call(port)?;

        Some(DirectPort { number, is_advertised: direct.is_advertised })
    }

    pub(super) fn set_direct_ports(&self, ports: Option<&DirectPorts>, is_advertised: bool) {
        let mut direct = self.direct.lock();
        direct.ports = ports.cloned();
        direct.is_advertised = is_advertised;
    }

    /// Records that the network has admitted a connection for `port`, or else for the main port.
    pub(super) fn admitted_at(&self, port: Option<u16>) {
        self.direct.lock().admitted = port;
    }

    /// The port that a probe names, and the one that it may dial. A NetworkPolicy may block the main port alone, which
    /// must not make the instance look lost.
    pub(super) fn probed_ports(&self) -> (Option<u16>, Option<DirectPort>) {
        let (port, direct) = match self.access.as_ref().map(|access| &access.way) {
            Some(Way::Mesh(ports)) => (ports.named, ports.direct),
            _ => {
                let admitted = self.direct.lock().admitted;
                (admitted, self.direct_port(admitted))
            }
        };

        (port.filter(|_| direct.is_some()), direct)
    }

    pub(super) fn is_offered_reuse(&self) -> bool {
        self.is_offered_reuse.load(Ordering::Relaxed)
    }

    pub(super) fn stop_offering_reuse(&self) {
        self.is_offered_reuse.store(false, Ordering::Relaxed);
    }

    /// Suspends the endpoint after a failed connection attempt.
    pub(crate) fn failed(&self, now: Instant) {
        self.health.lock().suspended_until = Some(now + SUSPENSION);
    }

    /// Ends the suspension after a successful connection.
    pub(crate) fn succeeded(&self) {
        let mut health = self.health.lock();
        health.suspended_until = None;
        health.silence = health.silence.map(|_| Silence::Slow);
    }

    /// Returns whether the endpoint needs a probe, because none runs.
    pub(crate) fn mark_silent(&self, silence: Silence) -> bool {
        let mut health = self.health.lock();
        let before = health.silence;
        health.silence = before.max(Some(silence));
        before.is_none()
    }

    pub(super) fn is_unheard(&self) -> bool {
        self.health.lock().is_unheard
    }

    fn set_unheard(&self, is_unheard: bool) {
        let was_unheard = std::mem::replace(&mut self.health.lock().is_unheard, is_unheard);
        // Its agent is back, and the next probe may be seconds away.
        if was_unheard && !is_unheard {
            self.succeeded();
        }
    }

    /// Its probe has ended.
    pub(crate) fn end_silence(&self) {
        self.health.lock().silence = None;
    }

    /// Whether a recent connection attempt has failed.
    #[cfg(test)]
    pub(crate) fn is_suspended(&self, now: Instant) -> bool {
        self.health.lock().is_suspended(now)
    }

    /// Whether it is neither suspended nor ejected.
    pub(super) fn is_available(&self, now: Instant) -> bool {
        let health = self.health.lock();
        !health.is_suspended(now) && !health.outlier.is_ejected(now)
    }

    /// Counts one more connection or request.
    pub(crate) fn take(self: &Arc<Self>) -> Load {
        self.load.fetch_add(1, Ordering::Relaxed);
        Load(Arc::clone(self))
    }

    fn load(&self) -> usize {
        self.load.load(Ordering::Relaxed)
    }

    fn vitals(&self, port: Option<u16>) -> Vitals {
        self.health.lock().existing_vitals(port).map_or_else(Vitals::default, |vitals| *vitals)
    }

    fn is_ejected(&self, now: Instant) -> bool {
        self.health.lock().outlier.is_ejected(now)
    }

    /// Whether it is listed with a sidecar.
    pub(super) fn is_in_mesh(&self) -> bool {
        self.access.as_ref().is_none_or(|access| access.mesh_id().is_some())
    }

    fn host(&self) -> Option<IpAddr> {
        self.socket_address.map(|address| address.ip())
    }

    fn is_within(&self, addresses: &[SocketAddr]) -> bool {
        self.socket_address.is_some_and(|address| addresses.binary_search(&address).is_ok())
    }
}

impl Load {
    pub(crate) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.0
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.load.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Backend {
    /// Chooses an endpoint. Ejected ones come last, because one broken path can eject them all.
    pub(crate) fn pick(&self, pick: Pick<'_>, now: Instant, rng: &dyn Rng) -> Option<(&Target, &Arc<Endpoint>)> {
        self.follow_session(pick, now, rng)
            .or_else(|| self.follow_session(Pick { ignores_ejection: true, ..pick }, now, rng))
    }

    /// Chooses the session's endpoint if it is usable, even for a retry, and else balances.
    fn follow_session(&self, pick: Pick<'_>, now: Instant, rng: &dyn Rng) -> Option<(&Target, &Arc<Endpoint>)> {
        let Some(affinity) = pick.affinity.filter(|_| pick.hash.is_none()) else { return self.balance(pick, now, rng) };
        affinity.choose(|host| self.balance(Pick { host, ..pick }, now, rng).map(|picked| (picked.1.host(), picked)))
    }

    /// Chooses an endpoint of the first target that has a usable one. Suspended endpoints come next.
    fn balance(&self, pick: Pick<'_>, now: Instant, rng: &dyn Rng) -> Option<(&Target, &Arc<Endpoint>)> {
        let among = |accepts_suspended| {
            self.targets.iter().find_map(|target| Some((target, target.pick(pick, accepts_suspended, now, rng)?)))
        };

        among(false).or_else(|| among(true))
    }

    /// Whether any target has an endpoint, among `within` if that is set.
    pub(crate) fn has_endpoint(&self, within: Option<&[SocketAddr]>) -> bool {
        let mut members = self.targets.iter().flat_map(|target| &target.members);
        members.any(|member| within.is_none_or(|within| member.endpoint.is_within(within)))
    }

    /// The endpoint whose [`hash::of_address`] is `session`.
    pub(super) fn with_session(&self, session: u64) -> Option<&Arc<Endpoint>> {
        self.targets.iter().flat_map(Target::endpoints).find(|it| hash::of_address(it.address()) == session)
    }

    /// The target that `endpoint` was picked from.
    pub(crate) fn target_of(&self, endpoint: &Arc<Endpoint>) -> &Target {
        let has_it = |target: &&Target| target.members.iter().any(|it| Arc::ptr_eq(&it.endpoint, endpoint));
        self.targets.iter().find(has_it).unwrap_or(&self.targets[0])
    }
}

impl Target {
    /// Compiles `target`, for the default balancer if `balancing` is `None`.
    /// Takes over the endpoints of the `earlier` target with the same id.
    pub(crate) fn of<'a>(
        target: &plan::Target,
        peer: Option<&PeerTarget>,
        balancing: Option<Balancing>,
        outliers: OutlierPolicy,
        earlier: impl FnOnce(&TargetId) -> Option<&'a Self>,
    ) -> Self {
        let plan::Target { service, subset, datacenter, sni, endpoints } = target;
        let id = TargetId {
            service: service.clone(),
            subset: subset.clone(),
            datacenter: datacenter.clone(),
            sni: sni.clone(),
            peer: peer.cloned().map(Arc::new),
        };
        let before = earlier(&id);
        let previous = before.map_or(&[][..], |it| &it.members);
        let existing: BTreeMap<&str, &Arc<Endpoint>> =
            previous.iter().map(|it| (it.endpoint.address(), &it.endpoint)).collect();
        let member = |it: &plan::Endpoint| {
            let address = match it.host.parse() {
                Ok(ip) => SocketAddr::new(ip, it.port).to_string(),
                Err(_) => format!("{}:{}", it.host, it.port),
            };
            let endpoint = existing.get(address.as_str()).map(|it| Arc::clone(it));
            let endpoint = endpoint.unwrap_or_else(|| Arc::new(Endpoint::new(address)));
            endpoint.set_unheard(!it.is_healthy);
            Member { endpoint, weight: it.weight.max(1), priority: it.unheard_priority().unwrap_or(it.priority) }
        };
        let is_usable = |it: &&plan::Endpoint| {
            (it.is_healthy || it.unheard_priority().is_some()) && !it.host.is_empty() && it.port != 0
        };
        let members: Vec<Member> = endpoints
            .as_ref()
            .map_or_else(|| previous.to_vec(), |all| all.iter().filter(is_usable).map(member).collect());
        Self {
            name: match peer {
                Some(_) => target_key(service, datacenter).into(),
                None if subset.is_empty() => service.as_str().into(),
                None => format!("{subset}.{service}").into(),
            },
            unhealthy: endpoints.as_ref().map_or(0, |all| all.len() - members.len()),
            edge: before.map(|it| it.edge.clone()).unwrap_or_default(),
            policy: Policy::new(balancing, before.map(|target| Arc::clone(&target.policy.cursor)).unwrap_or_default()),
            id,
            is_mixed: false,
            needs_probes: members.iter().any(|it| it.endpoint.is_unheard()).into(),
            members,
            outliers,
        }
    }

    /// The endpoints of a route table's backend. `name` is used unless they are all of one mesh service.
    pub(super) fn of_endpoints(
        name: &str,
        endpoints: Vec<Arc<Endpoint>>,
        round_robin_switch: Arc<AtomicBool>,
        before: Option<&Self>,
    ) -> Self {
        let mut ids = endpoints.iter().map(|endpoint| endpoint.access.as_ref().and_then(|access| access.mesh_id()));
        let first = ids.next().flatten();
        let is_mixed = ids.any(|id| id != first);
        let id = first.filter(|_| !is_mixed).cloned().unwrap_or_default();

        let mut policy = Policy::new(None, before.map(|target| Arc::clone(&target.policy.cursor)).unwrap_or_default());
        policy.round_robin_switch = Some(round_robin_switch);

        Self {
            name: if id.service.is_empty() { name } else { &id.service }.into(),
            id,
            unhealthy: 0,
            edge: OnceLock::new(),
            is_mixed,
            needs_probes: false.into(),
            members: endpoints.into_iter().map(|endpoint| Member { endpoint, weight: 1, priority: 0 }).collect(),
            policy,
            outliers: OutlierPolicy::of(OutlierDetection::default()),
        }
    }

    /// The number of its healthy endpoints, ejected or not.
    pub(crate) fn size(&self) -> usize {
        self.members.len()
    }

    /// Its healthy endpoints, ejected or not.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.members.iter().map(|it| &it.endpoint)
    }

    /// Returns true once if it has unheard endpoints.
    pub(super) fn take_needs_probes(&self) -> bool {
        self.needs_probes.load(Ordering::Relaxed) && self.needs_probes.swap(false, Ordering::Relaxed)
    }

    /// The number of its ejected endpoints.
    pub(crate) fn ejected(&self, now: Instant) -> usize {
        self.members.iter().filter(|it| it.endpoint.is_ejected(now)).count()
    }

    /// The pools of its endpoints.
    pub(crate) fn pools(&self) -> impl Iterator<Item = Arc<Pool>> {
        self.endpoints().flat_map(|endpoint| {
            let mut pools = Vec::from_iter(endpoint.port_pools.lock().iter().map(|(_, pool)| Arc::clone(pool)));
            pools.extend(endpoint.pool.get().cloned());
            pools
        })
    }

    fn pick(&self, pick: Pick<'_>, accepts_suspended: bool, now: Instant, rng: &dyn Rng) -> Option<&Arc<Endpoint>> {
        let (mut candidates, mut best) = (Vec::with_capacity(self.members.len()), (true, true, true, true, u8::MAX));
        // No call falls back to plain text after an attempt by mTLS.
        let is_mesh_only = self.is_mixed && pick.excluded.iter().chain(pick.avoided).any(|it| it.is_in_mesh());
        let is_adaptive = self.is_adaptive();

        for (at, Member { endpoint, priority, .. }) in self.members.iter().enumerate() {
            let is_in = |list: &[Arc<Endpoint>]| list.iter().any(|other| Arc::ptr_eq(other, endpoint));
            let is_allowed = || {
                pick.within.is_none_or(|within| endpoint.is_within(within))
                    && pick.host.is_none_or(|host| endpoint.host() == Some(host))
                    && (!is_mesh_only || endpoint.is_in_mesh())
            };
            let is_avoided = is_in(pick.avoided);
            let is_distant = pick.preferred.is_some_and(|preferred| !endpoint.is_within(preferred));
            if (is_avoided, false, false, is_distant, *priority) > best || is_in(pick.excluded) || !is_allowed() {
                continue;
            }

            let mut health = endpoint.health.lock();
            let is_sick = is_adaptive && health.existing_vitals(pick.port).is_some_and(|vitals| vitals.passes(now));
            let is_silent = health.silence.is_some() && !pick.has_affinity();
            let rank = (is_avoided, is_sick, is_silent, is_distant, *priority);
            let is_ejected = health.outlier.is_ejected(now) && !pick.ignores_ejection;
            if rank > best || is_ejected || health.is_suspended(now) && !accepts_suspended {
                continue;
            }
            if std::mem::replace(&mut best, rank) != rank {
                candidates.clear();
            }
            candidates.push(at);
        }
        if candidates.is_empty() {
            return None;
        }

        let endpoint = &self.members[self.policy.choose(&self.members, &mut candidates, pick, rng)].endpoint;
        if is_adaptive && let Some(vitals) = endpoint.health.lock().existing_vitals(pick.port) {
            vitals.add_call(now);
        }
        Some(endpoint)
    }
}
