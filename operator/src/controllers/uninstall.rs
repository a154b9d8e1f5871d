//! Makes the operator's Deployment the owner of the Lease and of the webhook's Secret, so that Kubernetes deletes both
//! with it. The operator creates these two objects itself, so Helm does not know them.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use lictor_runtime::Backoff;
use serde_json::json;

use crate::k8s::names::{CERTIFICATE_SECRET, LEASE};
use crate::supervisor::Reconciles;

/// Resync interval. A replica may create the Secret after the leader's first look.
const RESYNC_INTERVAL: Duration = Duration::from_secs(20);
/// Between failed reconciles.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_secs(1), longest: Duration::from_secs(20) };

/// Maintains the owner references. The chart names the Deployment in `LICTOR_DEPLOYMENT`.
pub(super) async fn run(client: Client, namespace: String) {
    let Ok(deployment) = std::env::var("LICTOR_DEPLOYMENT") else { return std::future::pending().await };
    Reconciles::of_cluster("uninstall", BACKOFF)
        .repeat(RESYNC_INTERVAL, || adopt(&client, &namespace, &deployment))
        .await;
}

async fn adopt(client: &Client, namespace: &str, deployment: &str) -> Result<(), kube::Error> {
    let api = |resource: ApiResource| Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
    let resource = ApiResource::erase::<Deployment>(&());
    let owner = api(resource.clone()).get(deployment).await?.owner_ref(&resource);
    for (objects, name) in
        [(api(ApiResource::erase::<Lease>(&())), LEASE), (api(ApiResource::erase::<Secret>(&())), CERTIFICATE_SECRET)]
    {
        if objects.get_opt(name).await?.is_some_and(|object| object.owner_references().is_empty()) {
            let patch = json!({ "metadata": { "ownerReferences": owner.as_slice() } });
            objects.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeApi;

    #[tokio::test]
    async fn deployment_owns_lease_and_secret() {
        let api = FakeApi::default();
        let owned = [
            "/apis/coordination.k8s.io/v1/namespaces/lictor/leases/lictor-operator",
            "/api/v1/namespaces/lictor/secrets/lictor-injector-tls",
        ];
        api.hold(
            "/apis/apps/v1/namespaces/lictor/deployments/op",
            json!({ "metadata": { "name": "op", "uid": "u1" } }),
        );
        owned.iter().for_each(|path| api.hold(path, json!({ "metadata": {} })));
        adopt(&api.client(), "lictor", "op").await.expect("adopted");
        for path in owned {
            let owners = &api.object(path).expect("held")["metadata"]["ownerReferences"];
            assert_eq!(owners, &json!([{ "apiVersion": "apps/v1", "kind": "Deployment", "name": "op", "uid": "u1" }]));
        }
        api.take_writes();
        adopt(&api.client(), "lictor", "op").await.expect("unchanged");
        assert_eq!(api.take_writes(), [""; 0]);
    }
}
