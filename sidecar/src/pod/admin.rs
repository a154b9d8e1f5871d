//! The admin HTTP server: Kubernetes probes, the drain hook and metrics.
//!
//! Serves `GET /started` (startup and liveness probe), `GET /ready`, `GET` or `POST /drain` (the `preStop` hook, called by
//! `lictor sidecar drain`; responds once the drain completes) and `GET /metrics` (Prometheus text format). It handles
//! one request per connection and reads no bodies. In a pod it also serves those of [`diagnosis`], [`tap`],
//! [`restart`], [`scrape`] and [`endpoints`], some on listeners of their own.
//!
//! Invariants
//! - `/drain` accepts only loopback clients, so it cannot be triggered from outside the pod.

mod cpu_wait;
mod diagnosis;
pub(crate) mod endpoints;
mod restart;
mod scrape;
mod tap;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use lictor_identity::Credentials;
use lictor_proxy::inbound::{Drain, Phase};
use lictor_proxy::io::Connections;
use lictor_proxy::telemetry::Metrics;
use lictor_proxy::telemetry::tap::PATH as TAP_PATH;
use lictor_runtime::{AcceptFailures, Clock, Tasks};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::startup::gateway::GatewayStatus;

/// The response to `/drain` in a pod that stays registered.
const STILL_SERVING: &str =
    "still serving: no successor is known, so this pod deregisters when one is healthy or its application exits\n";

/// Maximum concurrent requests: enough for the probes and hooks of a pod with many containers.
const MAX_REQUESTS: usize = 128;
/// Maximum concurrent requests on the metrics listener, each of which buffers the sidecar's metrics.
const MAX_SCRAPES: usize = 16;
/// Maximum size of a request's headers, in bytes.
const MAX_HEAD: usize = 8 * 1024;
/// Timeout for reading a request. Responses fit in the socket buffer, so writes never block.
const EXCHANGE_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for the proxy's threads to run a task, just below that of the liveness probe.
const WORKERS_LIMIT: Duration = Duration::from_millis(4500);

/// Startup progress, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// No server has accepted the login yet.
    LoggingIn,
    /// Waiting for a leaf certificate.
    AwaitingCertificates,
    /// Waiting for the address table, in transparent mode.
    AwaitingAddressTable,
    /// Waiting for a service's intentions.
    AwaitingIntentions,
    /// Waiting for the catalog registration.
    Registering,
    /// Startup is complete.
    Started,
}

impl Step {
    fn description(self) -> &'static str {
        match self {
            Self::LoggingIn => "logging in to the servers",
            Self::AwaitingCertificates => "waiting for the leaf certificate of each service",
            Self::AwaitingAddressTable => {
                "waiting for the address table and any egress policies, which the operator publishes"
            }
            Self::AwaitingIntentions => "waiting for the intentions of each service",
            Self::Registering => "registering in the catalog",
            Self::Started => "started",
        }
    }
}

/// A listener of the admin server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listener {
    /// Probes, hooks and the sidecar's metrics.
    Health,
    /// The pod's metrics for Prometheus.
    Metrics,
    /// consul-k8s' lifecycle endpoints.
    Graceful,
    /// The application's relayed liveness probes.
    Liveness,
}

/// State of the admin handlers.
#[derive(Clone)]
pub(crate) struct Health {
    pub(crate) step: watch::Receiver<Step>,
    pub(crate) drain: Drain,
    /// One per service. Populated after login.
    pub(crate) credentials: Vec<Credentials>,
    /// Set if the process is a gateway.
    pub(crate) gateway: Option<watch::Receiver<GatewayStatus>>,
    pub(crate) metrics: Metrics,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) pod: Arc<endpoints::PodEndpoints>,
    pub(crate) tasks: Tasks,
}

struct Reply {
    status: StatusCode,
    body: String,
}

impl Reply {
    /// A reply whose body only repeats the status.
    fn of(status: StatusCode) -> Self {
        Self { status, body: format!("{status}\n") }
    }

    fn into_response(self) -> Response<String> {
        let mut response = Response::new(self.body);
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    }
}

impl Health {
    /// Serves until cancelled.
    pub(crate) async fn serve(self, listener: TcpListener, kind: Listener) {
        let is_metrics = kind == Listener::Metrics;
        let requests = Connections::limited_to(if is_metrics { MAX_SCRAPES } else { MAX_REQUESTS });
        let mut failures = AcceptFailures::new("a health request");
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    let Some(permit) = requests.enter() else { continue };
                    let health = self.clone();
                    self.tasks.spawn(async move {
                        let _permit = permit;
                        tokio::select! {
                            ended = health.exchange(stream, from.ip(), kind) => if let Err(error) = ended {
                                tracing::debug!(%error, "health request failed");
                            },
                            // Its responses can exceed the socket buffer.
                            () = tokio::time::sleep(scrape::SCRAPE_LIMIT), if is_metrics => {}
                        }
                    });
                }
                Err(error) => failures.rest(&error).await,
            }
        }
    }

    async fn exchange(&self, stream: TcpStream, from: IpAddr, kind: Listener) -> hyper::Result<()> {
        let upgrade = &Mutex::new(None);
        let service = service_fn(|request: Request<Incoming>| async move {
            if kind == Listener::Health && request.uri().path() == TAP_PATH {
                let response = self.admit_tap(request.headers(), from);
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    *upgrade.lock() = Some(hyper::upgrade::on(request));
                }
                return Ok(response.map(scrape::complete));
            }
            let (method, path) = (request.method().as_str(), request.uri().path());
            let reply = match kind {
                Listener::Health => self.serve_health(method, path, from).await,
                Listener::Metrics => return Ok(self.serve_scrape(request.into_parts().0).await),
                Listener::Graceful => self.serve_graceful(path).await,
                Listener::Liveness => self.relay_probe(path).await.unwrap_or_else(|| Reply::of(StatusCode::NOT_FOUND)),
            };
            Ok::<_, Infallible>(reply.into_response().map(scrape::complete))
        });
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(EXCHANGE_LIMIT).max_buf_size(MAX_HEAD);
        server.keep_alive(false).half_close(true).title_case_headers(true).auto_date_header(false);
        server.serve_connection(TokioIo::new(stream), service).with_upgrades().await?;
        let Some(upgrade) = upgrade.lock().take() else { return Ok(()) };
        self.serve_tap(upgrade).await
    }

    async fn serve_health(&self, method: &str, path: &str, from: IpAddr) -> Reply {
        if method == "GET"
            && let Some(reply) = self.serve_kubelet(path).await
        {
            return reply;
        }
        if method == "GET"
            && let Some(reply) = self.serve_diagnosis(path, from).await
        {
            return reply;
        }
        match (method, path) {
            ("GET", "/started") => verdict(self.alive().await),
            (_, lictor_pod::restart::PATH) => self.serve_restart(method, from),
            ("GET", "/ready") => verdict(self.ready()),
            ("GET" | "POST", "/drain") if !from.to_canonical().is_loopback() => Reply {
                status: StatusCode::FORBIDDEN,
                body: "/drain is only available on loopback: run 'lictor sidecar drain' inside the pod\n".into(),
            },
            ("GET" | "POST", "/drain") => {
                self.drain.begin();
                self.drain.released_or(Phase::Drained).await;

                // A last instance releases its application before it withdraws.
                let is_registered =
                    self.drain.phase() == Phase::Leaving && !self.pod.is_withdrawing.load(Ordering::Relaxed);
                let body = if is_registered { STILL_SERVING } else { "drained\n" };
                Reply { status: StatusCode::OK, body: body.into() }
            }
            ("GET", "/metrics") => Reply { status: StatusCode::OK, body: self.render_metrics() },
            (_, "/started" | "/ready" | "/drain" | "/metrics") => Reply {
                status: StatusCode::METHOD_NOT_ALLOWED,
                body: "method not allowed: use GET, or POST for /drain\n".into(),
            },
            _ => Reply {
                status: StatusCode::NOT_FOUND,
                body: "not found: try /started, /ready, /drain or /metrics\n".into(),
            },
        }
    }

    fn render_metrics(&self) -> String {
        self.metrics.render() + &cpu_wait::render()
    }

    fn started(&self) -> Result<(), String> {
        let step = *self.step.borrow();
        if step == Step::Started { Ok(()) } else { Err(step.description().into()) }
    }

    /// Depends on no server, so that only a hung sidecar fails its liveness probe.
    async fn alive(&self) -> Result<(), String> {
        self.started()?;
        let responded = tokio::time::timeout(WORKERS_LIMIT, self.pod.workers.respond()).await;
        self.pod.restart.set_hung(responded.is_err());
        responded.map_err(|_| "the proxy's threads do not respond".to_owned())
    }

    fn ready(&self) -> Result<(), String> {
        self.started()?;

        // A Service without a ready pod uses the terminating ones whose probes pass, as during a long `preStop` hook.
        let config = &self.pod.config;
        let has_left = config.holds_application && self.pod.is_withdrawing.load(Ordering::Relaxed);
        let follows_application = self.gateway.is_none() && config.readiness.is_some() && !has_left;
        let is_ready_while_leaving = follows_application && !self.pod.restart.is_under_way();
        if self.drain.phase() >= if is_ready_while_leaving { Phase::Refusing } else { Phase::Leaving } {
            return Err("leaving".into());
        }
        if let Some(status) = &self.gateway {
            // An expired leaf does not count: the gateway still serves its backends outside the mesh.
            return status.borrow().clone().map(drop);
        }
        let now = self.clock.now();
        let valid = |credentials: &Credentials| {
            credentials.current().is_some_and(|credential| credential.chain().check_validity(now).is_ok())
        };
        if self.credentials.iter().all(valid) { Ok(()) } else { Err("leaf certificate is missing or not valid".into()) }
    }
}

fn verdict(outcome: Result<(), String>) -> Reply {
    match outcome {
        Ok(()) => Reply { status: StatusCode::OK, body: "ok\n".into() },
        Err(reason) => Reply { status: StatusCode::SERVICE_UNAVAILABLE, body: format!("{reason}\n") },
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use lictor_proxy::telemetry::Rejection;
    use lictor_runtime::SystemClock;
    use lictor_types::traffic::{Direction, Edge};
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

    use super::*;
    use crate::testing::{LIMIT, certificate, mesh_ca};

    async fn send(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("{request} HTTP/1.1\r\nHost: pod\r\n\r\n").as_bytes()).await.unwrap();
        let mut reply = String::new();
        tokio::time::timeout(LIMIT, stream.read_to_string(&mut reply)).await.unwrap().unwrap();
        reply
    }

    fn health(config: lictor_pod::PodConfig, tasks: &Tasks) -> Health {
        let here = IpAddr::from([127, 0, 0, 1]);
        Health {
            step: watch::channel(Step::Started).1,
            drain: Drain::new(),
            credentials: Vec::new(),
            gateway: None,
            metrics: Metrics::new(1, 1),
            clock: Arc::new(SystemClock),
            pod: Arc::new(endpoints::PodEndpoints {
                config,
                prober: crate::pod::probe::Prober { address: here, resolver: lictor_runtime::Resolver::from_system() },
                application: here.into(),
                listening: crate::pod::port_health::ListeningPorts::new(here.into()),
                egress: Arc::default(),
                hold_limit: LIMIT,
                shutdown_switches: Arc::default(),
                is_withdrawing: Arc::default(),
                restart: Arc::default(),
                workers: lictor_proxy::Workers::default(),
            }),
            tasks: tasks.clone(),
        }
    }

    #[tokio::test]
    async fn tap_needs_a_pod_loopback_and_an_upgrade() {
        let (tasks, mut config) = (Tasks::new(), lictor_pod::PodConfig::default());
        let on_machine = health(config.clone(), &tasks);
        config.readiness = Some(lictor_pod::Readiness::default());
        let in_pod = health(config, &tasks);
        for (health, from, protocol, status) in [
            (&on_machine, "127.0.0.1", "lictor-tap/1", 403),
            (&in_pod, "10.1.2.3", "lictor-tap/1", 403),
            (&in_pod, "127.0.0.1", "websocket", 426),
        ] {
            let headers = [(hyper::header::UPGRADE, HeaderValue::from_static(protocol))].into_iter().collect();
            assert_eq!(health.admit_tap(&headers, from.parse().unwrap()).status(), status, "{from} {protocol}");
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tasks.spawn(in_pod.clone().serve(listener, Listener::Health));
        let request = b"GET /tap HTTP/1.1\r\nHost: pod\r\nConnection: upgrade\r\nUpgrade: lictor-tap/1\r\n\r\n{}\n";
        stream.write_all(request).await.unwrap();
        let mut lines = BufReader::new(stream).lines();
        let mut next = async || tokio::time::timeout(LIMIT, lines.next_line()).await.unwrap().unwrap().unwrap();
        assert!(next().await.starts_with("HTTP/1.1 101 "));
        while next().await != r#""Started""# {}
        let edge = in_pod.metrics.outbound.counters.edge(Edge::new("web", Direction::Outbound, "db", true));
        edge.reject(Rejection::Unreachable, &"");
        assert!(next().await.contains(r#""Destination":"db""#));
        assert!(tasks.stop(LIMIT).await);
    }

    #[tokio::test]
    async fn probes_track_startup_certificate_and_drain() {
        let (publisher, credentials) = Credentials::closed();
        let (step, steps) = watch::channel(Step::LoggingIn);
        let tasks = Tasks::new();
        let health =
            Health { step: steps, credentials: vec![credentials], ..health(lictor_pod::PodConfig::default(), &tasks) };
        let drain = health.drain.clone();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tasks.spawn(health.clone().serve(listener, Listener::Health));

        let stranger = health.serve_health("POST", "/drain", "10.1.2.3".parse().unwrap()).await;
        assert_eq!((stranger.status, drain.phase()), (StatusCode::FORBIDDEN, Phase::Serving));
        for path in [lictor_pod::failures::PATH, lictor_pod::listeners::PATH, lictor_pod::restart::PATH] {
            assert_eq!(
                health.serve_health("GET", path, "10.1.2.3".parse().unwrap()).await.status,
                StatusCode::FORBIDDEN
            );
        }
        let reply = send(address, "GET /started").await;
        assert!(reply.starts_with("HTTP/1.1 503 ") && reply.contains("logging in"), "{reply}");
        step.send_replace(Step::Started);
        assert!(send(address, "GET /started").await.starts_with("HTTP/1.1 200 "));
        assert!(send(address, "GET /ready").await.contains("not valid"));
        publisher.publish(certificate(&mesh_ca(), "web"));
        assert!(send(address, "GET /ready").await.starts_with("HTTP/1.1 200 "));
        assert!(send(address, "POST /ready").await.starts_with("HTTP/1.1 405 "));
        assert!(send(address, "GET /secrets").await.starts_with("HTTP/1.1 404 "));
        assert!(send(address, "GET /metrics").await.contains("connections_open{direction=\"inbound\"} 0"));

        let inbound = Connections::limited_to(1);
        tasks.spawn(crate::pod::drain::run(
            drain.clone(),
            std::future::ready(()),
            |_| async {},
            inbound,
            Duration::ZERO,
            LIMIT,
        ));
        assert!(send(address, "POST /drain?x=1").await.ends_with("drained\n"));
        assert!(send(address, "GET /ready").await.contains("leaving"));
        assert!(tasks.stop(LIMIT).await);
    }
}
