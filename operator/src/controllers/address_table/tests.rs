//! Tests of the table's rows and of the writes that store them.

mod incremental;
mod ports;
mod publishing;

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use lictor_crds::v1alpha1::Naming;
use lictor_types::address_table::{HEADER_KEY, Row, RowOptions, row_key};
use serde_json::{Value, json};

use super::index::Index;
use super::names::MeshNames;
use super::*;
use crate::k8s::cache::{CachedPod, CachedService, slices};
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
        sidecar_ports: vec![8500, 8600],
        is_transparent: true,
        has_registered: true,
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

fn ranges() -> Header {
    Header { service_ranges: vec!["10.96.0.0/16".into()], pod_ranges: vec!["250.0.0.0/24".into()] }
}

/// The Service `apps/web` with these further fields.
fn web_service(spec: &Value) -> CachedService {
    let mut service = json!({
        "metadata": { "namespace": "apps", "name": "web", "uid": "7" },
        "spec": { "selector": { "app": "web" }, "clusterIPs": [CLUSTER_IP], "ports": [{ "port": 80 }] },
    });
    json_patch::merge(&mut service["spec"], spec);
    (&serde_json::from_value::<Service>(service).unwrap()).into()
}

struct Table {
    rows: std::collections::BTreeMap<IpAddr, (Row, RowOptions)>,
    mixed: BTreeSet<Warning>,
}

/// What the table is built from besides the Service `apps/web`, its slices and the pods.
struct Cluster {
    names: MeshNames,
    naming: Naming,
    is_member: bool,
}

impl Cluster {
    fn new() -> Self {
        let names = MeshNames { resolvers: [("web".to_owned(), "other".to_owned())].into(), ..MeshNames::default() };
        Self { names, naming: Naming::Service, is_member: true }
    }

    fn with_claim(name: &str, namespace: &str) -> Self {
        let mut cluster = Self::new();
        cluster.names.claims.insert(name.into(), namespace.into());
        cluster
    }

    /// The table for the Service with these further fields.
    fn table(&self, spec: Value, slices: &[Value], pods: &[CachedPod]) -> Table {
        let mut index = Index::new(self.naming, &ranges());
        index.set_names(self.names.clone());
        index.set_member("apps", self.is_member);
        index.set_consul_pod("99", true);
        index.set_zones([("n1".into(), Some(Arc::new("a".into())))].into());
        index.set_service(("apps".into(), "web".into()), Some(Arc::new(web_service(&spec))));
        for (at, slice) in slices.iter().enumerate() {
            let slice = slices::trim(&serde_json::from_value(slice.clone()).unwrap()).map(Arc::new);
            index.set_slice(("apps".into(), at.to_string()), slice);
        }
        pods.iter().for_each(|pod| index.insert_pod(&Arc::new(pod.clone())));
        let rows = index.changed_rows().into_iter().filter_map(|(address, row)| Some((address, row?))).collect();
        Table { rows, mixed: index.mixed_services() }
    }

    /// The Service's row in a short notation.
    fn service(&self, spec: Value, slices: &[Value], pods: &[CachedPod]) -> String {
        show(self.table(spec, slices, pods)).pop().unwrap()
    }
}

fn shown(spec: Value, slices: &[Value], pods: &[CachedPod], is_member: bool) -> Vec<String> {
    show(Cluster { is_member, ..Cluster::new() }.table(spec, slices, pods))
}

fn options(table: &Table, address: &str) -> RowOptions {
    table.rows[&address.parse::<IpAddr>().unwrap()].1.clone()
}

/// The rows in a short notation.
fn show(table: Table) -> Vec<String> {
    let show = |(address, (row, _)): (IpAddr, (Row, RowOptions))| match row {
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
    table.rows.into_iter().map(show).collect()
}

#[test]
fn hints_count_once_every_ready_endpoint_has_one() {
    let pods = [CachedPod { node: Some("n1".into()), ..pod(1, &[("web", 8080)]) }, pod(2, &[("web", 8080)])];
    let mut slices = [selected(8080, &[(1, true), (2, true), (3, false)])];
    let hints = |zone| json!({ "forZones": [{ "name": zone }], "forNodes": [{ "name": "n1" }] });
    slices[0]["endpoints"][0]["hints"] = hints("a");
    assert_eq!(options(&Cluster::new().table(json!({}), &slices, &pods), CLUSTER_IP).zone_hints, None);
    slices[0]["endpoints"][1]["hints"] = hints("b");
    let table = Cluster::new().table(json!({}), &slices, &pods);
    assert_eq!(json!(options(&table, CLUSTER_IP).zone_hints), json!({ "a": ["10.1.0.1"], "b": ["10.1.0.2"] }));
    assert_eq!(json!(options(&table, CLUSTER_IP).node_hints), json!({ "n1": ["10.1.0.1", "10.1.0.2"] }));
    assert_eq!(options(&table, "10.1.0.1").zone.as_deref(), Some("a"));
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
fn pods_of_consul_k8s_are_reached_through_the_peering_of_their_resolver() {
    let mut cluster = Cluster::new();
    let row = |cluster: &Cluster, endpoints: &[_]| {
        cluster.service(json!({}), &[selected(8080, endpoints)], &[pod(1, &[("web", 8080)])])
    };
    assert_eq!(row(&cluster, &[(99, true)]), "service plain:8080 [10.1.0.99] []");
    cluster.names.peered.insert("web".into());
    assert_eq!(row(&cluster, &[(99, true), (98, false)]), "named web");
    assert_eq!(row(&cluster, &[(99, true), (1, true)]), "service web@20000:8080 [10.1.0.1] []");
    cluster.names.claims.insert("web".into(), "other".into());
    assert_eq!(row(&cluster, &[(99, true)]), "service plain:8080 [10.1.0.99] []");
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
fn moved_sidecar_port_is_an_ordinary_mesh_port() {
    let moved = CachedPod { sidecar_ports: vec![8500, 20_127], ..pod(1, &[("web", 8080)]) };
    let rows = |port| shown(json!({}), &[selected(port, &[(1, true)])], std::slice::from_ref(&moved), true);
    assert_eq!(rows(8600), ["pod 10.1.0.1 +web:8600", "service web@20000:8600 [10.1.0.1] []"]);
    assert_eq!(rows(20_127), ["pod 10.1.0.1", "service plain:20127 [10.1.0.1] []"]);
}

#[test]
fn transparent_pods_name_the_service_of_their_unlisted_ports() {
    let pods = [
        CachedPod { unredirected_ports: vec![9090], ..pod(1, &[("admin", 9000), ("web", 8080)]) },
        CachedPod { identity: Some("job".into()), ..pod(2, &[]) },
        CachedPod { is_transparent: false, ..pod(3, &[("web", 8080)]) },
    ];
    let table = Cluster::new().table(json!({}), &[], &pods);
    let default = |address| Some(options(&table, address).default_service?).map(|it| (it.name.to_string(), it.port));
    let expected = [Some(("admin".to_owned(), 9000)), Some(("job".to_owned(), 0)), None];
    assert_eq!(["10.1.0.1", "10.1.0.2", "10.1.0.3"].map(default), expected);
    assert_eq!(options(&table, "10.1.0.1").unredirected_ports, [9090]);
    let selected_later = shown(json!({}), &[selected(7000, &[(2, true)])], &pods[1..2], false);
    assert_eq!(selected_later, ["pod 10.1.0.2 +job:7000", "service plain:7000 [10.1.0.2] []"]);
}

#[test]
fn service_names_a_mesh_service_only_if_its_namespace_owns_the_claim() {
    let waiting = [CachedPod { has_registered: false, ..pod(1, &[("web", 8080)]) }];
    let (slices, none) = ([selected(8080, &[(1, false)])], || json!({}));
    let (ours, theirs) = (Cluster::with_claim("web", "apps"), Cluster::with_claim("web", "other"));
    assert_eq!(ours.service(none(), &[], &waiting), "named web");
    assert_eq!(ours.service(none(), &slices, &waiting), "service web@20000:8080 [] [10.1.0.1]");
    for cluster in [&theirs, &Cluster::new()] {
        assert_eq!(cluster.service(none(), &[], &waiting), "service");
        assert_eq!(cluster.service(none(), &slices, &waiting), "service plain:8080 [] [10.1.0.1]");
    }
    assert_eq!(theirs.service(none(), &[], &[pod(1, &[("web", 8080)])]), "service", "whatever the pod's status says");
    for (mut cluster, expected) in [(ours, "named web"), (Cluster::new(), "named web"), (theirs, "kube-proxy")] {
        cluster.names.resolvers.insert("web".into(), "apps".into());
        assert_eq!(cluster.service(json!({ "selector": null }), &[], &[]), expected);
    }
}

#[test]
fn slice_reaches_another_namespaces_pod_only_at_the_address_that_it_lists() {
    let theirs = [CachedPod { namespace: "other".into(), ..pod(1, &[("api", 8080)]) }];
    let mut listed = slice("kubectl", 8080, &[(1, true)]);
    let row = |slice: &Value| Cluster::new().service(json!({ "selector": null }), std::slice::from_ref(slice), &theirs);
    assert_eq!(row(&listed), "service plain:8080 [10.1.0.1] []", "kube-proxy would send plain text");
    listed["endpoints"][0]["addresses"] = json!(["10.1.0.9"]);
    assert_eq!(row(&listed), "kube-proxy", "only the targetRef names the pod");
}

#[test]
fn slice_gives_no_row_to_a_cluster_ip_or_a_virtual_ip() {
    let mut listed = slice("kubectl", 80, &[(1, true), (2, true), (3, true), (4, true)]);
    for (at, address) in ["10.96.0.77", "240.0.0.3", "250.0.0.3"].into_iter().enumerate() {
        listed["endpoints"][at]["addresses"] = json!([address]);
    }
    let rows = shown(json!({ "selector": null }), &[listed], &[], true);
    assert_eq!(rows, ["plain 10.1.0.4", "kube-proxy", "plain 250.0.0.3"]);
}

#[test]
fn namespaced_service_is_named_like_the_full_mesh_name() {
    let mut cluster = Cluster { naming: Naming::Namespaced, ..Cluster::new() };
    let pods = [pod(1, &[("apps_admin", 9000), ("apps_web", 8080)])];
    let through = cluster.service(json!({}), &[selected(7000, &[(1, true)])], &pods);
    assert_eq!(through, "service apps_web@20002:7000 [10.1.0.1] []");
    assert_eq!(cluster.service(json!({ "selector": null }), &[], &pods), "named apps_web");
    cluster.names.resolvers.insert("apps_web".into(), "admin".into());
    assert_eq!(cluster.service(json!({ "selector": null }), &[], &[]), "named apps_web");
}

#[test]
fn row_has_the_services_affinity_and_traffic_policy() {
    let mut listed = selected(8080, &[(1, true), (2, true)]);
    for (at, node) in ["a", "b"].into_iter().enumerate() {
        listed["endpoints"][at]["nodeName"] = node.into();
    }
    let (slices, pods) = ([listed], [pod(1, &[("web", 8080)])]);
    let policy = |spec| options(&Cluster::new().table(spec, &slices, &pods), CLUSTER_IP);
    let usual = policy(json!({}));
    assert_eq!((usual.affinity_seconds, usual.endpoints_by_node), (None, None));
    assert_eq!(policy(json!({ "sessionAffinity": "ClientIP" })).affinity_seconds, Some(10_800));
    let by_node = [("a", 1), ("b", 2)].map(|(node, host)| (node.to_owned(), vec![IpAddr::from([10, 1, 0, host])]));
    assert_eq!(policy(json!({ "internalTrafficPolicy": "Local" })).endpoints_by_node, Some(by_node.into()));
}

#[tokio::test(start_paused = true)]
async fn service_that_stays_mixed_gets_one_event() {
    let table = |endpoints| Cluster::new().table(json!({}), &[selected(8080, endpoints)], &[pod(1, &[("web", 8080)])]);
    let (unready, all_plain) = (table(&[(1, true), (4, false)]), table(&[(4, true)]));
    assert!(unready.mixed.is_empty() && all_plain.mixed.is_empty());
    assert_eq!([&unready, &all_plain].map(|it| options(it, "10.1.0.4").is_behind_mesh_service), [true, false]);

    let (api, mixed) = (FakeApi::default(), watch::Sender::new(table(&[(1, true), (4, true)]).mixed));
    let events = Events::new(api.client(), "operator");
    run_for(Duration::from_secs(1), warnings::run(&events, mixed.subscribe())).await;
    assert!(api.objects().is_empty(), "the pod cache may lag");
    run_for(Duration::from_secs(20 * 60), warnings::run(&events, mixed.subscribe())).await;
    let published: Vec<_> = api.objects().into_values().map(|it| json!([it["reason"], it["regarding"]])).collect();
    let service = json!({ "apiVersion": "v1", "kind": "Service", "namespace": "apps", "name": "web", "uid": "7" });
    assert_eq!(published, [json!(["PlainTextEndpoints", service])]);
}

#[test]
fn changes_are_written_in_bounded_transactions_with_the_header_last() {
    let address = |number: u8| IpAddr::from([10, 1, 0, number]);
    let row =
        |number: u8| store::row_change(address(number), (number > 0).then(|| (Row::PlainPod, RowOptions::default())));
    let (mut changes, header): (store::Changes, _) =
        ((0..200).map(row).collect(), store::header_change(&Default::default()));
    changes.extend([header, store::prefetch_change(("web".into(), Vec::new()))]);
    let transactions: Vec<_> = store::transactions(&changes).collect();
    assert_eq!(transactions.iter().map(Vec::len).collect::<Vec<_>>(), [128, 74]);
    assert_eq!(transactions[0][0]["KV"], json!({ "Verb": "delete", "Key": row_key(address(0)), "Value": "" }));
    assert_eq!(transactions[1][73]["KV"]["Key"], HEADER_KEY);
    let large = (0..3).map(|number| (row_key(address(number)), Some("A".repeat(200 * 1024)))).collect();
    assert_eq!(store::transactions(&large).map(|it| it.len()).collect::<Vec<_>>(), [2, 1]);
}

#[test]
fn service_selects_all_instances_only_if_no_pod_of_its_mesh_service_can_be_left_out() {
    let labelled = |number, version: &str| {
        let labels =
            [("app", "web"), ("track", version), ("version", version)].map(|(key, it)| (key.into(), it.into()));
        CachedPod { labels: labels.into(), ..pod(number, &[("web", 8080)]) }
    };
    let (blue, slices) = ([labelled(1, "blue")], [selected(8080, &[(1, true)])]);
    let selects_all = |spec, slices: &[Value], pods: &[CachedPod]| {
        options(&Cluster::new().table(spec, slices, pods), CLUSTER_IP).selects_all
    };
    let starting = [labelled(1, "blue"), CachedPod { ips: Vec::new(), ..labelled(2, "green") }];
    let by_track = || json!({ "selector": { "track": "blue" } });
    assert!(selects_all(json!({}), &slices, &starting) && selects_all(by_track(), &slices, &blue));
    assert!(!selects_all(by_track(), &slices, &starting), "a pod that has no address yet counts");
    for spec in [
        json!({ "selector": { "version": "blue" } }),
        json!({ "selector": null }),
        json!({ "internalTrafficPolicy": "Local" }),
        json!({ "publishNotReadyAddresses": true }),
    ] {
        assert!(!selects_all(spec.clone(), &slices, &blue), "{spec}");
    }
    assert!(!selects_all(json!({}), &[selected(8080, &[(1, true), (4, true)])], &blue), "a pod outside the mesh");
    assert!(!selects_all(json!({}), &[slice("kubectl", 8080, &[(1, true)])], &blue));
    let mut with_machines = Cluster::new();
    with_machines.names.external.insert("web".into());
    assert!(!options(&with_machines.table(json!({}), &slices, &blue), CLUSTER_IP).selects_all);
}

#[test]
fn service_names_its_mesh_pods_that_it_lists_without_a_service() {
    let table =
        Cluster::new().table(json!({}), &[selected(8500, &[(1, true), (4, true)])], &[pod(1, &[("web", 8080)])]);
    assert_eq!(options(&table, CLUSTER_IP).mesh_endpoints, [IpAddr::from([10, 1, 0, 1])]);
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
    caches.consul_pods.list_nothing();
    caches.nodes.list_nothing();
    api.hold("/apis/networking.k8s.io/v1/servicecidrs/a", json!({ "spec": { "cidrs": ["10.96.0.0/16"] } }));
    let calls = Arc::new(std::sync::Mutex::new(Vec::new()));
    let record = calls.clone();
    let backend = move |call: Call<'_>| {
        if call.path == "/v1/txn" || call.query.contains(&("recurse", "")) {
            record.lock().unwrap().push(format!("{} {}", call.method, call.ordinal));
        }
        match call.path {
            "/v1/txn" if call.ordinal == 0 => Err(Fault::Hang),
            path if path.contains("/kv") => Err(Fault::Status(404, "")),
            "/v1/catalog/services" => Ok(json!({})),
            _ => Ok(json!([])),
        }
    };
    let (connector, events) = (FakeServers::connector(Arc::new(backend)), Events::new(api.client(), "operator"));
    run_for(Duration::from_secs(7), run(api.client(), connector, caches, events)).await;
    assert_eq!(*calls.lock().unwrap(), ["GET 0", "PUT 0", "GET 1", "PUT 1"]);
    let [successes, errors] = METRICS.reconcile_counts("address table");
    assert!(successes > 0 && errors == 1, "{successes} {errors}");
}

#[test]
fn only_the_large_rows_beyond_a_namespaces_budget_fail() {
    let mut index = Index::new(Naming::Service, &ranges());
    let mut budget = budget::Budget::new(1);
    let mut is_admitted = |namespace: &str, number: u8, ports: u16| {
        let address = IpAddr::from([10, 96, 0, number]);
        let ports = Value::from_iter((1..=ports).map(|port| json!({ "port": port })));
        let service = web_service(&json!({ "clusterIPs": [address], "ports": ports }));
        let service = CachedService { namespace: namespace.into(), name: number.to_string(), ..service };
        index.set_service((namespace.into(), number.to_string()), Some(Arc::new(service)));
        let mut rows = index.changed_rows();
        budget.apply(&index, &mut rows);
        let is_emptied = rows[&address].as_ref().unwrap().0 == Row::Service(Vec::new());
        assert_eq!(is_emptied, budget.rejected.contains_key(&address));
        !is_emptied
    };
    let excess = (1..20).find(|number| !is_admitted("blog", *number, 30_000)).expect("a limit");
    assert!(excess > 2 && is_admitted("blog", 100, 3) && is_admitted("shop", 101, 30_000));
    assert!(is_admitted("blog", 1, 1) && is_admitted("blog", excess, 30_000));
}

#[test]
fn last_pod_that_has_terminated_is_no_plain_endpoint_while_its_slice_lists_it() {
    let mut index = Index::new(Naming::Service, &ranges());
    let mut backends = Backends::default();
    let key = ("apps".to_owned(), "web".to_owned());
    let last = Arc::new(pod(1, &[("web", 8080)]));
    let listed = slices::trim(&serde_json::from_value(selected(8080, &[(1, true)])).unwrap()).map(Arc::new);
    let mut names = Cluster::with_claim("web", "apps").names;
    names.resolvers.insert("web".into(), "apps".into());
    index.set_names(names);
    index.set_service(key.clone(), Some(Arc::new(web_service(&json!({})))));
    index.set_slice(key.clone(), listed.clone());
    backends.set_slice(key.clone(), listed);
    index.insert_pod(&last);
    backends.insert_pod(&last);

    index.remove_pod(&last);
    backends.remove_pod(&last);
    let rows = index.changed_rows().into_iter().filter_map(|(address, row)| Some((address, row?))).collect();
    assert_eq!(show(Table { rows, mixed: BTreeSet::new() }), ["named web"]);
    assert!(backends.of("apps", "web").is_empty());

    index.set_slice(key, None);
    assert!(index.departed.is_empty());
}
