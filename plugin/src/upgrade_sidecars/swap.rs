//! Changes the image of one pod's sidecar, and puts the previous one back if the new one does not come up.

use std::time::Duration;

use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use lictor_operator::shared::SIDECAR;
use lictor_pod::restart::{PATH, RestartStatus};
use lictor_pod::{POD_READY_CHECK, READINESS_CHECK};
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::change::{ANNOTATION, Change};
use super::plan::{Moment, Neighbours, Verdict};
use super::{POLL_INTERVAL, Upgrade};
use crate::follow::Progress;
use crate::servers::{self, Servers};
use crate::sidecar::Sidecar;
use crate::tunnel::{Pods, Remote};
use crate::{Error, FILE_NAME, Result};

/// How long a new sidecar may run without becoming ready. One that resumes needs about a second, and a probe.
const START_LIMIT: Duration = Duration::from_secs(30);
/// How long the kubelet may take to pull an unchecked image. The pod has no sidecar meanwhile, and after 15 s no locks.
const PULL_LIMIT: Duration = Duration::from_secs(8);
/// The time for a pod's readiness to reach the catalog, the address table and the callers.
const SETTLE: Duration = Duration::from_secs(2);
/// Timeout of a request that a sidecar may never respond to, because it hangs or reaches no server.
const QUERY_LIMIT: Duration = Duration::from_secs(3);
/// Interval between lists of a namespace's pods and budgets.
const LIST_INTERVAL: Duration = Duration::from_secs(2);

/// How the wait for a change has ended.
enum End {
    Ready(Sidecar),
    Failed(Sidecar, String),
    Gone,
}

#[derive(Deserialize)]
struct CatalogCheck {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "Status")]
    status: String,
}

impl Upgrade<'_> {
    /// Returns the pod's new verdict. An error stops the run.
    pub(super) async fn upgrade(&mut self, planned: &Sidecar, image: &str) -> Result<Verdict> {
        let Some(mut sidecar) = self.refresh(planned).await? else { return Ok(Verdict::Gone) };
        if let Some(change) = Change::of(&sidecar) {
            let Some(changed) = self.complete(sidecar, change).await? else { return Ok(Verdict::Gone) };
            sidecar = changed;
        }
        if sidecar.image() == image {
            return Ok(Verdict::Current);
        }

        let state_version = match self.restart_status(&sidecar).await? {
            None => return Ok(Verdict::Replace("its sidecar is older than release 0.6.0".to_owned())),
            Some(RestartStatus { obstacle: Some(obstacle), .. }) => return Ok(Verdict::Replace(obstacle)),
            Some(status) => status.state_version,
        };

        // Admission may reject the image, or replace it by that of a mirror.
        let admitted = self.patch(&sidecar, image, None, PatchParams::default().dry_run()).await?;
        if admitted.image() == sidecar.image() {
            return Ok(Verdict::Skip(format!("admission turns the image into the present one, {}", sidecar.image())));
        }
        self.check_image(&sidecar, admitted.image(), state_version).await?;

        let Some(sidecar) = self.until_dispensable(&sidecar).await? else { return Ok(Verdict::Gone) };
        let change = Change::begin(&sidecar);
        let changing = self.begin(&sidecar, image, &change).await?;

        Ok(if self.complete(changing, change).await?.is_some() { Verdict::Current } else { Verdict::Gone })
    }

    /// Waits until the pod's workload and its budgets can do without it. They lag behind the last pod's return.
    async fn until_dispensable(&self, sidecar: &Sidecar) -> Result<Option<Sidecar>> {
        let deadline = Instant::now() + self.flags.timeout;
        let mut reported = None;
        loop {
            let neighbours = Neighbours::read(self.cluster, Some(sidecar.namespace())).await?;
            let Some(current) = self.refresh(sidecar).await? else { return Ok(None) };
            if Change::of(&current).is_some() {
                return Err(Error::new("another run of this command is changing it"));
            }
            let Some(objection) = neighbours.objection(&current, self.flags.include_single, Moment::Now) else {
                return Ok(Some(current));
            };

            if Instant::now() >= deadline {
                return Err(Error::new(format!("timed out: {objection}")));
            }
            if reported.replace(objection.clone()).as_ref() != Some(&objection) {
                self.note(&format!("  waiting: {objection}"));
            }
            sleep(LIST_INTERVAL).await;
        }
    }

    /// Announces the restart to the sidecar, and then has the kubelet carry it out.
    async fn begin(&self, sidecar: &Sidecar, image: &str, change: &Change) -> Result<Sidecar> {
        if let Some(obstacle) = self.announce(sidecar).await?.obstacle {
            return Err(Error::new(format!("its sidecar cannot restart alone: {obstacle}")));
        }

        let patched = self.patch(sidecar, image, Some(change), PatchParams::default()).await;
        // After any other error the patch may have applied. The announcement expires by itself.
        if patched.as_ref().is_err_and(Error::is_rejection)
            && let Ok(health) = sidecar.connect_to_health_port(self.cluster).await
        {
            let _expires_anyway = health.client.delete(PATH, &[]).await;
        }
        patched
    }

    /// Follows a change to its end. `None` if the pod is deleted meanwhile.
    async fn complete(&self, sidecar: Sidecar, change: Change) -> Result<Option<Sidecar>> {
        if change.failure.is_some() {
            return Err(self.complete_revert(&sidecar, &change).await);
        }

        match self.follow(sidecar, &change).await? {
            End::Gone => Ok(None),
            End::Ready(sidecar) => self.verify(&sidecar, &change).await.map(Some),
            End::Failed(sidecar, cause) => Err(self.revert(&sidecar, &change, &cause).await),
        }
    }

    /// Puts the previous image back. Returns the error that stops the run.
    async fn revert(&self, sidecar: &Sidecar, change: &Change, cause: &str) -> Error {
        let failure = format!("the sidecar of {} did not come up: {cause}", sidecar.image());
        self.note(&format!("  {failure}; putting {} back", change.previous_image));

        // One that has started would otherwise leave the datacenter.
        if sidecar.has_started() {
            let _may_be_hung = timeout(QUERY_LIMIT, self.announce(sidecar)).await;
        }

        let reverted = change.reverted(sidecar, failure.clone());
        match self.patch(sidecar, &change.previous_image, Some(&reverted), PatchParams::default()).await {
            Ok(sidecar) => {
                if !sidecar.has_started() && reverted.container.is_some() {
                    let _may_have_exited = timeout(QUERY_LIMIT, self.give_up_start(&sidecar)).await;
                }
                self.complete_revert(&sidecar, &reverted).await
            }
            Err(error) => Error::new(format!("{failure}; {error}; the pod is down: run this command again")),
        }
    }

    async fn complete_revert(&self, sidecar: &Sidecar, change: &Change) -> Error {
        let previous = &change.previous_image;
        let outcome = match self.follow(sidecar.clone(), change).await {
            Ok(End::Ready(sidecar)) => match self.verify(&sidecar, change).await {
                Ok(_) => format!("it serves again with {previous}, and its application has not restarted"),
                Err(error) => format!("it has {previous} again, but {error}"),
            },
            Ok(End::Gone) => "the pod has been deleted since".to_owned(),
            Ok(End::Failed(_, cause)) => {
                format!("it is not ready with {previous} either: {cause}; see '{}'", sidecar.logs_command())
            }
            Err(error) => format!("{error}; run this command again"),
        };
        Error::new(format!("{}; {outcome}", change.failure.as_deref().unwrap_or_default()))
    }

    async fn follow(&self, mut sidecar: Sidecar, change: &Change) -> Result<End> {
        let deadline = Instant::now() + self.flags.timeout;
        let create_limit = if self.flags.skip_image_check { PULL_LIMIT } else { START_LIMIT };
        let mut create_deadline = None;
        let mut start_deadline = None;
        let mut reported = String::new();
        loop {
            let state = match self.refresh(&sidecar).await {
                Ok(None) => return Ok(End::Gone),
                Ok(Some(current)) => {
                    sidecar = current;
                    match change.progress(&sidecar) {
                        Progress::Done(_) => return Ok(End::Ready(sidecar)),
                        Progress::Failed(cause) => return Ok(End::Failed(sidecar, cause)),
                        Progress::Waiting(state) => state,
                    }
                }
                // Without the pod's status, nothing shows that the image is at fault.
                Err(error) if error.is_forbidden() || Instant::now() >= deadline => return Err(error),
                Err(_) => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            };

            // The status of an init container that has exited with code 0 does not show a failed pull.
            let is_absent = change.failure.is_none() && change.is_between_containers(&sidecar);
            if is_absent && Instant::now() >= *create_deadline.get_or_insert(Instant::now() + create_limit) {
                let cause = format!(
                    "the kubelet has not pulled and started it in {} s; see 'kubectl events -n {} --for pod/{}'",
                    create_limit.as_secs(),
                    sidecar.namespace(),
                    sidecar.pod.name_any()
                );
                return Ok(End::Failed(sidecar, cause));
            }

            let is_starting = change.failure.is_none() && change.has_new_container(&sidecar) && !sidecar.is_ready();
            let is_late = is_starting && Instant::now() >= *start_deadline.get_or_insert(Instant::now() + START_LIMIT);
            if Instant::now() >= deadline && !change.has_new_container(&sidecar) {
                return Ok(End::Failed(
                    sidecar,
                    "the kubelet has not replaced the container; it must be 1.32 or later".into(),
                ));
            }
            if is_late || Instant::now() >= deadline {
                return Ok(End::Failed(sidecar, format!("timed out while {state}")));
            }

            if state != reported {
                self.note(&format!("  {state}"));
                reported = state;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends a change whose pod is ready. Fails if the pod has lost anything by it.
    async fn verify(&self, sidecar: &Sidecar, change: &Change) -> Result<Sidecar> {
        let has_resumed = self.restart_status(sidecar).await?.is_some_and(|status| status.has_resumed);
        self.until_in_service(sidecar).await?;
        let finished = self.patch(sidecar, sidecar.image(), None, PatchParams::default()).await?;

        let restarted = change.restarted_applications(&finished.pod);
        if !restarted.is_empty() {
            return Err(Error::new(format!("its container {} has restarted meanwhile", restarted.join(" and "))));
        }

        let has_restarted = sidecar.state().map(|status| status.restart_count) != change.restarts.get(SIDECAR).copied();
        if has_restarted && !has_resumed {
            return Err(Error::new(format!(
                "its sidecar has started without the saved state, so locks and registrations may be lost; see '{}'",
                sidecar.logs_command()
            )));
        }
        Ok(finished)
    }

    /// Waits until the catalog has learnt that the pod is ready, so that it can take the next pod's callers.
    async fn until_in_service(&self, sidecar: &Sidecar) -> Result<()> {
        let name = sidecar.pod.name_any();
        let path = format!("/v1/health/node/{name}.{}", sidecar.namespace());
        let remote =
            Remote { namespace: sidecar.namespace().into(), pods: Pods::Named(name), port: sidecar.http_port() };
        let agent = Servers::connect_to(self.cluster, remote, None).await?;

        let deadline = Instant::now() + self.flags.timeout;
        loop {
            sleep(SETTLE).await;
            let Ok(Ok(checks)) = timeout(QUERY_LIMIT, agent.get::<Vec<CatalogCheck>>(&path, &[])).await else {
                // Without servers, the callers have not learnt that it was away either.
                self.note("  warning: the sidecar reaches no server");
                return Ok(());
            };

            let follows_readiness = |id: &str| id == POD_READY_CHECK || id.starts_with(READINESS_CHECK);
            let Some(critical) = checks.iter().find(|check| follows_readiness(&check.id) && check.status == "critical")
            else {
                return Ok(());
            };
            if Instant::now() >= deadline {
                let id = &critical.id;
                return Err(Error::new(format!(
                    "it is ready, but its check {id} stays critical; see 'kubectl lictor doctor'"
                )));
            }
        }
    }

    /// `None` for a sidecar of release 0.5.0 or earlier.
    async fn restart_status(&self, sidecar: &Sidecar) -> Result<Option<RestartStatus>> {
        sidecar.connect_to_health_port(self.cluster).await?.find(PATH, &[]).await
    }

    async fn announce(&self, sidecar: &Sidecar) -> Result<RestartStatus> {
        let health = sidecar.connect_to_health_port(self.cluster).await?;
        let response = health.client.put_bytes(PATH, &[], Default::default()).await;
        let body = response.map_err(servers::failed("announce the restart"))?;
        serde_json::from_slice(&body).map_err(Error::during("read the sidecar's response"))
    }

    /// Makes a sidecar exit that has not started. The kubelet would otherwise wait for its startup probe to fail.
    async fn give_up_start(&self, sidecar: &Sidecar) -> Result<()> {
        let health = sidecar.connect_to_health_port(self.cluster).await?;
        health.client.post_json(PATH, &[], &()).await.map(drop).map_err(servers::failed("end the sidecar"))
    }

    /// Sets the sidecar's image, and sets or removes the record of its change.
    async fn patch(
        &self,
        sidecar: &Sidecar,
        image: &str,
        change: Option<&Change>,
        params: PatchParams,
    ) -> Result<Sidecar> {
        let annotations = json!({ ANNOTATION: change.map(|change| change.annotation(sidecar)) });
        // The UID cannot change, so the patch fails for a StatefulSet's next pod.
        let patch = json!({
            "metadata": { "uid": sidecar.pod.uid(), "annotations": annotations },
            "spec": { "initContainers": [{ "name": SIDECAR, "image": image }] },
        });

        let params = PatchParams { field_manager: Some(FILE_NAME.to_owned()), ..params };
        let patched = self.pods(sidecar).patch(&sidecar.pod.name_any(), &params, &Patch::Strategic(patch)).await;
        let pod = patched.map_err(Error::during(format!("patch pod {sidecar}")))?;
        Sidecar::of(pod).ok_or_else(|| Error::new(format!("pod {sidecar} has no sidecar any more")))
    }
}
