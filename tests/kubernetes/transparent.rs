//! Transparent mode: what each kind of address reaches, what stays closed, and the CNI plugin.

use serde_json::json;

use crate::{
    Fixture, capture,
    fleet::CLIENTS,
    harness::{CONTROL_PLANE_NODE, DOMAIN, Harness, Outcome, Pod},
    install::CNI_NAMESPACE,
    manifests::{self, API, SYSTEM, TRANSPARENT, Workload, allow, config},
    seconds,
};

const CNI_LIST: &str = "/etc/cni/net.d/10-kube.conflist";

/// Every target closes plain connections, so each response came through mTLS.
pub(crate) fn every_kind_of_address_reaches_the_mesh(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let caller = harness.clients()?.transparent;
    for (url, expected) in [
        (format!("http://spread.{TRANSPARENT}.svc.{DOMAIN}"), "api on spread-"),
        ("http://spread.virtual.consul".to_owned(), "api on spread-"),
        ("http://spread.service.consul:8080".to_owned(), "api on spread-"),
        ("tcp://ledger-0.ledger:5432".to_owned(), "db on ledger-0"),
        ("tcp://ledger-1.ledger:5432".to_owned(), "db on ledger-1"),
        ("http://ledger-status".to_owned(), "api on ledger-"),
    ] {
        harness.wait_for_response(&caller, &url, expected)?;
    }
    // `quick` is not transparent and accepts plain text too, so only a capture tells the two apart.
    capture::post_and_find_no_plain_text(harness, &caller, "http://quick.apps", 2)?;

    // `api` serves only `web`. Without redirection the call would reach its open port.
    harness.apply(&Workload::injected("api", API).service())?;
    let resolved = |output: &Outcome<String>| !output.as_ref().is_err_and(|error| error.contains("lookup"));
    let first = harness.eventually("the new Service to resolve", seconds(15), || {
        let output = harness.get(&caller, "http://api.apps", &[]);
        if resolved(&output) { Ok(output) } else { output.map(Ok) }
    })?;
    let later = harness.burst(&caller, "http://api.apps", 100)?;
    if first.is_ok() || later.count("") > 0 {
        return Err(format!("calls to a new Service bypassed its intentions: {first:?}, then {:?}", later.responses));
    }
    Ok(())
}

/// A plain connection to a pod's own address is closed, except while its service is permissive.
pub(crate) fn plain_access_needs_permissive_mode(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let url = format!("http://{}:8080/", harness.pod(TRANSPARENT, "slow-tp")?.address);
    let is_closed = || match harness.curl(&["--max-time", "3", &url]) {
        Ok(response) => Err(format!("{url} answered a plain request: {} {}", response.status, response.body)),
        Err(_) => Ok(()),
    };
    let mode = |mode: &str| config("ServiceDefaults", TRANSPARENT, "slow-tp", json!({"mutualTLSMode": mode}));
    is_closed()?;
    let mesh = config("Mesh", SYSTEM, "mesh", json!({"allowEnablingPermissiveMutualTLS": true}));
    harness.apply_config([mesh, mode("permissive")])?;
    harness.eventually("a plain request in permissive mode", seconds(10), || {
        let response = harness.curl(&["--max-time", "3", &url])?;
        if response.body.starts_with("api on slow-tp-") { Ok(()) } else { Err(response.body) }
    })?;
    harness.apply_config([mode("strict")])?;
    harness.eventually("strict mode", seconds(10), is_closed)
}

/// The installer repairs a rewritten list and removes its files when it stops. Without it, an application does not start.
pub(crate) fn pod_without_rules_does_not_start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let shell = |line: &str| harness.run(seconds(10), &["sh", "-ec", line]);
    let installed = format!("grep -q lictor-cni {CNI_LIST} && test -x /opt/cni/bin/lictor-cni");
    let mut list = crate::harness::parse(&shell(&format!("cat {CNI_LIST}"))?)?;
    list["plugins"].as_array_mut().ok_or("the list has no plugins")?.retain(|plugin| plugin["type"] != "lictor-cni");
    let list = harness.write("cni.json", &list.to_string())?;
    let remove_plugin = format!("cp {list} {CNI_LIST}.new; mv {CNI_LIST}.new {CNI_LIST}");
    shell(&remove_plugin)?;
    harness.eventually("the installer to repair the list", seconds(5), || shell(&installed))?;

    select_installer_nodes(harness, "none")?;
    harness.eventually("the installer to stop", seconds(40), || {
        let pods = harness.kubectl(&["get", "pods", "-n", CNI_NAMESPACE, "-o", "name"])?;
        if pods.contains("lictor-cni") { Err(pods) } else { Ok(()) }
    })?;
    // A stopped installer leaves the plugin in place, so that pods still start.
    shell(&installed)?;
    shell(&remove_plugin)?;
    let workload = Workload::transparent("early", API);
    let mut deployment = workload.deployment(1);
    deployment["spec"]["template"]["spec"]["nodeName"] = CONTROL_PLANE_NODE.into();
    let objects = [workload.account(), workload.service(), deployment, allow(TRANSPARENT, "early", CLIENTS)];
    let objects = harness.write("early.json", &manifests::list(objects).to_string())?;
    harness.kubectl(&["apply", "-f", &objects])?;
    let blocked = harness.eventually("the sidecar to report the missing rules", seconds(30), || {
        let pods = harness.kubectl_json(&["get", "pods", "-n", TRANSPARENT, "-l", "app=early"])?;
        let sidecar = pods["items"][0]["status"]["initContainerStatuses"].to_string();
        if sidecar.contains("rules are missing") { Ok(pods["items"][0].clone()) } else { Err(sidecar) }
    })?;
    if Pod::read(&blocked).is_ok() {
        return Err(format!("the application started without redirection rules: {}", blocked["status"]));
    }

    select_installer_nodes(harness, "linux")?;
    harness.wait_for_rollouts(CNI_NAMESPACE, &["daemonset/lictor-cni"])?;
    harness.kubectl(&["delete", "pod", "-n", TRANSPARENT, "-l", "app=early", "--wait=false"])?;
    harness.wait_for_rollouts(TRANSPARENT, &["deployment/early"])?;
    harness.wait_for_response(&harness.clients()?.transparent, "http://early", "api on early-")?;
    harness.kubectl(&["delete", "--wait=false", "-f", &objects]).map(drop)
}

fn select_installer_nodes(harness: &Harness, os: &str) -> Outcome {
    let patch = json!({"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/os": os}}}}});
    harness.kubectl(&["patch", "daemonset/lictor-cni", "-n", CNI_NAMESPACE, "-p", &patch.to_string()]).map(drop)
}
