//! The status of policies.

use std::collections::BTreeMap;

use super::{Condition, Entry, Status};
use crate::filter::Translator;
use crate::parent::Context;
use crate::spec::ObjectRef;
use crate::spec::policy::{AuthSpec, GatewayPolicySpec, TlsPolicySpec, TrafficPolicySpec};
use crate::spec::route::RouteSpec;
use crate::spec::service::ServiceSpec;
use crate::store::View;
use crate::{CONTROLLER, Kind, ObjectKey, Problem, policy, tls};

const STREAMS_NOTE: &str = "on TLS and TCP listeners, basicAuth, forwardAuth, jwt and externalAuth close every connection, and maxRequestBody does not apply";

/// A BackendTLSPolicy has an entry for each Gateway or Service whose routes lead to one of its targets.
pub(super) fn backend_tls(view: &View, key: &ObjectKey) -> Option<Status> {
    let (meta, spec) = view.get::<TlsPolicySpec>(key)?;
    let mut ancestors = BTreeMap::<&ObjectKey, Option<Problem>>::new();
    for (index, target) in spec.target_refs.iter().enumerate() {
        let Some(service) = target.local_key(Kind::Service, &key.namespace) else { continue };
        let Some((_, ports)) = view.get::<ServiceSpec>(&service) else { continue };
        let (field, section) = (format!("spec.targetRefs[{index}]"), target.section_name.as_deref());
        let problem = if section.is_some_and(|name| ports.tcp_ports().all(|port| port.name != name)) {
            Some(Problem::new("TargetNotFound", format!("{field}.sectionName: {service} has no such TCP port")))
        } else {
            let winner = tls::policy_of(view, &service, section).filter(|(winner, _)| winner.key != *key);
            winner.map(|(it, _)| Problem::new("Conflicted", format!("{field}: the older {} has this target", it.key)))
        };
        for scope in view.backend_users(&service) {
            let first = ancestors.entry(scope).or_default();
            *first = first.take().or(problem.clone());
        }
    }
    // The CAs of a policy that nothing uses are not fetched.
    if ancestors.is_empty() {
        return Some(Status::Ancestors(Vec::new()));
    }
    let (settings, unresolved) = tls::backend_tls(view, meta, spec);
    let entry = |(scope, problem): (&ObjectKey, Option<Problem>)| {
        let accepted = Condition::unless("Accepted", problem.as_ref().or(settings.as_ref().err()));
        let note = (!spec.options.is_empty()).then(|| "spec.options have no effect".to_owned());
        Entry {
            reference: ObjectRef::to(scope),
            controller: view.parent(scope).map_or(CONTROLLER, |parent| parent.controller),
            conditions: vec![accepted.with_note(note), Condition::unless("ResolvedRefs", unresolved.as_ref())],
        }
    };
    Some(Status::Ancestors(ancestors.into_iter().map(entry).collect()))
}

/// A GatewayTrafficPolicy has an entry for each target.
pub(super) fn traffic(view: &View, key: &ObjectKey) -> Option<Status> {
    let (meta, spec) = view.get::<TrafficPolicySpec>(key)?;
    let entry = |(index, target): (usize, &ObjectRef)| {
        let context = target_context(view, key, target, &format!("spec.targetRefs[{index}]"));
        let note = context.as_ref().ok().and_then(|(_, note)| note.clone());
        let filters = context.and_then(|(context, _)| {
            policy::traffic_policy(&mut Translator::new(view, context, key), meta, spec, target)
        });
        let accepted = Condition::unless("Accepted", filters.as_ref().err()).with_note(note);
        Entry {
            reference: target.clone().with_defaults(Kind::Gateway),
            controller: CONTROLLER,
            conditions: vec![accepted],
        }
    };
    Some(Status::Ancestors(spec.target_refs.iter().enumerate().map(entry).collect()))
}

/// The context in which a policy applies to a target, and where only a part of it does.
fn target_context<'a>(
    view: &View<'a>,
    policy: &ObjectKey,
    target: &ObjectRef,
    field: &str,
) -> Result<(&'a Context, Option<String>), Problem> {
    let is_named = |name: &str| target.section_name.as_ref().is_none_or(|it| it == name);
    let key = target.local_key(Kind::Gateway, &policy.namespace);
    let context = match &key {
        Some(key) if matches!(key.kind, Kind::Gateway | Kind::ListenerSet) => view.parent(key).and_then(|parent| {
            let sections: Vec<_> = parent.sections.iter().filter(|it| is_named(&it.name)).collect();
            let has_streams = sections.iter().flat_map(|it| &it.kinds).any(|it| !it.is_http_route());
            let note = has_streams.then(|| STREAMS_NOTE.to_owned());
            (!sections.is_empty()).then_some((&parent.context, note))
        }),
        Some(key) if key.kind.is_http_route() => {
            let has_rule =
                view.get::<RouteSpec>(key).is_some_and(|(_, it)| it.rules.iter().any(|it| is_named(&it.name)));
            view.route(key).filter(|_| has_rule).and_then(|route| Some((&route.parents.first()?.context, None)))
        }
        _ => {
            let kinds = "Gateway, ListenerSet, HTTPRoute or GRPCRoute";
            return Err(Problem::new("Invalid", format!("{field}: {} is not a {kinds}", target.kind_name())));
        }
    };
    context.ok_or_else(|| {
        Problem::new("TargetNotFound", format!("{field}: no object that Lictor serves has this name and sectionName"))
    })
}

/// The status of a RouteAuthFilter or GatewayPolicy, unless consul-k8s may be writing it.
pub(super) fn consul(view: &View, key: &ObjectKey) -> Option<Status> {
    let namespace = view.namespace(&key.namespace).filter(|it| it.serves_consul_class)?;
    let context = Context { datacenter: namespace.datacenter.clone().unwrap_or_default(), ..Context::default() };
    let (meta, layers, misplaced) = match view.get::<GatewayPolicySpec>(key) {
        Some((meta, spec)) => (meta, vec![&spec.default, &spec.r#override], misplaced(view, key, spec)),
        None => view.get::<AuthSpec>(key).map(|(meta, spec)| (meta, vec![spec], None))?,
    };
    let unresolved = policy::consul_auth(&Translator::new(view, &context, key), &layers).err();
    let unresolved = unresolved.map(|message| Problem::new("Invalid", message));
    let invalid = meta.error.as_ref().map(|error| Problem::new("Invalid", error));
    let conditions = vec![
        Condition::unless("Accepted", invalid.as_ref().or(misplaced.as_ref()).or(unresolved.as_ref())),
        Condition::unless("ResolvedRefs", unresolved.as_ref()),
    ];
    Some(Status::Own { conditions, listeners: None, fields: Vec::new() })
}

/// Why a GatewayPolicy does not apply to its target.
fn misplaced(view: &View, key: &ObjectKey, spec: &GatewayPolicySpec) -> Option<Problem> {
    let Some(gateway) = spec.gateway(&key.namespace) else {
        return Some(Problem::new("Invalid", "spec.targetRef must name a Gateway in the policy's namespace"));
    };
    let section = spec.target_ref.section_name.as_deref();
    let mut sections = view.parent(&gateway).into_iter().flat_map(|parent| &parent.sections);
    if !sections.any(|it| section.is_none_or(|name| name == it.name) && it.kinds.iter().any(|it| it.is_http_route())) {
        let message = format!("spec.targetRef: Lictor serves no such HTTP or HTTPS listener of {gateway}");
        return Some(Problem::new("TargetNotFound", message));
    }
    let winner = policy::gateway_policy(view, &gateway, section).filter(|winner| winner != key)?;
    Some(Problem::new("Conflicted", format!("spec.targetRef: the older {winner} has this target")))
}
