//! What the plugin and the UI show a team.

use super::{BLOG, SHOP};
use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, Outcome},
    manifests::{API, Workload},
    plugin, seconds,
};

const UI: &str = "http://127.0.0.1:18501/v1";

pub(crate) fn team_sees_only_its_namespace(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let plain = Workload { namespace: BLOG, annotations: &[], ..Workload::injected("plain", API) };
    harness.apply_as(BLOG, [plain.account(), plain.deployment(1), plain.service()])?;
    harness.wait_for_rollouts(BLOG, &["deployment/plain"])?;
    let web = harness.process_of(BLOG, "web")?;
    let of_shop = harness.process_of(SHOP, "web")?;
    harness.wait_for_response(&of_shop, "http://api", "api on")?;
    harness.wait_for_response(&web, "http://plain", "")?;
    harness.wait_for_failure(&of_shop, "http://api.blog", "403")?;
    harness.wait_for_failure(&harness.process_of(BLOG, "plain")?, "http://web", "")?;
    let load = harness.start_load("blog", &web, "http://api", 5, 5)?;

    for (line, code, expected) in [
        ("stat", 0, "api"),
        ("stat pods", 0, "api-"),
        ("edges --to api.blog", 0, "web.shop"),
        ("edges --to web", 0, "(deployment/plain.blog)"),
        ("edges --from web", 0, "(deployment/plain.blog)"),
        ("stat --to apo", 1, "no service"),
        ("tap api.blog --count 1 --duration 10s", 0, "web -> api"),
        ("intentions suggest --include-denied", 0, "namespace: shop"),
        ("why deployment/web http://api", 0, "Nothing in the mesh stops the call"),
        ("why deployment/web http://api.shop", 1, "the owners of shop"),
        ("why deployment/web http://shop.example", 0, "outside the mesh"),
        ("why deployment/plain http://web", 1, "is strict"),
    ] {
        let line = format!("{line} -n {BLOG} --as {BLOG}");
        harness.log(&harness.eventually(&line, seconds(20), || plugin::check(harness, &line, code, expected))?);
    }
    plugin::check(harness, &format!("edges -n {SHOP} --as {BLOG}"), 1, "failed to view the namespace shop")?;
    plugin::check(harness, &format!("edges --to api.shop -n {BLOG} --as {BLOG}"), 0, "No calls")?;
    load.stop_without_loss(harness)?;

    let ui = format!(
        "{}exec kubectl lictor ui --no-browser --port=18501 -n {BLOG} --as {BLOG}",
        plugin::path_export(harness)?
    );
    let _ui = harness.start(CONTROL_PLANE_NODE, seconds(60), &["sh", "-c", &ui])?;
    for path in
        ["catalog/services", "catalog/nodes", "health/state/any", "connect/intentions", "internal/traffic?by=service"]
    {
        let body = harness.eventually("the UI", seconds(20), || harness.curl(&[&format!("{UI}/{path}")]))?.body;
        if !body.contains(BLOG) || ["shop_", ".shop", "blog_alert"].iter().any(|name| body.contains(name)) {
            return Err(format!("{path} should show {BLOG} and nothing else: {body}"));
        }
    }
    Ok(())
}
