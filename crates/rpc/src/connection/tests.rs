//! Tests the RPC client against the server over in-memory streams.

use futures_util::future::join_all;
use lictor_types::command::KvCommand;
use lictor_types::rpc::{Operation, Report, RequestBody, WriteRequest};
use lictor_types::{Command, Credential, KvVerb};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Barrier;
use tracing::{Dispatch, Level};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

use super::*;
use crate::testing::Network;

/// Echoes the peer's identity, and hangs on a request for members.
struct Echo;

impl Handler for Echo {
    fn handle(&self, peer: PeerIdentity, request: Request) -> Boxed<'_, Response> {
        Box::pin(async move {
            match request.body {
                RequestBody::Operate(Operation::Members) => std::future::pending().await,
                RequestBody::Operate(Operation::Probe) => Response::Refused(ApiError::failed(format!("{peer:?}"))),
                _ => Response::Report(Report::Done),
            }
        })
    }
}

/// Captures log output.
#[derive(Clone, Default)]
struct Log(Arc<parking_lot::Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::Write::write(&mut *self.0.lock(), bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn operation(operation: Operation) -> Request {
    Request::new(Credential::anonymous(), RequestBody::Operate(operation))
}

async fn connected(network: &Network, tasks: &Tasks) -> RpcConnection {
    network.serve("server:1", PeerIdentity::Client { node: "n1".into() }, Arc::new(Echo), tasks);
    RpcConnection::connect(&network.transport(), "server:1", tasks).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn peer_identity_comes_from_connection() {
    let (network, tasks) = (Network::default(), Tasks::new());
    let connection = connected(&network, &tasks).await;
    let response = connection.call(operation(Operation::Probe), Duration::from_secs(1)).await.unwrap();
    let Response::Refused(error) = response else { panic!("{response:?}") };
    assert_eq!(error.text, "Client { node: \"n1\" }");
}

#[tokio::test(start_paused = true)]
async fn each_call_has_a_span_with_its_id_and_peer_only_at_the_debug_level() {
    /// Logs one line for each call.
    struct Logging;

    impl Handler for Logging {
        fn handle(&self, _: PeerIdentity, _: Request) -> Boxed<'_, Response> {
            Box::pin(async {
                tracing::info!("handled");
                Response::Report(Report::Done)
            })
        }
    }

    // Both exist up front: with one subscriber, tracing lets another test's thread disable a call site for all threads.
    let logs = [Level::INFO, Level::DEBUG].map(|level| {
        let log = Log::default();
        let writer = log.clone();
        let layer = tracing_subscriber::fmt::layer().without_time().with_level(false).with_target(false);
        let layer = layer.with_ansi(false).with_writer(move || writer.clone());
        let filter = Targets::new().with_target("lictor", level);
        (log, Dispatch::new(tracing_subscriber::registry().with(layer.with_filter(filter))))
    });
    for (_, subscriber) in &logs {
        let _default = tracing::dispatcher::set_default(subscriber);
        let (network, tasks) = (Network::default(), Tasks::new());
        network.serve("server:1", PeerIdentity::Client { node: "n1".into() }, Arc::new(Logging), &tasks);
        let connection = RpcConnection::connect(&network.transport(), "server:1", &tasks).await.unwrap();
        for _ in 0..2 {
            connection.call(operation(Operation::Status), Duration::from_secs(1)).await.unwrap();
        }
    }
    let [info, debug] = logs.each_ref().map(|(log, _)| String::from_utf8(log.0.lock().clone()).unwrap());
    assert_eq!(info, "handled\nhandled\n");
    let id = |line: &str| {
        let id = line.strip_prefix("rpc{id=")?.strip_suffix(" peer=Client { node: \"n1\" }}: handled")?;
        id.parse::<u64>().ok()
    };
    let ids: Vec<_> = debug.lines().filter_map(id).collect();
    assert!(matches!(ids[..], [first, second] if first != second), "{debug}");
}

#[tokio::test(start_paused = true)]
async fn call_times_out_without_affecting_others() {
    let (network, tasks) = (Network::default(), Tasks::new());
    let connection = connected(&network, &tasks).await;
    let limit = Duration::from_secs(2);
    let (slow, quick) = tokio::join!(
        connection.call(operation(Operation::Members), limit),
        connection.call(operation(Operation::Status), limit)
    );
    assert_eq!(slow, Err(RpcError::Deadline { address: "server:1".into(), limit }));
    assert_eq!(quick, Ok(Response::Report(Report::Done)));
}

#[tokio::test(start_paused = true)]
async fn connection_closes_when_certificate_expires() {
    const VALID: Duration = Duration::from_secs(600);
    let (network, tasks) = (Network::default(), Tasks::new());
    let owner = tasks.clone();
    let listener = move |stream| {
        let (peer, served_by) = (PeerIdentity::Client { node: "n1".into() }, owner.clone());
        owner.spawn(async move { serve_connection(stream, peer, Some(VALID), Arc::new(Echo), &served_by).await });
    };
    network.listen("server:1", Arc::new(listener));
    let connection = RpcConnection::connect(&network.transport(), "server:1", &tasks).await.unwrap();
    assert!(connection.call(operation(Operation::Status), Duration::from_secs(1)).await.is_ok());
    let ended = connection.call(operation(Operation::Members), 2 * VALID).await;
    assert!(ended.as_ref().is_err_and(|error| !matches!(error, RpcError::Deadline { .. })), "{ended:?}");
}

#[tokio::test(start_paused = true)]
async fn oversized_message_is_rejected_and_connection_survives() {
    let (network, tasks) = (Network::default(), Tasks::new());
    let connection = connected(&network, &tasks).await;
    let value = vec![0; REQUEST_BYTES_MAX + 1];
    let command = Command::Kv(KvCommand { verb: KvVerb::Set, key: "k".into(), value, flags: 0 });
    let body = RequestBody::Write(Box::new(WriteRequest { request_id: [0; 16], command }));
    let request = Request::new(Credential::anonymous(), body);
    let error = connection.call(request, Duration::from_secs(5)).await.unwrap_err();
    assert!(matches!(error, RpcError::Message { .. }), "{error:?}");
    let response = connection.call(operation(Operation::Status), Duration::from_secs(1)).await;
    assert_eq!(response, Ok(Response::Report(Report::Done)));
}

#[tokio::test(start_paused = true)]
async fn unreachable_address_is_a_dial_error() {
    let (network, tasks) = (Network::default(), Tasks::new());
    let error = RpcConnection::connect(&network.transport(), "nobody:1", &tasks).await.err().unwrap();
    assert!(error.to_string().starts_with("rpc error getting client: failed to get conn: "), "{error}");
    assert_eq!(error.into_refusal().kind, ErrorKind::NoLeader);
}

#[tokio::test(start_paused = true)]
async fn requests_that_time_out_during_a_pause_leave_their_connection_open() {
    let tasks = Tasks::new();
    let network = Network::default();
    network.serve("server:1", PeerIdentity::Server, Arc::new(Echo), &tasks);
    let mut stream = network.transport().dial("server:1", "").await.unwrap();

    // The preface, SETTINGS, and sixty requests with their resets: all that a paused server finds in its socket.
    let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for id in (1..120).step_by(2) {
        frames.extend([0, 0, 3, 1, 5, 0, 0, 0, id, 0x82, 0x86, 0x84]);
        frames.extend([0, 0, 4, 3, 0, 0, 0, 0, id, 0, 0, 0, 8]);
    }
    stream.write_all(&frames).await.unwrap();

    let mut received = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut received)).await;
    assert!(closed.is_err(), "{}", received.escape_ascii());
}

/// A commit completes many forwarded writes at once, and one change wakes many blocking queries.
#[tokio::test(start_paused = true)]
async fn burst_of_small_calls_and_responses_leaves_the_connection_open() {
    const CALLS: usize = CONCURRENT_CALLS_MAX as usize;

    /// Responds once all calls have arrived.
    struct Together(Barrier);

    impl Handler for Together {
        fn handle(&self, _: PeerIdentity, _: Request) -> Boxed<'_, Response> {
            Box::pin(async {
                self.0.wait().await;
                Response::Report(Report::Done)
            })
        }
    }

    let agent = PeerIdentity::Client { node: "n1".into() };
    for (peer, timeouts) in [(PeerIdentity::Server, Timeouts::SHORT), (agent, Timeouts::LONG)] {
        let (network, tasks) = (Network::default(), Tasks::new());
        network.serve("server:1", peer.clone(), Arc::new(Together(Barrier::new(CALLS))), &tasks);
        let connection =
            RpcConnection::connect_with(&network.transport(), "server:1", &tasks, timeouts, None).await.unwrap();

        let calls = (0..CALLS).map(|_| connection.call(operation(Operation::Status), Duration::from_secs(5)));
        for response in join_all(calls).await {
            assert_eq!(response, Ok(Response::Report(Report::Done)), "{peer:?}");
        }
    }
}

/// Responses that are in transit when their calls time out arrive for streams that the client has closed.
#[tokio::test(start_paused = true)]
async fn late_responses_leave_the_connection_open() {
    const DELAY: Duration = Duration::from_secs(2);

    let (network, tasks) = (Network::default(), Tasks::new());
    let owner = tasks.clone();
    let listener = move |client| {
        let (near, far) = tokio::io::duplex(1 << 20);
        let served_by = owner.clone();
        owner.spawn(async move {
            serve_connection(Box::new(far), PeerIdentity::Server, None, Arc::new(Echo), &served_by).await;
        });

        let (mut requests, mut to_client) = tokio::io::split(client);
        let (mut responses, mut to_server) = tokio::io::split(near);
        owner.spawn(async move { drop(tokio::io::copy(&mut requests, &mut to_server).await) });
        owner.spawn(async move {
            let mut delayed = vec![0; 1 << 20];
            while let Ok(length @ 1..) = responses.read(&mut delayed).await {
                tokio::time::sleep(DELAY).await;
                if to_client.write_all(&delayed[..length]).await.is_err() {
                    return;
                }
            }
        });
    };
    network.listen("server:1", Arc::new(listener));
    let connection =
        RpcConnection::connect_with(&network.transport(), "server:1", &tasks, Timeouts::LONG, None).await.unwrap();
    let call = |limit| connection.call(operation(Operation::Status), limit);
    assert_eq!(call(5 * DELAY).await, Ok(Response::Report(Report::Done)));

    let (late, waiting) = tokio::join!(join_all((0..2_000).map(|_| call(DELAY / 2))), async {
        tokio::time::sleep(DELAY / 4).await;
        call(5 * DELAY).await
    });
    assert!(late.iter().all(|response| matches!(response, Err(RpcError::Deadline { .. }))));
    assert_eq!(waiting, Ok(Response::Report(Report::Done)));
}
