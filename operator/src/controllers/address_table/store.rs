//! The address table as the servers store it, and the writes that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_types::address_table::{
    ExtendedHeader, HEADER_KEY, PREFETCH_PREFIX, PREFIX, Row, RowOptions, prefetch_key, row_key,
};
use lictor_types::encoding::{decode, encode};
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Listed, ServiceResolver};
use lictor_types::route_table::ScopeOwner;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::names::MeshNames;
use crate::controllers::kv;
use crate::controllers::policy::owners::claims;
use crate::k8s::cache::Key;
use crate::servers::{Request, ServerError, Servers};

/// The meta key with the namespace and name of the resource that wrote a config entry.
const OWNER_META: &str = "lictor.dev/owner";
/// Selects the mesh instances that are not pods.
const EXTERNAL_FILTER: &str =
    r#""pod-uid" not in NodeMeta and (ServiceKind == "connect-proxy" or ServiceConnect.Native == true)"#;

/// Values by key, in base64 as the HTTP API has them. `None` deletes the key.
pub(super) type Changes = BTreeMap<String, Option<String>>;

/// The servers, and what their table holds.
pub(super) struct Stored<'a> {
    servers: &'a Servers,
    entries: BTreeMap<String, String>,
    /// How many of the entries are rows.
    rows: usize,
    /// The index of a read of the header. A restore raises it.
    header_index: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Intention {
    source_peer: Option<String>,
    source_name: String,
    destination_name: String,
    /// Absent or empty if it has L7 permissions.
    action: Option<String>,
}

impl<'a> Stored<'a> {
    pub(super) async fn read(servers: &'a Servers) -> Result<Self, ServerError> {
        let mut stored = Self { servers, entries: BTreeMap::new(), rows: 0, header_index: None };
        stored.header_index = stored.read_header_index().await?;
        stored.entries = kv::read_tree(servers, PREFIX).await?;
        stored.rows = stored.entries.keys().filter(|key| is_row(key)).count();
        Ok(stored)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.header().is_some_and(|header| header.on_demand_ranges.is_some())
    }

    pub(super) fn header(&self) -> Option<ExtendedHeader> {
        decode(&STANDARD.decode(self.entries.get(HEADER_KEY)?).ok()?).ok()
    }

    /// The Services whose rows name a scope of the route table.
    pub(super) fn routed_services(&self) -> BTreeSet<Key> {
        let service = |value: &String| {
            let scope = RowOptions::of(&STANDARD.decode(value).ok()?).route_scope?;
            let Some(ScopeOwner::Service(namespace, name)) = scope.owner() else { return None };
            Some((namespace.to_owned(), name.to_owned()))
        };
        self.entries.iter().filter(|(key, _)| is_row(key)).filter_map(|(_, value)| service(value)).collect()
    }

    /// The changes that delete every key.
    pub(super) fn deletions(&self) -> Changes {
        self.entries.keys().map(|key| (key.clone(), None)).collect()
    }

    /// The number of rows once `changes` are written.
    pub(super) fn rows_after(&self, changes: &Changes) -> usize {
        changes.iter().filter(|(key, _)| is_row(key)).fold(self.rows, |rows, (key, value)| {
            rows + usize::from(value.is_some()) - usize::from(self.entries.contains_key(key))
        })
    }

    /// Whether another writer or a restore has changed the table since it was read.
    pub(super) async fn was_replaced(&self) -> Result<bool, ServerError> {
        Ok(self.read_header_index().await? != self.header_index
            || kv::is_damaged(self.servers, PREFIX, &self.entries).await?)
    }

    /// Whether `changes` have another header than the one that is stored.
    pub(super) fn replaces_header(&self, changes: &Changes) -> bool {
        self.entries.get(HEADER_KEY).zip(changes.get(HEADER_KEY)).is_some_and(|(old, new)| Some(old) != new.as_ref())
    }

    /// Reads the claims, and the resolvers that resources have written.
    pub(super) async fn names(&self, external: BTreeSet<String>) -> Result<MeshNames, ServerError> {
        let all = self.servers.config_entries::<ServiceResolver>().await?;
        let is_peered = |resolver: &&Listed<ServiceResolver>| {
            let failover = resolver.failover.as_ref().and_then(|by_subset| by_subset.get(WILDCARD));
            failover.and_then(|failover| failover.targets.first()).is_some_and(|target| !target.peer.is_empty())
        };
        let peered = all.iter().filter(is_peered).map(|resolver| resolver.header.name.clone()).collect();

        let owned =
            |Listed { header, .. }| Some((header.name, header.meta.get(OWNER_META)?.split_once('/')?.0.to_owned()));
        let claims = claims(self.servers).await?.into_iter().map(|claim| (claim.service, claim.namespace));
        Ok(MeshNames {
            claims: claims.collect(),
            resolvers: all.into_iter().filter_map(owned).collect(),
            peered,
            external,
        })
    }

    /// Reads the names that have mesh instances outside Kubernetes. A proxy counts by its default name.
    pub(super) async fn external_names(&self) -> Result<BTreeSet<String>, ServerError> {
        let names: BTreeMap<String, IgnoredAny> =
            self.servers.get("/v1/catalog/services", &[("filter", EXTERNAL_FILTER)]).await?;
        Ok(names.keys().map(|name| name.trim_end_matches("-sidecar-proxy").to_ascii_lowercase()).collect())
    }

    /// Reads the source and the destination of each intention that names both and allows some calls.
    pub(super) async fn intentions(&self) -> Result<BTreeSet<(String, String)>, ServerError> {
        let mut all: Vec<Intention> = self.servers.get("/v1/connect/intentions", &[]).await?;
        all.retain(|intention| intention.source_peer.is_none());
        let allowing = all.into_iter().filter(|it| it.action.as_deref() != Some("deny") && it.source_name != WILDCARD);
        Ok(allowing.map(|it| (it.source_name.to_ascii_lowercase(), it.destination_name.to_ascii_lowercase())).collect())
    }

    /// Writes what differs. After an error, what is stored is unknown and must be read again.
    pub(super) async fn write(&mut self, mut changes: Changes) -> Result<(), ServerError> {
        changes.retain(|key, value| self.entries.get(key) != value.as_ref());
        let writes_header = changes.contains_key(HEADER_KEY);
        for operations in transactions(&changes) {
            kv::commit(self.servers, operations).await?;
        }
        let before = self.entries.contains_key(HEADER_KEY).then(|| self.is_on_demand());
        self.rows = self.rows_after(&changes);
        for (key, value) in changes {
            match value {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
        if before != Some(self.is_on_demand()) {
            tracing::info!(addresses = self.rows, on_demand = self.is_on_demand(), "published the address table");
        }
        if writes_header {
            self.header_index = self.read_header_index().await?;
        }
        Ok(())
    }

    async fn read_header_index(&self) -> Result<Option<u64>, ServerError> {
        match self.servers.send(Request::get(&format!("/v1/kv/{HEADER_KEY}"), &[])).await {
            Err(ServerError::Refused { status: 404, .. }) => Ok(None),
            read => Ok(Some(read?.index)),
        }
    }
}

pub(super) fn row_change(address: IpAddr, row: Option<(Row, RowOptions)>) -> (String, Option<String>) {
    (row_key(address), row.map(|(row, options)| STANDARD.encode(row.encode_with(&options))))
}

pub(super) fn header_change(header: &ExtendedHeader) -> (String, Option<String>) {
    (HEADER_KEY.to_owned(), Some(STANDARD.encode(encode(header))))
}

pub(super) fn prefetch_change((service, addresses): (String, Vec<IpAddr>)) -> (String, Option<String>) {
    (prefetch_key(&service), Some(STANDARD.encode(encode(&addresses))))
}

/// The transactions that write `changes`. The header comes last, because it marks the table as complete.
pub(super) fn transactions(changes: &Changes) -> impl Iterator<Item = Vec<Value>> {
    let others = changes.iter().filter(|(key, _)| *key != HEADER_KEY);
    kv::transactions(Vec::from_iter(others.chain(changes.get_key_value(HEADER_KEY))))
}

fn is_row(key: &str) -> bool {
    key != HEADER_KEY && !key.starts_with(PREFETCH_PREFIX)
}
