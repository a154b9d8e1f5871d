//! Starts the tasks that update a pod's checks, once its services are registered.

use std::sync::Arc;

use lictor_proxy::inbound::{Inbound, Phase};
use tokio::sync::watch;

use super::{Member, Shared};
use crate::pod::port_health::{ListeningPorts, ServicePorts};
use crate::pod::readiness;

impl Shared {
    /// `inbounds` has one entry per service. Without `listening`, the agent runs the ports' checks.
    pub(super) fn run_checks(
        self: &Arc<Self>,
        member: &Member,
        inbounds: Vec<Inbound>,
        listening: Option<Arc<ListeningPorts>>,
    ) {
        let local = &member.agent.local;
        let registrations = &member.registrations;
        let tasks = &self.background_tasks;

        if let Some(readiness) = self.pod.config.readiness.clone() {
            tasks.spawn(readiness::run(readiness, self.prober(), registrations.readiness_checks(local)));
        }

        let Some(listening) = listening else { return };
        let mut services = Vec::new();
        let mut reports = Vec::new();
        for (spec, inbound) in self.settings.services.iter().zip(inbounds) {
            // A pure client has no port to check.
            if inbound.main_port == 0 && !inbound.ports.accepts_any {
                continue;
            }

            let (publisher, ports) = watch::channel(ServicePorts::default());
            if inbound.main_port == 0 {
                tasks.spawn(Arc::clone(self).register_with_first_port(ports.clone()));
            }
            if let Some(checks) = registrations.port_checks(local, spec) {
                reports.push(checks.report(ports, ServicePorts::evaluate));
            }
            services.push((inbound, publisher));
        }

        if !services.is_empty() {
            // A check that saw no port yet would fail, and so take a restarted sidecar's services out of the catalog's results.
            listening.publish(&services);
            tasks.spawn(listening.follow(services));
        }
        for report in reports {
            tasks.spawn(report);
        }
    }

    /// Registers the proxy of a service without a port once a Service selects the pod, unless the drain has begun.
    async fn register_with_first_port(self: Arc<Self>, mut ports: watch::Receiver<ServicePorts>) {
        let registering = async {
            let has_port = ports.wait_for(|ports| !ports.is_empty()).await.is_ok();
            if has_port && let Some(member) = self.member.get() {
                member.registrations.register_late_proxy(&member.agent.local, &member.watcher).await;
            }
        };

        tokio::select! {
            biased;
            () = self.drain.reached(Phase::Leaving) => {}
            () = registering => {}
        }
    }
}
