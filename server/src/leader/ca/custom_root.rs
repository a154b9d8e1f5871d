//! An operator-supplied mesh root: validated and sealed before it enters the Raft log, and unsealed when it becomes
//! active.

use std::time::SystemTime;

use lictor_identity::{CaError, CaShape, RootPair, SealKey};
use lictor_types::ApiError;
use lictor_types::ca::{CaSettings, GivenRoot};
use zeroize::Zeroizing;

use super::issuer::Issuers;
use super::{SEAL_CONTEXT_ROOT, opened, shape};
use crate::operations::stored_ca;

impl Issuers {
    /// Prepares CA settings for the Raft log. The root is included only if it changed.
    pub(crate) fn prepared_ca_settings(&self, mut settings: CaSettings) -> Result<CaSettings, ApiError> {
        let store = self.published.load();
        let present = store.authority().and_then(|it| it.settings.clone()).unwrap_or_default();
        // Clients may write back the settings that they read.
        let current = present.root.as_ref().map(|it| it.certificate.trim());
        settings.root = settings.root.filter(|it| current != Some(it.certificate.trim()));
        if self.settings.primary.is_some() && (settings.root.is_some() || settings.shape_differs(&present)) {
            return Err(ApiError::bad_request(
                "RootCert, PrivateKeyBits, RootCertTTL and IntermediateCertTTL are set in the primary datacenter, which has \
                 the mesh's root",
            ));
        }
        if let Some(given) = settings.root.take() {
            settings.check().map_err(ApiError::bad_request)?;
            let authority = opened(stored_ca(&store)?, &self.seal)?;
            let (now, shape, datacenter_name) = (self.clock.now(), shape(&settings), &self.settings.datacenter);
            let (root, stored) = read(&given, &shape, now, &self.seal)?;
            // Dry-run the rotation, so that the caller sees any error now.
            authority
                .with_given_root(root, shape, datacenter_name, now, &*self.rng)
                .map_err(|error| refused(&error))?;
            settings.root = Some(stored);
        }
        // Without stored settings no signing rate applies, and `apply` would not store the defaults, whose rate is
        // Consul's 50. Naming the key size makes them differ.
        if store.authority().is_some_and(|it| it.settings.is_none()) && settings == CaSettings::default() {
            settings.key_bits = Some(settings.key_bits());
        }
        Ok(settings)
    }
}

/// Parses a custom root, which must outlive its first intermediate. Also returns its sealed form for the state store.
pub(super) fn read(
    given: &GivenRoot,
    shape: &CaShape,
    now: SystemTime,
    seal: &SealKey,
) -> Result<(RootPair, GivenRoot), ApiError> {
    let root = RootPair::from_pem(&given.certificate, &given.key).map_err(|error| refused(&error))?;
    root.check_life(now, shape.intermediate_lifetime).map_err(|error| refused(&error))?;
    let sealed_key = seal.seal(given.key.as_bytes(), SEAL_CONTEXT_ROOT);
    let sealed_key = sealed_key.map_err(|error| ApiError::failed(format!("cannot seal the key of a root: {error}")))?;
    let stored = GivenRoot { certificate: root.certificate_pem().to_owned(), key: String::new(), sealed_key };
    Ok((root, stored))
}

/// Unseals a stored custom root for signing.
pub(super) fn open(stored: &GivenRoot, seal: &SealKey) -> Result<RootPair, ApiError> {
    let failed = |reason: String| ApiError::failed(format!("failed to load the custom root: {reason}"));
    let key = seal.unseal(&stored.sealed_key, SEAL_CONTEXT_ROOT).map_err(|error| failed(error.to_string()))?;
    let key = Zeroizing::new(String::from_utf8_lossy(&key).into_owned());
    RootPair::from_pem(&stored.certificate, &key).map_err(|error| failed(error.to_string()))
}

fn refused(error: &CaError) -> ApiError {
    ApiError::bad_request(format!("invalid RootCert or PrivateKey: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use lictor_identity::MeshCa;
    use lictor_rpc::Datacenter;
    use lictor_runtime::SystemRng;
    use lictor_types::ca::CaRecord;
    use lictor_types::command::Effect;
    use lictor_types::{Answer, Command, Credential, Query, QueryOptions};
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
    use tokio::time::{Instant, timeout};

    use super::super::{Due, RETRY_BACKOFF, ROOT_PROPAGATION, due, sealed};
    use super::*;
    use crate::core::Core;
    use crate::leader::Founding;
    use crate::testing;

    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

    fn seal() -> Arc<SealKey> {
        Arc::new(SealKey::generate(&SystemRng).unwrap())
    }

    /// Settings with a corporate root of the given lifetime.
    fn corporate(life: Duration) -> CaSettings {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "Corporate Root");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = testing::beginning().into();
        params.not_after = (testing::beginning() + life).into();
        let certificate = params.self_signed(&key).unwrap().pem();
        let root = GivenRoot { certificate, key: key.serialize_pem(), sealed_key: Vec::new() };
        CaSettings { root: Some(root), ..CaSettings::default() }
    }

    async fn set(server: &Core, settings: CaSettings) -> Result<Effect, ApiError> {
        let command = Command::AuthorityConfigure(settings);
        server.datacenter.write(&Credential::anonymous(), command).await.map(|outcome| outcome.effect)
    }

    async fn shown(server: &Core) -> CaSettings {
        let anonymous = Credential::anonymous();
        let read = server.datacenter.read(&anonymous, Query::AuthoritySettings, QueryOptions::default()).await;
        let Answer::AuthoritySettings(Some(settings)) = read.unwrap().answer else { panic!("no settings") };
        settings
    }

    #[tokio::test(start_paused = true)]
    async fn custom_root_becomes_active_after_notice_and_stays() {
        let server = testing::start(None, seal(), Founding::default()).await;
        let before = server.state().authority().unwrap().roots().active_root_id;
        let given = corporate(YEAR * 5);
        let certificate = given.root.clone().unwrap().certificate;
        let mut changes = server.datacenter.published.watches().register(&Query::CaRoots);
        let begin = Instant::now();
        assert_eq!(set(&server, given.clone()).await, Ok(Effect::Applied));
        let roots = loop {
            let now = server.state().authority().unwrap().roots();
            if now.active_root_id != before {
                break now;
            }
            timeout(RETRY_BACKOFF, changes.changed()).await.expect("the new root replaces the old one");
        };
        assert!(begin.elapsed() >= ROOT_PROPAGATION, "{:?}", begin.elapsed());
        assert_eq!(roots.roots.iter().map(|it| &*it.id).collect::<Vec<_>>(), [&*roots.active_root_id, &*before]);
        assert_eq!(roots.roots[0].root_cert, certificate);
        let chain = server.state().authority().unwrap().intermediate_pem.clone();
        assert_eq!(chain.matches("BEGIN CERTIFICATE").count(), 2, "the one before vouches for it");

        // Writing back the settings, supplying the same root again, or omitting it changes nothing.
        let read = shown(&server).await;
        let root = GivenRoot { certificate, key: String::new(), sealed_key: Vec::new() };
        assert_eq!(read.root, Some(root), "and its key is not shown");
        for same in [read.clone(), given, CaSettings::default()] {
            assert_eq!(set(&server, same).await, Ok(Effect::Applied));
            assert_eq!(shown(&server).await, read);
        }
        let other_keys = CaSettings { key_bits: Some(384), ..CaSettings::default() };
        assert_eq!(set(&server, other_keys).await, Ok(Effect::Applied));
        let record = server.state().authority().unwrap().clone();
        assert_eq!(due(&record, testing::beginning()).unwrap(), None, "they are those of the next intermediate");
    }

    #[tokio::test(start_paused = true)]
    async fn new_mesh_uses_configured_root() {
        let given = corporate(YEAR * 5);
        let founding = Founding { mesh_settings: Some(given.clone()), ..Founding::default() };
        let server = testing::start(None, seal(), founding).await;
        let record = server.state().authority().unwrap().clone();
        assert_eq!(record.roots().pem(), given.root.unwrap().certificate);
        assert_eq!(record.settings.unwrap().root.unwrap().key, "", "the key is in the log");
    }

    #[tokio::test(start_paused = true)]
    async fn unusable_custom_root_is_rejected_with_reason() {
        let server = testing::start(None, seal(), Founding::default()).await;
        let with = |change: fn(&mut GivenRoot)| {
            let mut settings = corporate(YEAR * 5);
            settings.root.iter_mut().for_each(change);
            settings
        };
        for (settings, message) in [
            (corporate(YEAR / 2), "must be valid for the 8760h of an intermediate"),
            (with(|it| it.key.clear()), "a PEM block `PRIVATE KEY`"),
            (with(|it| it.key = KeyPair::generate().unwrap().serialize_pem()), "does not match its certificate"),
            (with(|it| it.certificate.clear()), "a PEM block `CERTIFICATE` is needed"),
        ] {
            let error = set(&server, settings).await.unwrap_err();
            assert!(error.status() == 400 && error.text.contains(message), "{message}: {error}");
        }
        assert_eq!(shown(&server).await, CaSettings { signatures_per_second: 0, ..CaSettings::default() });

        let secondary = testing::start(Some("dc1"), seal(), Founding::default()).await;
        let error = set(&secondary, corporate(YEAR * 5)).await.unwrap_err();
        assert!(error.status() == 400 && error.text.contains("in the primary datacenter"), "{error}");
    }

    #[test]
    fn custom_root_and_its_last_intermediate_are_not_rotated() {
        let (seal, settings, datacenter_name) = (seal(), corporate(YEAR * 2), "dc1");
        let (shape, begin) = (shape(&settings), testing::beginning());
        let (root, stored) = read(settings.root.as_ref().unwrap(), &shape, begin, &seal).unwrap();
        let domain = "own.consul".parse().unwrap();
        let authority = MeshCa::create_under(root, shape, domain, datacenter_name, begin, &SystemRng).unwrap();
        let settings = Some(CaSettings { root: Some(stored), ..settings });
        let record = |authority| CaRecord { settings: settings.clone(), ..sealed(&seal, authority).unwrap() };
        let first = record(&authority);
        assert_eq!(due(&first, begin).unwrap(), None);
        assert_eq!(due(&first, begin + YEAR * 3 / 4).unwrap(), Some(Due::Intermediate));
        let late = begin + YEAR * 3 / 2;
        let last = record(&authority.with_new_intermediate(shape, datacenter_name, late, &SystemRng).unwrap());
        assert_eq!(due(&last, late + YEAR * 3 / 8).unwrap(), None);
    }
}
