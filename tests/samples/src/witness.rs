//! `witness`: a server that prints what the socket API shows it of each call of [`observe`](crate::observe).
//!
//! | port | protocol |
//! |---|---|
//! | PORT | a stream in which the client speaks first |
//! | PORT + 1 | the same after a greeting |
//! | 8080, 9102 | HTTP, with metrics at `/metrics` |
//!
//! A line has the call's ID and `key=value` fields, separated by tabs.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use crate::{
    observe::{GREETING, describe_end, payload, reset_on_close},
    servers::{self, Server},
};

const HTTP_PORTS: [u16; 2] = [8080, 9102];
/// The most bytes of one connection.
const MAXIMUM_READ_BYTES: u64 = 4 << 20;
/// The resolution of the time from SIGTERM to SIGKILL.
const TICK: Duration = Duration::from_millis(100);

/// Serves until SIGKILL. After SIGTERM it keeps printing the milliseconds since.
pub(crate) fn run(port: u16) -> Result<(), String> {
    let greeting_port = port.checked_add(1).ok_or("PORT is too high")?;
    let greet = |mut connection: &TcpStream| {
        connection.write_all(GREETING)?;
        stream(connection)
    };

    listen(port, Arc::new(stream))?;
    listen(greeting_port, Arc::new(greet))?;
    HTTP_PORTS.into_iter().try_for_each(|port| listen(port, Arc::new(http)))?;

    crate::wait_for_signal()?;
    let signalled = Instant::now();
    loop {
        println!("terminating\tmilliseconds={}", signalled.elapsed().as_millis());
        thread::sleep(TICK);
    }
}

fn listen(port: u16, server: Server) -> Result<(), String> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port));
    let listener = listener.map_err(|error| format!("cannot listen on port {port}: {error}"))?;

    thread::spawn(move || servers::accept(&listener, &server));
    Ok(())
}

/// Reads the line `ID CLOSE SIZE` and SIZE bytes, sends as many, and closes in the way that CLOSE names.
fn stream(mut connection: &TcpStream) -> io::Result<()> {
    let peer = connection.peer_addr()?.ip();
    let mut reader = BufReader::new(connection.take(MAXIMUM_READ_BYTES));
    let mut header = String::new();
    reader.read_line(&mut header)?;

    let [id, close, size] = Vec::from_iter(header.split_whitespace())[..] else {
        println!("unexpected\tpeer={peer}\tbytes={header:?}");
        return Ok(());
    };
    let size = size.parse().map_err(io::Error::other)?;
    let mut received = Vec::new();
    reader.by_ref().take(size).read_to_end(&mut received)?;

    let end = match close {
        "half" => {
            let end = describe_end(&mut reader);
            connection.write_all(&payload(size))?;
            end
        }
        "server" => {
            connection.write_all(&payload(size))?;
            "none"
        }
        "server-reset" => {
            connection.write_all(&payload(size))?;
            // A reset discards what the client has not read, so the client confirms first.
            reader.read_exact(&mut [0])?;
            reset_on_close(connection)?;
            "none"
        }
        "hold" => {
            println!("{id}\theld=true");
            describe_end(&mut reader)
        }
        _ => {
            connection.write_all(&payload(size))?;
            describe_end(&mut reader)
        }
    };

    println!("{id}\tpeer={peer}\treceived={}\tintact={}\tend={end}", received.len(), received == payload(size));
    Ok(())
}

/// Serves requests without a body. The parameter `id` names the call, and `status` chooses the response's status.
fn http(mut connection: &TcpStream) -> io::Result<()> {
    let peer = connection.peer_addr()?.ip();
    let mut lines = BufReader::new(connection.take(MAXIMUM_READ_BYTES)).lines().map_while(Result::ok);

    while let Some(request_line) = lines.next() {
        let headers =
            Vec::from_iter(lines.by_ref().take_while(|line| !line.is_empty()).map(|line| line.to_lowercase()));
        let target = request_line.split(' ').nth(1).unwrap_or_default();
        let parameter = |name| target.split(['?', '&']).find_map(|pair: &str| pair.strip_prefix(name));
        let accept = headers.iter().find_map(|line| line.strip_prefix("accept: ")).unwrap_or_default();

        if let Some(id) = parameter("id=") {
            let mut names = Vec::from_iter(headers.iter().filter_map(|line| line.split(':').next()));
            names.retain(|name| *name != "connection");
            names.sort_unstable();
            println!("{id}\tpeer={peer}\ttarget={target}\taccept={accept}\theaders={}", names.join(","));
        }

        let status = parameter("status=").unwrap_or("200");
        let (content_type, body) = if accept.contains("openmetrics") {
            let body = "# TYPE witness counter\nwitness_total 1 # {trace_id=\"a1\"} 1\n# EOF\n";
            ("application/openmetrics-text; version=1.0.0", body)
        } else {
            ("text/plain; version=0.0.4", "# TYPE witness_total counter\nwitness_total 1\n")
        };
        let length = body.len();
        let head = format!("HTTP/1.1 {status} Status\r\ncontent-type: {content_type}\r\ncontent-length: {length}");
        connection.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;

        if headers.iter().any(|line| line == "connection: close") {
            break;
        }
    }
    Ok(())
}
