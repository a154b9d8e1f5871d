//! What lets a sidecar restart alone.

use super::*;

fn probed() -> Case {
    let probe =
        json!({ "tcpSocket": { "port": 8080 }, "timeoutSeconds": 4, "periodSeconds": 1, "failureThreshold": 1 });
    Case::new().annotations(json!({ "transparent-proxy": "true" })).container(json!({ "livenessProbe": probe }))
}

#[test]
fn hung_sidecar_is_killed_before_a_relayed_probe_can_time_out() {
    let admitted = probed().admit();
    let seconds = |probe: &Value, field: &str| probe[field].as_i64().unwrap();
    let own = &admitted.init("lictor-sidecar")["livenessProbe"];

    let failed_after =
        seconds(own, "periodSeconds") + seconds(own, "failureThreshold") * seconds(own, "timeoutSeconds");
    // The kubelet gives a container at least 2 s after its hook.
    let killed_after = failed_after + seconds(own, "terminationGracePeriodSeconds") + 2;
    assert!(killed_after < seconds(&admitted.application()["livenessProbe"], "timeoutSeconds"));
    assert_eq!(admitted.config()["appHealth"]["/app-health/main/livez"]["timeoutSeconds"], 4);
}

#[test]
fn liveness_probe_waits_for_the_sidecar_only_where_that_surely_listens() {
    for (case, port) in [
        (probed(), 20_129),
        (probed().datacenter(json!({ "image": "lictor:0.5.0" })), 20_001),
        (probed().container(json!({ "ports": [{ "containerPort": 8080 }, { "containerPort": 20_129 }] })), 20_001),
    ] {
        let admitted = case.annotations(json!({ "connect-service-upstreams": "db:5432" })).admit();
        let rules = admitted.document("LICTOR_REDIRECT");

        assert_eq!(admitted.application()["livenessProbe"]["httpGet"]["port"], port);
        assert!(rules["sidecarPorts"].as_array().unwrap().contains(&port.into()));
        assert_eq!(rules["heldPorts"], if port == 20_129 { json!([8500, 5432, port]) } else { json!([8500, 5432]) });
    }
}

#[test]
fn state_needs_no_volume_that_blocks_a_drain_and_stays_off_the_node() {
    let admitted = Case::new().admit();
    let [identity] = &admitted.pod["spec"]["volumes"].as_array().unwrap()[..] else { panic!("{}", admitted.pod) };
    let directory = admitted.init("lictor-sidecar")["volumeMounts"][0]["mountPath"].as_str().unwrap().to_owned();

    let sources = identity["projected"]["sources"].as_array().unwrap().iter();
    let files =
        sources.map(|source| format!("{directory}/{}", source["serviceAccountToken"]["path"].as_str().unwrap()));
    assert_eq!(admitted.config()["state"]["keyFiles"], Value::from_iter(files));
    assert!(admitted.application()["volumeMounts"].is_null());

    assert!(Case::new().spec(json!({ "hostIPC": true })).admit().config()["state"].is_null());
}
