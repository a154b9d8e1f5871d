//! Best-effort reads of a datacenter's servers, for admission and Events.
//!
//! Invariants
//! - A lookup returns within [`LIMIT`]. What it could not read stays empty, which rejects only a pod whose name
//!   depends on it.
//! - Servers that fail delay admission once per [`RETRY_INTERVAL`], not once per pod.

mod usage;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kube::Client;
use lictor_client::encode_path;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_types::config_entry::PROXY_DEFAULTS_NAME;
use lictor_types::namespace_wildcard::is_foreign;
use lictor_types::policy::{MutualTlsMode, ProxyDefaults, ServiceDefaults};
use lictor_types::traffic::Table;
use serde_json::Value;
use tokio::time::{Instant, timeout};

pub(crate) use self::usage::Usage;
use super::ReconcileError;
use super::policy::owners::claims;
use super::service_names::PROXY_SUFFIX;
use crate::k8s::cache::Cache;
use crate::k8s::names::Names;
use crate::servers::{Connector, Failover, Pool, RequestPolicy, ServerError, Servers, is_bootstrapped};

/// Timeout of one lookup.
const LIMIT: Duration = Duration::from_secs(1);
/// The timeout is below [`LIMIT`], so that the next lookup starts with another server.
const REQUESTS: RequestPolicy = RequestPolicy { timeout: Duration::from_millis(800), failover: Failover::Repeat };
/// How long the claims are cached. A rollout creates many pods at once.
const CLAIMS_TTL: Duration = Duration::from_secs(1);
/// How long a datacenter is left alone after the start of a lookup that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// What the servers store about a pod's services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// The namespace that owns each name.
    pub claims: BTreeMap<String, String>,
    /// For each service with an instance outside Kubernetes, that instance's node.
    pub outside: BTreeMap<String, String>,
    /// For each service that is the default name of another namespace's synced Service, that namespace.
    pub synced: BTreeMap<String, String>,
    /// Whether all services accept connections without mTLS.
    pub is_permissive: bool,
    /// Whether a config entry has the name of the stage of the pod's rollout.
    pub stage_name: Usage,
}

/// The subject of a lookup.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub namespace: &'a str,
    /// Mesh names.
    pub services: &'a [String],
    /// Whether [`Observed::is_permissive`] is needed.
    pub needs_mode: bool,
}

/// Connections to all datacenters.
pub(crate) struct Lookup {
    client: Client,
    connector: Arc<dyn Connector>,
    datacenters: Cache<ConsulDatacenter>,
    /// By namespace and name. Lookups of one datacenter queue, so that they share one list of claims.
    readers: Mutex<BTreeMap<(String, String), SharedReader>>,
}

type SharedReader = Arc<tokio::sync::Mutex<Reader>>;

struct Reader {
    pool: Pool,
    claims: BTreeMap<String, String>,
    claims_expire_at: Instant,
    /// By service name, with the time at which each expires.
    usages: BTreeMap<String, (Usage, Instant)>,
    retry_at: Instant,
}

impl Lookup {
    pub(crate) fn new(client: Client, connector: Arc<dyn Connector>, datacenters: Cache<ConsulDatacenter>) -> Self {
        Self { client, connector, datacenters, readers: Mutex::default() }
    }

    /// Reads what the servers of `datacenter` store about `subject`.
    pub(crate) async fn observe(&self, datacenter: &ConsulDatacenter, subject: Subject<'_>) -> Observed {
        let mut observed = Observed::default();
        if !is_bootstrapped(datacenter) || !datacenter.has_its_state() {
            return observed;
        }
        let (reader, names) = (self.reader(datacenter), Names::new(datacenter));
        let reading = async { reader.lock().await.read(datacenter, subject, &mut observed).await };
        let error = match timeout(LIMIT, reading).await {
            Ok(Ok(())) => return observed,
            Ok(Err(error)) => crate::k8s::error::chain(&error),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(datacenter = names.full_name(), error, "failed to look up a pod's services; skipping the check");
        observed
    }

    /// Whether intentions have denied a call from the mesh service `service` to itself in the last minute.
    pub(crate) async fn denies_itself(&self, datacenter: &ConsulDatacenter, service: &str) -> bool {
        if !is_bootstrapped(datacenter) || !datacenter.has_its_state() {
            return false;
        }

        // A connection of its own, because admission waits for the reader's.
        let mut pool = Pool::new(self.client.clone(), self.connector.clone(), REQUESTS);
        let reading = async {
            let servers = pool.servers(datacenter).await.ok()?;
            servers.get::<Table>("/v1/internal/traffic", &[("from", service), ("to", service)]).await.ok()
        };

        // The next pass tries again, and servers without recent traffic never know.
        let table = timeout(LIMIT, reading).await.ok().flatten();
        table.is_some_and(|table| table.rows.iter().any(|row| row.metrics.denied > 0))
    }

    fn reader(&self, datacenter: &ConsulDatacenter) -> SharedReader {
        let (Names { namespace, name }, now) = (Names::new(datacenter), Instant::now());
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        readers.retain(|(namespace, name), _| self.datacenters.get(namespace, name).is_some());
        let new = || {
            let pool = Pool::new(self.client.clone(), self.connector.clone(), REQUESTS);
            Arc::new(
                Reader { pool, claims: BTreeMap::new(), claims_expire_at: now, usages: BTreeMap::new(), retry_at: now }
                    .into(),
            )
        };
        readers.entry((namespace, name)).or_insert_with(new).clone()
    }
}

impl Reader {
    async fn read(
        &mut self,
        datacenter: &ConsulDatacenter,
        subject: Subject<'_>,
        observed: &mut Observed,
    ) -> Result<(), ReconcileError> {
        let now = Instant::now();
        if now < self.retry_at {
            return Ok(());
        }
        // Set first, because a lookup that times out is dropped.
        self.retry_at = now + RETRY_INTERVAL;
        let servers = self.pool.servers(datacenter).await?;
        if now >= self.claims_expire_at {
            self.claims = claims(servers).await?.into_iter().map(|claim| (claim.service, claim.namespace)).collect();
            self.claims_expire_at = Instant::now() + CLAIMS_TTL;
        }
        for service in subject.services {
            // The prefix covers the service, its proxy, and the name that has the namespace appended.
            let stem = service.strip_suffix(PROXY_SUFFIX).unwrap_or(service);
            let related = self.claims.range(stem.to_owned()..).take_while(|(name, _)| name.starts_with(stem));
            observed.claims.extend(related.map(|(name, owner)| (name.clone(), owner.clone())));
            if !self.claims.contains_key(service) {
                read_instances(servers, service, subject.namespace, observed).await?;
            }
        }
        observed.is_permissive = subject.needs_mode && are_permissive(servers, subject.services).await?;
        self.retry_at = now;
        Ok(())
    }
}

/// Records the instances and proxies that keep `namespace` from claiming `service`.
async fn read_instances(
    servers: &Servers,
    service: &str,
    namespace: &str,
    observed: &mut Observed,
) -> Result<(), ServerError> {
    for endpoint in ["service", "connect"] {
        let path = format!("/v1/catalog/{endpoint}/{}", encode_path(service));
        let instances: Vec<Value> = servers.get(&path, &[]).await?;
        let is_outside = |instance: &&Value| {
            let meta = &instance["ServiceMeta"];
            instance["NodeMeta"]["pod-uid"].is_null() && is_foreign(namespace, |key| meta[key].as_str())
        };
        let mut synced = instances.iter().filter_map(|instance| instance["ServiceMeta"]["external-k8s-ns"].as_str());
        if let Some(owner) = synced.find(|owner| *owner != namespace && service.ends_with(&format!("-{owner}"))) {
            observed.synced.insert(service.to_owned(), owner.to_owned());
        }
        if let Some(node) = instances.iter().find(is_outside).and_then(|instance| instance["Node"].as_str()) {
            observed.outside.insert(service.to_owned(), node.to_owned());
            break;
        }
    }
    Ok(())
}

/// A service's own mode overrides the default for all proxies.
async fn are_permissive(servers: &Servers, services: &[String]) -> Result<bool, ServerError> {
    let global = servers.config_entry::<ProxyDefaults>(PROXY_DEFAULTS_NAME).await?.unwrap_or_default();
    for service in services {
        let own = servers.config_entry::<ServiceDefaults>(service).await?.unwrap_or_default();
        if *own.mutual_tls_mode.or(&global.mutual_tls_mode) != MutualTlsMode::Permissive {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::controllers::service_names::{Account, NameError};
    use crate::controllers::testing::Workloads;

    #[tokio::test]
    async fn default_name_of_a_synced_service_belongs_to_its_namespace() {
        let workloads = Workloads::new();
        let datacenter = workloads.caches.datacenters.get("consul", "dc1").unwrap();
        for (service, namespace, is_refused) in
            [("backend-shop", "apps", true), ("backend-shop", "shop", false), ("renamed", "apps", false)]
        {
            let instances = json!([{ "Node": "k8s-sync", "ServiceMeta": { "external-k8s-ns": "shop" } }]);
            workloads.store(&format!("/v1/catalog/service/{service}"), instances);
            let subject = Subject { namespace, services: &[service.to_owned()], needs_mode: false };
            let observed = workloads.lookup().observe(&datacenter, subject).await;
            let error =
                Account { datacenter: &datacenter, namespace, name: service }.check_name(service, &observed).err();
            let expected = NameError::Synced { service: service.to_owned(), owner: "shop".to_owned() };
            assert_eq!(error, is_refused.then_some(expected), "{service} in {namespace}");
        }
    }
}
