//! Aggregated health of local instances, for `agent/health/service`.

use lictor_config::reserved::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use lictor_types::{CheckStatus, HealthCheck, NodeService};

use super::Local;

/// An instance with the combined status of its own and its node's checks.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceHealth {
    /// The worst status: `passing`, `warning`, `critical` or `maintenance`.
    pub status: &'static str,
    /// The instance.
    pub service: NodeService,
    /// Its checks and those of the node.
    pub checks: Vec<HealthCheck>,
}

impl Local {
    /// The instance with this id.
    pub fn service_health(&self, id: &str) -> Option<ServiceHealth> {
        self.health_of(|service| service.id_text() == id).pop()
    }

    /// All instances of the service with this name.
    pub fn service_health_by_name(&self, name: &str) -> Vec<ServiceHealth> {
        self.health_of(|service| service.name.as_str().eq_ignore_ascii_case(name))
    }

    fn health_of(&self, is_selected: impl Fn(&NodeService) -> bool) -> Vec<ServiceHealth> {
        let state = self.state.lock();
        let health = |service: &NodeService| {
            let of_it = state.checks.values().map(|entry| &entry.check);
            let checks: Vec<HealthCheck> = of_it
                .filter(|check| check.service_id.is_empty() || check.service_id == service.id_text())
                .cloned()
                .collect();
            ServiceHealth { status: worst(&checks), service: service.clone(), checks }
        };
        state.services.values().map(|entry| &entry.service).filter(|service| is_selected(service)).map(health).collect()
    }
}

fn worst(checks: &[HealthCheck]) -> &'static str {
    let maintenance = |check: &HealthCheck| {
        let id = check.check_id.as_ref().map_or("", |id| id.as_str());
        id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE)
    };
    if checks.iter().any(maintenance) {
        return "maintenance";
    }
    checks.iter().map(|check| check.status).max().unwrap_or(CheckStatus::Passing).as_str()
}
