//! Registers and deregisters instances and checks from the API, configuration files and the data directory.
//!
//! Invariants
//! - A change's preconditions are checked again when it leaves the queue, because the state may have changed.
//! - Records are persisted before the state changes (see [`super::batch`]).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lictor_config::registration::sidecar::sidecar_id;
use lictor_config::reserved::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use lictor_config::{CheckDefinition, ServiceDefinition};
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, CheckId, Credential, ServiceId};

use super::batch::{Concern, Plan};
use super::journal::{PersistedCheck, PersistedService, Record};
use super::runner::Running;
use super::{CHECKS_PER_SERVICE, Local, warnings};

impl Local {
    /// Adds or replaces an instance with its checks and sidecar, and syncs it to the catalog. `replace_existing_checks`
    /// removes checks that the definition omits. `credential` is the request's token; a token in the definition takes
    /// precedence.
    ///
    /// # Errors
    /// The definition is invalid (400), no sidecar port is free (400), a limit is reached (429), or persisting fails
    /// (500). Neither the instance nor its sidecar is then registered.
    pub async fn register_service(
        self: &Arc<Self>,
        mut definition: ServiceDefinition,
        replace_existing_checks: bool,
        credential: Credential,
    ) -> Result<(), ApiError> {
        definition.validate()?;
        if definition.token.is_anonymous() {
            definition.token = credential;
        }
        self.detach_from_login(&mut definition.token);
        let sidecar = definition.sidecar();
        definition.connect.sidecar_service = None;
        let mut concerns = concerns_of(definition.id_text(), &definition.all_checks());
        if let Some(sidecar) = &sidecar {
            concerns.push(Concern::ProxyPorts);
            concerns.extend(concerns_of(sidecar.id_text(), &sidecar.all_checks()));
        }
        let plan = move |local: &Arc<Self>| {
            let sidecar = sidecar.map(|sidecar| local.with_port_beside(sidecar, &definition)).transpose()?;
            let instances = std::iter::once(definition).chain(sidecar);
            let plans: Result<Vec<Plan>, ApiError> =
                instances.map(|instance| local.plan_instance(instance, replace_existing_checks)).collect();
            Ok(Plan::of_all(plans?))
        };
        self.change(concerns, plan).await?;
        self.settle().await;
        Ok(())
    }

    /// Adds or replaces an instance and its checks.
    fn plan_instance(self: &Arc<Self>, definition: ServiceDefinition, replace: bool) -> Result<Plan, ApiError> {
        let mut checks = definition.all_checks();
        for check in checks.iter_mut().filter(|check| check.token.is_anonymous()) {
            check.token = definition.token.clone();
        }
        self.has_room(definition.id_text(), &checks)?;
        checks.iter().try_for_each(|check| self.may_run(check, true))?;
        let superseded = if replace { self.other_checks(definition.id_text(), &checks) } else { Vec::new() };
        let mut records = vec![Record::Service(Box::new(PersistedService { definition: definition.clone() }))];
        records.extend(checks.iter().map(|check| Record::Check(Box::new(self.persisted_check(check)))));
        records.extend(superseded.iter().map(|check| Record::CheckGone(check.to_string())));
        Ok(Plan::new(records, move |local| {
            local.no_longer_of_files(Some(definition.id_text()), &checks);
            local.take_service(&definition)?;
            checks.into_iter().try_for_each(|check| local.take_check(check, true))?;
            superseded.iter().for_each(|check| local.drop_check(check));
            Ok(())
        }))
    }

    /// Removes an instance with its checks and sidecar, and syncs the removal to the catalog.
    ///
    /// # Errors
    /// 404 for an unknown id.
    pub async fn deregister_service(self: &Arc<Self>, id: &ServiceId) -> Result<(), ApiError> {
        let (id, sidecar) = (id.clone(), sidecar_id(id));
        let mut concerns = vec![Concern::Service(id.to_string())];
        concerns.extend(sidecar.iter().map(|sidecar| Concern::Service(sidecar.to_string())));
        let plan = move |local: &Arc<Self>| {
            local.service(&id).ok_or_else(|| unknown_service(id.as_str()))?;
            let sidecar = sidecar.filter(|sidecar| local.sidecars.came_with_its_instance(sidecar));
            let gone = std::iter::once(id).chain(sidecar.filter(|sidecar| local.service(sidecar).is_some()));
            Ok(Plan::of_all(gone.map(|id| local.plan_removal(id)).collect()))
        };
        self.change(concerns, plan).await?;
        self.settle().await;
        Ok(())
    }

    /// Removes an instance and its checks.
    fn plan_removal(&self, id: ServiceId) -> Plan {
        let checks = self.other_checks_of(id.as_str());
        let mut records: Vec<Record> = checks.iter().map(|check| Record::CheckGone(check.to_string())).collect();
        records.push(Record::ServiceGone(id.to_string()));
        Plan::new(records, move |local| {
            let checks = local.state.lock().remove_service(&id).ok_or_else(|| unknown_service(id.as_str()))?;
            local.sidecars.lost(&id);
            // If a file defines the instance, the next reload restores it.
            local.files.lock().services.remove(&id);
            local.running.lock().retain(|check, _| !checks.contains(check));
            local.note_change();
            Ok(())
        })
    }

    /// Adds or replaces a check, and syncs it to the catalog.
    ///
    /// # Errors
    /// The definition is invalid (400), its service is unknown (404), a limit is reached (429), or persisting fails
    /// (500).
    pub async fn register_check(
        self: &Arc<Self>,
        mut definition: CheckDefinition,
        credential: Credential,
    ) -> Result<(), ApiError> {
        definition.validate_alone()?;
        self.may_run(&definition, true)?;
        if definition.token.is_anonymous() {
            definition.token = credential;
        }
        self.detach_from_login(&mut definition.token);
        let concerns = concerns_of(&definition.service_id, std::slice::from_ref(&definition));
        let plan = move |local: &Arc<Self>| {
            local.must_have_service(&definition.service_id)?;
            local.has_room("", std::slice::from_ref(&definition))?;
            let records = vec![Record::Check(Box::new(local.persisted_check(&definition)))];
            Ok(Plan::new(records, move |local| {
                local.no_longer_of_files(None, std::slice::from_ref(&definition));
                local.take_check(definition, true)
            }))
        };
        self.change(concerns, plan).await?;
        self.settle().await;
        Ok(())
    }

    /// Removes a check, and syncs the removal to the catalog.
    ///
    /// # Errors
    /// 404 for an unknown id.
    pub async fn deregister_check(self: &Arc<Self>, id: &CheckId) -> Result<(), ApiError> {
        let gone = id.clone();
        let plan = move |local: &Arc<Self>| {
            local.check(&gone).ok_or_else(|| unknown_check(gone.as_str()))?;
            Ok(Plan::new(vec![Record::CheckGone(gone.to_string())], move |local| {
                local.drop_check(&gone);
                Ok(())
            }))
        };
        self.change([Concern::Check(id.to_string())], plan).await?;
        self.settle().await;
        Ok(())
    }

    /// A sidecar's default token is that of its login, which the next login deletes. Without a token of its own, a
    /// definition is synced with the current one.
    pub(super) fn detach_from_login(&self, token: &mut Credential) {
        let is_sidecar = self.combines_writes.load(Ordering::Acquire);
        if is_sidecar && *token == self.tokens.default() {
            *token = Credential::anonymous();
        }
    }

    pub(super) fn must_have_service(&self, id: &str) -> Result<(), ApiError> {
        if id.is_empty() || self.service_named(id).is_some() {
            Ok(())
        } else {
            Err(ApiError::not_found(format!("ServiceID {id:?} does not exist")))
        }
    }

    /// Reserves capacity for an instance (none if empty) and these checks, on top of what the batch already adds.
    fn has_room(&self, service: &str, checks: &[CheckDefinition]) -> Result<(), ApiError> {
        let state = self.state.lock();
        let mut added = self.added.lock();
        let is_new =
            |check: &&CheckDefinition| check.id_text().parse().is_ok_and(|id: CheckId| !state.checks.contains_key(&id));
        let new_checks = checks.iter().filter(is_new).count();
        let new_services = usize::from(service.parse().is_ok_and(|id: ServiceId| !state.services.contains_key(&id)));

        // Files or an earlier limit may have admitted more, and those can still be replaced.
        let max_services = self.max_services.load(Ordering::Relaxed);
        let max_checks = CHECKS_PER_SERVICE * max_services;
        if new_services > max_services.saturating_sub(state.services.len() + added.services)
            || new_checks > max_checks.saturating_sub(state.checks.len() + added.checks)
        {
            let message = format!(
                "this agent is limited to {max_services} services and {max_checks} checks: raise limits.max_services"
            );
            return Err(ApiError::new(ErrorKind::TooMany, message));
        }

        added.services += new_services;
        added.checks += new_checks;
        Ok(())
    }

    pub(super) fn other_checks_of(&self, service: &str) -> Vec<CheckId> {
        let state = self.state.lock();
        state.checks.iter().filter(|(_, entry)| entry.check.service_id == service).map(|(id, _)| id.clone()).collect()
    }

    /// Returns an instance's checks that are not in `these`, excluding its maintenance check.
    fn other_checks(&self, service: &str, these: &[CheckDefinition]) -> Vec<CheckId> {
        let mut others = self.other_checks_of(service);
        others.retain(|id| {
            !these.iter().any(|check| check.id_text() == id.as_str()) && !id.as_str().starts_with(SERVICE_MAINTENANCE)
        });
        others
    }

    pub(super) fn persisted_check(&self, definition: &CheckDefinition) -> PersistedCheck {
        let before = definition.id_text().parse().ok().and_then(|id| self.check(&id));
        let (status, output) = before.map_or((definition.status.parse().unwrap_or_default(), String::new()), |check| {
            (check.status, check.output)
        });
        PersistedCheck { definition: definition.clone(), status, output }
    }

    /// Rejects a script or Docker check unless the configuration enables scripts for its source: the API or a file.
    pub(super) fn may_run(&self, definition: &CheckDefinition, from_api: bool) -> Result<(), ApiError> {
        let settings = self.settings();
        if !definition.runs_programs() || settings.scripts_of_api || (settings.scripts_of_files && !from_api) {
            return Ok(());
        }
        Err(ApiError::failed(if settings.scripts_of_files {
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
        } else {
            "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or \
             'enable_local_script_checks' to true"
        }))
    }

    pub(super) fn take_service(&self, definition: &ServiceDefinition) -> Result<(), ApiError> {
        let service = definition.to_node_service().map_err(|error| ApiError::bad_request(error.to_string()))?;
        warnings::of_service(definition);
        self.sidecars.took(definition);
        if let Some(id) = service.id.clone() {
            let token = definition.token.clone();
            self.state.lock().put_service(id, service, token);
            self.note_change();
        }
        Ok(())
    }

    pub(super) fn take_check(
        self: &Arc<Self>,
        definition: CheckDefinition,
        is_persisted: bool,
    ) -> Result<(), ApiError> {
        let id: CheckId = definition.id_text().parse().map_err(|error| ApiError::bad_request(format!("{error}")))?;
        let mut check = definition.to_health_check(id.clone());
        warnings::of_check(&definition);
        let is_maintenance = id.as_str() == NODE_MAINTENANCE || id.as_str().starts_with(SERVICE_MAINTENANCE);
        if is_maintenance {
            check.kind = "maintenance".into();
        }
        let token = definition.token.clone();
        self.running.lock().remove(&id);
        self.state.lock().put_check(&self.identity.node_name, check, definition.clone(), token, is_persisted);
        if !is_maintenance {
            let running = Running::start(self, id.clone(), &definition);
            self.running.lock().insert(id, running);
        }
        self.note_change();
        Ok(())
    }

    pub(super) fn drop_check(&self, id: &CheckId) {
        self.running.lock().remove(id);
        self.state.lock().remove_check(id);
        self.note_change();
    }
}

/// Returns Consul's 404 error for an unknown check id.
pub fn unknown_check(id: &str) -> ApiError {
    ApiError::not_found(format!("Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name."))
}

/// Returns Consul's 404 error for an unknown service id.
pub fn unknown_service(id: &str) -> ApiError {
    ApiError::not_found(format!(
        "Unknown service ID {id:?}. Ensure that the service ID is passed, not the service name."
    ))
}

/// Returns the state touched by a change to an instance (none if empty) and these checks.
fn concerns_of(service: &str, checks: &[CheckDefinition]) -> Vec<Concern> {
    let mut concerns: Vec<Concern> = checks.iter().map(|check| Concern::Check(check.id_text().into())).collect();
    concerns.extend((!service.is_empty()).then(|| Concern::Service(service.into())));
    concerns
}
