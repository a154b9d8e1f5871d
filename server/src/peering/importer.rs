//! Stores the resources that a peer sends.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_peering::import::{self, Rejection};
use lictor_peering::limits::{IMPORTED_BYTES_MAX, ITEM_BYTES_MAX};
use lictor_peering::wire::{ResourceType, Response};
use lictor_peering::{Dialing, Edit, Peering, names};
use lictor_rpc::limits::offload;
use lictor_state::Store;
use lictor_types::ApiError;

use super::links::Link;
use super::{Peerings, dial};
use crate::cluster::refuse_read;

/// A peer may write 1,000 entries per second.
const WRITE_COST: Duration = Duration::from_millis(1);
/// A change of its roots reaches every proxy that it calls, so it costs more.
const BUNDLE_COST: Duration = Duration::from_millis(200);
/// The imports of one peer may take an eighth of the memory limit, and those of all peers a quarter.
const SHARE_OF_ONE: u64 = 8;
const SHARE_OF_ALL: u64 = 4;

#[derive(Debug, thiserror::Error)]
pub(super) enum ImportError {
    /// The last good value stays.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Write(#[from] ApiError),
}

pub(super) async fn apply(peerings: &Peerings, link: &Link, response: &Response) -> Result<(), ImportError> {
    let peer = &link.peering.name;
    // The difference must be to everything that an earlier leader has committed.
    peerings.consensus.lease_read().await.map_err(refuse_read)?;
    if link.is_writing.load(Ordering::Relaxed) {
        // The previous stream closed during a write, which may still be applied. An empty edit follows it in the log.
        peerings.edit(&link.peering, Edit::Prune(Vec::new())).await?;
        link.is_writing.store(false, Ordering::Relaxed);
    }
    let (kind, value) = import::value(response)?;
    let edits = match kind {
        ResourceType::TrustBundle => return store_bundle(peerings, link, value).await,
        ResourceType::ServerAddresses => return store_addresses(peerings, link, value).await,
        ResourceType::ServiceList => {
            link.imports.compute(|| import::service_list(value, peerings.published.load().import_names(peer)))?
        }
        ResourceType::Service => {
            let name = import::service_name(&response.id)?;
            let difference = || {
                let store = peerings.published.load();
                let stored = store.imported_instances(peer, &name.key());
                import::service(&name, value, stored, store.import_usage(peer), bytes_max(peerings, &store, peer))
            };
            offload::run(value.len() > ITEM_BYTES_MAX, || link.imports.compute(difference)).await??
        }
    };
    for edit in edits {
        link.imports.charge(WRITE_COST);
        link.is_writing.store(true, Ordering::Relaxed);
        peerings.edit(&link.peering, edit).await?;
        link.is_writing.store(false, Ordering::Relaxed);
    }
    Ok(())
}

fn bytes_max(peerings: &Peerings, store: &Store, peer: &str) -> usize {
    let Some(memory) = peerings.options.memory_bytes else { return IMPORTED_BYTES_MAX };
    let others = store.peerings().filter(|other| other.name != peer);
    let of_others: usize = others.map(|other| store.import_usage(&other.name).bytes).sum();
    let left = ((memory / SHARE_OF_ALL) as usize).saturating_sub(of_others);
    IMPORTED_BYTES_MAX.min((memory / SHARE_OF_ONE) as usize).min(left)
}

async fn store_bundle(peerings: &Peerings, link: &Link, value: &[u8]) -> Result<(), ImportError> {
    link.imports.charge(BUNDLE_COST);
    let Some(peering) = peerings.by_name(&link.peering.name) else { return Ok(()) };
    let expected = match (&peering.dialing, &peering.bundle) {
        (Some(dialing), _) => names::trust_domain_of(&dialing.server_name),
        (None, Some(bundle)) if !peering.may_change_trust_domain => Some(bundle.trust_domain.as_str()),
        (None, _) => None,
    };
    let bundle = import::trust_bundle(value, &peerings.own_bundle()?.trust_domain, expected)?;
    dial::roots(&bundle.roots).map_err(Rejection::from)?;
    if peering.bundle.is_none() {
        // The bundle lets the peer in, so the intentions that deny its services must be here first.
        link.intentions.replicate_now().await?;
    }
    let replace = |stored: &mut Peering| {
        if !stored.state.is_closed() {
            if let Some(dialing) = &mut stored.dialing {
                let server_key = dialing.roots.pop_if(|pem| Dialing::is_server_key(pem));
                dialing.roots = bundle.roots.iter().cloned().chain(server_key).collect();
            }
            stored.bundle = Some(bundle.clone());
            stored.may_change_trust_domain = false;
        }
        Ok(())
    };
    Ok(peerings.update(&link.peering, &replace).await?)
}

/// Stores the key that the acceptor has announced on a new stream. Without one, only its roots identify it again.
pub(super) async fn store_server_key(peerings: &Peerings, link: &Link, key: Option<&String>) -> Result<(), ApiError> {
    let replace = |stored: &mut Peering| {
        if let Some(dialing) = &mut stored.dialing {
            dialing.roots.retain(|pem| !Dialing::is_server_key(pem));
            dialing.roots.extend(key.cloned());
        }
        Ok(())
    };
    peerings.update(&link.peering, &replace).await
}

async fn store_addresses(peerings: &Peerings, link: &Link, value: &[u8]) -> Result<(), ImportError> {
    link.imports.charge(BUNDLE_COST);
    let addresses = import::server_addresses(value)?;
    let replace = |stored: &mut Peering| {
        if let Some(dialing) = stored.dialing.as_mut().filter(|dialing| !dialing.has_manual_addresses) {
            dialing.addresses.clone_from(&addresses);
        }
        Ok(())
    };
    Ok(peerings.update(&link.peering, &replace).await?)
}
