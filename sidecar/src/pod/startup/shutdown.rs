//! The drain and the stop, which undo the start in reverse order.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_proxy::inbound::Phase;
use tokio::time::{Instant, timeout_at};

use super::{Member, Shared, Sidecar};
use crate::pod::admin::Step;
use crate::pod::handover::{Awaited, HANDOVER_LIMIT, Handover, Leaving};
use crate::pod::{callers, drain};

/// How much longer a pod that has callers accepts connections if its application is held. It also covers callers
/// outside the mesh, which follow the Service's endpoints.
const HELD_GRACE: Duration = Duration::from_millis(1500);
/// Timeout for each group of tasks to stop.
const STOP_LIMIT: Duration = Duration::from_secs(2);
/// The time for the leave after a drain that has taken all of its own.
const LEAVE_LIMIT_MIN: Duration = Duration::from_secs(2);

impl Sidecar {
    /// Deregisters, stops accepting inbound connections, and returns once open ones have closed or the drain timeout
    /// expires. Outbound connections are still proxied. A second call waits for the first.
    pub async fn drain(&self) {
        self.shared.may_close.send_replace(true);
        self.shared.drain.begin();
        self.shared.drain.reached(Phase::Drained).await;
    }

    /// Drains, then stops everything in the reverse order of the start, within `limit` and a few seconds for the rest.
    pub async fn stop(self, limit: Duration) {
        let Self { shared, health_tasks, .. } = self;
        let deadline = Instant::now() + limit;

        shared.may_close.send_replace(true);
        shared.drain.begin();
        if timeout_at(deadline, shared.drain.reached(Phase::Drained)).await.is_err() {
            tracing::warn!("shutdown deadline reached while draining; closing open connections");
        }

        let is_restart = shared.restart.is_under_way();
        if is_restart {
            shared.finish_outbound_for_restart().await;
        }
        match &shared.restart.state {
            Some(state) if is_restart => state.prepare_exit(),
            Some(state) => state.mark_left(),
            None => {}
        }

        let mut is_clean = shared.inbound_tasks.stop(STOP_LIMIT).await;
        is_clean &= shared.outbound_tasks.stop(STOP_LIMIT).await;
        is_clean &= shared.background_tasks.stop(STOP_LIMIT).await;

        if let Some(member) = shared.member.get() {
            // Stop anti-entropy first, or it would register the node again.
            member.agent.local.stop(STOP_LIMIT).await;

            if !is_restart {
                shared.leave_datacenter(member, deadline).await;
            }
        }

        let (api, agent) = tokio::join!(shared.api_tasks.stop(STOP_LIMIT), shared.agent_tasks.stop(STOP_LIMIT));
        is_clean &= api && agent;
        is_clean &= health_tasks.stop(STOP_LIMIT).await;
        if !is_clean {
            tracing::warn!("timed out waiting for tasks to stop");
        }
    }
}

impl Shared {
    async fn leave_datacenter(&self, member: &Member, stop_deadline: Instant) {
        let token = member.watcher.token();
        let limit = self.leave_limit(stop_deadline);

        match member.forwarder.leave_as(&token, member.agent.identity.member(), Some(limit)).await {
            Ok(()) => tracing::info!("left the datacenter"),
            Err(error) => tracing::warn!(%error, "graceful leave failed"),
        }
    }

    /// The leave gets what the drain has left of its limit, which ends before the kubelet kills the sidecar.
    fn leave_limit(&self, stop_deadline: Instant) -> Duration {
        let draining_for = self.drain_began.get().map_or(Duration::ZERO, Instant::elapsed);
        let unused = self.settings.drain_limit.saturating_sub(draining_for);

        unused.min(stop_deadline.saturating_duration_since(Instant::now())).max(LEAVE_LIMIT_MIN)
    }

    /// Runs the drain once it is requested.
    pub(super) async fn leave(self: Arc<Self>) {
        let had_call = callers::had_recent_call(&self.metrics.inbound, self.drain.reached(Phase::Leaving)).await;
        let is_called = had_call || self.shutdown_switches.has_full_waits();
        let began = *self.drain_began.get_or_init(Instant::now);
        let has_started = *self.step.borrow() == Step::Started;
        if self.restart.decide(has_started) {
            return self.drain_for_restart().await;
        }

        let limit = self.settings.drain_limit;
        let member = self.member.get();

        // Only a pod has a controller that starts a successor, and a kubelet that stops the sidecar last.
        let is_pod = self.pod.config.readiness.is_some();
        let outlives_application = is_pod && self.pod.gateway.is_none();
        self.listening.expect_exit(limit);

        let handovers = if is_pod { self.handovers() } else { Vec::new() };
        let has_successors = self.await_successors(&handovers, began + HANDOVER_LIMIT.min(limit / 5), is_called).await;
        let stays_registered = !has_successors && self.may_stay_registered(&handovers).await;
        if stays_registered {
            self.serve_as_last_instance(&handovers).await;
        } else if !has_successors {
            tracing::info!("no newer instance is healthy; deregistering anyway");
        }

        // A last instance has released its application already.
        let is_held = self.pod.config.holds_application && !stays_registered;
        self.is_withdrawing.store(true, Ordering::Relaxed);

        let withdraw = async {
            let latest = Instant::now() + HELD_GRACE.min(limit / 10);
            if let Some(member) = member {
                member.registrations.withdraw(&member.agent.local).await;
            }

            // Only in a transparent pod does the sidecar see the callers outside the mesh.
            let may_have_callers = is_called || self.pod.redirect.is_none();
            if is_held && may_have_callers {
                tokio::time::sleep_until(latest).await;
            } else if is_held {
                // At the timeout, the hook still waits for the requests that are open.
                let _ = timeout_at(latest, callers::until_silent(&self.metrics.inbound)).await;
            }
        };

        let grace = match self.pod.gateway {
            // Load balancers follow a gateway's readiness, and are slower than the catalog.
            Some(role) if self.gateway_status.borrow().is_ok() => role.accept_limit,
            _ => drain::GRACE,
        };

        let linger = |is_withdrawn: bool| {
            // Without the servers, only a closed listener moves the callers away before a held application stops.
            let have_callers_left = is_withdrawn && handovers.iter().any(Handover::has_response);
            self.linger(outlives_application && (have_callers_left || !is_held))
        };

        let mut remaining = limit.saturating_sub(began.elapsed());
        // A last instance may have served until the limit, and its application's last bytes are still on their way.
        if stays_registered {
            remaining = remaining.max(drain::FLUSH_LIMIT);
        }

        let inbound = self.metrics.inbound.connections.clone();
        drain::run(self.drain.clone(), withdraw, linger, inbound, grace, remaining).await;
    }

    /// One for each service that mesh callers can select.
    fn handovers(&self) -> Vec<Handover<'_>> {
        let Some(member) = self.member.get() else { return Vec::new() };
        let services = self.settings.services.iter().filter(|service| member.registrations.has_proxy(service));

        services.map(|service| Handover::new(&member.watcher, &service.name)).collect()
    }

    /// Waits for the successor in each service, and returns whether all have one.
    async fn await_successors(&self, handovers: &[Handover<'_>], deadline: Instant, is_called: bool) -> bool {
        let config = &self.pod.config;
        let is_gateway = self.pod.gateway.is_some();
        let expects_successor =
            is_gateway || self.shutdown_switches.has_full_waits() || is_called && !config.is_replaced_after_exit;
        let awaited = if expects_successor { Awaited::AnySuccessor } else { Awaited::StartedSuccessor };

        let leaving = Leaving { node: &self.settings.node, is_held: config.holds_application };
        let waits = join_all(handovers.iter().map(|handover| handover.wait(leaving, awaited)));
        timeout_at(deadline, waits).await.is_ok_and(|verdicts| !verdicts.contains(&false))
    }

    /// Whether a pod without a successor keeps its calls while its application shuts down.
    async fn may_stay_registered(&self, handovers: &[Handover<'_>]) -> bool {
        if self.pod.gateway.is_some() || self.shutdown_switches.deregisters_last_instance() {
            return false;
        }

        // An application with a hook of its own serves for as long as that runs.
        if !self.pod.config.holds_application {
            return true;
        }

        // A held application may exit at SIGTERM, so callers that have an alternative must move there first.
        !join_all(handovers.iter().map(Handover::has_no_alternative)).await.contains(&false)
    }

    /// Releases the application, and returns once it has exited, is unhealthy, or is no longer the last instance.
    async fn serve_as_last_instance(&self, handovers: &[Handover<'_>]) {
        tracing::info!("no other instance is healthy; serving until one is, or the application exits");
        self.drain.release();

        let leaving = Leaving { node: &self.settings.node, is_held: false };
        tokio::select! {
            _ = join_all(handovers.iter().map(|handover| handover.wait(leaving, Awaited::AnySuccessor))) => {}
            () = self.until_application_exits() => {}
        }
    }

    async fn linger(&self, stays_open: bool) {
        if stays_open {
            self.drain.release();
            self.until_application_exits().await;
        }
    }

    /// The kubelet signals the sidecar once the other containers have exited, or when the grace period ends.
    async fn until_application_exits(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.may_close.subscribe().wait_for(|may_close| *may_close).await;
    }
}
