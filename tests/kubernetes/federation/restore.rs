//! The loss and restore of the primary, as the manual describes it.

use serde_json::json;

use super::{
    LOCAL_API, REMOTE_API, expect, keys_rotate_everywhere, operations::gossip_keys, sites, wait_for_remote_writes,
};
use crate::{Fixture, harness::Outcome, manifests, operations::S3, plugin, seconds, writes::Load};

/// After both rotations, the primary returns from a backup and the saved Secrets. The secondary notices no change.
pub(crate) fn primary_is_restored(fixture: &Fixture) -> Outcome {
    let (harness, both @ [primary, secondary]) = (&fixture.harness, sites(fixture));
    if primary.get("cdc/dc1")?["spec"]["gossip"]["rotation"].as_i64().unwrap_or_default() == 0 {
        keys_rotate_everywhere(fixture)?;
    }
    primary.wait_until_federated()?;
    let token = primary.request("PUT", "/v1/acl/token", r#"{"Description": "global"}"#)?["SecretID"].take();
    primary.request("PUT", "/v1/kv/saved", "1")?;
    let keys = gossip_keys(secondary)?;

    let s3 = S3::start(harness)?;
    s3.create_secret(primary.namespace)?;
    let (store, saved) = (s3.store("dc1"), harness.scratch("dc1-secrets.json")?.display().to_string());
    let line = format!(
        "backup last -n {} --save-secrets {saved} --s3 s3://backups/dc1 --endpoint {} --force-path-style \
         --credentials-secret s3 --ca-secret s3",
        primary.namespace,
        store["s3"]["endpoint"].as_str().unwrap_or_default()
    );
    plugin::check_within(harness, seconds(180), &line, 0, "is stored as")?;
    let key = primary.get("consulbackup/last")?["status"]["key"].take();

    secondary.wait_for_call(LOCAL_API, secondary)?;
    let header = format!("X-Consul-Token: {}\n", token.as_str().unwrap_or_default());
    let header = format!("@{}", harness.write("global.header", &header)?);
    // curl does not send the fragment.
    let own = format!("{}/v1/acl/token/self#[1-99999]", secondary.api()?.0);
    harness.eventually("the token to be replicated", seconds(60), || {
        expect("the status", &json!(harness.curl(&["-g", "-H", &header, &own])?.status), json!(200))
    })?;
    let lookups = Load::start(harness, "token", &["-H", &header, &own])?;
    let (web, api) = (harness.process_of(secondary.apps, "web")?, format!("http://127.0.0.1:{LOCAL_API}/"));
    let calls = harness.start_load("secondary", &web, &api, 10, 1)?;
    calls.wait_for(harness, 10)?;

    harness.run(seconds(300), &["kubectl", "delete", "namespace", primary.namespace])?;
    harness.apply(&manifests::namespace(primary.namespace))?;
    harness.kubectl(&["apply", "--server-side", "-f", &saved])?;
    primary.wait(&[("Stalled", "StateLost")])?;
    primary.edit(json!({"restoreFrom": {"source": {"store": store, "key": key}}}))?;
    primary.wait(&[("Ready", "AllServersVote")])?;
    both.iter().try_for_each(|site| site.wait_until_federated().map(drop))?;
    wait_for_remote_writes(both)?;

    let calls = calls.stop_without_loss(harness)?;
    let lookups = lookups.wait_for_more()?.without_failures()?;
    expect("the saved key", &primary.request("GET", "/v1/kv/saved?raw", "")?, json!(1))?;
    both.iter().try_for_each(|site| expect("the gossip keys", &gossip_keys(*site)?, keys.clone()))?;
    secondary.wait_for_call(REMOTE_API, primary)?;
    primary.wait_for_call(REMOTE_API, secondary)?;
    harness.log(&format!("summary: restored primary: calls in dc2: {calls}; token lookups in dc2: {lookups}"));
    primary.edit(json!({"restoreFrom": null}))?;
    primary.kubectl(&["delete", "secret/s3"]).map(drop)
}
