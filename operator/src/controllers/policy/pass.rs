//! One pass of one job over one datacenter.

use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_runtime::transport::Boxed;

use super::resource::{self, Problem, Reason, Resource, split_id};
use super::snapshot::{OwnerState, Snapshot};
use super::status::Reporter;
use crate::controllers::ReconcileError;
use crate::k8s::cache::PolicyPart;
use crate::servers::{ServerError, Servers, User};

/// A task that repeats for each datacenter.
pub(crate) trait Job: Send {
    /// The value of the label `controller`.
    fn name(&self) -> &'static str;

    /// The kinds whose status it writes.
    fn kinds(&self) -> &'static [Kind];

    /// The kinds whose changes start a pass, besides namespaces and CRDs.
    fn triggers(&self) -> &'static [Kind] {
        self.kinds()
    }

    /// Waits for a change of another input, which also starts a pass. Cancel-safe.
    fn changed(&mut self) -> Boxed<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// The time between passes while nothing changes in Kubernetes.
    fn interval(&self) -> Duration;

    /// What the last successful pass has synced completely, if proxies wait for it after a restore.
    fn synced_part(&self) -> Option<PolicyPart> {
        None
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>>;
}

/// The inputs of a pass.
pub(crate) struct Pass<'a> {
    pub snapshot: &'a Snapshot,
    pub datacenter: &'a ConsulDatacenter,
    pub servers: &'a Servers,
    pub reporter: &'a Reporter,
}

/// Whether another pass should follow at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    More,
}

impl Pass<'_> {
    /// The user whose change of one of `resources` causes a write.
    pub(crate) async fn user_of_write(&self, resources: &[&Resource]) -> User {
        self.reporter.attribution.of_write(resources).await
    }

    /// The user who causes the deletion of what the resource `owner` wrote.
    pub(crate) async fn user_of_deletion(&self, kind: Kind, owner: &str) -> User {
        self.reporter.attribution.of_deletion(self.snapshot, kind, owner).await
    }

    /// Whether what the resource `owner` wrote may be deleted. The API server must confirm that a resource is missing:
    /// a new leader's cache may lag, and a CRD's deletion may arrive after those of its resources.
    pub(crate) async fn may_delete(
        &self,
        kind: Kind,
        owner: &str,
        owner_state: OwnerState,
    ) -> Result<bool, ReconcileError> {
        if owner_state != OwnerState::Missing {
            return Ok(owner_state == OwnerState::Moved);
        }
        let client = &self.reporter.client;
        let (namespace, name) = split_id(owner);
        // The owner comes from the servers, where any writer can set it.
        let is_name = |string: &str| string.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
        if !is_name(namespace) || !is_name(name) || name.is_empty() || namespace.is_empty() == kind.is_namespaced() {
            return Ok(false);
        }
        let live = resource::api(client, kind, namespace).get_metadata_opt(name).await?;
        if live.is_some_and(|resource| resource.metadata.deletion_timestamp.is_none()) {
            return Ok(false);
        }
        let definitions = Api::<CustomResourceDefinition>::all(client.clone());
        let definition = definitions.get_metadata_opt(&kind.definition_name()).await?;
        Ok(definition.is_some_and(|definition| definition.metadata.deletion_timestamp.is_none()))
    }
}

/// Separates the rejection of one write, which is that resource's problem, from a failure that ends the pass.
pub(crate) fn split_rejection<T>(result: Result<T, ServerError>) -> Result<Result<T, Problem>, ServerError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(ServerError::Refused { status: 400 | 404.., message }) => {
            Ok(Err(Problem::new(Reason::ConsulAgentError, format!("the servers refused the request: {message}"))))
        }
        Err(error) => Err(error),
    }
}
