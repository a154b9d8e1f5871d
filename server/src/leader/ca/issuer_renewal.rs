//! The leader's work for an outside issuer: it opens a request when one is due, calls Vault, and activates a chain.

use std::time::Duration;

use lictor_state::Store;
use lictor_types::ApiError;
use lictor_types::issuer::{Issuer, IssuerChange, IssuerCommand};
use tokio::time::{Instant, sleep};

use super::issuer::renewal_time;
use super::vault::Vault;
use super::{LOOK_INTERVAL, ROOT_PROPAGATION, is_same_root, replace, replacement, sealed};
use crate::datacenter::ServerDatacenter;
use crate::operations::stored_ca;

/// The interval between steps, and so the backoff after a failure.
const INTERVAL: Duration = Duration::from_secs(15);

/// The state of one leadership term.
#[derive(Default)]
pub(super) struct Renewal {
    /// Vault's sealed settings, and when to renew their token.
    token_due: Option<(Vec<u8>, Instant)>,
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
            (None, Some((settings, provider))) => {
                match datacenter.issuer_change(IssuerCommand::Configure(settings, provider)).await {
                    Ok(change) => datacenter.store_issuer(change).await,
                    Err(error) => Err(error),
                }
            }
            (None, None) => return LOOK_INTERVAL,
        };
        if let Err(error) = result {
            tracing::warn!(%error, "the mesh CA's outside issuer failed; the current CA still signs");
            return INTERVAL;
        }
        self.token_due.as_ref().map_or(INTERVAL, |(_, due)| INTERVAL.min(due.duration_since(Instant::now())))
    }

    /// Stores a failure too, for the status.
    async fn step(&mut self, datacenter: &ServerDatacenter, store: &Store, stored: &Issuer) -> Result<(), ApiError> {
        let mut issuer = stored.clone();
        let mut change = IssuerChange::new(store.issuer_index(), None);
        let token = self.renew_token(datacenter, stored).await;
        let result = advance_request(datacenter, store, &mut issuer, &mut change).await.and(token);
        issuer.error = result.as_ref().err().map(|error| error.text.clone()).unwrap_or_default();
        if issuer != *stored {
            let not_after = change.replacement.as_ref().map(|it| it.record.root.not_after.clone());
            change.issuer = Some(issuer);
            datacenter.store_issuer(change).await?;
            not_after
                .inspect(|not_after| tracing::info!(not_after, "the issuer's certificate for the mesh CA is active"));
        }
        result
    }

    async fn renew_token(&mut self, datacenter: &ServerDatacenter, issuer: &Issuer) -> Result<(), ApiError> {
        self.token_due.take_if(|(sealed, due)| *sealed != issuer.sealed_vault || *due <= Instant::now());
        if self.token_due.is_none()
            && let Some(config) = datacenter.vault_of(issuer)?
        {
            let lifetime = Vault::new(datacenter, &config)?.renew_token().await?;
            let delay = lifetime.map_or(LOOK_INTERVAL, |it| (it / 3).clamp(Duration::from_secs(1), LOOK_INTERVAL));
            self.token_due = Some((issuer.sealed_vault.clone(), Instant::now() + delay));
        }
        Ok(())
    }
}

async fn advance_request(
    datacenter: &ServerDatacenter,
    store: &Store,
    issuer: &mut Issuer,
    change: &mut IssuerChange,
) -> Result<(), ApiError> {
    let record = stored_ca(store)?;
    let settings = record.settings.clone().unwrap_or_default();
    let vault = datacenter.vault_of(issuer)?;
    let Some(request) = &mut issuer.request else {
        if renewal_time(record).is_none_or(|due| due <= datacenter.clock.now()) || record.root_differs(&settings) {
            issuer.request = Some(datacenter.issuer_request(record, &settings, false)?);
        }
        return Ok(());
    };
    let Some(chain) = request.chain_pem.clone() else {
        let Some(config) = vault else { return Ok(()) };
        let chain = Vault::new(datacenter, &config)?.sign(&request.csr_pem, &settings).await?;
        return datacenter.accept_chain(record, &settings, request, &chain).await;
    };
    // The chain of a restored snapshot may have expired.
    let next = datacenter.issued_ca(record, &settings, request, &chain).inspect_err(|_| request.chain_pem = None)?;
    let next = sealed(&datacenter.seal, &next)?;
    if !is_same_root(&record.root, &next.root) {
        replace(datacenter, record, record.clone(), vec![next.root.clone()]).await?;
        sleep(ROOT_PROPAGATION).await;
    }
    change.replacement = Some(replacement(datacenter, record, next, vec![record.root.clone()]));
    issuer.request = None;
    Ok(())
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SystemRng;
    use lictor_types::Credential;
    use lictor_types::ca::CaSettings;
    use lictor_types::issuer::Provider;
    use rcgen::{BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, IsCa, KeyPair};

    use super::super::opened;
    use super::*;
    use crate::leader::Founding;
    use crate::testing;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[tokio::test(start_paused = true)]
    async fn request_opens_at_half_of_the_lifetime() {
        let mut company = CertificateParams::default();
        company.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let company = CertifiedIssuer::self_signed(company, KeyPair::generate().unwrap()).unwrap();
        let seal = super::super::tests::seal();
        let server = testing::start(None, seal.clone(), Founding::default()).await;
        let datacenter = &server.datacenter;
        let external = IssuerCommand::Configure(CaSettings::default(), Provider::External);
        datacenter.execute_issuer(&Credential::anonymous(), external).await.unwrap();
        sleep(INTERVAL).await;

        let store = server.state();
        let record = store.authority().unwrap();
        let present = opened(record, &seal).unwrap();
        let installed = datacenter.clock.now() - DAY * 45;
        let request = present.issuer_request(Some(256), installed, &SystemRng).unwrap();
        let mut signed = CertificateSigningRequestParams::from_pem(&request.csr_pem).unwrap();
        signed.params.not_after = (installed + DAY * 90 + Duration::from_secs(180)).into();
        let chain = signed.signed_by(&company).unwrap().pem() + &company.pem();
        let next = present.with_issued(&chain, &request.key_pem, DAY, installed, &SystemRng).unwrap();
        let mut change = IssuerChange::new(store.issuer_index(), Some(Issuer::default()));
        change.replacement = Some(replacement(datacenter, record, sealed(&seal, &next).unwrap(), Vec::new()));
        datacenter.store_issuer(change).await.unwrap();

        for is_due in [false, true] {
            sleep(Duration::from_secs(45)).await;
            assert_eq!(server.state().issuer().unwrap().request.is_some(), is_due);
            assert_eq!(server.state().authority().unwrap().root.root_cert, next.root_pem());
        }
    }
}
