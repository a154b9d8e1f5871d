//! Checks the Services that `adopt` has switched.

use k8s_openapi::api::core::v1::Service;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::Result;
use crate::adopt::is_reverted;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::output::some_of;

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    let api = Api::<Service>::namespaced(cluster.client.clone(), &datacenter.names.namespace);
    let mut services = list(&api, ListParams::default(), "Services").await?;

    services.retain(|service| is_reverted(service, &datacenter.names));
    if services.is_empty() {
        return Ok(Vec::new());
    }

    let message = format!(
        "these Services no longer lead to {datacenter}: {}",
        some_of(services.iter().map(ResourceExt::name_any))
    );
    let fix = "switch them again, and stop whatever upgrades Consul's release";
    Ok(vec![Check::failed("adoption", message, fix).with_command(datacenter.command("adopt --yes"))])
}
