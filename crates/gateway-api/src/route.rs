//! Translates one route for all its parents.

use std::collections::{BTreeMap, BTreeSet};

use lictor_route_table::{Attachment, Route, RouteKind, Row};

use crate::backend::BackendKey;
use crate::budget::Demand;
use crate::model::admission::ROUTES_MAX;
use crate::object::Meta;
use crate::output::Contribution;
use crate::parent::{self, Binding, Context, Target};
use crate::rule::{self, Findings};
use crate::spec::ObjectRef;
use crate::spec::route::RouteSpec;
use crate::store::View;
use crate::{Kind, ObjectKey, Problem, RowChange};

#[derive(Default, PartialEq)]
pub(crate) struct RouteState {
    pub(crate) parents: Vec<ParentState>,
    /// The listeners that count the route, by Gateway or ListenerSet.
    pub(crate) listeners: BTreeSet<(ObjectKey, String)>,
    /// The listeners of Services to which the route would apply if its kind won.
    pub(crate) claims: BTreeSet<(ObjectKey, String)>,
    /// The scopes in which the route would apply but for their limit, with its creation time.
    pub(crate) scopes: BTreeSet<(ObjectKey, i64)>,
}

/// The outcome for one `parentRef`.
#[derive(PartialEq)]
pub(crate) struct ParentState {
    pub(crate) reference: ObjectRef,
    pub(crate) controller: &'static str,
    pub(crate) scope: ObjectKey,
    pub(crate) context: Context,
    pub(crate) rejection: Option<Problem>,
    pub(crate) unresolved: Option<Problem>,
    /// The first of the rules that respond with 500 because they are invalid.
    pub(crate) invalid_rule: Option<Problem>,
    pub(crate) ignored_headers: BTreeSet<&'static str>,
    pub(crate) backends: BTreeSet<BackendKey>,
}

/// The route's row for one scope and context.
struct Draft {
    route: Result<Route, Problem>,
    findings: Findings,
    /// The accepted attachments, by listener.
    attachments: BTreeMap<String, Attachment>,
}

type Drafts = BTreeMap<(ObjectKey, Context), Draft>;

/// Returns `None` if no parent is ours.
pub(crate) fn translate(view: &View, key: &ObjectKey) -> Option<(RouteState, Contribution)> {
    let (meta, spec) = view.get::<RouteSpec>(key)?;
    let bindings: Vec<_> = spec.parent_refs.iter().filter_map(|it| parent::bind(view, key, spec, it)).collect();
    if bindings.is_empty() {
        return None;
    }
    let mut drafts = drafts(view, meta, spec, &bindings, |scope| view.excess(scope, key).is_none());
    let mut state = RouteState::default();
    for binding in bindings {
        let contexts: BTreeSet<_> = contexts(&binding).cloned().collect();
        let rejection = accept(view, meta, &binding, &mut drafts, &mut state).err();
        let findings = || contexts.iter().map(|it| &drafts[&(binding.scope.clone(), it.clone())].findings);
        let accepted = || findings().filter(|_| rejection.is_none());
        let unresolved = findings().find_map(|it| it.unresolved.clone());
        let invalid_rule = accepted().find_map(|it| it.invalid_rule.clone());
        let backends = accepted().flat_map(|it| it.backends.iter().cloned()).collect();
        let ignored_headers = accepted().flat_map(|it| &it.ignored_headers).copied().collect();
        let Binding { reference, controller, scope, context, .. } = binding;
        let parent = ParentState {
            reference,
            controller,
            scope,
            context,
            rejection,
            unresolved,
            invalid_rule,
            ignored_headers,
            backends,
        };
        state.parents.push(parent);
    }
    Some((state, contribution(drafts)))
}

/// What the route would cost in the scopes that admit it, and in which its namespace has a budget.
pub(crate) fn demand(view: &View, key: &ObjectKey) -> Option<Demand> {
    let (meta, spec) = view.get::<RouteSpec>(key)?;
    let bindings = spec.parent_refs.iter().filter_map(|it| parent::bind(view, key, spec, it));
    let bindings = bindings.filter(|it| !view.is_admin(&key.namespace, &it.context.datacenter));
    let bindings: Vec<_> = bindings.filter(|it| it.has_scope && it.targets.is_ok()).collect();
    let mut demand = Demand { created: meta.created, ..Demand::default() };
    for ((scope, _), draft) in drafts(view, meta, spec, &bindings, |_| false) {
        let Ok(route) = draft.route else { continue };
        demand.scopes.entry(scope).or_default().add(view, route, draft.findings.backends);
    }
    (!demand.scopes.is_empty()).then_some(demand)
}

/// The contexts of a binding's targets. A route without any is still translated, to report its references.
fn contexts(binding: &Binding) -> impl Iterator<Item = &Context> {
    let targets = binding.targets.iter().flatten().map(|target| &target.context);
    targets.chain(binding.targets.is_err().then_some(&binding.context))
}

/// Validation compiles expressions, so it runs only where the route may be published.
fn drafts(
    view: &View,
    meta: &Meta,
    spec: &RouteSpec,
    bindings: &[Binding],
    may_publish: impl Fn(&ObjectKey) -> bool,
) -> Drafts {
    let mut attachments = BTreeMap::<_, Vec<Attachment>>::new();
    for binding in bindings {
        for context in contexts(binding) {
            attachments.entry((binding.scope.clone(), context.clone())).or_default();
        }
        for target in binding.targets.iter().flatten() {
            let key = (binding.scope.clone(), target.context.clone());
            attachments.entry(key).or_default().push(target.attachment.clone());
        }
    }
    let draft = |(scope, context): &(ObjectKey, Context), attachments: Vec<Attachment>| {
        let validates = !attachments.is_empty() && may_publish(scope);
        let (rules, findings) = rule::translate(view, context, meta, spec, validates);
        let route = rules.and_then(|rules| {
            let mut route = Route::default();
            route.id = meta.key.id();
            route.kind = route_kind(meta.key.kind);
            route.created = meta.created;
            route.attachments = attachments;
            route.rules = rules;
            if validates {
                route.validate().map_err(|invalid| Problem::new("UnsupportedValue", format!("spec.{invalid}")))?;
            }
            Ok(route)
        });
        Draft { route, findings, attachments: BTreeMap::new() }
    };
    let drafts = attachments.into_iter().map(|(key, attachments)| {
        let draft = draft(&key, attachments);
        (key, draft)
    });
    drafts.collect()
}

/// Decides whether a parent accepts the route, and notes in `drafts` and `state` where it then applies.
fn accept(
    view: &View,
    meta: &Meta,
    binding: &Binding,
    drafts: &mut Drafts,
    state: &mut RouteState,
) -> Result<(), Problem> {
    let scope = &binding.scope;
    let mut targets: Vec<&Target> = binding.targets.as_ref().map_err(Problem::clone)?.iter().collect();
    for target in &targets {
        drafts[&(scope.clone(), target.context.clone())].route.as_ref().map_err(Problem::clone)?;
    }
    if let Some(problem) = view.excess(scope, &meta.key) {
        return Err(problem.clone());
    }
    state.scopes.insert((scope.clone(), meta.created));
    if view.is_beyond_limit(scope, meta) {
        return Err(Problem::new(
            "TooManyRoutes",
            format!("{scope} has {ROUTES_MAX} older routes; use another parent"),
        ));
    }
    if scope.kind == Kind::Service {
        state.claims.extend(targets.iter().map(|it| (scope.clone(), it.attachment.listener.clone())));
        let winner = |it: &Target| view.winning_kind(scope, &it.attachment.listener).filter(|it| *it < meta.key.kind);
        let first = targets.iter().find_map(|it| winner(it));
        targets.retain(|it| winner(it).is_none());
        if let Some(kind) = first.filter(|_| targets.is_empty()) {
            let message =
                format!("spec.parentRefs: a {} applies to this port of {scope}, and its kind wins", kind.name());
            return Err(Problem::new("Conflicted", message));
        }
    } else {
        state.listeners.extend(targets.iter().map(|it| (binding.parent.clone(), it.section.clone())));
    }
    for target in targets.into_iter().filter(|_| binding.has_scope) {
        if let Some(draft) = drafts.get_mut(&(scope.clone(), target.context.clone())) {
            draft.attachments.insert(target.attachment.listener.clone(), target.attachment.clone());
        }
    }
    Ok(())
}

fn contribution(drafts: Drafts) -> Contribution {
    let mut contribution = Contribution::default();
    let mut counts = BTreeMap::<ObjectKey, usize>::new();
    for ((scope, _), draft) in drafts {
        let Some(mut route) = draft.route.ok().filter(|_| !draft.attachments.is_empty()) else { continue };
        route.attachments = draft.attachments.into_values().collect();
        // Listeners of one Gateway that need different rules get a row each.
        let count = counts.entry(scope.clone()).or_default();
        *count += 1;
        if *count > 1 {
            route.id = format!("{}/{count}", route.id);
        }
        contribution.add(&scope, RowChange::Put(Row::Route(route)), &draft.findings.backends);
    }
    contribution
}

fn route_kind(kind: Kind) -> RouteKind {
    match kind {
        Kind::GrpcRoute => RouteKind::Grpc,
        Kind::TlsRoute => RouteKind::Tls,
        Kind::TcpRoute => RouteKind::Tcp,
        _ => RouteKind::Http,
    }
}
