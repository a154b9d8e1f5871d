//! Drives the server CA: observes what a rotation waits for, advances it, and reports it.

use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use lictor_crds::v1alpha1::{TlsPhase, TlsStatus};
use lictor_identity::certificate_facts;

use super::certificate::CERTIFICATE_END;
use super::conditions::Condition;
use super::flow::Flow;
use super::keys::KeysError;
use super::server_ca::{Ca, CaState, Origin, Progress, normalized};
use super::status::{Blocker, Outcome};
use super::validate::ValidationError;
use super::{Error, Pass, apply, build, certificate, confirmation, federation};
use crate::k8s::error::ApiError;
use crate::k8s::names::INJECTED_LABEL;
use crate::k8s::time::whole_second;

/// Minimum interval between two counts of the stale pods. A count lists every injected pod, and a rotation may wait
/// for weeks.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(30);
/// Pods per page of that list, which bounds the operator's memory.
const PAGE_SIZE: u32 = 100;
/// How long before its expiry the CA is reported.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// A rotation stops waiting for a confirmation this long before the servers' certificate would expire.
const CONFIRMATION_MARGIN: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the state of the CA that this reconcile should store. Stops if a new datacenter has no CA yet, or if the
/// stored CA is not the one that the servers use.
pub(super) async fn step(pass: &Pass<'_>, outcome: &mut Outcome) -> Result<Flow<CaState>, Error> {
    let (spec, secret) = (&pass.datacenter.spec, pass.names.server_ca());
    let stored = pass.observed.keys.server_ca.as_ref().map(|observed| CaState::read(&observed.data)).transpose();
    let mut stored = stored.map_err(|key| KeysError::Incomplete { secret: secret.clone(), key })?;
    if let Some(Err(why)) = stored.as_mut().map(|ca_state| check_is_live(pass, ca_state)) {
        outcome.conditions.push(Condition::new("TLSReady", false, "CaMismatch", &why));
        outcome.blocker = Some(Blocker { reason: "CaMismatch", message: why });
        return Ok(Flow::Stop { reason: "the servers use another CA" });
    }
    let in_secret = |source| KeysError::Ca { secret: secret.clone(), source };
    sync_cert_manager(pass, stored.as_ref()).await?;
    let given = certificate::given_ca(pass.datacenter, &pass.observed.keys, pass.now);
    let unusable = given.as_ref().err().map(|why| Condition::new("TLSReady", false, "CaUnusable", why));
    let mut stale_pods = outcome.status.tls.as_ref().map_or(0, |tls| tls.stale_pods);
    let (mut lagging, mut unconfirmed) = (Vec::new(), None);
    let ca_state = match (stored, given) {
        (None, Ok(given)) => CaState::create(spec, given, pass.now).map_err(in_secret)?,
        (None, Err(why)) => {
            outcome.blocker = Some(Blocker { reason: "CaUnusable", message: why });
            outcome.conditions.extend(unusable);
            return Ok(Flow::Stop { reason: "there is no usable server CA" });
        }
        (Some(mut ca_state), given) => {
            ca_state.drop_expired(pass.now).map_err(in_secret)?;
            if let Some(next) = ca_state.next() {
                if ca_state.record.phase == TlsPhase::DropOld {
                    lagging = federation::lagging_secondaries(pass, next).await;
                }
                let progress = progress(pass, outcome, next, ca_state.record.phase).await?;
                unconfirmed = check_is_distributed(pass, &ca_state, next).err();
                let progress =
                    Progress { is_federated: lagging.is_empty(), is_distributed: unconfirmed.is_none(), ..progress };
                stale_pods = progress.stale_pods.unwrap_or(stale_pods);
                ca_state.advance(progress);
            } else if let Ok(given) = given {
                ca_state.start(spec, given, pass.now).map_err(in_secret)?;
            }
            ca_state
        }
    };
    let mut not_after = ca_state.issuing().0.not_after().map_err(in_secret)?;
    if not_after <= pass.now {
        let error = ValidationError::CaExpired { at: whole_second(not_after).to_string() };
        outcome.conditions.push(Condition::new("TLSReady", false, error.reason(), error.to_string()));
        outcome.validation_error = Some(error);
        return Ok(Flow::Stop { reason: "the server CA has expired" });
    }
    if stale_pods > 0 || !lagging.is_empty() {
        not_after = not_after.min(ca_state.current().not_after().map_err(in_secret)?);
    }
    let status =
        TlsStatus { phase: ca_state.record.phase, ca_not_after: whole_second(not_after).to_string(), stale_pods };
    let unconfirmed = unconfirmed.map(|why| Condition::new("TLSReady", false, "AwaitingConfirmation", why));
    let in_phase = || match ca_state.is_behind(spec) {
        true => Condition::new("TLSReady", false, "TrustBoth", "the next rotation is about to start"),
        false => condition(&status, not_after < pass.now + EXPIRY_WARNING, &lagging),
    };
    outcome.conditions.push(unusable.or(unconfirmed).unwrap_or_else(in_phase));
    outcome.status.tls = Some(status);
    outcome.status.server_ca = Some(ca_state.bundle().trim().to_owned());
    Ok(Flow::Continue(ca_state))
}

/// Fails if the servers do not trust the stored CA, as after an old copy of its Secret was applied. With a user's
/// confirmation, `ca_state` falls back to the CA of the servers' certificate.
fn check_is_live(pass: &Pass<'_>, ca_state: &mut CaState) -> Result<(), String> {
    let pem = |key| certificate::pem(pass.observed.keys.server_tls.as_ref()?, key).ok();
    let (Some(trusted), Some(chain), Some(key)) = (pem("ca.crt"), pem("tls.crt"), pem("tls.key")) else {
        return check_is_published(pass, ca_state);
    };
    if trusted.contains(ca_state.issuing().0.certificate.trim()) {
        return Ok(());
    }
    // The published CAs are this datacenter's own, the newest last. Under an expired one there is nothing to protect.
    let published = pass.datacenter.status.as_ref().and_then(|status| status.server_ca.as_deref()).unwrap_or_default();
    let is_live = |ca: &String| {
        certificate_facts(ca).is_ok_and(|facts| facts.not_after > pass.now)
            && certificate::verify(pass.datacenter, ca, &chain, &key, pass.now).is_ok()
    };
    let Some(live) = published.split_inclusive(CERTIFICATE_END).map(normalized).filter(is_live).last() else {
        return Ok(());
    };
    confirmation::require(pass.datacenter, "replace-ca", &live).map_err(|command| {
        format!(
            "Secret {} holds a CA that the servers do not use, so nothing is changed: apply the copy that was saved \
             after the last rotation. If there is none, rotate from the servers' CA to a new one, which needs a \
             restart of the servers and of every meshed pod: {command}",
            pass.names.server_ca()
        )
    })?;
    ca_state.resume_from(live);
    Ok(())
}

/// Without the servers' certificate, only the status tells an old copy of the CA's Secret from the live one.
fn check_is_published(pass: &Pass<'_>, ca_state: &CaState) -> Result<(), String> {
    let stored = &ca_state.issuing().0.certificate;
    let published = pass.datacenter.status.as_ref().and_then(|status| status.server_ca.as_deref()).unwrap_or_default();
    let is_valid = |ca: &str| certificate_facts(ca).is_ok_and(|facts| facts.not_after > pass.now);
    let is_new = pass.observed.keys.server_ca.as_ref().is_some_and(|it| build::is_just_regenerated(it, &pass.observed));
    if is_new || published.contains(stored.trim()) || !published.split_inclusive(CERTIFICATE_END).any(is_valid) {
        return Ok(());
    }
    confirmation::require(pass.datacenter, "use-stored-ca", &format!("{published}{stored}")).map_err(|command| {
        format!(
            "Secret {} holds a CA that the pods do not trust, so nothing is changed: apply the copy that was saved \
             after the last rotation. If there is none, use this CA and then restart the meshed pods: {command}",
            pass.names.server_ca()
        )
    })
}

/// Fails while `TrustBoth` must wait for a user to give `next` to the HTTPS clients, which the operator cannot see.
fn check_is_distributed(pass: &Pass<'_>, ca_state: &CaState, next: &Ca) -> Result<(), String> {
    if ca_state.record.phase != TlsPhase::TrustBoth || ca_state.is_cross_signature_valid() {
        return Ok(());
    }
    // With its key, the operator renews the servers' certificate until the CA expires.
    let current = ca_state.current();
    let served = pass.observed.keys.server_tls.as_ref().and_then(|tls| certificate::pem(tls, "tls.crt").ok());
    let limit = served.as_ref().filter(|_| current.key.is_none()).unwrap_or(&current.certificate);
    let Ok(deadline) = certificate_facts(limit).map(|facts| facts.not_after - CONFIRMATION_MARGIN) else {
        return Ok(());
    };
    if deadline <= pass.now {
        return Ok(());
    }
    confirmation::require(pass.datacenter, "use-new-ca", &next.certificate).map_err(|command| {
        format!(
            "HTTPS clients that trust only the old server CA will reject the new one. The rotation waits until {}: \
             give them status.serverCa, then run: {command}",
            whole_second(deadline)
        )
    })
}

/// Applies cert-manager's Certificate, or deletes it when the spec no longer names an issuer.
async fn sync_cert_manager(pass: &Pass<'_>, stored: Option<&CaState>) -> Result<(), ApiError> {
    if let Some(issuer) = &pass.datacenter.spec.tls.issuer_ref {
        return apply::put(pass, &certificate::cert_manager_object(pass.datacenter, issuer)).await.map(drop);
    }
    if stored.is_none_or(|ca_state| ca_state.record.origin != Origin::Issuer) {
        return Ok(());
    }
    let (client, resource) = (pass.context.client.clone(), certificate::cert_manager_resource());
    let certificates = Api::<DynamicObject>::namespaced_with(client, &pass.names.namespace, &resource);
    match certificates.delete(&pass.names.server(), &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop).map_err(ApiError::of("delete Certificate", &pass.names.server())),
    }
}

async fn progress(pass: &Pass<'_>, outcome: &Outcome, next: &Ca, phase: TlsPhase) -> Result<Progress, ApiError> {
    let is_published = outcome.status.server_ca.as_ref().is_some_and(|pem| pem.contains(next.certificate.trim()));
    let counted_at = pass.context.cache.with(pass.datacenter, |entry| entry.stale_pods_counted_at);
    let mut stale_pods = None;
    if is_published && counted_at.is_none_or(|at| at + RECOUNT_INTERVAL <= pass.now) {
        stale_pods = Some(count_stale_pods(pass, next).await?);
        pass.context.cache.with(pass.datacenter, |entry| entry.stale_pods_counted_at = Some(pass.now));
    }
    let is_served = phase == TlsPhase::IssueNew && is_served(pass, &next.certificate).await;
    Ok(Progress { is_published, is_rolled_out: outcome.is_rolled_out(), is_served, stale_pods, ..Progress::default() })
}

/// Whether every server completes a request from a client that trusts only `ca_pem`.
pub(super) async fn is_served(pass: &Pass<'_>, ca_pem: &str) -> bool {
    let Some(servers) = pass.servers.as_ref().map(|servers| servers.with_ca(ca_pem)) else { return false };
    let responses = join_all((0..pass.size).map(|ordinal| servers.at(ordinal).get("/v1/status/leader"))).await;
    responses.iter().all(Result::is_ok)
}

/// Counts the running pods whose sidecar belongs to this datacenter and does not trust `ca`.
async fn count_stale_pods(pass: &Pass<'_>, ca: &Ca) -> Result<i32, ApiError> {
    let ours = format!("server-address={}:", pass.names.server_host());
    let is_stale = |pod: &&Pod| {
        let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
        let mut sidecars =
            containers.filter(|it| it.args.iter().flatten().any(|arg| arg.trim_start_matches('-').starts_with(&ours)));
        sidecars.any(|sidecar| {
            let mut values = sidecar.env.iter().flatten().filter_map(|variable| variable.value.as_deref());
            !values.any(|value| value.contains(ca.certificate.trim()))
        })
    };
    let pods = Api::<Pod>::all(pass.context.client.clone());
    // The pods of gateways have the label too, with the value false.
    let mut params = ListParams::default()
        .labels(INJECTED_LABEL)
        .fields("status.phase!=Succeeded,status.phase!=Failed")
        .limit(PAGE_SIZE);
    let mut count = 0;
    loop {
        let page = pods.list(&params).await.map_err(ApiError::of("list the injected pods of", &pass.names.name))?;
        count += page.items.iter().filter(is_stale).count();
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(i32::try_from(count).unwrap_or(i32::MAX));
        }
    }
}

fn condition(
    TlsStatus { phase, ca_not_after, stale_pods }: &TlsStatus,
    is_expiring: bool,
    lagging: &[String],
) -> Condition {
    let mut restart = match stale_pods {
        0 => String::new(),
        count => format!("; {count} injected pods trust only the old CA and need a restart"),
    };
    if !lagging.is_empty() {
        restart = format!("{restart}; waiting for {} to load the new federation Secret", lagging.join(", "));
    }
    let (reason, message) = match phase {
        TlsPhase::Stable if is_expiring => {
            ("CaExpiring", format!("the server CA expires at {ca_not_after}: rotate it"))
        }
        TlsPhase::Stable => ("Stable", format!("the server CA is valid until {ca_not_after}")),
        TlsPhase::TrustBoth => ("TrustBoth", format!("distributing the new server CA{restart}")),
        TlsPhase::IssueNew => ("IssueNew", format!("waiting for the servers to load the new certificate{restart}")),
        TlsPhase::DropOld => ("DropOld", format!("the servers use the new CA{restart}")),
    };
    Condition::new("TLSReady", reason == "Stable", reason, message)
}
