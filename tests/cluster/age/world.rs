//! A server and two client agents from `lictor init`, and a standalone sidecar, whose wall clocks the test sets.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lictor_tests::child::{Process, cache};
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::{blocking, debian, http, tools};
use serde_json::Value;

/// How long a part has to return. One that keeps running reads the wall clock once a minute.
pub(super) const RETURN_LIMIT: Duration = Duration::from_secs(120);
const REQUEST_LIMIT: Duration = Duration::from_secs(10);

pub(super) type Outcome<T = ()> = Result<T, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Server,
    Client,
    Sidecar,
    /// A client agent whose tokens were deleted while it was off.
    Revoked,
}

impl Part {
    const ALL: [Self; 4] = [Self::Server, Self::Client, Self::Sidecar, Self::Revoked];

    fn name(self) -> &'static str {
        ["server-1", "web-1", "legacy-1", "revoked"][self as usize]
    }
}

pub(super) struct World {
    binary: PathBuf,
    faketime: PathBuf,
    addresses: [String; 4],
    processes: [Option<Process>; 4],
    /// Of all starts of each part.
    logs: [String; 4],
    management_token: String,
    /// The sidecar's application.
    application: TcpListener,
    /// The sidecar's upstream, on 127.0.0.1.
    upstream_port: u16,
    runtime: tokio::runtime::Runtime,
    directory: tempfile::TempDir,
}

impl World {
    /// Writes the configuration. Fails if this machine has no libfaketime.
    pub(super) fn new(binary: &Path) -> Outcome<Self> {
        let addresses = Part::ALL.map(|_| next_address());
        let application = TcpListener::bind((addresses[Part::Sidecar as usize].as_str(), 8080)).expect("a free port");
        application.set_nonblocking(true).expect("a listener");

        let mut world = Self {
            binary: binary.to_owned(),
            faketime: debian::FAKETIME.program(&cache())?,
            addresses,
            processes: Default::default(),
            logs: Default::default(),
            management_token: String::new(),
            application,
            upstream_port: upstream_port(),
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime"),
            directory: tempfile::tempdir().expect("a directory"),
        };
        world.set_clock(0);

        let [server, client, _, revoked] = &world.addresses;
        world.run(".", &format!("init -server={server} -client=web-1={client} -client=revoked={revoked}"))?;
        world.management_token = world.read("lictor-config/management.token").trim().to_owned();
        Ok(world)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect(name)
    }

    /// Replaces a file atomically.
    pub(super) fn write(&self, name: &str, content: &str) {
        fs::write(self.path("next-file"), content).expect("a file");
        fs::rename(self.path("next-file"), self.path(name)).expect(name);
    }

    /// Sets all wall clocks to this many seconds after the real time.
    pub(super) fn set_clock(&self, offset: i64) {
        self.write("clock", &format!("{offset:+}\n"));
    }

    /// Runs the CLI in `directory`, with the management token.
    pub(super) fn run(&self, directory: &str, arguments: &str) -> Outcome<String> {
        let mut command = self.command();
        command.current_dir(self.path(directory)).args(arguments.split(' '));
        command.env("CONSUL_HTTP_ADDR", format!("{}:8500", self.addresses[Part::Server as usize]));

        tools::captured(command.env("CONSUL_HTTP_TOKEN", &self.management_token), START_LIMIT)
    }

    pub(super) fn start(&mut self, part: Part) {
        let (name, address) = (part.name(), &self.addresses[part as usize]);
        let arguments = if part == Part::Sidecar {
            format!(
                "sidecar -node={name} -data-dir=data/{name} -server-address={}:8300 -login-token-file=join.token \
                 -ca-file=lictor-config/web-1/consul-agent-ca.pem -advertise={address} -local-address={address} \
                 -inbound-address={address}:20000 -health-address={address}:20001 -http-address={address}:8500 \
                 -dns-address={address}:8600 -service=legacy:8080 -upstream=legacy:{} -worker-threads=1",
                self.addresses[Part::Server as usize],
                self.upstream_port
            )
        } else {
            format!(
                "agent -config-dir=lictor-config/{name} -node={name} -data-dir=data/{name} -bind={address} -client={address}"
            )
        };

        let mut command = self.command();
        command.current_dir(self.path(".")).args(arguments.split_whitespace());
        self.processes[part as usize] = Some(Process::start(name, &mut command));
    }

    /// Powers a part off.
    pub(super) fn stop(&mut self, part: Part) {
        self.log(part);
        self.processes[part as usize] = None;
    }

    pub(super) fn log(&mut self, part: Part) -> &str {
        let log = &mut self.logs[part as usize];
        log.extend(self.processes[part as usize].as_ref().map(Process::new_output));
        log
    }

    /// Waits until a part has logged `text` more than `count` times.
    pub(super) fn wait_for_log(&mut self, part: Part, text: &str, count: usize, limit: Duration) -> Outcome {
        blocking::eventually(&format!("{text:?} in the log of {}", part.name()), limit, || {
            if self.log(part).matches(text).count() > count { Ok(()) } else { Err(self.last_lines(part)) }
        })
    }

    /// The body of a response with the status 200. The sidecar gets no token, and so uses that of its login.
    pub(super) fn send(&self, part: Part, request: &str) -> Outcome<String> {
        let token = if part == Part::Sidecar { "" } else { &self.management_token };
        let address = format!("{}:8500", self.addresses[part as usize]);

        let sent = async { tokio::time::timeout(REQUEST_LIMIT, http::send(&address, token, request, "")).await };
        match self.runtime.block_on(sent) {
            Ok(Ok(response)) if response.status == 200 => Ok(response.body),
            Ok(Ok(response)) => Err(format!("{request}: {} {}", response.status, response.body)),
            Ok(Err(error)) => Err(format!("{request}: {error}")),
            Err(_) => Err(format!("{request}: no response")),
        }
    }

    /// A gauge of the server.
    pub(super) fn gauge(&self, name: &str) -> Outcome<f64> {
        let metrics: Value = self.send(Part::Server, "GET /v1/agent/metrics")?.parse().expect("JSON");
        let gauge = metrics["Gauges"].as_array().into_iter().flatten().find(|gauge| gauge["Name"] == name);

        gauge.and_then(|gauge| gauge["Value"].as_f64()).ok_or_else(|| format!("the server has no gauge {name}"))
    }

    /// Whether a part reads from the leader and, if it is the sidecar, also completes a call over mTLS.
    pub(super) fn serves(&self, part: Part) -> Outcome {
        let services = self.send(part, "GET /v1/catalog/services?consistent")?;
        if part != Part::Sidecar {
            return Ok(());
        }

        if services.contains("legacy") { self.call() } else { Err(format!("the catalog has only {services}")) }
    }

    pub(super) fn wait_until_serving(&mut self, part: Part, limit: Duration) -> Outcome {
        let served = blocking::eventually(&format!("{} to serve", part.name()), limit, || self.serves(part));

        served.map_err(|error| format!("{error}\n{}", self.last_lines(part)))
    }

    /// Sends a byte from the sidecar's upstream port to its own application.
    fn call(&self) -> Outcome {
        let failed = |error: std::io::Error| format!("the call failed: {error}");
        let mut caller = TcpStream::connect(("127.0.0.1", self.upstream_port)).map_err(failed)?;
        caller.write_all(b"x").map_err(failed)?;

        blocking::eventually("the call to arrive", Duration::from_secs(2), || self.accept_call())
    }

    /// Skips the sidecar's probes of the port, which send nothing. One for each second since the last call is queued.
    fn accept_call(&self) -> std::io::Result<()> {
        // The listener does not block, so an empty queue ends the loop with an error.
        loop {
            let (mut stream, _) = self.application.accept()?;
            stream.set_read_timeout(Some(Duration::from_millis(200)))?;
            if stream.read_exact(&mut [0]).is_ok() {
                return Ok(());
            }
        }
    }

    fn last_lines(&mut self, part: Part) -> String {
        let lines: Vec<_> = self.log(part).lines().collect();
        lines[lines.len().saturating_sub(4)..].join("\n")
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command.env("LD_PRELOAD", &self.faketime).env("FAKETIME_TIMESTAMP_FILE", self.path("clock"));
        command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        command
    }
}

/// A port below the ephemeral ones, so that no connection takes it while the sidecar is off.
fn upstream_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);

    let candidates =
        std::iter::repeat_with(|| 24_000 + (std::process::id() * 100 + NEXT.fetch_add(1, Ordering::Relaxed)) % 8000);
    let mut candidates = candidates.take(100).map(|port| port as u16);
    candidates.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free port")
}
