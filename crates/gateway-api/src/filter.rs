//! Translates the filters of a rule or backend, with consul-k8s' retry and timeout filters.

use std::collections::BTreeMap;

use lictor_proxy_config::{HeaderChanges, Retry};
use lictor_route_table::{Cors, ExternalAuth, FIXED_HEADERS, Filter, Mirror, PathChange, Redirect, Rewrite, Rule};

use crate::parent::Context;
use crate::rule::{Findings, duration, unsupported};
use crate::spec::ObjectRef;
use crate::spec::policy::{AuthSpec, RetryFilterSpec, TimeoutFilterSpec};
use crate::spec::route::{
    CorsSpec, ExternalAuthSpec, FilterSpec, HeaderModifier, MirrorSpec, PathModifier, UrlChange, ValueMatch,
};
use crate::store::View;
use crate::{Kind, ObjectKey, Problem, backend};

/// Translates for one route or listener, and collects its backends and problems.
pub(crate) struct Translator<'a> {
    pub(crate) view: &'a View<'a>,
    pub(crate) context: &'a Context,
    pub(crate) owner: &'a ObjectKey,
    pub(crate) findings: Findings,
}

impl<'a> Translator<'a> {
    pub(crate) fn new(view: &'a View<'a>, context: &'a Context, owner: &'a ObjectKey) -> Self {
        Self { view, context, owner, findings: Findings::default() }
    }

    /// The id of a backend, or `None` if the reference does not resolve.
    pub(crate) fn backend(&mut self, reference: &ObjectRef, field: &str) -> Option<String> {
        self.backend_of(self.owner, reference, field).map_err(|problem| self.unresolved(problem)).ok()
    }

    pub(crate) fn backend_of(
        &mut self,
        from: &ObjectKey,
        reference: &ObjectRef,
        field: &str,
    ) -> Result<String, Problem> {
        let key = backend::resolve(self.view, self.context, from, reference, field)?;
        let id = key.id();
        self.findings.backends.insert(key);
        Ok(id)
    }

    /// Notes a reference that does not resolve, and returns the filter that replaces what it refers to.
    pub(crate) fn unresolved(&mut self, problem: Problem) -> Filter {
        let reason = problem.message.clone();
        self.findings.unresolved.get_or_insert(problem);
        Filter::Invalid { reason }
    }

    /// Translates the filters of `field`. Extensions change `rule` instead, or add to `auth`.
    pub(crate) fn filters(
        &mut self,
        specs: &[FilterSpec],
        rule: &mut Rule,
        auth: &mut Vec<&'a AuthSpec>,
        field: &str,
    ) -> Result<Vec<Filter>, String> {
        let mut filters = Vec::new();
        for (index, spec) in specs.iter().enumerate() {
            let field = format!("{field}.filters[{index}]");
            let missing = || format!("{field}: type {} needs the field of that name", spec.r#type);
            let filter = match spec.r#type.as_str() {
                "RequestHeaderModifier" => {
                    let mut changes = headers(spec.request_header_modifier.as_ref().ok_or_else(missing)?);
                    if let Some(host) = changes.set.remove("host") {
                        let mut rewrite = Rewrite::default();
                        rewrite.hostname = Some(host);
                        filters.push(Filter::Rewrite(rewrite));
                    }
                    Some(Filter::RequestHeaders(self.without_fixed_headers(changes)))
                }
                "ResponseHeaderModifier" => {
                    let changes = headers(spec.response_header_modifier.as_ref().ok_or_else(missing)?);
                    Some(Filter::ResponseHeaders(self.without_fixed_headers(changes)))
                }
                "RequestRedirect" => Some(redirect(spec.request_redirect.as_ref().ok_or_else(missing)?, &field)?),
                "URLRewrite" => Some(rewrite(spec.url_rewrite.as_ref().ok_or_else(missing)?, &field)?),
                "CORS" => Some(cors(spec.cors.as_ref().ok_or_else(missing)?)),
                "RequestMirror" => self.mirror(spec.request_mirror.as_ref().ok_or_else(missing)?, &field),
                "ExternalAuth" => {
                    let spec = spec.external_auth.as_ref().ok_or_else(missing)?;
                    let filter = self.external_auth(self.owner, spec, &format!("{field}.externalAuth"));
                    Some(filter.unwrap_or_else(|problem| self.unresolved(problem)))
                }
                "ExtensionRef" => {
                    let reference = spec.extension_ref.as_ref().ok_or_else(missing)?;
                    let result = self.extension(reference, rule, auth, &format!("{field}.extensionRef"));
                    result.err().map(|problem| self.unresolved(problem))
                }
                other => return Err(unsupported(&field, other)),
            };
            filters.extend(filter);
        }
        Ok(filters)
    }

    /// Notes and drops the changes of headers that the proxy writes itself. Tools convert them from nginx's settings.
    fn without_fixed_headers(&mut self, mut changes: HeaderChanges) -> HeaderChanges {
        let mut is_free = |name: &str| {
            let fixed = FIXED_HEADERS.into_iter().find(|fixed| fixed.eq_ignore_ascii_case(name));
            self.findings.ignored_headers.extend(fixed);
            fixed.is_none()
        };
        changes.add.retain(|name, _| is_free(name));
        changes.set.retain(|name, _| is_free(name));
        // This removal is a guard against WebSockets, so it stays, and makes its rule invalid.
        changes.remove.retain(|name| name.eq_ignore_ascii_case("upgrade") || is_free(name));
        changes
    }

    /// The standard drops a mirror whose backend does not resolve: the response never depended on it.
    fn mirror(&mut self, spec: &MirrorSpec, field: &str) -> Option<Filter> {
        let mut mirror = Mirror::default();
        mirror.backend = self.backend(&spec.backend_ref, &format!("{field}.requestMirror.backendRef"))?;
        (mirror.numerator, mirror.denominator) = match &spec.fraction {
            Some(fraction) => (fraction.numerator, fraction.denominator.unwrap_or(100)),
            None => (spec.percent.unwrap_or(100), 100),
        };
        Some(Filter::Mirror(mirror))
    }

    /// `from` is the route or policy that holds `spec`.
    pub(crate) fn external_auth(
        &mut self,
        from: &ObjectKey,
        spec: &ExternalAuthSpec,
        field: &str,
    ) -> Result<Filter, Problem> {
        let settings = match spec.protocol.as_str() {
            "HTTP" => &spec.http,
            "GRPC" => &spec.grpc,
            _ => return Err(Problem::new("UnsupportedValue", format!("{field}.protocol must be HTTP or GRPC"))),
        };
        let mut auth = ExternalAuth::default();
        auth.backend = self.backend_of(from, &spec.backend_ref, &format!("{field}.backendRef"))?;
        auth.is_grpc = spec.protocol == "GRPC";
        auth.path_prefix = settings.path.clone();
        auth.request_headers = settings.allowed_headers.clone();
        auth.response_headers = settings.allowed_response_headers.clone();
        auth.body_bytes = spec.forward_body.max_size;
        Ok(Filter::ExternalAuth(auth))
    }

    /// The standard's own timeouts and retries win over those of an extension.
    fn extension(
        &self,
        reference: &ObjectRef,
        rule: &mut Rule,
        auth: &mut Vec<&'a AuthSpec>,
        field: &str,
    ) -> Result<(), Problem> {
        let missing = |cause: String| Problem::new("BackendNotFound", format!("{field}: {cause}"));
        match reference.local_key(Kind::RouteRetryFilter, &self.owner.namespace) {
            Some(key) if key.kind == Kind::RouteRetryFilter => {
                let spec = self.view.require(&key).map_err(missing)?;
                rule.retry.get_or_insert_with(|| consul_retry(spec));
            }
            Some(key) if key.kind == Kind::RouteTimeoutFilter => {
                let spec: &TimeoutFilterSpec = self.view.require(&key).map_err(missing)?;
                let parse = |value: &Option<String>, name: &str| {
                    let timeout = duration(value.as_deref(), &format!("{field}: {key}: spec.{name}"));
                    // consul-k8s writes zero for a timeout that is not set.
                    Ok(timeout.map_err(|it| Problem::new("UnsupportedValue", it))?.filter(|it| !it.is_zero()))
                };
                rule.request_timeout = rule.request_timeout.or(parse(&spec.request_timeout, "requestTimeout")?);
                rule.idle_timeout = rule.idle_timeout.or(parse(&spec.idle_timeout, "idleTimeout")?);
            }
            Some(key) if key.kind == Kind::RouteAuthFilter => auth.push(self.view.require(&key).map_err(missing)?),
            _ => {
                let supported = "RouteRetryFilter, RouteTimeoutFilter or RouteAuthFilter";
                let message = format!("{field}: {} is not supported; use a {supported}", reference.kind_name());
                return Err(Problem::new("InvalidKind", message));
            }
        }
        Ok(())
    }
}

fn consul_retry(spec: &RetryFilterSpec) -> Retry {
    let mut conditions = spec.retry_on.clone();
    let has_codes = !spec.retry_on_status_codes.is_empty();
    for (condition, is_set) in
        [("connect-failure", spec.retry_on_connect_failure), ("retriable-status-codes", has_codes)]
    {
        if is_set && !conditions.iter().any(|it| it == condition) {
            conditions.push(condition.to_owned());
        }
    }
    Retry { conditions, count: spec.num_retries, status_codes: spec.retry_on_status_codes.clone() }
}

fn headers(spec: &HeaderModifier) -> HeaderChanges {
    // Of entries with equivalent names, the standard counts only the first.
    let map = |entries: &[ValueMatch]| -> BTreeMap<_, _> {
        entries.iter().rev().map(|it| (it.name.to_ascii_lowercase(), it.value.clone())).collect()
    };
    HeaderChanges { add: map(&spec.add), set: map(&spec.set), remove: spec.remove.clone() }
}

fn redirect(spec: &UrlChange, field: &str) -> Result<Filter, String> {
    let mut redirect = Redirect::default();
    redirect.scheme = spec.scheme.clone();
    redirect.hostname = spec.hostname.clone();
    redirect.port = spec.port;
    redirect.path = spec.path.as_ref().map(|it| path(it, &format!("{field}.requestRedirect.path"))).transpose()?;
    redirect.status = spec.status_code.unwrap_or(302);
    Ok(Filter::Redirect(redirect))
}

fn rewrite(spec: &UrlChange, field: &str) -> Result<Filter, String> {
    let mut rewrite = Rewrite::default();
    rewrite.hostname = spec.hostname.clone();
    rewrite.path = spec.path.as_ref().map(|it| path(it, &format!("{field}.urlRewrite.path"))).transpose()?;
    Ok(Filter::Rewrite(rewrite))
}

fn path(spec: &PathModifier, field: &str) -> Result<PathChange, String> {
    match spec.r#type.as_str() {
        "ReplaceFullPath" => Ok(PathChange::Full(spec.replace_full_path.clone())),
        "ReplacePrefixMatch" => Ok(PathChange::Segments(spec.replace_prefix_match.clone())),
        other => Err(unsupported(field, other)),
    }
}

fn cors(spec: &CorsSpec) -> Filter {
    let mut cors = Cors::default();
    cors.allow_origins = spec.allow_origins.clone();
    cors.allow_methods = spec.allow_methods.clone();
    cors.allow_headers = spec.allow_headers.clone();
    cors.expose_headers = spec.expose_headers.clone();
    cors.allow_credentials = spec.allow_credentials;
    cors.max_age_seconds = spec.max_age.unwrap_or(5);
    Filter::Cors(cors)
}
