//! What an adoption would do, and what prevents it. It changes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::agent::{Agent, each};
use super::catalog_sync::CatalogSync;
use super::configuration::Configuration;
use super::contents::{Contents, Kind};
use super::objects::Objects;
use super::running::{Member, Running};
use super::snapshot::{Inspection, Snapshot};
use super::{
    Adoption, callers, controllers, gitops, locks, obstacles, overrides, record, registrations, release, replaced,
    restart, server_names,
};
use crate::cluster::list;
use crate::output::counted;
use crate::servers::Servers;
use crate::{Report, Result};

/// The target ports of a Service that Lictor serves, or that only Consul's agents used.
const KNOWN_PORTS: [&str; 10] = ["8300", "8301", "8302", "8500", "8501", "8600", "http", "https", "dns-tcp", "dns-udp"];
/// Even `connectInject.enabled` is part of the agents' pod template, and their data is in an `emptyDir` by default.
const REPLACED_AGENTS: &str = "Warning: an upgrade of the release can replace its node agents, which then lose their \
    registered services. Set client.updateStrategy to \"type: OnDelete\" in the same upgrade. Where an agent must be \
    replaced, have its programs register again.";

#[derive(Default)]
pub(super) struct Plan {
    /// Each with its heading.
    sections: Vec<(&'static str, Vec<String>)>,
    findings: Findings,
    has_node_agents: bool,
    pub objects: Objects,
    pub lock_wait: Duration,
}

#[derive(Default)]
pub(super) struct Findings {
    /// What a client can notice afterwards.
    pub differences: BTreeSet<String>,
    /// What prevents the adoption, each with its fix.
    pub obstacles: BTreeSet<String>,
}

impl Plan {
    pub(super) async fn new(adoption: &Adoption<'_>) -> Result<Self> {
        let Adoption { cluster, datacenter, release, .. } = adoption;
        datacenter.require_active()?;

        let pods = release.pods(cluster).await?;
        let mut plan = Self { has_node_agents: release.node_agents.is_some(), ..Self::default() };
        plan.refuse(obstacles::of_pods(release, &pods));
        if !datacenter.is_observed || !datacenter.holds("Ready") {
            plan.refuse([format!("datacenter {datacenter} is not ready: {}", datacenter.message("Ready"))]);
        }
        if plan.is_blocked() {
            return Ok(plan);
        }

        if !adoption.flags.ignore_network_policies {
            let api = Api::<NetworkPolicy>::all(cluster.client.clone());
            let policies = list(&api, ListParams::default(), "NetworkPolicies").await?;
            plan.refuse(obstacles::of_policies(&policies, &pods, &datacenter.names.labels()));
        }

        let agents = Agent::all(adoption).await?;
        let configs = each(&agents, Agent::config).await?;
        let services = release.services(cluster).await?;
        plan.refuse(overrides::obstacles(&agents).await?);
        plan.add_consul(adoption, &agents, &configs, &services).await?;

        let all_pods = list(&Api::<Pod>::all(cluster.client.clone()), ListParams::default(), "pods").await?;
        plan.refuse(obstacles::of_selectors(&services, &pods, &restart::server_pods(adoption).await?));

        let mut callers = Vec::from_iter(callers::find(adoption, &agents, &services, &all_pods).await?);
        callers.push("Clients of DNS are not seen, nor those whose address is in a Secret or an image.".to_owned());
        plan.sections.push(("Callers", callers));

        let configuration = Configuration::read(adoption, &agents, &mut plan.findings).await?;
        plan.sections.push(("Configuration, for which Lictor's servers restart", configuration.lines.clone()));

        let contents = plan.add_import(adoption, &agents).await?;
        plan.add_server_names(adoption, &configs[..release.replicas()], &contents);

        let deployments = controllers::deployments(adoption).await?;
        controllers::review(&deployments, &all_pods, &mut plan.findings);
        CatalogSync::find(&deployments).review(datacenter, &contents, &mut plan.findings);

        plan.add_interruptions(&agents, &services);
        plan.add_removal(adoption, &services, &all_pods).await?;
        plan.add_commits(adoption, &configuration).await?;
        Ok(plan)
    }

    pub(super) fn is_blocked(&self) -> bool {
        !self.findings.obstacles.is_empty()
    }

    /// Also for a run with `--yes`, whose user may not have read the plan.
    pub(super) fn differences(&self) -> Vec<String> {
        section("Different afterwards", &self.findings.differences)
    }

    pub(super) fn report(&self) -> Report {
        let mut lines = Vec::from_iter(self.sections.iter().flat_map(|(heading, items)| section(heading, items)));
        lines.extend(self.differences());
        lines.extend(section("Do this first", &self.findings.obstacles));

        if self.is_blocked() {
            if self.has_node_agents {
                lines.push(REPLACED_AGENTS.to_owned());
            }
            lines.extend(self.objects.unprotected_definitions());
            lines.push("Nothing was changed.".to_owned());
            return Report::text(lines.join("\n")).with_code(2);
        }
        lines.push("Nothing was changed. Add --yes to carry this out.".to_owned());
        Report::text(lines.join("\n"))
    }

    fn refuse(&mut self, obstacles: impl IntoIterator<Item = String>) {
        self.findings.obstacles.extend(obstacles);
    }

    async fn add_consul(
        &mut self,
        adoption: &Adoption<'_>,
        agents: &[Agent],
        configs: &[Running],
        services: &[Service],
    ) -> Result<()> {
        let Adoption { datacenter, release, .. } = adoption;
        let consul = Agent::server(agents)?;
        let members: Vec<Member> = consul.get("/v1/agent/members").await?;
        let datacenters: Vec<String> = consul.get("/v1/catalog/datacenters").await?;

        let config = &configs[0];
        self.refuse(obstacles::of_members(&members, configs, &datacenters));
        self.refuse(obstacles::of_settings(datacenter, config));
        self.refuse(obstacles::of_services(datacenter, release, services, config));

        for (agent, own) in agents.iter().zip(configs) {
            // Lictor's servers decide every request, so all agents have their policy.
            if config.allows_by_default() && !own.allows_by_default() {
                self.refuse([format!(
                    "pod {} denies by default, unlike the servers: give all one policy",
                    agent.name()
                )]);
            } else if own.allows_by_default() != config.allows_by_default() {
                self.findings.differences.insert("/v1/agent at the nodes needs a token, as at the servers".to_owned());
            }
        }

        let servers = agents.iter().filter(|agent| agent.is_server()).count();
        let mut lines = vec![format!(
            "the release {} with Consul {}: {}, {}, ACLs {}",
            release.name,
            config.version,
            counted(servers, "server"),
            counted(agents.len() - servers, "node agent"),
            if config.has_acls() { "on" } else { "off" }
        )];

        for service in services {
            let name = service.name_any();
            let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()).filter(|ip| *ip != "None");
            lines.push(format!("Service {name} ({}), which will lead to Lictor", address.unwrap_or("headless")));

            for port in release::target_ports(service).filter(|port| !KNOWN_PORTS.contains(&port.as_str())) {
                self.findings.differences.insert(format!("port {port} behind Service {name} is closed"));
            }
        }

        self.sections.push(("Found", lines));
        Ok(())
    }

    /// Returns what Consul stores.
    async fn add_import(&mut self, adoption: &Adoption<'_>, agents: &[Agent]) -> Result<Contents> {
        let Adoption { cluster, datacenter, flags, .. } = adoption;
        let consul = Agent::leader(agents).await?;
        let snapshot = Snapshot::save("Consul", &consul.client).await?;
        let (Inspection { restore: mut lines, obstacles, stats }, contents) =
            tokio::try_join!(snapshot.inspect(), Contents::from_consul(&snapshot, &consul.client))?;
        self.refuse(obstacles.iter().map(|row| format!("change in Consul what cannot be imported: {row}")));

        // Old releases of Consul save only the first.
        let saved = stats.iter().find(|section| section.name == "ACLAuthMethod").map_or(0, |section| section.count);
        let listed = contents.count(Kind::AuthMethod);
        if saved < listed {
            let fix = "upgrade Consul, or delete the others and create them again after the adoption";
            self.refuse([format!("Consul's snapshot has only {saved} of its {listed} auth methods: {fix}")]);
        }

        if let Some(name) = &contents.mesh_service {
            self.refuse([format!("Consul has a mesh ({name}): follow \"Replace consul-k8s\" in the manual instead")]);
        }

        let all = each(agents, registrations::read).await?;
        self.refuse(each(all.iter().zip(agents), |(of_agent, agent)| of_agent.obstacles(agent)).await?.concat());
        self.refuse(record::require_room(&all).err().map(|error| error.to_string()));

        let count = all.iter().flat_map(|of_agent| of_agent.ids()).count();
        lines.push(format!("Registered again with Lictor's agents: {count} services and checks"));

        match locks::wait(&contents.holders, flags.lock_wait) {
            Ok(wait) => self.lock_wait = wait,
            Err(error) => self.refuse([error.to_string()]),
        }

        let own = replaced::describe(&Servers::connect(cluster, datacenter).await?).await?;
        if !own.is_empty() {
            if flags.replace {
                lines.push(format!("Deleted from {datacenter}: {own}"));
            } else {
                self.refuse([format!(
                    "the import would delete what {datacenter} has ({own}): allow that with --replace"
                )]);
            }
        }

        self.sections.push(("Import", lines));
        Ok(contents)
    }

    fn add_server_names(&mut self, adoption: &Adoption<'_>, servers: &[Running], contents: &Contents) {
        let old = adoption.release.servers.name_any();
        let new = adoption.datacenter.names.server();
        self.findings.differences.insert(format!(
            "the servers are named {new}-N and have other addresses; names such as {old}-0.{old} stop resolving"
        ));

        let successors = (0..adoption.datacenter.spec.servers.replicas).map(|ordinal| format!("{new}-{ordinal}"));
        let renamed = Vec::from_iter(servers.iter().cycle().map(|server| server.node_name.clone()).zip(successors));
        let allows_by_default = servers.iter().all(Running::allows_by_default);
        server_names::review(&contents.policies, &renamed, allows_by_default, &mut self.findings);
    }

    fn add_interruptions(&mut self, agents: &[Agent], services: &[Service]) {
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
            lines.push(format!("Clients of {name} also wait for their DNS cache."));
        }

        self.sections.push(("Interrupted", lines));
    }

    async fn add_removal(&mut self, adoption: &Adoption<'_>, services: &[Service], all_pods: &[Pod]) -> Result<()> {
        let release = &adoption.release;
        self.objects = Objects::read(adoption, services, all_pods).await?;
        let mut lines = self.objects.lines();

        let retention =
            release.servers.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
        if retention.is_some_and(|policy| policy.when_deleted.as_deref() == Some("Delete")) {
            lines.push("Deleted: the servers' volumes, by their persistentVolumeClaimRetentionPolicy".to_owned());
        }

        self.sections.push(("When you remove Consul", lines));
        Ok(())
    }

    async fn add_commits(&mut self, adoption: &Adoption<'_>, configuration: &Configuration) -> Result<()> {
        let Adoption { cluster, datacenter, release, .. } = adoption;
        let mut commits = BTreeSet::new();

        let of_consul = gitops::controllers_of(cluster, "StatefulSet", &release.servers.metadata).await?;
        for controller in &of_consul {
            commits.insert(format!(
                "Remove Consul from {}, as in \"Remove Consul\", before you resume it.",
                controller.name
            ));
        }

        let mut patch = configuration.patch(datacenter);
        if release.node_agents.is_some() {
            patch.get_or_insert_default()["nodeAgents"]["enabled"] = true.into();
        }

        let mut of_lictor = Vec::new();
        if let Some(patch) = patch {
            of_lictor =
                gitops::controllers_of(cluster, "ConsulDatacenter", &adoption.read_datacenter().await?.metadata)
                    .await?;
            commits.insert(format!("Merge this into the spec, where the ConsulDatacenter is defined: {patch}"));
        }

        for controller in of_consul.into_iter().chain(of_lictor) {
            if let Some(command) = controller.suspend {
                self.refuse([format!("{} would revert the switch: {command}", controller.name)]);
            }
        }

        self.sections.push(("Commit afterwards", commits.into_iter().collect()));
        Ok(())
    }
}

/// Without items it has no heading either.
fn section<'a>(heading: &str, items: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let mut lines = Vec::from_iter(items.into_iter().map(|item| format!("  {item}")));
    if !lines.is_empty() {
        lines.insert(0, format!("{heading}:"));
    }
    lines
}
