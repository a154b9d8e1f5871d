//! The discovery chain compiler: from a service's router, through its splitters, to its targets.
//!
//! Both write validation and reads use this compiler, so every stored entry has a chain that compiles.
//!
//! Invariants
//! - Nested splitters are flattened into one, with at most [`SPLITS_MAX`] splits.
//! - Service names are case-insensitive.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::ServiceName;
use lictor_types::config_entry::{ConfigKind, DEFAULT_PROTOCOL, PROXY_DEFAULTS_NAME};
use lictor_types::discovery_chain::{
    ChainNode, ChainQuery, ChainResolver, ChainRoute, ChainSplit, ChainStep, ChainTarget, CompiledChain, DEFAULT,
};
use lictor_types::intention::WILDCARD;
use lictor_types::json::{Opaque, OpaqueList};
use lictor_types::policy::{
    Failover, HeaderModifiers, KindView, LoadBalancer, ProxyDefaults, ResolverTarget, ServiceDefaults, ServiceResolver,
    ServiceRouter, ServiceSplit, ServiceSplitter, SignedDuration, Verbatim, View,
};
use serde_json::json;

use super::{is_http, or, protocol_of};
use crate::tables::config_entries::{ConfigEntries, Row};

/// Maximum nesting of splitters.
const DEPTH_MAX: usize = 32;
/// Maximum length of a redirect chain.
const REDIRECTS_MAX: usize = 64;
/// Maximum number of splits after flattening.
const SPLITS_MAX: usize = 1000;
/// The default connect timeout.
const CONNECT_TIMEOUT_NANOS: u64 = 5_000_000_000;
/// The placeholder datacenter used for validation, which appears in error messages.
const ANY_DATACENTER: &str = "dc1";

/// A compiled chain and its dependencies.
pub(crate) struct Compiled {
    pub(crate) chain: CompiledChain,
    /// Whether any entry routes or splits.
    pub(crate) is_routed: bool,
    /// The entries that were looked up, including missing ones.
    pub(crate) consulted: BTreeSet<(ConfigKind, String)>,
}

/// Compiles the chain of `service` without overrides, for validation.
pub(super) fn plain(entries: &ConfigEntries, service: &str) -> Result<Compiled, String> {
    let service = ServiceName::try_from(service.to_owned()).map_err(|error| error.to_string())?;
    let query = ChainQuery {
        service,
        datacenter: ANY_DATACENTER.into(),
        protocol: String::new(),
        connect_timeout_nanos: 0,
        mesh_gateway: String::new(),
    };
    compile(entries, &query, "")
}

/// Compiles the requested chain. The trust domain becomes part of the target names.
pub(crate) fn compile(entries: &ConfigEntries, query: &ChainQuery, trust_domain: &str) -> Result<Compiled, String> {
    let is_plain = !query.protocol.is_empty() && !is_http(&query.protocol);
    let mut compiler = Compiler {
        entries,
        query,
        trust_domain,
        is_plain,
        protocol: None,
        is_routed: false,
        customized: BTreeMap::new(),
        nodes: BTreeMap::new(),
        targets: BTreeMap::new(),
        splitters: BTreeMap::new(),
        resolvers: BTreeMap::new(),
        within: Vec::new(),
        consulted: BTreeSet::new(),
    };
    let start = compiler.begin()?;
    compiler.finish(start)
}

/// Identifies a target: a service, subset, and datacenter or peer.
#[derive(Clone, PartialEq, Eq)]
struct TargetRef<'a> {
    service: &'a str,
    subset: &'a str,
    datacenter: &'a str,
    peer: &'a str,
}

impl<'a> TargetRef<'a> {
    /// A redirect or one of a failover's targets, for [`Self::rewritten`].
    fn from_target(target: &'a ResolverTarget) -> Self {
        let ResolverTarget { service, service_subset, datacenter, peer, .. } = target;

        Self { service, subset: service_subset, datacenter, peer }
    }

    /// A failover's own service in `datacenter`, for [`Self::rewritten`].
    fn from_failover(failover: &'a Failover, datacenter: &'a str) -> Self {
        Self { service: &failover.service, subset: &failover.service_subset, datacenter, peer: "" }
    }

    fn id(&self) -> String {
        let Self { service, subset, datacenter, peer } = self;
        match (peer.is_empty(), subset.is_empty()) {
            (false, _) => format!("{service}.{DEFAULT}.{DEFAULT}.external.{peer}"),
            (true, true) => format!("{service}.{DEFAULT}.{DEFAULT}.{datacenter}"),
            (true, false) => format!("{subset}.{service}.{DEFAULT}.{DEFAULT}.{datacenter}"),
        }
    }

    fn key(&self) -> String {
        self.id().to_ascii_lowercase()
    }

    /// Applies a redirect or failover. Changing the service resets the subset.
    fn rewritten(&self, by: &Self) -> Self {
        let mut spot = self.clone();
        if !by.service.is_empty() && !by.service.eq_ignore_ascii_case(self.service) {
            spot.service = by.service;
            spot.subset = "";
        }

        spot.subset = or(by.subset, spot.subset);
        spot.peer = by.peer;
        spot.datacenter = if spot.peer.is_empty() { or(by.datacenter, spot.datacenter) } else { "" };
        spot
    }
}

struct Compiler<'a> {
    entries: &'a ConfigEntries,
    query: &'a ChainQuery,
    trust_domain: &'a str,
    /// Whether the protocol override disables routing and splitting.
    is_plain: bool,
    protocol: Option<String>,
    is_routed: bool,
    /// Overrides that had an effect.
    customized: BTreeMap<&'static str, String>,
    nodes: BTreeMap<String, ChainNode>,
    /// Targets referenced by a resolver.
    targets: BTreeMap<String, ChainTarget>,
    /// Nodes of splitters, by the key of their service.
    splitters: BTreeMap<String, String>,
    /// Nodes of resolvers, by the key of their target.
    resolvers: BTreeMap<String, String>,
    /// The stack of splitters being compiled, as service key and node, for cycle detection.
    within: Vec<(String, String)>,
    consulted: BTreeSet<(ConfigKind, String)>,
}

impl<'a> Compiler<'a> {
    fn row(&mut self, kind: ConfigKind, name: &str) -> Option<&'a Row> {
        self.consulted.insert((kind, name.to_ascii_lowercase()));
        self.entries.row(kind, name).map(|row| &**row)
    }

    fn view<V: KindView>(&mut self, name: &str) -> Option<&'a V> {
        self.row(V::KIND, name)?.view()
    }

    fn proxy_defaults(&mut self) -> Option<&'a ProxyDefaults> {
        self.view(PROXY_DEFAULTS_NAME)
    }

    fn name(&self) -> &'a str {
        self.query.service.as_str()
    }

    fn spot(&self, service: &'a str, subset: &'a str) -> TargetRef<'a> {
        TargetRef { service, subset, datacenter: &self.query.datacenter, peer: "" }
    }

    fn node(&mut self, name: String, step: ChainStep, load_balancer: Option<Opaque>) -> String {
        let key = format!("{}:{name}", step.kind());
        self.nodes.insert(key.clone(), ChainNode { name, step, load_balancer });
        key
    }

    /// Looks up a router or splitter. If the protocol override disables it, the override counts as effective.
    fn routing<V: KindView>(&mut self, name: &str) -> Option<&'a V> {
        let entry = self.view(name);
        if entry.is_some() && self.is_plain {
            self.customized.insert("protocol", self.query.protocol.clone());
            return None;
        }
        entry
    }

    fn begin(&mut self) -> Result<String, String> {
        let name = self.name();
        let Some(router) = self.routing::<ServiceRouter>(name) else { return self.split_or_resolve(name) };
        self.is_routed = true;
        self.record(name)?;
        let mut routes = Vec::new();
        for route in &router.routes {
            let service = or(&route.destination.service, name);
            let next_node = match route.destination.service_subset.as_str() {
                "" => self.split_or_resolve(service)?,
                subset => self.resolve(self.spot(service, subset))?,
            };
            routes.push(ChainRoute { definition: route.json().clone(), next_node });
        }

        // The catch-all route: unmatched requests proceed as if there were no router.
        let stored_name = self.entries.get(ConfigKind::ServiceRouter, name).map_or(name, |entry| &entry.name);
        let rest = json!({
            "Match": {"HTTP": {"PathPrefix": "/"}},
            "Destination": {"Service": stored_name, "Namespace": DEFAULT, "Partition": DEFAULT},
        });
        let next_node = self.split_or_resolve(name)?;
        routes.push(ChainRoute { definition: rest.as_object().cloned().unwrap_or_default().into(), next_node });

        Ok(self.node(format!("{stored_name}.{DEFAULT}.{DEFAULT}"), ChainStep::Router(routes), None))
    }

    fn record(&mut self, service: &str) -> Result<(), String> {
        self.row(ConfigKind::ServiceDefaults, service);
        self.proxy_defaults();
        let protocol = protocol_of(self.entries, service);
        match &self.protocol {
            Some(known) if *known != protocol => Err(format!(
                "discovery chain {:?} uses inconsistent protocols; service {service:?} has {protocol:?} which is not \
                 {known:?}",
                self.name()
            )),
            Some(_) => Ok(()),
            None => {
                self.protocol = Some(protocol);
                Ok(())
            }
        }
    }

    fn split_or_resolve(&mut self, service: &'a str) -> Result<String, String> {
        match self.split(service)? {
            Some(node) => Ok(node),
            None => self.resolve(self.spot(service, "")),
        }
    }

    /// Compiles a service's splitter, if it has one, and returns its node.
    fn split(&mut self, service: &'a str) -> Result<Option<String>, String> {
        let Some(splitter) = self.routing::<ServiceSplitter>(service) else { return Ok(None) };
        let key = service.to_ascii_lowercase();
        if let Some(node) = self.splitters.get(&key) {
            return Ok(Some(node.clone()));
        }
        let name = format!("{service}.{DEFAULT}.{DEFAULT}");
        let node = format!("splitter:{name}");
        if self.within.iter().any(|(inner, _)| *inner == key) {
            let way: Vec<&str> = self.within.iter().map(|(_, node)| node.as_str()).chain([node.as_str()]).collect();
            return Err(format!("detected circular reference: [{}]", way.join(" -> ")));
        }
        if self.within.len() == DEPTH_MAX {
            return Err(format!("discovery chain {:?} has more than {DEPTH_MAX} nested splitters", self.name()));
        }
        self.is_routed = true;
        self.within.push((key.clone(), node));
        let (mut splits, mut load_balancer) = (Vec::new(), None);
        for split in &splitter.splits {
            let target = or(&split.service, service);
            let subset = split.service_subset.as_str();
            let may_split_again = subset.is_empty() && !target.eq_ignore_ascii_case(service);
            let again = if may_split_again { self.split(target)? } else { None };
            match again {
                Some(inner) => splits.extend(self.flattened(split, &inner)),
                None => {
                    let next_node = self.resolve(self.spot(target, subset))?;
                    // A node has one load balancing policy: the first hash-based one.
                    let own = self.nodes.get(&next_node).and_then(|node| node.load_balancer.as_ref());
                    load_balancer = load_balancer.or_else(|| own.filter(|it| is_by_hash(it)).cloned());
                    splits.push(ChainSplit {
                        definition: split.json().clone(),
                        hundredths: split.hundredths(),
                        next_node,
                    });
                }
            }
            if splits.len() > SPLITS_MAX {
                return Err(format!("discovery chain {:?} has more than {SPLITS_MAX} splits", self.name()));
            }
        }
        self.within.pop();
        let node = self.node(name, ChainStep::Splitter(splits), load_balancer);
        self.splitters.insert(key, node.clone());
        Ok(Some(node))
    }

    /// The splits of the splitter `inner`, scaled by the weight of `outer`.
    fn flattened(&self, outer: &ServiceSplit, inner: &str) -> Vec<ChainSplit> {
        let Some(ChainNode { step: ChainStep::Splitter(splits), .. }) = self.nodes.get(inner) else {
            return Vec::new();
        };
        let shared = |split: &ChainSplit| {
            let product = u64::from(outer.hundredths()) * u64::from(split.hundredths);
            let hundredths = u32::try_from((product + 5_000) / 10_000).unwrap_or_default();
            let definition = with_headers_of(outer, &split.definition);
            ChainSplit { definition, hundredths, next_node: split.next_node.clone() }
        };
        splits.iter().map(shared).collect()
    }

    /// Compiles the resolver for a target and returns its node.
    fn resolve(&mut self, spot: TargetRef<'a>) -> Result<String, String> {
        let (spot, resolver) = self.follow(spot)?;
        let key = spot.key();
        if let Some(node) = self.resolvers.get(&key) {
            return Ok(node.clone());
        }
        let settings = self.end(&spot, resolver)?;
        let target = settings.target.clone();
        let load_balancer = resolver.and_then(|resolver| resolver.load_balancer.as_ref()).map(definition);
        let node = self.node(target, ChainStep::Resolver(settings), load_balancer);
        self.resolvers.insert(key, node.clone());
        if let Some(resolver) = resolver.filter(|_| spot.peer.is_empty()) {
            self.fail_over(&node, resolver, &spot)?;
        }
        Ok(node)
    }

    /// Follows redirects and default subsets to the final target and its resolver.
    fn follow(&mut self, mut spot: TargetRef<'a>) -> Result<(TargetRef<'a>, Option<&'a ServiceResolver>), String> {
        let (mut seen, mut way) = (BTreeSet::new(), Vec::new());
        loop {
            way.push(spot.id());
            if !spot.peer.is_empty() {
                // A peer's resolvers are not known locally.
                return Ok((spot, None));
            }
            self.record(spot.service)?;
            if !seen.insert(spot.key()) || way.len() > REDIRECTS_MAX {
                return Err(format!("detected circular resolver redirect: [{}]", way.join(" -> ")));
            }
            let Some(resolver) = self.view::<ServiceResolver>(spot.service) else {
                return if spot.subset.is_empty() { Ok((spot, None)) } else { Err(no_subset(&spot)) };
            };
            if let Some(redirect) = &resolver.redirect {
                let redirected = spot.rewritten(&TargetRef::from_target(redirect));
                if redirected.key() != spot.key() {
                    spot = redirected;
                    continue;
                }
            }
            let default = resolver.default_subset.as_str();
            if spot.subset.is_empty() && !default.is_empty() {
                spot.subset = default;
                continue;
            }
            if !spot.subset.is_empty() && resolver.subset(spot.subset).is_none() {
                return Err(no_subset(&spot));
            }
            return Ok((spot, Some(resolver)));
        }
    }

    /// Records the target and returns its resolver settings.
    fn end(&mut self, spot: &TargetRef<'a>, resolver: Option<&'a ServiceResolver>) -> Result<ChainResolver, String> {
        let nanos = |timeout: SignedDuration| timeout.positive().map(|timeout| timeout.as_nanos() as u64);
        let configured = resolver.and_then(|resolver| nanos(resolver.connect_timeout));
        let mut connect_timeout_nanos = configured.unwrap_or(CONNECT_TIMEOUT_NANOS);
        let requested = self.query.connect_timeout_nanos;
        if requested != 0 && requested != connect_timeout_nanos {
            connect_timeout_nanos = requested;
            self.customized.insert("connect timeout", requested.to_string());
        }
        let target = self.target(spot, resolver, connect_timeout_nanos)?;

        let own = resolver.and_then(|resolver| resolver.prioritize_by_locality.as_ref());
        let general = self.proxy_defaults().and_then(|defaults| defaults.prioritize_by_locality.as_ref());
        let stored = self.entries.get(ConfigKind::ServiceResolver, spot.service);
        let settings = ChainResolver {
            is_default: spot.peer.is_empty() && stored.is_none_or(|entry| entry.body.is_empty()),
            connect_timeout_nanos,
            request_timeout_nanos: resolver.and_then(|resolver| nanos(resolver.request_timeout)).unwrap_or_default(),
            target: target.id.clone(),
            failover: Vec::new(),
            failover_policy: None,
            prioritize_by_locality: own.or(general).map(definition),
        };
        self.targets.insert(target.id.clone(), target);
        Ok(settings)
    }

    fn target(
        &mut self,
        spot: &TargetRef<'a>,
        resolver: Option<&'a ServiceResolver>,
        connect_timeout_nanos: u64,
    ) -> Result<ChainTarget, String> {
        let name = if spot.peer.is_empty() {
            let subset = if spot.subset.is_empty() { String::new() } else { format!("{}.", spot.subset) };
            format!("{subset}{}.{DEFAULT}.{}.internal.{}", spot.service, spot.datacenter, self.trust_domain)
        } else {
            // A peer's trust domain is not known locally.
            String::new()
        };
        let own = self.view::<ServiceDefaults>(spot.service).filter(|_| spot.peer.is_empty());
        let general = self.proxy_defaults();
        let external_sni = own.map(|defaults| defaults.external_sni.as_str()).filter(|sni| !sni.is_empty());
        if external_sni.is_some()
            && let Some(resolver) = resolver
        {
            check_external(spot.service, resolver)?;
        }

        let is_direct = own.is_some_and(|defaults| defaults.transparent_proxy.dialed_directly)
            || general.is_some_and(|defaults| defaults.transparent_proxy.dialed_directly);
        let own_mode = own.map_or("", |defaults| &defaults.mesh_gateway.mode);
        let mut mesh_gateway = or(own_mode, general.map_or("", |defaults| &defaults.mesh_gateway.mode)).to_owned();
        let requested = self.query.mesh_gateway.as_str();
        if external_sni.is_some() {
            mesh_gateway.clear();
        } else if !requested.is_empty() && requested != mesh_gateway {
            requested.clone_into(&mut mesh_gateway);
            self.customized.insert("mesh gateway", requested.to_owned());
        }
        let subset = resolver.and_then(|resolver| resolver.subset(spot.subset));
        Ok(ChainTarget {
            id: spot.id(),
            service: spot.service.to_owned(),
            subset_name: spot.subset.to_owned(),
            datacenter: spot.datacenter.to_owned(),
            peer: spot.peer.to_owned(),
            mesh_gateway,
            subset: subset.map(definition).unwrap_or_default(),
            dialed_directly: external_sni.is_none() && is_direct,
            connect_timeout_nanos,
            is_external: external_sni.is_some(),
            sni: external_sni.unwrap_or(&name).to_owned(),
            name,
        })
    }

    /// Adds failover targets to a resolver node. Failover is not transitive.
    fn fail_over(&mut self, node: &str, resolver: &'a ServiceResolver, spot: &TargetRef<'a>) -> Result<(), String> {
        let Some(failover) = &resolver.failover else { return Ok(()) };
        let Some(chosen) = failover.get(spot.subset).or_else(|| failover.get(WILDCARD)) else { return Ok(()) };
        let changes: Vec<TargetRef<'a>> = match (&chosen.datacenters[..], &chosen.targets[..]) {
            ([], []) => vec![TargetRef::from_failover(chosen, "")],
            ([], targets) => targets.iter().map(|target| TargetRef::from_target(target)).collect(),
            (datacenters, _) => datacenters.iter().map(|name| TargetRef::from_failover(chosen, name)).collect(),
        };

        let mut targets = Vec::new();
        for other in changes.iter().map(|change| spot.rewritten(change)).filter(|other| other.key() != spot.key()) {
            let (end, resolver) = self.follow(other)?;
            targets.push(self.end(&end, resolver)?.target);
        }
        if targets.is_empty() {
            return Ok(());
        }

        let own = chosen.policy.as_ref().filter(|policy| policy.mode.is_set());
        let general = self.proxy_defaults().and_then(|defaults| defaults.failover_policy.as_ref());
        if let Some(ChainNode { step: ChainStep::Resolver(settings), .. }) = self.nodes.get_mut(node) {
            settings.failover = targets;
            settings.failover_policy = own.or(general).map(definition);
        }
        Ok(())
    }

    fn finish(mut self, start: String) -> Result<Compiled, String> {
        self.remove_unused(&start);
        let mut protocol = self.protocol.take().unwrap_or_else(|| DEFAULT_PROTOCOL.into());
        if self.is_routed && !is_http(&protocol) {
            return Err(format!(
                "discovery chain {:?} uses a protocol {protocol:?} that does not permit advanced routing or splitting \
                 behavior",
                self.name()
            ));
        }
        if !self.query.protocol.is_empty() && self.query.protocol != protocol {
            self.query.protocol.clone_into(&mut protocol);
            self.customized.insert("protocol", protocol.clone());
        }
        let name = self.name();
        let defaults = self.row(ConfigKind::ServiceDefaults, name);
        let general = self.proxy_defaults().into_iter().flat_map(|general| &general.envoy_extensions);
        let own = defaults.and_then(Row::view::<ServiceDefaults>).into_iter().flat_map(|own| &own.envoy_extensions);
        let extensions = general.chain(own).map(Verbatim::to_value).collect();
        let is_default = match self.nodes.get(&start).map(|node| &node.step) {
            Some(ChainStep::Resolver(resolver)) => {
                let target = self.targets.get(&resolver.target);
                resolver.is_default && target.is_some_and(|target| target.service.eq_ignore_ascii_case(name))
            }
            _ => false,
        };
        let chain = CompiledChain {
            service: name.to_owned(),
            datacenter: self.query.datacenter.clone(),
            customization_hash: hash(&self.customized),
            is_default,
            protocol,
            meta: defaults.map(|row| row.entry.meta.clone()).unwrap_or_default(),
            envoy_extensions: OpaqueList(extensions),
            start,
            nodes: self.nodes,
            targets: self.targets,
            automatic_addresses: Vec::new(),
            manual_addresses: None,
        };
        Ok(Compiled { chain, is_routed: self.is_routed, consulted: self.consulted })
    }

    /// Removes unreachable nodes, such as flattened splitters.
    fn remove_unused(&mut self, start: &str) {
        let mut used = BTreeSet::new();
        let mut waiting = vec![start.to_owned()];
        while let Some(key) = waiting.pop() {
            match self.nodes.get(&key).map(|node| &node.step) {
                Some(ChainStep::Router(routes)) => waiting.extend(routes.iter().map(|it| it.next_node.clone())),
                Some(ChainStep::Splitter(splits)) => waiting.extend(splits.iter().map(|it| it.next_node.clone())),
                _ => {}
            }
            used.insert(key);
        }
        self.nodes.retain(|key, _| used.contains(key));
    }
}

fn check_external(service: &str, resolver: &ServiceResolver) -> Result<(), String> {
    let ServiceResolver { redirect, subsets, failover, .. } = resolver;
    let settings =
        [(redirect.is_some(), "redirects"), (subsets.is_some(), "subsets"), (failover.is_some(), "failover")];

    match settings.into_iter().find(|(is_set, _)| *is_set) {
        Some((_, noun)) => {
            Err(format!("service {service:?} has an external SNI set; cannot define {noun} for external services"))
        }
        None => Ok(()),
    }
}

fn no_subset(spot: &TargetRef<'_>) -> String {
    format!("service {:?} does not have a subset named {:?}", spot.service, spot.subset)
}

/// A part of an entry as a chain has it.
fn definition<V>(part: &Verbatim<V>) -> Opaque {
    part.json().clone()
}

fn is_by_hash(balancer: &Opaque) -> bool {
    LoadBalancer::from_opaque(balancer).is_ok_and(|balancer| balancer.is_by_hash())
}

/// Merges the outer split's header modifiers into a split's definition. The inner split takes precedence.
fn with_headers_of(outer: &ServiceSplit, inner: &Opaque) -> Opaque {
    // This compiler has made the definition from a view.
    let mut merged = Verbatim::<ServiceSplit>::from_opaque(inner).unwrap_or_default();

    merged.edit(|inner| {
        prepend(outer.request_headers.as_ref(), &mut inner.request_headers);
        prepend(outer.response_headers.as_ref(), &mut inner.response_headers);
    });
    definition(&merged)
}

fn prepend(outer: Option<&Verbatim<HeaderModifiers>>, inner: &mut Option<Verbatim<HeaderModifiers>>) {
    let Some(mut merged) = outer.cloned() else { return };

    if let Some(inner) = inner {
        merged.edit(|headers| {
            headers.add.extend(inner.add.clone());
            headers.set.extend(inner.set.clone());
            headers.remove.extend(inner.remove.clone());
        });
    }
    *inner = Some(merged);
}

/// The FNV-1a hash of the effective overrides as eight hex digits. Empty if there are none.
fn hash(customized: &BTreeMap<&'static str, String>) -> String {
    if customized.is_empty() {
        return String::new();
    }
    let bytes = customized.iter().flat_map(|(name, value)| [name.as_bytes(), b"=", value.as_bytes(), b";"].concat());
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{hash:08x}")
}
