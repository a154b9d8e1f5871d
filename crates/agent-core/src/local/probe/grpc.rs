//! Checks over HTTP/2: gRPC's health service (`grpc.health.v1.Health/Check`), and a bare ping.
//!
//! The request and response each have one field in a stable format, so they are encoded by hand.

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, RecvStream};
use http::{HeaderMap, Request};
use lictor_config::registration::target::split_host_port;
use lictor_runtime::Stream;
use lictor_types::CheckStatus;
use percent_encoding::percent_decode_str;

use super::Finding;
use super::connect::{Dialler, ProxyPort, Tls, reach, reach_proxy};

/// Path of the gRPC health check method.
pub(in crate::local) const HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";
/// Maximum response size, in bytes.
const RESPONSE_BYTES_MAX: usize = 4096;
/// Size of a gRPC frame header: the compression flag and the length.
const FRAME_HEAD_BYTES: usize = 5;
/// Protobuf tag of the request's `service` string.
const SERVICE_TAG: u8 = 0x0a;
/// Protobuf tag of the response's `status` enum.
const STATUS_TAG: u8 = 0x08;
/// The `SERVING` status.
const SERVING: u64 = 1;

/// A gRPC health check.
#[derive(Clone, Debug)]
pub(in crate::local) struct GrpcProbe {
    /// The target as configured.
    pub(super) written: String,
    address: String,
    service: String,
    tls: Option<Tls>,
    pub(super) proxy: Option<ProxyPort>,
}

/// An HTTP/2 ping check.
#[derive(Clone, Debug)]
pub(in crate::local) struct PingProbe {
    /// `host:port`.
    pub(super) address: String,
    pub(super) tls: Option<Tls>,
}

impl GrpcProbe {
    pub(super) fn of(written: &str, tls: Option<Tls>) -> Self {
        let (address, service) = written.split_once('/').unwrap_or((written, ""));
        Self { written: written.into(), address: address.into(), service: service.into(), tls, proxy: None }
    }

    pub(super) async fn run(&self, dialler: &Dialler) -> Result<Finding, String> {
        let failed = |problem: String| format!("gRPC check {}: {problem}", self.written);
        let (host, port) = split_host_port("GRPC", &self.address)?;
        let stream = match reach_proxy(self.proxy.as_ref(), dialler).await {
            Some(stream) => stream,
            None => reach(&host, port, self.tls.as_ref(), true, dialler).await.map_err(failed)?,
        };
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let status = over(stream, async |sender| self.check_health(sender, scheme).await).await.map_err(failed)?;
        match status {
            SERVING => Ok((CheckStatus::Passing, format!("gRPC check {}: success", self.written))),
            0 => Err(failed("serving status: UNKNOWN".into())),
            2 => Err(failed("serving status: NOT_SERVING".into())),
            3 => Err(failed("serving status: SERVICE_UNKNOWN".into())),
            other => Err(failed(format!("serving status: {other}"))),
        }
    }

    async fn check_health(&self, mut sender: SendRequest<Bytes>, scheme: &str) -> Result<u64, String> {
        let request = Request::post(format!("{scheme}://{}{HEALTH_PATH}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "Consul Health Check")
            .body(())
            .map_err(|error| error.to_string())?;
        let (response, mut body) = sender.send_request(request, false).map_err(|error| error.to_string())?;
        body.send_data(framed(&self.service), true).map_err(|error| error.to_string())?;
        let response = response.await.map_err(|error| error.to_string())?;
        if response.status() != http::StatusCode::OK {
            return Err(format!("the target returned HTTP {}: it is not a gRPC server", response.status()));
        }
        refused(response.headers())?;
        let mut body = response.into_body();
        let message = collect(&mut body).await?;
        if let Some(trailers) = body.trailers().await.map_err(|error| error.to_string())? {
            refused(&trailers)?;
        }
        status_of(&message).ok_or_else(|| "the response is not a health status".into())
    }
}

impl PingProbe {
    pub(super) async fn run(&self, dialler: &Dialler) -> Result<Finding, String> {
        let failed = |problem: String| format!("Failed to send ping to {}: {problem}", self.address);
        let (host, port) = split_host_port("H2PING", &self.address)?;
        let stream = reach(&host, port, self.tls.as_ref(), true, dialler).await.map_err(failed)?;
        let (_sender, mut connection) =
            h2::client::handshake(stream).await.map_err(|error| failed(error.to_string()))?;
        let mut pings = connection.ping_pong().ok_or_else(|| failed("the connection does not support pings".into()))?;
        tokio::select! {
            pong = pings.ping(Ping::opaque()) => pong.map_err(|error| failed(error.to_string()))?,
            ended = connection => return Err(failed(match ended {
                Ok(()) => "the target closed the connection".into(),
                Err(error) => error.to_string(),
            })),
        };
        Ok((CheckStatus::Passing, "HTTP2 ping was successful".into()))
    }
}

/// Runs `exchange` while driving the connection in the same task, so that no task is leaked.
async fn over<T>(
    stream: Stream,
    exchange: impl AsyncFnOnce(SendRequest<Bytes>) -> Result<T, String>,
) -> Result<T, String> {
    let (sender, connection) = h2::client::handshake(stream).await.map_err(|error| error.to_string())?;
    let mut exchange = std::pin::pin!(exchange(sender));
    tokio::select! {
        done = &mut exchange => done,
        ended = connection => match ended {
            Err(error) => Err(error.to_string()),
            Ok(()) => exchange.await,
        },
    }
}

/// Encodes a health request for `service`, or for the entire server if it is empty.
fn framed(service: &str) -> Bytes {
    let mut message = Vec::new();
    if !service.is_empty() {
        message.push(SERVICE_TAG);
        let mut length = service.len();
        while length >= 0x80 {
            message.push((length & 0x7f) as u8 | 0x80);
            length >>= 7;
        }
        message.push(length as u8);
        message.extend_from_slice(service.as_bytes());
    }
    let mut frame = vec![0];
    frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
    frame.append(&mut message);
    frame.into()
}

async fn collect(body: &mut RecvStream) -> Result<Vec<u8>, String> {
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(|error| error.to_string())?;
        if message.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes"));
        }
        message.extend_from_slice(&data);
        body.flow_control().release_capacity(data.len()).map_err(|error| error.to_string())?;
    }
    Ok(message)
}

/// Converts a non-zero `grpc-status` into an error.
fn refused(headers: &HeaderMap) -> Result<(), String> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match text("grpc-status") {
        "" | "0" => Ok(()),
        code => Err(format!("code {code}: {}", percent_decode_str(text("grpc-message")).decode_utf8_lossy())),
    }
}

/// Decodes the status from a framed response. The field is omitted when it is 0.
fn status_of(framed: &[u8]) -> Option<u64> {
    let (head, message) = framed.split_at_checked(FRAME_HEAD_BYTES)?;
    let length = u32::from_be_bytes(head[1..].try_into().ok()?) as usize;
    if head[0] != 0 || message.len() != length {
        return None;
    }
    match message {
        [] => Some(0),
        [STATUS_TAG, number] if *number < 0x80 => Some(u64::from(*number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use lictor_config::{CheckDefinition, Programs};
    use lictor_identity::{KeyedChain, ServerCa, ServerCertificateRequest, SpokenTls};
    use lictor_runtime::{Clock, SystemClock, Tasks};
    use tokio::net::TcpListener;

    use super::super::Probe;
    use super::*;

    /// Starts a health service that returns this message or gRPC status code.
    async fn server(tasks: &Tasks, reply: Result<&'static [u8], &'static str>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tasks.spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                let response = http::Response::builder().header("content-type", "application/grpc").body(()).unwrap();
                let mut body = respond.send_response(response, false).unwrap();
                let mut trailers = HeaderMap::new();
                let code = match reply {
                    Ok(message) => {
                        body.send_data(Bytes::from_static(message), false).unwrap();
                        "0"
                    }
                    Err(code) => code,
                };
                trailers.insert("grpc-status", code.parse().unwrap());
                trailers.insert("grpc-message", "unknown service: 100%25 na%C3%AFve".parse().unwrap());
                body.send_trailers(trailers).unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn grpc_health_response_sets_status() {
        let (tasks, dialler) = (Tasks::new(), Dialler::loopback_only());
        for (response, expected) in [
            (Ok(&[0, 0, 0, 0, 2, 8, 1][..]), Ok("success")),
            (Ok(&[0, 0, 0, 0, 2, 8, 2]), Err("NOT_SERVING")),
            (Ok(&[0, 0, 0, 0, 0]), Err("UNKNOWN")),
            (Ok(&[0, 0, 0, 0, 9, 8, 1]), Err("not a health status")),
            (Err("5"), Err("code 5: unknown service: 100% naïve")),
        ] {
            let probe = GrpcProbe::of(&format!("{}/web", server(&tasks, response).await), None);
            match (probe.run(&dialler).await, expected) {
                (Ok((CheckStatus::Passing, output)), Ok(part)) | (Err(output), Err(part)) => {
                    assert!(output.contains(part), "{output}");
                }
                (finding, expected) => panic!("{finding:?} instead of {expected:?}"),
            }
        }
        tasks.cancel();
    }

    /// Starts a TLS server that serves HTTP/2 to clients that negotiate it.
    async fn secured(tasks: &Tasks) -> String {
        let now = SystemClock.now();
        let ca = ServerCa::create("dc1", "consul", now).unwrap();
        let signed = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now).unwrap();
        let chain = KeyedChain::from_pem(&signed.chain_pem, &signed.key_pem).unwrap();
        let tls = lictor_identity::Tls::new(Arc::new(SystemClock));
        let tls = tls.https_server(&chain, None, &SpokenTls::default()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tasks.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = tokio_rustls::TlsAcceptor::from(Arc::clone(&tls)).accept(stream).await else {
                    continue;
                };
                if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
                    continue;
                }
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    let head = http::Response::builder().header("grpc-status", "0").body(()).unwrap();
                    let mut body = respond.send_response(head, false).unwrap();
                    body.send_data(Bytes::from_static(&[0, 0, 0, 0, 2, STATUS_TAG, 1]), true).unwrap();
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn tcp_grpc_and_ping_checks_use_tls_when_configured() {
        let (tasks, dialler) = (Tasks::new(), Dialler::loopback_only());
        let address = secured(&tasks).await;
        for (trusts_anybody, expected) in [(true, CheckStatus::Passing), (false, CheckStatus::Critical)] {
            let of = |kind: &str, key: &str| {
                serde_json::json!({"Name": kind, "Interval": "10s", kind: address, key: true,
                    "TLSSkipVerify": trusts_anybody, "TLSServerName": "server.dc1.consul"})
            };
            for written in [of("TCP", "TCPUseTLS"), of("GRPC", "GRPCUseTLS"), of("H2PING", "H2PingUseTLS")] {
                let definition = CheckDefinition::from_json(&written).unwrap();
                let probe = Probe::of(&definition).unwrap();
                let (status, output) = probe.run(&dialler, Duration::from_secs(10), Programs::default(), 4096).await;
                assert_eq!(status, expected, "{written}: {output}");
            }
        }
        tasks.cancel();
    }

    #[tokio::test]
    async fn ping_passes_only_against_http2_server() {
        let (tasks, dialler) = (Tasks::new(), Dialler::loopback_only());
        let probe = PingProbe { address: server(&tasks, Err("5")).await, tls: None };
        assert_eq!(probe.run(&dialler).await, Ok((CheckStatus::Passing, "HTTP2 ping was successful".into())));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let probe = PingProbe { address: listener.local_addr().unwrap().to_string(), tls: None };
        let (finding, ()) = tokio::join!(probe.run(&dialler), async {
            drop(listener.accept().await.unwrap());
        });
        assert!(finding.unwrap_err().contains("Failed to send ping"));
        tasks.cancel();
    }

    #[test]
    fn a_request_names_its_service() {
        assert_eq!(&framed("")[..], [0, 0, 0, 0, 0]);
        assert_eq!(&framed("ab")[..], [0, 0, 0, 0, 4, SERVICE_TAG, 2, b'a', b'b']);
        assert_eq!(&framed(&"x".repeat(200))[5..8], [SERVICE_TAG, 0xc8, 1]);
    }
}
