//! Finds out who service names belong to: from the servers' claims, and for unclaimed names from the catalog.
//!
//! Servers of release 0.1.0 do not list claims. With them, a name belongs to the namespace of its registered pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lictor_crds::v1alpha1::{ConsulDatacenter, Naming};
use lictor_types::namespace_wildcard::is_foreign;
use lictor_types::namespaced::split;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::time::Instant;

use super::authorize::{Owner, Owners};
use super::catalog::{self, Instance};
use super::snapshot::reaches;
use crate::k8s::labels::MARKER;
use crate::servers::{Query, ServerError, Servers};

/// The endpoint that lists and releases claims.
pub(crate) const CLAIMS: &str = "/v1/operator/service-claims";
/// How long an owner that was read from the catalog is cached.
const CATALOG_TTL: Duration = Duration::from_secs(30);
/// Maximum expired owners that one call reads again.
const REFRESHES_MAX: usize = 10;

/// A service name that a namespace has claimed.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Claim {
    pub service: String,
    pub namespace: String,
}

/// Looks up owners, and caches those from the catalog.
#[derive(Default)]
pub(crate) struct OwnerLookup {
    registered: Registered,
    /// Under `Namespaced` naming, also those of each secondary: a wildcard is expanded with their names.
    registered_remotely: BTreeMap<String, Registered>,
    /// The last claims of each secondary datacenter, which stay in force while it is down.
    remote: BTreeMap<String, Vec<Claim>>,
}

/// The owner of each unclaimed name in one catalog, and when it was read.
#[derive(Default)]
struct Registered(BTreeMap<String, (Option<Owner>, Instant)>);

impl OwnerLookup {
    /// Returns the owners of those lower-case `names` that have one. A primary's own claims come first, then those of
    /// its secondaries.
    pub(crate) async fn owners(
        &mut self,
        datacenter: &ConsulDatacenter,
        servers: &Servers,
        mut names: BTreeSet<&str>,
    ) -> Result<Owners, ServerError> {
        let mut owners = Owners::new();
        if !names.is_empty() {
            let claimed = claims(servers).await?.into_iter().filter(|claim| names.remove(claim.service.as_str()));
            owners.extend(claimed.map(|claim| (claim.service, Owner::Namespace(claim.namespace))));
        }
        for name in datacenter.spec.federation.secondaries.iter().map(|secondary| &secondary.datacenter) {
            let cached = self.remote.entry(name.clone()).or_default();
            if !names.is_empty() && reaches(datacenter, name) {
                match servers.get(CLAIMS, &[("dc", name)]).await {
                    Ok(claims) => *cached = claims,
                    Err(error) => tracing::debug!(%error, secondary = name, "failed to list the service claims"),
                }
            }
            let claimed = cached.iter().filter(|claim| names.remove(claim.service.as_str()));
            owners.extend(claimed.map(|claim| (claim.service.clone(), Owner::Namespace(claim.namespace.clone()))));
        }
        let is_namespaced = datacenter.spec.naming() == Naming::Namespaced;
        for name in datacenter.spec.federation.secondaries.iter().filter(|_| is_namespaced).map(|it| &it.datacenter) {
            let cached = self.registered_remotely.entry(name.clone()).or_default();
            if reaches(datacenter, name)
                && let Err(error) = cached.refresh(servers, &[("dc", name)], names.clone(), true).await
            {
                tracing::debug!(%error, secondary = name, "failed to read the owners of services");
            }
            owners.extend(cached.owners().filter(|(name, _)| names.contains(name.as_str())));
        }
        self.registered.refresh(servers, &[], names, is_namespaced).await?;
        owners.extend(self.registered.owners());
        Ok(owners)
    }
}

impl Registered {
    async fn refresh(
        &mut self,
        servers: &Servers,
        query: Query<'_>,
        mut names: BTreeSet<&str>,
        is_namespaced: bool,
    ) -> Result<(), ServerError> {
        if !names.is_empty() {
            let services: BTreeMap<String, IgnoredAny> = servers.get("/v1/catalog/services", query).await?;
            let services: BTreeSet<_> = services.keys().map(|name| name.to_ascii_lowercase()).collect();
            names.retain(|name| services.contains(*name));
        }
        self.0.retain(|name, _| names.contains(name.as_str()));
        let mut refreshes = 0;
        for name in names {
            let is_expired = self.0.get(name).map(|(_, read)| read.elapsed() > CATALOG_TTL);
            refreshes += usize::from(is_expired == Some(true));
            if is_expired.is_none_or(|is_expired| is_expired && refreshes <= REFRESHES_MAX) {
                let instances = catalog::instances(servers, name, query).await?;
                let namespace = split(name).map_or("", |(namespace, _)| namespace);
                let is_outside = |it: &Instance| it.pod().is_none() && is_foreign(namespace, |key| it.meta(key));
                let owner = match instances.iter().find_map(|instance| instance.pod()) {
                    // Deregistered since the list.
                    _ if instances.is_empty() => continue,
                    _ if is_namespaced => instances.iter().any(is_outside).then_some(Owner::Outside),
                    Some((namespace, _)) => Some(Owner::Namespace(namespace.to_owned())),
                    // Otherwise any Service could, by its annotation, withdraw the entries of an unclaimed name.
                    None if instances.iter().all(|instance| instance.meta(MARKER).is_some()) => None,
                    None => Some(Owner::Outside),
                };
                self.0.insert(name.to_owned(), (owner, Instant::now()));
            }
        }
        Ok(())
    }

    fn owners(&self) -> impl Iterator<Item = (String, Owner)> {
        self.0.iter().filter_map(|(name, (owner, _))| Some((name.clone(), owner.clone()?)))
    }
}

/// Lists the claims; none on servers that lack the endpoint.
pub(crate) async fn claims(servers: &Servers) -> Result<Vec<Claim>, ServerError> {
    match servers.get(CLAIMS, &[]).await {
        Err(ServerError::Refused { status: 404, .. }) => Ok(Vec::new()),
        listed => listed,
    }
}
