//! The history names the Kubernetes user behind a change, and a team sees only its own.

use serde_json::json;

use super::{BLOG, SHOP};
use crate::manifests::{DATACENTER, SYSTEM};
use crate::{Fixture, harness::Outcome, manifests, plugin, seconds};

pub(crate) fn changes_name_the_user(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let shows = |line: &str, expected: &str| {
        let line = format!("changes {line}");
        harness.eventually(&line, seconds(20), || plugin::check(harness, &line, 0, expected))
    };
    let of_blog = format!("-n {BLOG} --as {BLOG}");
    // No pod runs this service.
    let defaults = || manifests::config("ServiceDefaults", BLOG, "archive", json!({"protocol": "http"}));
    harness.apply_as(BLOG, [defaults()])?;
    harness.log(&shows(&of_blog, "create service-defaults archive.blog  by blog ")?);
    let patch = r#"{"spec":{"protocol":"grpc"}}"#;
    let as_ann = ["--as=ann@example.com", "--as-group=system:masters"];
    harness.kubectl(
        &[&as_ann[..], &["patch", "-n", BLOG, "servicedefaults/archive", "--type=merge", "-p", patch]].concat(),
    )?;
    shows(&format!("archive --actor ann {of_blog}"), "Protocol: http -> grpc")?;
    harness.as_team(BLOG, "delete servicedefaults --all")?;
    let all = shows(&of_blog, "delete service-defaults archive.blog  by blog ")?;
    if all.contains("shop_") || all.contains(".shop ") {
        return Err(format!("{BLOG} sees a change of {SHOP}: {all}"));
    }
    plugin::check(harness, &format!("changes -n {SHOP} --as {BLOG}"), 1, "failed to view the namespace shop")?;
    Ok(())
}

/// Objects that the servers do not store, and the plugin's own commands. The servers may restart.
pub(crate) fn changes_of_other_objects_name_the_user(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let shows = |line: &str, expected: &str| {
        let line = format!("changes {line}");
        harness.eventually(&line, seconds(60), || plugin::check(harness, &line, 0, expected))
    };
    let as_user = |user: &str, line: &str| {
        let line = format!("--as={user} --as-group=system:masters {line}");
        harness.kubectl(&Vec::from_iter(line.split(' ')))
    };

    let route = |path: &str| {
        let header = json!({"set": [{"name": "x-backend", "value": "hunter2"}]});
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": header});
        let rule = json!({"matches": [{"path": {"value": path}}], "filters": [filter]});
        harness
            .write("route.json", &super::route(SHOP, "audited", &json!({"name": "absent"}), &json!([rule])).to_string())
    };
    as_user("ann", &format!("create -f {}", route("/first")?))?;
    // Admission sees this one too, before the API server finds that the name is taken.
    as_user("mallory", &format!("create -f {}", route("/rejected")?)).err().ok_or("the route was created twice")?;
    as_user("bob", &format!("delete -n {SHOP} httproute/audited"))?;
    shows(
        "HTTPRoute/audited --actor bob",
        "delete kubernetes HTTPRoute/audited in shop  by bob (applied by the operator",
    )?;
    let routes = shows("HTTPRoute/audited", "path.value: added /first")?;
    if routes.contains("hunter2") || routes.contains("mallory") {
        return Err(format!("a secret or a rejected request is recorded: {routes}"));
    }

    as_user("carol", &format!("annotate namespace {BLOG} lictor.dev/intentions=audit"))?;
    as_user("carol", &format!("annotate namespace {BLOG} lictor.dev/intentions-"))?;
    shows("--kind kubernetes --actor carol", "lictor.dev/intentions: added audit")?;

    let mut deployment = super::workload(BLOG, "unmeshed").into_iter().find(|object| object["kind"] == "Deployment");
    let deployment = deployment.as_mut().ok_or("a Deployment")?;
    deployment["spec"]["replicas"] = 0.into();
    deployment["spec"]["template"]["metadata"]["annotations"] = json!({"lictor.dev/inject": "false"});
    as_user("dave", &format!("create -f {}", harness.write("deployment.json", &deployment.to_string())?))?;
    shows("--kind kubernetes --actor dave", "lictor.dev/inject: added false")?;
    as_user("dave", &format!("delete -n {BLOG} deployment/unmeshed"))?;

    plugin::check(harness, "--as=erin --as-group=system:masters run -- kv put audited 1", 0, "")?;
    shows("audited --kind kv", "unverified user \"erin\"")?;

    for policy in ["allow", "deny"] {
        let patch = json!({"spec": {"acl": {"defaultPolicy": policy}}});
        as_user("frank", &format!("patch -n {SYSTEM} cdc/{DATACENTER} --type=merge -p {patch}"))?;
    }
    shows("--kind kubernetes --actor frank", "spec.acl.defaultPolicy: allow -> deny").map(drop)
}
