//! An injected pod is submitted again: changed by a later webhook, restored, or copied.

use super::*;

/// Injects the pod of `case`, inserts `container` at `pointer`, and injects the pod again.
fn reinvoked(case: Case, pointer: &str, container: &Value) -> Admitted {
    let mut pod = case.admit().pod;
    let insertion = json!([{ "op": "add", "path": pointer, "value": container }]);
    json_patch::patch(&mut pod, &serde_json::from_value::<Patch>(insertion).expect("a patch")).expect("it applies");
    let admitted = Case { pod, ..case.clone() }.admit();
    assert_eq!(Case { pod: admitted.pod.clone(), ..case }.review().patch, Patch::default(), "it is idempotent");
    admitted
}

fn probed() -> Case {
    Case::new()
        .kubernetes_profile()
        .container(json!({ "readinessProbe": { "httpGet": { "port": 8080, "path": "/r" } } }))
}

#[test]
fn probes_of_an_added_container_are_relayed_and_count_for_readiness() {
    assert_eq!(Case { pod: probed().admit().pod, ..probed() }.review().patch, Patch::default());
    let probe = json!({ "httpGet": { "port": 8200, "path": "/health" } });
    let agent = json!({ "name": "agent", "livenessProbe": probe, "readinessProbe": probe });
    let admitted = reinvoked(probed(), "/spec/containers/1", &agent);
    let relayed = json!({ "httpGet": { "port": 20129, "path": "/app-health/agent/livez" }, "timeoutSeconds": 121 });
    assert_eq!(admitted.pod["spec"]["containers"][1]["livenessProbe"], relayed);
    let config = admitted.config();
    let ports = ["main/readyz", "agent/livez"].map(|path| &config["appHealth"][format!("/app-health/{path}")]["port"]);
    assert_eq!(ports, [8080, 8200]);
    assert_eq!([0, 1].map(|position| &config["readiness"]["containers"][position]["readiness"]["port"]), [8080, 8200]);

    for annotations in
        [json!({ "transparent-proxy": "false" }), json!({ "transparent-proxy-overwrite-probes": "false" })]
    {
        let admitted = reinvoked(probed().annotations(annotations), "/spec/containers/1", &agent);
        assert_eq!(admitted.pod["spec"]["containers"][1]["livenessProbe"], probe);
    }
    let unprobed = reinvoked(probed(), "/spec/containers/1", &json!({ "name": "agent" }));
    assert_eq!(unprobed.pod["metadata"]["annotations"]["lictor.dev/readiness-source"], "operator");
}

fn init_names(admitted: &Admitted) -> Value {
    admitted.pod["spec"]["initContainers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|container| container["name"].clone())
        .collect()
}

#[test]
fn added_container_gets_the_hook() {
    let admitted = reinvoked(probed(), "/spec/containers/1", &json!({ "name": "agent" }));

    assert_eq!(admitted.pod["spec"]["containers"][1]["lifecycle"]["preStop"]["httpGet"]["path"], "/await-drain");
}

#[test]
fn sidecar_moves_ahead_of_an_added_init_container_but_not_of_a_restore() {
    let agent = json!({ "name": "agent", "restartPolicy": "Always", "startupProbe": { "tcpSocket": { "port": 8200 } }, "later": 1 });
    let admitted = reinvoked(probed(), "/spec/initContainers/0", &agent);
    assert_eq!(init_names(&admitted), json!(["lictor-net", SIDECAR, "agent"]));
    assert_eq!(admitted.init("agent")["startupProbe"]["httpGet"]["port"], 20001);
    assert_eq!((&admitted.init("agent")["later"], &admitted.init("lictor-net")["later"]), (&json!(1), &Value::Null));

    let admitted = reinvoked(probed(), "/spec/initContainers/0", &json!({ "name": "restore-wait" }));
    assert_eq!(init_names(&admitted), json!(["restore-wait", "lictor-net", SIDECAR]));
}

#[test]
fn edits_of_the_sidecar_stay_until_the_injector_decides_otherwise() {
    let variable = json!({ "name": "AWS_REGION", "value": "north" });
    let admitted = reinvoked(probed(), "/spec/initContainers/1/env/0", &variable);
    assert!(admitted.sidecar()["env"].as_array().unwrap().contains(&variable));

    let mirrored = reinvoked(probed(), "/spec/initContainers/1/image", &json!("mirror/lictor:1"));
    assert_eq!(mirrored.sidecar()["image"], "mirror/lictor:1");
    let upgraded = Case { pod: mirrored.pod, ..probed() }.datacenter(json!({ "image": "lictor:2" }));
    assert_eq!(upgraded.admit().sidecar()["image"], "lictor:2");
}

#[test]
fn injecting_an_injected_pod_gives_what_injecting_the_original_gives() {
    let annotations = json!({
        "prometheus.io/scrape": "true", "prometheus.io/port": "9090", "prometheus.io/path": "/stats",
        "connect-inject-mount-volume": "main", "lictor.dev/upstreams": "db:543",
    });
    // The API server sets a timeout before admission.
    let liveness = json!({ "tcpSocket": { "port": 9090 }, "timeoutSeconds": 3 });
    let base = probed().annotations(annotations).container(json!({ "livenessProbe": liveness }));
    let cni = json!({ "inject": { "redirect": "CNI" } });
    let surroundings = [
        base.clone(),
        base.clone().namespace(json!({ "name": "drill" })).datacenter(json!({ "inject": { "namespaces": ["drill"] } })),
        base.clone().datacenter(json!({ "profile": "Lictor", "datacenter": "west", "image": "lictor:2" })),
        base.clone().namespace(json!({ "labels": { "lictor.dev/fast-start": "true" } })),
        Case { has_cni: true, uses_multus: true, ..base.datacenter(cni) },
    ];

    for (from, to) in surroundings.iter().flat_map(|from| surroundings.iter().map(move |to| (from, to))) {
        let mut pod = from.admit().pod;
        assert_eq!(Case { pod: pod.clone(), ..to.clone() }.admit().pod, to.admit().pod);

        // Release 0.5.0 left no record, and did not raise the grace period.
        pod["spec"].as_object_mut().unwrap().remove("terminationGracePeriodSeconds");
        let sidecar = pod["spec"]["initContainers"].as_array_mut().unwrap().last_mut().unwrap();
        assert_eq!(sidecar["env"].as_array_mut().unwrap().pop().unwrap()["name"], "LICTOR_INJECTION");
        assert_eq!(Case { pod, ..to.clone() }.admit().pod, to.admit().pod);
    }
}

#[test]
fn pod_that_is_restored_before_its_service_retains_its_name_and_port() {
    let pod = probed().service("front", json!([9090]), json!({})).admit().pod;

    assert_eq!(Case { pod, ..probed() }.admit().flags("-service"), ["apps_front:9090"]);
}

#[test]
fn pod_that_is_restored_outside_the_mesh_loses_its_sidecar() {
    let unlabelled = probed().annotations(json!({ INJECT: null }));
    let pod = unlabelled.clone().namespace(json!({ "labels": { INJECT: "enabled" } })).admit().pod;

    let admitted = Case { pod, ..unlabelled.clone() }.namespace(json!({ "name": "plain" })).admit();

    admitted.assert_warns("sidecar is removed");
    assert_eq!(admitted.pod["spec"], unlabelled.pod["spec"]);
}

#[test]
fn debug_copy_calls_like_its_original_and_takes_no_calls() {
    let case =
        probed().service("front", json!([8080]), json!({})).annotations(json!({ "lictor.dev/upstreams": "db:9191" }));
    let mut pod = case.admit().pod;
    pod["metadata"] = json!({ "name": "copy" });

    let copy = Case { pod, ..case }.admit();

    assert_eq!((copy.flags("-service"), copy.flags("-upstream")), (vec!["apps_front:9"], vec!["apps_db:9191"]));
    assert_eq!(copy.config()["isClientOnly"], true);
}

#[test]
fn unknown_field_of_a_probe_is_reported_or_left_to_the_kubelet() {
    for probe in [
        json!({ "grpc": { "port": 9090, "mode": "TLS" } }),
        json!({ "httpGet": { "port": 9090, "protocol": "HTTP2" } }),
    ] {
        let case = Case::new().kubernetes_profile().container(json!({ "readinessProbe": probe }));
        let relayed = case.admit();
        relayed.assert_warns("without its field");
        assert_eq!(
            relayed.application()["readinessProbe"],
            json!({ "httpGet": { "port": 20001, "path": "/app-health/main/readyz" } })
        );

        let excluded = Case { pod: relayed.pod, ..case }
            .annotations(json!({ "transparent-proxy-exclude-inbound-ports": "9090" }))
            .admit();
        assert_eq!(excluded.application()["readinessProbe"], probe);
        assert_eq!(excluded.config()["readiness"], json!({ "containers": [], "needsOperator": true }));
    }
}

#[test]
fn pod_that_is_restored_before_its_datacenter_is_admitted_as_it_is() {
    let pod = probed().admit().pod;

    let admitted = Case { pod: pod.clone(), datacenters: Vec::new(), ..probed() }.admit();

    assert_eq!(admitted.pod, pod);
    assert!(admitted.warnings[0].contains("retains its earlier sidecar"));
}
