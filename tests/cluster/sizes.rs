//! Large values, long listings, and many watchers or services, at a server, a client agent and the command line.

use std::process::Command;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::relay::Wires;
use lictor_tests::{Agent, TestCluster, eventually, holds, sized, tools};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{call, server, succeed};

const MIB: usize = 1 << 20;

/// Each setting that the table of sizes names with its range, and its maximum.
fn documented_maxima() -> Vec<(&'static str, usize)> {
    let page = include_str!("../../docs/reference/limits.md");
    let table = page.split("\n## ").find(|section| section.starts_with("Sizes")).expect("the section");

    let maximum = |line: &'static str| {
        let (setting, range) = line.split_once('`')?.1.split_once("` (")?;
        let (number, unit) = range.split_once(')')?.0.split_once(" to ")?.1.split_once(' ')?;
        Some((setting, number.parse::<usize>().ok()? * if unit == "MiB" { MIB } else { 1024 }))
    };
    table.lines().filter_map(maximum).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_size_works_at_its_documented_maximum() {
    let maxima = documented_maxima();
    assert!(maxima.len() >= 3, "{maxima:?}");
    let flags = maxima.iter().map(|(setting, bytes)| format!("-hcl={} = {bytes} }}", setting.replace('.', " { ")));
    let cluster = TestCluster::start_with(3, &Vec::from_iter(flags)).await;
    let follower = &cluster.servers[(cluster.leader().await + 1) % 3];

    for agent in [follower, &cluster.client] {
        for &(setting, bytes) in &maxima {
            match setting {
                "limits.kv_max_value_size" => {
                    let value = agent.name.repeat(bytes / agent.name.len());
                    let file = cluster.directory.path().join("value");
                    std::fs::write(&file, &value).expect("a file");

                    run_cli(agent, &["kv", "put", "large", &format!("@{}", file.display())]);
                    assert!(run_cli(agent, &["kv", "get", "large"]).trim() == value);
                    assert_eq!(call(agent, "PUT /v1/kv/large", &(value + "!")).await.status, 413);
                }
                "limits.txn_max_req_len" => {
                    let body =
                        json!([{"KV": {"Verb": "set", "Key": "txn", "Value": "A".repeat(bytes - 100)}}]).to_string();
                    succeed(agent, "PUT /v1/txn", &(" ".repeat(bytes - body.len()) + &body)).await;
                }
                "http_config.max_header_bytes" => {
                    let address = format!("{}:8500", agent.address);
                    let response =
                        lictor_tests::http::send(&address, &"t".repeat(bytes - 200), "GET /v1/status/leader", "").await;
                    assert_eq!(response.expect("a response").status, 200);
                }
                _ => panic!("no case for {setting}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_value_is_replicated_over_a_slow_link() {
    let [addresses, advertised] = [(); 2].map(|()| [next_address(), next_address(), next_address()]);
    let wires = Wires::lay(&advertised, &addresses).await;
    let limit = format!("-hcl=limits {{ kv_max_value_size = {} }}", 8 * MIB);
    let cluster = TestCluster::start_behind(&addresses, &advertised, &[limit]).await;
    let leader = &cluster.servers[cluster.leader().await];

    // The transfer takes longer than a write may wait, so its outcome is unknown.
    wires.throttle(1_000_000);
    call(leader, "PUT /v1/kv/large", &"v".repeat(8 * MIB)).await;

    eventually("a later write succeeds", 2 * START_LIMIT, async || {
        let response = call(leader, "PUT /v1/kv/small", "v").await;
        if response.status == 200 { Ok(()) } else { Err(response.body) }
    })
    .await;
    assert_eq!(succeed(leader, "GET /v1/kv/large?raw", "").await.len(), 8 * MIB);
}

fn run_cli(agent: &Agent, arguments: &[&str]) -> String {
    let mut command = Command::new(lictor());
    command.args(arguments).env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address));
    tools::captured(&mut command, START_LIMIT).expect("the command succeeds")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_listing_is_streamed_from_one_state() {
    let cluster = TestCluster::start(1).await;
    let count = sized(60, 420);
    for number in 0..count {
        succeed(&cluster.servers[0], &format!("PUT /v1/kv/tree/{number:03}"), &"v".repeat(500_000)).await;
    }

    for (agent, parameter) in [(&cluster.client, "stale"), (&cluster.servers[0], "pretty")] {
        succeed(agent, "PUT /v1/kv/tree/last", "").await;
        let mut stream = TcpStream::connect(format!("{}:8500", agent.address)).await.expect("a connection");
        let request = format!("GET /v1/kv/tree/?recurse&{parameter} HTTP/1.0\r\nHost: {}\r\n\r\n", agent.address);
        stream.write_all(request.as_bytes()).await.expect("the request");

        // The socket's buffers hold only the first pages.
        stream.read_u8().await.expect("a response");
        succeed(agent, "DELETE /v1/kv/tree/last", "").await;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("the response");

        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        assert!(head.contains(" 200 ") && !head.to_lowercase().contains("content-length"), "{head}");
        let entries: Vec<Value> = serde_json::from_str(body).expect("JSON");
        let expected = (0..count).map(|number| format!("tree/{number:03}")).chain(["tree/last".into()]);
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry["Key"].clone())), Vec::from_iter(expected));
    }

    // In a full run, this exceeds the size of a response that the CLI holds in memory.
    let exported: Vec<Value> =
        serde_json::from_str(&run_cli(&cluster.client, &["kv", "export", "tree"])).expect("JSON");
    assert_eq!(exported.len(), count);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_list_of_keys_is_complete_with_and_without_a_separator() {
    let cluster = TestCluster::start(1).await;
    let folders = Vec::from_iter((0..1200).map(|number| format!("{number:04000}/")));
    let keys = Vec::from_iter(folders.iter().flat_map(|folder| [format!("{folder}a"), format!("{folder}b")]));
    for batch in keys.chunks(100) {
        let operations = Value::from_iter(batch.iter().map(|key| json!({"KV": {"Verb": "set", "Key": key}})));
        succeed(&cluster.servers[0], "PUT /v1/txn", &operations.to_string()).await;
    }

    for (request, expected) in [("GET /v1/kv/?keys", keys), ("GET /v1/kv/?keys&separator=/&index=1", folders)] {
        let response = call(&cluster.client, request, "").await;
        assert_eq!(response.header("Content-Length"), None, "{request}");
        assert!(serde_json::from_str::<Vec<String>>(&response.body).expect("JSON") == expected, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_watcher_at_a_client_agent_is_served() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("more file descriptors");
    let cluster = TestCluster::start_with(1, &["-hcl=limits { http_max_conns_per_client = 8192 }".into()]).await;
    let server = &cluster.servers[0];
    let address = format!("{}:8500", cluster.client.address);

    for (watchers, value_bytes) in [(5000, 1), (150, 500_000)] {
        for number in 0..4 {
            succeed(server, &format!("PUT /v1/kv/tree/{number}"), &"v".repeat(value_bytes)).await;
        }
        let read = call(server, "GET /v1/kv/tree/?keys", "").await;
        let watch = format!("GET /v1/kv/tree/?recurse&index={}", read.header("X-Consul-Index").expect("an index"));

        let watch = async |number: u64| {
            // Within the listen backlog.
            tokio::time::sleep(Duration::from_millis(number)).await;
            let response = lictor_tests::http::send(&address, "", &watch, "").await.expect("a response");
            assert!(response.status == 200 && response.body.len() > 4 * value_bytes, "{:.300}", response.body);
        };
        let change = async {
            eventually("all watches have reached the server", START_LIMIT, async || {
                let metrics = succeed(server, "GET /v1/agent/metrics?format=prometheus", "").await;
                let gauge = |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
                holds(gauge("consul_rpc_watches ").min(gauge("consul_rpc_queries_blocking ")) >= Some(watchers)).await
            })
            .await;
            succeed(server, "PUT /v1/kv/tree/change", &watchers.to_string()).await;
        };
        join(join_all((0..watchers).map(watch)), change).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_starts_with_9000_services_and_its_limit_is_a_setting() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let services =
        Value::from_iter((0..9000).map(|number| json!({"name": "exporter", "id": format!("host-{number}")})));
    let file = directory.path().join("services.json");
    std::fs::write(&file, json!({"services": services, "limits": {"max_services": 9001}}).to_string()).expect("a file");

    let flags = ["-bootstrap-expect=1".into(), format!("-config-file={}", file.display())];
    let mut agent = server(directory.path(), "s1", &next_address(), &flags);
    agent.start();
    eventually("the catalog has all of them", 2 * START_LIMIT, async || {
        let metrics = succeed(&agent, "GET /v1/agent/metrics?format=prometheus", "").await;
        holds(metrics.contains("\nconsul_state_service_instances 9001\n")).await
    })
    .await;

    succeed(&agent, "PUT /v1/agent/service/register", r#"{"Name": "last"}"#).await;
    let rejection = call(&agent, "PUT /v1/agent/service/register", r#"{"Name": "excess"}"#).await;
    assert!(rejection.status == 429 && rejection.body.contains("limits.max_services"), "{rejection:?}");
}
