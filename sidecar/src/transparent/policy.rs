//! The config entries that govern transparent mode: `mesh`, `proxy-defaults` and the pod's `service-defaults`.

use lictor_rpc::blocking_query::QueryWatcher;
use lictor_types::address_table::ALWAYS_ACCEPT_CONNECTIONS;
use lictor_types::config_entry::ConfigEntryKey;
use lictor_types::direct_ports::INBOUND_PORT_ONLY;
use lictor_types::{Answer, ConfigEntry, ConfigKind, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;

const MESH: &str = "mesh";
const GLOBAL: &str = "global";

/// The entries that have been read. `None` is one that does not exist.
#[derive(Debug, Default)]
pub(super) struct Policy(Vec<(ConfigEntryKey, Option<Box<ConfigEntry>>)>);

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
        self.entry(ConfigKind::Mesh, MESH)
            .is_some_and(|it| it.field("TransparentProxy")["MeshDestinationsOnly"] == true)
    }

    /// Whether `service` takes connections without mTLS. Its own setting overrides the default for all proxies.
    pub(super) fn is_permissive(&self, service: &ServiceName) -> bool {
        let mode = |kind, name| self.entry(kind, name)?.field("MutualTLSMode").as_str().filter(|it| !it.is_empty());
        let own = mode(ConfigKind::ServiceDefaults, service.as_str());
        own.or_else(|| mode(ConfigKind::ProxyDefaults, GLOBAL)) == Some("permissive")
    }

    /// Whether callers dial only the inbound ports, and never the application's.
    pub(super) fn is_inbound_port_only(&self) -> bool {
        self.is_on(INBOUND_PORT_ONLY)
    }

    /// Whether `connect` succeeds for a Service without ready endpoints too.
    pub(super) fn always_accepts_connections(&self) -> bool {
        self.is_on(ALWAYS_ACCEPT_CONNECTIONS)
    }

    /// Reads a switch in the `Config` of `proxy-defaults`.
    fn is_on(&self, key: &str) -> bool {
        let Some(defaults) = self.entry(ConfigKind::ProxyDefaults, GLOBAL) else { return false };
        let value = &defaults.field("Config")[key];

        *value == true || *value == "true"
    }

    pub(super) fn set(&mut self, key: &ConfigEntryKey, entry: Option<Box<ConfigEntry>>) {
        self.0.retain(|(read, _)| read != key);
        self.0.push((key.clone(), entry));
    }

    fn entry(&self, kind: ConfigKind, name: &str) -> Option<&ConfigEntry> {
        self.0.iter().find(|(key, _)| key.kind == kind && key.name == name)?.1.as_deref()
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
