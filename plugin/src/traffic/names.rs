//! The services that a user names, and the workloads at the addresses of peers without a sidecar.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_client::{Client, encode_path};
use lictor_types::namespaced::join;
use lictor_types::traffic::{Row, Table};
use serde::de::IgnoredAny;

use super::fetch;
use crate::cluster::{Cluster, list};
use crate::naming::Scope;
use crate::sidecar::{UNFINISHED, workload};
use crate::{Result, servers};

/// Maximum addresses of one table that are looked up, with a request each.
pub(super) const LOOKUPS_MAX: usize = 32;

/// The mesh name of the service that the user has written, if it has an instance or had calls in the last day.
pub(crate) async fn resolve(client: &Client, scope: Option<Scope<'_>>, written: &str) -> Result<Option<String>> {
    let namespaced = written.split_once('.').map(|(name, namespace)| join(namespace, name));
    let candidates = [scope.map(|scope| scope.parse(written)), Some(written.to_owned()), namespaced];
    for name in candidates.into_iter().flatten() {
        // Traffic first, because it needs no leader.
        if !fetch(client, &[("service", &name), ("window", "24h")]).await?.rows.is_empty() {
            return Ok(Some(name));
        }
        for endpoint in ["service", "connect"] {
            let path = format!("/v1/catalog/{endpoint}/{}", encode_path(&name));
            let read = client.find_json::<Vec<IgnoredAny>>(&path, &[("stale", "")]).await;
            if read.map_err(servers::failed("read the catalog"))?.0.is_some_and(|instances| !instances.is_empty()) {
                return Ok(Some(name));
            }
        }
    }
    Ok(None)
}

/// Replaces the addresses of the pods that the user may list by their workloads.
pub(super) async fn name_addresses(cluster: &Cluster, table: &mut Table) {
    let mut lookups = 0;
    // A host outside the cluster is no pod.
    let rows = table.rows.iter_mut().filter(|row| row.destination.as_ref().is_none_or(|end| end.host.is_empty()));
    for Row { addresses, .. } in rows {
        lookups += addresses.len();
        if lookups > LOOKUPS_MAX {
            return;
        }
        let named = addresses
            .iter()
            .map(async |address| pod_at(cluster, address).await.map_or_else(|| address.clone(), |pod| describe(&pod)));
        *addresses = join_all(named).await.into_iter().collect();
    }
}

/// `KIND/NAME.NAMESPACE`, of the pod's workload if it has one.
pub(super) fn describe(pod: &Pod) -> String {
    let workload = workload(pod).unwrap_or_else(|| format!("pod/{}", pod.name_any()));
    format!("{workload}.{}", pod.namespace().unwrap_or_default())
}

/// The pod that has this address. `None` after any failure too.
pub(super) async fn pod_at(cluster: &Cluster, address: &str) -> Option<Pod> {
    let ip: IpAddr = address.parse().or_else(|_| address.parse::<SocketAddr>().map(|it| it.ip())).ok()?;
    let params = ListParams::default().fields(&format!("status.podIP={ip},{UNFINISHED}"));
    let pods = match list(&Api::<Pod>::all(cluster.client.clone()), params.clone(), "pods").await {
        Err(error) if error.is_forbidden() => {
            list(&Api::namespaced(cluster.client.clone(), cluster.namespace()), params, "pods").await
        }
        listed => listed,
    };
    pods.ok()?.into_iter().find(|pod| crate::pods::has_own_address(pod, ip))
}
