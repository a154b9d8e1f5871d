//! An HTTP/1 client that sends arbitrary bytes to the echo servers. It shares no parser with the proxy.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpSocket;
use tokio::net::tcp::ReadHalf;
use tokio::time::timeout;

use super::grammar::Message;
use super::outcome::{Observations, Outcome, digest, latin1};

const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A message with this text is two requests.
const PIPELINED: &str = "GET /pipelined ";

type Reader<'a> = BufReader<ReadHalf<'a>>;

/// The request as a server parsed it.
#[derive(Deserialize)]
struct Report {
    method: String,
    target: String,
    headers: Vec<String>,
    trailers: Vec<String>,
    body: String,
}

pub(super) struct Response {
    pub(super) status: u16,
    head: Observations,
    pub(super) body: Vec<u8>,
}

/// Sends `message` on a new connection.
pub(super) async fn exchange(source: Ipv4Addr, address: SocketAddr, message: &Message) -> Outcome {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((source, 0).into()).expect("a loopback address");
    let mut stream = socket.connect(address).await.expect("the server listens");
    stream.set_nodelay(true).expect("a TCP socket");
    let (reader, mut writer) = stream.split();
    let send = async {
        writer.write_all(&message.bytes[..message.split]).await?;
        tokio::task::yield_now().await;
        writer.write_all(&message.bytes[message.split..]).await?;
        if message.half_closes { writer.shutdown().await } else { Ok(()) }
    };
    // A server may respond and close before it has read everything, so a failed write decides nothing.
    let exchange = async { tokio::join!(send, receive(BufReader::new(reader), message)).1 };
    match timeout(EXCHANGE_TIMEOUT, exchange).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => Outcome::Broken(error.to_string()),
        Err(_) => Outcome::Broken("timeout".to_owned()),
    }
}

/// Compares the request line that the application got with the one that was sent, for a request that the server refuses
/// without the proxies.
pub(super) fn changed_request_line(message: &Message, proxied: &Outcome) -> Vec<String> {
    let Outcome::Accepted(observed) = proxied else { return Vec::new() };
    let text = latin1(&message.bytes);
    let mut words = text.split_ascii_whitespace();
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let sent = [("method", method), ("path", target.split('?').next().unwrap_or_default())];
    let changed =
        sent.into_iter().filter_map(|(name, sent)| Some((name, sent, observed.get(name).filter(|it| *it != sent)?)));
    changed.map(|(name, sent, got)| format!("{name}: {sent:?} -> {got:?}")).collect()
}

async fn receive(mut reader: Reader<'_>, message: &Message) -> io::Result<Outcome> {
    let is_head = message.bytes.trim_ascii_start().starts_with(b"HEAD ");
    let Response { status, head: mut observed, body } = read_response(&mut reader, is_head).await?;
    if observed.get("response header x-echo").is_none() {
        // A gRPC call gets the cause of a refusal in a header.
        let cause = observed.get("response header grpc-message").map_or_else(|| latin1(&body), str::to_owned);
        return Ok(Outcome::Refused { status, body: cause });
    }
    observed.add("status", &status.to_string());
    if let Some(end) = body.iter().position(|byte| *byte == b'\n') {
        serde_json::from_slice::<Report>(&body[..end])?.record(&mut observed);
        observed.add("response body", &digest(&body[end..]));
    }
    if latin1(&message.bytes).contains(PIPELINED) {
        let second = read_response(&mut reader, false).await;
        let is_served = second.is_ok_and(|it| latin1(&it.body).contains("\"/pipelined\""));
        observed.add("pipelined request", if is_served { "served" } else { "not served" });
    }
    Ok(Outcome::Accepted(observed))
}

impl Report {
    fn record(&self, observed: &mut Observations) {
        observed.add("method", &self.method);
        for (name, part) in ["path", "query"].into_iter().zip(self.target.splitn(2, '?')) {
            observed.add(name, part);
        }
        for (section, fields) in [("header", &self.headers), ("trailer", &self.trailers)] {
            for field in fields.chunks(2) {
                observed.add(&format!("{section} {}", field[0]), &field[1]);
            }
        }
        observed.add("body", &self.body);
    }
}

/// Reads a final response, after any interim ones.
pub(super) async fn read_response(reader: &mut Reader<'_>, is_head: bool) -> io::Result<Response> {
    loop {
        let line = read_line(reader).await?;
        let status = line.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse::<u16>().ok());
        let status = status.ok_or_else(|| io::Error::other("no status line"))?;
        let head = read_fields(reader).await?;
        if status < 200 {
            continue;
        }
        let mut body = Vec::new();
        match (head.get("response header transfer-encoding"), head.get("response header content-length")) {
            _ if is_head || matches!(status, 204 | 304) => {}
            (Some(_), _) => read_chunks(reader, &mut body).await?,
            (None, Some(length)) => read_exactly(reader, length.parse().map_err(io::Error::other)?, &mut body).await?,
            (None, None) => drop(reader.read_to_end(&mut body).await?),
        }
        return Ok(Response { status, head, body });
    }
}

async fn read_fields(reader: &mut Reader<'_>) -> io::Result<Observations> {
    let mut fields = Observations::default();
    while let Some((name, value)) = read_line(reader).await?.split_once(':') {
        fields.add(&format!("response header {name}"), value.trim());
    }
    Ok(fields)
}

async fn read_chunks(reader: &mut Reader<'_>, body: &mut Vec<u8>) -> io::Result<()> {
    loop {
        match usize::from_str_radix(&read_line(reader).await?, 16).map_err(io::Error::other)? {
            0 => return read_fields(reader).await.map(drop),
            length => read_exactly(reader, length, body).await?,
        }
        read_line(reader).await?;
    }
}

async fn read_exactly(reader: &mut Reader<'_>, length: usize, body: &mut Vec<u8>) -> io::Result<()> {
    let start = body.len();
    body.resize(start + length, 0);
    reader.read_exact(&mut body[start..]).await.map(drop)
}

async fn read_line(reader: &mut Reader<'_>) -> io::Result<String> {
    let mut line = Vec::new();
    reader.read_until(b'\n', &mut line).await?;
    line.strip_suffix(b"\r\n").map(latin1).ok_or_else(|| io::Error::other("closed"))
}
