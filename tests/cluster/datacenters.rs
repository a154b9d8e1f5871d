//! WAN federation: any agent forwards requests to the remote datacenter, and no data is duplicated.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::{Client, ClientError};
use lictor_tests::dns::srv_ports;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::server;
use crate::startup_errors::error_response;

/// Timeout for a request to an unavailable datacenter.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

fn server_of(directory: &Path, datacenter: &str, address: &str, other: &str) -> Agent {
    let more = [
        format!("-datacenter={datacenter}"),
        "-bootstrap-expect=1".to_owned(),
        format!("-hcl=retry_join_wan = [\"{other}\"]"),
        "-hcl=retry_interval_wan = \"1s\"".to_owned(),
        format!("-hcl=acl {{ enabled = {} default_policy = \"allow\" }}", datacenter == "dc2"),
        "-hcl=connect { ca_config { leaf_cert_ttl = \"24h\" } }".to_owned(),
    ];
    server(directory, &format!("{datacenter}-s1"), address, &more)
}

async fn value(client: &Client, query: &[(&str, &str)]) -> Result<Bytes, ClientError> {
    let query = [query, &[("raw", "")]].concat();
    client.get_bytes("/v1/kv/where", &query).await.map(|(bytes, _)| bytes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_forward_requests_to_remote_datacenter() {
    let directory = tempfile::tempdir().expect("a directory");
    let (here, there) = (next_address(), next_address());
    let mut first = server_of(directory.path(), "dc1", &here, &there);
    let mut second = server_of(directory.path(), "dc2", &there, &here);
    let member = [
        format!("-data-dir={}", directory.path().join("c1").display()),
        format!("-server-address={here}:8300"),
        "-hcl=translate_wan_addrs = true".to_owned(),
    ];
    let mut member = Agent::new(directory.path(), "c1", next_address(), &member);
    first.start();
    second.start();
    member.start();
    let clients = [first.client(), member.client()];
    for (client, other) in [(&clients[0], "dc2"), (&clients[1], "dc2"), (&second.client(), "dc1")] {
        eventually("the other datacenter is known and has a leader", START_LIMIT, || async move {
            let response = client.get_json::<Vec<String>>("/v1/catalog/datacenters", &[]).await;
            let (datacenters, _) = response.map_err(|error| error.to_string())?;
            let response = client.get_json::<String>("/v1/status/leader", &[("dc", other)]).await;
            let (leader, _) = response.map_err(|error| error.to_string())?;
            let is_reachable = datacenters.len() == 2 && datacenters[1] == other && !leader.is_empty();
            if is_reachable { Ok(()) } else { Err(format!("{datacenters:?}, {leader:?}")) }
        })
        .await;
    }

    let in_dc2 = [("dc", "dc2")];
    for (client, text) in clients.iter().zip(["by the server", "by the client agent"]) {
        let written = client.put_bytes("/v1/kv/where", &in_dc2, Bytes::from_static(text.as_bytes())).await;
        assert_eq!(written.expect("a write"), "true");
        for reader in &clients {
            assert_eq!(value(reader, &in_dc2).await.expect("the value"), text);
            // The remote datacenter treats an unknown token as anonymous.
            assert_eq!(value(reader, &[("dc", "dc2"), ("token", "of-dc1")]).await.expect("the value"), text);
            // Read-your-writes holds even for stale reads.
            assert_eq!(value(client, &[("dc", "dc2"), ("stale", "")]).await.expect("the value"), text);
            assert!(value(reader, &[]).await.expect_err("nothing was written here").is_not_found());
        }
        assert_eq!(value(&second.client(), &[]).await.expect("the value"), text);
    }

    for client in &clients {
        let (usage, _) = client.get_json::<Value>("/v1/operator/usage", &[("global", "")]).await.expect("the usage");
        assert!(["dc1", "dc2"].iter().all(|datacenter| usage["Usage"][datacenter]["Nodes"].is_u64()), "{usage}");
        // Gossip on loopback is unencrypted, so every pool reports an error.
        let keys = error_response(client.get_bytes("/v1/operator/keyring", &[]).await.map(|(bytes, _)| bytes)).1;
        assert!(["dc1 (WAN)", "dc1 (LAN)", "dc2 (LAN)"].iter().all(|pool| keys.contains(pool)), "{keys}");
        assert!(keys.starts_with("3 errors"), "{keys}");
    }
    let (signs, _) =
        clients[0].get_json::<Value>("/v1/connect/ca/configuration", &[]).await.expect("how the mesh CA signs");
    assert_eq!(signs["Config"]["LeafCertTTL"], "24h", "{signs}");
    watched_from_afar(&clients[1], &second.client()).await;
    services_of_the_other(&clients, &member.address).await;

    let nowhere = error_response(clients[0].put_bytes("/v1/kv/where?dc=dc3", &[], Bytes::new()).await);
    assert_eq!(nowhere, (500, "No path to datacenter".to_owned()));
    let nowhere = error_response(clients[1].put_bytes("/v1/kv/where?dc=dc3", &[], Bytes::new()).await);
    assert_eq!(nowhere, (500, "rpc error making call: No path to datacenter".to_owned()));
    let mine =
        error_response(clients[0].get_bytes("/v1/agent/connect/ca/leaf/web?dc=dc2", &[]).await.map(|(bytes, _)| bytes));
    assert_eq!(mine, (500, "No path to datacenter".to_owned()));

    let lock = error_response(clients[1].put_bytes("/v1/session/create?dc=dc2", &[], Bytes::new()).await);
    assert_eq!(lock, (500, "cross datacenter lock must be created at server agent".to_owned()));

    // Requests to a stopped datacenter fail promptly and succeed after it restarts. The local one is unaffected.
    second.kill();
    let refused =
        tokio::time::timeout(RESPONSE_TIMEOUT, value(&clients[1], &in_dc2)).await.expect("a response in time");
    refused.expect_err("dc2 is down");
    clients[1].put_bytes("/v1/kv/where", &[], Bytes::from_static(b"here")).await.expect("a write");
    second.start();
    eventually("the other datacenter is back", START_LIMIT, || async {
        value(&clients[1], &in_dc2).await.map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(value(&clients[1], &[]).await.expect("the value"), "here");
}

/// A forwarded blocking query wakes on a write in the remote datacenter.
async fn watched_from_afar(reader: &Client, writer: &Client) {
    let (_, meta) = reader.get_bytes("/v1/kv/where", &[("dc", "dc2")]).await.expect("the value");
    let index = meta.index.to_string();
    let query = [("dc", "dc2"), ("index", index.as_str()), ("wait", "60s")];
    let (seen, written) = tokio::join!(tokio::time::timeout(RESPONSE_TIMEOUT, value(reader, &query)), async {
        writer.put_bytes("/v1/kv/where", &[], Bytes::from_static(b"changed")).await
    });
    written.expect("a write");
    assert_eq!(seen.expect("it wakes in time").expect("the value"), "changed");
}

/// Looks up remote services by HTTP, DNS and prepared query failover. The second client translates WAN addresses.
async fn services_of_the_other(clients: &[Client], resolver: &str) {
    let at_wan = json!({"wan": {"Address": "203.0.113.2", "Port": 18080}});
    let service = json!({"Service": "web", "Port": 8080, "TaggedAddresses": at_wan});
    let body = json!({"Datacenter": "dc2", "Node": "n2", "Address": "192.0.2.2", "Service": service});
    assert!(clients[1].put_json::<_, bool>("/v1/catalog/register", &[], &body).await.expect("a registration"));
    let query = json!({"Name": "web", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc3", "dc2"]}}});
    clients[1].post_json("/v1/query", &[], &query).await.expect("a prepared query");
    let nearest = json!({"Name": "near", "Service": {"Service": "web", "Failover": {"NearestN": 1}}});
    clients[0].post_json("/v1/query", &[], &nearest).await.expect("a prepared query");
    for (client, port) in clients.iter().zip([8080, 18080]) {
        let path = "/v1/health/service/web";
        let (instances, _) = client.get_json::<Vec<Value>>(path, &[("dc", "dc2")]).await.expect("the instances");
        assert_eq!((instances.len(), instances[0]["Node"]["Datacenter"].as_str()), (1, Some("dc2")), "{instances:?}");
        assert_eq!(instances[0]["Service"]["Port"], port, "{instances:?}");
        assert!(client.get_json::<Vec<Value>>(path, &[]).await.expect("the instances").0.is_empty());
        for name in ["web", "near"] {
            let path = format!("/v1/query/{name}/execute");
            let (executed, _) = client.get_json::<Value>(&path, &[]).await.expect("what it finds");
            let actual = (&executed["Datacenter"], &executed["Failovers"], &executed["Nodes"][0]["Node"]["Node"]);
            assert_eq!(actual, (&json!("dc2"), &json!(1), &json!("n2")), "{executed}");
            assert_eq!(executed["Nodes"][0]["Service"]["Port"], port, "{executed}");
        }
    }
    let resolver = format!("{resolver}:8600").parse().expect("an address");
    let ports = |name: &str| srv_ports(resolver, name).expect("a response");
    assert_eq!(ports("web.service.dc2.consul"), [18080]);
    assert_eq!(ports("web.query.consul"), [18080]);
    assert!(ports("web.service.consul").is_empty() && ports("web.service.dc3.consul").is_empty());
}

#[tokio::test]
async fn datacenter_is_served_as_soon_as_it_is_listed() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut agents = Vec::new();
    for datacenter in ["dc1", "dc2"] {
        let mut agent = Agent::new(
            directory.path(),
            datacenter,
            next_address(),
            &["-dev".to_owned(), format!("-datacenter={datacenter}")],
        );
        agent.start();
        eventually("the agent leads", START_LIMIT, || agent.leader()).await;
        agents.push(agent);
    }
    let client = agents[0].client();
    client
        .put_bytes(&format!("/v1/agent/join/{}", agents[1].address), &[("wan", "1")], Bytes::new())
        .await
        .expect("it joins");
    let (listed, _) = client.get_json::<Value>("/v1/catalog/datacenters", &[]).await.expect("the list");
    assert_eq!(listed, json!(["dc1", "dc2"]));
    client.put_bytes("/v1/kv/a", &[("dc", "dc2")], Bytes::new()).await.expect("dc2 has a path");
}
