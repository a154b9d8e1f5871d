//! The server side of prepared queries: sealing their tokens, which only fully privileged callers can read back, and
//! failover to other datacenters.

use lictor_identity::SealKey;
use lictor_rpc::Datacenter;
use lictor_types::prepared_query::{
    FailedOver, HIDDEN_TOKEN, PreparedQuery, PreparedQueryExecute, PreparedQueryFound, PreparedQuerySet,
    PreparedService, QueryFailover,
};
use lictor_types::{Answer, ApiError, Credential, Query, QueryOptions, Read};

use crate::datacenter::ServerDatacenter;

/// Seal context for the tokens of prepared queries.
const SEAL_CONTEXT: &[u8] = b"prepared-query-token";

/// Seals the token that a query runs with.
pub(crate) fn seal_token(seal: &SealKey, query: &mut PreparedQuery) -> Result<(), ApiError> {
    query.token_lookup = None;
    query.sealed_token = Vec::new();
    // The authorizer rejects the redaction placeholder.
    if !query.token.is_empty() && query.token != HIDDEN_TOKEN {
        let token = std::mem::take(&mut query.token);
        query.token_lookup = Some(seal.token_lookup(&token));
        query.sealed_token =
            seal.seal(token.as_bytes(), SEAL_CONTEXT).map_err(|error| ApiError::failed(error.to_string()))?;
    }
    Ok(())
}

impl ServerDatacenter {
    /// Seals the query's token, discarding any sealed token that the caller supplied.
    pub(crate) fn sealed_query(&self, mut set: PreparedQuerySet) -> Result<PreparedQuerySet, ApiError> {
        seal_token(&self.seal, &mut set.query)?;
        Ok(set)
    }

    /// Unseals the query's token. The state store leaves it in only if the caller may read it.
    pub(crate) fn unseal_query(&self, query: &mut PreparedQuery) -> Result<(), ApiError> {
        let sealed = std::mem::take(&mut query.sealed_token);
        if sealed.is_empty() {
            return Ok(());
        }
        query.token = self.unsealed_token(&sealed, &query.id)?;
        Ok(())
    }

    fn unsealed_token(&self, sealed: &[u8], query: &str) -> Result<String, ApiError> {
        let failed = |reason: String| ApiError::failed(format!("the token of the query {query}: {reason}"));
        let token = self.seal.unseal(sealed, SEAL_CONTEXT).map_err(|error| failed(error.to_string()))?;
        Ok(std::str::from_utf8(&token).map_err(|error| failed(error.to_string()))?.to_owned())
    }

    /// Executes a query locally, then in its failover datacenters until one has results.
    pub(crate) async fn execute(
        &self,
        credential: &Credential,
        request: PreparedQueryExecute,
    ) -> Result<Read, ApiError> {
        // A query that failed over from another datacenter does not fail over again.
        let name = request.service.is_none().then(|| request.name.clone());
        let mut read = self.answer(credential, Query::PreparedQueryExecute(request))?;
        if let (Some(name), Answer::PreparedQueryFound(found)) = (name, &mut read.answer)
            && found.rows.is_empty()
        {
            let sealed = self.published.load().sealed_token_of_query(&name);
            let own = sealed.map(|sealed| self.unsealed_token(&sealed, &name)).transpose()?.map(Credential::new);
            self.fail_over(own.as_ref().unwrap_or(credential), found).await;
        }
        Ok(read)
    }

    async fn fail_over(&self, credential: &Credential, found: &mut PreparedQueryFound) {
        let mut attempts = 0;
        for (datacenter, peer) in self.candidates(&found.service.failover).await {
            let service = PreparedService { peer: peer.clone(), ..found.service.clone() };
            let query = Query::PreparedQueryExecute(PreparedQueryExecute::failing_over(service));
            let read = if !peer.is_empty() {
                self.answer(credential, query)
            } else if let Ok(way) = self.remote_datacenters.way_to(&datacenter) {
                way.read(credential, query, QueryOptions::default()).await
            } else {
                tracing::debug!(datacenter, "Skipping unknown datacenter in prepared query");
                continue;
            };
            attempts += 1;
            match read.map(|read| read.answer) {
                Ok(Answer::PreparedQueryFound(there)) => {
                    found.rows = there.rows;
                    found.service.peer = peer;
                    found.failover = Some(FailedOver { datacenter, asked: attempts });
                    // Distances apply only to the local datacenter.
                    (found.origin, found.distances) = (None, None);
                    if !found.rows.is_empty() {
                        return;
                    }
                }
                Ok(_) => tracing::warn!(datacenter, "unexpected response to a prepared query"),
                Err(error) => tracing::warn!(datacenter, %error, "prepared query failover failed"),
            }
        }
    }

    /// The failover datacenters in order: the `NearestN`, then those listed by name. A peer comes with this datacenter,
    /// which has its imports.
    async fn candidates(&self, failover: &QueryFailover) -> Vec<(String, String)> {
        let mut candidates = Vec::new();
        if failover.nearest_n > 0 {
            let datacenters = self.pools.datacenters(&self.settings.datacenter).await;
            let nearest = usize::try_from(failover.nearest_n).unwrap_or(usize::MAX);
            candidates.extend(datacenters.into_iter().skip(1).take(nearest).map(|map| (map.datacenter, String::new())));
        }
        let targets = failover.targets.iter().map(|target| {
            let datacenter = if target.peer.is_empty() { &target.datacenter } else { &self.settings.datacenter };
            (datacenter.clone(), target.peer.clone())
        });
        for candidate in failover.datacenters.iter().map(|name| (name.clone(), String::new())).chain(targets) {
            if !candidates.contains(&candidate) {
                candidates.push(candidate);
            }
        }
        candidates
    }
}
