//! The leader's work for an outside issuer: it opens a request when one is due, calls Vault, and activates a chain.

use std::time::Duration;

use lictor_state::Store;
use lictor_types::ApiError;
use lictor_types::ca::{CaRecord, CaReplacement, CaSettings};
use lictor_types::error::ErrorKind;
use lictor_types::issuer::{Issuer, IssuerChange, IssuerCommand, IssuerRequest, Provider};
use tokio::time::{Instant, sleep};

use super::issuer::{Issuers, logged, renewal_time};
use super::vault::Purpose;
use super::{LOOK_INTERVAL, ROOT_PROPAGATION, is_same_root, replace, replacement, sealed};
use crate::datacenter::ServerDatacenter;
use crate::operations::stored_ca;

/// The interval between steps.
const INTERVAL: Duration = Duration::from_secs(15);
/// The first and the longest backoff after Vault has failed to sign.
const FAILURE_BACKOFF: [Duration; 2] = [INTERVAL, Duration::from_secs(5 * 60)];
/// The same after its chain was rejected. Each attempt leaves a CA certificate in the company's PKI.
const REJECTION_BACKOFF: [Duration; 2] = [Duration::from_secs(60 * 60), Duration::from_secs(12 * 60 * 60)];

/// The state of one leadership term.
#[derive(Default)]
pub(super) struct Renewal {
    /// Vault's sealed settings, and when to renew their token.
    token_due: Option<(Vec<u8>, Instant)>,
    backoff: Backoff,
    /// The issuer of the servers' files at the last attempt.
    configured: Option<(CaSettings, Provider)>,
}

/// Delays the next request to Vault after a failure.
#[derive(Default)]
struct Backoff {
    delay: Duration,
    until: Option<Instant>,
}

impl Backoff {
    fn is_waiting(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }

    fn observe<T>(&mut self, result: &Result<T, ApiError>) {
        let [first, longest] = match result {
            Ok(_) => {
                *self = Self::default();
                return;
            }
            // A failure of Vault itself never has this kind; a chain or settings that this server rejects do.
            Err(error) if error.kind == ErrorKind::BadRequest => REJECTION_BACKOFF,
            Err(_) => FAILURE_BACKOFF,
        };

        self.delay = (self.delay * 2).clamp(first, longest);
        self.until = Some(Instant::now() + self.delay);
    }
}

impl Renewal {
    /// Takes one step, and returns the longest delay until the next.
    pub(super) async fn advance(&mut self, datacenter: &ServerDatacenter) -> Duration {
        let store = datacenter.published.load();
        if datacenter.settings.primary.is_some() || store.authority().is_none() {
            return LOOK_INTERVAL;
        }

        let configured = datacenter.options.extensions.read().issuer.clone().filter(|_| store.issuer_index().0 == 0);
        let result = match (store.issuer(), configured) {
            (Some(issuer), _) => self.step(datacenter, &store, issuer).await,
            (None, Some(configured)) => self.configure(datacenter, configured).await,
            (None, None) => return LOOK_INTERVAL,
        };
        if let Err(error) = result {
            tracing::warn!(%error, "the mesh CA's outside issuer failed; the current CA still signs");
            return INTERVAL;
        }

        self.token_due.as_ref().map_or(INTERVAL, |(_, due)| INTERVAL.min(due.duration_since(Instant::now())))
    }

    /// Applies the issuer of the servers' files. A reload that changes it ends the backoff.
    async fn configure(
        &mut self,
        datacenter: &ServerDatacenter,
        configured: (CaSettings, Provider),
    ) -> Result<(), ApiError> {
        if self.backoff.is_waiting() && self.configured.as_ref() == Some(&configured) {
            return Ok(());
        }
        self.configured = Some(configured.clone());

        let (settings, provider) = configured;
        let change = datacenter.issuers.change_for(IssuerCommand::Configure(settings, provider)).await;
        self.backoff.observe(&change);
        datacenter.issuers.store(change?).await
    }

    /// Stores a failure too, for the status.
    async fn step(&mut self, datacenter: &ServerDatacenter, store: &Store, stored: &Issuer) -> Result<(), ApiError> {
        let token_renewed = self.renew_token(&datacenter.issuers, stored).await;
        // Every command of a user clears the error, and so ends the backoff.
        if self.backoff.is_waiting() && !stored.error.is_empty() {
            return token_renewed;
        }

        let record = stored_ca(store)?;
        let mut issuer = stored.clone();
        let replaced = match &stored.request {
            None => open_request(&datacenter.issuers, record, &mut issuer).map(|()| None),
            Some(IssuerRequest { chain_pem: None, .. }) => {
                let signed = request_signature(&datacenter.issuers, record, &mut issuer).await;
                self.backoff.observe(&signed);
                signed.map(|()| None)
            }
            Some(_) => activate(datacenter, record, &mut issuer).await,
        };

        let mut change = IssuerChange::new(store.issuer_index(), None);
        let result = match replaced {
            Ok(replacement) => {
                change.replacement = replacement;
                token_renewed
            }
            Err(error) => Err(error),
        };
        issuer.error = result.as_ref().err().map(|error| error.text.clone()).unwrap_or_default();
        if issuer == *stored {
            return result;
        }

        let not_after = change.replacement.as_ref().map(|replacement| replacement.record.root.not_after.clone());
        change.issuer = Some(issuer);
        datacenter.issuers.store(change).await?;
        if let Some(not_after) = not_after {
            tracing::info!(not_after, "the issuer's certificate for the mesh CA is active");
        }
        result
    }

    async fn renew_token(&mut self, issuers: &Issuers, issuer: &Issuer) -> Result<(), ApiError> {
        if let Some((sealed, due)) = &self.token_due
            && *sealed == issuer.sealed_vault
            && Instant::now() < *due
        {
            return Ok(());
        }
        // After a failure below, the next step tries again.
        self.token_due = None;

        let Some(config) = issuers.vault_of(issuer)? else { return Ok(()) };
        let delay = match issuers.vault(&config)?.renew_token().await? {
            Some(lifetime) => (lifetime / 3).clamp(Duration::from_secs(1), LOOK_INTERVAL),
            None => LOOK_INTERVAL,
        };

        self.token_due = Some((issuer.sealed_vault.clone(), Instant::now() + delay));
        Ok(())
    }
}

/// Without a request: opens one if a renewal is due.
fn open_request(issuers: &Issuers, record: &CaRecord, issuer: &mut Issuer) -> Result<(), ApiError> {
    let settings = record.settings.clone().unwrap_or_default();
    if renewal_time(record).is_none_or(|due| due <= issuers.clock.now()) || record.root_differs(&settings) {
        issuer.request = Some(issuers.new_request(record, &settings, false)?);
    }

    Ok(())
}

/// With an open request: has Vault sign it. For any other issuer, a user or the operator installs the chain.
async fn request_signature(issuers: &Issuers, record: &CaRecord, issuer: &mut Issuer) -> Result<(), ApiError> {
    let (Some(config), Some(request)) = (issuers.vault_of(issuer)?, &mut issuer.request) else {
        return Ok(());
    };
    let settings = record.settings.clone().unwrap_or_default();

    let signed = issuers.vault(&config)?.sign(&request.csr_pem, &settings, Purpose::Renewal).await?;
    let warnings = issuers.accept_chain(record, &settings, request, &signed.chain).await?;
    issuer.warnings = logged([signed.warnings, warnings].concat());
    Ok(())
}

/// With a verified chain: distributes its root if that is new, and returns the change that activates it.
async fn activate(
    datacenter: &ServerDatacenter,
    record: &CaRecord,
    issuer: &mut Issuer,
) -> Result<Option<CaReplacement>, ApiError> {
    let Some(request) = &mut issuer.request else { return Ok(None) };
    let chain = request.chain_pem.clone().unwrap_or_default();
    let settings = record.settings.clone().unwrap_or_default();

    let (issued, _warnings) = match datacenter.issuers.issued_ca(record, &settings, request, &chain) {
        Ok(verified) => verified,
        Err(error) => {
            // The chain of a restored snapshot may have expired. The request is then open again.
            request.chain_pem = None;
            return Err(error);
        }
    };

    let next = sealed(&datacenter.seal, &issued)?;
    if !is_same_root(&record.root, &next.root) {
        replace(datacenter, record, record.clone(), vec![next.root.clone()]).await?;
        sleep(ROOT_PROPAGATION).await;
    }

    issuer.request = None;
    Ok(Some(replacement(datacenter, record, next, vec![record.root.clone()])))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SystemRng;
    use lictor_types::Credential;
    use rcgen::{BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, IsCa, KeyPair};

    use super::super::opened;
    use super::*;
    use crate::leader::Founding;
    use crate::testing;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[tokio::test(start_paused = true)]
    async fn rejected_chains_leave_few_certificates_and_failures_are_retried_soon() {
        for (error, attempts_in_a_day) in [(ApiError::bad_request("rejected"), 5), (ApiError::failed("sealed"), 292)] {
            let mut backoff = Backoff::default();
            let mut attempts = 0;
            for _ in 0..DAY.as_secs() / INTERVAL.as_secs() {
                if !backoff.is_waiting() {
                    attempts += 1;
                    backoff.observe::<()>(&Err(error.clone()));
                }
                tokio::time::advance(INTERVAL).await;
            }

            assert_eq!(attempts, attempts_in_a_day, "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_opens_at_half_of_the_lifetime() {
        let mut company = CertificateParams::default();
        company.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let company = CertifiedIssuer::self_signed(company, KeyPair::generate().unwrap()).unwrap();
        let seal = super::super::tests::seal();
        let server = testing::start(None, seal.clone(), Founding::default()).await;
        let datacenter = &server.datacenter;
        let external = IssuerCommand::Configure(CaSettings::default(), Provider::External);
        datacenter.issuers.execute(&Credential::anonymous(), external).await.unwrap();
        sleep(INTERVAL).await;

        let store = server.state();
        let record = store.authority().unwrap();
        let present = opened(record, &seal).unwrap();
        let installed = datacenter.clock.now() - DAY * 45;
        let request = present.issuer_request(Some(256), installed, &SystemRng).unwrap();
        let mut signed = CertificateSigningRequestParams::from_pem(&request.csr_pem).unwrap();
        signed.params.not_after = (installed + DAY * 90 + Duration::from_secs(180)).into();
        let chain = signed.signed_by(&company).unwrap().pem() + &company.pem();
        let (next, _) = present.with_issued(&chain, &request.key_pem, DAY, installed, &SystemRng).unwrap();
        let mut change = IssuerChange::new(store.issuer_index(), Some(Issuer::default()));
        change.replacement = Some(replacement(datacenter, record, sealed(&seal, &next).unwrap(), Vec::new()));
        datacenter.issuers.store(change).await.unwrap();

        for is_due in [false, true] {
            sleep(Duration::from_secs(45)).await;
            assert_eq!(server.state().issuer().unwrap().request.is_some(), is_due);
            assert_eq!(server.state().authority().unwrap().root.root_cert, next.root_pem());
        }
    }
}
