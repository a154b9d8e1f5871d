//! What a new user gets without Helm: the four lines of `lictor.dev/v1`, and a label.

pub(crate) mod join;
pub(crate) mod released;

use lictor_tests::manual::code_blocks;
use serde_json::{Value, json};

use crate::{
    Fixture, capture,
    harness::{Outcome, repository},
    images::LictorImage,
    install,
    manifests::{self, API, SYSTEM, Workload},
    seconds, tutorial,
};

const NAMESPACE: &str = "unchanged";

/// Applies the chart as the package renders it, and then the README's datacenter.
pub(crate) fn install_with_kubectl(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let chart = repository().join("charts/lictor").display().to_string();
    let image = LictorImage::from_env()?.helm_values()?;
    let template = ["helm", "template", "lictor", &chart, "-n", SYSTEM, "--skip-tests", "--set", &image];

    harness.apply(&manifests::namespace(SYSTEM))?;
    harness.apply(&harness.run(seconds(30), &template)?)?;
    harness.wait_for_rollouts(SYSTEM, &["deployment/lictor-operator"])?;

    let readme = tutorial::read("README.md")?;
    let datacenter = code_blocks(&readme, "yaml").into_iter().find(|block| block.contains("kind: ConsulDatacenter"));
    let datacenter = datacenter.filter(|block| block.lines().count() == 4);
    harness.apply(&datacenter.ok_or("README.md shows no datacenter of four lines")?)?;
    install::wait_for_datacenter(fixture)
}

/// The pods have no annotation and no ServiceAccount, and their namespace is listed nowhere.
pub(crate) fn label_gives_mtls_and_default_deny(Fixture { harness, .. }: &Fixture) -> Outcome {
    let unchanged = |name| Workload {
        namespace: NAMESPACE,
        annotations: &[],
        service_account: "default",
        ..Workload::injected(name, API)
    };
    let workloads = [unchanged("api"), unchanged("web")];

    harness.kubectl(&["create", "namespace", NAMESPACE])?;
    harness.kubectl(&["label", "namespace", NAMESPACE, "lictor.dev/inject=enabled"])?;
    harness.apply(&manifests::list(workloads.iter().flat_map(|app| [app.service(), app.deployment(1)])))?;
    harness.wait_for_rollouts(NAMESPACE, &["deployment"])?;

    // An error alone would not show a denial: the caller may not know the new pod yet.
    let web = harness.process_of(NAMESPACE, "web")?;
    let intention = manifests::allow(NAMESPACE, "api", &["web"]);
    harness.eventually("a call to be denied", seconds(60), || {
        if let Ok(response) = harness.get(&web, "http://api", &[]) {
            return Err(format!("web calls api without an intention: {response}"));
        }
        let edges = crate::plugin::check(harness, &format!("edges -n {NAMESPACE} -o json"), 0, "")?;
        let rows = crate::harness::parse(&edges)?["Rows"].take();
        let is_denied = |row: &Value| row["Denied"].as_u64() > Some(0) && row["MTLSShare"] == json!(1.0);
        if rows.as_array().into_iter().flatten().any(is_denied) { Ok(()) } else { Err(edges) }
    })?;

    harness.apply(&intention)?;
    harness.wait_for_response(&web, "http://api", "api on api-")?;
    capture::post_and_find_no_plain_text(harness, &web, "http://api", 2)?;

    harness.kubectl(&["delete", "namespace", NAMESPACE, "--wait=false"]).map(drop)
}
