//! Admits and signs the certificates of services and agents: signing is the most expensive request of a workload.
//!
//! ```text
//! request ─> the namespace's rate ─> CSRMaxPerSecond, if set (services only) ─> the signing queue
//! ```

mod ca_cache;
mod ingress_hosts;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lictor_identity::SealKey;
use lictor_identity::spiffe::{SpiffeId, TrustDomain};
use lictor_rpc::limits::token_bucket::TokenBucket;
use lictor_runtime::{Clock, Rng};
use lictor_state::published::Published;
use lictor_types::ca::SignedIntermediate;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::SignLeaf;
use lictor_types::{ApiError, Credential, LeafCertificate, Requirement, Resource, ServiceName, Timestamp};

use crate::cluster::Cluster;
use crate::datacenter::ServerSettings;
use crate::leader::ca;
use crate::namespaces::{NamespaceRates, Namespaces};
use crate::operations::{request_text, stored_ca};
use crate::options::ServerOptions;
use crate::permissions::Permissions;
use crate::shared::Shared;
use ca_cache::SignerCache;
use queue::SigningQueue;

/// Whom a certificate names.
enum Subject {
    /// With these DNS names.
    Identity(SpiffeId, Vec<String>),
    /// The mesh gateways, at the request of this service.
    MeshGateway(SpiffeId),
}

/// Signs certificates with the mesh CA, within this server's limits.
pub(crate) struct Signer {
    /// `limits.namespace.signature_rate`.
    namespace_rates: NamespaceRates,
    fixed_rate: FixedRate,
    queue: SigningQueue,
    ca_cache: Arc<SignerCache>,
    cluster: Arc<Cluster>,
    permissions: Arc<Permissions>,
    namespaces: Arc<Namespaces>,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    clock: Arc<dyn Clock>,
    rng: Arc<dyn Rng>,
    settings: Arc<ServerSettings>,
    options: Arc<ServerOptions>,
}

impl Signer {
    pub(crate) fn new(
        shared: &Shared,
        cluster: &Arc<Cluster>,
        permissions: &Arc<Permissions>,
        namespaces: &Arc<Namespaces>,
    ) -> Self {
        Self {
            namespace_rates: NamespaceRates::default(),
            fixed_rate: FixedRate::default(),
            queue: SigningQueue::default(),
            ca_cache: Arc::default(),
            cluster: Arc::clone(cluster),
            permissions: Arc::clone(permissions),
            namespaces: Arc::clone(namespaces),
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            clock: Arc::clone(&shared.clock),
            rng: Arc::clone(&shared.rng),
            settings: Arc::clone(&shared.settings),
            options: Arc::clone(&shared.options),
        }
    }

    /// Serves a request for the leaf certificate of a service, which needs write access to that service.
    pub(crate) async fn sign_leaf(
        &self,
        credential: &Credential,
        request: &SignLeaf,
    ) -> Result<LeafCertificate, ApiError> {
        self.options.require_mesh()?;

        // The token may have been created or revoked on the leader just now.
        self.cluster.fresh().await?;
        self.permissions.require(credential, &[Requirement::write(Resource::Service, request.service.as_str())])?;

        self.sign_service_certificate(self.namespaces.by_token(credential), &request.service, &request.csr).await
    }

    /// Signs the leaf certificate of `service`, for an authorized caller in `namespace`.
    async fn sign_service_certificate(
        &self,
        namespace: Option<Arc<str>>,
        service: &ServiceName,
        csr: &[u8],
    ) -> Result<LeafCertificate, ApiError> {
        let id = self.service_identity(service)?;
        let (lifetime, per_second) = self.leaf_settings();

        // The namespace's rate first, so that a namespace over its own uses none of the shared one.
        self.admit_signature(namespace.as_ref())?;
        self.fixed_rate.take(per_second)?;

        let hosts = self.published.look(|store| {
            store.ingress_gateway(service.as_str()).map(|entry| ingress_hosts::of(entry, &self.settings.datacenter))
        });
        self.sign(namespace, Subject::Identity(id, hosts.unwrap_or_default()), csr, lifetime).await
    }

    /// Signs the certificate of a mesh gateway, for an authorized caller.
    pub(crate) async fn sign_gateway_certificate(
        &self,
        service: &ServiceName,
        csr: &[u8],
    ) -> Result<LeafCertificate, ApiError> {
        let id = self.service_identity(service)?;
        let (lifetime, _) = self.leaf_settings();
        self.sign(None, Subject::MeshGateway(id), csr, lifetime).await
    }

    fn service_identity(&self, service: &ServiceName) -> Result<SpiffeId, ApiError> {
        SpiffeId::service(&self.trust_domain()?, &self.settings.datacenter, service.as_str())
            .map_err(|error| ApiError::bad_request(error.to_string()))
    }

    /// The lifetime of a leaf, and `CSRMaxPerSecond`.
    fn leaf_settings(&self) -> (Duration, u32) {
        self.published.look(|store| match store.authority().and_then(|ca| ca.settings.as_ref()) {
            Some(settings) => (Duration::from_secs(settings.leaf_seconds), settings.signatures_per_second),
            None => (self.settings.leaf_lifetime, 0),
        })
    }

    /// Signs the client certificate of `node`, which must already be authenticated.
    pub(crate) async fn sign_agent_certificate(
        &self,
        namespace: Option<Arc<str>>,
        node: &str,
        csr: &[u8],
    ) -> Result<LeafCertificate, ApiError> {
        let id = SpiffeId::client(&self.trust_domain()?, &self.settings.datacenter, node)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        self.admit_signature(namespace.as_ref())?;
        self.sign(namespace, Subject::Identity(id, Vec::new()), csr, self.settings.agent_lifetime).await
    }

    fn admit_signature(&self, namespace: Option<&Arc<str>>) -> Result<(), ApiError> {
        let Some(namespace) = namespace else { return Ok(()) };
        let per_second = self.namespaces.limits().signature_rate;
        if self.namespace_rates.take(namespace, per_second, TokenBucket::take).is_ok() {
            return Ok(());
        }

        self.namespaces.count_exceeded("namespace/signatures");
        let message = format!(
            "Rate limit reached, try again later: the pods of namespace {namespace:?} have reached their limit of \
             {per_second} certificates a second (limits.namespace.signature_rate)"
        );
        Err(ApiError::new(ErrorKind::TooMany, message))
    }

    async fn sign(
        &self,
        namespace: Option<Arc<str>>,
        subject: Subject,
        csr: &[u8],
        lifetime: Duration,
    ) -> Result<LeafCertificate, ApiError> {
        let csr = request_text(csr)?.to_owned();
        let at_once = self.published.look(|store| store.authority()?.settings.as_ref()?.signatures_at_once);

        // The signature runs on another thread.
        let published = Arc::clone(&self.published);
        let seal = Arc::clone(&self.seal);
        let clock = Arc::clone(&self.clock);
        let rng = Arc::clone(&self.rng);
        let ca_cache = Arc::clone(&self.ca_cache);
        let sign = move || {
            // Read only now, because the CA may have been rotated while the request was queued.
            let record = published.look(|store| stored_ca(store).cloned())?;
            let ca = ca_cache.get(&record, &seal)?;

            let signed = match subject {
                Subject::Identity(id, hosts) => ca.sign_leaf_for_hosts(&csr, &id, &hosts, lifetime, clock.now(), &*rng),
                Subject::MeshGateway(id) => ca.sign_mesh_gateway(&csr, &id, lifetime, clock.now(), &*rng),
            };
            let chain = signed.map_err(|error| ApiError::bad_request(error.to_string()))?;

            Ok(LeafCertificate {
                serial_number: chain.serial,
                chain_pem: chain.chain_pem,
                uri: chain.uri,
                valid_after: Timestamp::from(chain.valid_after),
                valid_before: Timestamp::from(chain.valid_before),
                roots_index: record.root.modify_index,
            })
        };

        match self.queue.run(namespace, at_once, sign).await {
            Ok(signed) => signed,
            Err(not_run) => {
                self.namespaces.count_exceeded("namespace/signatures");
                Err(not_run)
            }
        }
    }

    /// Signs the intermediate CA of a secondary datacenter. That lets it impersonate every service in the mesh, which
    /// the required `acl:write` already allows.
    pub(crate) async fn sign_intermediate(
        &self,
        credential: &Credential,
        datacenter: &str,
        csr: &[u8],
    ) -> Result<SignedIntermediate, ApiError> {
        if let Some(primary) = &self.settings.primary {
            return Err(ApiError::failed(format!(
                "only the primary datacenter signs intermediates: send the request to {primary:?}"
            )));
        }

        self.cluster.fresh().await?;
        self.permissions.require(credential, &[Requirement::write(Resource::Acl, "")])?;

        let store = self.published.load();
        let record = stored_ca(&store)?;
        let shape = ca::shape(&record.settings.clone().unwrap_or_default());
        let authority = ca::opened(record, &self.seal)?;
        authority.check_room_for_secondaries().map_err(|error| ApiError::failed(error.to_string()))?;

        let chain_pem = authority
            .sign_intermediate(shape, request_text(csr)?, datacenter, self.clock.now(), &*self.rng)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        tracing::info!(datacenter, "signed an intermediate CA for a secondary datacenter");
        Ok(SignedIntermediate { chain_pem, roots: record.roots() })
    }

    /// The mesh's trust domain, once the first leader has made it.
    pub(crate) fn trust_domain(&self) -> Result<TrustDomain, ApiError> {
        self.published.look(|store| {
            let domain = &stored_ca(store)?.trust_domain;
            domain.parse().map_err(|error| ApiError::failed(format!("stored trust domain: {error}")))
        })
    }
}

/// `CSRMaxPerSecond`: a token bucket whose burst is one second of its rate.
#[derive(Default)]
struct FixedRate {
    /// The rate that `bucket` is set to.
    per_second: AtomicU32,
    bucket: TokenBucket,
}

impl FixedRate {
    /// Takes a token at the current rate `per_second`; 0 disables the limit.
    ///
    /// # Errors
    /// 429: the bucket is empty.
    fn take(&self, per_second: u32) -> Result<(), ApiError> {
        if per_second == 0 {
            return Ok(());
        }
        if self.per_second.swap(per_second, Ordering::Relaxed) != per_second {
            self.bucket.set(Some(per_second.into()), per_second);
        }

        self.bucket.take().map_err(|_| {
            ApiError::new(
                ErrorKind::TooMany,
                format!(
                    "Rate limit reached, try again later: this server signs {per_second} certificates a second \
                     (CSRMaxPerSecond in the CA configuration)"
                ),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn signatures_are_limited_per_second() {
        let limit = FixedRate::default();
        let granted = |requests: usize| (0..requests).filter(|_| limit.take(5).is_ok()).count();
        assert_eq!(granted(10), 5);
        tokio::time::advance(Duration::from_millis(400)).await;
        assert_eq!(granted(10), 2);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(granted(10), 5);
        assert!((0..1000).all(|_| limit.take(0).is_ok()));
        assert_eq!(limit.take(5).unwrap_err().status(), 429);
    }
}
