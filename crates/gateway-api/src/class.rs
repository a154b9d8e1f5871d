//! GatewayClasses, and the parameters that a Gateway gets from its class and its own reference.

use std::collections::BTreeMap;

use lictor_route_table::{AddressList, Filter};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::Kind;
use crate::object::Meta;
use crate::rule::duration;
use crate::spec::ObjectRef;
use crate::spec::gateway::{ClassConfigSpec, ClassSpec, ParametersSpec, ProxyParameters};
use crate::store::View;

/// The conformance features of a GatewayClass, sorted as its status requires.
pub const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// The conformance features of routes on Services. The standard does not allow them in a GatewayClass.
pub const MESH_FEATURES: &[&str] = &[
    "Mesh",
    "MeshClusterIPMatching",
    "MeshConsumerRoute",
    "MeshHTTPRouteBackendRequestHeaderModification",
    "MeshHTTPRouteNamedRouteRule",
    "MeshHTTPRouteQueryParamMatching",
    "MeshHTTPRouteRedirectPath",
    "MeshHTTPRouteRedirectPort",
    "MeshHTTPRouteRewritePath",
    "MeshHTTPRouteSchemeRedirect",
];

/// The fields of a GatewayParameters that give control over a pod or over other namespaces' Services.
const ADMIN_FIELDS: [&str; 3] = ["podTemplate", "daemonSet", "allowExternalName"];

/// The parameters of a class, as the `spec` of a GatewayParameters. `annotations` are those of the Gateway.
pub(crate) fn parameters(
    view: &View,
    meta: &Meta,
    spec: &ClassSpec,
    annotations: &BTreeMap<String, String>,
) -> Result<Map<String, Value>, String> {
    if let Some(error) = &meta.error {
        return Err(error.clone());
    }
    let Some(reference) = &spec.parameters_ref else { return Ok(Map::new()) };
    let parameters = match reference.key(Kind::GatewayParameters, "") {
        Some(key) if key.kind == Kind::GatewayClassConfig => {
            view.require(&key).and_then(|config| from_class_config(config, annotations))
        }
        Some(key) if key.kind == Kind::GatewayParameters && key.namespace.is_empty() => {
            Err("a GatewayParameters needs a namespace".to_owned())
        }
        _ => referenced_parameters(view, reference, ""),
    };
    parameters.map_err(|cause| format!("spec.parametersRef: {cause}"))
}

/// The valid `spec` of the GatewayParameters that a reference names.
pub(crate) fn referenced_parameters(
    view: &View,
    reference: &ObjectRef,
    namespace: &str,
) -> Result<Map<String, Value>, String> {
    let key = reference.key(Kind::GatewayParameters, namespace).filter(|key| key.kind == Kind::GatewayParameters);
    let key = key.ok_or_else(|| format!("{} is not supported; use a GatewayParameters", reference.kind_name()))?;
    let ParametersSpec(spec) = view.require(&key)?;
    let is_set = |field: &&&str| spec.get(**field).is_some_and(|value| *value != false);
    let is_admin = || match view.datacenter(&key.namespace) {
        Some(datacenter) => view.is_admin(&key.namespace, datacenter),
        // No Gateway runs there, so only a class, which an administrator writes, can use these parameters.
        None => view.namespace(&key.namespace).is_some_and(|it| it.is_admin),
    };
    if let Some(field) = ADMIN_FIELDS.iter().find(is_set)
        && !is_admin()
    {
        return Err(format!("{key}: spec.{field} is allowed only in an admin namespace"));
    }
    proxy_parameters(spec).map_err(|cause| format!("{key}: {cause}"))?;
    Ok(spec.clone())
}

/// Reads and checks the parameters that affect rows. The CRD's schema checks the others.
pub(crate) fn proxy_parameters(spec: &Map<String, Value>) -> Result<ProxyParameters, String> {
    let mut parameters = ProxyParameters::deserialize(spec).map_err(|error| format!("spec: {error}"))?;
    let mut list = AddressList::default();
    list.allowed = parameters.trusted_proxies.clone();
    Filter::AddressList(list).validate().map_err(|invalid| format!("spec.trustedProxies: {}", invalid.cause))?;
    if !matches!(parameters.min_tls_version.as_deref(), None | Some("1.2" | "1.3")) {
        return Err("spec.minTLSVersion must be \"1.2\" or \"1.3\"".to_owned());
    }
    if let Some(upgrade) = parameters.upgrades.iter().find(|it| !is_upgrade(it)) {
        return Err(format!("spec.upgrades: {upgrade:.64?} must be the name of one protocol, other than HTTP or TLS"));
    }
    let timeout =
        |name: &str, least: u64| match duration(spec.get(name).and_then(Value::as_str), &format!("spec.{name}"))? {
            Some(it) if !(least..=24 * 3600).contains(&it.as_secs()) => {
                Err(format!("spec.{name} must be {least}s to 24h"))
            }
            valid => Ok(valid),
        };
    parameters.idle_timeout = timeout("idleTimeout", 1)?;
    timeout("drainDelay", 0)?;
    timeout("drainTimeout", 0)?;
    let service = spec.get("service").unwrap_or(&Value::Null);
    if service["type"] == "NodePort" && service["loadBalancerSourceRanges"][0].is_string() {
        let fix = "use allowedCIDRs of a GatewayTrafficPolicy";
        return Err(format!("spec.service.loadBalancerSourceRanges cannot restrict a NodePort Service; {fix}"));
    }
    Ok(parameters)
}

/// After an upgrade to TLS or another version of HTTP, the backend would read requests that no policy has seen.
fn is_upgrade(protocol: &str) -> bool {
    let name = protocol.split(|it: char| !it.is_ascii_alphanumeric()).next().unwrap_or_default();
    protocol.len() <= 64
        && protocol.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._/".contains(&it))
        && !["", "h2c", "h2", "http", "tls"].iter().any(|it| name.eq_ignore_ascii_case(it))
}

/// Overrides `base`: objects field by field, all else completely.
pub(crate) fn merge(base: &mut Map<String, Value>, overrides: Map<String, Value>) {
    for (name, value) in overrides {
        match (base.entry(name).or_insert(Value::Null), value) {
            (Value::Object(base), Value::Object(value)) => merge(base, value),
            (base, value) => *base = value,
        }
    }
}

/// The fields of a class's GatewayClassConfig that are set and have no effect.
pub(crate) fn ignored_fields(view: &View, spec: &ClassSpec) -> Vec<String> {
    let key = spec.parameters_ref.as_ref().and_then(|it| it.key(Kind::GatewayParameters, ""));
    let key = key.filter(|key| key.kind == Kind::GatewayClassConfig);
    let Some((_, config)) = key.and_then(|key| view.get::<ClassConfigSpec>(&key)) else { return Vec::new() };
    let others = config.others.iter().filter(|(_, value)| **value != 0 && **value != "").map(|(name, _)| name.clone());
    let metrics = config.metrics.iter().filter(|(_, value)| **value != true).map(|(name, _)| format!("metrics.{name}"));
    others.chain(metrics).collect()
}

fn from_class_config(
    config: &ClassConfigSpec,
    annotations: &BTreeMap<String, String>,
) -> Result<Map<String, Value>, String> {
    let service_type = config.service_type.as_deref().unwrap_or("ClusterIP");
    if !["ClusterIP", "NodePort", "LoadBalancer"].contains(&service_type) {
        return Err(format!("spec.serviceType: {service_type:?} is not ClusterIP, NodePort or LoadBalancer"));
    }
    let deployment = &config.deployment;
    let replicas = deployment.default_instances.unwrap_or(1);
    let replicas =
        replicas.min(deployment.max_instances.unwrap_or(u16::MAX)).max(deployment.min_instances.unwrap_or(0));
    let copied: BTreeMap<_, _> =
        annotations.iter().filter(|(name, _)| config.copy_annotations.service.contains(name)).collect();
    let mut parameters = Map::new();
    parameters.insert("replicas".to_owned(), replicas.into());
    parameters.insert("service".to_owned(), json!({ "type": service_type, "annotations": copied }));
    if let Some(resources) = &deployment.resources {
        let resources = json!({ "requests": quantities(&resources.requests), "limits": quantities(&resources.limits) });
        parameters.insert("resources".to_owned(), resources);
    }
    if !config.node_selector.is_empty() || !config.tolerations.is_empty() {
        let spec = json!({ "nodeSelector": config.node_selector, "tolerations": config.tolerations });
        parameters.insert("podTemplate".to_owned(), json!({ "spec": spec }));
    }
    Ok(parameters)
}

/// A quantity may be written as a number.
fn quantities(amounts: &Map<String, Value>) -> BTreeMap<&String, String> {
    amounts
        .iter()
        .map(|(name, amount)| (name, amount.as_str().map_or_else(|| amount.to_string(), str::to_owned)))
        .collect()
}
