//! `observe`: calls a [`witness`](crate::witness), and prints what the socket API shows the client.
//!
//! A call is `ID HOST:PORT stream|greeting CLOSE SIZE`, or `ID HOST:PORT http TARGET ACCEPT`.
//! CLOSE is `client`, `server`, `half`, `client-reset`, `server-reset` or `hold`.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, TcpStream, ToSocketAddrs},
    thread,
    time::Duration,
};

use socket2::SockRef;

pub(crate) const GREETING: &[u8] = b"hello\n";
/// The limit of a connect, and of a read.
const TIMEOUT: Duration = Duration::from_secs(4);
/// The limit of a connection that only the server is to close.
const HOLD_TIMEOUT: Duration = Duration::from_secs(90);

/// Makes all calls at once.
pub(crate) fn run<'a>(calls: impl Iterator<Item = &'a str>) {
    thread::scope(|scope| {
        for call in calls {
            scope.spawn(|| match Vec::from_iter(call.split(' '))[..] {
                [id, address, protocol, first, second] => {
                    println!("{id}\t{}", observe(id, address, protocol, [first, second]));
                }
                _ => eprintln!("sample: a call has five words"),
            });
        }
    });
}

#[expect(clippy::disallowed_methods, reason = "the samples resolve names as ordinary applications do")]
fn observe(id: &str, address: &str, protocol: &str, [first, second]: [&str; 2]) -> String {
    let Some(resolved) = address.to_socket_addrs().ok().and_then(|mut addresses| addresses.next()) else {
        return "connect=unresolved".to_owned();
    };
    let connection = match TcpStream::connect_timeout(&resolved, TIMEOUT) {
        Ok(connection) => connection,
        // The peer accepted the connection, and reset it before this thread looked at the socket.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => return "connect=ok\tfailure=reset".to_owned(),
        Err(error) => return format!("connect={}", describe(&error)),
    };

    let exchange = connection.set_read_timeout(Some(TIMEOUT)).and_then(|()| match protocol {
        "http" => request(&connection, address, first, second),
        _ => stream(&connection, id, protocol == "greeting", first, second.parse().map_err(io::Error::other)?),
    });
    format!("connect=ok\t{}", exchange.unwrap_or_else(|error| format!("failure={}", describe(&error))))
}

fn stream(mut connection: &TcpStream, id: &str, is_greeted: bool, close: &str, size: u64) -> io::Result<String> {
    if is_greeted {
        connection.read_exact(&mut [0; GREETING.len()])?;
    }

    connection.write_all(&[format!("{id} {close} {size}\n").into_bytes(), payload(size)].concat())?;
    match close {
        "half" => connection.shutdown(Shutdown::Write)?,
        "hold" => connection.set_read_timeout(Some(HOLD_TIMEOUT))?,
        _ => {}
    }

    let expected = payload(size);
    let mut reply = vec![0; expected.len()];
    connection.read_exact(&mut reply)?;

    let end = match close {
        "client" => "none",
        "client-reset" => reset_on_close(connection).map(|()| "none")?,
        "server-reset" => connection.write_all(b"!").map(|()| describe_end(&mut connection))?,
        _ => describe_end(&mut connection),
    };
    Ok(format!("intact={}\tend={end}", reply == expected))
}

fn request(mut connection: &TcpStream, host: &str, target: &str, accept: &str) -> io::Result<String> {
    let head = format!("GET {target} HTTP/1.1\r\nhost: {host}\r\naccept: {accept}\r\nconnection: close\r\n\r\n");
    connection.write_all(head.as_bytes())?;

    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    let status = response.split(' ').nth(1).ok_or(ErrorKind::UnexpectedEof)?;

    let header = |name| response.lines().find_map(|line| line.to_lowercase().strip_prefix(name).map(str::to_owned));
    let content_type = header("content-type: ").unwrap_or_default();
    let format = content_type.split(';').next().unwrap_or_default();
    let sample = response.lines().find(|line| line.starts_with("witness_total")).unwrap_or_default();
    Ok(format!("status={status}\tformat={format}\tsample={sample}"))
}

/// Bytes in which a lost or repeated piece shows.
pub(crate) fn payload(size: u64) -> Vec<u8> {
    (0..=250).cycle().take(usize::try_from(size).unwrap_or_default()).collect()
}

pub(crate) fn reset_on_close(connection: &TcpStream) -> io::Result<()> {
    SockRef::from(connection).set_linger(Some(Duration::ZERO))
}

/// Waits for the peer to close, and returns how it did.
pub(crate) fn describe_end(reader: &mut impl Read) -> &'static str {
    match reader.read(&mut [0]) {
        Ok(0) => "eof",
        Ok(_) => "more-bytes",
        Err(error) => describe(&error),
    }
}

fn describe(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ConnectionRefused => "refused",
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::NotConnected => "reset",
        ErrorKind::TimedOut | ErrorKind::WouldBlock => "timeout",
        ErrorKind::UnexpectedEof => "eof",
        _ => "other",
    }
}
