//! `doctor --pre` on clusters without Lictor.

use serde_json::{Value, json};

use super::*;
use crate::checks::Outcome;
use crate::testing::{FakeApi, assert_has, cluster};

const PLAIN: &str = "v1.35.4";
const NODE: &str = "/api/v1/nodes/a";
const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/standard";

/// An object and its path.
type Stored = (String, Value);

fn node(path: &str, metadata: Value, architecture: &str, image: &str) -> Stored {
    let system = json!({"operatingSystem": "linux", "architecture": architecture, "osImage": image});
    (path.to_owned(), json!({"metadata": metadata, "status": {"nodeInfo": system}}))
}

fn definition(name: &str, annotations: Value) -> Stored {
    let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
    (path, json!({"metadata": {"name": name, "annotations": annotations}}))
}

fn daemon_set(name: &str) -> Stored {
    (format!("/apis/apps/v1/namespaces/kube-system/daemonsets/{name}"), json!({"metadata": {"name": name}}))
}

fn consul_injector(replicas: u8) -> Stored {
    let metadata = json!({"name": "injector", "namespace": "consul", "labels": {"component": "connect-injector"}});
    let path = "/apis/apps/v1/namespaces/consul/deployments/injector".to_owned();
    (path, json!({"metadata": metadata, "spec": {"replicas": replicas}}))
}

fn cilium(data: Value) -> Stored {
    let path = "/api/v1/namespaces/kube-system/configmaps/cilium-config".to_owned();
    (path, json!({"metadata": {"name": "cilium-config"}, "data": data}))
}

/// Checks a cluster with one node, a default StorageClass and `objects`.
async fn run(version: &str, objects: Vec<Stored>) -> Vec<Check> {
    let api = FakeApi::default();
    api.hold(CLASS, json!({"metadata": {"name": "standard", "annotations": {DEFAULT_CLASS: "true"}}}));
    for (path, object) in [node(NODE, json!({}), "amd64", "Debian")].into_iter().chain(objects) {
        api.hold(&path, object);
    }
    let server = Info { minor: format!("{}+", &version[3..5]), git_version: version.to_owned(), ..Info::default() };
    let checks = check(&cluster(&api), &server).await;
    assert_eq!(api.take_writes(), [""; 0]);
    checks
}

#[tokio::test]
async fn each_obstacle_gets_one_finding_with_its_fix() {
    let intentions = "serviceintentions.consul.hashicorp.com";
    for (version, objects, expected) in [
        ("v1.30.9", vec![], "upgrade the cluster"),
        (PLAIN, vec![node("/api/v1/nodes/b", json!({}), "arm64", "Debian")], "both architectures"),
        (PLAIN, vec![(CLASS.to_owned(), json!({"metadata": {}}))], "storageClassName"),
        (PLAIN, vec![cilium(json!({"kube-proxy-replacement": "true"}))], "socketLB.hostNamespaceOnly=true"),
        (PLAIN, vec![cilium(json!({"cni-exclusive": "true"}))], "cni.exclusive=false"),
        (PLAIN, vec![consul_injector(1)], "consul-k8s runs as consul/injector"),
        (PLAIN, vec![definition(intentions, json!({}))], "--skip-crds"),
        (PLAIN, vec![definition("network-attachment-definitions.k8s.cni.cncf.io", json!({}))], "cni.multus=true"),
        (PLAIN, vec![definition("clusterversions.config.openshift.io", json!({}))], "redirect: CNI"),
        ("v1.33.5-gke.1", vec![node(NODE, json!({}), "amd64", "Container-Optimized OS from Google")], "nftables"),
        ("v1.33.5-eks-1", vec![daemon_set("calico-node")], "injector.hostNetwork=true"),
    ] {
        let mut findings = run(version, objects).await;
        findings.retain(|check| check.result != Outcome::Ok);
        assert_eq!(findings.len(), 1, "{expected}: {findings:?}");
        assert_has(&findings[0].text(), expected);
    }
}

#[tokio::test]
async fn cluster_without_obstacles_passes_and_gets_its_platform() {
    let with = |metadata| vec![node(NODE, metadata, "arm64", "Debian")];
    let ours = definition("meshes.consul.hashicorp.com", json!({REVISION_ANNOTATION: "1"}));
    for (version, objects, expected) in [
        (PLAIN, vec![ours, consul_injector(0)], "at auto"),
        ("v1.33.5-eks-1", vec![daemon_set("calico-node"), daemon_set("aws-node")], "platform=eks"),
        ("v1.33.5-gke.1", vec![], "platform=gke"),
        (PLAIN, with(json!({"labels": {"kubernetes.azure.com/cluster": "a"}})), "platform=aks"),
        (
            "v1.33.5+k3s1",
            with(json!({"annotations": {"flannel.alpha.coreos.com/backend-type": "vxlan"}})),
            "platform=k3s",
        ),
        ("v1.33.5+k3s1", vec![], "at auto"),
    ] {
        let checks = run(version, objects).await;
        assert!(checks.iter().all(|check| check.result == Outcome::Ok), "{checks:?}");
        assert_has(&checks.iter().find(|check| check.name == "platform").unwrap().message, expected);
    }
}
