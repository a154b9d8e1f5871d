//! `backup --save-secrets`: writes what a restore needs besides the snapshot to a file that `kubectl apply` takes.
//!
//! Invariants
//! - The content goes only to a regular file of mode 0600.
//! - An earlier file is replaced atomically, and only by a complete one.
//! - An earlier file with another seal key is retained: it may be the only key to the backups of a lost datacenter.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, ObjectMeta};
use kube::{Api, Resource};
use lictor_crds::backups::Store;
use lictor_crds::v1alpha1::ConsulDatacenter;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::{Error, Result};

/// The most earlier files that are retained beside one path.
const RETAINED_MAX: u32 = 1000;

/// Saves the Secrets of `datacenter` and of its `stores`, and its manifest. Returns the names of the Secrets.
pub(super) async fn save(
    cluster: &Cluster,
    datacenter: &Datacenter,
    stores: &[Store],
    file: &Path,
) -> Result<Vec<String>> {
    if file == Path::new("-") || fs::symlink_metadata(file).is_ok_and(|it| !it.is_file()) {
        let file = file.display();
        return Err(Error::new(format!("{file} is not a regular file: give --save-secrets the path of one")));
    }
    let api = Api::<Secret>::namespaced(cluster.client.clone(), &datacenter.names.namespace);
    let (mut items, mut names) = (Vec::new(), Vec::new());
    for (name, is_required) in secret_names(datacenter, stores) {
        match api.get_opt(&name).await.map_err(Error::during(format!("read Secret {name}")))? {
            Some(secret) => {
                items.push(json!(Secret { metadata: portable(secret.meta()), ..secret }));
                names.push(name);
            }
            None if is_required => {
                return Err(Error::new(format!(
                    "Secret {name} is missing, so nothing was saved: see '{}'",
                    datacenter.command("doctor")
                )));
            }
            None => {}
        }
    }
    // Last, or the operator would generate new keys before the Secrets exist.
    items.push(manifest(cluster, datacenter).await?);
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});

    let retained =
        retain_other_key(file, &list).map_err(Error::during(format!("copy the earlier {}", file.display())))?;
    if let Some(copy) = retained {
        (cluster.note)(&format!(
            "The earlier file may have another seal key, which its backups need. It is now {}.",
            copy.display()
        ));
    }

    write_private(file, format!("{list:#}\n").as_bytes())
        .map_err(Error::during(format!("write {}", file.display())))?;
    Ok(names)
}

/// Copies `file` to the first free name of `FILE.1`, `FILE.2` and so on, unless it has the seal key of `list`.
fn retain_other_key(file: &Path, list: &Value) -> io::Result<Option<PathBuf>> {
    let earlier = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        content => content?,
    };
    // One that cannot be parsed may have been encrypted in place.
    let has_same_key = serde_json::from_slice(&earlier).is_ok_and(|earlier| seal_key(&earlier) == seal_key(list));
    if earlier.is_empty() || has_same_key {
        return Ok(None);
    }

    let mut names = (1..=RETAINED_MAX).map(|number| file.with_added_extension(number.to_string()));
    let copy =
        names.find(|name| !name.exists()).ok_or_else(|| io::Error::other("no name is free: move its copies away"))?;
    write_private(&copy, &earlier)?;
    Ok(Some(copy))
}

fn seal_key(list: &Value) -> Option<&Value> {
    list["items"].as_array()?.iter().find_map(|item| item["data"].get("seal.key"))
}

/// Each Secret that a restore uses, and whether the datacenter must have it.
fn secret_names(Datacenter { names, spec, .. }: &Datacenter, stores: &[Store]) -> BTreeMap<String, bool> {
    let has_own_ca = spec.tls.ca_secret_name.is_none() && spec.tls.issuer_ref.is_none();
    let of_stores = stores.iter().filter_map(|store| store.s3.as_ref());
    let optional = of_stores
        .flat_map(|s3| s3.credentials_secret_name.iter().chain(&s3.ca_secret_name).cloned())
        .chain(spec.federation.primary.iter().map(|primary| primary.secret_name.clone()))
        .chain([format!("{}-wan-state", names.name)]);
    let named = [spec.tls.ca_secret_name.clone(), spec.config_secret_name.clone()];
    let required = [names.seal_key(), names.bootstrap_token()].into_iter().chain(named.into_iter().flatten());
    let server_ca = (format!("{}-server-ca", names.name), has_own_ca);
    optional.map(|name| (name, false)).chain([server_ca]).chain(required.map(|name| (name, true))).collect()
}

/// The resource as the user wrote it. It is read untyped, to preserve fields that are newer than this plugin.
async fn manifest(cluster: &Cluster, datacenter: &Datacenter) -> Result<Value> {
    let kind = ApiResource::erase::<ConsulDatacenter>(&());
    let api = Api::<DynamicObject>::namespaced_with(cluster.client.clone(), &datacenter.names.namespace, &kind);
    let read = api.get(&datacenter.names.name).await;
    let mut resource = read.map_err(Error::during(format!("read ConsulDatacenter {datacenter}")))?;
    let mut spec = resource.data["spec"].take();
    // It names the snapshot of an earlier restore, which a new datacenter would load again.
    if let Some(spec) = spec.as_object_mut() {
        spec.remove("restoreFrom");
    }
    let metadata = portable(&resource.metadata);
    Ok(json!({"apiVersion": kind.api_version, "kind": kind.kind, "metadata": metadata, "spec": spec}))
}

/// The metadata without what ties an object to this cluster, and without confirmations, which are for one event.
fn portable(metadata: &ObjectMeta) -> ObjectMeta {
    let mut annotations = metadata.annotations.clone().unwrap_or_default();
    // A pruning tool finds the restored object by its labels.
    let protection = lictor_crds::pruning::protection(&annotations);
    annotations.retain(|key, _| {
        protection.contains_key(key) || key.starts_with("lictor.dev/") && !key.starts_with("lictor.dev/confirm")
    });

    ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        labels: metadata.labels.clone(),
        annotations: Some(annotations).filter(|it| !it.is_empty()),
        ..ObjectMeta::default()
    }
}

/// Writes a new file and renames it, so the mode of an earlier one does not carry over.
fn write_private(file: &Path, content: &[u8]) -> io::Result<()> {
    let mut partial = file.as_os_str().to_owned();
    partial.push(format!(".{}.partial", std::process::id()));
    let mut open = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
    let written = open.write_all(content).and_then(|()| open.sync_all());
    written.and_then(|()| fs::rename(&partial, file)).inspect_err(|_| {
        // The first error is the one to report.
        let _ = fs::remove_file(&partial);
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::testing::{self, FakeApi, assert_has};

    fn hold_secret(api: &FakeApi, name: &str) {
        let annotations = json!({"lictor.dev/state-id": "a", "kubectl.kubernetes.io/last-applied-configuration": "{}"});
        let owner = json!({"apiVersion": "v1", "kind": "ConsulDatacenter", "name": "dc1", "uid": "u"});
        let metadata =
            json!({"name": name, "namespace": "consul", "annotations": annotations, "ownerReferences": [owner]});
        let secret = json!({"metadata": metadata, "data": {"key": "dA=="}});
        api.hold(&format!("/api/v1/namespaces/consul/secrets/{name}"), secret);
    }

    #[test]
    fn protection_against_pruning_is_saved() {
        let metadata = json!({"annotations": {"argocd.argoproj.io/sync-options": "Prune=false"}});
        assert_eq!(json!(portable(&serde_json::from_value(metadata.clone()).unwrap())), metadata);
    }

    #[tokio::test]
    async fn key_of_a_new_datacenter_overwrites_no_earlier_key() {
        let api = FakeApi::default();
        let directory = tempfile::tempdir().unwrap();
        testing::hold_datacenter(&api, json!({}));
        hold_secret(&api, "dc1-bootstrap-token");
        hold_secret(&api, "dc1-server-ca");
        let cluster = testing::cluster(&api);
        let datacenter = cluster.datacenter().await.unwrap();

        for key in ["YQ==", "YQ==", "Yg==", "Yw=="] {
            let secret = json!({"metadata": {"name": "dc1-seal-key"}, "data": {"seal.key": key}});
            api.hold("/api/v1/namespaces/consul/secrets/dc1-seal-key", secret);
            save(&cluster, &datacenter, &[], &directory.path().join("s.json")).await.unwrap();
        }

        for (name, key) in [("s.json.1", "YQ=="), ("s.json.2", "Yg=="), ("s.json", "Yw==")] {
            assert_has(&fs::read_to_string(directory.path().join(name)).unwrap(), key);
        }
    }

    #[tokio::test]
    async fn file_is_private_portable_and_replaced_only_by_a_complete_one() {
        let (api, directory) = (FakeApi::default(), tempfile::tempdir().unwrap());
        let spec = json!({"gossip": {"rotation": 2}, "restoreFrom": {"source": {"backupName": "old"}}});
        testing::hold_datacenter(&api, spec);
        for name in ["dc1-bootstrap-token", "dc1-server-ca", "dc1-wan-state", "dc1-server-tls", "s3"] {
            hold_secret(&api, name);
        }
        let (cluster, file) = (testing::cluster(&api), directory.path().join("secrets.json"));
        let datacenter = cluster.datacenter().await.unwrap();
        let stores = [serde_json::from_value(json!({"s3": {"bucket": "b", "credentialsSecretName": "s3"}})).unwrap()];
        let save_to = async |file: &Path| save(&cluster, &datacenter, &stores, file).await;
        fs::write(&file, "earlier").unwrap();
        assert_has(&save_to(&file).await.unwrap_err().to_string(), "dc1-seal-key is missing");
        assert_eq!(fs::read_to_string(&file).unwrap(), "earlier");

        hold_secret(&api, "dc1-seal-key");
        assert_has(&save_to(directory.path()).await.unwrap_err().to_string(), "not a regular file");
        let names = save_to(&file).await.unwrap();
        assert_eq!(names, ["dc1-bootstrap-token", "dc1-seal-key", "dc1-server-ca", "dc1-wan-state", "s3"]);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let list: Value = serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
        let metadata =
            json!({"name": "dc1-seal-key", "namespace": "consul", "annotations": {"lictor.dev/state-id": "a"}});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"key": "dA=="}});
        assert_eq!(list["items"][1], secret);
        let (metadata, spec) = (json!({"name": "dc1", "namespace": "consul"}), json!({"gossip": {"rotation": 2}}));
        let resource = json!({"apiVersion": "lictor.dev/v1alpha1", "kind": "ConsulDatacenter", "metadata": metadata, "spec": spec});
        assert_eq!(list["items"][5], resource);
    }
}
