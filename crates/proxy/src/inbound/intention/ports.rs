//! The rules at each of a service's ports.
//!
//! Invariants
//! - Where an intention with ports decides, its source is denied at all others, whatever a later one or the default allows.
//! - Permissions without ports reach only the main port, also where another port has HTTP.
//! - Names are resolved at each decision, so a change of the pod's ports applies like a change of the intentions.

use std::sync::Arc;

use arc_swap::ArcSwap;
use lictor_identity::SpiffeId;
use lictor_types::intention_ports::DeclaredPorts;
use lictor_types::traffic::CalledPort;
use tokio::sync::Notify;

use super::{Decision, Effect, Intentions, IntentionsPublisher, Rules};

/// The current names and protocols of a service's ports.
#[derive(Default)]
pub(super) struct PortDeclarations {
    current: ArcSwap<DeclaredPorts>,
    has_changed: Notify,
}

impl Rules {
    /// Whether `port` is declared to have HTTP.
    pub(crate) fn is_http(&self, port: CalledPort) -> bool {
        if port.is_main {
            self.settings.protocol.is_http()
        } else {
            self.ports.current.load().http.contains(&port.number)
        }
    }

    /// Whether permissions or a guard read the requests at `port`, so that it accepts only HTTP.
    #[inline]
    pub(crate) fn needs_http(&self, port: CalledPort) -> bool {
        if port.is_main && self.main_port_needs_http {
            return true;
        }

        !self.ports_with_permissions.is_empty()
            && self.ports.current.load().selects(&self.ports_with_permissions, port.number)
    }

    /// Whether permissions decide on each request of `caller` at `port`.
    pub(crate) fn has_permissions(&self, caller: &SpiffeId, port: CalledPort) -> bool {
        let SpiffeId::Service { service, .. } = caller else { return false };

        self.decision(service.as_str())
            .is_some_and(|decision| matches!(decision.effect, Effect::PerRequest(_)) && self.covers(decision, port))
    }

    /// Whether the effect of `decision` applies at `port`. Otherwise it denies.
    #[inline]
    pub(super) fn covers(&self, decision: &Decision, port: CalledPort) -> bool {
        match &decision.ports {
            Some(selectors) => self.ports.current.load().selects(selectors, port.number),
            None => port.is_main || matches!(decision.effect, Effect::Always(_)),
        }
    }
}

impl Intentions {
    /// Replaces the names and protocols of the service's ports. The next decision uses them.
    pub(crate) fn declare_ports(&self, ports: DeclaredPorts) {
        if **self.ports.current.load() != ports {
            self.ports.current.store(Arc::new(ports));
            self.ports.has_changed.notify_one();
        }
    }
}

impl IntentionsPublisher {
    /// Has open connections and requests authorized again after each change of the ports. Never returns.
    pub(crate) async fn follow_ports(&self) {
        loop {
            self.ports.has_changed.notified().await;

            self.rules.send_if_modified(|rules| rules.is_some());
            self.requests.send_modify(|_| {});
        }
    }
}
