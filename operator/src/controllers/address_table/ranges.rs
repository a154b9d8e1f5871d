//! Discovers the cluster's Service and pod address ranges.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client};
use lictor_runtime::{Backoff, Cidr};
use lictor_types::address_table::Header;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::k8s::cache::Cache;
use crate::k8s::cache::nodes::CachedNode;
use crate::supervisor::Reconciles;

/// Interval between two discoveries of the Service ranges.
const INTERVAL: Duration = Duration::from_secs(60);
/// Between failed discoveries.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(5) };
const DISCOVERY_LIMIT: Duration = Duration::from_secs(60);
/// One reserved address per family, which is in no Service range. It is only named in a dry run, never dialled.
const OUTSIDE_ADDRESSES: [(&str, &str); 2] = [("IPv4", "192.0.2.1"), ("IPv6", "100::1")];

#[derive(Debug, thiserror::Error)]
enum DiscoveryError {
    #[error("failed to read the cluster's address ranges, which transparent pods need")]
    Kubernetes(#[from] kube::Error),
    #[error("the API server lists no ServiceCIDR, and names no range when it rejects a ClusterIP: {0}")]
    NoServiceRange(String),
    #[error("timed out after {DISCOVERY_LIMIT:?}")]
    TimedOut,
}

/// Keeps `header` current. `namespace` is one in which the operator may create Services. Never returns.
pub(super) async fn run(
    client: &Client,
    namespace: &str,
    nodes: &Cache<CachedNode>,
    header: &watch::Sender<Option<Header>>,
) {
    let (discovered, mut services) = watch::channel(None);
    let discover = || async {
        let ranges = timeout(DISCOVERY_LIMIT, service_ranges(client, namespace)).await;
        discovered.send_replace(Some(ranges.map_err(|_| DiscoveryError::TimedOut)??));
        Ok::<_, DiscoveryError>(())
    };

    let publish = async {
        let mut node_changes = nodes.changes();
        loop {
            if let (Some(service_ranges), Some(nodes)) = (services.borrow_and_update().clone(), nodes.listed()) {
                let pod_ranges = nodes.iter().flat_map(|node| node.pod_ranges.clone()).collect();
                let observed = Header { service_ranges, pod_ranges };
                header.send_if_modified(|header| header.replace(observed.clone()) != Some(observed));
            }

            tokio::select! {
                () = node_changes.next() => {}
                // Cannot fail: this function owns the sender.
                _ = services.changed() => {}
            }
        }
    };

    let reconciles = Reconciles::of_cluster("address ranges", BACKOFF);
    tokio::join!(reconciles.repeat(INTERVAL, discover), publish);
}

async fn service_ranges(client: &Client, namespace: &str) -> Result<Vec<String>, DiscoveryError> {
    let listed = match Api::<ServiceCIDR>::all(client.clone()).list(&ListParams::default()).await {
        Ok(list) => list.items,
        // Before Kubernetes 1.33.
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    let mut ranges: Vec<String> = listed.into_iter().filter_map(|it| it.spec?.cidrs).flatten().collect();
    if !ranges.is_empty() {
        return Ok(ranges);
    }
    let (services, mut messages) = (Api::<Service>::namespaced(client.clone(), namespace), Vec::new());
    for (family, address) in OUTSIDE_ADDRESSES {
        let spec = ServiceSpec {
            cluster_ip: Some(address.into()),
            ip_families: Some(vec![family.into()]),
            ports: Some(vec![ServicePort { port: 1, ..ServicePort::default() }]),
            ..ServiceSpec::default()
        };
        let metadata = ObjectMeta { name: Some("lictor-range-probe".into()), ..ObjectMeta::default() };
        let probe = Service { metadata, spec: Some(spec), status: None };
        match services.create(&PostParams { dry_run: true, ..PostParams::default() }, &probe).await {
            Err(kube::Error::Api(status)) => messages.push(status.message.clone()),
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
    }
    ranges.extend(messages.iter().filter_map(|message| range_in(message)));
    if ranges.is_empty() { Err(DiscoveryError::NoServiceRange(messages.join("; "))) } else { Ok(ranges) }
}

/// The Service range that the API server names when it rejects a ClusterIP outside it.
pub(super) fn range_in(message: &str) -> Option<String> {
    let range = message.split_once("The range of valid IPs is ")?.1.split_whitespace().next()?;
    range.parse::<Cidr>().is_ok().then(|| range.to_owned())
}
