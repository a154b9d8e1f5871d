//! The plan, and what the statuses of pods mean. The suite `sidecars` runs the command on a cluster.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::change::{ANNOTATION, Change};
use super::*;
use crate::follow::Progress;
use crate::testing::{self, assert_has};

const NEW: &str = "lictor:2";

/// A ready replica of `web`, after `edit` of its JSON.
fn replica(uid: &str, config: Value, edit: impl FnOnce(&mut Value)) -> Sidecar {
    let mut pod = json!(testing::pod("web", &[], Some(json!({}))));
    pod["metadata"]["uid"] = uid.into();
    pod["metadata"]["labels"]["app"] = "web".into();
    let variable = json!({"name": lictor_pod::CONFIG_VARIABLE, "value": config.to_string()});
    pod["spec"]["initContainers"][0]["env"].as_array_mut().unwrap().push(variable);
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod["status"]["initContainerStatuses"][0]["containerID"] = "old".into();

    edit(&mut pod);
    Sidecar::of(serde_json::from_value(pod).unwrap()).unwrap()
}

fn ready(uid: &str) -> Sidecar {
    replica(uid, json!({"state": {}}), |_| {})
}

fn verdict(sidecar: &Sidecar, other: Sidecar, budgets: Value) -> String {
    let neighbours =
        Neighbours { sidecars: vec![sidecar.clone(), other], budgets: serde_json::from_value(budgets).unwrap() };
    format!("{:?}", plan::decide(sidecar, NEW, &neighbours, false))
}

#[test]
fn pod_is_skipped_unless_another_replica_and_its_budgets_can_do_without_it() {
    let budget = |app: &str, allowed: i32, observed: i32| {
        let counts = json!({"disruptionsAllowed": allowed, "observedGeneration": observed, "currentHealthy": 2,
            "desiredHealthy": 2, "expectedPods": 2});
        let metadata = json!({"name": "pdb", "namespace": "demo", "generation": 2});
        json!([{"metadata": metadata, "spec": {"selector": {"matchLabels": {"app": app}}}, "status": counts}])
    };
    for (budgets, expected) in [
        (json!([]), "Upgrade"),
        (budget("web", 1, 2), "Upgrade"),
        (budget("db", 0, 2), "Upgrade"),
        (budget("web", 0, 2), "pdb allows no disruption"),
        (budget("web", 1, 1), "pdb allows no disruption"),
    ] {
        assert_has(&verdict(&ready("a"), ready("b"), budgets), expected);
    }

    for (pointer, field, value) in [
        ("/status/conditions/0", "status", "False"),
        ("/metadata", "deletionTimestamp", "2026-01-01T00:00:00Z"),
        ("/metadata", "namespace", "other"),
        ("/metadata/ownerReferences/0", "name", "db-5d"),
        ("/metadata/ownerReferences/0", "kind", "DaemonSet"),
    ] {
        let other = replica("b", json!({}), |pod| pod.pointer_mut(pointer).unwrap()[field] = value.into());
        assert_has(&verdict(&ready("a"), other, json!([])), "only ready replica");
    }
}

#[test]
fn replica_with_an_unfinished_change_counts_in_the_plan_but_not_yet_in_the_run() {
    let annotation = Change::default().annotation(&ready("b"));
    let changing = replica("b", json!({}), |pod| pod["metadata"]["annotations"][ANNOTATION] = annotation.into());
    let neighbours = Neighbours { sidecars: vec![changing], budgets: Vec::new() };

    assert_eq!(plan::decide(&ready("a"), NEW, &neighbours, false), Verdict::Upgrade);
    assert!(neighbours.objection(&ready("a"), false, plan::Moment::Now).is_some());
}

#[test]
fn pod_whose_manifest_rules_it_out_is_named_with_the_command_that_replaces_it() {
    let probes = |period: u32| {
        json!({"/app-health/web/livez": {"port": 80, "action": "tcp", "timeoutSeconds": 1, "initialDelaySeconds": 0,
            "periodSeconds": period, "successThreshold": 1, "failureThreshold": 3}})
    };
    for (config, expected) in [
        (json!({}), "injected before release 0.6.0"),
        (json!({"state": {}, "appHealth": probes(2)}), "would restart the application after 4 s"),
        (json!({"state": {}, "appHealth": probes(2), "livenessPort": 20_129}), "Upgrade"),
        (json!({"state": {}, "appHealth": probes(10)}), "Upgrade"),
    ] {
        assert_has(&verdict(&replica("a", config, |_| {}), ready("b"), json!([])), expected);
    }

    let job = replica("a", json!({"state": {}}), |pod| pod["spec"]["restartPolicy"] = "Never".into());
    assert_has(&verdict(&job, ready("b"), json!([])), "restartPolicy: Never");

    let steps = [Step { sidecar: ready("a"), image: NEW.into(), verdict: Verdict::Replace("reason".into()) }];
    assert_has(
        &plan::render(&steps),
        "demo/web-5d-x: reason\nTo replace them:\n  kubectl -n demo rollout restart deployment/web",
    );
    assert_eq!(report(String::new(), &steps).code, LEFT_OUT);
}

#[test]
fn unfinished_change_is_continued_but_not_in_a_copy_of_the_pod() {
    let annotation = Change::begin(&ready("a")).annotation(&ready("a"));
    for (uid, expected) in [("a", "Continue"), ("copy", "Current")] {
        let sidecar = replica(uid, json!({"state": {}}), |pod| {
            pod["metadata"]["annotations"][ANNOTATION] = annotation.clone().into();
            pod["spec"]["initContainers"][0]["image"] = NEW.into();
        });
        assert_eq!(verdict(&sidecar, ready("b"), json!([])), expected);
    }
}

#[test]
fn change_is_done_only_when_a_new_container_is_ready() {
    let with_status = |fields: Value| {
        replica("a", json!({}), |pod| {
            for (field, value) in fields.as_object().unwrap() {
                pod["status"]["initContainerStatuses"][0][field] = value.clone();
            }
        })
    };
    let exit =
        |container: &str| json!({"terminated": {"exitCode": 3, "containerID": container, "message": "Error: bad\n\n"}});
    let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
    let change = Change::begin(&ready("a"));

    for (fields, expected) in [
        (json!({}), "draining"),
        (json!({"ready": false, "state": exit("old")}), "draining"),
        (json!({"ready": false, "state": waiting("ErrImagePull")}), "Failed(\"ErrImagePull"),
        (json!({"ready": false, "containerID": "new", "restartCount": 1, "lastState": exit("old")}), "starting"),
        (json!({"ready": false, "containerID": "new", "restartCount": 1, "state": exit("new")}), "code 3: Error: bad"),
        (json!({"containerID": "newer", "restartCount": 2, "lastState": exit("new")}), "Failed(\"it exited"),
        (json!({"containerID": "new", "restartCount": 1, "lastState": exit("old")}), "Done"),
    ] {
        assert_has(&format!("{:?}", change.progress(&with_status(fields))), expected);
    }

    assert!(change.is_between_containers(&with_status(json!({"ready": false, "state": exit("old")}))));
    assert!(!change.is_between_containers(&with_status(json!({}))));

    let failed = with_status(json!({"containerID": "new", "restartCount": 1}));
    let reverted = change.reverted(&failed, "cause".into());
    assert!(matches!(reverted.progress(&failed), Progress::Waiting(_)), "the failed container must go first");
    assert!(matches!(
        reverted.progress(&with_status(json!({"containerID": "third", "restartCount": 2}))),
        Progress::Done(_)
    ));
}

#[test]
fn image_check_passes_only_with_exit_code_0() {
    for (status, expected) in [
        (json!({"state": {"terminated": {"exitCode": 0}}}), "Done"),
        (json!({"state": {"terminated": {"exitCode": 2}}}), "code 2; it must be Lictor 0.6.0"),
        (json!({"state": {"waiting": {"reason": "ContainerCreating"}}}), "Waiting"),
        (json!({"state": {"waiting": {"reason": "ImagePullBackOff"}}}), "Failed"),
    ] {
        let mut pod = json!(image_check::manifest(&ready("a"), NEW, 1, 60));
        pod["status"] = json!({"containerStatuses": [status]});
        pod["status"]["containerStatuses"][0]["name"] = pod["spec"]["containers"][0]["name"].clone();

        let pod: Pod = serde_json::from_value(pod).unwrap();
        assert_has(&format!("{:?}", image_check::progress(&pod)), expected);
    }
}
