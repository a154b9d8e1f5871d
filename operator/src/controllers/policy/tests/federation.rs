//! Policy resources among the datacenters of a federation.

use std::sync::Arc;

use kube::ResourceExt;
use lictor_crds::policy::Kind::{self, Registration, ServiceDefaults, ServiceIntentions};
use serde_json::json;

use super::{ALLOW_WEB, API, STORED, job};
use crate::controllers::policy::owners::CLAIMS;
use crate::controllers::policy::resource::DATACENTER;
use crate::controllers::policy::testing::{Cluster, manifest, parse};

/// The name of the chosen datacenter, or why there is none.
fn datacenter_for(cluster: &Cluster, kind: Kind, id: &str, annotation: Option<&str>) -> String {
    let mut object = manifest(kind, id, "{}");
    if let Some(name) = annotation {
        object["metadata"]["annotations"] = json!({ DATACENTER: name });
    }
    cluster
        .cached
        .datacenter_for(&parse(object))
        .map_or_else(|problem| problem.message, |datacenter| datacenter.name_any())
}

#[tokio::test]
async fn resources_go_to_the_primary_except_for_registrations() {
    let mut cluster = Cluster::federated();
    for (kind, id, annotation, chosen) in [
        (ServiceDefaults, "consul/api", None, "dc1"),
        (ServiceDefaults, "other/api", None, "dc1"),
        (ServiceDefaults, "other/api", Some("dc2"), "dc1"),
        (Registration, "vm", None, "dc1"),
        (Registration, "vm", Some("dc2"), "dc2"),
    ] {
        assert_eq!(datacenter_for(&cluster, kind, id, annotation), chosen, "{id} {annotation:?}");
    }
    // A secondary that the primary does not list is that of a primary in another cluster.
    Arc::make_mut(&mut cluster.cached.datacenters[0]).spec.federation.secondaries.clear();
    assert!(
        datacenter_for(&cluster, ServiceDefaults, "other/api", None).contains("in the cluster of its primary, dc1")
    );
    cluster.cached.datacenters.remove(0);
    assert_eq!(datacenter_for(&cluster, Registration, "vm", None), "dc2");
}

#[tokio::test]
async fn claim_in_a_secondary_protects_the_service_also_while_it_is_down() {
    let (mut cluster, mut job) = (Cluster::federated(), job());
    cluster.servers.seed(&format!("/dc2{CLAIMS}"), json!([{ "Service": "api", "Namespace": "other" }]));
    cluster.apply(ServiceIntentions, "blog/api", ALLOW_WEB);
    cluster.apply(ServiceIntentions, "other/api", ALLOW_WEB);
    assert_eq!(cluster.settle(&mut job).await, [format!("PUT {API}")]);
    for _ in ["up", "down"] {
        cluster.assert_synced(ServiceIntentions, "other/api", STORED);
        cluster.assert_synced(ServiceIntentions, "blog/api", "NotPermitted: service \"api\" belongs to namespace");
        Arc::make_mut(&mut cluster.cached.datacenters[0]).status.as_mut().unwrap().federation.clear();
        assert!(cluster.settle(&mut job).await.is_empty());
    }
}
