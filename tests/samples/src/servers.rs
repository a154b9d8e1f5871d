//! The behaviours that accept connections.

use std::{
    env,
    io::{self, BufRead, BufReader, Read},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{
    client::Target,
    http::{self, Body, Reply, Request},
};

/// Connections served at once; further ones are closed, so that a flood cannot use up memory.
const MAXIMUM_CONNECTIONS: usize = 512;
/// Bytes that the database reads from one connection.
const MAXIMUM_READ_BYTES: u64 = 1 << 20;
/// How often `/stream` sends a line.
const STREAM_INTERVAL: Duration = Duration::from_millis(50);

/// Serves one connection.
pub(crate) type Server = Arc<dyn Fn(&TcpStream) -> io::Result<()> + Send + Sync>;

/// Serves connections forever, one thread each.
pub(crate) fn accept(listener: &TcpListener, server: &Server) {
    let open = Arc::new(AtomicUsize::new(0));
    for connection in listener.incoming() {
        let Ok(connection) = connection else { continue };
        if open.fetch_add(1, Ordering::Relaxed) >= MAXIMUM_CONNECTIONS {
            open.fetch_sub(1, Ordering::Relaxed);
            continue;
        }
        let (server, open) = (Arc::clone(server), Arc::clone(&open));
        thread::spawn(move || {
            // An error means that the peer disconnected.
            let _ = server(&connection);
            open.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

/// Adds `/healthz` and simulated faults to a handler. During `warm_up` and after `/control/unready`, every request gets
/// 503. After `/control/fail`, all but `/healthz` do. `/control/recover` ends both.
pub(crate) fn http(warm_up: Duration, handler: impl Fn(Request) -> Reply + Send + Sync + 'static) -> Server {
    let (started, is_unready, is_failing) = (Instant::now(), AtomicBool::new(false), AtomicBool::new(false));
    let handle = move |request: Request| match request.path.as_str() {
        path @ ("/control/unready" | "/control/fail" | "/control/recover") => {
            is_unready.store(path.ends_with("unready"), Ordering::Relaxed);
            is_failing.store(path.ends_with("fail"), Ordering::Relaxed);
            Reply::text(200, "ok\n".to_owned())
        }
        _ if started.elapsed() < warm_up || is_unready.load(Ordering::Relaxed) => {
            Reply::text(503, format!("{} is not ready\n", pod()))
        }
        "/healthz" => Reply::text(200, "ok\n".to_owned()),
        _ if is_failing.load(Ordering::Relaxed) => Reply::text(503, format!("{} is failing\n", pod())),
        _ => handler(request),
    };
    Arc::new(move |connection| http::serve(connection, &handle))
}

/// Returns the pod name from the environment, falling back to the host name.
pub(crate) fn pod() -> String {
    env::var("POD_NAME").or_else(|_| env::var("HOSTNAME")).unwrap_or_else(|_| "this machine".to_owned())
}

/// `api`: identifies itself and echoes POST bodies.
pub(crate) fn api(request: Request) -> Reply {
    match (request.method.as_str(), request.path.as_str()) {
        (_, "/stream") => Reply::stream(|out| {
            for line in 0_u64.. {
                http::send(out, format!("{line}\n").as_bytes())?;
                thread::sleep(STREAM_INTERVAL);
            }
            Ok(())
        }),
        ("POST", _) => Reply { status: 200, body: Body::Bytes(request.body) },
        ("GET", "/") | (_, "/items") => Reply::text(200, format!("api on {}\n", pod())),
        (method, path) => Reply::text(404, format!("api has no {method} {path}\n")),
    }
}

/// `web`: identifies itself and proxies everything under `/api` to its upstream.
pub(crate) fn web(request: &Request, upstream: SocketAddr) -> Reply {
    if let Some(rest) = request.path.strip_prefix("/api") {
        let path = if rest.is_empty() { "/" } else { rest };
        return relay(request, path, upstream).unwrap_or_else(|error| {
            Reply::text(502, format!("web could not reach api through {upstream}: {error}\n"))
        });
    }
    match request.path.as_str() {
        "/" => Reply::text(200, format!("web on {}\n", pod())),
        path => Reply::text(404, format!("web has no {path}\n")),
    }
}

/// Uses a new connection per request, so that each request reflects the current intentions.
fn relay(request: &Request, path: &str, upstream: SocketAddr) -> io::Result<Reply> {
    let connection = http::connect(upstream)?;
    if path == "/stream" {
        let mut response = http::begin(connection, &request.method, path, &[], &request.body)?;
        let status = response.status;
        return Ok(Reply { status, ..Reply::stream(move |out| io::copy(&mut response.rest, out).map(drop)) });
    }
    let response = http::begin(connection, &request.method, path, &[("connection", "close")], &request.body)?;
    Ok(Reply { status: response.status, body: Body::Bytes(response.into_body()?) })
}

/// `shop`: passes the request's body to each dependency, and responds with the tree of calls.
pub(crate) fn shop(request: &Request, name: &str, dependencies: &[Target]) -> Reply {
    let body = String::from_utf8_lossy(&request.body);
    let mut tree = format!("{name} on {}\n", pod());
    for target in dependencies {
        let text = target.call("POST", &body).unwrap_or_else(|reason| format!("{} FAILED: {reason}", target.host));
        tree.extend(text.lines().map(|line| format!("  {line}\n")));
    }
    Reply::text(200, tree)
}

/// `db`: a TCP protocol in which the server speaks first, as in MySQL. It greets, then echoes each line.
pub(crate) fn db(mut connection: &TcpStream) -> io::Result<()> {
    http::send(&mut connection, format!("db on {}\n", pod()).as_bytes())?;
    for line in BufReader::new(connection.take(MAXIMUM_READ_BYTES)).lines() {
        http::send(&mut connection, format!("{}\n", line?).as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::client::Load;

    fn start(server: Server) -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let address = listener.local_addr().expect("its address");
        thread::spawn(move || accept(&listener, &server));
        address
    }

    fn start_http(handler: impl Fn(Request) -> Reply + Send + Sync + 'static) -> SocketAddr {
        start(http(Duration::ZERO, handler))
    }

    fn call(address: SocketAddr, method: &str, path: &str, body: &str) -> Result<String, String> {
        format!("http://{address}{path}").parse::<Target>()?.call(method, body)
    }

    fn closed_port() -> SocketAddr {
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port").local_addr().expect("its address")
    }

    #[test]
    fn web_forwards_upstream_status_and_body() {
        let api_address = start_http(api);
        let web_address = start_http(move |request| web(&request, api_address));
        assert!(call(web_address, "GET", "/", "").unwrap().starts_with("web on "));
        assert!(call(web_address, "GET", "/api", "").unwrap().starts_with("api on "));
        assert_eq!(call(web_address, "POST", "/api", "marker").unwrap(), "marker");
        assert!(call(web_address, "GET", "/api/nothing", "").unwrap_err().starts_with("status 404"));
        assert_eq!(call(web_address, "GET", "/healthz", "").unwrap(), "ok");
    }

    #[test]
    fn web_returns_502_with_address_when_upstream_is_down() {
        let closed_port = closed_port();
        let error = call(start_http(move |request| web(&request, closed_port)), "GET", "/api", "").unwrap_err();
        assert!(error.starts_with("status 502") && error.contains(&closed_port.to_string()), "{error}");
    }

    #[test]
    fn shop_reports_each_dependency() {
        let urls = [format!("tcp://{}", start(Arc::new(db))), format!("http://{}", closed_port())];
        let dependencies = urls.map(|url| url.parse().unwrap());
        let tree =
            call(start_http(move |request| shop(&request, "orders", &dependencies)), "POST", "/", "row").unwrap();
        let starts: Vec<&str> = tree.lines().map(|line| &line[..7]).collect();
        assert_eq!(starts, ["orders ", "  db on", "  127.0"], "{tree}");
    }

    #[test]
    fn load_counts_successes_and_failures() {
        let address = start_http(api);
        let load = Load { target: format!("http://{address}").parse().unwrap(), rate: 1000, count: 40, reuse: 2 };
        for (control, expected) in [("fail", "40 failed status 503"), ("recover", "40 ok api on ")] {
            call(address, "GET", &format!("/control/{control}"), "").unwrap();
            let tally = load.run(&AtomicBool::new(false)).to_string();
            assert!(tally.starts_with(expected), "{tally}");
        }
    }
}
