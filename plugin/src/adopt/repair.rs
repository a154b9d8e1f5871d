//! After an adoption, finds what an upgrade of the release has reverted, and switches that again.

use kube::ResourceExt;

use super::agent::Agent;
use super::record::Record;
use super::{Adoption, controllers, fence, release, switch};
use crate::{Report, Result};

pub(super) async fn run(adoption: &Adoption<'_>, record: &mut Record) -> Result<Report> {
    let mut faults = Vec::new();
    for name in switch::unswitched(adoption, record).await? {
        faults.push(format!("Service {name} does not lead to Lictor"));
    }
    for deployment in controllers::deployments(adoption).await? {
        if record.controllers.contains_key(&deployment.name_any()) && controllers::replicas(&deployment) > 0 {
            faults.push(format!("Deployment {} runs", deployment.name_any()));
        }
    }
    if switch::runs_consul_agents(adoption) {
        faults.push("Consul's node agents may start".to_owned());
    }

    let open = open_servers(adoption).await?;
    for server in &open {
        faults.push(format!("pod {} has no fence, and Lictor lacks any write that it has accepted", server.name()));
    }

    if faults.is_empty() {
        return Ok(Report::text(adoption.summary()));
    }
    let faults =
        format!("Something has reverted the adoption, as an upgrade of the release does:\n  {}", faults.join("\n  "));
    if !adoption.flags.yes {
        return Ok(Report::text(format!("{faults}\nNothing was changed. Add --yes to repair this.")).with_code(2));
    }

    record.claim(adoption).await?;
    controllers::stop(adoption, &record.controllers).await?;
    switch::services_to_lictor(adoption, record).await?;
    switch::remove_consul_agents(adoption).await?;
    if !open.is_empty() {
        fence::raise(adoption, &fence::prepare(adoption, &open).await?).await?;
    }

    Ok(Report::text(format!("{faults}\nThat is repaired. {}", adoption.summary())))
}

/// A server that does not respond serves no client either.
async fn open_servers(adoption: &Adoption<'_>) -> Result<Vec<Agent>> {
    let mut open = Vec::new();

    for pod in adoption.release.pods(adoption.cluster).await?.into_iter().filter(release::is_server) {
        if let Ok(server) = Agent::connect(adoption, pod, adoption.release.token.clone()).await
            && server.config().await.is_ok_and(|running| !running.is_fenced())
        {
            open.push(server);
        }
    }
    Ok(open)
}
