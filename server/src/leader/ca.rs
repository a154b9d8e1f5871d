//! The mesh CA: created by the first leader and rotated before it expires.
//!
//! ```text
//!  primary datacenter:  root ─ signs ─> intermediate ─ signs ─> leaf certificates
//!                         └─── signs ─> a secondary's intermediate (key stays there) ─ signs ─> its leaf certificates
//! ```
//!
//! Every datacenter starts with its own root. A secondary datacenter replaces it with the primary's.
//!
//! Invariants
//! - The intermediate is rotated at half its lifetime. A leaf lives at most a third of that lifetime, so it never comes
//!   close to its issuer's expiry. Existing leaves stay valid because the root is unchanged.
//! - The root is rotated a year before it expires, or at half of a shorter lifetime, and when the key settings change.
//!   The old root stays trusted until its leaves expire and cross-signs the new one, so peers need not learn the new
//!   root immediately.
//! - Only another custom root replaces a custom root. Certificates under it expire no later than it does.
//! - While an outside issuer has signed the CA, only `issuer_renewal` replaces it.
//! - The primary's root is announced locally before anything is signed under it, because cross-signing cannot cover a
//!   new trust domain.
//! - The intermediate keeps signing while the primary datacenter is unreachable.

mod custom_root;
pub(crate) mod issuer;
mod issuer_renewal;
mod vault;
pub(crate) mod written_config;

use std::time::{Duration, SystemTime};

use lictor_identity::mesh_ca::{CERTIFICATE_END, CaShape, MeshCa, MeshCaParts, is_same_anchor};
use lictor_identity::spiffe::TrustDomain;
use lictor_identity::{CaError, SealKey, SigningRequest, SpiffeId, certificate_facts};
use lictor_rpc::Datacenter;
use lictor_state::access::LeaderTask;
use lictor_types::ca::{CaRecord, CaReplacement, CaRoot, CaSettings, RetiredRoot, SignedIntermediate};
use lictor_types::command::Effect;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{Answer, ApiError, CaRoots, Command, Credential, Index, Query, QueryOptions, Timestamp};
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use crate::datacenter::ServerDatacenter;
use crate::operations::stored_ca;

/// Seal context for the root's key.
const SEAL_CONTEXT_ROOT: &[u8] = b"mesh-authority/root";
/// Seal context for the intermediate's key.
const SEAL_CONTEXT_INTERMEDIATE: &[u8] = b"mesh-authority/intermediate";
/// Interval between rotation checks.
const LOOK_INTERVAL: Duration = Duration::from_secs(3600);
/// How long before its expiry a root is rotated.
const ROOT_MARGIN: Duration = Duration::from_secs(365 * 24 * 3600);
/// Backoff after a failed rotation.
const RETRY_BACKOFF: Duration = Duration::from_secs(60);
/// The delay between announcing a root and signing under it. Watchers of the roots see it within milliseconds.
const ROOT_PROPAGATION: Duration = Duration::from_secs(10);

/// Rotates the mesh CA as needed while this server is the leader.
pub(crate) async fn run(datacenter: &ServerDatacenter) {
    let mut watch = datacenter.published.watches().register(&Query::CaRoots);
    let mut renewal = issuer_renewal::Renewal::default();
    loop {
        let delay = match look(datacenter).await {
            Ok(()) => LOOK_INTERVAL,
            Err(error) => {
                tracing::warn!(%error, "mesh CA rotation failed; retrying");
                RETRY_BACKOFF
            }
        };
        let delay = delay.min(Box::pin(renewal.advance(datacenter)).await);
        // Also wake up when the CA configuration changes.
        tokio::select! {
            biased;
            _either = timeout(delay, watch.changed()) => {}
            () = datacenter.options.reloaded.notified() => {}
        }
    }
}

/// The certificate that is due for rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    Root,
    Intermediate,
}

fn due(record: &CaRecord, now: SystemTime) -> Result<Option<Due>, CaError> {
    let root = certificate_facts(&record.root.root_cert)?;
    let settings = record.settings.clone().unwrap_or_default();
    let life = root.not_after.duration_since(root.not_before).unwrap_or_default();
    // This datacenter used to be a secondary.
    let is_secondary = record.sealed_root_key.is_empty();
    let is_near_its_end = settings.root.is_none() && root.not_after < now + root_margin(life, &shape(&settings));
    if is_secondary || is_issued(record) || record.root_differs(&settings) || is_near_its_end {
        return Ok(Some(Due::Root));
    }

    // The clock was set back after a rotation. A secondary waits instead, because the primary's clock dates its next one.
    let is_premature = root.not_before <= now && certificate_facts(&record.intermediate_pem)?.not_before > now;
    Ok((is_premature || is_intermediate_due(record, now)?).then_some(Due::Intermediate))
}

fn is_intermediate_due(record: &CaRecord, now: SystemTime) -> Result<bool, CaError> {
    let signing = certificate_facts(&record.intermediate_pem)?;
    let half = signing.not_before + signing.not_after.duration_since(signing.not_before).unwrap_or_default() / 2;
    // If the intermediate expires with its root, a new one would not last longer.
    let is_old = now >= half && signing.not_after < certificate_facts(&record.root.root_cert)?.not_after;
    // Issued by a leader whose clock was far ahead. If the local clock is behind instead, the root cannot sign either.
    let is_of_the_future = signing.not_before > now + LOOK_INTERVAL;
    Ok(is_old || is_of_the_future || trusts_too_much(record, now))
}

fn trusts_too_much(record: &CaRecord, now: SystemTime) -> bool {
    record.retired.iter().flatten().any(|it| it.trusted_until.to_system_time() <= now)
}

/// Whether an outside issuer has signed the CA. Only then does the root's key sign leaves.
fn is_issued(record: &CaRecord) -> bool {
    certificate_facts(&record.root.root_cert).is_ok_and(|root| root.key_id == record.root.signing_key_id)
}

/// A renewal by an outside issuer gives a root another ID.
fn is_same_root(one: &CaRoot, other: &CaRoot) -> bool {
    one.id == other.id || is_same_anchor(&one.root_cert, &other.root_cert)
}

/// How long before its expiry a root with this lifetime is rotated: long enough for a new intermediate, but at most
/// half the root's lifetime.
fn root_margin(life: Duration, desired: &CaShape) -> Duration {
    ROOT_MARGIN.max(desired.intermediate_lifetime).min(life / 2)
}

/// The key size and lifetimes of the next CA.
pub(crate) fn shape(settings: &CaSettings) -> CaShape {
    CaShape {
        key_bits: settings.key_bits(),
        root_lifetime: Duration::from_secs(settings.root_seconds()),
        intermediate_lifetime: Duration::from_secs(settings.intermediate_seconds()),
    }
}

async fn look(datacenter: &ServerDatacenter) -> Result<(), ApiError> {
    datacenter.cluster.fresh().await?;
    let store = datacenter.published.load();
    let Some(record) = store.authority() else { return Ok(()) };
    if datacenter.settings.primary.is_some() && record.sealed_root_key.is_empty() {
        // The CA is under the primary's root, and `follow_primary` rotates it.
        return Ok(());
    }
    let (now, datacenter_name) = (datacenter.clock.now(), &datacenter.settings.datacenter);
    if is_issued(record) && store.issuer().is_some() {
        if trusts_too_much(record, now) {
            replace(datacenter, record, record.clone(), Vec::new()).await?;
        }
        return Ok(());
    }
    let Some(due) = due(record, now).map_err(|error| failed(&error))? else { return Ok(()) };
    let present = opened(record, &datacenter.seal)?;
    let settings = record.settings.clone().unwrap_or_default();
    let (shape, given) = (shape(&settings), settings.root.filter(|_| due == Due::Root));
    let next = match (due, &given) {
        (Due::Intermediate, _) => present.with_new_intermediate(shape, datacenter_name, now, &*datacenter.rng),
        (Due::Root, None) => present.with_new_root(shape, datacenter_name, now, &*datacenter.rng),
        (Due::Root, Some(root)) => present.with_given_root(
            custom_root::open(root, &datacenter.seal)?,
            shape,
            datacenter_name,
            now,
            &*datacenter.rng,
        ),
    };
    let next = sealed(&datacenter.seal, &next.map_err(|error| failed(&error))?)?;
    if record.sealed_root_key.is_empty() || given.is_some() {
        // Announce the root first. A former secondary has no key to cross-sign it with, and not every client accepts a
        // cross-signature for a custom root.
        replace(datacenter, record, record.clone(), vec![next.root.clone()]).await?;
        sleep(ROOT_PROPAGATION).await;
    }
    replace(datacenter, record, next, vec![record.root.clone()]).await
}

/// Replaces `present` with `next`. Retired roots stay trusted, and `others` are trusted until their leaves expire.
async fn replace(
    datacenter: &ServerDatacenter,
    present: &CaRecord,
    next: CaRecord,
    others: Vec<CaRoot>,
) -> Result<(), ApiError> {
    let (root, not_after) = (next.root.id.clone(), next.root.not_after.clone());
    let replacement = replacement(datacenter, present, next, others);
    match datacenter
        .writer
        .write_as(LeaderTask::Authority, Command::AuthorityReplace(Box::new(replacement)))
        .await?
        .effect
    {
        Effect::Refused(error) => return Err(error),
        Effect::Applied => tracing::info!(root, not_after, "the mesh CA has changed"),
        Effect::NotApplied | Effect::Transaction(_) | Effect::Unassigned(_) => {}
    }
    Ok(())
}

fn replacement(
    datacenter: &ServerDatacenter,
    present: &CaRecord,
    next: CaRecord,
    others: Vec<CaRoot>,
) -> CaReplacement {
    let now = datacenter.clock.now();
    let leaf = Duration::from_secs(present.settings.clone().unwrap_or_default().leaf_seconds);
    let longest = leaf.max(datacenter.settings.leaf_lifetime).max(datacenter.settings.agent_lifetime);
    // Twice the longest leaf lifetime, as in Consul.
    let trusted_until = Timestamp::from(now + longest * 2);
    let mut retired = present.retired.clone().unwrap_or_default();
    retired.retain(|it| it.trusted_until.to_system_time() > now);
    for root in others {
        if retired.iter().all(|it| !is_same_root(&it.root, &root)) {
            retired.push(RetiredRoot { root: CaRoot { active: false, ..root }, trusted_until });
        }
    }
    // Of two copies of a root, Envoy could select the one that has expired.
    retired.retain(|it| !is_same_root(&it.root, &next.root));
    CaReplacement { follows: present.root.signing_key_id.clone(), record: CaRecord { retired: Some(retired), ..next } }
}

/// Whether the local intermediate is under the primary's active root and not due for rotation.
fn is_under(roots: &CaRoots, record: &CaRecord, now: SystemTime) -> Result<bool, CaError> {
    let is_theirs = record.root.id == roots.active_root_id && record.sealed_root_key.is_empty();
    Ok(is_theirs && !is_intermediate_due(record, now)?)
}

/// Requests a new intermediate from the primary datacenter when its root changes or the current one is due.
pub(crate) async fn follow_primary(
    datacenter: &ServerDatacenter,
    primary: &dyn Datacenter,
    credential: &Credential,
) -> Result<(), ApiError> {
    datacenter.cluster.fresh().await?;
    let record = stored_ca(&datacenter.published.load())?.clone();
    let Answer::CaRoots(Some(theirs)) = primary.read(credential, Query::CaRoots, QueryOptions::default()).await?.answer
    else {
        return Err(ApiError::failed("the primary datacenter has no mesh CA yet"));
    };
    datacenter.accept_trust_domain(&theirs.trust_domain)?;
    if is_under(&theirs, &record, datacenter.clock.now()).map_err(|error| failed(&error))? {
        // The primary announces a root before it signs under it.
        let trusted = record.roots().roots;
        if theirs.roots.iter().any(|root| !trusted.iter().any(|it| is_same_root(it, root))) {
            replace(datacenter, &record, record.clone(), theirs.roots).await?;
        }
        return Ok(());
    }
    let trust_domain = theirs.trust_domain.parse().map_err(|error| failed(&error))?;
    let request = SigningRequest::create(&SpiffeId::Authority { trust_domain }).map_err(|error| failed(&error))?;
    let operation = Operation::SignIntermediate(request.csr_pem.into_bytes());
    let signed = match primary.operate(credential, operation).await? {
        Report::Intermediate(signed) => *signed,
        _ => {
            return Err(ApiError::failed(
                "unexpected response from the primary datacenter to an intermediate signing request",
            ));
        }
    };
    datacenter.accept_trust_domain(&signed.roots.trust_domain)?;
    let next = under(&datacenter.seal, &signed, request.key_pem)?;
    let theirs = signed.roots.roots;
    if !is_same_root(&record.root, &next.root) {
        if record.roots().roots.iter().all(|known| known.id != next.root.id) {
            replace(datacenter, &record, record.clone(), theirs.clone()).await?;
        }
        // A previous leader may have announced the root only just now.
        sleep(ROOT_PROPAGATION).await;
    }
    replace(datacenter, &record, next, [vec![record.root.clone()], theirs].concat()).await
}

/// Builds a secondary's CA from the intermediate that the primary signed and its key.
fn under(seal: &SealKey, signed: &SignedIntermediate, key_pem: Zeroizing<String>) -> Result<CaRecord, ApiError> {
    let SignedIntermediate { chain_pem, roots } = signed;
    let Some(root) = roots.roots.iter().find(|it| it.id == roots.active_root_id) else {
        return Err(ApiError::failed("the primary datacenter has no active root"));
    };
    let authority = MeshCa::from_parts(&MeshCaParts {
        trust_domain: roots.trust_domain.clone(),
        root_certificate_pem: root.root_cert.clone(),
        root_key_pem: Zeroizing::default(),
        intermediate_certificate_pem: chain_pem.clone(),
        intermediate_key_pem: key_pem,
    });
    sealed(seal, &authority.map_err(|error| failed(&error))?)
}

/// Creates the mesh CA of a new cluster.
pub(crate) fn first(datacenter: &ServerDatacenter, settings: Option<CaSettings>) -> Result<CaRecord, ApiError> {
    let store = datacenter.published.load();
    let cluster = store.cluster().ok_or_else(|| ApiError::failed("the cluster has no id yet"))?;
    let id = datacenter.options.mesh_cluster_id.as_ref().unwrap_or(&cluster.cluster_id);
    let trust_domain: TrustDomain = format!("{id}.consul").parse().map_err(|error| failed(&error))?;
    let (now, datacenter_name) = (datacenter.clock.now(), &datacenter.settings.datacenter);
    let (seal, shape) = (&datacenter.seal, shape(&settings.clone().unwrap_or_default()));
    let Some(given) = settings.as_ref().and_then(|it| it.root.as_ref()) else {
        let authority = MeshCa::create_as(shape, trust_domain, datacenter_name, now, &*datacenter.rng);
        return Ok(CaRecord { settings, ..sealed(seal, &authority.map_err(|error| failed(&error))?)? });
    };
    let (root, given) = custom_root::read(given, &shape, now, seal)?;
    let authority = MeshCa::create_under(root, shape, trust_domain, datacenter_name, now, &*datacenter.rng);
    let record = sealed(seal, &authority.map_err(|error| failed(&error))?)?;
    Ok(CaRecord { settings: settings.map(|it| CaSettings { root: Some(given), ..it }), ..record })
}

/// Converts a CA to its stored form, with sealed keys.
fn sealed(seal: &SealKey, authority: &MeshCa) -> Result<CaRecord, ApiError> {
    let parts = authority.to_parts();
    let root = certificate_facts(&parts.root_certificate_pem).map_err(|error| failed(&error))?;
    let signing = certificate_facts(&parts.intermediate_certificate_pem).map_err(|error| failed(&error))?;
    let seal = |key: &str, context: &[u8]| match key {
        "" => Ok(Vec::new()),
        key => seal.seal(key.as_bytes(), context).map_err(|error| failed(&error)),
    };
    let with_leaves = parts.intermediate_certificate_pem.split_inclusive(CERTIFICATE_END).map(str::trim_start);
    Ok(CaRecord {
        trust_domain: parts.trust_domain,
        root: CaRoot {
            id: root.fingerprint,
            name: "Lictor mesh CA root".into(),
            serial_number: root.serial_number,
            signing_key_id: signing.key_id,
            external_trust_domain: String::new(),
            not_before: Timestamp::from(root.not_before).to_rfc3339(),
            not_after: Timestamp::from(root.not_after).to_rfc3339(),
            root_cert: parts.root_certificate_pem,
            intermediate_certs: Some(with_leaves.filter(|it| !it.is_empty()).map(|it| format!("{it}\n")).collect()),
            active: true,
            private_key_type: root.key_type.into(),
            private_key_bits: root.key_bits,
            create_index: Index(0),
            modify_index: Index(0),
        },
        sealed_root_key: seal(&parts.root_key_pem, SEAL_CONTEXT_ROOT)?,
        sealed_intermediate_key: seal(&parts.intermediate_key_pem, SEAL_CONTEXT_INTERMEDIATE)?,
        intermediate_pem: parts.intermediate_certificate_pem,
        settings: None,
        retired: None,
    })
}

/// Opens the sealed keys of the mesh CA.
pub(crate) fn opened(record: &CaRecord, seal: &SealKey) -> Result<MeshCa, ApiError> {
    let open = |sealed: &[u8], context: &[u8]| -> Result<Zeroizing<String>, ApiError> {
        if sealed.is_empty() {
            return Ok(Zeroizing::default());
        }
        let plain = seal.unseal(sealed, context).map_err(|error| ApiError::failed(error.to_string()))?;
        String::from_utf8(plain.to_vec())
            .map(Zeroizing::new)
            .map_err(|_| ApiError::failed("a sealed CA key is not valid UTF-8"))
    };
    MeshCa::from_parts(&MeshCaParts {
        trust_domain: record.trust_domain.clone(),
        root_certificate_pem: record.root.root_cert.clone(),
        root_key_pem: open(&record.sealed_root_key, SEAL_CONTEXT_ROOT)?,
        intermediate_certificate_pem: record.intermediate_pem.clone(),
        intermediate_key_pem: open(&record.sealed_intermediate_key, SEAL_CONTEXT_INTERMEDIATE)?,
    })
    .map_err(|error| ApiError::failed(error.to_string()))
}

fn failed(error: &dyn std::fmt::Display) -> ApiError {
    ApiError::failed(format!("failed to create the mesh CA: {error}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use lictor_identity::mesh_ca::INTERMEDIATE_LIFETIME;
    use lictor_runtime::SystemRng;
    use lictor_runtime::transport::Boxed;
    use lictor_types::{Outcome, Read};
    use tokio::time::Instant;

    use super::*;
    use crate::core::Core;
    use crate::leader::Founding;
    use crate::testing;

    /// A fake primary datacenter that signs, and has no config entries.
    pub(crate) struct Primary {
        ca: MeshCa,
        roots: CaRoots,
    }

    impl Primary {
        fn new(now: SystemTime) -> Self {
            Self::of("primary.consul", now)
        }

        pub(crate) fn of(trust_domain: &str, now: SystemTime) -> Self {
            let ca = MeshCa::create(trust_domain.parse().unwrap(), "dc1", now, &SystemRng).unwrap();
            let roots = sealed(&seal(), &ca).unwrap().roots();
            Self { ca, roots }
        }

        fn sign(&self, csr_pem: &str, now: SystemTime) -> SignedIntermediate {
            let chain_pem = self.ca.sign_intermediate(CaShape::default(), csr_pem, "dc2", now, &SystemRng).unwrap();
            SignedIntermediate { chain_pem, roots: self.roots.clone() }
        }

        /// The mesh CA of one of its secondaries.
        pub(crate) fn followed(&self, seal: &SealKey, now: SystemTime) -> CaRecord {
            let ca = SpiffeId::Authority { trust_domain: self.ca.trust_domain().clone() };
            let request = SigningRequest::create(&ca).unwrap();
            under(seal, &self.sign(&request.csr_pem, now), request.key_pem).unwrap()
        }
    }

    impl Datacenter for Primary {
        fn write<'a>(&'a self, _: &'a Credential, command: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
            panic!("{command:?}")
        }

        fn read<'a>(&'a self, _: &'a Credential, query: Query, _: QueryOptions) -> Boxed<'a, Result<Read, ApiError>> {
            let answer = match query {
                Query::CaRoots => Answer::CaRoots(Some(self.roots.clone())),
                _ => Answer::ConfigEntries(Vec::new()),
            };
            let read =
                Read { index: Index(1), answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true };
            Box::pin(async { Ok(read) })
        }

        fn operate<'a>(&'a self, _: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
            let Operation::SignIntermediate(csr) = operation else { panic!("{operation:?}") };
            let signed = self.sign(std::str::from_utf8(&csr).unwrap(), testing::beginning());
            Box::pin(async { Ok(Report::Intermediate(Box::new(signed))) })
        }
    }

    pub(crate) fn seal() -> Arc<SealKey> {
        Arc::new(SealKey::generate(&SystemRng).unwrap())
    }

    fn roots(server: &Core) -> CaRoots {
        server.state().authority().unwrap().roots()
    }

    /// Regression: the second leader found the root already trusted and signed under it immediately.
    #[tokio::test(start_paused = true)]
    async fn primary_root_notice_survives_leader_change() {
        let seal = seal();
        let primary = Primary::new(testing::beginning());
        let server = testing::start(Some("dc1"), seal, Founding::default()).await;
        let anonymous = Credential::anonymous();
        let first_term = timeout(ROOT_PROPAGATION / 2, follow_primary(&server.datacenter, &primary, &anonymous)).await;
        let published = roots(&server);
        let theirs = &primary.roots.active_root_id;
        assert!(first_term.is_err() && published.active_root_id != *theirs, "it signs after half of the notice");
        assert!(published.roots.iter().any(|root| root.id == *theirs), "the new root was not published");
        let second_term = Instant::now();
        follow_primary(&server.datacenter, &primary, &anonymous).await.unwrap();
        assert_eq!(roots(&server).active_root_id, *theirs);
        assert!(second_term.elapsed() >= ROOT_PROPAGATION, "{:?}", second_term.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn former_secondary_announces_its_own_root() {
        let seal = seal();
        let followed = Primary::new(testing::beginning()).followed(&seal, testing::beginning());
        let theirs = followed.root.id.clone();
        let server =
            testing::start(None, seal, Founding { mesh_authority: Some(followed), ..Founding::default() }).await;
        let mut changes = server.datacenter.published.watches().register(&Query::CaRoots);
        let mut published_at = None;
        loop {
            let now = roots(&server);
            if now.active_root_id != theirs {
                break;
            }
            if now.roots.len() > 1 {
                published_at.get_or_insert_with(Instant::now);
            }
            timeout(RETRY_BACKOFF, changes.changed()).await.expect("it makes a root of its own");
        }
        let notice = published_at.map(|at| at.elapsed());
        assert!(notice.is_some_and(|it| it >= ROOT_PROPAGATION), "{notice:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn secondary_renews_own_intermediate_while_primary_is_unreachable() {
        let (seal, made) = (seal(), testing::beginning() - INTERMEDIATE_LIFETIME * 2 / 3);
        let own = MeshCa::create("own.consul".parse().unwrap(), "dc2", made, &SystemRng).unwrap();
        let own = sealed(&seal, &own).unwrap();
        let (root, old) = (own.root.id.clone(), own.root.signing_key_id.clone());
        let founding = Founding { mesh_authority: Some(own), ..Founding::default() };
        let server = testing::start(Some("dc1"), seal, founding).await;
        let mut changes = server.datacenter.published.watches().register(&Query::CaRoots);
        while server.state().authority().unwrap().root.signing_key_id == old {
            timeout(RETRY_BACKOFF, changes.changed()).await.expect("it is renewed");
        }
        assert_eq!(roots(&server).active_root_id, root);
    }

    /// Clients change one setting and write the others back unchanged.
    #[tokio::test(start_paused = true)]
    async fn secondary_accepts_unchanged_ca_settings_and_rejects_key_changes() {
        let settings = CaSettings { key_bits: Some(384), ..CaSettings::default() };
        let founding = Founding { mesh_settings: Some(settings.clone()), ..Founding::default() };
        let server = testing::start(Some("dc1"), seal(), founding).await;
        let set = async |settings| {
            let outcome =
                server.datacenter.write(&Credential::anonymous(), Command::AuthorityConfigure(settings)).await;
            outcome.map(|it| it.effect)
        };
        let other_leaf_ttl = CaSettings { leaf_seconds: 7200, root_seconds: Some(315_360_000), ..settings.clone() };
        assert_eq!(set(other_leaf_ttl).await, Ok(Effect::Applied));
        let error = set(CaSettings { key_bits: None, ..settings }).await.unwrap_err();
        assert!(error.status() == 400 && error.text.contains("in the primary datacenter"), "{error}");
    }

    #[test]
    fn a_root_is_replaced_a_year_early_or_at_half_of_a_shorter_life() {
        const DAY: Duration = Duration::from_secs(24 * 3600);
        for (root, intermediate, margin) in
            [(3650, 365, 365), (3650, 9, 365), (3650, 730, 730), (365, 365, 182), (30, 9, 15)]
        {
            let desired = CaShape { intermediate_lifetime: DAY * intermediate, ..CaShape::default() };
            assert_eq!(root_margin(DAY * root, &desired).as_secs() / DAY.as_secs(), margin, "{root} {intermediate}");
        }
    }

    #[test]
    fn primary_signs_again_after_root_change_or_before_expiry() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let seal = seal();
        let primary = Primary::new(now);
        let own = MeshCa::create("own.consul".parse().unwrap(), "dc2", now, &SystemRng).unwrap();
        let (roots, own) = (primary.roots.clone(), sealed(&seal, &own).unwrap());
        assert!(!is_under(&roots, &own, now).unwrap(), "it has a root of its own");

        let record = primary.followed(&seal, now);
        assert_eq!((&record.root.id, &*record.trust_domain), (&roots.active_root_id, "primary.consul"));
        assert!(opened(&record, &seal).is_ok());
        assert!(is_under(&roots, &record, now).unwrap());
        assert!(!is_under(&roots, &record, now + INTERMEDIATE_LIFETIME / 2).unwrap());
        let next =
            primary.ca.with_new_root(CaShape { key_bits: 384, ..CaShape::default() }, "dc1", now, &SystemRng).unwrap();
        assert!(!is_under(&sealed(&seal, &next).unwrap().roots(), &record, now).unwrap());

        assert_eq!(due(&own, now).unwrap(), None);
        assert_eq!(due(&record, now).unwrap(), Some(Due::Root), "without a primary datacenter it needs one of its own");
    }
}
