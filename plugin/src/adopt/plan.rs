//! What an adoption would do, and what prevents it. It changes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::Value;

use super::agent::{Agent, each};
use super::contents::{Contents, string};
use super::snapshot::{Inspection, Snapshot};
use super::{Adoption, callers, definitions, gitops, locks, obstacles, overrides, registrations, replaced};
use crate::cluster::list;
use crate::output::{counted, some_of};
use crate::servers::Servers;
use crate::{Error, Report, Result};

/// Even `connectInject.enabled` is part of the agents' pod template, and their data is in an `emptyDir` by default.
const REPLACED_AGENTS: &str = "Warning: an upgrade of the release can replace its node agents, which then lose their \
    registered services. Set client.updateStrategy to \"type: OnDelete\" in the same upgrade. Where an agent must be \
    replaced, have its programs register again.";

#[derive(Default)]
pub(super) struct Plan {
    /// Each with its heading.
    sections: Vec<(&'static str, Vec<String>)>,
    obstacles: Vec<String>,
    has_mesh: bool,
    has_node_agents: bool,
    pub lock_wait: Duration,
}

impl Plan {
    pub(super) async fn new(adoption: &Adoption<'_>) -> Result<Self> {
        let Adoption { cluster, datacenter, release, .. } = adoption;
        datacenter.require_active()?;

        let pods = release.pods(cluster).await?;
        let mut plan = Self { obstacles: obstacles::of_pods(release, &pods), ..Self::default() };
        plan.obstacles.extend(obstacles::of_node_agents(&pods));
        plan.has_node_agents = release.node_agents.is_some();
        if !datacenter.is_observed || !datacenter.holds("Ready") {
            plan.obstacles.push(format!("datacenter {datacenter} is not ready: {}", datacenter.message("Ready")));
        }
        if plan.is_blocked() {
            return Ok(plan);
        }

        let agents = Agent::all(adoption).await?;
        let services = release.services(cluster).await?;
        plan.obstacles.extend(obstacles::of_services(datacenter, release, &services));

        if !adoption.flags.ignore_network_policies {
            let api = Api::<NetworkPolicy>::all(cluster.client.clone());
            let policies = list(&api, ListParams::default(), "NetworkPolicies").await?;
            plan.obstacles.extend(obstacles::of_policies(&policies, &pods, &datacenter.names.labels()));
        }

        plan.obstacles.extend(overrides::obstacles(&agents).await?);
        plan.add_consul(adoption, &agents, &services).await?;
        plan.add_import(adoption, &agents).await?;
        plan.add_interruptions(adoption, &agents, &services).await?;
        plan.add_controllers(adoption).await?;
        Ok(plan)
    }

    pub(super) fn is_blocked(&self) -> bool {
        !self.obstacles.is_empty()
    }

    pub(super) fn report(&self) -> Report {
        let mut lines = Vec::new();
        let obstacles = ("Do this first", self.obstacles.clone());

        for (heading, items) in self.sections.iter().chain([&obstacles]).filter(|(_, items)| !items.is_empty()) {
            lines.push(format!("{heading}:"));
            lines.extend(items.iter().map(|item| format!("  {item}")));
        }

        if self.is_blocked() {
            if self.has_node_agents {
                lines.push(REPLACED_AGENTS.to_owned());
            }
            lines.push("Nothing was changed.".to_owned());
            return Report::text(lines.join("\n")).with_code(2);
        }
        lines.push("Nothing was changed. Add --yes to carry this out.".to_owned());
        Report::text(lines.join("\n"))
    }

    async fn add_consul(&mut self, adoption: &Adoption<'_>, agents: &[Agent], services: &[Service]) -> Result<()> {
        let consul = Agent::server(agents)?;
        let configs = each(agents, Agent::config).await?;
        let nodes = configs.iter().map(|config| string(&config["NodeName"]).to_owned()).collect();
        let members: Vec<Value> = consul.get("/v1/agent/members").await?;
        let datacenters: Vec<String> = consul.get("/v1/catalog/datacenters").await?;

        let config = &configs[0];
        self.obstacles.extend(obstacles::of_members(&members, &nodes, &datacenters));
        self.obstacles.extend(obstacles::of_settings(&adoption.datacenter, config));

        let servers = agents.iter().filter(|agent| agent.is_server()).count();
        let found = format!(
            "the release {} with Consul {}: {}, {}, ACLs {}",
            adoption.release.name,
            string(&config["Version"]),
            counted(servers, "server"),
            counted(agents.len() - servers, "node agent"),
            if config["ACLsEnabled"] == true { "on" } else { "off" }
        );
        let address = |service: &Service| {
            let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()).filter(|ip| *ip != "None");
            format!("Service {} ({}), which will lead to Lictor", service.name_any(), address.unwrap_or("headless"))
        };
        self.sections.push(("Found", [found].into_iter().chain(services.iter().map(address)).collect()));

        let mut callers = Vec::from_iter(callers::find(adoption, agents, services).await?);
        callers.push("Clients of DNS are not seen, nor those whose address is in a Secret or an image.".to_owned());
        self.sections.push(("Callers", callers));
        Ok(())
    }

    async fn add_import(&mut self, adoption: &Adoption<'_>, agents: &[Agent]) -> Result<()> {
        let Adoption { cluster, datacenter, flags, .. } = adoption;
        let consul = Agent::leader(agents).await?;
        let snapshot = Snapshot::save("Consul", &consul.client).await?;
        let (Inspection { restore: mut lines, obstacles }, contents) =
            tokio::try_join!(snapshot.inspect(), Contents::from_consul(&snapshot))?;
        self.obstacles.extend(obstacles.iter().map(|row| format!("change in Consul what cannot be imported: {row}")));

        if let Some(name) = &contents.mesh_service {
            self.has_mesh = true;
            self.obstacles
                .push(format!("Consul has a mesh ({name}): follow \"Replace consul-k8s\" in the manual instead"));
        }

        match registrations::read_all(agents).await {
            Ok(all) => {
                let count = all.iter().flat_map(|of_agent| of_agent.ids()).count();
                lines.push(format!("Registered again with Lictor's agents: {count} services and checks"));

                let scripts = Vec::from_iter(all.iter().flat_map(|of_agent| of_agent.scripts()));
                if !scripts.is_empty() {
                    self.obstacles
                        .push(format!("Lictor's agents run no script: replace the checks {}", some_of(scripts)));
                }
            }
            Err(error) => self.obstacles.push(error.to_string()),
        }

        // Consul hides whether an agent has one.
        if consul.config().await?["ACLsEnabled"] == true {
            lines.push("Left out: the agents' default tokens. A request without a token is anonymous.".to_owned());
        }

        match locks::wait(&contents.holders, flags.lock_wait) {
            Ok(wait) => self.lock_wait = wait,
            Err(error) => self.obstacles.push(error.to_string()),
        }

        let own = replaced::describe(&Servers::connect(cluster, datacenter).await?).await?;
        if !own.is_empty() {
            if flags.replace {
                lines.push(format!("Deleted from {datacenter}: {own}"));
            } else {
                self.obstacles
                    .push(format!("the import would delete what {datacenter} has ({own}): allow that with --replace"));
            }
        }

        self.sections.push(("Import", lines));
        Ok(())
    }

    async fn add_interruptions(
        &mut self,
        adoption: &Adoption<'_>,
        agents: &[Agent],
        services: &[Service],
    ) -> Result<()> {
        let Adoption { cluster, release, .. } = adoption;
        let mut lines = vec!["Every request fails from the restart of Consul's pods until the switch.".to_owned()];

        if !self.lock_wait.is_zero() {
            let wait = self.lock_wait.as_secs();
            lines.push(format!(
                "The switch waits {wait} s after that restart, until no holder believes in its old lock."
            ));
        }

        let statuses = agents.iter().filter_map(|agent| agent.pod.status.as_ref()?.container_statuses.as_ref());
        if statuses.flatten().any(|status| status.restart_count > 0) {
            lines
                .push("A kubelet delays a container that has restarted within 10 minutes, by 10 s or more.".to_owned());
        }

        let is_headless =
            |service: &&Service| service.spec.as_ref().is_some_and(|spec| spec.cluster_ip.as_deref() == Some("None"));
        for name in services.iter().filter(is_headless).map(ResourceExt::name_any) {
            lines.push(format!(
                "Clients of {name} also wait for their DNS cache. Names such as {name}-0.{name} stop resolving."
            ));
        }

        let retention =
            release.servers.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
        if retention.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete")) {
            lines.push(
                "Removing Consul later deletes its volumes, by its persistentVolumeClaimRetentionPolicy.".to_owned(),
            );
        }

        let deployments = Api::<Deployment>::namespaced(cluster.client.clone(), &release.namespace);
        let others = list(&deployments, ListParams::default().labels(&release.selector()), "Deployments").await?;
        let unprotected = definitions::obstacle(adoption).await?;
        let may_disable_injector = unprotected.is_none() && !self.has_mesh;
        self.obstacles.extend(unprotected);

        // Without Consul it fails, and its webhook then rejects every new pod, those of Lictor's node agents too.
        if let Some(injector) = others.iter().find(|other| other.name_any().contains("-connect-injector")) {
            let fix = if may_disable_injector {
                "upgrade the release with connectInject.enabled: false"
            } else {
                "leave it until the rest is done, and read the plan again"
            };
            self.obstacles.push(format!("{} needs Consul: {fix}", injector.name_any()));
        } else if !others.is_empty() {
            let names = some_of(others.iter().map(ResourceExt::name_any));
            lines.push(format!("These parts of the release need Consul, and stop working: {names}."));
        }

        self.sections.push(("Interrupted", lines));
        Ok(())
    }

    async fn add_controllers(&mut self, adoption: &Adoption<'_>) -> Result<()> {
        let Adoption { cluster, datacenter, release, .. } = adoption;
        let mut commits = BTreeSet::new();

        let of_consul = gitops::controllers_of(cluster, "StatefulSet", &release.servers.metadata).await?;
        for controller in &of_consul {
            commits.insert(format!(
                "Remove Consul from {}, as in \"Remove Consul\", before you resume it.",
                controller.name
            ));
        }

        // The command changes the datacenter only for its node agents.
        let mut of_lictor = Vec::new();
        if release.node_agents.is_some() {
            let resource = cluster.datacenter_api(&release.namespace).get(&datacenter.names.name).await;
            let resource = resource.map_err(Error::during(format!("read ConsulDatacenter {datacenter}")))?;
            of_lictor = gitops::controllers_of(cluster, "ConsulDatacenter", &resource.metadata).await?;
            commits.insert("Set spec.nodeAgents.enabled: true where the ConsulDatacenter is defined.".to_owned());
        }

        for controller in of_consul.into_iter().chain(of_lictor) {
            if let Some(command) = controller.suspend {
                self.obstacles.push(format!("{} would revert the switch: {command}", controller.name));
            }
        }

        self.sections.push(("Commit afterwards", commits.into_iter().collect()));
        Ok(())
    }
}
