//! The fix for a denied call.

use kube::ResourceExt;

use super::Trace;
use super::instances::{Backend, Instance};
use super::intention::STEP;
use crate::Result;
use crate::checks::Check;
use crate::cluster::false_condition;
use crate::intentions::manifest::{self, Allow};
use crate::naming::Scope;

impl Trace<'_> {
    /// The finding for a denial, with the fix that fits whatever manages the destination's intentions. The fix
    /// allows only `port`, if that is given.
    pub(super) async fn denied(
        &self,
        message: String,
        backend: &Backend,
        port: Option<u16>,
        has_entry: bool,
    ) -> Result<Check> {
        let (source, destination) = (self.source, backend.service.as_str());
        let allow = Allow { source, ports: port.as_slice() };
        let owner = backend.instances.iter().find_map(Instance::pod).map(|(_, namespace)| namespace);
        let namespace = match self.scope.is_namespaced {
            true => self.scope.namespace_of(destination),
            false => owner,
        };
        let namespace = namespace.unwrap_or(&self.datacenter.names.namespace);
        if self.is_hidden(backend) {
            let source = Scope::new(self.datacenter, namespace).reference(source);
            let fix = format!(
                "unless the service is in audit mode, the owners of {namespace} must allow the source {source}"
            );
            return Ok(Check::failed(STEP, message, fix));
        }
        let resources = manifest::resources(self.cluster, self.datacenter, Some(namespace)).await?;
        if let Some(resource) = manifest::find(&resources, self.datacenter, destination) {
            let name =
                format!("ServiceIntentions {}/{}", resource.namespace().unwrap_or_default(), resource.name_any());
            if let Some(why) = false_condition(resource, "Synced") {
                let message = format!("{message}\n{name} is not synced: {why}");
                return Ok(Check::failed(STEP, message, "correct what that message names"));
            }
            let check = Check::failed(STEP, message, format!("change {name} to this"));
            return Ok(check.with_manifest(&manifest::amend(self.datacenter, resource, &[allow])));
        }
        // The operator expands a namespace's wildcard into an entry for each service.
        let mut written = resources.iter().filter_map(|resource| resource.data["spec"]["destination"]["name"].as_str());
        let may_be_expanded = self.scope.is_namespaced && written.any(|name| name == "*" || name.starts_with("*."));
        // A new resource would not take over an entry that was written through the API.
        if has_entry && !may_be_expanded {
            let create = format!("run -- intention create -replace {} {destination}", allow.arguments());
            let check = Check::failed(STEP, message, "no resource manages these intentions, so use the API");
            return Ok(check.with_command(self.datacenter.command(&create)));
        }
        let created = manifest::create(self.datacenter, namespace, destination, &[allow]);
        Ok(Check::failed(STEP, message, "apply this manifest").with_manifest(&created))
    }
}
