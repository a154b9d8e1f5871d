//! The instances that a dialled address selects, as a Kubernetes Service does.

use std::net::SocketAddr;
use std::sync::Arc;

use lictor_runtime::transport::Boxed;

use super::affinity::Affinity;
use super::balance::Backend;
use super::connector::Destination;

/// The mTLS addresses of the instances that a dialled address selects, as a Kubernetes Service does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Selected {
    /// The instances that are ready.
    pub ready: Vec<SocketAddr>,
    /// Used only if no ready instance is healthy: the catalog may learn of a change before the selection does.
    pub unready: Vec<SocketAddr>,
    /// Whether the address selects every instance. The lists then serve only until the upstream has its plan.
    pub is_all: bool,
    /// The instances that get all calls while one of them is healthy, such as those in the caller's zone.
    #[doc(hidden)]
    pub preferred: Vec<SocketAddr>,
    /// The application's port, if all of them redirect it to their sidecars.
    #[doc(hidden)]
    pub direct_port: Option<u16>,
}

/// The current [`Selected`] instances. An HTTP connection outlives them, so they are looked up again.
pub(crate) struct Selection {
    current: SortedSelected,
    reselect: Reselect,
}

/// [`Selected`], with lists that the balancer can search and share.
struct SortedSelected {
    ready: Arc<[SocketAddr]>,
    unready: Arc<[SocketAddr]>,
    preferred: Arc<[SocketAddr]>,
    is_all: bool,
    direct_port: Option<u16>,
}

/// Returns the selected instances if they may have changed since the last call.
pub type Reselect = Box<dyn FnMut() -> Option<Selected> + Send>;

/// The address that a redirected connection was made to.
#[non_exhaustive]
pub struct Dialled {
    /// The address.
    pub address: SocketAddr,
    /// Follows the instances that it selects.
    pub reselect: Reselect,
    /// The application's session, if the address has session affinity.
    pub affinity: Option<Arc<Affinity>>,
    /// Completes when routes begin to apply to the address. An HTTP connection then closes between two requests.
    pub rerouted: Option<Boxed<'static, ()>>,
}

impl Dialled {
    /// An address without session affinity.
    pub fn new(address: SocketAddr, reselect: Reselect) -> Self {
        Self { address, reselect, affinity: None, rerouted: None }
    }
}

impl Selection {
    pub(crate) fn new(selected: Selected, reselect: Reselect) -> Self {
        Self { current: selected.into(), reselect }
    }

    /// Looks the instances up again. Returns whether they may have changed.
    pub(crate) fn refresh(&mut self) -> bool {
        let Some(selected) = (self.reselect)() else { return false };

        self.current = selected.into();
        true
    }

    /// The ready instances at the last lookup.
    pub(crate) fn ready(&self) -> Arc<[SocketAddr]> {
        Arc::clone(&self.current.ready)
    }

    /// See [`Selected::direct_port`].
    pub(super) fn direct_port(&self) -> Option<u16> {
        self.current.direct_port
    }

    /// The instances of `backend` that a call is confined to, and those that it prefers.
    pub(super) fn among(&mut self, backend: Arc<Backend>) -> Destination {
        self.refresh();
        let SortedSelected { ready, unready, preferred, is_all, .. } = &self.current;

        let within = if *is_all {
            None
        } else if backend.has_endpoint(Some(ready)) {
            Some(Arc::clone(ready))
        } else {
            // The catalog may learn of a change before the selection does.
            Some(Arc::clone(unready))
        };
        let preferred = (!preferred.is_empty()).then(|| Arc::clone(preferred));

        Destination { backend, within, preferred }
    }
}

impl From<Selected> for SortedSelected {
    fn from(Selected { ready, unready, is_all, preferred, direct_port }: Selected) -> Self {
        let sorted = |mut addresses: Vec<SocketAddr>| {
            addresses.sort_unstable();
            Arc::from(addresses)
        };

        Self { ready: sorted(ready), unready: sorted(unready), preferred: sorted(preferred), is_all, direct_port }
    }
}
