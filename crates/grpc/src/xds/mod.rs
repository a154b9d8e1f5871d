//! The xDS server: streams each proxy's configuration to Envoy over delta ADS.
//!
//! ```text
//! local state, servers ─> ProxyWatcher ─ProxySnapshot─> lictor_envoy::resources ─> DeltaStream <─> Envoy
//! ```
//!
//! Invariants
//! - All work for a stream runs in the stream's own future, and ends with it.
//! - At most [`STREAMS_MAX`] streams are served. An excess stream gets an error.
//! - A stream is authorized with its own token, or as anonymous if it has none.

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::post;
use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use envoy_types::pb::google::protobuf::value::Kind;
use futures_util::Stream;
use futures_util::stream::try_unfold;
use lictor_agent_core::Agent;
use lictor_agent_core::proxy::{ProxyWatcher, WatchContext, WatchRequest};
use lictor_envoy::{DeltaStream, Kind as ResourceKind, ProxySnapshot, Refused};
use lictor_rpc::limits::blocking_limit::BlockingLimit;
use lictor_types::{ApiError, NodeName};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// The delta (incremental) xDS method.
const INCREMENTAL: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
/// The state-of-the-world xDS method, which is not supported.
const STATE_OF_THE_WORLD: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
/// Maximum request size. On reconnect, Envoy lists every resource that it has.
const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum concurrent streams. Each runs several blocking queries per upstream.
const STREAMS_MAX: usize = 1024;
/// Timeout for a stream's first request.
const FIRST_LIMIT: Duration = Duration::from_secs(10);
/// Delay before a closed listener that Envoy has rejected is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// The Envoy node metadata key for the proxy's node, if it is not this agent's.
const NODE_NAME: &str = "node_name";

/// What all streams share.
struct XdsService {
    agent: Arc<Agent>,
    watches: Arc<WatchContext>,
    streams: BlockingLimit,
}

/// The methods of `envoy.service.discovery.v3`.
pub(crate) fn routes(agent: &Arc<Agent>) -> Router {
    let exceeded = agent.figures.metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", "xds")]);
    let xds = Arc::new(XdsService {
        agent: Arc::clone(agent),
        watches: Arc::new(WatchContext::new(agent)),
        streams: BlockingLimit::new(STREAMS_MAX, exceeded),
    });
    let collect = async || {
        let text =
            "only incremental xDS is served: set api_type to DELTA_GRPC in ads_config, as `connect envoy` writes it";
        Status::unimplemented(text).into_http::<tonic::body::Body>()
    };
    Router::new().route(INCREMENTAL, post(move |request| serve(xds, request))).route(STATE_OF_THE_WORLD, post(collect))
}

async fn serve(xds: Arc<XdsService>, request: Request) -> Response<tonic::body::Body> {
    let method = tower::service_fn(move |request| {
        let xds = Arc::clone(&xds);
        async move { Ok::<_, Status>(tonic::Response::new(begin(xds, request).await?)) }
    });
    Grpc::new(ProstCodec::default()).max_decoding_message_size(REQUEST_BYTES_MAX).streaming(method, request).await
}

/// Starts a stream. The first request identifies the proxy.
async fn begin(
    xds: Arc<XdsService>,
    request: tonic::Request<Streaming<DeltaDiscoveryRequest>>,
) -> Result<impl Stream<Item = Result<DeltaDiscoveryResponse, Status>> + Send + 'static, Status> {
    let permit = xds.streams.park().map_err(crate::refused)?;
    let credential = crate::credential(request.metadata()).unwrap_or_default();
    let mut requests = request.into_inner();
    let silent = |_| Status::deadline_exceeded(format!("no request came within {} s", FIRST_LIMIT.as_secs()));
    let first = tokio::time::timeout(FIRST_LIMIT, requests.message()).await.map_err(silent)??;
    let mut first = first.ok_or_else(|| Status::invalid_argument("the stream ended before its first request"))?;
    let node = first.node.take().unwrap_or_default();
    let unnamed = |error| Status::invalid_argument(format!("node.id must be the id of a proxy: {error}"));
    let watch = WatchRequest {
        id: node.id.parse().map_err(unnamed)?,
        node: node_name(&node)?.unwrap_or_else(|| xds.agent.identity.node_name.clone()),
        credential,
    };
    tracing::info!(proxy = %watch.id, node = %watch.node, "xDS stream started");
    let watcher = ProxyWatcher::new(Arc::clone(&xds.watches), watch);
    let delta = DeltaStream::default();
    let mut served = Served { proxy: node.id, requests, delta, retry_at: None, watcher, xds, _permit: permit };
    served.handle_request(first)?;
    Ok(try_unfold(served, Served::next))
}

/// The name of the proxy's node, if it says one.
fn node_name(node: &Node) -> Result<Option<NodeName>, Status> {
    let node_name = node.metadata.as_ref().and_then(|metadata| metadata.fields.get(NODE_NAME)?.kind.as_ref());
    match node_name {
        Some(Kind::StringValue(name)) if !name.is_empty() => match name.parse() {
            Ok(name) => Ok(Some(name)),
            Err(error) => Err(Status::invalid_argument(format!("node.metadata.{NODE_NAME}: {error}"))),
        },
        _ => Ok(None),
    }
}

/// An active stream.
struct Served {
    xds: Arc<XdsService>,
    proxy: String,
    requests: Streaming<DeltaDiscoveryRequest>,
    delta: DeltaStream,
    /// Set once Envoy has rejected a listener.
    retry_at: Option<Instant>,
    watcher: ProxyWatcher,
    _permit: OwnedSemaphorePermit,
}

impl Served {
    fn handle_request(&mut self, request: DeltaDiscoveryRequest) -> Result<(), Status> {
        if let Some(Refused { kind, names, error }) = self.delta.hear(request).map_err(Status::resource_exhausted)? {
            tracing::warn!(proxy = self.proxy, ?kind, ?names, error, "Envoy rejected xDS resources");
            if kind == ResourceKind::Listener {
                self.retry_at.get_or_insert(Instant::now() + RETRY_DELAY);
            }

            for listener in names.iter().filter(|name| self.delta.is_closing(kind, name)) {
                let problem = "Envoy rejected new intentions or filters; the listener is closed until Envoy accepts it";
                tracing::error!(proxy = self.proxy, listener, problem, "invalid proxy setting");
            }
        }
        Ok(())
    }

    /// The next response; none when Envoy is gone.
    async fn next(mut self) -> Result<Option<(DeltaDiscoveryResponse, Self)>, Status> {
        loop {
            if let Some(response) = self.delta.next_response() {
                return Ok(Some((response, self)));
            }
            tokio::select! {
                request = self.requests.message() => match request? {
                    Some(request) => self.handle_request(request)?,
                    None => return Ok(None),
                },
                snapshot = self.watcher.next() => {
                    let snapshot = snapshot.map_err(|error| self.ended(error))?;
                    self.update(&snapshot);
                }
                () = sleep_until(self.retry_at.unwrap_or_else(Instant::now)), if self.retry_at.is_some() => {
                    self.retry_at = None;
                    self.delta.retry_closed_listeners();
                }
                () = self.xds.agent.tasks.stopping() => {
                    return Err(Status::unavailable("the agent is shutting down; reconnect to this or another agent"));
                }
            }
        }
    }

    fn update(&mut self, snapshot: &ProxySnapshot) {
        let (resources, problems) = lictor_envoy::applicable_resources(snapshot);
        for problem in problems {
            tracing::error!(proxy = self.proxy, problem, "invalid proxy setting");
        }

        self.delta.tell(resources);
    }

    fn ended(&self, error: ApiError) -> Status {
        tracing::warn!(proxy = self.proxy, %error, "xDS stream failed");
        crate::refused(error)
    }
}
