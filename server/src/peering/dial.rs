//! Calls the servers of a peer.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use http::{Request, header};
use lictor_identity::{Roots, Tls};
use lictor_peering::limits::ADDRESSES_MAX;
use lictor_peering::wire::{self, Open, Payload, Remote, SecretRequest, SecretResponse, StreamMessage, code};
use lictor_peering::{Dialing, names};
use lictor_runtime::{Stream, Tasks};
use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::Peerings;
use super::commands::SEAL_CONTEXT;
use super::grpc::{
    CONTENT_TYPE, Call, FRAME_BUDGET, HEADER_BYTES_MAX, LINGER, Receiver, SERVER_KEY, Sender, Status, WINDOW,
};

/// Timeout of connecting with TLS, and of the response to the first message.
const STEP_LIMIT: Duration = Duration::from_secs(4);
/// Timeout of the exchange of a secret. It is within the time for which a follower waits for its leader.
const EXCHANGE_LIMIT: Duration = Duration::from_secs(5);
/// A P-256 key has 178.
const SERVER_KEY_BYTES_MAX: usize = 1024;

pub(super) fn roots(pems: &[String]) -> Result<Roots, String> {
    Roots::from_pem(&pems.join("\n")).map_err(|error| format!("its roots are invalid: {error}"))
}

/// Spends the secret of a token, and returns the one that opens the stream.
pub(super) async fn exchange_secret(peerings: &Peerings, dialing: &Dialing, secret: &str) -> Result<String, ApiError> {
    let request = SecretRequest { peer_id: dialing.peer_id.clone(), secret: secret.to_owned() };
    let exchange =
        async { call_any(peerings, dialing, wire::EXCHANGE_SECRET, &request).await?.receiver.opening().await };
    match timeout(EXCHANGE_LIMIT, exchange).await.unwrap_or_else(|_| Err(Status::unavailable("timed out"))) {
        Ok(SecretResponse { secret }) => Ok(secret),
        Err(status) if status.code == code::PERMISSION_DENIED => Err(ApiError::new(
            ErrorKind::Forbidden,
            format!("a new peering token must be generated: this one was used or replaced ({status})"),
        )),
        Err(status) => Err(ApiError::failed(format!(
            "failed to reach the peer ({status}): its gRPC TLS port must listen on the token's addresses, and be \
             reachable from these servers"
        ))),
    }
}

/// Opens the stream at the peer's leader.
pub(super) async fn open_stream(peerings: &Peerings, dialing: &Dialing) -> Result<Call, Status> {
    let secret = peerings.seal.unseal(&dialing.sealed_secret, SEAL_CONTEXT).map_err(Status::unavailable)?;
    let open = Open {
        peer_id: dialing.peer_id.clone(),
        secret: String::from_utf8_lossy(&secret).into_owned(),
        remote: Some(Remote { partition: names::DEFAULT.into(), datacenter: peerings.settings.datacenter.clone() }),
    };
    call_any(peerings, dialing, wire::STREAM_RESOURCES, &StreamMessage::from(Payload::Open(open))).await
}

/// Connects to all addresses at once, so that a lost one delays no other, and calls them one by one.
async fn call_any(peerings: &Peerings, dialing: &Dialing, path: &str, first: &impl Message) -> Result<Call, Status> {
    let network = peerings.network.get().ok_or_else(|| Status::unavailable("this server is starting"))?;
    let tls = TlsConnector::from(
        Tls::new(Arc::clone(&peerings.clock)).peering_client(&dialing.roots).map_err(Status::unavailable)?,
    );
    let name = ServerName::try_from(dialing.server_name.clone()).map_err(Status::unavailable)?;
    let connect = |resolved: Result<SocketAddr, Status>| async {
        let address = resolved?;
        let connecting = timeout(STEP_LIMIT, connect(address, &tls, name.clone())).await;
        let connected = connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected.map_err(|error| Status::unavailable(format!("{address}: {error}")))
    };
    let lookups = dialing.addresses.iter().cloned().map(|address| async move {
        stream::iter(match network.resolver.resolve(&address).await {
            Ok(resolved) => resolved.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(Status::unavailable(format!("{address}: {error}")))],
        })
    });
    let resolved = lookups.collect::<FuturesUnordered<_>>().flatten().take(ADDRESSES_MAX);
    let mut connections = resolved.map(connect).buffer_unordered(ADDRESSES_MAX).boxed();
    let mut last = Status::unavailable("the peer has no address");
    while let Some(connected) = connections.next().await {
        let calling = async { call(connected?, &dialing.server_name, path, first, &network.tasks).await };
        match timeout(STEP_LIMIT, calling)
            .await
            .unwrap_or_else(|_| Err(Status::unavailable("the peer did not respond")))
        {
            Err(status) if matches!(status.code, code::UNAVAILABLE | code::FAILED_PRECONDITION) => last = status,
            result => return result,
        }
    }
    Err(last)
}

async fn connect(address: SocketAddr, tls: &TlsConnector, name: ServerName<'static>) -> io::Result<Stream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(Box::new(tls.connect(name, socket).await?))
}

/// Sends the first message of a call, and waits for the peer to accept it.
pub(super) async fn call(
    stream: Stream,
    host: &str,
    path: &str,
    first: &impl Message,
    tasks: &Tasks,
) -> Result<Call, Status> {
    let handshake = h2::client::Builder::new()
        .initial_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .data_frame_budget(FRAME_BUDGET)
        .max_header_list_size(HEADER_BYTES_MAX)
        .enable_push(false)
        .handshake(stream);
    let (client, driver) = handshake.await?;
    let (connection, closed) = oneshot::channel::<()>();
    tasks.spawn(async move {
        let mut driver = pin!(driver);
        tokio::select! {
            _ = &mut driver => {}
            _ = closed => drop(timeout(LINGER, driver).await),
        }
    });
    let request = Request::post(format!("https://{host}{path}")).header(header::CONTENT_TYPE, CONTENT_TYPE);
    let request = request.header(header::TE, "trailers").body(()).map_err(Status::unavailable)?;
    let (response, body) = client.ready().await?.send_request(request, false)?;
    let mut sender = Sender { body, is_server: false };
    // A follower may reject the call before it has read this, and then its response says more.
    let sent = sender.send(first).await;
    if path == wire::EXCHANGE_SECRET {
        sender.finish(None);
    }
    let (head, body) = response.await?.into_parts();
    Status::of(&head.headers).map_or(sent, Err)?;

    let server_key = head.headers.get(SERVER_KEY).and_then(|key| key.to_str().ok()).map(|key| key.replace('|', "\n"));
    let server_key = server_key.filter(|pem| Dialing::is_server_key(pem) && pem.len() <= SERVER_KEY_BYTES_MAX);
    Ok(Call { receiver: Receiver::new(body), sender, server_key, _connection: connection })
}
