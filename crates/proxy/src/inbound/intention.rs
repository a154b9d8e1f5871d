//! Authorizes inbound connections and requests against a service's watched intentions.
//!
//! Invariants
//! - Fails closed: all connections are denied until the intentions are fetched. An empty list counts as fetched.
//! - While the servers are unreachable, the last known intentions stay active.
//! - Audit mode replaces only the default policy. Whatever an intention or a permission denies stays denied.
//! - The first permission that matches a request decides. If it needs a JWT that the request lacks, no later one applies.

mod peers;
mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use lictor_agent_core::proxy::plans::registration;
use lictor_identity::SpiffeId;
use lictor_identity::tls::peering::PeerTrust;
use lictor_peering::mesh::Callers;
use lictor_proxy_config::guards::{GuardedPlan, Guards};
use lictor_proxy_config::intentions::Fallback;
use lictor_proxy_config::{ExposedPath, InboundPlan, InboundSettings};
use lictor_runtime::{Bug, Tasks};
use lictor_types::intention::WILDCARD;
use lictor_types::intention_ports::{self, PortSelector};
use lictor_types::intention_rule::Rule;
use lictor_types::traffic::CalledPort;
use lictor_types::{Action, Intention, ServiceName, intention, namespace_wildcard};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::guard::{CompileGuard, Guarding};
use super::normalize;
use crate::head::Head;
use crate::http::exchange::Reauthorize;
use crate::http::failure::Failure;
use crate::http::matcher::Matcher;
use crate::http::message;
use crate::jwt::{KeyFetcher, Requirement, Tokens, WatchedProviders};
use crate::plans::PlanSource;
use crate::telemetry::access_log::AccessLog;
pub(crate) use peers::PeerCall;
use ports::PortDeclarations;

/// The compiled inbound plan of one service. The default denies everything.
#[derive(Default)]
pub(crate) struct Rules {
    /// The destination service.
    pub(crate) destination: String,
    pub(crate) settings: InboundSettings,
    /// Whether there is a guard, or an intention has permissions without ports.
    main_port_needs_http: bool,
    /// The ports of the intentions that have both.
    ports_with_permissions: Vec<PortSelector>,
    /// Set when the rules are published.
    ports: Arc<PortDeclarations>,
    pub(crate) guarding: Guarding,
    /// Whether `x-forwarded-client-cert` omits the certificates.
    pub(crate) has_short_client_cert: bool,
    /// Whether a path is normalized only where a permission or a guard examines it.
    retains_unchecked_paths: bool,
    pub(crate) exposed: Vec<ExposedPath>,
    pub(crate) metrics_address: String,
    pub(crate) access_log: Option<Arc<AccessLog>>,
    /// The intention of highest precedence for each source that one names, in lowercase, and for the wildcard.
    decisions: BTreeMap<String, Decision>,
    /// The same for each `NAMESPACE_*`, by namespace.
    namespaces: BTreeMap<String, Decision>,
    /// The decision when no intention or permission matches; `None` denies.
    default: Option<Access>,
    /// Set when the rules are published, if a permission needs a JWT.
    providers: Option<WatchedProviders>,
    /// The rules for each peered cluster that may connect. `None` until one has tried.
    peers: Option<BTreeMap<String, Arc<Self>>>,
    /// Set in the rules for a peer.
    pub(crate) trust: Option<PeerTrust>,
}

/// Why a call may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// An intention or the default policy allows it.
    Allowed,
    /// The default policy denies it, but the service is in audit mode.
    Audited,
}

/// Why a connection is proxied as bytes.
#[derive(Clone, Copy)]
pub(crate) enum Opaque {
    /// The port's protocol was `tcp` when it opened.
    TcpPort,
    /// The port has an HTTP protocol, and the client sent something else.
    Undetected,
}

struct Decision {
    /// `SOURCE => DESTINATION`.
    intention: String,
    effect: Effect,
    /// The ports to which the effect is confined.
    ports: Option<Vec<PortSelector>>,
}

enum Effect {
    Always(Action),
    /// The first permission that matches decides.
    PerRequest(Vec<Permission>),
}

struct Permission {
    matcher: Matcher,
    action: Action,
    /// A request that matches is denied unless it satisfies all.
    jwt: Vec<Requirement>,
}

impl Rules {
    /// Compiles `plan`.
    pub(crate) fn of(plan: InboundPlan) -> Self {
        let InboundPlan { service, intentions, default_allow, settings, exposed, metrics_address, access_log } = plan;
        let mut decisions = BTreeMap::new();
        let mut namespaces = BTreeMap::new();
        for source in intentions.iter().map(|it| it.source.name.to_ascii_lowercase()) {
            if let Some(intention) = intention::decide(&intentions, &source, &service) {
                let entry = match namespace_wildcard::namespace_of(&source) {
                    Some(namespace) => namespaces.entry(namespace.to_owned()),
                    None => decisions.entry(source),
                };
                entry.or_insert_with(|| Decision::of(intention));
            }
        }
        let default = match Fallback::new(&intentions, &service, default_allow) {
            Fallback::Allow => Some(Access::Allowed),
            Fallback::Audit => Some(Access::Audited),
            _ => None,
        };

        let mut main_port_needs_http = false;
        let mut ports_with_permissions = BTreeSet::new();
        for intention in &intentions {
            match intention.source.rule() {
                Rule::Permissions(_) => main_port_needs_http = true,
                Rule::Ports { ports, permissions } if !permissions.is_empty() => ports_with_permissions.extend(ports),
                _ => {}
            }
        }

        Self {
            main_port_needs_http,
            ports_with_permissions: Vec::from_iter(ports_with_permissions),
            ports: Arc::default(),
            access_log: AccessLog::of(access_log, None),
            destination: service,
            settings,
            exposed,
            metrics_address,
            decisions,
            namespaces,
            default,
            guarding: Guarding::None,
            has_short_client_cert: false,
            retains_unchecked_paths: false,
            providers: None,
            peers: None,
            trust: None,
        }
    }

    fn guarded(self, guarding: &Guarding) -> Self {
        let main_port_needs_http = self.main_port_needs_http || !matches!(guarding, Guarding::None);
        Self { main_port_needs_http, guarding: guarding.clone(), ..self }
    }

    /// The rules of a TCP service with default settings.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn of_tcp(destination: &str, intentions: Vec<Intention>, default_allow: bool) -> Self {
        Self::of(InboundPlan { service: destination.into(), intentions, default_allow, ..InboundPlan::default() })
    }

    /// Authorizes a TCP connection of `caller` to `port`, or returns the reason for the denial.
    pub(crate) fn authorize(&self, caller: &SpiffeId, port: CalledPort) -> Result<Access, String> {
        let (SpiffeId::Service { service, .. }, true) = (caller, self.are_for(caller)) else {
            return Err(format!("{caller} is not a service identity"));
        };
        self.guarding.allow_tcp()?;
        match self.decision(service.as_str()) {
            None if Bug::DenialByDefaultForgotten.is_injected() => Ok(Access::Allowed),
            None => self.default.ok_or_else(|| "no intention matches, and the default is to deny".into()),
            Some(decision @ Decision { ports: Some(ports), intention, .. }) if !self.covers(decision, port) => {
                Err(format!("intention {intention} allows only the ports {}", intention_ports::describe(ports)))
            }
            Some(Decision { effect: Effect::Always(Action::Allow), .. }) => Ok(Access::Allowed),
            Some(Decision { effect: Effect::Always(Action::Deny), intention, .. }) => {
                Err(format!("denied by intention {intention}"))
            }
            Some(Decision { effect: Effect::PerRequest(_), intention, .. }) => {
                Err(format!("intention {intention} has L7 permissions, but this connection is carried as TCP"))
            }
        }
    }

    /// Whether the paths of requests at `port` are normalized. A signature may cover the path as it was sent.
    pub(crate) fn normalizes(&self, port: CalledPort) -> bool {
        !self.retains_unchecked_paths || self.needs_http(port)
    }

    /// Whether requests must pass [`Self::authenticate`].
    pub(crate) fn needs_jwt(&self) -> bool {
        self.providers.is_some()
    }

    /// Verifies the JWTs that the normalized request `head` of `caller` needs, and records them in its extensions.
    pub(crate) async fn authenticate(
        &self,
        caller: &SpiffeId,
        port: CalledPort,
        head: &mut Head,
        now: SystemTime,
        fetcher: &KeyFetcher,
    ) -> Result<(), Failure> {
        let (Some(providers), SpiffeId::Service { service, .. }) = (&self.providers, caller) else { return Ok(()) };
        let providers = providers.current().await;
        // From every request: the application cannot tell which permission has allowed one.
        providers.iter().for_each(|provider| provider.remove_payload(&mut head.headers));
        let decision = self.decision(service.as_str()).filter(|decision| self.covers(decision, port));
        let permissions = decision.map_or(&[][..], Decision::permissions);
        let permission = permissions.iter().find(|it| it.matcher.matches(head));
        let Some(permission) = permission.filter(|it| it.action == Action::Allow) else { return Ok(()) };
        let mut tokens = Tokens::default();
        for requirement in &permission.jwt {
            tokens.require(requirement, &providers, head, now, fetcher).await?;
        }
        tokens.forward(head)?;
        head.extensions.insert(tokens);
        Ok(())
    }

    /// Authorizes the normalized request `head` of `caller` at `port`; `None` denies it.
    pub(crate) fn authorize_request(&self, caller: &SpiffeId, port: CalledPort, head: &Head) -> Option<Access> {
        let (SpiffeId::Service { service, .. }, true) = (caller, self.are_for(caller)) else { return None };
        // An authorizer reads only the requests at the main port, and closes the others.
        if !port.is_main && self.guarding.allow_tcp().is_err() {
            return None;
        }

        let action = match self.decision(service.as_str()) {
            None => None,
            Some(decision) if !self.covers(decision, port) => Some(Action::Deny),
            Some(Decision { effect: Effect::Always(action), .. }) => Some(*action),
            Some(_) if !self.is_http(port) => Some(Action::Deny),
            Some(decision) => {
                let matched = decision.permissions().iter().find(|permission| permission.matcher.matches(head));
                matched.map(|permission| permission.action_for(head))
            }
        };
        action.map_or(self.default, |action| (action == Action::Allow).then_some(Access::Allowed))
    }

    fn required_providers(&self) -> BTreeSet<String> {
        let decisions = self.decisions.values().chain(self.namespaces.values());
        let requirements = decisions.flat_map(Decision::permissions).flat_map(|it| &it.jwt);
        requirements.flat_map(|it| &it.0).map(|it| it.provider.clone()).collect()
    }

    fn decision(&self, source: &str) -> Option<&Decision> {
        if source.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return self.decision(&source.to_ascii_lowercase());
        }
        let of_namespace = || self.namespaces.get(namespace_wildcard::covering(source)?);
        self.decisions.get(source).or_else(of_namespace).or_else(|| self.decisions.get(WILDCARD))
    }
}

impl Reauthorize for Rules {
    fn allows(&self, caller: &SpiffeId, port: CalledPort, head: &Head) -> bool {
        let allows = |rules: &Self, caller| {
            // Like a TCP connection, another protocol passes only while no rule needs HTTP.
            // So does a request whose path was not normalized, because no rule examined it when it began.
            let escapes_rules = rules.needs_http(port)
                && (message::is_other_upgrade(head) || !normalize::is_normal(head, rules.settings.normalization));
            !matches!(rules.guarding, Guarding::Denied(_))
                && !escapes_rules
                && rules.authorize_request(caller, port, head).is_some()
        };
        match head.extensions.get::<PeerCall>() {
            Some(call) => allows(&self.of_peer(&call.peer), &call.caller),
            None => allows(self, caller),
        }
    }
}

impl Decision {
    fn of(Intention { source, destination, .. }: &Intention) -> Self {
        let intention = format!("{} => {destination}", source.name);
        let rule = source.rule();
        let (action, ports) = match &rule {
            Rule::Ports { ports, permissions } if permissions.is_empty() => (Some(Action::Allow), Some(ports.clone())),
            Rule::Ports { ports, .. } => (None, Some(ports.clone())),
            rule => (rule.action(), None),
        };

        let permissions = rule.permissions().iter().map(|permission| {
            let jwt = permission.jwts.iter().cloned().map(Requirement::from).collect();
            let matcher = Matcher::of_permission(&permission.conditions);
            matcher.map(|matcher| Permission { matcher, action: permission.action, jwt })
        });
        let effect = match (action, permissions.collect()) {
            (Some(action), _) => Effect::Always(action),
            (None, Ok(permissions)) => Effect::PerRequest(permissions),
            (None, Err(error)) => {
                // Skipping the permission could skip a denial.
                tracing::error!(intention, %error, "failed to compile intention; denying all its requests");
                Effect::Always(Action::Deny)
            }
        };
        Self { intention, effect, ports }
    }

    fn permissions(&self) -> &[Permission] {
        match &self.effect {
            Effect::Always(_) => &[],
            Effect::PerRequest(permissions) => permissions,
        }
    }
}

impl Permission {
    fn action_for(&self, head: &Head) -> Action {
        let is_satisfied = |it: &Requirement| head.extensions.get::<Tokens>().is_some_and(|tokens| tokens.satisfy(it));
        if self.jwt.iter().all(is_satisfied) { self.action } else { Action::Deny }
    }
}

/// The active intentions. Clones observe the same value.
#[derive(Clone)]
pub struct Intentions {
    rules: watch::Receiver<Option<Arc<Rules>>>,
    /// Carries the same rules to requests in progress, in the form that the HTTP engine takes.
    requests: watch::Sender<Arc<dyn Reauthorize>>,
    /// The peered cluster whose rules this clone sees instead of the local ones.
    pub(super) peer: Option<Arc<str>>,
    peer_has_connected: Arc<Notify>,
    ports: Arc<PortDeclarations>,
}

/// The publishing end.
#[derive(Clone)]
pub(crate) struct IntentionsPublisher {
    rules: watch::Sender<Option<Arc<Rules>>>,
    providers: WatchedProviders,
    ports: Arc<PortDeclarations>,
    peer_has_connected: Arc<Notify>,
    requests: watch::Sender<Arc<dyn Reauthorize>>,
}

impl Intentions {
    /// Follows the inbound plans of `service` in one of `tasks`. Everything is denied until the first plan.
    pub fn watch(source: Arc<dyn PlanSource>, service: &ServiceName, tasks: &Tasks) -> Self {
        let (publisher, intentions) = Self::closed();
        tasks.spawn(publisher.follow(source, service.clone(), None));
        intentions
    }

    /// Creates a publisher and a receiver that denies everything until the first update.
    pub(crate) fn closed() -> (IntentionsPublisher, Self) {
        let (sender, rules) = watch::channel(None);
        let requests = watch::Sender::<Arc<dyn Reauthorize>>::new(Arc::new(Rules::default()));
        let providers = WatchedProviders::default();
        let publisher = IntentionsPublisher {
            rules: sender,
            providers,
            ports: Arc::default(),
            peer_has_connected: Arc::default(),
            requests,
        };

        let IntentionsPublisher { ports, peer_has_connected, requests, .. } = publisher.clone();
        (publisher, Self { rules, requests, peer: None, peer_has_connected, ports })
    }

    /// The rules for a new request, and a receiver of every later update. Without rules, the default ones deny.
    pub(crate) fn for_request(&self) -> (Arc<Rules>, watch::Receiver<Arc<dyn Reauthorize>>) {
        // The reverse of the order in `publish`, so that no update falls between the two.
        let updates = self.requests.subscribe();
        (self.select(self.rules.borrow().clone().unwrap_or_default()), updates)
    }

    /// Waits until the intentions are known.
    pub(crate) async fn ready(&mut self) {
        // Without a publisher they never arrive, so stay closed.
        if self.rules.wait_for(Option::is_some).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Authorizes `caller` now. [`Intentions::until_denied`] on the same receiver reports later changes.
    pub(crate) fn authorize(&mut self, caller: &SpiffeId, port: CalledPort) -> Result<Access, String> {
        match self.current() {
            Some(rules) => rules.authorize(caller, port),
            None if Bug::UnknownIntentionsAllow.is_injected() => Ok(Access::Allowed),
            None => Err("intentions are not loaded yet".into()),
        }
    }

    /// The active rules. [`Intentions::next`] on the same receiver returns later ones.
    pub(crate) fn current(&mut self) -> Option<Arc<Rules>> {
        let local = self.rules.borrow_and_update().clone()?;
        Some(self.select(local))
    }

    /// Waits for an update.
    pub(crate) async fn next(&mut self) -> Arc<Rules> {
        if self.rules.changed().await.is_err() {
            // The proxy is shutting down and closes connections itself.
            std::future::pending::<()>().await;
        }
        self.current().unwrap_or_default()
    }

    /// Waits until an update denies a TCP connection of `caller`, and returns the reason.
    pub(crate) async fn until_denied(&mut self, caller: &SpiffeId, port: CalledPort, opaque: Opaque) -> String {
        loop {
            let rules = self.next().await;
            if let Err(reason) = rules.authorize(caller, port) {
                return reason;
            }
            let evades_rules = match opaque {
                Opaque::Undetected => rules.needs_http(port),
                Opaque::TcpPort => {
                    let has_head_limit = port.is_main && rules.settings.max_headers_kb.is_some();
                    rules.is_http(port) && (rules.needs_http(port) || has_head_limit)
                }
            };
            if evades_rules {
                return "the connection does not carry HTTP, and the service now has L7 intentions or guards".into();
            }
        }
    }

    /// Waits until the local rules meet a condition.
    pub(crate) async fn until(&self, is_met: impl Fn(&Rules) -> bool) {
        if self.rules.clone().wait_for(|rules| rules.as_deref().is_some_and(&is_met)).await.is_err() {
            // The proxy is shutting down and closes connections itself.
            std::future::pending::<()>().await;
        }
    }
}

impl IntentionsPublisher {
    /// Activates `rules`, for open connections too.
    pub(crate) fn publish(&self, mut rules: Rules) {
        let mut names = rules.required_providers();
        names.extend(rules.peers.iter().flatten().flat_map(|(_, of_peer)| of_peer.required_providers()));
        // All callers or none, so that none can forge the header of a payload.
        rules.providers = (!names.is_empty()).then(|| self.providers.clone());
        rules.ports = Arc::clone(&self.ports);
        for of_peer in rules.peers.iter_mut().flat_map(BTreeMap::values_mut).filter_map(Arc::get_mut) {
            of_peer.providers.clone_from(&rules.providers);
            of_peer.ports = Arc::clone(&self.ports);
        }
        self.providers.select(names);
        let rules = Arc::new(rules);
        self.rules.send_replace(Some(Arc::clone(&rules)));
        self.requests.send_replace(rules);
    }

    /// Publishes the inbound plans of `service` until cancelled.
    pub(crate) async fn follow(self, source: Arc<dyn PlanSource>, service: ServiceName, compile: Option<CompileGuard>) {
        let latest = Mutex::new((None::<(GuardedPlan, Guarding)>, None::<Callers>));
        let publish = || {
            if let (Some((plan, guarding)), callers) = &*latest.lock() {
                self.publish(Rules::with_peers(plan, guarding, callers.as_ref()));
            }
        };
        let mut compiled = (Guards::default(), Guarding::None);
        let mut set_plan = |guarded: GuardedPlan| {
            // Unchanged guards retain their connections.
            if compiled.0 != guarded.guards {
                compiled.1 = Guarding::of(service.as_str(), &guarded.guards, compile.as_ref());
                compiled.0 = guarded.guards.clone();
            }
            tracing::debug!(%service, intentions = guarded.plan.intentions.len(), "updated inbound configuration");
            latest.lock().0 = Some((guarded, compiled.1.clone()));
            publish();
        };
        let set_callers = |callers: Callers| {
            let peers = callers.len();
            let intentions: usize = callers.values().map(|caller| caller.intentions.len()).sum();

            latest.lock().1 = Some(callers);
            publish();
            tracing::info!(%service, peers, intentions, "updated the peers that may call");
        };
        tokio::join!(
            source.guarded_inbound(&service, registration(&service), &mut set_plan),
            self.providers.follow(&*source),
            self.follow_ports(),
            self.follow_callers(&*source, &service, &set_callers),
        );
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lictor_types::intention::IntentionPermission;
    use lictor_types::intention::{AUDIT_SOURCE, HttpPermission};

    use super::*;
    use crate::testing::{head, intention, spiffe_id};

    const MAIN: CalledPort = CalledPort::main(80);

    fn rules(intentions: Vec<Intention>, default_allow: bool) -> Rules {
        Rules::of_tcp("web", intentions, default_allow)
    }

    #[test]
    fn most_specific_intention_wins_over_default() {
        let both = || vec![intention("*", "web", Action::Deny), intention("api", "web", Action::Allow)];
        for (intentions, default_allow, caller, allowed) in [
            (vec![], true, "api", true),
            (vec![], false, "api", false),
            (both(), false, "api", true),
            (both(), true, "other", false),
            (vec![intention("api", "*", Action::Deny)], true, "api", false),
            (vec![intention("api", "other", Action::Allow)], false, "api", false),
            (vec![intention("Api", "WEB", Action::Deny)], true, "aPI", false),
        ] {
            let verdict = rules(intentions, default_allow).authorize(&spiffe_id(caller), MAIN);
            assert_eq!(verdict.is_ok(), allowed, "{caller}: {verdict:?}");
        }
    }

    #[test]
    fn l7_intention_denies_with_reason() {
        let mut with_permissions = intention("api", "web", Action::Allow);
        with_permissions.source.permissions =
            vec![IntentionPermission { action: Action::Allow, http: HttpPermission::default() }];
        let denied = rules(vec![with_permissions], true).authorize(&spiffe_id("api"), MAIN).unwrap_err();
        assert!(denied.contains("has L7 permissions"), "{denied}");
    }

    #[test]
    fn first_matching_permission_decides_and_then_the_default_policy() {
        let with = |permissions: serde_json::Value, default_allow| {
            let mut own = intention("api", "web", Action::Allow);
            own.source.permissions = serde_json::from_value(permissions).unwrap();
            let intentions = vec![own, intention("*", "web", if default_allow { Action::Deny } else { Action::Allow })];
            let settings =
                InboundSettings { protocol: lictor_proxy_config::Protocol::Http, ..InboundSettings::default() };
            let rules = Rules::of(InboundPlan {
                service: "web".into(),
                intentions,
                default_allow,
                settings,
                ..Default::default()
            });
            ["GET /items/1", "GET /items/secret", "DELETE /items/1"]
                .map(|it| rules.authorize_request(&spiffe_id("API"), MAIN, &head(it)).is_some())
        };
        let permissions = serde_json::json!([
            {"Action": "deny", "HTTP": {"PathExact": "/items/secret"}},
            {"Action": "allow", "HTTP": {"PathPrefix": "/items", "Methods": ["GET"]}},
        ]);
        assert_eq!(with(permissions.clone(), false), [true, false, false], "the wildcard's allow does not apply");
        assert_eq!(with(permissions, true), [true, false, true], "nor does its deny");
        let invalid = serde_json::json!([{"Action": "deny", "HTTP": {"PathRegex": "/\\p{NoSuchClass}"}}]);
        assert_eq!(with(invalid, true), [false; 3]);
    }

    #[test]
    fn audit_mode_replaces_only_the_default_policy() {
        let (allow, deny) = (Action::Allow, Action::Deny);
        let audit = |destination| intention(AUDIT_SOURCE, destination, deny);
        let with_permission = |action, prefix| {
            let mut own = intention("api", "web", deny);
            let http = HttpPermission { path_prefix: String::from(prefix), ..HttpPermission::default() };
            own.source.permissions = vec![IntentionPermission { action, http }];
            own
        };
        let (allowed, audited) = (Some(Access::Allowed), Some(Access::Audited));
        for (intentions, default_allow, connection, request) in [
            (vec![audit("WEB")], false, audited, audited),
            (vec![audit("*")], false, audited, audited),
            (vec![audit("web")], true, allowed, allowed),
            (vec![audit("other")], false, None, None),
            (vec![intention(AUDIT_SOURCE, "web", allow)], false, None, None),
            (vec![audit("web"), intention("api", "web", allow)], false, allowed, allowed),
            (vec![audit("web"), intention("api", "web", deny)], false, None, None),
            (vec![audit("web"), intention("*", "*", deny)], false, None, None),
            (vec![audit("web"), with_permission(deny, "/a")], false, None, None),
            (vec![audit("web"), with_permission(allow, "/b")], false, None, audited),
        ] {
            let case = format!("{intentions:?}");
            let settings = InboundSettings { protocol: lictor_proxy_config::Protocol::Http, ..Default::default() };
            let rules = Rules::of(InboundPlan {
                service: "web".into(),
                intentions,
                default_allow,
                settings,
                ..Default::default()
            });
            let api = spiffe_id("api");
            assert_eq!(
                (rules.authorize(&api, MAIN).ok(), rules.authorize_request(&api, MAIN, &head("GET /a"))),
                (connection, request),
                "{case}"
            );
        }
    }

    #[test]
    fn agent_identity_is_always_denied() {
        let domain = spiffe_id("web").trust_domain().clone();
        let agent = SpiffeId::client(&domain, "dc1", "web").unwrap();
        assert!(rules(vec![intention("*", "*", Action::Allow)], true).authorize(&agent, MAIN).is_err());
    }

    #[tokio::test]
    async fn denies_until_loaded_and_revokes_on_update() {
        let (publisher, mut intentions) = Intentions::closed();
        let caller = spiffe_id("api");
        assert!(intentions.authorize(&caller, MAIN).is_err());
        publisher.publish(rules(vec![], true));
        assert!(intentions.authorize(&caller, MAIN).is_ok());
        assert!(intentions.until_denied(&caller, MAIN, Opaque::TcpPort).now_or_never().is_none());
        publisher.publish(rules(vec![intention("other", "web", Action::Deny)], true));
        assert!(intentions.until_denied(&caller, MAIN, Opaque::TcpPort).now_or_never().is_none());
        publisher.publish(rules(vec![intention("api", "web", Action::Deny)], true));
        assert!(intentions.until_denied(&caller, MAIN, Opaque::TcpPort).now_or_never().is_some());
    }

    #[test]
    fn injected_faults_are_detected() {
        let of_the_default = most_specific_intention_wins_over_default;
        let of_the_start = denies_until_loaded_and_revokes_on_update;
        assert!(Bug::DenialByDefaultForgotten.is_noticed_by(of_the_default));
        assert!(Bug::UnknownIntentionsAllow.is_noticed_by(of_the_start));
    }

    #[test]
    fn namespace_wildcard_ranks_between_a_name_and_the_wildcard() {
        let intention = |(name, action): (&str, Action)| {
            let mut source = lictor_types::SourceIntention::new(name, action);
            source.precedence = lictor_types::intention::precedence(name, "api");
            let index = lictor_types::Index(1);
            Intention {
                destination: "api".into(),
                source,
                create_index: index,
                modify_index: index,
                meta: BTreeMap::new(),
            }
        };
        let sources = [("shop_web", Action::Deny), ("shop_*", Action::Allow), ("*", Action::Deny)];
        let rules = Rules::of_tcp("api", sources.map(intention).into(), true);
        for (caller, expected) in [
            ("shop_web", "shop_web => api"),
            ("Shop_Cart", "shop_* => api"),
            ("shop_web-sidecar-proxy", "* => api"),
            ("shop_a_b", "* => api"),
            ("shopping_cart", "* => api"),
        ] {
            assert_eq!(rules.decision(caller).unwrap().intention, expected, "{caller}");
        }
    }
}
