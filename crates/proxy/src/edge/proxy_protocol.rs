//! The header of HAProxy's PROXY protocol, versions 1 and 2, by which a load balancer passes on a client's address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

const V1_PREFIX: &[u8] = b"PROXY ";
/// The longest line of version 1, with its CRLF.
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// Why a connection has no valid header.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyHeaderError {
    #[error("the connection ended within its PROXY protocol header: {0}")]
    Io(#[from] io::Error),
    #[error("the connection has no PROXY protocol header; enable it at the load balancer, or unset proxyProtocol")]
    Missing,
    #[error("the PROXY protocol header is malformed")]
    Malformed,
}

/// Whether a connection begins with a header. Consumes nothing.
pub(super) async fn is_next(socket: &TcpStream) -> Result<bool, ProxyHeaderError> {
    let mut start = [0; V2_SIGNATURE.len()];
    loop {
        let length = socket.peek(&mut start).await?;
        let agrees =
            |prefix: &&[u8]| length > 0 && prefix.iter().zip(&start[..length]).all(|(one, other)| one == other);
        match [V1_PREFIX, &V2_SIGNATURE].into_iter().find(agrees) {
            // Peeked bytes keep the socket readable, so no event announces the rest.
            Some(prefix) if length < prefix.len() => sleep(Duration::from_millis(100)).await,
            prefix => return Ok(prefix.is_some()),
        }
    }
}

/// Consumes the header and nothing else. Returns the client's address, or `None` if the header names none, as in the
/// load balancer's own health checks.
pub(super) async fn read(io: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    // No header of either version is shorter.
    let mut start = [0; V2_SIGNATURE.len()];
    io.read_exact(&mut start).await?;
    if start == V2_SIGNATURE {
        return read_v2(io).await;
    }
    if !start.starts_with(V1_PREFIX) {
        return Err(ProxyHeaderError::Missing);
    }
    let mut line = start.to_vec();
    io.take((V1_BYTES_MAX - start.len()) as u64).read_until(b'\n', &mut line).await?;
    parse_v1(&line[V1_PREFIX.len()..]).ok_or(ProxyHeaderError::Malformed)
}

fn parse_v1(line: &[u8]) -> Option<Option<SocketAddr>> {
    let fields: Vec<&str> = str::from_utf8(line).ok()?.strip_suffix("\r\n")?.split(' ').collect();
    let (family, source, destination, source_port, destination_port) = match fields[..] {
        ["UNKNOWN", ..] => return Some(None),
        [family, source, destination, source_port, destination_port] => {
            (family, source, destination, source_port, destination_port)
        }
        _ => return None,
    };
    let address = |ip: &str, port: &str| {
        let ip = match family {
            "TCP4" => IpAddr::V4(ip.parse().ok()?),
            "TCP6" => IpAddr::V6(ip.parse().ok()?),
            _ => return None,
        };
        let is_decimal = port.bytes().all(|it| it.is_ascii_digit());
        Some(SocketAddr::new(ip, port.parse().ok().filter(|_| is_decimal)?))
    };
    address(destination, destination_port).and(address(source, source_port)).map(Some)
}

async fn read_v2(io: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<SocketAddr>, ProxyHeaderError> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    const TCP4: u8 = 0x11;
    const TCP6: u8 = 0x21;
    let (command, family, length) = (io.read_u8().await?, io.read_u8().await?, io.read_u16().await?);
    let mut rest = io.take(length.into());
    let ip: Option<IpAddr> = match (command, family, length) {
        (PROXY, TCP4, 12..) => Some(Ipv4Addr::from([rest.read_u32().await?, rest.read_u32().await?][0]).into()),
        (PROXY, TCP6, 36..) => Some(Ipv6Addr::from([rest.read_u128().await?, rest.read_u128().await?][0]).into()),
        // Unspecified, UDP and Unix sockets.
        (LOCAL, ..) | (PROXY, 0x00 | 0x12 | 0x22 | 0x31 | 0x32, _) => None,
        _ => return Err(ProxyHeaderError::Malformed),
    };
    let source = match ip {
        Some(ip) => Some(SocketAddr::new(ip, rest.read_u16().await?)),
        None => None,
    };
    // The destination port and the extensions are skipped without being held.
    while rest.limit() > 0 {
        match rest.fill_buf().await?.len() {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            count => rest.consume(count),
        }
    }
    Ok(source)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lictor_fuzz::{Target, outcome};
    use tokio::io::BufReader;

    use super::*;

    const IPV4: [u8; 12] = [192, 0, 2, 7, 192, 0, 2, 1, 0x30, 0x39, 1, 187];

    fn v2(command: u8, family: u8, payload: &[u8]) -> Vec<u8> {
        [&V2_SIGNATURE[..], &[command, family], &(payload.len() as u16).to_be_bytes(), payload].concat()
    }

    /// The address and the bytes after the header, if `bytes` arrive in pieces of `size`.
    fn parsed(bytes: &[u8], size: usize) -> Option<(Option<SocketAddr>, Vec<u8>)> {
        let reading = async {
            let (mut io, mut rest) = (BufReader::with_capacity(size, bytes), Vec::new());
            let source = read(&mut io).await.ok()?;
            io.read_to_end(&mut rest).await.unwrap();
            Some((source, rest))
        };
        reading.now_or_never().unwrap()
    }

    #[test]
    fn valid_header_yields_the_source_and_leaves_what_follows() {
        let source: Ipv6Addr = "2001:db8::7".parse().unwrap();
        let ipv6 = [&source.octets()[..], &[1; 16], &[0x30, 0x39, 1, 187]].concat();
        for (header, expected) in [
            (b"PROXY TCP4 192.0.2.7 192.0.2.1 12345 443\r\n".to_vec(), Some("192.0.2.7:12345")),
            (b"PROXY TCP6 2001:db8::7 ::1 12345 443\r\n".to_vec(), Some("[2001:db8::7]:12345")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (b"PROXY UNKNOWN ::1 ::1 1 2\r\n".to_vec(), None),
            (v2(0x21, 0x11, &IPV4), Some("192.0.2.7:12345")),
            (v2(0x21, 0x11, &[&IPV4[..], &[0xea, 0, 2, 1, 2]].concat()), Some("192.0.2.7:12345")),
            (v2(0x21, 0x21, &ipv6), Some("[2001:db8::7]:12345")),
            (v2(0x20, 0x11, &IPV4), None),
            (v2(0x20, 0x00, &[]), None),
            (v2(0x21, 0x31, &[0; 216]), None),
        ] {
            let expected = Some((expected.map(|it| it.parse().unwrap()), b"GET\n".to_vec()));
            for size in [1, 4096] {
                assert_eq!(parsed(&[&header[..], b"GET\n"].concat(), size), expected, "{}", header.escape_ascii());
            }
        }
    }

    #[test]
    fn missing_malformed_or_truncated_header_is_refused() {
        for header in [
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.7 192.0.2.1 12345 443\n".to_vec(),
            b"PROXY TCP4 192.0.2.7 192.0.2.1 12345\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.7 192.0.2.1 +1 443\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.7 192.0.2.1 1 65536\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.07 192.0.2.1 1 443\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 1 443\r\n".to_vec(),
            format!("PROXY UNKNOWN {}\r\n", "a".repeat(92)).into_bytes(),
            v2(0x11, 0x11, &IPV4),
            v2(0x21, 0x41, &IPV4),
            v2(0x21, 0x21, &IPV4),
            v2(0x21, 0x11, &IPV4)[..27].to_vec(),
        ] {
            assert_eq!(parsed(&header, 4096), None, "{}", header.escape_ascii());
        }
    }

    #[test]
    fn fuzz_result_depends_only_on_the_header() {
        let seeds = vec![b"PROXY TCP4 192.0.2.7 192.0.2.1 12345 443\r\nGET".to_vec(), v2(0x21, 0x11, &IPV4)];
        let words: &[&[u8]] = &[&V2_SIGNATURE, b"PROXY ", b"UNKNOWN", b"TCP6", b"::", b" ", b"\r\n", b"\x21", b"\x20"];
        Target { name: "proxy-protocol", seeds, words, cases: 5000 }.run(|bytes| {
            let result = parsed(bytes, 4096);
            assert_eq!(parsed(bytes, 3), result);
            if let Some((source, rest)) = &result {
                let header = bytes.strip_suffix(&rest[..]).unwrap();
                assert_eq!(parsed(header, 4096), Some((*source, Vec::new())));
                assert_eq!(parsed(&header[..header.len() - 1], 4096), None);
            }
            outcome(result.map(|(source, _)| (bytes[0], source.map(|it| it.is_ipv4()))))
        });
    }
}
