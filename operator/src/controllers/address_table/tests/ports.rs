//! Tests of the names and protocols of ports in the rows.

use super::*;

const POD: [u8; 4] = [10, 1, 0, 1];

/// Sets the Service `apps/web`, and returns the options of its row and of its pod's, if those have changed.
fn declare(index: &mut Index, admin_protocol: &str) -> [RowOptions; 2] {
    let ports = json!([
        {"name": "http", "port": 80, "targetPort": 8080},
        {"name": "grpc", "port": 90, "targetPort": 9000},
        {"name": "admin", "port": 91, "targetPort": 9001, "appProtocol": admin_protocol},
    ]);
    index.set_service(("apps".into(), "web".into()), Some(Arc::new(web_service(&json!({ "ports": ports })))));

    let mut rows = index.changed_rows();
    [CLUSTER_IP.parse().unwrap(), IpAddr::from(POD)].map(|address| rows.remove(&address).unwrap().unwrap().1)
}

fn index(reads_protocols: bool) -> Index {
    let mut slice = selected(8080, &[(1, true)]);
    let ports = [("http", 8080), ("grpc", 9000), ("admin", 9001)];
    slice["ports"] = ports.map(|(name, port)| json!({"name": name, "port": port})).into();

    let mut index = Index::new(Naming::Service, &ranges());
    index.reads_protocols = reads_protocols;
    index.insert_pod(&Arc::new(CachedPod { named_ports: vec![("app".into(), 8080)], ..pod(1, &[("web", 8080)]) }));
    index.set_slice(("apps".into(), "web".into()), slices::trim(&serde_json::from_value(slice).unwrap()).map(Arc::new));
    index
}

#[test]
fn rows_follow_the_protocols_of_the_other_ports() {
    let mut index = index(true);

    let [service, pod] = declare(&mut index, "redis");
    assert_eq!([service.http_ports, pod.http_ports], [[90], [9000]]);
    assert_eq!(json!(pod.port_names), json!([["admin", 9001], ["app", 8080], ["grpc", 9000], ["http", 8080]]));

    let [service, pod] = declare(&mut index, "http");
    assert_eq!([service.http_ports, pod.http_ports], [[90, 91], [9000, 9001]]);
}

#[test]
fn without_the_profile_ports_have_only_names() {
    let [service, pod] = declare(&mut index(false), "http");

    assert_eq!([service.http_ports.len(), pod.http_ports.len(), pod.port_names.len()], [0, 0, 4]);
}
