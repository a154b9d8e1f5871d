//! Cross-datacenter mesh traffic over mTLS, subject to intentions.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use lictor_tests::process::lictor;
use lictor_tests::{Agent, eventually};
use serde_json::{Value, json};

use crate::primary::{ROOT, UNDER_ROOT_LIMIT, start};

/// The upstream application's response.
pub(crate) const GREETING: &str = "hello from dc1";
/// The upstream listener's port, on the calling agent's address.
pub(crate) const UPSTREAM: u16 = 9191;
/// Timeout for one call.
const CALL_LIMIT: Duration = Duration::from_secs(15);

/// `lictor connect proxy` beside an agent.
pub(crate) struct Proxy(Child);

impl Proxy {
    pub(crate) fn start(agent: &Agent, instance: &str, directory: &Path) -> Self {
        let log = File::create(directory.join(format!("proxy-of-{instance}.log"))).expect("a log file");
        let address = format!("-http-addr={}:8500", agent.address);
        let child = Command::new(lictor())
            .args(["connect", "proxy", &address, &format!("-sidecar-for={instance}")])
            .env("CONSUL_HTTP_TOKEN", ROOT)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn();
        Self(child.expect("lictor starts"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.0.kill().expect("it can be killed");
        self.0.wait().expect("success");
    }
}

/// Starts an application that sends `GREETING` on every connection until the process exits.
pub(crate) fn application() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("its address").port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // The peer may have disconnected.
            let _ = stream.write_all(GREETING.as_bytes());
        }
    });
    port
}

pub(crate) fn call(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, CALL_LIMIT)?;
    stream.set_read_timeout(Some(CALL_LIMIT))?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Registers a service with a sidecar that has an alias check and listens on the agent's address.
pub(crate) async fn register(agent: &Agent, name: &str, port: u16, upstreams: Value) {
    let proxy = json!({"Config": {"bind_address": agent.address}, "Upstreams": upstreams});
    let sidecar = json!({"Check": {"Name": "alias", "AliasService": name}, "Proxy": proxy});
    let service = json!({"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}});
    let body = Bytes::from(service.to_string());
    let client = agent.client_with(Some(ROOT));
    client.put_bytes("/v1/agent/service/register", &[], body).await.expect("a registration");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_datacenter_call_follows_intentions() {
    let directory = tempfile::tempdir().expect("a directory");
    let [first, second] = start(directory.path()).await;
    register(&first, "api", application(), json!([])).await;
    let upstream = json!({"DestinationName": "api", "Datacenter": "dc1", "LocalBindAddress": second.address,
        "LocalBindPort": UPSTREAM});
    register(&second, "web", 1, json!([upstream])).await;
    let _proxies = [Proxy::start(&first, "api", directory.path()), Proxy::start(&second, "web", directory.path())];

    let address = SocketAddr::new(second.address.parse().expect("an address"), UPSTREAM);
    let pair = [("source", "web"), ("destination", "api")];
    let log = |name: &str| std::fs::read_to_string(directory.path().join(format!("proxy-of-{name}.log")));
    for (action, is_allowed) in [("allow", true), ("deny", false)] {
        let intention = json!({"Action": action});
        let client = second.client_with(Some(ROOT));
        client.put_json::<_, bool>("/v1/connect/intentions/exact", &pair, &intention).await.expect("an intention");
        eventually(&format!("{action} has its effect there"), UNDER_ROOT_LIMIT, || async {
            let response = call(address);
            if response.as_ref().is_ok_and(|text| text == GREETING) == is_allowed {
                return Ok(());
            }
            Err(format!("{response:?}\nthe proxy of api: {:?}\nthe proxy of web: {:?}", log("api"), log("web")))
        })
        .await;
    }
}
