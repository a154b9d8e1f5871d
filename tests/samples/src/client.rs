//! Calls to other services, by name: once, or as a load at a fixed rate. No call is ever retried.

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, BufRead, BufReader, Write},
    net::{TcpStream, ToSocketAddrs},
    str::FromStr,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::http;

/// Threads of a load, and so the most requests in flight.
const WORKERS: usize = 16;

/// `http://HOST[:PORT][/PATH]`, or `tcp://HOST:PORT` for the sample database.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) host: String,
    port: u16,
    /// `None` for the database.
    path: Option<String>,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(url: &str) -> Result<Self, String> {
        let invalid = || format!("expected http://HOST[:PORT][/PATH] or tcp://HOST:PORT, not {url:?}");
        let (scheme, rest) =
            url.split_once("://").filter(|(it, _)| ["http", "tcp"].contains(it)).ok_or_else(invalid)?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = authority.rsplit_once(':').unwrap_or((authority, "80"));
        let port = port.parse().map_err(|_| invalid())?;
        let host = host.trim_matches(['[', ']']);
        Ok(Self { host: host.to_owned(), port, path: (scheme == "http").then(|| format!("/{path}")) })
    }
}

impl Target {
    /// Makes one call on a new connection. Returns the response's text, or why there is none.
    pub(crate) fn call(&self, method: &str, body: &str) -> Result<String, String> {
        self.call_on(&mut None, method, body)
    }

    /// Leaves the connection in `idle` if it can carry another request.
    fn call_on(&self, idle: &mut Option<TcpStream>, method: &str, body: &str) -> Result<String, String> {
        let connection = idle.take().map_or_else(|| self.connect(), Ok).map_err(|error| error.to_string())?;
        let Some(path) = &self.path else { return store(connection, body).map_err(|error| error.to_string()) };
        let response =
            http::begin(connection, method, path, &[], body.as_bytes()).map_err(|error| error.to_string())?;
        let (status, is_last) = (response.status, response.is_last);
        let (bytes, connection) = response.into_parts().map_err(|error| error.to_string())?;
        *idle = (!is_last).then_some(connection);
        let text = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        if status == 200 { Ok(text) } else { Err(format!("status {status}: {text}")) }
    }

    #[expect(clippy::disallowed_methods, reason = "the samples resolve names as ordinary applications do")]
    fn connect(&self) -> io::Result<TcpStream> {
        let address = (self.host.as_str(), self.port).to_socket_addrs()?.next();
        http::connect(address.ok_or(io::ErrorKind::NotFound)?)
    }
}

/// Speaks the database's protocol: waits for its greeting, then sends a line and expects it back. Returns the greeting.
fn store(mut connection: TcpStream, text: &str) -> io::Result<String> {
    let mut lines = BufReader::new(connection.try_clone()?).lines();
    let mut next = || lines.next().unwrap_or_else(|| Err(io::Error::other("the connection was closed")));
    let greeting = next()?;
    let line = text.replace('\n', " ");
    connection.write_all(format!("{line}\n").as_bytes())?;
    if next()? == line { Ok(greeting) } else { Err(io::Error::other("the database returned another row")) }
}

/// GET requests on a fixed schedule.
pub(crate) struct Load {
    pub(crate) target: Target,
    /// Requests per second.
    pub(crate) rate: u32,
    /// Requests in total.
    pub(crate) count: u32,
    /// Requests per connection.
    pub(crate) reuse: u32,
}

/// The outcomes of a load. Prints one line per distinct outcome: `COUNT ok TEXT` or `COUNT failed REASON`.
#[derive(Default)]
pub(crate) struct Tally {
    outcomes: BTreeMap<Result<String, String>, u32>,
    slowest: Duration,
}

impl Load {
    /// Runs until `count` or `stop`, and waits for the requests in flight. Prints `progress N` once per `rate` requests.
    pub(crate) fn run(&self, stop: &AtomicBool) -> Tally {
        let (begun, next, tally) = (Instant::now(), AtomicU32::new(0), Mutex::new(Tally::default()));
        let work = || {
            let mut idle = None;
            for used in 1.. {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= self.count || stop.load(Ordering::Relaxed) {
                    return;
                }
                thread::sleep((Duration::from_secs(number.into()) / self.rate).saturating_sub(begun.elapsed()));
                let sent = Instant::now();
                let outcome = self.target.call_on(&mut idle, "GET", "");
                if used % self.reuse == 0 {
                    idle = None;
                }
                if number % self.rate == 0 {
                    println!("progress {}", number + 1);
                }
                let latency = sent.elapsed();
                let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
                tally.slowest = tally.slowest.max(latency);
                *tally.outcomes.entry(outcome).or_default() += 1;
            }
        };
        thread::scope(|scope| (0..WORKERS).for_each(|_| drop(scope.spawn(work))));
        tally.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (outcome, count) in &self.outcomes {
            match outcome {
                Ok(text) => writeln!(out, "{count} ok {text}")?,
                Err(reason) => writeln!(out, "{count} failed {reason}")?,
            }
        }
        write!(out, "slowest_ms {}", self.slowest.as_millis())
    }
}
