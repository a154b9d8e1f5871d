//! A minimal DNS client that encodes its own queries.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Connect and read timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The type of SRV records.
const SRV: u16 = 33;

/// The ports in the SRV records of `name`. Uses TCP so that the response is not truncated.
///
/// # Errors
/// The query fails or the response is malformed.
pub fn srv_ports(server: SocketAddr, name: &str) -> io::Result<Vec<u16>> {
    let mut query = vec![0x12, 0x34, 0x01, 0x00, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).map_err(io::Error::other)?);
        query.extend_from_slice(label.as_bytes());
    }
    query.extend_from_slice(&[0, 0, 33, 0, 1]);
    let mut stream = TcpStream::connect_timeout(&server, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &query].concat())?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response)?;
    ports(&query, &response).ok_or_else(|| io::Error::other("the response is not a DNS message"))
}

fn ports(query: &[u8], response: &[u8]) -> Option<Vec<u16>> {
    let number = |at: usize| Some(u16::from_be_bytes([*response.get(at)?, *response.get(at + 1)?]));
    let (mut at, mut ports) = (query.len(), Vec::new());
    for _ in 0..number(6)? {
        // A name is labels, or ends early in a pointer of two bytes.
        while !matches!(response.get(at)?, 0 | 0xc0..) {
            at += 1 + usize::from(response[at]);
        }
        at += if response[at] == 0 { 1 } else { 2 };
        let (kind, data_length) = (number(at)?, usize::from(number(at + 8)?));
        at += 10;
        if kind == SRV {
            ports.push(number(at + 4)?);
        }
        at += data_length;
    }
    Some(ports)
}
