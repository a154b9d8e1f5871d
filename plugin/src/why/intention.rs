//! The step `intention`: whether the destination admits the caller, and its request.

use std::collections::{BTreeMap, BTreeSet};

use lictor_crds::v1alpha1::Decision;
use lictor_proxy::inbound::dry_run;
use lictor_proxy_config::Normalization;
use lictor_proxy_config::intentions::{Fallback, ListedIntention, from_listing};
use lictor_types::intention::{IntentionPermission, WILDCARD, decide};
use lictor_types::intention_jwt::JwtRequirement;
use lictor_types::intention_ports::{self, PortRule};
use lictor_types::intention_rule::{Permission, Rule, is_reserved_name};
use lictor_types::policy::{Listed, Mesh};
use lictor_types::{Action, Intention};
use serde_json::json;

use super::declared_ports::Arrival;
use super::instances::{Backend, Instance};
use super::request::Payload;
use super::route::Call;
use super::{Step, Trace};
use crate::Result;
use crate::checks::{Check, Outcome};
use crate::output::some_of;

pub(super) const STEP: &str = "intention";
const AUDITED: &str = "only audit mode allows the call";
const SUGGEST: &str = "before audit mode ends, apply the output of 'kubectl lictor intentions suggest'";

impl Trace<'_> {
    pub(super) async fn check_intention(&mut self, call: &Call, backend: &Backend) -> Step<()> {
        let (source, destination) = (self.source, backend.service.as_str());
        let intentions = self.intentions_to(backend).await?;
        let is_audited = Fallback::new(&intentions, destination, self.is_default_allow()) == Fallback::Audit;
        let pair = |from: &str, to: &str| format!("{} => {}", self.scope.short(from), self.scope.short(to));

        let matched = decide(&intentions, source, destination);
        let deciding = matched.map(|intention| (intention.source.name.as_str(), intention.destination.as_str()));
        let (is_allowed, message) = match matched {
            None if is_audited => (true, format!("no intention matches {}, and {AUDITED}", pair(source, destination))),
            None => {
                let message = format!("no intention matches {}, and the default is", pair(source, destination));
                (self.is_default_allow(), format!("{message} {}", verb(self.is_default_allow())))
            }
            Some(Intention { source: rule, destination, .. }) => {
                let name = format!("the intention {}", pair(&rule.name, destination));
                let check = match (rule.port_rule(), call.extra_port) {
                    (Some(ports), _) => {
                        Some(Box::pin(self.check_ports(&name, &ports, call, backend, is_audited)).await?)
                    }
                    _ if rule.permissions.is_empty() => None,
                    (None, Some(port)) => {
                        let message = format!("{name} has L7 permissions without ports, which deny port {port}");
                        Some(Check::failed(STEP, message, "give its source ports, or action: allow instead"))
                    }
                    (None, None) => Some(self.check_permissions(&name, &rule.permissions, backend, is_audited).await?),
                };
                if let Some(mut check) = check {
                    if check.result == Outcome::Failed {
                        check.message += &Box::pin(self.last_change(backend, deciding)).await;
                    } else {
                        self.require_http(&check.message, &intentions, call, backend).await?;
                    }
                    return self.record(check);
                }

                let is_allowed = rule.action == Action::Allow;
                (is_allowed, format!("{name} {} the call", if is_allowed { "allows" } else { "denies" }))
            }
        };

        if !is_allowed {
            let has_entry = intentions.iter().any(|intention| {
                intention.destination.eq_ignore_ascii_case(destination) && !is_reserved_name(&intention.source.name)
            });
            let message = message + &Box::pin(self.last_change(backend, deciding)).await;
            return Err(self.denied(message, backend, call.extra_port, has_entry).await?.into());
        }

        self.require_http(&message, &intentions, call, backend).await?;

        let only_audited = matched.is_none() && is_audited;
        self.record(if only_audited { Check::warning(STEP, message, SUGGEST) } else { Check::ok(STEP, message) })
    }

    /// Stops an `allowed` call that is not HTTP, at a port where the permissions of another source need that.
    async fn require_http(&self, allowed: &str, intentions: &[Intention], call: &Call, backend: &Backend) -> Step<()> {
        if !matches!(backend.payload, Payload::Tls) {
            return Ok(());
        }

        let mut needs_http = false;
        let mut selectors = Vec::new();
        for intention in intentions {
            match intention.source.rule() {
                Rule::Permissions(_) => needs_http |= call.extra_port.is_none(),
                Rule::Ports { ports, permissions } if !permissions.is_empty() => selectors.extend(ports),
                _ => {}
            }
        }

        if !needs_http && !selectors.is_empty() {
            for arrival in self.arrivals(call, backend).await? {
                needs_http |= arrival.is_among(&selectors) == Some(true)
                    && self.is_http(&arrival, call, backend).await? == Some(true);
            }
        }

        if needs_http {
            let message = format!("{allowed}, but the service accepts only HTTP, because another one has permissions");
            return Err(Check::failed(STEP, message, "dial http:// instead; the sidecars encrypt the call").into());
        }
        Ok(())
    }

    /// Whether the called port is declared to have HTTP. `None` if the user may not read that.
    async fn is_http(&self, arrival: &Arrival, call: &Call, backend: &Backend) -> Result<Option<bool>> {
        if call.extra_port.is_some() {
            return Ok(arrival.declared.as_ref().map(|declared| declared.http.contains(&arrival.port)));
        }

        let (_, protocol) = self.guards(&backend.service, &backend.datacenter).await?;
        Ok(Some(protocol.is_http()))
    }

    /// The first instance that denies the call decides, because any may get it.
    async fn check_ports(
        &self,
        name: &str,
        PortRule { ports, permissions, .. }: &PortRule,
        call: &Call,
        backend: &Backend,
        is_audited: bool,
    ) -> Result<Check> {
        let listed = intention_ports::describe(ports);
        let arrivals = self.arrivals(call, backend).await?;
        let mut is_certain = true;

        for arrival in &arrivals {
            let port = arrival.port;
            if !arrival.knows_ports {
                let message = format!("{name} has ports, so a sidecar of 0.5.0 or earlier denies the call");
                return Ok(Check::failed(STEP, message, "restart the destination's pods"));
            }

            let is_open = arrival.is_among(ports);
            if is_open == Some(false) {
                let message =
                    format!("{name} denies port {port}: it has the ports {listed}{}", arrival.unresolved(ports));
                return Ok(Check::failed(STEP, message, format!("add {port} to the ports of its source")));
            }

            let can_apply =
                if permissions.is_empty() { Some(true) } else { self.is_http(arrival, call, backend).await? };
            if can_apply == Some(false) {
                let message = format!("{name} has L7 permissions, which deny port {port}: it is not declared as HTTP");
                return Ok(Check::failed(STEP, message, "declare the port's protocol, or use action: allow instead"));
            }
            is_certain &= is_open.is_some() && can_apply.is_some();
        }

        let port = some_of(BTreeSet::from_iter(arrivals.iter().map(|arrival| arrival.port)));
        if !is_certain {
            let message = format!("{name} has the ports {listed}, and what the pods declare for port {port} is hidden");
            return Ok(Check::warning(STEP, message, "run this command as a user who may read the destination's pods"));
        }
        if permissions.is_empty() {
            return Ok(Check::ok(STEP, format!("{name} allows the call at port {port}")));
        }
        self.check_permissions(&format!("{name} at port {port}"), permissions, backend, is_audited).await
    }

    /// Of another namespace's service, a viewer gets only those that match the caller.
    async fn intentions_to(&self, backend: &Backend) -> Result<Vec<Intention>> {
        let (by, name) =
            if self.is_hidden(backend) { ("source", self.source) } else { ("destination", backend.service.as_str()) };
        let query = [("by", by), ("name", name), ("dc", backend.datacenter.as_str())];
        let matched: BTreeMap<String, Vec<ListedIntention>> =
            self.servers.get("/v1/connect/intentions/match", &query).await?;
        let applies = |intention: &Intention| {
            intention.destination == WILDCARD || intention.destination.eq_ignore_ascii_case(&backend.service)
        };

        Ok(from_listing(matched.into_values().flatten()).into_iter().filter(applies).collect())
    }

    /// Whether the user views only the caller's namespace, which does not have `backend`.
    pub(super) fn is_hidden(&self, backend: &Backend) -> bool {
        let mut pods = backend.instances.iter().filter_map(Instance::pod);
        self.servers.is_viewer && pods.all(|(_, namespace)| namespace != self.caller.namespace())
    }

    async fn check_permissions(
        &self,
        name: &str,
        permissions: &[IntentionPermission],
        backend: &Backend,
        is_audited: bool,
    ) -> Result<Check> {
        let allows_others = self.is_default_allow() || is_audited;
        let rules = permissions.iter().map(|it| format!("\n{}", describe(it))).collect::<String>();
        let rules = format!("{rules}\n{} all others", verb(allows_others));
        let mut head = match &backend.payload {
            Payload::Http(head) => head.clone(),
            Payload::Tls => {
                let message = format!("{name} has L7 permissions, which deny a connection that is not HTTP");
                return Ok(Check::failed(STEP, message, "dial http:// instead; the sidecars encrypt the call"));
            }
            Payload::Unknown if !allows_others && permissions.iter().all(|it| it.action == Action::Deny) => {
                let message = format!("{name} has no permission that allows a request");
                return Ok(Check::failed(STEP, message, "add one to its source in the ServiceIntentions"));
            }
            Payload::Unknown => {
                let message = format!("{name} decides each request by the first match:{rules}");
                return Ok(Check::warning(STEP, message, "to evaluate a request, give its URL, --method and --header"));
            }
        };
        let matched = dry_run::match_permission(permissions, self.normalization(backend).await?, &mut head);
        // Without the query and the headers, which may hold credentials.
        let request = format!("{} {}", head.method, head.uri.path());
        let message = match matched {
            Err(reason) => {
                let message = format!("the destination's sidecar rejects {request}: {reason}");
                return Ok(Check::failed(STEP, message, "correct the request, or the Mesh's requestNormalization"));
            }
            Ok(Some(permission)) if permission.action == Action::Allow => {
                let allowed = format!("{name} allows {request}, by: {}", describe(permission));
                let Permission { jwts, .. } = permission.into();
                if jwts.is_empty() {
                    return Ok(Check::ok(STEP, allowed));
                }
                return self.check_jwts(&allowed, &jwts, &head, backend).await;
            }
            Ok(Some(permission)) => format!("{name} denies {request}, by: {}", describe(permission)),
            Ok(None) if self.is_default_allow() => {
                let message = format!("no permission of {name} matches {request}, and the default is allow");
                return Ok(Check::ok(STEP, message));
            }
            Ok(None) if is_audited => {
                let message = format!("no permission of {name} matches {request}, and {AUDITED}");
                return Ok(Check::warning(STEP, message, "add a permission that allows it before audit mode ends"));
            }
            Ok(None) => format!("no permission of {name} matches {request}, and the default is deny:{rules}"),
        };
        Ok(Check::failed(STEP, message, "in the ServiceIntentions, put a permission that allows the request first"))
    }

    async fn normalization(&self, backend: &Backend) -> Result<Normalization> {
        let mesh: Option<Listed<Mesh>> =
            self.servers.find("/v1/config/mesh/mesh", &[("dc", &backend.datacenter)]).await?;

        Ok(mesh.unwrap_or_default().http.normalization().map(Normalization::from_view).unwrap_or_default())
    }

    fn is_default_allow(&self) -> bool {
        self.datacenter.spec.acl.default_intention == Decision::Allow
    }
}

fn describe(permission: &IntentionPermission) -> String {
    let Permission { conditions, jwts, .. } = permission.into();
    let providers = |requirement: &JwtRequirement| {
        requirement.providers.iter().map(|provider| provider.name.as_str()).collect::<Vec<_>>().join(" or ")
    };
    let jwts: String = jwts.iter().map(|requirement| format!(" with a JWT of {}", providers(requirement))).collect();

    format!("{} {}{jwts}", verb(permission.action == Action::Allow), json!(conditions))
}

fn verb(is_allowed: bool) -> &'static str {
    if is_allowed { "allow" } else { "deny" }
}
