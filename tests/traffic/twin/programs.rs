//! The clients and servers: one load program on several protocol stacks. `go/main.go` describes it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use lictor_tests::{debian, tools};
use tempfile::TempDir;

use super::scenario::Load;
use crate::process::{Process, build_go, cache, free_address, source};

/// A cold build downloads the jars.
const JAVA_BUILD_TIMEOUT: Duration = Duration::from_secs(600);

static GO_LOAD: LazyLock<PathBuf> = LazyLock::new(|| build_go("twin/go", ".", "load"));
static JAVA_CLASS_PATH: LazyLock<String> = LazyLock::new(build_java);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Program {
    Go,
    Node,
    Tomcat,
    Jetty,
    Netty,
    OkHttp,
    Httpx,
    /// gRPC's C core, from Python.
    GrpcCore,
    /// Its proxy nghttpx, as a [`Relay`].
    Nghttp2,
    /// As a [`Relay`].
    Nginx,
}

pub(super) struct Server {
    process: Process,
    _relay: Option<Relay>,
    _directory: TempDir,
}

pub(super) struct Client {
    program: Program,
    protocol: &'static str,
    address: SocketAddr,
    _relay: Option<Relay>,
}

/// A reverse proxy that speaks HTTP/2 on both sides. It stands between Go's program and the link.
struct Relay {
    _process: Process,
    _directory: TempDir,
}

impl Program {
    pub(super) async fn serve(self, protocol: &str, client: Self, address: SocketAddr) -> Server {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let inner = if self.is_relay() { free_address() } else { address };

        let mut command = self.command();
        command.args(["serve", protocol, &inner.to_string()]).current_dir(&directory);
        // Concurrent uploads of httpx can hang without pings, also in the direct twin. No proxy passes these on.
        if client == Self::Httpx {
            command.arg("pinging");
        }
        let process = Process::serve("the server", &mut command, inner).await;

        Server { process, _relay: self.relay(address, inner).await, _directory: directory }
    }

    pub(super) async fn client(self, protocol: &'static str, server: SocketAddr) -> Client {
        let address = if self.is_relay() { free_address() } else { server };

        Client { program: self, protocol, address, _relay: self.relay(address, server).await }
    }

    fn is_relay(self) -> bool {
        matches!(self, Self::Nghttp2 | Self::Nginx)
    }

    fn command(self) -> Command {
        match self {
            Self::Go | Self::Nghttp2 | Self::Nginx => Command::new(&*GO_LOAD),
            Self::Node => {
                let mut node = Command::new("node");
                node.arg(source("twin/load.mjs"));
                node
            }
            Self::Tomcat | Self::Jetty | Self::Netty | Self::OkHttp => {
                let mut java = Command::new("java");
                java.args(["-cp", &JAVA_CLASS_PATH, "Load", &format!("{self:?}")]);
                java
            }
            Self::Httpx | Self::GrpcCore => {
                let mut python = Command::new(cache().join("traffic/twin-python/bin/python"));
                python.arg(source("twin/python/load.py"));
                python
            }
        }
    }

    async fn relay(self, address: SocketAddr, backend: SocketAddr) -> Option<Relay> {
        if !self.is_relay() {
            return None;
        }

        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut command =
            if self == Self::Nginx { nginx(address, backend, &directory) } else { nghttpx(address, backend) };
        let process = Process::serve(&format!("{self:?}"), &mut command, address).await;
        Some(Relay { _process: process, _directory: directory })
    }
}

impl Server {
    /// Has a line that begins with `request` for each new call.
    pub(super) fn new_output(&self) -> String {
        self.process.new_output()
    }
}

impl Client {
    pub(super) fn command(&self, load: Load) -> Command {
        let Load { rounds, calls, upload, download, hold_ms, pause_ms, warm_ups } = load;

        let mut command = self.program.command();
        command.args(["call", self.protocol, &self.address.to_string()]);
        command.args([rounds, calls, upload, download, hold_ms, pause_ms, warm_ups].map(|number| number.to_string()));
        command
    }
}

fn nginx(address: SocketAddr, backend: SocketAddr, directory: &TempDir) -> Command {
    let template = std::fs::read_to_string(source("twin/nginx.conf")).expect("nginx.conf is readable");
    let configuration = template.replace("@LISTEN@", &address.to_string()).replace("@BACKEND@", &backend.to_string());
    std::fs::write(directory.path().join("nginx.conf"), configuration).expect("the directory is writable");

    let mut command = debian::NGINX.command(&cache()).expect("nginx is available");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory.path());
    command
}

fn nghttpx(address: SocketAddr, backend: SocketAddr) -> Command {
    let mut command = debian::NGHTTPX.command(&cache()).expect("nghttpx is available");
    command.args(["--conf=/dev/null", "--single-process", "--no-ocsp"]);
    command.arg(format!("--frontend={},{};no-tls", address.ip(), address.port()));
    command.arg(format!("--backend={},{};;proto=h2", backend.ip(), backend.port()));
    command
}

/// Compiles the Java programs with the jars that `pom.xml` pins, and returns their class path.
fn build_java() -> String {
    let home = cache().join("traffic/twin-java");
    // The jars of other versions must not stay on the class path.
    if home.exists() {
        std::fs::remove_dir_all(&home).expect("the cache is writable");
    }

    let mut maven = Command::new("mvn");
    maven.args(["--quiet", "--batch-mode", "dependency:copy-dependencies", "--file"]).arg(source("twin/java/pom.xml"));
    maven.arg(format!("-DoutputDirectory={}", home.display()));
    tools::run(&mut maven, JAVA_BUILD_TIMEOUT).expect("Maven copies the jars");

    let class_path = format!("{0}:{0}/*", home.display());
    let mut javac = Command::new("javac");
    // The two exceptions are about the jars.
    javac.args(["-Xlint:all,-classfile,-path", "-Werror", "-cp", &class_path, "-d"]).arg(&home);
    javac.arg("-sourcepath").arg(source("twin/java")).arg(source("twin/java/Load.java"));
    tools::run(&mut javac, JAVA_BUILD_TIMEOUT).expect("the Java programs compile");
    class_path
}
