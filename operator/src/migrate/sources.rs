//! Reads manifests from files or from a cluster.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DynamicObject, ListParams};
use kube::{Api, Client, ResourceExt};
use lictor_crds::policy::{CONSUL_GROUP, LICTOR_GROUP, VERSION};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{error_chain, text};
use serde_json::{Value, json};

use super::documents::{self, Documents};
use super::{Manifest, ReadError};

/// Maximum depth of directories, which also ends a loop of symbolic links.
const DEPTH_MAX: usize = 32;
/// Objects per page of a list.
const PAGE_SIZE: u32 = 250;
/// Timeout of one request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The pod annotation in which consul-k8s records a pod as it was before injection.
const ORIGINAL_POD: &str = "consul.hashicorp.com/original-pod";

/// API version, kind and plural of what is read from a cluster, besides the resources of Consul and Lictor.
const LISTED: [(&str, &str, &str); 13] = [
    ("v1", "Namespace", "namespaces"),
    ("v1", "Service", "services"),
    ("v1", "Pod", "pods"),
    ("apps/v1", "Deployment", "deployments"),
    ("apps/v1", "StatefulSet", "statefulsets"),
    ("apps/v1", "DaemonSet", "daemonsets"),
    ("batch/v1", "Job", "jobs"),
    ("batch/v1", "CronJob", "cronjobs"),
    ("gateway.networking.k8s.io/v1beta1", "Gateway", "gateways"),
    ("gateway.networking.k8s.io/v1beta1", "GatewayClass", "gatewayclasses"),
    ("gateway.networking.k8s.io/v1beta1", "HTTPRoute", "httproutes"),
    ("gateway.networking.k8s.io/v1beta1", "ReferenceGrant", "referencegrants"),
    ("gateway.networking.k8s.io/v1alpha2", "TCPRoute", "tcproutes"),
];

/// Parses a stream of YAML or JSON documents. `source` names it in the report.
pub fn parse(source: &str, bytes: &[u8]) -> Vec<Manifest> {
    let manifest = |object, warning| Manifest { source: source.to_owned(), object, warning };
    let documents = text::decode(bytes).map_err(|error| error.to_string()).and_then(|text| documents::parse(&text));
    let items = |mut document: Value| match document.get_mut("items").and_then(Value::as_array_mut) {
        Some(items) => std::mem::take(items),
        None => vec![document],
    };
    match documents {
        Ok(Documents { values, mut warning }) => {
            let is_object = |it: &Value| it["apiVersion"].is_string() && it["kind"].is_string();
            let objects = values.into_iter().flat_map(items).filter(is_object);
            objects.map(|object| manifest(Ok(object), warning.take())).collect()
        }
        Err(problem) => vec![manifest(Err(problem), None)],
    }
}

/// Reads a file, or all `.yaml`, `.yml` and `.json` files below a directory except hidden ones.
///
/// # Errors
/// A file or directory cannot be read. A file that cannot be parsed is a finding instead.
pub fn read_files(path: &Path) -> Result<Vec<Manifest>, ReadError> {
    read_path(path, 0)
}

/// Reads each path as [`read_files`] does, and stdin for `-`.
///
/// # Errors
/// A path cannot be read, or there is no object in any.
pub fn read_paths(paths: &[PathBuf]) -> Result<Vec<Manifest>, ReadError> {
    let mut manifests = Vec::new();
    for path in paths {
        if path.as_os_str() == "-" {
            let mut bytes = Vec::new();
            std::io::stdin()
                .read_to_end(&mut bytes)
                .map_err(|source| ReadError::File { path: "stdin".into(), source })?;
            manifests.extend(parse("stdin", &bytes));
        } else {
            manifests.extend(read_files(path)?);
        }
    }
    if manifests.is_empty() { Err(ReadError::Empty) } else { Ok(manifests) }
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
        let mut objects = Vec::new();
        for (api_version, kind, plural) in LISTED {
            objects.extend(list(&client, api_version, kind, plural).await?);
        }
        let (definitions, all) = (Api::<CustomResourceDefinition>::all(client.clone()), ListParams::default());
        let definitions = within("customresourcedefinitions", definitions.list_metadata(&all)).await?;
        for name in definitions.iter().flatten().map(ResourceExt::name_any) {
            if let Some((plural, group @ (CONSUL_GROUP | LICTOR_GROUP))) = name.split_once('.') {
                objects.extend(list(&client, &format!("{group}/{VERSION}"), "", plural).await?);
            }
        }
        Ok(objects
            .into_iter()
            .map(|object| Manifest { source: String::new(), object: Ok(object), warning: None })
            .collect())
    })
}

fn read_path(path: &Path, depth: usize) -> Result<Vec<Manifest>, ReadError> {
    let failed = |source| ReadError::File { path: path.to_owned(), source };
    if !path.is_dir() {
        return Ok(parse(&path.display().to_string(), &std::fs::read(path).map_err(failed)?));
    }
    if depth > DEPTH_MAX {
        return Err(failed(std::io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep"))));
    }
    let entries = std::fs::read_dir(path).map_err(failed)?.map(|entry| Ok(entry?.path()));
    let mut paths: Vec<PathBuf> = entries.collect::<Result<_, _>>().map_err(failed)?;
    paths.sort();
    let mut manifests = Vec::new();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let is_manifest = [".yaml", ".yml", ".json"].iter().any(|extension| name.ends_with(extension));
        if !name.starts_with('.') && (is_manifest || path.is_dir()) {
            manifests.extend(read_path(&path, depth + 1)?);
        }
    }
    Ok(manifests)
}

/// Lists one kind. Items of built-in kinds do not name their `kind`; those of custom resources do.
async fn list(client: &Client, api_version: &str, kind: &str, plural: &str) -> Result<Vec<Value>, ReadError> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let [group, version, api_version, kind, plural] = [group, version, api_version, kind, plural].map(str::to_owned);
    let resource = ApiResource { group, version, api_version, kind, plural };
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
    let (mut objects, mut parameters) = (Vec::new(), ListParams::default().limit(PAGE_SIZE));
    loop {
        let Some(page) = within(&resource.plural, api.list(&parameters)).await? else { return Ok(objects) };
        for mut item in page.items {
            // The template of its controller stands for it.
            let owners = item.owner_references();
            if matches!(&*resource.kind, "Pod" | "Job") && owners.iter().any(|owner| owner.controller == Some(true)) {
                continue;
            }
            item.metadata.managed_fields = None;
            let original = item.annotations().get(ORIGINAL_POD).and_then(|pod| pod.parse::<Value>().ok());
            let mut object = json!(item);
            if let Some(original) = original.filter(|_| resource.kind == "Pod") {
                object["spec"] = original["spec"].clone();
                object["metadata"]["annotations"] = original["metadata"]["annotations"].clone();
            }
            if item.types.is_none() {
                (object["apiVersion"], object["kind"]) = (json!(resource.api_version), json!(resource.kind));
            }
            objects.push(object);
        }
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(objects);
        }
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
