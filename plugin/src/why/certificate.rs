//! The step `certificate`: both ends hold a valid leaf certificate. A sidecar's readiness probe checks exactly that.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt};
use lictor_client::ClientError;
use lictor_operator::shared::HEALTH_PORT;

use super::instances::{Backend, Instance};
use super::{Step, Trace};
use crate::Error;
use crate::checks::{Check, Outcome};
use crate::cluster::Cluster;
use crate::servers::Servers;
use crate::sidecar::Sidecar;
use crate::tunnel::{Pods, Remote};

const STEP: &str = "certificate";
/// Maximum instances whose pod is read.
const EXAMINED_MAX: usize = 5;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

impl Trace<'_> {
    pub(super) async fn check_certificates(&mut self, backend: &Backend) -> Step<()> {
        if !self.caller.is_ready() {
            return Err(unready(self.cluster, self.caller).await.into());
        }
        let own = format!("the sidecar of {} has a valid leaf certificate", self.caller.service());
        let is_local = backend.datacenter == self.datacenter.spec.datacenter;
        let instances = backend.healthy().chain(&backend.instances).filter(|_| is_local);
        let mut failing = None;
        for (name, namespace) in instances.filter_map(Instance::pod).take(EXAMINED_MAX) {
            let pod = Api::<Pod>::namespaced(self.cluster.client.clone(), namespace).get_opt(name).await;
            match pod.map_err(Error::during(format!("read pod {namespace}/{name}"))).map(|it| it.and_then(Sidecar::of))
            {
                Ok(Some(sidecar)) if sidecar.is_ready() => {
                    return self.record(Check::ok(STEP, format!("{own}, and so has that of {}", backend.service)));
                }
                Ok(sidecar) => failing = failing.or(sidecar),
                Err(error) if error.is_forbidden() => break,
                Err(error) => return Err(error.into()),
            }
        }
        match failing {
            Some(sidecar) => Err(unready(self.cluster, &sidecar).await.into()),
            None => {
                let message = format!("{own}; no pod of {} can be read from here", backend.service);
                self.record(Check::new(STEP, Outcome::Skipped, message))
            }
        }
    }
}

async fn unready(cluster: &Cluster, sidecar: &Sidecar) -> Check {
    let message = format!("the sidecar of {sidecar} is not ready{}", reason(cluster, sidecar).await);
    Check::failed(STEP, message, "it renews its certificate at the servers, so read its log")
        .with_command(sidecar.logs_command())
}

/// `: REASON` if the sidecar says why it is not ready. It may not run, and the user may not reach it.
pub(super) async fn reason(cluster: &Cluster, sidecar: &Sidecar) -> String {
    let remote = Remote {
        namespace: sidecar.namespace().to_owned(),
        pods: Pods::Named(sidecar.pod.name_any()),
        port: HEALTH_PORT,
    };
    let probe = async {
        match Servers::connect_to(cluster, remote, None).await.ok()?.client.get_bytes("/ready", &[]).await {
            Err(ClientError::Status { status: 503, body }) => Some(format!(": {body}")),
            _ => None,
        }
    };
    tokio::time::timeout(PROBE_TIMEOUT, probe).await.ok().flatten().unwrap_or_default()
}
