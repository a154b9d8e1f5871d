//! Runs the pods of a datacenter's ingress, terminating and mesh gateways, as a job of [`crate::controllers::policy`].
//!
//! Invariants
//! - A config entry alone starts nothing.
//! - The ports of a Service follow the stored entry, so an invalid resource changes none.
//! - Nothing is changed or deleted on the basis of an invalid resource, or of an incomplete list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube::{Resource, ResourceExt};
use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::GatewayParametersSpec;
use lictor_pod::gateway::GatewayKind;
use lictor_runtime::transport::Boxed;
use lictor_types::policy::IngressGateway;

use super::workload::{Login, Workload};
use super::{mesh, objects};
use crate::controllers::ReconcileError;
use crate::controllers::policy::enforcement::SharedSurvey;
use crate::controllers::policy::gateways::{self, Declared, GATEWAY_KINDS};
use crate::controllers::policy::pass::{Job, Pass, Progress};
use crate::k8s::names::owned_metadata;

/// Where consul-k8s mounts a gateway's Secrets, each in a directory of its name.
const SECRETS_DIRECTORY: &str = "/consul/userconfig";

/// What decides on the objects of a workload: its name, its Service's name, its replicas and `daemonSet`.
type Retained = (String, Option<String>, Option<i32>, bool);

/// The job.
pub(crate) struct ClassicGateways {
    /// The operator's image.
    image: String,
    survey: SharedSurvey,
    /// The objects that the last pruning retained. Pruning lists six kinds, so it runs only when these change.
    pruned_for: Option<Vec<Retained>>,
}

impl ClassicGateways {
    pub(crate) fn new(image: &str, survey: SharedSurvey) -> Self {
        Self { image: image.to_owned(), survey, pruned_for: None }
    }

    async fn sync(&mut self, pass: &Pass<'_>) -> Result<Progress, ReconcileError> {
        let (client, datacenter) = (&pass.reporter.client, pass.datacenter);
        let owner = owned_metadata(datacenter, String::new()).owner_references.and_then(|it| it.into_iter().next());
        let login = Login::of(datacenter, &self.image).map(Arc::new);
        let (Some(owner), Some(login), Some(declared)) = (owner, login, gateways::declared(pass).await?) else {
            return Ok(Progress::Done);
        };
        let namespace = datacenter.namespace().unwrap_or_default();
        let (mut workloads, mut failures) = (Vec::new(), BTreeMap::new());
        for gateway in &declared.gateways {
            let Declared { kind, name, mesh_name, .. } = gateway;
            let mut workload = Workload::new(*kind, &namespace, name, mesh_name, owner.clone(), Arc::clone(&login));
            let mut failure = None;
            match datacenter.spec.gateways.mesh.as_ref().filter(|_| *kind == GatewayKind::Mesh) {
                Some(listed) => failure = mesh::configure(client, &mut workload, listed).await.err(),
                None => configure(&mut workload, gateway),
            }
            if *kind == GatewayKind::Ingress {
                let entry = pass.servers.config_entry::<IngressGateway>(mesh_name).await?.unwrap_or_default();
                workload.ports = entry.listeners.iter().flat_map(|listener| u16::try_from(listener.port)).collect();
            }
            if !gateway.is_invalid
                && let Err(error) = objects::apply(client, &workload).await
            {
                failure = Some(error.to_string());
            }
            if let Some(error) = failure {
                if self.survey.failure_of(mesh_name).as_ref() != Some(&error) {
                    tracing::warn!(gateway = name, error, "failed to run a gateway; retrying");
                    // It has no resource of its own for a condition.
                    if *kind == GatewayKind::Mesh {
                        pass.reporter
                            .events
                            .warning(&datacenter.object_ref(&()), "NoGateway", &format!("{name}: {error}"))
                            .await;
                    }
                }
                failures.insert(mesh_name.clone(), error);
            }
            workloads.push(workload);
        }
        self.survey.set_failures(failures);
        let retained = |it: &Workload| {
            (it.name.clone(), it.service_name.clone(), it.parameters.replicas, it.parameters.daemon_set)
        };
        let retained = Some(workloads.iter().map(retained).collect());
        if declared.is_complete && self.pruned_for != retained {
            match objects::prune(client, &namespace, &owner.uid, &Vec::from_iter(&workloads)).await {
                Ok(()) => self.pruned_for = retained,
                Err(error) => tracing::warn!(%error, "failed to delete the objects of removed gateways; retrying"),
            }
        }
        Ok(Progress::Done)
    }
}

/// Any `parameters` in the datacenter's `spec.gateways` replace those of a resource's `deployment`.
fn configure(workload: &mut Workload, gateway: &Declared<'_>) {
    let service_name = gateway.listed.and_then(|it| it.service_name.clone());
    // Sidecars dial the pods of a terminating gateway, so it needs no Service.
    workload.service_name =
        service_name.or(workload.service_name.take()).filter(|_| gateway.kind == GatewayKind::Ingress);
    let listed = gateway.listed.map(|it| &it.parameters).filter(|it| **it != GatewayParametersSpec::default());
    workload.parameters = listed.or(gateway.pods.map(|it| &it.parameters)).cloned().unwrap_or_default();
    let secrets = gateway.pods.into_iter().flat_map(|it| &it.secrets);
    workload.secrets = secrets.map(|secret| (secret.clone(), format!("{SECRETS_DIRECTORY}/{secret}"))).collect();
}

impl Job for ClassicGateways {
    fn name(&self) -> &'static str {
        "classic gateways"
    }

    fn kinds(&self) -> &'static [Kind] {
        &[]
    }

    fn triggers(&self) -> &'static [Kind] {
        GATEWAY_KINDS
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(self.sync(pass))
    }
}
