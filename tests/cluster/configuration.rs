//! Configuration keys that can only be tested on a running agent.

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use lictor_tests::eventually;
use lictor_tests::process::next_address;
use serde_json::{Value, json};

/// Timeout for a server to start or detect a changed file.
const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_bootstraps_config_entries_logs_to_file_and_auto_reloads() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (file, log) = (directory.path().join("agent.hcl"), directory.path().join("own.log"));
    let configuration = format!(
        "auto_reload_config = true\nlog_file = {log:?}\nconfig_entries {{\n\
         bootstrap {{ kind = \"service-defaults\" name = \"web\" protocol = \"http\" }}\n\
         bootstrap {{ kind = \"service-splitter\" name = \"api\" splits = [{{ weight = 50 }}, {{ weight = 50 service = \"web\" }}] }}\n\
         bootstrap {{ kind = \"service-intentions\" name = \"web\" sources = [{{ name = \"api\" action = \"allow\" }}] }}\n}}\n"
    );
    std::fs::write(&file, &configuration).expect("a file");
    let more = ["-bootstrap-expect=1".to_owned(), format!("-config-file={}", file.display())];
    let mut agent = crate::server(directory.path(), "s1", &next_address(), &more);
    agent.start();
    let protocol = async |agent: &lictor_tests::Agent| {
        let response = agent.client().get_json::<Value>("/v1/config/service-defaults/web", &[]).await;
        response.map(|(entry, _)| entry["Protocol"].clone()).map_err(|error| error.to_string())
    };
    let is = async |agent: &lictor_tests::Agent, expected: &str| {
        let response = protocol(agent).await?;
        if response == expected { Ok(()) } else { Err(format!("{response} is not {expected}")) }
    };
    eventually("the entry is there", LIMIT, || is(&agent, "http")).await;
    eventually("the intention is there", LIMIT, || async {
        let client = agent.client();
        client.get_json::<Value>("/v1/config/service-intentions/web", &[]).await.map_err(|error| error.to_string())
    })
    .await;
    let holds = |message: &'static str| {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        async move { if text.contains(message) { Ok(()) } else { Err(format!("{message:?} is not in {text}")) } }
    };
    // The splitter is invalid: it splits traffic between an HTTP and a non-HTTP service.
    eventually("the invalid entry is logged", LIMIT, || holds("failed to apply an entry of config_entries.bootstrap"))
        .await;
    let changed = json!({"Kind": "service-defaults", "Name": "web", "Protocol": "grpc"});
    agent.client().put_json::<_, Value>("/v1/config", &[], &changed).await.expect("the entry is changed");
    std::fs::write(&file, configuration + "log_level = \"debug\"\nraft_snapshot_threshold = 16\n").expect("a file");
    eventually("the changed file is read", LIMIT, || holds("configuration reloaded")).await;
    for number in 0..16 {
        agent.client().put_bytes(&format!("/v1/kv/{number}"), &[], Bytes::new()).await.expect("a key is written");
    }
    eventually("raft takes a snapshot after as many entries as the file says now", LIMIT, || async {
        let this = agent.client().get_json::<Value>("/v1/agent/self", &[]).await.map_err(|error| error.to_string())?;
        let raft = &this.0["Stats"]["raft"];
        let is_taken = raft["last_snapshot_index"].as_str().is_some_and(|index| index != "0");
        if is_taken { Ok(()) } else { Err(raft.to_string()) }
    })
    .await;
    agent.kill();
    agent.start();
    eventually("a leader after the restart", LIMIT, || agent.leader()).await;
    eventually("the updated entry survives the restart", LIMIT, || is(&agent, "grpc")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_exits_after_retry_max_and_logs_join_address() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    // Nothing listens on this address.
    let unreachable = "127.255.255.253";
    let more = [format!("-retry-join={unreachable}"), "-retry-max=2".to_owned(), "-retry-interval=1s".to_owned()];
    let mut agent = crate::server(directory.path(), "s1", &next_address(), &more);
    agent.start();
    let status = eventually("the agent exits", LIMIT, || ready(agent.ended().ok_or_else(|| agent.log_tail()))).await;
    assert_eq!(status.code(), Some(1), "{}", agent.log_tail());
    assert!(
        agent.log().contains("max join retry exhausted") && agent.log().contains(unreachable),
        "{}",
        agent.log_tail()
    );
}
