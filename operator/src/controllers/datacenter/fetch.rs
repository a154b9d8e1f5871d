//! Reads a datacenter's current Kubernetes resources. Requires a client.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use lictor_crds::v1alpha1::ConsulDatacenter;

use crate::k8s::error::ApiError;
use crate::k8s::names::Names;

/// Upper bound on claims and pods per datacenter: five servers, plus headroom for leftovers.
const OBJECTS_MAX: u32 = 50;

/// The current resources of a datacenter.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// The Secrets with keys.
    pub keys: ObservedKeys,
    /// The StatefulSet of the servers.
    pub stateful_set: Option<StatefulSet>,
    /// The server pods.
    pub pods: Vec<Pod>,
    /// Claims of the servers' volumes.
    pub claims: Vec<PersistentVolumeClaim>,
    /// Why the StatefulSet cannot create a pod, such as an admission policy's rejection.
    pub create_failure: Option<String>,
}

/// Each Secret that exists.
#[derive(Clone, Debug, Default)]
pub(super) struct ObservedKeys {
    pub server_ca: Option<ObservedSecret>,
    pub server_tls: Option<ObservedSecret>,
    pub seal_key: Option<ObservedSecret>,
    pub bootstrap_token: Option<ObservedSecret>,
    pub dns_token: Option<ObservedSecret>,
    pub agent_token: Option<ObservedSecret>,
    /// The Secret that `spec.tls.caSecretName` names.
    pub own_ca: Option<ObservedSecret>,
    /// The Secret that `spec.configSecretName` names.
    pub config: Option<ObservedSecret>,
    /// The Secret that cert-manager fills.
    pub issued: Option<ObservedSecret>,
    pub gossip: Option<ObservedSecret>,
    pub wan_state: Option<ObservedSecret>,
    /// The Secret that `spec.federation.primary.secretName` names.
    pub federation: Option<ObservedSecret>,
}

/// A Secret's data, by key.
pub(super) type SecretData = BTreeMap<String, Vec<u8>>;

/// The parts of a Secret that a reconcile uses.
#[derive(Clone, Debug, Default)]
pub(super) struct ObservedSecret {
    pub data: SecretData,
    pub annotations: BTreeMap<String, String>,
    pub owners: Vec<OwnerReference>,
    pub resource_version: Option<String>,
}

impl Observed {
    pub(super) fn pod(&self, name: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.metadata.name.as_deref() == Some(name))
    }

    /// The replica count in the StatefulSet's spec, or 0 if there is none.
    pub(super) fn replicas(&self) -> i32 {
        self.stateful_set.as_ref().and_then(|set| set.spec.as_ref()?.replicas).unwrap_or_default()
    }

    pub(super) fn claim(&self, name: &str) -> Option<&PersistentVolumeClaim> {
        self.claims.iter().find(|claim| claim.metadata.name.as_deref() == Some(name))
    }
}

/// Reads the current resources of `datacenter`.
pub(super) async fn fetch(client: &Client, datacenter: &ConsulDatacenter) -> Result<Observed, ApiError> {
    let names = Names::new(datacenter);
    let keys = fetch_keys(client, datacenter, &names).await?;

    let stateful_set = Api::<StatefulSet>::namespaced(client.clone(), &names.namespace)
        .get_opt(&names.server())
        .await
        .map_err(ApiError::of("read StatefulSet", &names.server()))?;

    let selected = ListParams::default().labels(&names.selector_text()).limit(OBJECTS_MAX);
    let pods = Api::<Pod>::namespaced(client.clone(), &names.namespace)
        .list(&selected)
        .await
        .map_err(ApiError::of("list the pods of", &names.server()))?;
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &names.namespace)
        .list(&selected)
        .await
        .map_err(ApiError::of("list the PersistentVolumeClaims of", &names.server()))?;

    let mut observed = Observed { keys, stateful_set, pods: pods.items, claims: claims.items, create_failure: None };
    if (0..observed.replicas()).any(|ordinal| observed.pod(&names.pod(ordinal)).is_none()) {
        observed.create_failure = create_failure(client, &names, &observed).await;
    }
    Ok(observed)
}

/// The StatefulSet's latest failure to create a pod, unless it has created one since. Its status does not show that.
async fn create_failure(client: &Client, names: &Names, observed: &Observed) -> Option<String> {
    let uid = observed.stateful_set.as_ref()?.uid()?;
    let failures = ListParams::default().fields(&format!("involvedObject.uid={uid},reason=FailedCreate"));
    let events = Api::<Event>::namespaced(client.clone(), &names.namespace).list(&failures).await;
    // It only explains a condition, and must not fail the reconcile.
    let events =
        events.inspect_err(|error| tracing::warn!(%error, "failed to list the Events of the StatefulSet")).ok()?;

    let latest = events.into_iter().max_by_key(|event| event.last_timestamp.clone())?;
    let is_current = observed.pods.iter().all(|pod| pod.metadata.creation_timestamp <= latest.last_timestamp);
    latest.message.filter(|_| is_current)
}

async fn fetch_keys(client: &Client, datacenter: &ConsulDatacenter, names: &Names) -> Result<ObservedKeys, ApiError> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &names.namespace);
    let primary = datacenter.spec.federation.primary.as_ref();

    Ok(ObservedKeys {
        server_ca: secret(&secrets, Some(names.server_ca())).await?,
        server_tls: secret(&secrets, Some(names.server_tls())).await?,
        seal_key: secret(&secrets, Some(names.seal_key())).await?,
        bootstrap_token: secret(&secrets, Some(names.bootstrap_token())).await?,
        dns_token: secret(&secrets, datacenter.spec.dns.enabled.then(|| names.dns_token())).await?,
        agent_token: secret(&secrets, Some(super::build::agent_token_secret(names))).await?,
        own_ca: secret(&secrets, datacenter.spec.tls.ca_secret_name.clone()).await?,
        config: secret(&secrets, datacenter.spec.config_secret_name.clone()).await?,
        issued: secret(&secrets, datacenter.spec.tls.issuer_ref.as_ref().map(|_| names.issued())).await?,
        gossip: secret(&secrets, Some(names.gossip())).await?,
        wan_state: secret(&secrets, Some(names.wan_state())).await?,
        federation: secret(&secrets, primary.map(|primary| primary.secret_name.clone())).await?,
    })
}

/// Reads the Secret, unless the spec does not use it and `name` is `None`.
async fn secret(secrets: &Api<Secret>, name: Option<String>) -> Result<Option<ObservedSecret>, ApiError> {
    let Some(name) = name else { return Ok(None) };
    let secret = secrets.get_opt(&name).await.map_err(ApiError::of("read Secret", &name))?;

    Ok(secret.map(|secret| ObservedSecret {
        annotations: secret.annotations().clone(),
        owners: secret.owner_references().to_vec(),
        resource_version: secret.resource_version(),
        data: secret.data.into_iter().flatten().map(|(key, value)| (key, value.0)).collect(),
    }))
}

/// The node of a pod. `None` if the pod is not scheduled, or its node has been deleted.
pub(super) async fn node(client: &Client, pod: &Pod) -> Result<Option<Node>, ApiError> {
    let Some(name) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) else {
        return Ok(None);
    };

    // The operator may list nodes, but not get them.
    let selected = ListParams::default().fields(&format!("metadata.name={name}"));
    let nodes = Api::<Node>::all(client.clone()).list(&selected).await.map_err(ApiError::of("read node", name))?;
    Ok(nodes.items.into_iter().find(|node| node.metadata.name.as_ref() == Some(name)))
}
