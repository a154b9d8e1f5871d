//! The agent's gRPC services: xDS for Envoy, DNS, and the APIs that `consul-dataplane` uses.

mod dataplane;
mod dns;
mod xds;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::routing::{MethodRouter, post};
use futures_util::Stream;
use lictor_agent_core::Agent;
use lictor_rpc::datacenter;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Credential};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::server::Grpc;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

/// The metadata key of the ACL token.
pub(crate) const TOKEN: &str = "x-consul-token";
/// Maximum size of a unary request: a 64 KiB DNS message, as over TCP, plus framing.
const REQUEST_BYTES_MAX: usize = 66 * 1024;

/// The router for all gRPC methods.
pub fn router(agent: &Arc<Agent>, dns: &Arc<lictor_dns::DnsHandler>) -> Router {
    let unknown = async |uri: http::Uri| {
        Status::unimplemented(format!("unknown gRPC method {}", uri.path())).into_http::<tonic::body::Body>()
    };
    dns::routes(dns).merge(xds::routes(agent)).merge(dataplane::routes(agent)).fallback(unknown)
}

/// The request's ACL token, if any.
pub(crate) fn credential(metadata: &MetadataMap) -> Option<Credential> {
    let token = metadata.get(TOKEN).and_then(|token| token.to_str().ok());
    token.filter(|token| !token.is_empty()).map(Credential::new)
}

/// A unary method, handled by `handler` with the shared state `with`.
pub(crate) fn unary<W, Q, A, F>(with: &Arc<W>, handler: fn(Arc<W>, tonic::Request<Q>) -> F) -> MethodRouter
where
    W: Send + Sync + 'static,
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let with = Arc::clone(with);
    post(move |request: Request| async move {
        let method = tower::service_fn(move |request| {
            let response = handler(Arc::clone(&with), request);
            async move { response.await.map(tonic::Response::new) }
        });
        served().unary(method, request).await
    })
}

/// A server-streaming method.
pub(crate) fn streaming<W, Q, A, S>(with: &Arc<W>, handler: fn(Arc<W>, tonic::Request<Q>) -> S) -> MethodRouter
where
    W: Send + Sync + 'static,
    Q: Message + Default + 'static,
    A: Message + 'static,
    S: Stream<Item = Result<A, Status>> + Send + 'static,
{
    let with = Arc::clone(with);
    post(move |request: Request| async move {
        let method = tower::service_fn(move |request| {
            let responses = handler(Arc::clone(&with), request);
            async move { Ok::<_, Status>(tonic::Response::new(responses)) }
        });
        served().server_streaming(method, request).await
    })
}

fn served<Q, A>() -> Grpc<ProstCodec<A, Q>>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
{
    Grpc::new(ProstCodec::default()).max_decoding_message_size(REQUEST_BYTES_MAX)
}

/// Maps an API error to a gRPC status.
pub(crate) fn refused(error: ApiError) -> Status {
    let code = match error.kind {
        ErrorKind::Forbidden if error == ApiError::acl_not_found() => Code::Unauthenticated,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::BadRequest => Code::InvalidArgument,
        ErrorKind::Unauthorized => Code::FailedPrecondition,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::TooLarge | ErrorKind::TooMany | ErrorKind::Overloaded => Code::ResourceExhausted,
        ErrorKind::Failed => Code::Internal,
        ErrorKind::NoLeader | ErrorKind::Uncertain | ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Conflict => Code::Aborted,
        ErrorKind::TooSlow => Code::DeadlineExceeded,
    };
    Status::new(code, error.text)
}

/// As [`datacenter::unexpected_answer`].
pub(crate) fn unexpected_response() -> Status {
    refused(datacenter::unexpected_answer())
}

/// A gRPC client for tests.
#[cfg(test)]
pub(crate) mod client {
    use std::time::Duration;

    use http::uri::PathAndQuery;
    use hyper_util::rt::TokioIo;
    use lictor_http_api::{ConnectionLimits, serve_within};
    use lictor_runtime::{Stream, Tasks};
    use tonic::Streaming;
    use tonic::client::Grpc;
    use tonic::transport::{Channel, Endpoint};

    use super::*;

    /// A connection over `stream`.
    pub(crate) async fn channel(stream: Stream) -> Channel {
        let mut stream = Some(stream);
        let dial = tower::service_fn(move |_: http::Uri| {
            let stream = stream.take();
            async move { stream.map(TokioIo::new).ok_or(std::io::Error::from(std::io::ErrorKind::NotConnected)) }
        });
        Endpoint::from_static("http://agent").connect_with_connector(dial).await.unwrap()
    }

    /// A connection to `agent`, which serves until `tasks` end.
    pub(crate) async fn connect(agent: &Arc<Agent>, tasks: &Tasks) -> Channel {
        let limits = || ConnectionLimits { per_client: 1, head_bytes: 32 * 1024, handshake: Duration::from_secs(5) };
        let within = serve_within(
            &router(agent, &lictor_dns::DnsHandler::of(agent, "")).into(),
            &(Arc::new(limits) as _),
            tasks,
        );
        channel(within.connect()).await
    }

    fn with_token<Q>(token: &str, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert(TOKEN, token.parse().unwrap());
        request
    }

    /// Calls a unary `method` with `token`.
    pub(crate) async fn call<Q, A>(
        channel: &Channel,
        method: &'static str,
        token: &str,
        message: Q,
    ) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut client = Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let path = PathAndQuery::from_static(method);
        let response = client.unary(with_token(token, message), path, ProstCodec::<Q, A>::default()).await?;
        Ok(response.into_inner())
    }

    /// Calls a streaming `method` with `token`.
    pub(crate) async fn listen<Q, A>(channel: &Channel, method: &'static str, token: &str, message: Q) -> Streaming<A>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut client = Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let path = PathAndQuery::from_static(method);
        let codec = ProstCodec::<Q, A>::default();
        client.server_streaming(with_token(token, message), path, codec).await.unwrap().into_inner()
    }
}
