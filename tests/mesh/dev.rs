//! Runs `lictor dev` as a real process, and calls it over plain sockets, independently of Lictor's code.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use lictor_client::{Client, ClientSettings};
use lictor_tests::blocking::eventually;
use lictor_tests::process::lictor;
use serde_json::{Value, json};

/// Startup timeout.
const START_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// One `lictor dev`.
pub(crate) struct Dev {
    /// The startup time from the "Ready in" line.
    pub(crate) ready_in: String,
    pub(crate) http: u16,
    pub(crate) dns: u16,
    pub(crate) web: u16,
    pub(crate) upstream: u16,
    pub(crate) api_inbound: u16,
    /// Further flags.
    pub(crate) flags: &'static [&'static str],
    pub(crate) offset: u16,
    directory: tempfile::TempDir,
    child: Option<Child>,
}

impl Dev {
    /// Chooses ports and a directory.
    pub(crate) fn prepare() -> Self {
        let offset = free_offset();
        Self {
            ready_in: String::new(),
            http: 8500 + offset,
            dns: 8600 + offset,
            web: 9090 + offset,
            upstream: 9191 + offset,
            api_inbound: 21_001 + offset,
            flags: &[],
            offset,
            directory: tempfile::tempdir().expect("a temporary directory"),
            child: None,
        }
    }

    /// Starts the process and waits until it reports ready.
    pub(crate) fn start() -> Self {
        let mut dev = Self::prepare();
        dev.start_again();
        dev
    }

    /// Starts the process with the same ports and data directory.
    pub(crate) fn start_again(&mut self) {
        assert!(self.child.is_none(), "it runs already");
        let log = File::create(self.log()).expect("a log file");
        let child = self.command().stdout(log.try_clone().expect("a second handle")).stderr(log).spawn();
        self.child = Some(child.expect("lictor starts"));
        let line = eventually("lictor dev is ready", START_LIMIT, || {
            let output = self.output();
            if let Some(line) = output.lines().find(|line| line.starts_with("Ready in ")) {
                return Ok(line.to_owned());
            }
            let exited = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
            assert!(exited.is_none(), "it exited ({exited:?}):\n{}", self.output());
            Err(output)
        })
        .unwrap_or_else(|error| panic!("{error}"));
        self.ready_in = line.split(' ').skip(2).take(2).collect::<Vec<_>>().join(" ").trim_end_matches('.').into();
    }

    /// Runs the process until it exits. Returns its status and output.
    pub(crate) fn run_to_end(&self) -> (ExitStatus, String) {
        let output = self.command().output().expect("lictor starts");
        let printed = [output.stdout, output.stderr].concat();
        (output.status, String::from_utf8_lossy(&printed).into_owned())
    }

    fn command(&self) -> Command {
        let mut command = Command::new(lictor());
        let offset = self.offset.to_string();
        command.args(["dev", "--log-level", "info", "--port-offset", &offset, "--data-dir"]).arg(self.data());
        command.args(self.flags);
        // It must use neither: all of its state belongs in the data directory.
        command.env("HOME", "/nowhere").env("XDG_STATE_HOME", "/nowhere").stdin(Stdio::null());
        command
    }

    /// Sends SIGTERM and waits for the exit. Returns the time taken and the status.
    pub(crate) fn terminate(&mut self) -> (Duration, ExitStatus) {
        let mut child = self.child.take().expect("it runs");
        let begun = Instant::now();
        let killed = Command::new("kill").arg(child.id().to_string()).status().expect("kill");
        assert!(killed.success());
        let status = child.wait().expect("success");
        (begun.elapsed(), status)
    }

    /// The data directory, which the process creates.
    pub(crate) fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn log(&self) -> PathBuf {
        self.directory.path().join("log")
    }

    /// Returns the output so far.
    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(self.log()).unwrap_or_default()
    }

    /// Returns how many leaf certificates the sidecars have received.
    pub(crate) fn leaf_count(&self) -> usize {
        self.output().matches("obtained leaf certificate").count()
    }

    /// Calls over new connections and over `open` until the sidecars have `count` leaf certificates. No call may fail.
    pub(crate) fn call_until_leaf_count(&self, open: &mut TcpStream, count: usize, limit: Duration) {
        eventually("the leaf certificates are renewed", limit, || {
            let obtained = self.leaf_count();
            if obtained >= count {
                return Ok(());
            }
            assert_eq!(call(self.web).0, 200);
            call_api(open);
            Err(format!("{obtained} of {count}"))
        })
        .unwrap_or_else(|error| panic!("{error}"));
    }

    /// A client of its HTTP API, without a token.
    pub(crate) fn client(&self) -> Client {
        let settings =
            ClientSettings { address: format!("http://127.0.0.1:{}", self.http), ..ClientSettings::default() };
        Client::new(settings).expect("a client")
    }

    /// Sets the intention of the samples.
    pub(crate) async fn intention(&self, action: &str) {
        let query = [("source", "web"), ("destination", "api")];
        let body = json!({ "Action": action });
        let set = self.client().put_json::<_, Value>("/v1/connect/intentions/exact", &query, &body).await;
        set.expect("the intention is taken");
    }

    /// Every port.
    pub(crate) fn ports(&self) -> Vec<u16> {
        PORTS.map(|port| port + self.offset).to_vec()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have exited already; the output below shows that.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("---- lictor dev --port-offset {}:\n{}", self.offset, self.output());
        }
    }
}

/// The ports without an offset.
const PORTS: [u16; 10] = [8300, 8310, 8320, 8500, 8600, 9090, 9091, 9191, 21_000, 21_001];

/// Returns an offset at which every port is free and that no other test in this process uses.
fn free_offset() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Steps of 3, as no two ports are a small multiple of 3 apart: neighbours never share one.
    let first = u16::try_from(std::process::id() % 100).expect("below 100") * 63;
    for _ in 0..100 {
        let offset = 1 + first + 3 * NEXT.fetch_add(1, Ordering::Relaxed);
        if PORTS.iter().all(|port| TcpListener::bind(("127.0.0.1", port + offset)).is_ok()) {
            return offset;
        }
    }
    panic!("no offset is free");
}

/// `GET /api` of `web`: status and body.
pub(crate) fn call(web: u16) -> (u16, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", web)).expect("web is there");
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a limit");
    stream.write_all(b"GET /api HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n").expect("a request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    let (head, body) = response.split_once("\r\n\r\n").expect("a complete head");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    (status, body.to_owned())
}

/// Calls until the response has this status. Returns the time taken.
pub(crate) fn eventually_calls(web: u16, status: u16, limit: Duration) -> Duration {
    let begun = Instant::now();
    eventually(&format!("status {status}"), limit, || match call(web) {
        (got, _) if got == status => Ok(()),
        (got, body) => Err(format!("{got}: {body}")),
    })
    .unwrap_or_else(|error| panic!("{error}"));
    begun.elapsed()
}

/// A connection through both sidecars that has carried a request and stays open.
pub(crate) fn open_connection(upstream: u16) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", upstream)).expect("the upstream listener is there");
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a limit");
    call_api(&mut stream);
    stream
}

/// Sends one request and reads the complete response.
pub(crate) fn call_api(stream: &mut TcpStream) {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: api\r\n\r\n").expect("a request");
    let mut reader = BufReader::new(stream);
    let (mut line, mut length) = (String::new(), 0);
    loop {
        line.clear();
        reader.read_line(&mut line).expect("a head");
        assert!(!line.is_empty(), "api closed the connection");
        if line == "\r\n" {
            break;
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("a length");
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).expect("a body");
    assert_eq!(body, b"hello from api\n");
}
