//! The sync node as the servers store it, and the transactions that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use lictor_types::check::SERF_HEALTH;
use lictor_types::transaction::OPERATIONS_MAX;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use super::definition::{Definition, NAMESPACE_META, SOURCE_META};
use super::plan::{Holder, Owners, Plan, Synced, Taken};
use crate::controllers::catalog_sync::job::SyncError;
use crate::controllers::policy::owners::claims;
use crate::k8s::labels::MARKER;
use crate::servers::{Request, Servers, decode};

/// The limit of a transaction's body: half of the servers' default.
const TRANSACTION_BYTES_MAX: usize = 256 * 1024;
/// The type of an instance's check, and the prefix of its ID.
const CHECK: &str = "kubernetes-readiness";

/// What the node holds.
#[derive(Debug, Default)]
pub(super) struct Stored {
    node: String,
    exists: bool,
    /// Whether the sync created the node.
    is_marked: bool,
    pub has_agent: bool,
    /// The sync's instances, by ID.
    instances: BTreeMap<String, Registered>,
    /// The IDs of all other instances.
    foreign: BTreeSet<String>,
    /// The owners of the names that have instances.
    pub owners: Owners,
    /// The index of the node's contents when they were read.
    index: u64,
}

/// An instance, reduced to what a comparison needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Registered {
    digest: u64,
    /// `None` if it has no check.
    is_ready: Option<bool>,
}

/// One instance that differs from the plan.
pub(super) enum Change<'a> {
    Set { id: String, synced: &'a Synced, address: &'a str, had_check: bool },
    Delete(String),
}

/// The response of `/v1/catalog/node-services`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Listing {
    node: Option<CatalogNode>,
    services: Vec<CatalogService>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogNode {
    node: String,
    meta: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogService {
    #[serde(rename = "ID")]
    id: String,
    service: String,
    tags: Option<Vec<String>>,
    meta: Option<BTreeMap<String, String>>,
    address: String,
    port: u16,
    weights: lictor_types::service::Weights,
}

#[derive(Deserialize)]
pub(super) struct CatalogCheck {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "Status")]
    status: String,
}

impl Stored {
    pub(super) async fn read(servers: &Servers, node: &str) -> Result<Self, SyncError> {
        // The index comes from the first read, so a change between the two causes another.
        let (checks, index) = get::<Vec<CatalogCheck>>(servers, &format!("/v1/health/node/{node}"), &[]).await?;
        let (listing, _) = get(servers, &format!("/v1/catalog/node-services/{node}"), &[]).await?;
        Ok(Self { index, ..Self::of(node, listing, &checks) })
    }

    pub(super) fn of(node: &str, listing: Listing, checks: &[CatalogCheck]) -> Self {
        let checks: BTreeMap<&str, bool> = checks.iter().map(|it| (it.id.as_str(), it.status == "passing")).collect();
        let mut stored = Self {
            // A filter must spell the name as it is stored.
            node: listing.node.as_ref().map_or(node, |entry| &entry.node).to_owned(),
            exists: listing.node.is_some(),
            is_marked: listing.node.and_then(|entry| entry.meta).is_some_and(|meta| meta.contains_key(MARKER)),
            has_agent: checks.contains_key(SERF_HEALTH),
            ..Self::default()
        };
        for CatalogService { id, service: name, tags, meta, address, port, weights } in listing.services {
            let Some(meta) = meta.filter(|meta| meta.contains_key(MARKER)) else {
                stored.foreign.insert(id);
                continue;
            };
            stored.owners.extend(meta.get(NAMESPACE_META).map(|owner| (name.to_ascii_lowercase(), owner.clone())));
            let definition = Definition { name, tags: tags.unwrap_or_default(), meta, weight: weights.passing };
            let is_ready = checks.get(check_id(&id).as_str()).copied();
            let digest = digest((digest(&definition), address.as_str(), port));
            stored.instances.insert(id, Registered { digest, is_ready });
        }
        stored
    }

    /// Whether anything on the node has been written, or a snapshot restored, since it was read.
    pub(super) async fn has_changed(&self, servers: &Servers) -> Result<bool, SyncError> {
        let (path, nothing) = (format!("/v1/health/node/{}", self.node), "CheckID is empty");
        Ok(get::<IgnoredAny>(servers, &path, &[("filter", nothing)]).await?.1 != self.index)
    }

    /// Reads the names that others have.
    pub(super) async fn taken(&self, servers: &Servers) -> Result<Taken, SyncError> {
        let filter = format!("Node != {:?} or {MARKER:?} not in ServiceMeta", self.node);
        let (names, _) =
            get::<BTreeMap<String, IgnoredAny>>(servers, "/v1/catalog/services", &[("filter", &filter)]).await?;
        // Servers of release 0.1.0 do not list claims. Their mesh services still have instances.
        let claims = claims(servers).await?;
        let registered = names.into_keys().map(|name| (name.to_ascii_lowercase(), Holder::Other));
        let claimed = claims.into_iter().map(|claim| (claim.service, Holder::Mesh(claim.namespace)));
        Ok(registered.chain(claimed).collect())
    }

    /// Whether `plan` would give a name its first instance.
    pub(super) fn lacks_name_of(&self, plan: &Plan) -> bool {
        plan.services.iter().any(|synced| !self.owners.contains_key(&synced.definition.name.to_ascii_lowercase()))
    }

    /// Writes what differs, and returns whether anything did. After an error the node must be read again.
    pub(super) async fn write(&mut self, servers: &Servers, plan: &Plan) -> Result<bool, SyncError> {
        let changes = self.advance(plan);
        if changes.is_empty() {
            return Ok(false);
        }
        if !self.exists {
            let meta = BTreeMap::from([SOURCE_META, (MARKER, "true")]);
            // The index 0 creates it only if it is absent. Every instance has an address of its own.
            let node = json!({ "Node": self.node, "Address": "127.0.0.1", "Meta": meta, "ModifyIndex": 0 });
            transact(servers, json!([{ "Node": { "Verb": "cas", "Node": node } }]).to_string()).await?;
            (self.exists, self.is_marked) = (true, true);
        }
        let mut rest = changes.as_slice();
        while !rest.is_empty() {
            transact(servers, next_transaction(&self.node, &mut rest)).await?;
        }
        Ok(true)
    }

    /// Takes `plan` as stored, and returns the changes that make it so. Deletions come last, so that a service whose
    /// addresses all change is never empty.
    pub(super) fn advance<'a>(&mut self, plan: &'a Plan) -> Vec<Change<'a>> {
        let (mut before, mut changes) = (std::mem::take(&mut self.instances), Vec::new());
        self.owners.clear();
        for synced in &plan.services {
            let (service, shared) = (&synced.service, digest(&synced.definition));
            self.owners.insert(synced.definition.name.to_ascii_lowercase(), service.namespace.clone());
            for (address, target) in &synced.targets {
                let id = format!("{}.{}.{address}", service.name, service.namespace);
                if self.foreign.contains(&id) {
                    continue;
                }
                let new =
                    Registered { digest: digest((shared, address.as_str(), target.port)), is_ready: target.is_ready };
                let old = before.remove(&id);
                if old != Some(new) {
                    let had_check = old.is_some_and(|old| old.is_ready.is_some());
                    changes.push(Change::Set { id: id.clone(), synced, address, had_check });
                }
                self.instances.insert(id, new);
            }
        }
        changes.extend(before.into_keys().map(Change::Delete));
        changes
    }
}

/// Deregisters the sync's instances from `node`, and the node if the sync created it and nobody else uses it.
pub(super) async fn remove(servers: &Servers, node: &str) -> Result<(), SyncError> {
    Stored::read(servers, node).await?.write(servers, &Plan::default()).await?;
    let left = Stored::read(servers, node).await?;
    if left.is_marked && !left.has_agent && left.foreign.is_empty() {
        transact(servers, json!([{ "Node": { "Verb": "delete", "Node": { "Node": node } } }]).to_string()).await?;
    }
    Ok(())
}

/// Takes as many changes from `rest` as fit into one transaction, and returns its body. An instance and its check stay
/// together, because an instance without a check is passing.
pub(super) fn next_transaction(node: &str, rest: &mut &[Change<'_>]) -> String {
    let (mut operations, mut bytes) = (Vec::new(), 0);
    while let Some((change, later)) = rest.split_first() {
        let added: Vec<String> = change.operations(node).iter().map(Value::to_string).collect();
        bytes += added.iter().map(|operation| operation.len() + 1).sum::<usize>();
        if !operations.is_empty() && (bytes > TRANSACTION_BYTES_MAX || operations.len() + added.len() > OPERATIONS_MAX)
        {
            break;
        }
        operations.extend(added);
        *rest = later;
    }
    format!("[{}]", operations.join(","))
}

impl Change<'_> {
    fn operations(&self, node: &str) -> Vec<Value> {
        let service = |verb: &str, entry: Value| json!({ "Service": { "Verb": verb, "Node": node, "Service": entry } });
        let (id, synced, address, had_check) = match self {
            Self::Delete(id) => return vec![service("delete", json!({ "ID": id }))],
            Self::Set { id, synced, address, had_check } => (id, synced, *address, *had_check),
        };
        let (Definition { name, tags, meta, weight }, target) = (&synced.definition, synced.targets[address]);
        let entry = json!({
            "ID": id, "Service": name, "Tags": tags, "Meta": meta, "Address": address, "Port": target.port,
            "Weights": { "Passing": weight, "Warning": 1 },
        });
        let check = |verb: &str, status: &str, output: &str| {
            let entry = json!({
                "Node": node, "CheckID": check_id(id), "ServiceID": id, "Name": "Kubernetes readiness", "Type": CHECK,
                "Status": status, "Output": output,
            });
            json!({ "Check": { "Verb": verb, "Check": entry } })
        };
        let check = match target.is_ready {
            Some(true) => Some(check("set", "passing", "the endpoint is ready")),
            Some(false) => Some(check("set", "critical", "the endpoint is not ready")),
            None => had_check.then(|| check("delete", "critical", "")),
        };
        [service("set", entry)].into_iter().chain(check).collect()
    }
}

fn check_id(instance: &str) -> String {
    format!("{CHECK}:{instance}")
}

/// Compared only within this process.
fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The decoded response, and its index.
async fn get<T: DeserializeOwned>(
    servers: &Servers,
    path: &str,
    query: &[(&str, &str)],
) -> Result<(T, u64), SyncError> {
    let response = servers.send(Request::get(path, query)).await?;
    Ok((decode(path, &response.body)?, response.index))
}

async fn transact(servers: &Servers, body: String) -> Result<(), SyncError> {
    Ok(servers.send(Request::put("/v1/txn", &[], body)).await.map(drop)?)
}
