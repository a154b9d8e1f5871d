//! Reads the objects of a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};
use lictor_crds::policy::{CONSUL_GROUP, LICTOR_GROUP, VERSION};
use lictor_runtime::error_chain;
use lictor_runtime::transport::Boxed;
use serde_json::{Value, json};

use super::{Manifest, ReadError};
use crate::controllers::gateways::{GATEWAY_API_GROUP, GATEWAY_API_VERSIONS};

/// Objects per page of a list.
const PAGE_SIZE: u32 = 250;
/// Timeout of one request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The pod annotation in which consul-k8s records a pod as it was before injection.
const ORIGINAL_POD: &str = "consul.hashicorp.com/original-pod";

/// API version, kind and plural of the built-in kinds that are read, besides workloads.
const LISTED: [(&str, &str, &str); 3] = [
    ("v1", "Namespace", "namespaces"),
    ("v1", "Service", "services"),
    ("networking.k8s.io/v1", "Ingress", "ingresses"),
];

/// The same of the workloads. A controller precedes what it creates.
const WORKLOADS: [(&str, &str, &str); 6] = [
    ("apps/v1", "Deployment", "deployments"),
    ("apps/v1", "StatefulSet", "statefulsets"),
    ("apps/v1", "DaemonSet", "daemonsets"),
    ("batch/v1", "CronJob", "cronjobs"),
    ("batch/v1", "Job", "jobs"),
    ("v1", "Pod", "pods"),
];

/// The objects read so far.
#[derive(Default)]
pub(super) struct Listing {
    pub objects: Vec<Value>,
    /// `None` for all.
    namespace: Option<String>,
    /// The UIDs of the controllers for whose pods a template or another pod stands.
    covered: BTreeSet<String>,
    /// By namespace and name.
    deployments: BTreeSet<(Option<String>, String)>,
}

/// Lists the relevant objects of the cluster that `KUBECONFIG` selects.
pub fn read_cluster() -> Boxed<'static, Result<Vec<Manifest>, ReadError>> {
    Box::pin(async {
        read_cluster_of(Client::try_default().await.map_err(|error| ReadError::Client(Box::new(error)))?).await
    })
}

/// Lists the relevant objects of the cluster of `client`.
pub fn read_cluster_of(client: Client) -> Boxed<'static, Result<Vec<Manifest>, ReadError>> {
    Box::pin(async move {
        let mut listing = Listing::default();
        for (api_version, kind, plural) in LISTED.into_iter().chain(WORKLOADS) {
            listing.list(&client, api_version, kind, plural).await?;
        }
        let definitions = Api::<CustomResourceDefinition>::all(client.clone());
        let definitions =
            within("customresourcedefinitions", definitions.list_metadata(&ListParams::default())).await?;
        for definition in definitions.into_iter().flatten() {
            let name = definition.name_any();
            let Some((plural, group)) = name.split_once('.') else { continue };
            let versions = match group {
                GATEWAY_API_GROUP => &GATEWAY_API_VERSIONS[..],
                _ if group == LICTOR_GROUP || group.ends_with(CONSUL_GROUP) => &[VERSION],
                _ => continue,
            };
            for version in versions {
                if listing.list(&client, &format!("{group}/{version}"), "", plural).await? {
                    break;
                }
            }
            listing
                .objects
                .push(json!(CustomResourceDefinition { metadata: definition.metadata, ..Default::default() }));
        }
        Ok(listing.into_manifests())
    })
}

/// Lists the workloads of one namespace, and the pods that none of them stands for.
pub fn read_workloads_of(client: Client, namespace: String) -> Boxed<'static, Result<Vec<Manifest>, ReadError>> {
    Box::pin(async move {
        let mut listing = Listing { namespace: Some(namespace), ..Listing::default() };
        for (api_version, kind, plural) in WORKLOADS {
            listing.list(&client, api_version, kind, plural).await?;
        }
        Ok(listing.into_manifests())
    })
}

impl Listing {
    fn into_manifests(self) -> Vec<Manifest> {
        let manifest = |object| Manifest { source: String::new(), object: Ok(object), warning: None };
        self.objects.into_iter().map(manifest).collect()
    }

    /// Lists one kind, and returns whether the cluster serves it. Only the items of custom resources name their `kind`.
    async fn list(&mut self, client: &Client, api_version: &str, kind: &str, plural: &str) -> Result<bool, ReadError> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let [group, version, api_version, kind, plural] =
            [group, version, api_version, kind, plural].map(str::to_owned);
        let resource = ApiResource { group, version, api_version, kind, plural };
        let api: Api<DynamicObject> = match &self.namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
            None => Api::all_with(client.clone(), &resource),
        };
        let mut parameters = ListParams::default().limit(PAGE_SIZE);
        loop {
            let Some(page) = within(&resource.plural, api.list(&parameters)).await? else { return Ok(false) };
            page.items.into_iter().for_each(|item| self.add(&resource.api_version, &resource.kind, item));
            parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if parameters.continue_token.is_none() {
                return Ok(true);
            }
        }
    }

    pub(super) fn add(&mut self, api_version: &str, kind: &str, mut item: DynamicObject) {
        match kind {
            "Deployment" => drop(self.deployments.insert((item.namespace(), item.name_any()))),
            "StatefulSet" | "DaemonSet" | "CronJob" | "Job" => self.covered.extend(item.uid()),
            _ => {}
        }
        if matches!(kind, "Pod" | "Job") && !self.stands_for_controller(&item) {
            return;
        }
        item.metadata.managed_fields = None;
        let original = item.annotations().get(ORIGINAL_POD).and_then(|pod| pod.parse::<Value>().ok());
        let mut object = json!(item);
        if let Some(original) = original.filter(|_| kind == "Pod") {
            object["spec"] = original["spec"].clone();
            object["metadata"]["annotations"] = original["metadata"]["annotations"].clone();
        }
        if item.types.is_none() {
            object["apiVersion"] = json!(api_version);
            object["kind"] = json!(kind);
        }
        self.objects.push(object);
    }

    /// Whether the object has no controller that was read. The pods of a ReplicaSet are alike, so one is enough.
    fn stands_for_controller(&mut self, item: &DynamicObject) -> bool {
        let Some(owner) = item.owner_references().iter().find(|it| it.controller == Some(true)) else { return true };
        if owner.kind != "ReplicaSet" {
            return !self.covered.contains(&owner.uid);
        }
        let hash = item.labels().get("pod-template-hash");
        let deployment = hash.and_then(|hash| owner.name.strip_suffix(&format!("-{hash}")));
        !deployment.is_some_and(|name| self.deployments.contains(&(item.namespace(), name.to_owned())))
            && self.covered.insert(owner.uid.clone())
    }
}

/// Returns `None` if the cluster lacks the kind.
async fn within<T>(resource: &str, list: impl Future<Output = kube::Result<T>>) -> Result<Option<T>, ReadError> {
    let cause = match tokio::time::timeout(REQUEST_TIMEOUT, list).await {
        Ok(Ok(listed)) => return Ok(Some(listed)),
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => return Ok(None),
        Ok(Err(error)) => error_chain::format(&error),
        Err(_) => format!("timed out after {REQUEST_TIMEOUT:?}"),
    };
    Err(ReadError::List { resource: resource.to_owned(), cause })
}
