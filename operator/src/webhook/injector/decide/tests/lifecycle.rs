//! Start, readiness and shutdown.

use super::*;

/// The path of the sidecar's startup probe, and the command of its `postStart` hook.
fn start_gates(admitted: &Admitted) -> (&Value, &Value) {
    let sidecar = admitted.sidecar();
    (&sidecar["startupProbe"]["httpGet"]["path"], &sidecar["lifecycle"]["postStart"]["exec"]["command"])
}

#[test]
fn fast_start_replaces_the_startup_probe_with_a_hook() {
    let (probe, hook) = (json!("/started"), json!(["/lictor", "sidecar", "wait", "-health-address=127.0.0.1:20001"]));
    let annotated = |case: Case, value| case.annotations(json!({ "lictor.dev/fast-start": value }));
    let labelled = || Case::new().namespace(json!({ "labels": { "lictor.dev/fast-start": "true" } }));
    for (case, is_fast) in [
        (Case::new(), false),
        (annotated(Case::new(), "true"), true),
        (annotated(Case::new().datacenter(json!({ "image": "lictor:1" })), "true"), true),
        (labelled(), true),
        (annotated(labelled(), "false"), false),
    ] {
        let admitted = case.admit();
        let expected = if is_fast { (&Value::Null, &hook) } else { (&probe, &Value::Null) };
        assert_eq!((start_gates(&admitted), admitted.warnings.len()), (expected, 0), "{}", case.pod);
    }
}

#[test]
fn pinned_image_keeps_the_startup_probe_and_warns() {
    let pinned = Case::new().datacenter(json!({ "image": "lictor:0.2.0" }));
    let admitted = pinned.annotations(json!({ "lictor.dev/fast-start": "true" })).admit();
    assert_eq!(start_gates(&admitted), (&json!("/started"), &Value::Null));
    admitted.assert_warns("fast-start is ignored");
}

#[test]
fn container_without_pre_stop_waits_for_the_drain() {
    let held = Case::new().admit();
    assert_eq!(
        held.application()["lifecycle"]["preStop"],
        json!({ "httpGet": { "path": "/await-drain", "port": 20001 } })
    );
    assert_eq!(held.config()["holdsApplication"], true);

    let own = json!({ "preStop": { "sleep": { "seconds": 9 } } });
    for (case, expected) in [
        (Case::new().container(json!({ "lifecycle": own })), own.clone()),
        (Case::new().annotations(json!({ "lictor.dev/hold-shutdown": "false" })), Value::Null),
    ] {
        let admitted = case.admit();
        assert_eq!(
            (&admitted.application()["lifecycle"], &admitted.config()["holdsApplication"]),
            (&expected, &Value::Null)
        );
    }
}

#[test]
fn sidecar_learns_whether_a_replacement_can_start_beside_it() {
    for (kind, expected) in [("StatefulSet", json!(true)), ("DaemonSet", Value::Null), ("ReplicaSet", Value::Null)] {
        let owner = json!({ "apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": "u" });
        let admitted = Case::new().pod(json!({ "metadata": { "ownerReferences": [owner] } })).admit();

        assert_eq!(admitted.config()["isReplacedAfterExit"], expected, "{kind}");
    }
}

#[test]
fn drain_follows_the_grace_period() {
    for (grace, expected) in [(30, vec![]), (600, vec!["595"]), (10, vec!["8"]), (0, vec!["0"])] {
        let case = Case::new().annotations(json!({ "lictor.dev/hold-shutdown": "false" }));
        let admitted = case.spec(json!({ "terminationGracePeriodSeconds": grace })).admit();
        assert_eq!(admitted.flags("-drain-seconds"), expected);
        assert_eq!(admitted.pod["spec"]["terminationGracePeriodSeconds"], grace);
    }
}

#[test]
fn grace_period_grows_by_the_longest_wait_of_the_hook() {
    for (grace, raised, hold) in [(30, 43, json!(12)), (600, 613, json!(12)), (10, 15, json!(4)), (0, 0, Value::Null)] {
        let admitted = Case::new().spec(json!({ "terminationGracePeriodSeconds": grace })).admit();

        assert_eq!(admitted.pod["spec"]["terminationGracePeriodSeconds"], raised);
        assert_eq!(admitted.config()["holdSeconds"], hold);
    }
}

#[test]
fn resources_of_the_whole_pod_grow_by_the_sidecars_requests_once() {
    let resources = json!({ "requests": { "cpu": "100m" }, "limits": { "cpu": "100m", "memory": "1Gi" } });
    let case = Case::new().spec(json!({ "resources": resources }));
    let case = case.annotations(json!({ "sidecar-proxy-cpu-request": "30m" }));

    let pod = case.admit().pod;
    let raised = &pod["spec"]["resources"];
    assert_eq!([&raised["requests"]["cpu"], &raised["limits"]["cpu"]], ["130m"; 2]);
    assert_eq!(Case { pod: pod.clone(), ..case }.admit().pod, pod);
}

#[test]
fn readiness_needs_the_operator_where_the_sidecar_cannot_determine_it() {
    let probed = |probe: Value| Case::new().container(json!({ "readinessProbe": probe }));
    let http = probed(json!({ "httpGet": { "port": "admin", "path": "ready" }, "periodSeconds": 2 }));
    let probe = &http.admit().config()["readiness"]["containers"][0]["readiness"];
    assert_eq!(
        (&probe["port"], &probe["periodSeconds"], &probe["failureThreshold"]),
        (&json!(9090), &json!(2), &json!(3))
    );
    assert_eq!(probe["action"], json!({ "http": { "path": "/ready" } }));
    assert_eq!(http.admit().application()["readinessProbe"]["httpGet"]["port"], "admin", "not transparent");

    for (case, expected) in [
        (Case::new(), "sidecar"),
        (http.clone(), "sidecar"),
        (probed(json!({ "grpc": { "port": 1 } })), "sidecar"),
        (probed(json!({ "tcpSocket": { "port": 1 } })), "sidecar"),
        (probed(json!({ "tcpSocket": { "port": 1 }, "initialDelaySeconds": 20 })), "operator"),
        (probed(json!({ "exec": { "command": ["true"] } })), "operator"),
        (probed(json!({ "httpGet": { "port": 1, "host": "db" } })), "operator"),
        (http.clone().spec(json!({ "readinessGates": [{ "conditionType": "lb" }] })), "operator"),
        (http.spec(json!({ "initContainers": [{ "name": "cache", "restartPolicy": "Always" }] })), "operator"),
    ] {
        let source = &case.admit().pod["metadata"]["annotations"]["lictor.dev/readiness-source"];
        assert_eq!(source, expected, "{}", case.pod);
    }
}
