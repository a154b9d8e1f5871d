//! Requests and renews a service's leaf certificate.
//!
//! Invariants
//! - The private key is generated locally, and leaves the process only in the sealed state.
//! - A new credential replaces the old one only if it is complete and has the expected SPIFFE ID.
//! - Renewals are jittered over 35% to 65% of the lifetime, and over [`ROOT_SPREAD`] after a root rotation, to avoid a
//!   thundering herd. A certificate whose root is gone, as after a restore, is replaced at once: no peer accepts it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_identity::{
    CaError, Credential, CredentialsPublisher, MaterialError, SigningRequest, SpiffeId, renewal_moment,
};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Clock;
use lictor_runtime::transport::Boxed;
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::{Answer, ApiError, CaRoots, Consistency, LeafCertificate, Query, Read, ServiceName};
use tokio::sync::watch;

use crate::saved_state::{SavedLeaf, SavedState};

/// Timeout of a signing request.
const SIGN_LIMIT: Duration = Duration::from_secs(15);
/// Jitter window for renewals after a root rotation; Consul's default.
const ROOT_SPREAD: Duration = Duration::from_secs(30);
/// Maximum sleep before rereading the wall clock, which jumps when the machine suspends or the clock is set.
const CLOCK_STEP: Duration = Duration::from_secs(60);

/// A leaf certificate could not be obtained.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeafError {
    /// The signing RPC failed, temporarily or permanently.
    #[error(transparent)]
    Refused(#[from] ApiError),
    /// The signing RPC timed out.
    #[error("signing request timed out after {}s", SIGN_LIMIT.as_secs())]
    TimedOut,
    /// The CSR could not be created.
    #[error("failed to create a signing request: {0}")]
    Request(#[from] CaError),
    /// The response is not a certificate for the requested identity.
    #[error("unexpected response: expected a certificate for {0}")]
    NotTheLeaf(SpiffeId),
    /// The returned certificate or the roots are invalid.
    #[error("invalid certificate or CA roots: {0}")]
    Unusable(#[from] MaterialError),
}

/// The mesh CA roots; `None` until first fetched.
pub(crate) type Roots = watch::Receiver<Option<Arc<CaRoots>>>;

/// Watches the CA roots and publishes changes until cancelled. A restore raises the index of every query, and this one
/// rarely changes otherwise, so `maybe_restored` is called at each new index.
pub(crate) async fn watch_roots(
    watcher: QueryWatcher,
    publisher: watch::Sender<Option<Arc<CaRoots>>>,
    maybe_restored: impl Fn(),
) {
    let mut last_index = None;
    let observe = move |Read { answer, index, .. }| {
        if last_index.replace(index).is_some_and(|last| last != index) {
            maybe_restored();
        }

        match answer {
            Answer::CaRoots(Some(roots)) => {
                publisher.send_if_modified(|current| {
                    // Writes to other tables also wake the query, so publish only actual changes.
                    let has_changed = current.as_deref() != Some(&roots);
                    if has_changed {
                        *current = Some(Arc::new(roots));
                    }
                    has_changed
                });
            }
            Answer::CaRoots(None) => tracing::info!("mesh CA is not initialized yet"),
            _ => tracing::error!("unexpected response to CA roots query"),
        }
    };

    watcher.follow("mesh roots", Query::CaRoots, Consistency::Default, observe).await;
}

/// Obtains and renews the leaf certificate of a further `service`, which the watcher's token must be allowed to write.
/// Runs until dropped.
pub fn renew_leaf(
    service: ServiceName,
    datacenter: String,
    watcher: QueryWatcher,
    clock: Arc<dyn Clock>,
    publisher: CredentialsPublisher,
) -> Boxed<'static, ()> {
    Box::pin(async move {
        let (latest, mut roots) = watch::channel(None);
        let watching = watch_roots(watcher.clone(), latest, || ());

        let renewing = async move {
            let Some(first) = roots.wait_for(Option::is_some).await.ok().and_then(|roots| roots.clone()) else {
                return;
            };
            match first
                .trust_domain
                .parse()
                .and_then(|domain| SpiffeId::service(&domain, &datacenter, service.as_str()))
            {
                Ok(id) => Leaf { service, id, watcher, clock, roots, publisher, state: None }.run().await,
                Err(error) => tracing::error!(%service, %error, "the service cannot have a certificate"),
            }
        };

        tokio::join!(watching, renewing);
    })
}

/// The renewal task for one service's leaf certificate.
pub(crate) struct Leaf {
    pub(crate) service: ServiceName,
    pub(crate) id: SpiffeId,
    pub(crate) watcher: QueryWatcher,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) roots: Roots,
    pub(crate) publisher: CredentialsPublisher,
    pub(crate) state: Option<Arc<SavedState>>,
}

impl Leaf {
    /// Obtains the certificate and renews it until cancelled.
    pub(crate) async fn run(mut self) {
        let mut failures = 0;
        let mut current = self.serve_saved().await;
        loop {
            let are_new = self.roots.has_changed().unwrap_or_default();
            let roots = self.current_roots().await;

            // Trust new roots before signing, which may be slow: peers already present certificates issued under them.
            if are_new && let Some(active) = &mut current {
                self.trust(active, &roots);
            }

            match self.sign(&roots).await {
                Ok(credential) => {
                    failures = 0;
                    tracing::info!(service = %self.service, not_after = %shown(credential.chain().not_after()),
                        "obtained leaf certificate");
                    self.publisher.publish(credential.clone());
                    current = Some(credential);
                }
                Err(error) => {
                    let is_valid = current.as_ref().is_some_and(|active| active.chain().not_after() > self.clock.now());
                    tracing::warn!(service = %self.service, %error, attempt = failures + 1, still_valid = is_valid,
                        "failed to obtain leaf certificate; retrying");
                    self.watcher.pause_before_retry(failures).await;
                    failures = failures.saturating_add(1);
                    continue;
                }
            }

            if let Some(active) = &mut current {
                self.until_renewal(active, &roots.active_root_id).await;
            }
        }
    }

    /// Publishes the previous process' certificate if that is still valid, and returns it when its renewal is due.
    async fn serve_saved(&mut self) -> Option<Credential> {
        let SavedLeaf { chain_pem, key_pem, root_id } = self.state.as_ref()?.leaf(&self.service)?;
        let roots = self.current_roots().await;
        let mut saved = Credential::from_pem(&chain_pem, &key_pem, &roots.pem(), self.clock.now()).ok()?;
        self.publisher.publish(saved.clone());

        // The previous process may have exited before it followed a rotation.
        if roots.active_root_id == root_id {
            self.until_renewal(&mut saved, &root_id).await;
        }
        Some(saved)
    }

    async fn current_roots(&mut self) -> Arc<CaRoots> {
        match self.roots.wait_for(Option::is_some).await.ok().and_then(|roots| roots.clone()) {
            Some(roots) => roots,
            // The roots watcher has exited, so the sidecar is shutting down.
            None => std::future::pending().await,
        }
    }

    /// Waits for the renewal time of a certificate issued under `root`, applying root changes in the meantime.
    async fn until_renewal(&mut self, active: &mut Credential, root: &str) {
        let chain = active.chain();
        let jitter = self.watcher.rng.next_u64();
        let not_before = chain.not_before();
        let mut moment = renewal_moment(not_before, chain.not_after(), self.clock.now(), jitter);

        loop {
            let now = self.clock.now();
            let left = moment.duration_since(now).unwrap_or_default();
            if left.is_zero() {
                return;
            }
            // A credential is valid when it is obtained, so the clock has been set back since.
            if now < not_before {
                tracing::warn!(service = %self.service, "the leaf certificate is not valid yet; replacing it");
                return;
            }

            tokio::select! {
                () = tokio::time::sleep(left.min(CLOCK_STEP)) => {}
                changed = self.roots.changed() => {
                    // The roots watcher has exited, so the sidecar is shutting down.
                    if changed.is_err() {
                        std::future::pending::<()>().await;
                    }

                    let roots = self.current_roots().await;
                    // Trust new roots immediately so that no peer is rejected. Our own renewal can wait.
                    self.trust(active, &roots);

                    if roots.active_root_id == root {
                        continue;
                    }
                    if roots.roots.iter().all(|other| other.id != root) {
                        tracing::warn!(service = %self.service, "the leaf certificate's root is gone; replacing it");
                        return;
                    }

                    let spread = self.watcher.rng.below(ROOT_SPREAD.as_millis() as u64);
                    moment = moment.min(now + Duration::from_millis(spread));
                    tracing::info!(service = %self.service, "CA root rotated; scheduling leaf certificate renewal");
                }
            }
        }
    }

    /// Republishes the current certificate with `roots` as its trust anchors.
    fn trust(&self, active: &mut Credential, roots: &CaRoots) {
        match active.with_roots(&roots.pem()) {
            Ok(credential) => {
                self.publisher.publish(credential.clone());
                *active = credential;
            }
            Err(error) => tracing::error!(%error, "invalid CA roots; keeping the previous ones"),
        }
    }

    /// Generates a key, and has the servers sign it.
    async fn sign(&self, roots: &CaRoots) -> Result<Credential, LeafError> {
        // The trust domain may have changed since login.
        let trust_domain = roots.trust_domain.parse().map_err(MaterialError::from)?;
        let id = self.id.clone().in_domain(&trust_domain);
        let request = SigningRequest::create(&id)?;

        let operation =
            Operation::SignLeaf(SignLeaf { service: self.service.clone(), csr: request.csr_pem.clone().into_bytes() });
        let leaf = signed(&self.watcher, &id, operation).await?;
        let credential = Credential::from_pem(&leaf.chain_pem, &request.key_pem, &roots.pem(), self.clock.now())?;

        if *credential.id() != id {
            return Err(LeafError::NotTheLeaf(id));
        }

        if let Some(state) = &self.state {
            let key_pem = request.key_pem.to_string();
            let saved = SavedLeaf { chain_pem: leaf.chain_pem, key_pem, root_id: roots.active_root_id.clone() };
            state.save_leaf(&self.service, &saved);
        }
        Ok(credential)
    }
}

/// Sends a signing request for `id`.
pub(crate) async fn signed(
    watcher: &QueryWatcher,
    id: &SpiffeId,
    operation: Operation,
) -> Result<LeafCertificate, LeafError> {
    let token = watcher.token();
    let signing = tokio::time::timeout(
        SIGN_LIMIT,
        lictor_rpc::forward::in_background(watcher.datacenter.operate(&token, operation)),
    );

    match signing.await.map_err(|_| LeafError::TimedOut)?? {
        Report::Leaf(leaf) => Ok(leaf),
        _ => Err(LeafError::NotTheLeaf(id.clone())),
    }
}

/// Formats a time as RFC 3339 for logging.
pub(crate) fn shown(moment: SystemTime) -> String {
    lictor_types::index::Timestamp::from(moment).to_rfc3339()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use lictor_identity::Credentials;
    use lictor_runtime::Tasks;
    use lictor_runtime::clock::SimulatedClock;

    use super::*;
    use crate::testing::{LIMIT, Servers, spiffe_id};

    /// Spawns the renewal task for `web`.
    fn spawn_renewal(servers: &Arc<Servers>, tasks: &Tasks) -> Credentials {
        spawn_renewal_with(servers.clock(), servers, tasks)
    }

    /// Like `spawn_renewal`, with the given clock.
    fn spawn_renewal_with(clock: Arc<dyn Clock>, servers: &Arc<Servers>, tasks: &Tasks) -> Credentials {
        let (publisher, credentials) = Credentials::closed();
        let (roots_publisher, roots) = watch::channel(None);
        let leaf = Leaf {
            state: None,
            service: "web".parse().unwrap(),
            id: spiffe_id("web"),
            watcher: servers.watcher(),
            clock,
            roots,
            publisher,
        };
        tasks.spawn(watch_roots(servers.watcher(), roots_publisher, || {}));
        tasks.spawn(leaf.run());
        credentials
    }

    async fn next(credentials: &mut Credentials, limit: Duration) -> Arc<Credential> {
        assert!(tokio::time::timeout(limit, credentials.changed()).await.expect("it is renewed"));
        credentials.current().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn signing_is_retried_until_it_succeeds() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        servers.refuse_signatures(5);
        let credential = next(&mut spawn_renewal(&servers, &tasks), LIMIT).await;
        assert_eq!(*credential.id(), spiffe_id("web"));
        assert_eq!(servers.operations().len(), 6);
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn leaf_is_renewed_with_new_key_at_35_to_65_percent_of_lifetime() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let mut credentials = spawn_renewal(&servers, &tasks);
        for _ in 0..5 {
            let first = next(&mut credentials, Duration::from_secs(3600)).await;
            let (begin, end) = (first.chain().not_before(), first.chain().not_after());
            let second = next(&mut credentials, Duration::from_secs(3600)).await;
            let (now, life) = (servers.clock().now(), end.duration_since(begin).unwrap());
            assert!(
                now >= begin + life * 35 / 100 && now <= begin + life * 65 / 100,
                "{now:?} of {begin:?} to {end:?}"
            );
            assert_ne!(first.chain().certificates(), second.chain().certificates());
        }
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn fast_clock_does_not_cause_renewal_loop() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let fast_clock = SimulatedClock::starting_at(servers.clock().now() + Duration::from_secs(45 * 60));
        let mut credentials = spawn_renewal_with(Arc::new(fast_clock), &servers, &tasks);
        for signed in 1..4 {
            next(&mut credentials, LIMIT).await;
            assert_eq!(servers.operations().len(), signed);
        }
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn leaf_from_before_the_clock_was_set_back_is_renewed() {
        struct SetBack(Arc<dyn Clock>, AtomicBool);
        impl Clock for SetBack {
            fn now(&self) -> SystemTime {
                self.0.now() - Duration::from_secs(if self.1.load(Ordering::Relaxed) { 86_400 } else { 0 })
            }
        }
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let clock = Arc::new(SetBack(servers.clock(), AtomicBool::new(false)));
        let mut credentials = spawn_renewal_with(clock.clone(), &servers, &tasks);
        next(&mut credentials, LIMIT).await;

        clock.1.store(true, Ordering::Relaxed);
        let replaced = tokio::time::timeout(CLOCK_STEP * 2, credentials.changed()).await;

        // The servers' clock is unchanged, so their certificates are rejected, and the requests back off.
        assert!(replaced.is_err());
        assert!((2..40).contains(&servers.operations().len()), "{} requests", servers.operations().len());
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn leaf_is_retained_during_outage_and_renewed_after() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let mut credentials = spawn_renewal(&servers, &tasks);
        let first = next(&mut credentials, LIMIT).await;
        servers.set_away(true);
        let two_hours = tokio::time::timeout(Duration::from_secs(7200), credentials.changed());
        assert!(two_hours.await.is_err(), "nothing is published while the servers are down");
        assert!(Arc::ptr_eq(&credentials.current().unwrap(), &first));
        servers.set_away(false);
        let second = next(&mut credentials, LIMIT).await;
        assert!(second.chain().not_after() > servers.clock().now());
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn new_intermediate_does_not_trigger_renewal() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let mut credentials = spawn_renewal(&servers, &tasks);
        let first = next(&mut credentials, LIMIT).await;
        servers.renew_intermediate();
        tokio::time::sleep(ROOT_SPREAD + LIMIT).await;
        let second = credentials.current().unwrap();
        assert_eq!(first.chain().certificates(), second.chain().certificates());
        assert_eq!(servers.operations().len(), 1, "thousands of sidecars would renew at once");
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn root_rotation_updates_trust_then_renews_leaf() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let mut credentials = spawn_renewal(&servers, &tasks);
        let first = next(&mut credentials, LIMIT).await;
        servers.rotate();
        let second = next(&mut credentials, Duration::from_secs(1)).await;
        assert_eq!(first.chain().certificates(), second.chain().certificates(), "only the roots have changed yet");
        let third = next(&mut credentials, ROOT_SPREAD + LIMIT).await;
        assert_ne!(third.chain().certificates(), first.chain().certificates());
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn new_roots_are_trusted_while_signing_fails() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let mut credentials = spawn_renewal(&servers, &tasks);
        let first = next(&mut credentials, LIMIT).await;
        servers.refuse_signatures(usize::MAX);
        servers.rotate();
        next(&mut credentials, Duration::from_secs(1)).await;
        // By now, a renewal under the new root has been attempted and rejected.
        tokio::time::sleep(ROOT_SPREAD + LIMIT).await;
        assert!(servers.operations().len() > 1);
        servers.rotate();
        let second = next(&mut credentials, LIMIT).await;
        assert_eq!(first.chain().certificates(), second.chain().certificates());
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test(start_paused = true)]
    async fn leaf_follows_trust_domain_change() {
        let (servers, tasks) = (Servers::new(), Tasks::new());
        let mut credentials = spawn_renewal(&servers, &tasks);
        next(&mut credentials, LIMIT).await;
        let domain = "99999999-2222-3333-4444-555555555555.consul".parse().unwrap();
        servers.change_domain(&domain);
        let expected = spiffe_id("web").in_domain(&domain);
        let replaced = async { while *next(&mut credentials, LIMIT).await.id() != expected {} };
        tokio::time::timeout(Duration::from_millis(10), replaced)
            .await
            .expect("a leaf without a root is replaced at once");
        assert!(tasks.stop(LIMIT).await);
    }
}
