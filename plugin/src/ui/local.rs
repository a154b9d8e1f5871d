//! Serves this binary's copy of the web UI, and passes every other request to the servers.
//!
//! Invariants
//! - The only token that is added is a viewer's, and only to a read whose `Host` is loopback: a web page can make its
//!   own name resolve to this port. It replaces any other, so that no request gets the token of the sidecar behind it.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, HOST};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioIo, TokioTimer};
use lictor_runtime::Tasks;
use tokio::net::{TcpListener, TcpStream};

use crate::tunnel::accept;

/// Timeout for the next request's headers on a browser's connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Each idle connection holds a port-forward open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The servers' HTTP API.
#[derive(Clone)]
struct Api {
    address: SocketAddr,
    client: Client<Connector, Incoming>,
    viewer_token: Option<HeaderValue>,
}

/// Connects to one address, whatever the URI names.
#[derive(Clone)]
struct Connector(SocketAddr);

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<TcpStream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let address = self.0;
        Box::pin(async move { TcpStream::connect(address).await.map(TokioIo::new) })
    }
}

/// Serves `listener` until `tasks` are stopped. `api` is the address of the servers' HTTP API.
pub(super) fn serve(listener: TcpListener, api: SocketAddr, viewer_token: Option<HeaderValue>, tasks: &Tasks) {
    let mut client = Client::builder(tasks.executor());
    let client = client.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).build(Connector(api));
    let api = Api { address: api, client, viewer_token };
    tasks.spawn(accept(listener, tasks.clone(), move |stream| serve_connection(stream, api.clone())));
}

async fn serve_connection(stream: TcpStream, api: Api) {
    let service = service_fn(move |request| {
        let api = api.clone();
        async move { Ok::<_, Infallible>(handle(request, &api).await) }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    // The browser cancels a blocking query by closing its connection.
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}

async fn handle(mut request: Request<Incoming>, api: &Api) -> Response {
    if matches!(*request.method(), Method::GET | Method::HEAD)
        && let Some(response) = lictor_http_api::web_ui(request.uri().path(), request.headers())
    {
        return response;
    }
    if let Some(token) = &api.viewer_token {
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()?.split(':').next());
        if request.method() != Method::GET || !matches!(host, Some("127.0.0.1" | "localhost")) {
            let message = "The view of a namespace serves only reads at 127.0.0.1. Apply changes with kubectl.";
            return (StatusCode::FORBIDDEN, message).into_response();
        }
        request.headers_mut().remove(AUTHORIZATION);
        request.headers_mut().insert("x-consul-token", token.clone());
    }
    // The pool is keyed by the URI's authority.
    let path = request.uri().path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/'));
    let Some(uri) = path.and_then(|path| format!("http://{}{path}", api.address).parse().ok()) else {
        return (StatusCode::BAD_REQUEST, "The request has no valid path.").into_response();
    };
    *request.uri_mut() = uri;
    match api.client.request(request).await {
        Ok(response) => response.map(Body::new),
        Err(_) => {
            let message = "No server responded through the port-forward. See the output of 'kubectl lictor ui'.";
            (StatusCode::BAD_GATEWAY, message).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::tunnel::listen;

    /// Starts the UI in front of servers that return each request's method, path, token and body, or close every
    /// connection.
    async fn start(are_servers_up: bool, viewer_token: Option<HeaderValue>, tasks: &Tasks) -> SocketAddr {
        let (servers, ui) = (listen(0).await.unwrap(), listen(0).await.unwrap());
        let (api, address) = (servers.local_addr().unwrap(), ui.local_addr().unwrap());
        tasks.spawn(accept(servers, tasks.clone(), move |stream| async move {
            if are_servers_up {
                let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(echo)).await;
            }
        }));
        serve(ui, api, viewer_token, tasks);
        address
    }

    async fn echo(request: Request<Incoming>) -> Result<Response, Infallible> {
        let (head, body) = request.into_parts();
        let body = axum::body::to_bytes(Body::new(body), 1024).await.unwrap();
        let text = format!("{} {} {:?} {body:?}", head.method, head.uri, head.headers.get("x-consul-token"));
        Ok((StatusCode::FORBIDDEN, [("x-consul-index", "7")], text).into_response())
    }

    async fn send(address: SocketAddr, line: &str, rest: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{rest}");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn ui_is_served_without_the_servers() {
        let tasks = Tasks::new();
        let address = start(false, None, &tasks).await;
        let page = send(address, "GET /ui/dc1/map", "\r\n").await;
        assert!(page.starts_with("HTTP/1.1 200") && page.contains("<base href=\"/ui/\" />"), "{page}");
        assert!(page.contains("content-security-policy: default-src 'self';"), "{page}");
        let api = send(address, "GET /v1/catalog/datacenters", "\r\n").await;
        assert!(api.starts_with("HTTP/1.1 502") && api.contains("kubectl lictor ui"), "{api}");
        tasks.cancel();
    }

    #[tokio::test]
    async fn viewers_token_serves_only_reads_at_loopback() {
        let tasks = Tasks::new();
        let address = start(true, Some(HeaderValue::from_static("secret")), &tasks).await;
        assert!(send(address, "GET /v1/kv/a", "x-consul-token:\r\n\r\n").await.contains("secret"));
        assert!(send(address, "POST /v1/acl/logout", "\r\n").await.contains("only reads"));
        let rebound = send(address, "GET /v1/kv/a HTTP/1.1\r\nhost: page.example\r\nx-rest:", "\r\n").await;
        assert!(rebound.contains("only reads"), "{rebound}");
        tasks.cancel();
    }

    #[tokio::test]
    async fn api_requests_carry_only_the_browsers_token() {
        let tasks = Tasks::new();
        let address = start(true, None, &tasks).await;
        let anonymous = send(address, "GET /v1/kv/a%2Fb?raw", "\r\n").await;
        assert!(anonymous.starts_with("HTTP/1.1 403") && anonymous.contains("x-consul-index: 7"), "{anonymous}");
        assert!(anonymous.ends_with("GET /v1/kv/a%2Fb?raw None b\"\""), "{anonymous}");
        let write = send(address, "PUT /v1/kv/a", "x-consul-token: mine\r\ncontent-length: 2\r\n\r\nhi").await;
        assert!(write.ends_with("PUT /v1/kv/a Some(\"mine\") b\"hi\""), "{write}");
        let pathless = send(address, "OPTIONS *", "\r\n").await;
        assert!(pathless.starts_with("HTTP/1.1 400"), "{pathless}");
        tasks.cancel();
    }
}
