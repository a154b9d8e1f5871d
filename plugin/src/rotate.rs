//! `rotate ca` and `rotate gossip`: raise the counter in the spec, and follow the rotation.

use clap::{Args, Subcommand};
use lictor_crds::v1alpha1::{GossipPhase, TlsPhase};
use serde_json::json;

use crate::cluster::{Cluster, Consent};
use crate::datacenter::Datacenter;
use crate::follow::{Progress, UNOBSERVED, Wait};
use crate::sidecar::{Sidecar, restart_commands};
use crate::{Error, Report, Result};

const SAVE_SECRETS: &str = "backup --save-secrets FILE";

#[derive(Subcommand)]
pub(crate) enum Key {
    /// Replace the server CA that the operator generated
    ///
    /// Returns when the servers use the new CA, with the commands that restart the pods that trust only the old one. The
    /// operator drops the old CA after those restarts.
    Ca(Flags),
    /// Replace the key that encrypts gossip
    Gossip(Flags),
}

#[derive(Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: Wait,
}

pub(crate) async fn run(cluster: &Cluster, key: Key) -> Result<Report> {
    let (Key::Ca(flags) | Key::Gossip(flags)) = &key;
    let datacenter = cluster.datacenter().await?;
    if let Some(primary) = &datacenter.spec.federation.primary {
        let primary = &primary.datacenter;
        return Err(Error::new(format!("datacenter {datacenter} is a secondary: rotate in its primary, {primary}")));
    }
    // A counter that someone has just raised must not be raised again.
    let (before, _) = flags.wait.follow_datacenter(cluster, &datacenter, &|_| Progress::Done(String::new())).await?;
    match &key {
        Key::Ca(flags) => ca(cluster, &before, flags).await,
        Key::Gossip(flags) => gossip(cluster, &before, flags).await,
    }
}

async fn ca(cluster: &Cluster, before: &Datacenter, flags: &Flags) -> Result<Report> {
    let tls = &before.spec.tls;
    let mut replaced = None;
    if before.status.tls.as_ref().is_some_and(|status| status.phase != TlsPhase::Stable) {
        (cluster.note)("A rotation is already in progress.");
    } else if let Some(secret) = &tls.ca_secret_name {
        return Err(Error::new(format!(
            "the CA is your own: to rotate it, replace the content of the Secret {secret}"
        )));
    } else if let Some(issuer) = &tls.issuer_ref {
        return Err(Error::new(format!("the CA belongs to cert-manager: rotate it in the issuer {}", issuer.name)));
    } else {
        let consequence = format!(
            "This replaces the server CA of datacenter {before}. You must then restart every pod of the mesh, and give \
             the new CA to HTTPS clients that hold a copy."
        );
        cluster.confirm(flags.consent, &consequence)?;
        raise(cluster, before, "tls", tls.rotation).await?;
        replaced = before.status.server_ca.as_deref();
    }
    let (now, mut message) = flags.wait.follow_datacenter(cluster, before, &|now| ca_progress(replaced, now)).await?;
    (cluster.note)(&format!("When the rotation has ended, run '{}'.", before.command(SAVE_SECRETS)));
    if now.status.tls.as_ref().is_some_and(|status| status.phase != TlsPhase::Stable) {
        let bundle = now.status.server_ca.as_deref().unwrap_or_default();
        match Sidecar::all(cluster, &now).await {
            Ok(pods) => {
                let stale = pods.iter().filter(|it| !it.trusts(bundle)).map(|it| &it.pod);
                message = format!("{message}\n{}", restart_commands(stale)).trim_end().to_owned();
            }
            Err(error) => (cluster.note)(&format!("warning: {error}")),
        }
    }
    Ok(Report::text(message))
}

/// `replaced` is the bundle from before the request. While the status has it, the rotation has not begun.
fn ca_progress(replaced: Option<&str>, now: &Datacenter) -> Progress {
    let Some(tls) = now.status.tls.as_ref().filter(|_| now.status.server_ca.as_deref() != replaced) else {
        return Progress::Waiting(UNOBSERVED.to_owned());
    };
    match tls.phase {
        TlsPhase::Stable => Progress::Done(format!("The new server CA is valid until {}.", tls.ca_not_after)),
        TlsPhase::DropOld if tls.stale_pods > 0 => Progress::Done(
            "The servers use the new CA. The rotation ends when you have restarted the pods that trust only the old one:"
                .to_owned(),
        ),
        _ if now.reason("TLSReady") == "AwaitingConfirmation" => Progress::Done(now.message("TLSReady").to_owned()),
        _ if now.reason("TLSReady") == "CaMismatch" => Progress::Failed(now.message("TLSReady").to_owned()),
        phase => Progress::Waiting(format!("{phase:?}: {}", now.message("TLSReady"))),
    }
}

async fn gossip(cluster: &Cluster, before: &Datacenter, flags: &Flags) -> Result<Report> {
    if before.status.gossip.as_ref().is_some_and(|status| status.phase != GossipPhase::Stable) {
        (cluster.note)("A rotation is already in progress.");
    } else {
        raise(cluster, before, "gossip", before.spec.gossip.rotation).await?;
    }
    let (_, message) = flags.wait.follow_datacenter(cluster, before, &|now| gossip_progress(before, now)).await?;
    (cluster.note)(&format!("Saved Secrets are now outdated: run '{}'.", before.command(SAVE_SECRETS)));
    Ok(Report::text(message))
}

fn gossip_progress(before: &Datacenter, now: &Datacenter) -> Progress {
    let rotated_at = |datacenter: &Datacenter| datacenter.status.gossip.as_ref()?.rotated_at.clone();
    match rotated_at(now).filter(|time| Some(time) != rotated_at(before).as_ref()) {
        Some(time) => Progress::Done(format!("Every member uses only the new gossip key, since {time}.")),
        None if now.holds("GossipConverged") => Progress::Waiting(UNOBSERVED.to_owned()),
        None => Progress::Waiting(now.message("GossipConverged").to_owned()),
    }
}

async fn raise(cluster: &Cluster, datacenter: &Datacenter, section: &str, counter: i32) -> Result<()> {
    let next = counter.saturating_add(1);
    cluster.patch(datacenter, json!({ "spec": { section: { "rotation": next } } })).await?;
    (cluster.note)(&format!("Set spec.{section}.rotation to {next}."));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{assert_has, datacenter};

    #[test]
    fn ca_rotation_is_done_when_it_ends_or_only_restarts_remain() {
        for (bundle, phase, stale, expected) in [
            ("old", "Stable", 0, "Waiting(\"waiting for the operator"),
            ("old new", "IssueNew", 2, "Waiting(\"IssueNew"),
            ("old new", "DropOld", 0, "Waiting(\"DropOld"),
            ("old new", "DropOld", 2, "Done(\"The servers use the new CA"),
            ("new", "Stable", 0, "Done(\"The new server CA is valid until 2031"),
        ] {
            let status = json!({"serverCa": bundle, "tls": {"phase": phase, "caNotAfter": "2031", "stalePods": stale}});
            assert_has(&format!("{:?}", ca_progress(Some("old"), &datacenter(json!({}), status))), expected);
        }
    }

    #[test]
    fn ca_rotation_that_waits_for_the_user_prints_the_condition() {
        let conditions = [crate::testing::condition("TLSReady", "False", "AwaitingConfirmation")];
        let status =
            json!({"serverCa": "old new", "tls": {"phase": "TrustBoth", "caNotAfter": ""}, "conditions": conditions});
        let progress = ca_progress(Some("old"), &datacenter(json!({}), status));
        assert_has(&format!("{progress:?}"), "Done(\"message of AwaitingConfirmation");
    }

    #[test]
    fn earlier_gossip_rotation_does_not_count() {
        let at = |time: &str| datacenter(json!({}), json!({"gossip": {"phase": "Stable", "rotatedAt": time}}));
        assert!(matches!(gossip_progress(&at("t0"), &at("t0")), Progress::Waiting(_)));
        assert!(matches!(gossip_progress(&at("t0"), &at("t1")), Progress::Done(_)));
    }
}
