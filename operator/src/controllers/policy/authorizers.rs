//! Finds what makes an authorizer deny every request: its service's protocol, its absence, an intention, or its own guards.

use std::collections::BTreeMap;

use lictor_client::encode_path;
use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::Decision;
use lictor_proxy_config::guards::{AUTHORIZER_NEEDS_HTTP, AuthorizerTarget, Traffic};
use lictor_proxy_config::intentions::{self, ListedIntention};
use lictor_types::Intention;
use lictor_types::check::SERF_HEALTH;
use lictor_types::intention::decide;
use serde::Deserialize;

use super::pass::Pass;
use super::ports;
use super::references::KnownServices;
use super::resource::{Problem, Reason, Resource};
use crate::servers::ServerError;

/// The authorizers that one pass has looked up.
pub(super) struct Authorizers<'a> {
    pass: &'a Pass<'a>,
    services: &'a KnownServices<'a>,
    /// Where the calls of each authorizer end now.
    receivers: BTreeMap<String, Vec<Receiver>>,
}

/// A target of a discovery chain that has a healthy instance.
#[derive(Clone)]
enum Receiver {
    Local {
        service: String,
        intentions: Vec<Intention>,
    },
    /// In another datacenter or at a peer, which is not examined.
    Remote,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CompiledChain {
    chain: Chain,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Chain {
    protocol: String,
    nodes: BTreeMap<String, Node>,
    targets: BTreeMap<String, Target>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    resolver: Option<Resolver>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Resolver {
    target: String,
    failover: Option<Failover>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Failover {
    targets: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Target {
    service: String,
    datacenter: String,
    peer: String,
    subset: Subset,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Subset {
    filter: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    checks: Option<Vec<Check>>,
}

#[derive(Deserialize)]
struct Check {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "Status")]
    status: String,
}

impl<'a> Authorizers<'a> {
    pub(super) fn new(pass: &'a Pass<'a>, services: &'a KnownServices<'a>) -> Self {
        Self { pass, services, receivers: BTreeMap::new() }
    }

    /// The inner error says why the authorizers of the stored `resource` deny every request.
    pub(super) async fn check(&mut self, resource: &Resource) -> Result<Result<(), Problem>, ServerError> {
        let Some(desired) = resource.desired.as_ref().ok().filter(|desired| !desired.authorizers.is_empty()) else {
            return Ok(Ok(()));
        };

        // A ProxyDefaults applies to many services, each with its own protocol and intentions.
        let callers = Vec::from_iter((resource.kind == Kind::ServiceDefaults).then(|| resource.target.clone()));
        let denial = self.denial(&callers, &desired.authorizers).await?;
        Ok(denial
            .map_or(Ok(()), |cause| Err(Problem::new(Reason::DeniesAll, format!("all calls are denied: {cause}")))))
    }

    /// Why `authorizers` deny every request to the last of `callers`, each of which is the previous one's authorizer.
    async fn denial(
        &mut self,
        callers: &[String],
        authorizers: &[AuthorizerTarget],
    ) -> Result<Option<String>, ServerError> {
        if let Some(service) = callers.last()
            && !self.is_http(service).await?
        {
            return Ok(Some(format!("{AUTHORIZER_NEEDS_HTTP}, and its protocol is tcp: set spec.protocol")));
        }

        for authorizer in authorizers {
            let AuthorizerTarget::Service(name) = authorizer else { continue };
            let name = name.to_ascii_lowercase();
            let shown = self.services.shown(&name);
            if !self.services.can_be_called(&name) {
                return Ok(Some(format!("its authorizer {shown:?} does not exist: correct the name, or deploy it")));
            }

            let receivers = self.receivers(&name).await?.to_vec();
            if receivers.is_empty() {
                return Ok(Some(format!("its authorizer {shown:?} has no healthy instance")));
            }

            let mut rejections = Vec::new();
            for receiver in &receivers {
                rejections.extend(Box::pin(self.rejection(callers, receiver)).await?);
            }
            if rejections.len() == receivers.len() {
                return Ok(rejections.pop());
            }
        }
        Ok(None)
    }

    /// Why `receiver` lets no call of the last of `callers` reach its application.
    async fn rejection(&mut self, callers: &[String], receiver: &Receiver) -> Result<Option<String>, ServerError> {
        let Receiver::Local { service, intentions } = receiver else { return Ok(None) };
        let shown = self.services.shown(service);
        let default_allow = self.pass.datacenter.spec.acl.default_intention == Decision::Allow;
        if let Some(source) = callers.last()
            && intentions::denies_every_request(intentions, source, service, default_allow)
        {
            let source = self.services.shown(source);
            return Ok(Some(format!("no intention allows {source:?} to call its authorizer {shown:?}: add one")));
        }
        if let Some(source) = callers.last()
            && let Some(rule) = decide(intentions, source, service).and_then(|deciding| deciding.source.port_rule())
            && ports::closes_main_port(&rule, service, self.services)
        {
            let source = self.services.shown(source);
            return Ok(Some(format!(
                "the intention that lets {source:?} call its authorizer {shown:?} has ports, and they do not open \
                 the main one: allow that port in the authorizer's own intention"
            )));
        }
        if callers.contains(service) {
            return Ok(Some(format!("the call to its authorizer leads back to {shown:?}")));
        }

        let guards = self.services.guards(service);
        let targets = Vec::from_iter(guards.authorizers.iter().map(|authorizer| authorizer.target.clone()));
        let cause = match guards.denial(Traffic::Inbound) {
            Some(cause) => Some(cause.to_owned()),
            None if targets.is_empty() => None,
            None => self.denial(&[callers, std::slice::from_ref(service)].concat(), &targets).await?,
        };

        Ok(cause.map(|cause| format!("its authorizer {shown:?} accepts no call, because {cause}")))
    }

    async fn is_http(&self, service: &str) -> Result<bool, ServerError> {
        // The usual case needs no request.
        let stored = self.services.entries.get(&Kind::ServiceDefaults).and_then(|stored| stored.get(service));
        if stored.is_some_and(|stored| stored.is_http) {
            return Ok(true);
        }

        Ok(self.chain(service).await?.protocol != "tcp")
    }

    async fn chain(&self, service: &str) -> Result<Chain, ServerError> {
        let path = format!("/v1/discovery-chain/{}", encode_path(service));
        Ok(self.pass.servers.get::<CompiledChain>(&path, &[]).await?.chain)
    }

    /// For each resolver of the chain, the first of its targets that can get a call.
    async fn receivers(&mut self, authorizer: &str) -> Result<&[Receiver], ServerError> {
        if !self.receivers.contains_key(authorizer) {
            let Chain { nodes, targets, .. } = self.chain(authorizer).await?;
            let mut receivers = Vec::new();
            for Resolver { target, failover } in nodes.into_values().filter_map(|node| node.resolver) {
                let in_order = [target].into_iter().chain(failover.unwrap_or_default().targets);
                for target in in_order.filter_map(|id| targets.get(&id)) {
                    if let Some(receiver) = self.receiver(target).await? {
                        receivers.push(receiver);
                        break;
                    }
                }
            }
            self.receivers.insert(authorizer.to_owned(), receivers);
        }

        Ok(&self.receivers[authorizer])
    }

    /// `None` if the target has no healthy instance.
    async fn receiver(&self, target: &Target) -> Result<Option<Receiver>, ServerError> {
        let Pass { datacenter, servers, .. } = self.pass;
        if !target.peer.is_empty() || target.datacenter != datacenter.spec.datacenter {
            return Ok(Some(Receiver::Remote));
        }

        let path = format!("/v1/health/connect/{}", encode_path(&target.service));
        let filter = [("filter", target.subset.filter.as_str())];
        let instances: Vec<Instance> = servers.get(&path, if filter[0].1.is_empty() { &[] } else { &filter }).await?;
        // Sidecars also call an instance that only the servers cannot reach.
        let fails = |check: &Check| check.status == "critical" && check.id != SERF_HEALTH;
        if instances.iter().all(|instance| instance.checks.iter().flatten().any(fails)) {
            return Ok(None);
        }

        let query = [("by", "destination"), ("name", target.service.as_str())];
        let matched: BTreeMap<String, Vec<ListedIntention>> =
            servers.get("/v1/connect/intentions/match", &query).await?;
        let intentions = intentions::from_listing(matched.into_values().flatten());
        Ok(Some(Receiver::Local { service: target.service.clone(), intentions }))
    }
}
