//! Services and checks from configuration files, and their replacement on reload.
//!
//! A reload leaves API registrations alone. A file's definition that the API replaced belongs to the API until a file
//! defines it again. It then belongs only to that file, and is permanently removed with it.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_config::{CheckDefinition, ServiceDefinition};
use lictor_types::{ApiError, CheckId, ServiceId};

use super::Local;
use super::batch::{Concern, Plan};
use super::journal::{PersistedStatus, Record};

/// Definitions from configuration files, by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Files {
    pub(super) services: BTreeMap<ServiceId, ServiceDefinition>,
    pub(super) checks: BTreeMap<CheckId, CheckDefinition>,
}

impl Files {
    /// Indexes the definitions, including the services' embedded checks.
    ///
    /// # Errors
    /// 400: a name or id is invalid.
    pub(super) fn of(services: &[ServiceDefinition], checks: &[CheckDefinition]) -> Result<Self, ApiError> {
        let bad = |error: lictor_types::name::NameError| ApiError::bad_request(error.to_string());
        let mut files = Self::default();
        for service in services {
            let id = service.to_node_service().map_err(bad)?.id;
            if let Some(id) = id {
                files.services.insert(id, service.clone());
            }
        }
        let of_services = services.iter().flat_map(ServiceDefinition::all_checks);
        for check in of_services.chain(checks.iter().cloned()) {
            files.checks.insert(CheckId::try_from(check.id_text().to_owned()).map_err(bad)?, check);
        }
        Ok(files)
    }
}

impl Local {
    /// Replaces the definitions from files: adds new ones, removes missing ones and leaves unchanged ones running. A
    /// changed check keeps its status.
    ///
    /// # Errors
    /// A definition is invalid; nothing has changed.
    pub async fn take_files(
        self: &Arc<Self>,
        services: &[ServiceDefinition],
        checks: &[CheckDefinition],
    ) -> Result<(), ApiError> {
        let new = Files::of(&self.with_sidecars(services)?, checks)?;
        new.checks.values().try_for_each(|check| self.may_run(check, false))?;
        self.change([Concern::Everything], move |local| local.plan_files(new)).await?;
        self.settle().await;
        Ok(())
    }

    fn plan_files(&self, new: Files) -> Result<Plan, ApiError> {
        let old = self.files.lock().clone();
        for check in new.checks.values().filter(|check| !check.service_id.is_empty()) {
            let of_a_file =
                |files: &Files| check.service_id.parse().is_ok_and(|id: ServiceId| files.services.contains_key(&id));
            if !of_a_file(&new) && (of_a_file(&old) || self.service_named(&check.service_id).is_none()) {
                return Err(ApiError::not_found(format!("ServiceID {:?} does not exist", check.service_id)));
            }
        }
        let gone: Vec<ServiceId> = old.services.keys().filter(|id| !new.services.contains_key(*id)).cloned().collect();
        // Checks that the API added to a removed instance go with it, and must not return at the next start.
        let orphans = gone.iter().flat_map(|id| self.other_checks_of(id.as_str()));
        // Nor may the status of a removed check return if a file defines it again.
        let dropped = old.checks.keys().filter(|id| !new.checks.contains_key(*id)).cloned();
        let mut records: Vec<Record> =
            orphans.chain(dropped).map(|check| Record::CheckGone(check.to_string())).collect();
        records.extend(self.taken_from_the_api(&old, &new));
        Ok(Plan::new(records, move |local| local.put_files(old, new, &gone)))
    }

    /// Drops API registrations that files now define. They would otherwise reappear once the file is removed.
    fn taken_from_the_api(&self, old: &Files, new: &Files) -> Vec<Record> {
        let state = self.state.lock();
        let services = new.services.keys().filter(|id| !old.services.contains_key(*id));
        let services = services.filter(|id| state.services.contains_key(*id));
        let checks = state.checks.iter().filter(|(id, entry)| entry.is_persisted && new.checks.contains_key(*id));
        let checks = checks.flat_map(|(id, entry)| {
            let (check, status, output) = (id.to_string(), entry.check.status, entry.check.output.clone());
            check_taken(&PersistedStatus { check, status, output })
        });
        services.map(|id| Record::ServiceGone(id.to_string())).chain(checks).collect()
    }

    fn put_files(self: &Arc<Self>, old: Files, new: Files, gone: &[ServiceId]) -> Result<(), ApiError> {
        for id in gone {
            let removed = self.state.lock().remove_service(id).unwrap_or_default();
            self.sidecars.lost(id);
            self.running.lock().retain(|check, _| !removed.contains(check));
        }
        old.checks.keys().filter(|id| !new.checks.contains_key(*id)).for_each(|id| self.drop_check(id));
        for (id, service) in &new.services {
            if old.services.get(id) != Some(service) {
                self.take_service(service)?;
            }
        }
        for (id, check) in &new.checks {
            if old.checks.get(id) != Some(check) || self.check(id).is_none() {
                self.take_check(check.clone(), false)?;
            }
        }
        *self.files.lock() = new;
        self.note_change();
        Ok(())
    }

    /// Transfers a service and its checks to the API, so that a reload does not remove them.
    pub(super) fn no_longer_of_files(&self, service: Option<&str>, checks: &[CheckDefinition]) {
        let mut files = self.files.lock();
        files.services.retain(|id, _| Some(id.as_str()) != service);
        files.checks.retain(|id, _| !checks.iter().any(|check| check.id_text() == id.as_str()));
    }
}

/// Returns the records that drop an API check now defined by a file, retaining only its status.
pub(super) fn check_taken(status: &PersistedStatus) -> [Record; 2] {
    [Record::CheckGone(status.check.clone()), Record::Status(status.clone())]
}
