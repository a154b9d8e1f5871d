//! Translates GatewayTrafficPolicy, and consul-k8s' GatewayPolicy and RouteAuthFilter, into filters.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_route_table::{AddressList, BasicAuth, Filter, ForwardAuth, Jwt, JwtClaim, RateLimit, RateLimitKey};

use crate::filter::Translator;
use crate::object::Meta;
use crate::rule::duration;
use crate::spec::ObjectRef;
use crate::spec::gateway::{GatewaySpec, ListenerSetSpec};
use crate::spec::policy::{AuthSpec, BasicAuthSpec, ClaimSpec, GatewayPolicySpec, RateLimitSpec, TrafficPolicySpec};
use crate::spec::route::RouteSpec;
use crate::store::View;
use crate::tls::Material;
use crate::{Kind, ObjectKey, Problem};

/// The most targets of a policy, which is what its status can list.
pub(crate) const TARGETS_MAX: usize = 16;

/// The filters of all policies on `target` and on its listener or rule `section`. An invalid policy responds with 500.
pub(crate) fn traffic_filters(translator: &mut Translator, target: &ObjectKey, section: Option<&str>) -> Vec<Filter> {
    let is_target = |it: &ObjectRef| it.local_key(Kind::Gateway, &target.namespace).as_ref() == Some(target);
    let applies =
        |it: &&ObjectRef| is_target(it) && it.section_name.as_deref().is_none_or(|name| Some(name) == section);
    let mut filters = Vec::new();
    for (meta, spec) in translator.view.attached::<TrafficPolicySpec>(Kind::GatewayTrafficPolicy, target) {
        let Some(reference) = spec.target_refs.iter().find(applies) else {
            // A Gateway's `sectionName` cannot mean the listener of a ListenerSet, which has no `section` here.
            if section.is_some() && (spec.restricts_access() || meta.error.is_some()) {
                let mut own = spec.target_refs.iter().filter(|it| is_target(it));
                filters.extend(own.find_map(|it| missing_section(translator, meta, target, it)));
            }
            continue;
        };
        match traffic_policy(translator, meta, spec, reference) {
            Ok(own) => filters.extend(own),
            Err(problem) => {
                let message = format!("{}: {}", meta.key, problem.message);
                filters.push(translator.unresolved(Problem::new("InvalidPolicy", message)));
            }
        }
    }
    if target.kind == Kind::Gateway && section.is_some() {
        for (meta, spec) in translator.view.attached::<GatewayPolicySpec>(Kind::GatewayPolicy, target) {
            filters.extend(missing_section(translator, meta, target, &spec.target_ref));
        }
    }
    // Cheap checks come first, also across policies.
    filters.sort_by_key(|filter| match filter {
        Filter::AddressList(_) => 1,
        Filter::RateLimit(_) => 2,
        Filter::MaxRequestBody { .. } => 3,
        Filter::Jwt(_) | Filter::BasicAuth(_) => 4,
        Filter::ExternalAuth(_) | Filter::ForwardAuth(_) => 5,
        _ => 0,
    });
    filters
}

/// A filter that denies, if `policy` names a section that `target` lacks. After a rename, any section may be that one.
fn missing_section(
    translator: &mut Translator,
    policy: &Meta,
    target: &ObjectKey,
    reference: &ObjectRef,
) -> Option<Filter> {
    let name = reference.section_name.as_deref()?;
    let view = translator.view;
    let exists = match target.kind {
        Kind::Gateway => view.get::<GatewaySpec>(target)?.1.listeners.iter().any(|it| it.name == name),
        Kind::ListenerSet => view.get::<ListenerSetSpec>(target)?.1.listeners.iter().any(|it| it.name == name),
        _ => view.get::<RouteSpec>(target)?.1.rules.iter().any(|it| it.name == name),
    };
    let message =
        || format!("{} names the section {name:?}, which {target} lacks; correct its sectionName", policy.key);
    (!exists).then(|| translator.unresolved(Problem::new("InvalidPolicy", message())))
}

/// The filters of one policy for one of its targets.
pub(crate) fn traffic_policy(
    translator: &mut Translator,
    meta: &Meta,
    spec: &TrafficPolicySpec,
    target: &ObjectRef,
) -> Result<Vec<Filter>, Problem> {
    let invalid = |message: String| Problem::new("Invalid", message);
    if let Some(error) = &meta.error {
        return Err(invalid(error.clone()));
    }
    if spec.target_refs.len() > TARGETS_MAX {
        return Err(invalid(format!("spec.targetRefs has more than {TARGETS_MAX} entries; split the policy")));
    }
    let mut filters = Vec::new();
    if !spec.allowed_cidrs.is_empty() || !spec.denied_cidrs.is_empty() {
        let mut list = AddressList::default();
        list.allowed = spec.allowed_cidrs.clone();
        list.denied = spec.denied_cidrs.clone();
        filters.push(Filter::AddressList(list));
    }
    if let Some(limit) = &spec.rate_limit {
        let (kind, section) = (target.kind.as_deref().unwrap_or(""), target.section_name.as_deref().unwrap_or(""));
        let id = format!("{}/{}/{kind}/{}/{section}", meta.key.namespace, meta.key.name, target.name);
        filters.push(rate_limit(limit, id).map_err(invalid)?);
    }
    if let Some(size) = &spec.max_request_body {
        let message = || invalid(format!("spec.maxRequestBody: {size:?} is not a size, such as 65536 or 10Mi"));
        filters.push(Filter::MaxRequestBody { bytes: bytes(size).ok_or_else(message)? });
    }
    if let Some(spec) = &spec.jwt {
        let names: Vec<_> = spec.providers.iter().map(String::as_str).collect();
        filters.push(jwt(translator, &names, &spec.claims).map_err(|it| invalid(format!("spec.{it}")))?);
    }
    if let Some(spec) = &spec.external_auth {
        let filter = translator.external_auth(&meta.key, spec, "spec.externalAuth");
        filters.push(filter.map_err(|problem| invalid(problem.message))?);
    }
    if let Some(spec) = &spec.basic_auth {
        filters.push(
            basic_auth(translator, &meta.key.namespace, spec).map_err(|it| invalid(format!("spec.basicAuth: {it}")))?,
        );
    }
    if let Some(spec) = &spec.forward_auth {
        let mut auth = ForwardAuth::default();
        let backend = translator.backend_of(&meta.key, &spec.backend_ref, "spec.forwardAuth.backendRef");
        auth.backend = backend.map_err(|problem| invalid(problem.message))?;
        auth.path = spec.path.clone();
        auth.sign_in_url = spec.sign_in_url.clone();
        auth.response_headers = spec.allowed_response_headers.clone();
        filters.push(Filter::ForwardAuth(auth));
    }
    filters.iter().try_for_each(Filter::validate).map_err(|cause| invalid(format!("spec.{cause}")))?;
    Ok(filters)
}

fn basic_auth(translator: &Translator, namespace: &str, spec: &BasicAuthSpec) -> Result<Filter, String> {
    /// More than the nonce, the tag and the key's id take.
    const SEAL_BYTES_MAX: usize = 96;
    if translator.context.is_in_sidecars {
        return Err("only a Gateway can check passwords, and this route is on a Service".to_owned());
    }
    let key = ObjectKey::new(Kind::Secret, namespace, &spec.secret_ref.name);
    let users = translator.view.require::<Material>(&key)?.users.clone();
    let mut auth = BasicAuth::default();
    auth.users = users.ok_or_else(|| format!("{key} has no key auth or .htpasswd with a password file in UTF-8"))?;
    auth.namespace = namespace.to_owned();
    auth.realm = spec.realm.clone().unwrap_or_else(|| "Restricted".to_owned());
    // The operator encrypts the file when it writes the row. Until then, this counts towards limits and budgets.
    auth.sealed_users = "=".repeat((auth.users.len() + SEAL_BYTES_MAX) / 3 * 4);
    Ok(Filter::BasicAuth(auth))
}

fn rate_limit(spec: &RateLimitSpec, id: String) -> Result<Filter, String> {
    let mut limit = RateLimit::default();
    limit.id = id;
    limit.requests = spec.requests;
    limit.per = duration(spec.per.as_deref(), "spec.rateLimit.per")?.unwrap_or(Duration::from_secs(1));
    limit.burst = spec.burst.unwrap_or(spec.requests);
    limit.by = match (spec.by.as_deref().unwrap_or("Route"), &spec.header) {
        ("Route", None) => RateLimitKey::Route,
        ("ClientAddress", None) => RateLimitKey::ClientAddress,
        ("Header", Some(name)) => RateLimitKey::Header(name.to_ascii_lowercase()),
        _ => return Err("spec.rateLimit.by must be Route, ClientAddress, or Header with the field header".to_owned()),
    };
    Ok(Filter::RateLimit(limit))
}

/// Parses an integer with one of Kubernetes' suffixes.
fn bytes(size: &str) -> Option<u64> {
    let (number, suffix) = size.split_at(size.find(|it: char| !it.is_ascii_digit()).unwrap_or(size.len()));
    let units = [("", 1), ("k", 1_000), ("M", 1_000_000), ("G", 1_000_000_000), ("Ki", 1 << 10), ("Mi", 1 << 20)];
    let (_, unit) = units.into_iter().chain([("Gi", 1 << 30)]).find(|(name, _)| *name == suffix)?;
    number.parse::<u64>().ok()?.checked_mul(unit)
}

fn jwt(translator: &Translator, providers: &[&str], claims: &[ClaimSpec]) -> Result<Filter, String> {
    if providers.is_empty() {
        return Err("jwt.providers is empty; name a JWTProvider".to_owned());
    }
    let mut jwt = Jwt::default();
    for name in providers {
        let entry = translator.view.jwt_provider(&translator.context.datacenter, name);
        let missing = || format!("jwt.providers: the datacenter has no JWTProvider {name:?}");
        jwt.providers.push(entry.ok_or_else(missing)?.clone());
    }
    for spec in claims {
        if !spec.provider.is_empty() && !providers.contains(&spec.provider.as_str()) {
            return Err(format!("jwt.claims: the provider {:?} is not in jwt.providers", spec.provider));
        }
        let mut claim = JwtClaim::default();
        claim.provider = spec.provider.clone();
        claim.path = spec.path.clone();
        claim.value = spec.value.clone();
        jwt.claims.push(claim);
    }
    Ok(Filter::Jwt(jwt))
}

/// The oldest GatewayPolicy that names this listener of a Gateway, or with `None` the entire Gateway.
pub(crate) fn gateway_policy(view: &View, gateway: &ObjectKey, section: Option<&str>) -> Option<ObjectKey> {
    let policies = view.attached::<GatewayPolicySpec>(Kind::GatewayPolicy, gateway);
    let policy = policies.into_iter().find(|(_, spec)| spec.target_ref.section_name.as_deref() == section);
    policy.map(|(meta, _)| meta.key.clone())
}

/// The filter of a rule's RouteAuthFilters between the `default` and the `override` of its listener's GatewayPolicy.
pub(crate) fn auth_filter(
    translator: &mut Translator,
    own: &[&AuthSpec],
    policy: Option<&ObjectKey>,
) -> Option<Filter> {
    let policy = policy.map(|key| translator.view.require::<GatewayPolicySpec>(key)).transpose();
    let filter = policy.and_then(|policy| {
        let (default, overriding) = policy.map(|it| (&it.default, &it.r#override)).unzip();
        let layers: Vec<_> = default.into_iter().chain(own.iter().copied()).chain(overriding).collect();
        consul_auth(translator, &layers).map_err(|cause| format!("RouteAuthFilter or GatewayPolicy: {cause}"))
    });
    filter.unwrap_or_else(|message| Some(translator.unresolved(Problem::new("InvalidPolicy", message))))
}

/// One provider of any layer must accept the token. A later layer replaces the claims of a provider that it names.
pub(crate) fn consul_auth(translator: &Translator, layers: &[&AuthSpec]) -> Result<Option<Filter>, String> {
    if layers.iter().any(|layer| layer.ext_authz.is_some()) {
        return Err("extAuthz is not supported; use the ExternalAuth filter".to_owned());
    }
    let providers = layers.iter().flat_map(|layer| &layer.jwt).flat_map(|jwt| &jwt.providers);
    let providers: BTreeMap<_, _> = providers.map(|it| (it.name.as_str(), &it.verify_claims)).collect();
    if providers.is_empty() {
        return Ok(None);
    }
    let mut claims = Vec::new();
    for (name, own) in &providers {
        claims.extend(own.iter().map(|claim| ClaimSpec { provider: (*name).to_owned(), ..claim.clone() }));
    }
    let filter = jwt(translator, &providers.into_keys().collect::<Vec<_>>(), &claims)?;
    filter.validate().map_err(|cause| cause.to_string())?;
    Ok(Some(filter))
}
