//! `release`: deletes a namespace's claim on a service name.

use clap::Args;
use lictor_client::encode_path;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cluster::{Cluster, Consent};
use crate::output::{counted, suggestion};
use crate::servers::{self, Servers};
use crate::{Error, Report, Result};

const CLAIMS: &str = "/v1/operator/service-claims";

#[derive(Args)]
pub(crate) struct Flags {
    /// The service name.
    service: String,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Claim {
    service: String,
    namespace: String,
}

pub(crate) async fn run(cluster: &Cluster, Flags { service, consent }: Flags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    let servers = Servers::connect(cluster, &datacenter).await?;
    let claims: Option<Vec<Claim>> = servers.find(CLAIMS, &[]).await?;
    let claims = claims.ok_or_else(|| Error::new("servers of release 0.1.0 cannot release a name: upgrade them"))?;
    let Some(Claim { service, namespace }) = claims.iter().find(|it| it.service.eq_ignore_ascii_case(&service)) else {
        let hint = suggestion(&service, claims.iter().map(|claim| claim.service.as_str()));
        return Err(Error::new(format!("no namespace has claimed {service} in datacenter {datacenter}{hint}")));
    };
    let instances: Vec<IgnoredAny> = servers.get(&format!("/v1/catalog/service/{}", encode_path(service)), &[]).await?;
    let mut consequence = format!(
        "This takes the name {service} from namespace {namespace}. The next namespace whose pod logs in as {service} gets \
         its identity, and every call that intentions allow it."
    );
    if !instances.is_empty() {
        let running = counted(instances.len(), "instance");
        consequence +=
            &format!("\nIt still has {running}. Their identity stays, and a login of theirs claims the name again.");
    }
    cluster.confirm(consent, &consequence)?;
    // With the owner, the release cannot hit a claim that was made after the confirmation prompt.
    let released = servers.client.delete(&format!("{CLAIMS}/{}", encode_path(service)), &[("owner", namespace)]).await;
    released.map_err(servers::failed(&format!("release {service}")))?;
    Ok(Report::text(format!("Released {service} from namespace {namespace}.")))
}
