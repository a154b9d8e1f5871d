//! Configured `watches`: script handlers, HTTP handlers and reload.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use lictor_runtime::Tasks;
use lictor_tests::eventually;
use lictor_tests::process::next_address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

/// Timeout for an agent to see a change and run the handler.
const LIMIT: Duration = Duration::from_secs(30);

/// Starts an HTTP server that forwards each raw request to a channel.
async fn listener(tasks: &Tasks) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let (sender, receiver) = mpsc::channel(64);
    tasks.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !is_complete(&String::from_utf8_lossy(&request)) {
                let mut bytes = [0; 4096];
                match stream.read(&mut bytes).await {
                    Ok(count) if count > 0 => request.extend_from_slice(&bytes[..count]),
                    _ => break,
                }
            }
            // The agent may be gone by now.
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await;
            let _ = sender.send(String::from_utf8_lossy(&request).into_owned()).await;
        }
    });
    (address, receiver)
}

/// Returns whether the request's body is complete. The body for a missing key is `null`.
fn is_complete(request: &str) -> bool {
    let Some((head, body)) = request.split_once("\r\n\r\n") else { return false };
    let head = head.to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    length.is_some_and(|length| body.len() >= length)
}

fn file_holds(path: &Path, message: &str) -> Result<(), String> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    if text.contains(message) { Ok(()) } else { Err(format!("{message:?} is not in {text:?}")) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_invoke_script_and_http_handlers_and_follow_reload() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let tasks = Tasks::new();
    let (url, mut requests) = listener(&tasks).await;
    let (file, config) = (directory.path().join("seen"), directory.path().join("agent.hcl"));
    let watches = |key: &str| {
        format!(
            "watches = [\n{{ type = \"key\" key = \"{key}\" args = [\"sh\", \"-c\", \"echo index $CONSUL_INDEX >> {file}; cat \
             >> {file}\"] }},\n{{ type = \"key\" key = \"{key}\" handler_type = \"http\" http_handler_config {{ path = \
             \"http://{url}/hook\" method = \"PUT\" header {{ X-Own = [\"yes\"] }} }} }}\n]\n",
            file = file.display()
        )
    };
    std::fs::write(&config, watches("first")).expect("a file");
    let more = ["-bootstrap-expect=1".to_owned(), format!("-config-file={}", config.display())];
    let mut agent = crate::server(directory.path(), "s1", &next_address(), &more);
    agent.start();
    eventually("a leader", LIMIT, || agent.leader()).await;
    let put = |key: &'static str, value: &'static str| {
        let client = agent.client();
        async move {
            client.put_bytes(&format!("/v1/kv/{key}"), &[], Bytes::from_static(value.as_bytes())).await.expect(key)
        }
    };
    put("first", "one").await;
    // "one" in base64.
    eventually("the handler saw the key", LIMIT, || async { file_holds(&file, "b25l") }).await;
    file_holds(&file, "index ").expect("the index");
    let received = tokio::time::timeout(LIMIT, async {
        loop {
            let request = requests.recv().await.expect("a request");
            if request.contains("b25l") {
                return request;
            }
        }
    });
    let received = received.await.expect("the HTTP handler is called");
    let head = received.to_ascii_lowercase();
    assert!(received.starts_with("PUT /hook HTTP/1.1\r\n") && head.contains("x-own: yes"), "{received}");
    assert!(head.contains("x-consul-index: ") && head.contains("content-type: application/json"), "{received}");
    std::fs::write(&config, watches("second")).expect("a file");
    let sent = Command::new("kill").arg("-HUP").arg(agent.process_id().to_string()).status().expect("kill");
    assert!(sent.success());
    eventually("the configuration was read again", LIMIT, || async {
        if agent.log().contains("configuration reloaded") { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    put("second", "two").await;
    eventually("the handler saw the other key", LIMIT, || async { file_holds(&file, "dHdv") }).await;
    put("first", "three").await;
    put("second", "four").await;
    eventually("the other key alone is followed", LIMIT, || async { file_holds(&file, "Zm91cg==") }).await;
    file_holds(&file, "dGhyZWU=").expect_err("the removed watch does not fire");
    assert!(tasks.stop(Duration::from_secs(5)).await);
}
