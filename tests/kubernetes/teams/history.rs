//! The history names the Kubernetes user behind a change, and a team sees only its own.

use serde_json::json;

use super::{BLOG, SHOP};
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
    harness.log(&shows(&of_blog, "create service-defaults blog_archive  by blog ")?);
    let patch = r#"{"spec":{"protocol":"grpc"}}"#;
    let as_ann = ["--as=ann@example.com", "--as-group=system:masters"];
    harness.kubectl(
        &[&as_ann[..], &["patch", "-n", BLOG, "servicedefaults/archive", "--type=merge", "-p", patch]].concat(),
    )?;
    shows(&format!("archive --actor ann {of_blog}"), "Protocol: http -> grpc")?;
    harness.as_team(BLOG, "delete servicedefaults --all")?;
    let all = shows(&of_blog, "delete service-defaults blog_archive  by blog ")?;
    if all.contains("shop_") {
        return Err(format!("{BLOG} sees a change of {SHOP}: {all}"));
    }
    plugin::check(harness, &format!("changes -n {SHOP} --as {BLOG}"), 1, "failed to view the namespace shop")?;
    Ok(())
}
