//! The settings that [`Config`](crate::Config) has no field for. That struct is released and exhaustive, so it cannot
//! grow. A reload applies all of these.

use lictor_types::ApiError;
use lictor_types::ca::CaSettings;
use lictor_types::issuer::Provider;
use serde_json::json;

use crate::merged::Keys;

/// Ten seconds of this rate are the burst, which covers the start of 10,000 pods at once.
const RATE: u32 = 1_000;
/// A pod has two instances and a few checks per port.
const REGISTRATIONS_PER_POD: u32 = 1_024;

/// Settings beside [`Config`](crate::Config), as [`Config::load_extended`](crate::Config::load_extended) returns them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extensions {
    /// What the pods of one Kubernetes namespace may use of a server.
    pub namespace_limits: NamespaceLimits,
    /// The blocking queries and subscriptions that a server holds (`limits.max_watches`). `None` derives the limit from
    /// the memory limit.
    pub max_watches: Option<u32>,
    /// Whether a server keeps the mesh's recent traffic in memory (`enable_recent_traffic`).
    pub recent_traffic_enabled: bool,
    /// `peering.enabled`.
    #[doc(hidden)]
    pub peering_enabled: bool,
    /// `peering.through_mesh_gateways`.
    #[doc(hidden)]
    pub peers_through_gateways: bool,
    /// `connect.ca_config` of an outside issuer, for a datacenter that has never had one.
    #[doc(hidden)]
    pub issuer: Option<(CaSettings, Provider)>,
    /// `enable_change_history`.
    #[doc(hidden)]
    pub change_history_enabled: bool,
    /// `audit_log`.
    #[doc(hidden)]
    pub audit_log: Option<String>,
    /// `limits.max_services`.
    #[doc(hidden)]
    pub max_services: Option<u32>,
    /// `acl.ignore_unknown_tokens`.
    #[doc(hidden)]
    pub ignores_unknown_tokens: bool,
    /// `enable_unsynced_checks`.
    #[doc(hidden)]
    pub unsynced_checks_enabled: bool,
}

impl Default for Extensions {
    fn default() -> Self {
        Self {
            namespace_limits: NamespaceLimits::default(),
            max_watches: None,
            recent_traffic_enabled: true,
            peering_enabled: true,
            peers_through_gateways: false,
            issuer: None,
            change_history_enabled: true,
            audit_log: None,
            max_services: None,
            ignores_unknown_tokens: false,
            unsynced_checks_enabled: true,
        }
    }
}

/// `limits.namespace`: the limits of each Kubernetes namespace on each server. 0 disables a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NamespaceLimits {
    /// Blocking queries and subscriptions. `None` selects a share of the server's own limit.
    pub max_watches: Option<u32>,
    /// Certificates signed per second, for logins and services.
    pub signature_rate: u32,
    /// Catalog writes per second.
    pub registration_rate: u32,
    /// Instances and checks on the node of one pod.
    pub max_registrations_per_pod: u32,
}

impl Default for NamespaceLimits {
    fn default() -> Self {
        Self {
            max_watches: None,
            signature_rate: RATE,
            registration_rate: RATE,
            max_registrations_per_pod: REGISTRATIONS_PER_POD,
        }
    }
}

pub(crate) fn extensions(keys: &Keys<'_>) -> Extensions {
    Extensions {
        namespace_limits: namespace_limits(keys),
        max_watches: keys.count("limits.max_watches").filter(|watches| *watches > 0),
        recent_traffic_enabled: keys.flag("enable_recent_traffic").unwrap_or(true),
        peering_enabled: keys.flag("peering.enabled").unwrap_or(true),
        peers_through_gateways: keys.flag("peering.through_mesh_gateways").unwrap_or(false),
        issuer: issuer(keys).and_then(Result::ok),
        change_history_enabled: keys.flag("enable_change_history").unwrap_or(true),
        audit_log: keys.text("audit_log").filter(|path| !path.is_empty()),
        max_services: keys.count("limits.max_services").filter(|services| *services > 0),
        ignores_unknown_tokens: keys.flag("acl.ignore_unknown_tokens").unwrap_or(false),
        unsynced_checks_enabled: keys.flag("enable_unsynced_checks").unwrap_or(true),
    }
}

pub(crate) fn issuer(keys: &Keys<'_>) -> Option<Result<(CaSettings, Provider), ApiError>> {
    let provider = keys.text("connect.ca_provider").filter(|provider| provider != crate::ca::PROVIDER)?;
    Some(crate::ca::with_provider(json!({ "Provider": provider, "Config": keys.get("connect.ca_config") })))
}

fn namespace_limits(keys: &Keys<'_>) -> NamespaceLimits {
    NamespaceLimits {
        max_watches: keys.limit("limits.namespace.max_watches"),
        signature_rate: keys.limit("limits.namespace.signature_rate").unwrap_or(RATE),
        registration_rate: keys.limit("limits.namespace.registration_rate").unwrap_or(RATE),
        max_registrations_per_pod: keys
            .limit("limits.namespace.max_registrations_per_pod")
            .unwrap_or(REGISTRATIONS_PER_POD),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags, Host};

    fn load(fragment: &str) -> Result<Extensions, String> {
        let flags = Flags { dev: true, fragments: vec![fragment.into()], ..Flags::default() };
        let loaded = Config::load_extended(&flags, &Host { name: "n1".into(), ..Host::default() });
        loaded.map(|(_, extensions)| extensions).map_err(|errors| errors.to_string())
    }

    #[test]
    fn server_wide_keys_are_read() {
        let extensions = load("enable_recent_traffic = false\nlimits { max_watches = 5 }").unwrap();
        assert_eq!((extensions.recent_traffic_enabled, extensions.max_watches), (false, Some(5)));
    }

    #[test]
    fn namespace_limits_have_defaults_and_can_be_disabled() {
        assert_eq!(load("").unwrap(), Extensions::default());
        let keys = "max_watches = 7 signature_rate = -1 registration_rate = 0 max_registrations_per_pod = 9";
        assert_eq!(
            load(&format!("limits {{ namespace {{ {keys} }} }}")).unwrap().namespace_limits,
            NamespaceLimits {
                max_watches: Some(7),
                signature_rate: 0,
                registration_rate: 0,
                max_registrations_per_pod: 9
            }
        );
        let error = load("limits { namespace { signature_rate = \"fast\" } }").unwrap_err();
        assert!(error.contains("limits.namespace.signature_rate"), "{error}");
    }
}
