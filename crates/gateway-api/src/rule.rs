//! Translates the rules of a route.
//!
//! An invalid rule keeps its matches and responds with 500, so that its requests do not reach a rule with weaker
//! protection. If the matches themselves are invalid, those requests are unknown, and the route is not accepted.

use std::collections::BTreeSet;
use std::time::Duration;

use lictor_proxy_config::{Match, Parameter, Retry};
use lictor_route_table::{BackendRef, Filter, Rule, SessionPersistence};
use lictor_types::intention::HeaderPermission;

use crate::backend::BackendKey;
use crate::filter::Translator;
use crate::gateway::digest;
use crate::object::Meta;
use crate::parent::Context;
use crate::spec::route::{GrpcMethod, MatchSpec, MethodMatch, RetrySpec, RouteSpec, RuleSpec, SessionSpec, ValueMatch};
use crate::store::View;
use crate::{Problem, policy};

/// What translation learns besides the rules.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) backends: BTreeSet<BackendKey>,
    /// The first reference that does not resolve.
    pub(crate) unresolved: Option<Problem>,
    pub(crate) invalid_rule: Option<Problem>,
    /// The headers whose changes have no effect.
    pub(crate) ignored_headers: BTreeSet<&'static str>,
}

/// The rules, or why the route is not accepted.
pub(crate) fn translate(
    view: &View,
    context: &Context,
    meta: &Meta,
    spec: &RouteSpec,
    validates: bool,
) -> (Result<Vec<Rule>, Problem>, Findings) {
    let mut translator = Translator::new(view, context, &meta.key);
    let rules = match &meta.error {
        Some(error) => Err(error.clone()),
        None => rules(&mut translator, spec, validates),
    };
    (rules.map_err(|message| Problem::new("UnsupportedValue", message)), translator.findings)
}

fn rules(translator: &mut Translator, spec: &RouteSpec, validates: bool) -> Result<Vec<Rule>, String> {
    let (mut rules, mut errors) = (Vec::new(), Vec::new());
    for (index, spec) in spec.rules.iter().enumerate() {
        let field = format!("spec.rules[{index}]");
        let mut bare = Rule::default();
        bare.name = spec.name.clone();
        let matches = spec.matches.iter().enumerate().map(|(at, it)| matcher(it, &format!("{field}.matches[{at}]")));
        bare.matches = matches.collect::<Result<_, _>>()?;
        match actions(translator, bare.clone(), spec, &field, validates) {
            Ok(rule) => rules.push(rule),
            Err(reason) => {
                bare.filters = vec![Filter::Invalid { reason: reason.clone() }];
                if validates {
                    bare.validate().map_err(|invalid| format!("{field}.{invalid}"))?;
                }
                rules.push(bare);
                errors.push(reason);
            }
        }
    }
    if !errors.is_empty() && errors.len() == rules.len() {
        return Err(errors.join("; "));
    }
    if !errors.is_empty() {
        // The standard prescribes the first two words.
        let message = format!("Dropped Rule, whose requests get 500: {}", errors.join("; "));
        translator.findings.invalid_rule = Some(Problem::new("UnsupportedValue", message));
    }
    Ok(rules)
}

/// Adds all but the matches to a rule.
fn actions(
    translator: &mut Translator,
    mut rule: Rule,
    spec: &RuleSpec,
    field: &str,
    validates: bool,
) -> Result<Rule, String> {
    rule.request_timeout = duration(spec.timeouts.request.as_deref(), &format!("{field}.timeouts.request"))?;
    let attempt_timeout = spec.timeouts.backend_request.as_deref();
    rule.attempt_timeout = duration(attempt_timeout, &format!("{field}.timeouts.backendRequest"))?;
    if let Some(spec) = &spec.retry {
        rule.retry = Some(retry(spec));
        rule.retry_backoff = duration(spec.backoff.as_deref(), &format!("{field}.retry.backoff"))?;
    }
    if let Some(spec) = &spec.session_persistence {
        rule.session_persistence = Some(session(spec, &translator.owner.id(), field)?);
    }
    let mut auth = Vec::new();
    rule.filters = translator.filters(&spec.filters, &mut rule, &mut auth, field)?;
    for (index, spec) in spec.backend_refs.iter().enumerate() {
        let field = format!("{field}.backendRefs[{index}]");
        let mut backend = BackendRef::default();
        backend.backend = translator.backend(&spec.target, &field);
        backend.weight = spec.weight.unwrap_or(1);
        let mut auth = Vec::new();
        let filters = translator.filters(&spec.filters, &mut rule, &mut auth, &field)?;
        backend.filters = policy::auth_filter(translator, &auth, None).into_iter().chain(filters).collect();
        rule.backends.push(backend);
    }
    if validates {
        rule.validate().map_err(|invalid| format!("{field}.{invalid}"))?;
    }
    if translator.owner.kind.is_http_route() {
        // Policies precede the rule's own filters, which may respond or mirror.
        let (owner, context) = (translator.owner, translator.context);
        let mut filters = policy::traffic_filters(translator, owner, Some(&spec.name));
        filters.extend(policy::auth_filter(translator, &auth, context.gateway_policy.as_ref()));
        filters.append(&mut rule.filters);
        rule.filters = filters;
    }
    Ok(rule)
}

pub(crate) fn duration(value: Option<&str>, field: &str) -> Result<Option<Duration>, String> {
    value.map(lictor_types::duration::parse).transpose().map_err(|cause| format!("{field}: {cause}"))
}

fn retry(spec: &RetrySpec) -> Retry {
    let mut conditions = vec!["connect-failure".to_owned(), "reset".to_owned()];
    if !spec.codes.is_empty() {
        conditions.push("retriable-status-codes".to_owned());
    }
    Retry { conditions, count: spec.attempts, status_codes: spec.codes.clone() }
}

fn session(spec: &SessionSpec, route: &str, rule: &str) -> Result<SessionPersistence, String> {
    let field = format!("{rule}.sessionPersistence");
    let mut session = SessionPersistence::default();
    session.is_header = match spec.r#type.as_deref().unwrap_or("Cookie") {
        "Cookie" => false,
        "Header" => true,
        other => return Err(unsupported(&field, other)),
    };
    // Two rules must not share a session, as their backends differ.
    let generated = || format!("lictor-session-{}", &digest(format!("{route}/{rule}").as_bytes())[..8]);
    session.name = spec.session_name.clone().unwrap_or_else(generated);
    session.absolute_timeout = duration(spec.absolute_timeout.as_deref(), &format!("{field}.absoluteTimeout"))?;
    session.is_permanent = spec.cookie_config.lifetime_type == "Permanent";
    Ok(session)
}

/// The message for an unknown `type`.
pub(crate) fn unsupported(field: &str, value: &str) -> String {
    format!("{field}.type: {value:?} is not supported")
}

fn matcher(spec: &MatchSpec, field: &str) -> Result<Match, String> {
    let mut matcher = Match::default();
    if let Some(path) = &spec.path {
        let value = if path.value.is_empty() { "/".to_owned() } else { path.value.clone() };
        match path.r#type.as_deref().unwrap_or("PathPrefix") {
            "Exact" => matcher.path_exact = value,
            "PathPrefix" => matcher.path_prefix = value,
            "RegularExpression" => matcher.path_regex = value,
            other => return Err(unsupported(&format!("{field}.path"), other)),
        }
    }
    match &spec.method {
        Some(MethodMatch::Http(method)) => matcher.methods.push(method.clone()),
        Some(MethodMatch::Grpc(method)) => grpc_path(&mut matcher, method, field)?,
        None => {}
    }
    // Of conditions with equivalent names, the standard counts only the first.
    for header in &spec.headers {
        let name = header.name.to_ascii_lowercase();
        let (exact, regex) = exact_or_regex(header, &format!("{field}.headers"))?;
        if matcher.header.iter().all(|it| it.name != name) {
            matcher.header.push(HeaderPermission { name, exact, regex, ..HeaderPermission::default() });
        }
    }
    for parameter in &spec.query_params {
        let (exact, regex) = exact_or_regex(parameter, &format!("{field}.queryParams"))?;
        if matcher.query_param.iter().all(|it| it.name != parameter.name) {
            matcher.query_param.push(Parameter { name: parameter.name.clone(), exact, regex });
        }
    }
    Ok(matcher)
}

fn exact_or_regex(spec: &ValueMatch, field: &str) -> Result<(String, String), String> {
    match spec.r#type.as_deref().unwrap_or("Exact") {
        "Exact" => Ok((spec.value.clone(), String::new())),
        "RegularExpression" => Ok((String::new(), spec.value.clone())),
        other => Err(unsupported(field, other)),
    }
}

/// A gRPC call has the path `/SERVICE/METHOD`.
fn grpc_path(matcher: &mut Match, spec: &GrpcMethod, field: &str) -> Result<(), String> {
    const ANY: &str = "[^/]+";
    let service = spec.service.as_deref().filter(|it| !it.is_empty());
    let method = spec.method.as_deref().filter(|it| !it.is_empty());
    match (spec.r#type.as_deref().unwrap_or("Exact"), service.map(|it| it.trim_start_matches('.')), method) {
        ("Exact", Some(service), Some(method)) => matcher.path_exact = format!("/{service}/{method}"),
        ("Exact", Some(service), None) => matcher.path_prefix = format!("/{service}"),
        // The CRD admits only letters, digits and underscores in an exact method.
        ("Exact", None, Some(method)) => matcher.path_regex = format!("/{ANY}/{method}"),
        ("Exact", None, None) => {}
        ("RegularExpression", ..) => {
            let [service, method] = [service, method].map(|it| it.map_or(ANY, unanchored));
            matcher.path_regex = format!("/(?:{service})/(?:{method})");
        }
        (other, ..) => return Err(unsupported(&format!("{field}.method"), other)),
    }
    Ok(())
}

/// Anchors would never match in the middle of a path, and the entire name must match anyway.
fn unanchored(regex: &str) -> &str {
    let regex = regex.strip_prefix('^').unwrap_or(regex);
    regex.strip_suffix('$').filter(|rest| !rest.ends_with('\\')).unwrap_or(regex)
}
