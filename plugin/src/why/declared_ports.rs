//! The port that a call reaches in a pod, with the names and protocols that the pod's sidecar knows.

use lictor_types::address_table::Row;
use lictor_types::intention_ports::{DeclaredPorts, PortSelector};

use super::Trace;
use super::instances::Backend;
use super::observed::EXAMINED_MAX;
use super::route::Call;
use crate::Result;

/// Where a call arrives in one instance.
pub(super) struct Arrival {
    pub port: u16,
    /// `None` if the user may not read them.
    pub declared: Option<DeclaredPorts>,
    /// Whether its proxy knows the ports of intentions.
    pub knows_ports: bool,
}

impl Arrival {
    /// Whether one of `selectors` opens the port. `None` if that depends on a name which cannot be read.
    pub(super) fn is_among(&self, selectors: &[PortSelector]) -> Option<bool> {
        if let Some(declared) = &self.declared {
            return Some(declared.selects(selectors, self.port));
        }

        let is_listed = selectors.contains(&PortSelector::Number(self.port));
        let has_name = selectors.iter().any(|selector| matches!(selector, PortSelector::Name(_)));
        (is_listed || !has_name).then_some(is_listed)
    }

    /// The names among `selectors` that open nothing, each on a line with its reason.
    pub(super) fn unresolved(&self, selectors: &[PortSelector]) -> String {
        let line = |selector: &PortSelector| {
            let error = self.declared.as_ref()?.resolve(selector).err()?;
            Some(format!("\n\"{selector}\" opens nothing, because {error}"))
        };

        selectors.iter().filter_map(line).collect()
    }
}

impl Trace<'_> {
    /// For the first instances of `backend`.
    pub(super) async fn arrivals(&self, call: &Call, backend: &Backend) -> Result<Vec<Arrival>> {
        let is_local = backend.datacenter == self.datacenter.spec.datacenter;
        let mut arrivals = Vec::new();

        for instance in backend.instances.iter().take(EXAMINED_MAX) {
            let declared = match (instance.pod(), instance.address()) {
                // A machine has no names.
                (None, _) => Some(DeclaredPorts::default()),
                _ if !is_local => None,
                (Some(_), Some(address)) if instance.accepts_any_port() => match self.row(address).await? {
                    Some((Row::Pod(pod), options)) => Some(pod.declared_ports(&backend.service, options)),
                    _ => None,
                },
                _ => self.sidecar_of(instance).await?.map(|sidecar| {
                    let others = sidecar.services().filter(|(name, _)| !name.eq_ignore_ascii_case(&backend.service));
                    let foreign = Vec::from_iter(others.map(|(_, port)| port));
                    DeclaredPorts::new(sidecar.config().port_names, &[], &foreign)
                }),
            };

            let port = call.extra_port.unwrap_or(instance.main_port());
            arrivals.push(Arrival { port, declared, knows_ports: instance.knows_ports() });
        }
        Ok(arrivals)
    }
}
