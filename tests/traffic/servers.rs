//! Real HTTP servers that respond with the request as they parsed it.
//!
//! - A response has the header `X-Echo`. Its body is a line of JSON, followed by padding. `headers` and `trailers` are flat
//!   lists of names and values.
//! - The request header `X-Reply: STATUS length|chunked N` selects the status, the framing and 10 × N bytes of padding.
//! - For each request, a server prints `request PEER "TARGET" X-FORWARDED-CLIENT-CERT`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use lictor_tests::debian;
use tempfile::TempDir;

use crate::process::{Process, build_go, cache, free_address, source};

/// The source address of requests that bypass the proxies.
pub(crate) const DIRECT_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);

static GO_ECHO: LazyLock<PathBuf> = LazyLock::new(|| build_go("servers/go", ".", "echo"));

/// An HTTP implementation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    /// As a reverse proxy in front of the Go server, because it cannot report a request by itself.
    Nginx,
    Node,
    Gunicorn,
    Go,
}

/// A running server.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    process: Process,
    _backend: Option<Process>,
    _directory: TempDir,
}

impl Server {
    pub(crate) async fn start(family: Family) -> Self {
        let (address, directory) = (free_address(), tempfile::tempdir().expect("a temporary directory"));
        let mut backend = None;
        let mut command = match family {
            Family::Nginx => {
                let behind = free_address();
                backend = Some(Process::serve("nginx's backend", &mut go(behind), behind).await);
                nginx("nginx.conf", address, behind, directory.path())
            }
            Family::Node => node(address),
            Family::Gunicorn => {
                let mut command = gunicorn(address, directory.path(), "echo");
                command.args(["--worker-class=gthread", "--threads=4"]);
                command
            }
            Family::Go => go(address),
        };
        let process = Process::serve(&format!("{family:?}"), command.current_dir(&directory), address).await;
        Self { address, process, _backend: backend, _directory: directory }
    }

    /// Returns the requests since the last call that came through the proxies without the caller's identity last.
    pub(crate) fn unidentified_requests(&self) -> Vec<String> {
        let is_identified = |line: &str| line.rsplit_once("URI=").is_some_and(|(_, uri)| uri.ends_with("/svc/web"));
        let (output, direct) = (self.process.new_output(), DIRECT_SOURCE.to_string());
        let requests = output.lines().filter_map(|line| line.strip_prefix("request "));
        requests.filter(|line| !line.starts_with(&direct) && !is_identified(line)).map(str::to_owned).collect()
    }
}

fn go(address: SocketAddr) -> Command {
    let mut command = Command::new(&*GO_ECHO);
    command.arg(address.to_string());
    command
}

fn node(address: SocketAddr) -> Command {
    let mut command = Command::new("node");
    command.arg(source("servers/echo.mjs")).arg(address.to_string());
    command
}

/// Serves the `application` of a Python `module` in `servers/`.
pub(crate) fn gunicorn(address: SocketAddr, directory: &Path, module: &str) -> Command {
    let mut command = Command::new(cache().join("traffic/python/bin/gunicorn"));
    command.args(["--no-control-socket", &format!("--bind={address}")]);
    command.arg("--pythonpath").arg(source("servers")).arg(format!("{module}:application"));
    command.env("PYTHONDONTWRITEBYTECODE", "1").env("HOME", directory);
    command
}

/// Runs the configuration `file` in `servers/`.
pub(crate) fn nginx(file: &str, address: SocketAddr, backend: SocketAddr, directory: &Path) -> Command {
    let template = std::fs::read_to_string(source("servers").join(file)).expect("the configuration is readable");
    let configuration = template.replace("@LISTEN@", &address.to_string()).replace("@BACKEND@", &backend.to_string());
    std::fs::write(directory.join("nginx.conf"), configuration).expect("the directory is writable");
    let mut command = debian::NGINX.command(&cache()).expect("nginx is available");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory);
    command
}
