//! The mesh in each IP family of the cluster.

use serde_json::{Value, json};

use crate::{
    Fixture,
    fleet::IDLE,
    harness::{Outcome, url_host},
    manifests::{self, APPS, INJECT, SYSTEM, TRANSPARENT, Workload, allow},
    plugin, seconds,
};

const API: &[&str] = &["api", "8080", "--listen", "::"];
const UPSTREAM: &str = "http://127.0.0.1:9001";

/// Calls reach a strict pod by name and at each address of its Service and its pod, and only with an intention.
pub(crate) fn every_address_is_in_the_mesh(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let annotations = &[INJECT, ("lictor.dev/upstreams", "api:9001")];
    // Kubernetes' default, which leaves time for the drain.
    let api = Workload { grace_seconds: 30, ..Workload::transparent("api", API) };
    let mut service = api.service();
    service["spec"]["ipFamilyPolicy"] = "PreferDualStack".into();
    let mut objects = vec![manifests::namespace(APPS), manifests::namespace(TRANSPARENT), service];
    for workload in [
        api,
        Workload::transparent("caller", IDLE).pure_client(),
        Workload { annotations, ..Workload::injected("loader", IDLE) }.pure_client(),
    ] {
        objects.extend([workload.account(), workload.deployment(1)]);
    }
    harness.apply(&manifests::list(objects))?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/api", "deployment/caller"])?;
    harness.wait_for_rollouts(APPS, &["deployment/loader"])?;

    let read = |kind, name: &str| harness.kubectl_json(&["get", kind, name, "-n", TRANSPARENT]);
    let pod = read("pod", &harness.pod(TRANSPARENT, "api")?.name)?;
    let pod_urls = urls(&pod["status"]["podIPs"], "/ip", 8080);
    let service_urls = urls(&read("service", "api")?["spec"]["clusterIPs"], "", 80);
    let families = harness.families.split(' ').count();
    if (pod_urls.len(), service_urls.len()) != (families, families) {
        return Err(format!("expected the families {}, found {pod_urls:?} and {service_urls:?}", harness.families));
    }
    let clients = harness.clients()?;
    let names = ["http://api", "http://api.service.consul:8080"];
    let transparent = pod_urls.iter().chain(&service_urls).map(String::as_str).chain(names);
    let calls =
        Vec::from_iter(transparent.map(|url| (&clients.transparent, url)).chain([(&clients.explicit, UPSTREAM)]));

    harness.apply_config([allow(TRANSPARENT, "api", &["caller", "loader"])])?;
    calls.iter().try_for_each(|(from, url)| harness.wait_for_response(from, url, "api on api-"))?;
    harness.apply_config([allow(TRANSPARENT, "api", &["other"])])?;
    calls.iter().try_for_each(|(from, url)| harness.wait_for_failure(from, url, ""))?;
    match pod_urls.iter().find(|url| harness.curl(&["--max-time", "3", url]).is_ok()) {
        Some(url) => Err(format!("{url} responded to a plain request")),
        None => Ok(()),
    }
}

/// A rollout loses no call, and `doctor` finds no fault afterwards.
pub(crate) fn rollout_loses_no_call(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let caller = harness.clients()?.transparent;
    harness.apply_config([allow(TRANSPARENT, "api", &["caller"])])?;
    harness.wait_for_response(&caller, "http://api", "api on api-")?;
    let load = harness.start_load("families", &caller, "http://api", 20, 1)?;
    let patch = json!({"spec": {"template": {"metadata": {"labels": {"version": "2"}}}}}).to_string();
    harness.kubectl(&["patch", "deployment/api", "-n", TRANSPARENT, "-p", &patch])?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/api"])?;
    load.wait_for(harness, load.sent()? + 100)?;
    harness.log(&format!("summary: rollout: {}", load.stop_without_loss(harness)?));
    let doctor = || plugin::check(harness, &format!("doctor -n {SYSTEM}"), 0, "").map(drop);
    harness.eventually("doctor to find no fault", seconds(40), doctor)
}

/// The URLs of the addresses at `pointer` in each element of a list.
fn urls(list: &Value, pointer: &str, port: u16) -> Vec<String> {
    let addresses = list.as_array().into_iter().flatten().filter_map(|it| it.pointer(pointer)?.as_str());
    addresses.map(|address| format!("http://{}:{port}", url_host(address))).collect()
}
