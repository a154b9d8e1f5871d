//! Clusters with another DNS domain, IPv6 or assigned UIDs.

use serde_json::json;

use super::cluster::TestCluster;
use crate::k8s::cluster::{Cluster, OF_TEST};

async fn rendered_in(cluster: Cluster) -> TestCluster {
    OF_TEST.set(Some(Box::leak(Box::new(cluster))));
    let cluster = TestCluster::new(json!({ "dns": { "enabled": true } }));
    cluster.step().await;
    cluster
}

#[tokio::test]
async fn no_object_names_the_default_domain() {
    let (domain, api_server) = ("corp.example".to_owned(), "https://10.96.0.1:443".to_owned());
    let cluster = rendered_in(Cluster { domain, api_server, ..Cluster::default() }).await;
    assert!(!json!(cluster.api.objects()).to_string().contains("cluster.local"));
    let login = cluster.file("dc1-login", "kubernetes-login.json");
    assert_eq!(login["api_server"], "https://10.96.0.1:443");
}

#[tokio::test]
async fn servers_listen_on_ipv6() {
    let cluster = rendered_in(Cluster { is_ipv6: true, ..Cluster::default() }).await;
    let config = cluster.file("dc1-server-config", "server.json");
    assert_eq!([&config["bind_addr"], &config["addresses"]["https"], &config["addresses"]["dns"]], ["::"; 3]);
}

#[tokio::test]
async fn assigned_uids_are_left_to_admission() {
    let cluster = rendered_in(Cluster { assigns_uids: true, ..Cluster::default() }).await;
    let pod = cluster.pod_spec();
    assert!(!pod.to_string().contains("65532"), "{pod:#}");
    assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
}
