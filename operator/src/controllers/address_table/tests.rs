//! Tests of the table's rows and of the writes that store them.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use lictor_types::address_table::{HEADER_KEY, Row, row_key};
use serde_json::{Value, json};

use super::*;
use crate::k8s::cache::{CachedPod, slices};
use crate::metrics::METRICS;
use crate::servers::testing::{Call, FakeServers, Fault, datacenter};
use crate::testing::{FakeApi, run_for};

const CLUSTER_IP: &str = "10.96.0.1";

/// Pod `n` has the UID `n` and the address `10.1.0.n`.
fn pod(number: u8, services: &[(&str, u16)]) -> CachedPod {
    CachedPod {
        namespace: "apps".into(),
        uid: number.to_string(),
        ips: vec![[10, 1, 0, number].into()],
        services: services.iter().map(|(name, port)| ((*name).to_owned(), *port)).collect(),
        is_transparent: true,
        ..CachedPod::default()
    }
}

fn slice(managed_by: &str, target_port: u16, endpoints: &[(u8, bool)]) -> Value {
    let endpoint = |(number, ready): &(u8, bool)| {
        let target = json!({ "kind": "Pod", "uid": number.to_string() });
        json!({ "addresses": [format!("10.1.0.{number}")], "conditions": { "ready": ready }, "targetRef": target })
    };
    let labels = json!({ "kubernetes.io/service-name": "web", "endpointslice.kubernetes.io/managed-by": managed_by });
    json!({
        "metadata": { "namespace": "apps", "labels": labels },
        "addressType": "IPv4",
        "ports": [{ "port": target_port }, { "name": "udp", "port": 53, "protocol": "UDP" }],
        "endpoints": endpoints.iter().map(endpoint).collect::<Vec<_>>(),
    })
}

fn selected(target_port: u16, endpoints: &[(u8, bool)]) -> Value {
    slice("endpointslice-controller.k8s.io", target_port, endpoints)
}

/// The rows for the Service `apps/web` with these further fields, in a short notation.
fn shown(spec: Value, slices: &[Value], pods: &[CachedPod], is_member: bool) -> Vec<String> {
    let mut service = json!({
        "metadata": { "namespace": "apps", "name": "web" },
        "spec": { "selector": { "app": "web" }, "clusterIPs": [CLUSTER_IP], "ports": [{ "port": 80 }] },
    });
    json_patch::merge(&mut service["spec"], &spec);
    let service: Service = serde_json::from_value(service).unwrap();
    let trim = |slice: &Value| Arc::new(slices::trim(&serde_json::from_value(slice.clone()).unwrap()).unwrap());
    let rows = build::rows(&build::Sources {
        services: &[Arc::new((&service).into())],
        slices: &slices.iter().map(trim).collect::<Vec<_>>(),
        pods: &pods.iter().cloned().map(Arc::new).collect::<Vec<_>>(),
        resolvers: &[("other".to_owned(), "web".to_owned())].into(),
        is_member: &|_| is_member,
    });
    let show = |(address, row): (IpAddr, Row)| match row {
        Row::Service(ports) => {
            let groups = ports.iter().flat_map(|port| &port.groups).map(|it| {
                let to = it.service.as_ref().map_or("plain".into(), |it| format!("{}@{}", it.name, it.inbound_port));
                format!(" {to}:{} {:?} {:?}", it.target_port, it.ready, it.unready)
            });
            format!("service{}", groups.collect::<String>())
        }
        Row::Pod(pod) => {
            let extra = pod.extra_ports.iter().map(|it| format!(" +{}:{}", it.service, it.port));
            format!("pod {address}{}", extra.collect::<String>())
        }
        Row::NamedService(name) => format!("named {name}"),
        Row::PlainService => "kube-proxy".into(),
        Row::PlainPod => format!("plain {address}"),
    };
    rows.into_iter().map(show).collect()
}

#[test]
fn endpoints_are_grouped_by_mesh_service_and_readiness() {
    let pods = [pod(1, &[("web", 8080)]), pod(2, &[("web", 8080)]), pod(3, &[("admin", 9000), ("web", 8080)])];
    let slices = [selected(8080, &[(1, true), (2, false)]), selected(8080, &[(3, true), (4, true)])];
    let service = "service plain:8080 [10.1.0.4] [] web@20000:8080 [10.1.0.1] [10.1.0.2] web@20002:8080 [10.1.0.3] []";
    let expected = ["pod 10.1.0.1", "pod 10.1.0.2", "pod 10.1.0.3", "plain 10.1.0.4", service];
    assert_eq!(shown(json!({}), &slices, &pods, true), expected);
}

#[test]
fn only_selectors_give_transparent_pods_further_ports_and_never_the_sidecars() {
    let transparent = pod(1, &[("admin", 9000), ("web", 8080)]);
    let explicit = CachedPod { is_transparent: false, ..transparent.clone() };
    let rows = |slice: Value, pod: &CachedPod| shown(json!({}), &[slice], std::slice::from_ref(pod), true);
    assert_eq!(rows(selected(7000, &[(1, true)]), &transparent)[0], "pod 10.1.0.1 +web:7000");
    assert_eq!(rows(selected(7000, &[(1, true)]), &explicit)[0], "pod 10.1.0.1");
    assert_eq!(rows(slice("kubectl", 7000, &[(1, true)]), &transparent)[0], "pod 10.1.0.1");
    assert_eq!(rows(selected(8500, &[(1, true)]), &transparent), ["pod 10.1.0.1", "service plain:8500 [10.1.0.1] []"]);
    // Another service's main port keeps that service's intentions.
    assert_eq!(
        rows(selected(9000, &[(1, true)]), &transparent),
        ["pod 10.1.0.1", "service admin@20000:9000 [10.1.0.1] []"]
    );
}

#[test]
fn cluster_ip_is_left_to_kube_proxy_only_if_it_cannot_lead_into_the_mesh() {
    let (plain, web) = ([selected(80, &[(4, true)])], [pod(1, &[("web", 8080)])]);
    let row =
        |spec, slices: &[Value], pods: &[CachedPod], is_member| shown(spec, slices, pods, is_member).pop().unwrap();
    assert_eq!(row(json!({}), &[], &[], true), "service", "its first pod may be in the mesh");
    assert_eq!(row(json!({}), &plain, &[], true), "service plain:80 [10.1.0.4] []");
    assert_eq!(row(json!({}), &plain, &[], false), "kube-proxy");
    assert_eq!(row(json!({ "sessionAffinity": "ClientIP" }), &plain, &[], true), "kube-proxy");
    assert_eq!(row(json!({ "selector": null }), &[], &[], true), "kube-proxy", "the resolver is another namespace's");
    assert_eq!(row(json!({ "selector": null }), &[], &web, true), "named web");
}

#[test]
fn only_differences_are_written_in_bounded_transactions_with_the_header_last() {
    let address = |number: u8| IpAddr::from([10, 1, 0, number]);
    let table = |numbers: std::ops::Range<u8>| {
        store::entries(numbers.map(|it| (address(it), Row::PlainPod)).collect(), &Header::default())
    };
    let first = store::transactions(&store::Entries::new(), &table(0..200));
    assert_eq!(first.iter().map(Vec::len).collect::<Vec<_>>(), [128, 73]);
    assert_eq!(first[1][72]["KV"]["Key"], HEADER_KEY);
    assert!(store::transactions(&table(0..200), &table(0..200)).is_empty());
    let next = store::transactions(&table(0..200), &table(1..201)).concat();
    let written: Vec<_> = next.iter().map(|it| format!("{} {}", it["KV"]["Verb"], it["KV"]["Key"])).collect();
    assert_eq!(
        written,
        [format!("\"set\" {:?}", row_key(address(200))), format!("\"delete\" {:?}", row_key(address(0)))]
    );
}

#[test]
fn service_range_is_read_from_the_rejection() {
    let message = "Service \"lictor-range-probe\" is invalid: spec.clusterIPs: Invalid value: []string{\"192.0.2.1\"}: \
        failed to allocate IP 192.0.2.1: the provided IP (192.0.2.1) is not in the valid range. \
        The range of valid IPs is 10.96.0.0/12";
    assert_eq!(ranges::range_in(message).as_deref(), Some("10.96.0.0/12"));
    assert_eq!(ranges::range_in("spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster"), None);
}

#[tokio::test(start_paused = true)]
async fn failed_write_is_not_repeated_before_the_table_is_read_from_the_next_server() {
    let (api, caches) = (FakeApi::default(), Caches::default());
    let mut datacenter = datacenter(&api, "dc1");
    datacenter.spec.inject.transparent = Some(true);
    caches.datacenters.seed("consul", "dc1", Some(datacenter));
    caches.namespaces.seed("", "apps", None);
    caches.services.seed("apps", "web", None);
    caches.slices.seed("apps", "web", None);
    caches.pods.seed("apps", "web", None);
    api.hold("/apis/networking.k8s.io/v1/servicecidrs/a", json!({ "spec": { "cidrs": ["10.96.0.0/16"] } }));
    let calls = Arc::new(std::sync::Mutex::new(Vec::new()));
    let record = calls.clone();
    let backend = move |call: Call<'_>| {
        if call.path == "/v1/txn" || !call.query.is_empty() {
            record.lock().unwrap().push(format!("{} {}", call.method, call.ordinal));
        }
        match call.path {
            "/v1/txn" if call.ordinal == 0 => Err(Fault::Hang),
            path if path.starts_with("/v1/kv/") => Err(Fault::Status(404, "")),
            _ => Ok(json!([])),
        }
    };
    run_for(Duration::from_secs(7), run(api.client(), FakeServers::connector(Arc::new(backend)), caches)).await;
    assert_eq!(*calls.lock().unwrap(), ["GET 0", "PUT 0", "GET 1", "PUT 1"]);
    let [successes, errors] = METRICS.reconcile_counts("address table");
    assert!(successes > 0 && errors == 1, "{successes} {errors}");
}
