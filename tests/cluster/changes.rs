//! The history of changes and the audit log, through a client agent and across kill -9.

use std::process::Command;

use lictor_client::Client;
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::{TestCluster, eventually};
use serde_json::{Value, json};

const ROOT: &str = "5e1c0a7d-0000-4000-8000-000000000001";

async fn changes(client: &Client, query: &[(&str, &str)]) -> Result<Value, String> {
    Ok(client.get_json::<Value>("/v1/changes", query).await.map_err(|error| error.to_string())?.0)
}

async fn put(client: &Client, path: &str, query: &[(&str, &str)], body: Value) -> Result<Value, String> {
    client.put_json(path, query, &body).await.map_err(|error| error.to_string())
}

fn lines(page: &Value) -> Vec<String> {
    let line = |it: &Value| format!("{} {} {}", it["Action"], it["Name"], it["Actor"]["ClaimedUser"]).replace('"', "");
    page["Changes"].as_array().expect("a list").iter().map(line).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_name_their_actor_and_survive_kill_9() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let log = directory.path().join("audit.json");
    let acl = format!("acl {{ enabled = true default_policy = \"deny\" tokens {{ initial_management = {ROOT:?} }} }}");
    let mut cluster = TestCluster::start_with(3, &[format!("-hcl={acl} audit_log = {log:?}")]).await;
    let root = cluster.client.client_with(Some(ROOT));
    eventually("recording", START_LIMIT, || async {
        let page = changes(&root, &[]).await?;
        if page["Recording"] == true { Ok(()) } else { Err(page.to_string()) }
    })
    .await;
    let rules = r#"key_prefix "shop/" { policy = "write" }"#;
    put(&root, "/v1/acl/policy", &[], json!({"Name": "shop", "Rules": rules})).await.expect("a policy");
    let token = json!({"Description": "deployer", "Policies": [{"Name": "shop"}]});
    let token = put(&root, "/v1/acl/token", &[], token).await.expect("a token");
    let secret = token["SecretID"].as_str().expect("a secret");
    let team = cluster.client.client_with(Some(secret));
    let intention = json!({"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": "deny"}]});
    put(&root, "/v1/config", &[("applied-by", "ann")], intention).await.expect("an intention");
    put(&root, "/v1/kv/other", &[], json!("hunter2")).await.expect("a write");
    put(&team, "/v1/kv/shop/a", &[("applied-by", "ann")], json!("hunter2")).await.expect("a write");
    put(&team, "/v1/kv/other", &[], json!(1)).await.expect_err("a denial");

    let own = changes(&team, &[]).await.expect("changes");
    assert_eq!(lines(&own), ["set shop/a null"]);
    let actor = &own["Changes"][0]["Actor"];
    assert_eq!((&actor["AccessorID"], &actor["TokenDescription"]), (&token["AccessorID"], &json!("deployer")));
    assert!(
        actor["Agent"] == "c1" && actor["SourceAddress"].as_str().is_some_and(|it| it.starts_with("127.")),
        "{actor}"
    );
    assert_eq!(lines(&changes(&root, &[("actor", "ann"), ("since", "1h")]).await.expect("changes")), ["create db ann"]);
    assert!(lines(&changes(&root, &[("until", "2020-01-01T00:00:00Z")]).await.expect("changes")).is_empty());
    assert!(changes(&root, &[("kind", "kvs")]).await.expect_err("an unknown kind").contains("unknown kind"));
    let flags = format!("changes DB -kind intention -http-addr {}:8500", cluster.client.address);
    let output =
        Command::new(lictor()).args(flags.split(' ')).env("CONSUL_HTTP_TOKEN", ROOT).output().expect("the CLI");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        printed.contains("unverified user \"ann\")") && printed.ends_with("Sources[web].Action: added deny\n"),
        "{output:?}"
    );
    let logged = eventually("the audit log", START_LIMIT, || async {
        let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        let events: Vec<Value> = text.lines().filter_map(|line| line.parse().ok()).collect();
        let has = |kind: &str, pointer: &str, value: &Value| {
            events.iter().any(|it| it["Type"] == kind && it.pointer(pointer) == Some(value))
        };
        let is_complete = has("denial", "/Actor", actor)
            && has("change", "/Actor", actor)
            && has("login", "/Datacenter", &json!("dc1"));
        if is_complete { Ok(text) } else { Err(text) }
    })
    .await;
    let before = changes(&root, &[]).await.expect("changes");
    assert!(["hunter2", secret, ROOT].iter().all(|it| !logged.contains(it) && !before.to_string().contains(it)));

    cluster.servers.iter_mut().for_each(|server| server.kill());
    // One server stays down, which must not end the recording.
    cluster.servers[1..].iter_mut().for_each(|server| server.start());
    eventually("a write", START_LIMIT, || put(&team, "/v1/kv/shop/b", &[], json!(1))).await;
    cluster.servers[0].start();
    let expected = [lines(&before), vec!["set shop/b null".to_owned()]].concat();
    for server in &cluster.servers {
        eventually("the history of each server", START_LIMIT, || async {
            let lines = lines(&changes(&server.client_with(Some(ROOT)), &[("stale", "")]).await?);
            if lines == expected { Ok(()) } else { Err(format!("{lines:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recording_begins_when_all_servers_support_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("history.hcl");
    std::fs::write(&file, "enable_change_history = false").expect("a file");
    let cluster = TestCluster::start_with(3, &[format!("-config-file={}", file.display())]).await;
    let client = cluster.client.client();
    std::fs::write(&file, "enable_change_history = true").expect("a file");
    let leader = cluster.leader().await;
    let reload =
        async |at: usize| cluster.servers[at % 3].client().put_bytes("/v1/agent/reload", &[], Default::default()).await;
    for at in [leader, leader + 1] {
        reload(at).await.expect("a reload");
    }
    // Nothing shows that the leader has declined to begin, so this outlasts its interval of two seconds.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    put(&client, "/v1/kv/early", &[], json!(1)).await.expect("a write");
    reload(leader + 2).await.expect("a reload");
    eventually("recording", START_LIMIT, || async {
        let page = changes(&client, &[]).await?;
        if page["Recording"] == true { Ok(()) } else { Err(page.to_string()) }
    })
    .await;
    put(&client, "/v1/kv/late", &[], json!(1)).await.expect("a write");
    assert_eq!(lines(&changes(&client, &[("kind", "kv")]).await.expect("changes")), ["set late null"]);
}
