//! Docker checks: runs a command in a container through the Docker API, over a Unix socket or plaintext TCP.

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use lictor_client::one_shot;
use lictor_config::registration::target::split_host_port;
use lictor_runtime::Stream;
use lictor_types::CheckStatus;
use serde_json::{Value, json};
use tokio::net::UnixStream;

use super::connect::{Dialler, reach};
use super::process::Tail;
use super::{Finding, script};

/// The default `DOCKER_HOST`.
const SOCKET: &str = "unix:///var/run/docker.sock";
/// The shell used when the definition names one without an absolute path.
const SHELL: &str = "/bin/sh";
/// Maximum size of a JSON response from the daemon.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Size of a frame header in the multiplexed output stream: the stream type and the length.
const HEAD_BYTES: usize = 8;

/// Returns the command to run, wrapped in a shell if one is given.
pub(super) fn command(shell: &str, arguments: &[String]) -> Vec<String> {
    if shell.is_empty() {
        return arguments.to_vec();
    }
    let shell = if shell.starts_with('/') { shell } else { SHELL };
    vec![shell.to_owned(), "-c".into(), arguments.join(" ")]
}

/// A Docker daemon's address and dialler.
struct Daemon<'a> {
    /// `unix://PATH` or `tcp://HOST:PORT`.
    address: String,
    dialler: &'a Dialler,
}

impl<'a> Daemon<'a> {
    /// Selects the daemon from the Docker CLI's environment variables.
    fn of(docker_host: &str, docker_tls_verify: &str, dialler: &'a Dialler) -> Result<Self, String> {
        let address = if docker_host.is_empty() { SOCKET } else { docker_host };
        if address.starts_with("tcp://") && !docker_tls_verify.is_empty() {
            return Err(format!(
                "DOCKER_TLS_VERIFY is set, but checks cannot use TLS to connect to {address}: unset it, or set \
                 DOCKER_HOST to a Unix socket"
            ));
        }
        Ok(Self { address: address.into(), dialler })
    }

    async fn connect(&self) -> Result<Stream, String> {
        if let Some(path) = self.address.strip_prefix("unix://") {
            let stream = UnixStream::connect(path).await.map_err(|error| error.to_string())?;
            return Ok(Box::new(stream));
        }
        let address = self.address.strip_prefix("tcp://");
        let address = address.ok_or("DOCKER_HOST must be unix://PATH or tcp://HOST:PORT")?.trim_end_matches('/');
        let (host, port) = split_host_port("DOCKER_HOST", address)?;
        reach(&host, port, None, false, self.dialler).await
    }
}

pub(super) async fn run(
    container: &str,
    command: &[String],
    dialler: &Dialler,
    output_max: usize,
) -> Result<Finding, String> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let daemon = Daemon::of(&variable("DOCKER_HOST"), &variable("DOCKER_TLS_VERIFY"), dialler)?;
    run_at(&daemon, container, command, output_max).await
}

async fn run_at(
    daemon: &Daemon<'_>,
    container: &str,
    command: &[String],
    output_max: usize,
) -> Result<Finding, String> {
    let created = json!({ "AttachStdout": true, "AttachStderr": true, "Cmd": command });
    let path = format!("/containers/{container}/exec");
    let created = json_of(call(daemon, &path, Some(&created), collect).await?)?;
    let exec = created["Id"].as_str().ok_or("Docker returned no exec ID")?.to_owned();
    let start = json!({ "Detach": false, "Tty": false });
    let output =
        call(daemon, &format!("/exec/{exec}/start"), Some(&start), async |body| outputs(body, output_max).await)
            .await?;
    let ended = json_of(call(daemon, &format!("/exec/{exec}/json"), None, collect).await?)?;
    let output = output.text();
    match ended["ExitCode"].as_i64() {
        Some(code) => Ok((script::health_of(code), output)),
        None => Ok((CheckStatus::Critical, format!("Docker returned no exit code: {output}"))),
    }
}

/// Calls the daemon with a POST if there is a body, otherwise a GET. `read` consumes a successful response.
async fn call<T>(
    daemon: &Daemon<'_>,
    path: &str,
    body: Option<&Value>,
    read: impl AsyncFnOnce(Incoming) -> Result<T, String>,
) -> Result<T, String> {
    let failed = |problem: &dyn std::fmt::Display| format!("Docker at {}: {problem}", daemon.address);
    let stream = daemon.connect().await.map_err(|problem| failed(&problem))?;
    let (mut sender, connection) = one_shot::handshake(stream).await.map_err(|error| failed(&error))?;
    let exchange = async {
        let response = send(&mut sender, path, body).await?;
        let status = response.status();
        if status.is_success() {
            return read(response.into_body()).await;
        }
        let problem = collect(response.into_body()).await.unwrap_or_default();
        let message = json_of(problem).ok().and_then(|it| it["message"].as_str().map(str::to_owned));
        Err(message.unwrap_or_else(|| status.to_string()))
    };
    connection.drive(exchange).await.map_err(|failure| failed(&failure.error))
}

async fn send(
    sender: &mut SendRequest<Full<Bytes>>,
    path: &str,
    body: Option<&Value>,
) -> Result<http::Response<Incoming>, String> {
    let method = if body.is_some() { http::Method::POST } else { http::Method::GET };
    let bytes = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
    let request = Request::builder()
        .method(method)
        // An unversioned path selects the daemon's newest API. No fixed version works with all daemons.
        .uri(path)
        .header(header::HOST, HeaderValue::from_static("docker"))
        .header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))
        .body(Full::new(bytes))
        .map_err(|error| error.to_string())?;
    let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Err("the daemon requested an unsupported protocol upgrade".into());
    }
    Ok(response)
}

async fn collect(mut body: Incoming) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| error.to_string())?;
        let Some(data) = frame.data_ref() else { continue };
        if bytes.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes"));
        }
        bytes.extend_from_slice(data);
    }
    Ok(bytes)
}

fn json_of(bytes: Vec<u8>) -> Result<Value, String> {
    serde_json::from_slice(&bytes).map_err(|error| format!("the response is not JSON: {error}"))
}

/// Reads stdout and stderr, interleaved in arrival order.
async fn outputs(mut body: Incoming, output_max: usize) -> Result<Tail, String> {
    let mut chunks = Chunks { head: Vec::new(), left: 0, output: Tail::new(output_max) };
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame.map_err(|error| error.to_string())?.data_ref() {
            chunks.push(data);
        }
    }
    Ok(chunks.output)
}

/// Strips the frame headers from a multiplexed output stream.
struct Chunks {
    head: Vec<u8>,
    left: usize,
    output: Tail,
}

impl Chunks {
    fn push(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if self.left > 0 {
                let (chunk, rest) = data.split_at(self.left.min(data.len()));
                self.output.push(chunk);
                self.left -= chunk.len();
                data = rest;
                continue;
            }
            let (more, rest) = data.split_at((HEAD_BYTES - self.head.len()).min(data.len()));
            self.head.extend_from_slice(more);
            data = rest;
            if let [_, _, _, _, length @ ..] = self.head.as_slice()
                && let Ok(length) = <[u8; 4]>::try_from(length)
            {
                self.left = u32::from_be_bytes(length) as usize;
                self.head.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use axum::Json;
    use axum::extract::Path as InPath;
    use axum::routing::{get, post};
    use lictor_runtime::Tasks;
    use parking_lot::Mutex;

    use super::*;

    /// Starts a fake daemon, on a socket and a port, that returns canned output in Docker's stream format.
    async fn daemon(directory: &Path, code: i64, requests: Arc<Mutex<Vec<Value>>>, tasks: &Tasks) -> [String; 2] {
        let socket = directory.join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [format!("unix://{}", socket.display()), format!("tcp://{}", port.local_addr().unwrap())];
        let create = async move |InPath(name): InPath<String>, Json(body): Json<Value>| {
            requests.lock().push(body);
            match name.as_str() {
                "web" => Ok(Json(json!({ "Id": "run1" }))),
                _ => Err((StatusCode::NOT_FOUND, Json(json!({ "message": "No such container" })))),
            }
        };
        let start = async || [&[1, 0, 0, 0, 0, 0, 0, 4][..], b"fine", &[2, 0, 0, 0, 0, 0, 0, 1], b"!"].concat();
        let app = axum::Router::new()
            .route("/containers/{name}/exec", post(create))
            .route("/exec/run1/start", post(start))
            .route("/exec/run1/json", get(async move || Json(json!({ "ExitCode": code }))));
        let same = app.clone();
        tasks.spawn(async move { axum::serve(listener, app).await.unwrap() });
        tasks.spawn(async move { axum::serve(port, same).await.unwrap() });
        addresses
    }

    #[tokio::test]
    async fn container_exit_code_sets_status() {
        let directory = tempfile::tempdir().unwrap();
        let (tasks, requests) = (Tasks::new(), Arc::new(Mutex::new(Vec::new())));
        let dialler = Dialler::loopback_only();
        let command = command("/bin/bash", &["curl".into(), "-s".into(), "localhost".into()]);
        for address in daemon(directory.path(), 1, Arc::clone(&requests), &tasks).await {
            let daemon = Daemon::of(&address, "", &dialler).unwrap();
            let finding = run_at(&daemon, "web", &command, 100).await;
            assert_eq!(finding, Ok((CheckStatus::Warning, "fine!".into())), "{address}");
            assert_eq!(requests.lock()[0]["Cmd"], json!(["/bin/bash", "-c", "curl -s localhost"]));
            let problem = run_at(&daemon, "other", &command, 100).await.unwrap_err();
            assert!(problem.contains("No such container"), "{problem}");
        }
        tasks.cancel();
        for (address, expected) in [
            (format!("unix://{}/none", directory.path().display()), "/none: No such file"),
            ("tcp://localhost".into(), "must be host:port"),
            ("ssh://somewhere".into(), "must be unix://PATH or tcp://HOST:PORT"),
        ] {
            let daemon = Daemon::of(&address, "", &dialler).unwrap();
            let problem = run_at(&daemon, "web", &command, 100).await.unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
    }

    #[tokio::test]
    async fn tls_daemon_is_rejected_and_unix_socket_is_accepted() {
        let dialler = Dialler::loopback_only();
        let of = |host| Daemon::of(host, "1", &dialler).map(|daemon| daemon.address);
        assert!(of("tcp://docker:2376").unwrap_err().contains("DOCKER_TLS_VERIFY is set"));
        assert_eq!(of(""), Ok("unix:///var/run/docker.sock".into()));
    }

    #[test]
    fn output_stream_may_be_split_anywhere() {
        let stream = [&[1, 0, 0, 0, 0, 0, 0, 3][..], b"one", &[2, 0, 0, 0, 0, 0, 0, 3], b"two"].concat();
        for size in 1..stream.len() {
            let mut chunks = Chunks { head: Vec::new(), left: 0, output: Tail::new(100) };
            stream.chunks(size).for_each(|piece| chunks.push(piece));
            assert_eq!(chunks.output.text(), "onetwo", "in pieces of {size}");
        }
    }
}
