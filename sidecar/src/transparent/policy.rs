//! The config entries that govern transparent mode: `mesh`, `proxy-defaults` and the pod's `service-defaults`.

use lictor_proxy_config::AccessLog;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::address_table::ALWAYS_ACCEPT_CONNECTIONS;
use lictor_types::config_entry::ConfigEntryKey;
use lictor_types::direct_ports::INBOUND_PORT_ONLY;
use lictor_types::policy::{Body, KindView, Mesh, MutualTlsMode, ProxyDefaults, ServiceDefaults};
use lictor_types::{Answer, ConfigEntry, ConfigKind, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;

const MESH: &str = "mesh";
const GLOBAL: &str = "global";

/// The entries that have been read.
#[derive(Debug, Default)]
pub(super) struct Policy(Vec<(ConfigEntryKey, Stored)>);

#[derive(Debug)]
enum Stored {
    Absent,
    Decoded(Body),
    /// It closes what it guards.
    Undecodable,
}

impl Policy {
    /// The entries that matter to a pod with these services.
    pub(super) fn keys<'a>(services: impl Iterator<Item = &'a ServiceName>) -> Vec<ConfigEntryKey> {
        let key = |kind, name: &str| ConfigEntryKey { kind, name: name.into() };
        let own = services.map(|service| key(ConfigKind::ServiceDefaults, service.as_str()));
        own.chain([key(ConfigKind::Mesh, MESH), key(ConfigKind::ProxyDefaults, GLOBAL)]).collect()
    }

    /// Whether the entry has been read.
    pub(super) fn has(&self, key: &ConfigEntryKey) -> bool {
        self.0.iter().any(|(read, _)| read == key)
    }

    /// Whether connections to destinations outside the mesh are closed.
    pub(super) fn is_mesh_only(&self) -> bool {
        self.is_undecodable(ConfigKind::Mesh, MESH)
            || self.view::<Mesh>(MESH).is_some_and(|mesh| mesh.transparent_proxy.mesh_destinations_only)
    }

    /// Whether `service` takes connections without mTLS. Its own setting overrides the default for all proxies.
    pub(super) fn is_permissive(&self, service: &ServiceName) -> bool {
        if self.is_undecodable(ConfigKind::ServiceDefaults, service.as_str())
            || self.is_undecodable(ConfigKind::ProxyDefaults, GLOBAL)
        {
            return false;
        }

        let own = self.view::<ServiceDefaults>(service.as_str()).map(|own| &own.mutual_tls_mode);
        let global = self.view::<ProxyDefaults>(GLOBAL).map(|global| &global.mutual_tls_mode);
        own.filter(|mode| mode.is_set()).or(global) == Some(&MutualTlsMode::Permissive)
    }

    /// Whether callers dial only the inbound ports, and never the application's.
    pub(super) fn is_inbound_port_only(&self) -> bool {
        self.is_on(INBOUND_PORT_ONLY)
    }

    /// Whether `connect` succeeds for a Service without ready endpoints too.
    pub(super) fn always_accepts_connections(&self) -> bool {
        self.is_on(ALWAYS_ACCEPT_CONNECTIONS)
    }

    /// The access log of all proxies, if it is enabled.
    pub(super) fn access_log(&self) -> Option<AccessLog> {
        AccessLog::from_settings(self.view::<ProxyDefaults>(GLOBAL)?.access_logs.json())
    }

    /// Reads a switch in the `Config` of `proxy-defaults`.
    fn is_on(&self, key: &str) -> bool {
        let Some(defaults) = self.view::<ProxyDefaults>(GLOBAL) else { return false };
        let value = &defaults.config[key];

        *value == true || *value == "true"
    }

    pub(super) fn set(&mut self, key: &ConfigEntryKey, entry: Option<Box<ConfigEntry>>) {
        let stored = match entry.map(|entry| entry.decode_body()) {
            None => Stored::Absent,
            Some(Ok(body)) => Stored::Decoded(body),
            Some(Err(error)) => {
                tracing::error!(kind = %key.kind, name = key.name, %error, "failed to decode config entry; closing what it guards");
                Stored::Undecodable
            }
        };

        self.0.retain(|(read, _)| read != key);
        self.0.push((key.clone(), stored));
    }

    fn stored(&self, kind: ConfigKind, name: &str) -> Option<&Stored> {
        self.0.iter().find(|(key, _)| key.kind == kind && key.name == name).map(|(_, stored)| stored)
    }

    fn view<V: KindView>(&self, name: &str) -> Option<&V> {
        if let Stored::Decoded(body) = self.stored(V::KIND, name)? { V::within(body) } else { None }
    }

    fn is_undecodable(&self, kind: ConfigKind, name: &str) -> bool {
        matches!(self.stored(kind, name), Some(Stored::Undecodable))
    }
}

/// Watches one entry until cancelled.
pub(super) async fn run(watcher: QueryWatcher, key: ConfigEntryKey, policy: watch::Sender<Policy>) {
    let what = format!("config entry {}/{}", key.kind.as_str(), key.name);
    let observe = |read: Read| match read.answer {
        Answer::ConfigEntry(entry) => policy.send_modify(|policy| policy.set(&key, entry)),
        _ => tracing::error!(what, "unexpected response to config entry query"),
    };
    watcher.follow(&what, Query::ConfigEntry(key.clone()), Consistency::Default, observe).await;
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn set(policy: &mut Policy, kind: ConfigKind, name: &str, body: &Value) {
        let empty = ConfigEntry::parse(kind, &json!({ "Name": name })).unwrap();
        let entry = ConfigEntry { body: body.as_object().unwrap().clone().into(), ..empty };

        policy.set(&ConfigEntryKey { kind, name: name.into() }, Some(entry.into()));
    }

    #[test]
    fn undecodable_entry_closes_what_it_guards() {
        let web: ServiceName = "web".parse().unwrap();
        let mut policy = Policy::default();
        set(&mut policy, ConfigKind::ProxyDefaults, GLOBAL, &json!({ "MutualTLSMode": "permissive" }));
        assert_eq!((policy.is_permissive(&web), policy.is_mesh_only()), (true, false));

        set(&mut policy, ConfigKind::ServiceDefaults, "web", &json!({ "MutualTLSMode": ["strict"] }));
        set(&mut policy, ConfigKind::Mesh, MESH, &json!({ "TransparentProxy": { "MeshDestinationsOnly": "true" } }));

        assert_eq!((policy.is_permissive(&web), policy.is_mesh_only()), (false, true));
    }
}
