//! What restricts a service's traffic beside its intentions: rate limits, authorizers and other extensions. Internal.
//!
//! The proxy, the operator's conditions, `why` and `migrate check` all decide by [`Guards::read`].
//!
//! Invariant: a guard that the built-in proxy cannot apply denies.

mod authorizer;
mod rate_limit;

use lictor_types::NodeService;
use lictor_types::gateway::KIND_API_GATEWAY;
use lictor_types::policy::{CLOSED_EXTENSION, EnvoyExtension, ProxyDefaults, ServiceDefaults, View};
use lictor_types::service::KIND_CONNECT_PROXY;
use serde::{Deserialize, Serialize};

pub use self::authorizer::{Authorizer, AuthorizerTarget, HeaderNames};
pub use self::rate_limit::RateLimit;
use crate::{InboundPlan, Protocol, Settings};

/// The one extension that the built-in proxy applies.
pub const EXT_AUTHZ: &str = "builtin/ext-authz";
/// Why a service with an authorizer accepts no TCP connection.
pub const AUTHORIZER_NEEDS_HTTP: &str = "the service has an authorizer, which needs HTTP";
const LISTENER_KEY: &str = "envoy_public_listener_json";
/// The filters for which Envoy's listener is replaced in order to restrict callers.
const RESTRICTING_FILTERS: [&str; 4] = ["ext_authz", "jwt_authn", "rbac", "ratelimit"];

/// An [`InboundPlan`] with further fields, which older readers skip.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuardedPlan {
    /// The rest.
    #[serde(flatten)]
    pub plan: InboundPlan,
    /// None from an older agent.
    #[serde(default)]
    pub guards: Guards,
    /// See [`has_short_client_cert`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub has_short_client_cert: bool,
    /// Whether a path that no rule examines reaches the application as it was sent. It does unless the `mesh` entry has
    /// `RequestNormalization`. An older agent does not report that, and so leaves this off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub retains_unchecked_paths: bool,
}

/// Whether `x-forwarded-client-cert` omits `Cert` and `Chain` at this proxy, a merged registration.
#[doc(hidden)]
pub fn has_short_client_cert(proxy: &NodeService) -> bool {
    Settings::of(&proxy.proxy.config).truth("short_client_cert_header")
}

/// The `EnvoyExtensions` of a merged registration. One that cannot be decoded closes the service.
pub fn extensions(proxy: &NodeService) -> Vec<EnvoyExtension> {
    let decode =
        |json| EnvoyExtension::from_json(json).unwrap_or_else(|_| EnvoyExtension::clone(&EnvoyExtension::closed()));

    proxy.proxy.envoy_extensions.iter().flat_map(|list| &list.0).map(decode).collect()
}

impl GuardedPlan {
    /// Joins the two.
    pub fn new(plan: InboundPlan, guards: Guards) -> Self {
        Self { plan, guards, has_short_client_cert: false, retains_unchecked_paths: false }
    }
}

/// The guards of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Guards {
    /// The first that matches a request applies.
    pub rate_limits: Vec<RateLimit>,
    /// Each must allow a request.
    pub authorizers: Vec<Authorizer>,
    /// The traffic that is denied, each with the reason.
    pub denials: Vec<(Traffic, String)>,
    /// The optional extensions that are left out.
    pub skipped: Vec<String>,
}

/// What an extension is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Traffic {
    /// Calls to the service.
    Inbound,
    /// Its own calls.
    Outbound,
    /// The requests of a Gateway with its name.
    Gateway,
}

impl Guards {
    /// The guards of a merged registration.
    pub fn of(proxy: &NodeService) -> Self {
        let config = Settings::of(&proxy.proxy.config);

        Self::read(&proxy.proxy.destination_service_name, extensions(proxy).iter(), &config)
    }

    /// The guards that these entries give to `service`.
    pub fn from_defaults(service: &str, global: &ProxyDefaults, own: &ServiceDefaults) -> Self {
        let mut config = global.config.as_object().cloned().unwrap_or_default();
        config.extend(own.proxy_config());
        let extensions = global.envoy_extensions.iter().chain(&own.envoy_extensions).map(|extension| &**extension);

        Self::read(service, extensions, &Settings::of(&config.into()))
    }

    /// The guards in the `EnvoyExtensions` and the proxy configuration of `service`.
    pub fn read<'a>(
        service: &str,
        extensions: impl Iterator<Item = &'a EnvoyExtension>,
        config: &Settings<'_>,
    ) -> Self {
        let mut guards = Self { rate_limits: RateLimit::read_all(config), ..Self::default() };
        for extension in extensions {
            guards.add(service, extension);
        }
        if let Some(filter) = RESTRICTING_FILTERS.iter().find(|it| config.text(LISTENER_KEY).contains(*it)) {
            guards
                .denials
                .push((Traffic::Inbound, format!("{LISTENER_KEY} has the filter {filter}, which needs Envoy")));
        }
        guards
    }

    /// Why all of `traffic` is denied, if it is.
    pub fn denial(&self, traffic: Traffic) -> Option<&str> {
        self.denials.iter().find(|(of, _)| *of == traffic).map(|(_, reason)| reason.as_str())
    }

    /// Why every call of a service with this protocol is denied, if it is.
    pub fn inbound_denial(&self, protocol: Protocol) -> Option<&str> {
        let lacks_http = !self.authorizers.is_empty() && !protocol.is_http();
        self.denial(Traffic::Inbound).or(lacks_http.then_some(AUTHORIZER_NEEDS_HTTP))
    }

    fn add(&mut self, service: &str, extension: &EnvoyExtension) {
        let name = extension.name.as_str();
        let arguments = Settings::from_json(&extension.arguments);
        let is_outbound = ["Listener", "ListenerType"].iter().any(|key| arguments.text(key) == "outbound");
        let traffic = match arguments.text("ProxyType") {
            KIND_API_GATEWAY => Traffic::Gateway,
            "" | KIND_CONNECT_PROXY if is_outbound => Traffic::Outbound,
            _ => Traffic::Inbound,
        };
        let is_required = extension.required;
        // Envoy would apply an optional authorizer too, so leaving it out would open the service.
        let problem = match (name, traffic) {
            (EXT_AUTHZ, Traffic::Inbound) => match Authorizer::read(&arguments.within("Config").unwrap_or_default()) {
                Ok(authorizer) if !authorizer.is(service) => return self.authorizers.push(authorizer),
                // `proxy-defaults` also reaches the authorizer's own sidecar.
                Ok(_) if !is_required => return self.skipped.push(name.to_owned()),
                Ok(_) => "names the service as its own authorizer",
                Err(problem) => problem,
            },
            (EXT_AUTHZ, Traffic::Gateway) => "does not apply to a Gateway: use externalAuth in a GatewayTrafficPolicy",
            (EXT_AUTHZ, Traffic::Outbound) => "applies only to inbound calls",
            (CLOSED_EXTENSION, _) => {
                "stands in for a guard that is not stored: see the condition Synced of the ServiceDefaults or ProxyDefaults"
            }
            _ if is_required => "is required, and needs Envoy",
            _ => return self.skipped.push(name.to_owned()),
        };
        self.denials.push((traffic, format!("the extension {name} {problem}")));
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::json::OpaqueList;
    use serde_json::{Value, json};

    use super::*;

    fn authz(service: &Value) -> Value {
        json!({"Name": EXT_AUTHZ, "Arguments": {"Config": {"HttpService": service}}})
    }

    #[test]
    fn guard_that_cannot_be_applied_denies_its_traffic() {
        let regex = json!({"AllowedHeaders": [{"SafeRegex": "x-.*"}]});
        for (extension, denied) in [
            (authz(&json!({"target": {"uri": "localhost:9191"}})), None),
            (authz(&json!({"Target": {"URI": "192.0.2.1:9191"}})), Some(Traffic::Inbound)),
            (authz(&json!({"Target": {"URI": "[::1]:1"}, "AuthorizationRequest": regex})), Some(Traffic::Inbound)),
            (json!({"Name": EXT_AUTHZ}), Some(Traffic::Inbound)),
            (json!({"Name": EXT_AUTHZ, "Arguments": {"ProxyType": "api-gateway"}}), Some(Traffic::Gateway)),
            (
                json!({"Name": "builtin/lua", "Required": true, "Arguments": {"Listener": "outbound"}}),
                Some(Traffic::Outbound),
            ),
            (json!({"Name": "builtin/wasm", "Required": true}), Some(Traffic::Inbound)),
            (json!({"Name": CLOSED_EXTENSION, "Required": true}), Some(Traffic::Inbound)),
            (json!({"Name": "builtin/wasm"}), None),
            (json!({"Name": "builtin/wasm", "Required": "yes"}), Some(Traffic::Inbound)),
        ] {
            let mut proxy = NodeService::new("api-proxy".parse().unwrap());
            proxy.proxy.envoy_extensions = Some(OpaqueList(vec![extension.clone()]));

            let guards = Guards::of(&proxy);

            assert_eq!(guards.denials.first().map(|it| it.0), denied, "{extension}");
        }
    }
}
