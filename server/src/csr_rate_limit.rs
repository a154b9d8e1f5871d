//! Admits and signs the certificates of services and agents: signing is the most expensive request of a workload.
//!
//! ```text
//! request ─> the namespace's rate ─> CSRMaxPerSecond, if set (services only) ─> the signing queue
//! ```

mod ingress_hosts;
mod queue;
mod signer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lictor_identity::spiffe::SpiffeId;
use lictor_rpc::limits::token_bucket::TokenBucket;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, LeafCertificate, ServiceName, Timestamp};

use crate::datacenter::ServerDatacenter;
use crate::namespaces::NamespaceRates;
use crate::operations::{request_text, stored_ca};
use queue::SigningQueue;
use signer::SignerCache;

/// The limits on the certificates that one server signs.
#[derive(Default)]
pub(crate) struct SignatureLimit {
    namespaces: NamespaceRates,
    fixed: FixedRate,
    queue: SigningQueue,
    signer: Arc<SignerCache>,
}

/// Whom a certificate names.
enum Subject {
    /// With these DNS names.
    Identity(SpiffeId, Vec<String>),
    /// The mesh gateways, at the request of this service.
    MeshGateway(SpiffeId),
}

impl ServerDatacenter {
    /// Signs the leaf certificate of `service`, for an authorized caller in `namespace`.
    pub(crate) async fn sign_service_certificate(
        &self,
        namespace: Option<Arc<str>>,
        service: &ServiceName,
        csr: &[u8],
    ) -> Result<LeafCertificate, ApiError> {
        let id = self.service_identity(service)?;
        let (lifetime, per_second) = self.leaf_settings();
        // The namespace's rate first, so that a namespace over its own uses none of the shared one.
        self.admit_signature(namespace.as_ref())?;
        self.signatures.fixed.take(per_second)?;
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
        self.sign(None, Subject::MeshGateway(self.service_identity(service)?), csr, self.leaf_settings().0).await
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
        let per_second = self.namespace_limits().signature_rate;
        self.signatures.namespaces.take(namespace, per_second, TokenBucket::take).map_err(|_| {
            self.count_exceeded("namespace/signatures");
            let text = format!(
                "Rate limit reached, try again later: the pods of namespace {namespace:?} have reached their limit of \
                 {per_second} certificates a second (limits.namespace.signature_rate)"
            );
            ApiError::new(ErrorKind::TooMany, text)
        })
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
        let (published, seal) = (Arc::clone(&self.published), Arc::clone(&self.seal));
        let (clock, rng) = (Arc::clone(&self.clock), Arc::clone(&self.rng));
        let signer = Arc::clone(&self.signatures.signer);

        let sign = move || {
            // Read only now, because the CA may have been rotated while the request was queued.
            let record = published.look(|store| stored_ca(store).cloned())?;
            let ca = signer.of(&record, &seal)?;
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
        let signed = self.signatures.queue.run(namespace, at_once, sign).await;
        signed.inspect_err(|_| self.count_exceeded("namespace/signatures"))?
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
