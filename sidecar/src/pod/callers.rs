//! Observes a terminating pod's callers, so that its shutdown waits only for those that exist.

use std::pin::pin;
use std::time::Duration;

use lictor_proxy::telemetry::DirectionMetrics;
use tokio::time::{Instant, sleep};

/// Interval at which a serving sidecar notes its received bytes. A call stays recent for one to two intervals.
const RECENT_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a received byte after which the callers count as gone.
const SILENCE: Duration = Duration::from_millis(300);
/// Interval at which a shutdown examines the counters, so that requests pay for no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for `terminating`, and returns whether the pod had a call shortly before.
pub(crate) async fn had_recent_call(inbound: &DirectionMetrics, terminating: impl Future<Output = ()>) -> bool {
    let mut terminating = pin!(terminating);
    let mut older = inbound.received_bytes();
    let mut newer = older;

    loop {
        tokio::select! {
            biased;
            () = &mut terminating => return inbound.received_bytes() != older,
            () = sleep(RECENT_INTERVAL) => older = std::mem::replace(&mut newer, inbound.received_bytes()),
        }
    }
}

/// Waits until the callers have stopped sending. A busy connection prevents that, so this needs a timeout.
pub(crate) async fn until_silent(inbound: &DirectionMetrics) {
    let mut received = inbound.received_bytes();
    let mut since = Instant::now();

    while since.elapsed() < SILENCE {
        sleep(POLL_INTERVAL).await;
        if inbound.received_bytes() != received {
            received = inbound.received_bytes();
            since = Instant::now();
        }
    }
}

/// Waits until each inbound connection has closed or is idle. This needs a timeout too.
pub(crate) async fn until_requests_end(inbound: &DirectionMetrics) {
    while inbound.has_busy_connection() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until each inbound connection has closed. This needs a timeout too.
pub(crate) async fn until_connections_close(inbound: &DirectionMetrics) {
    while inbound.connections.open() > 0 {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use lictor_proxy::telemetry::Metrics;
    use lictor_runtime::Tasks;
    use lictor_types::traffic::{Direction, Edge};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The two ends of a proxied TCP connection.
    struct Connection {
        caller: DuplexStream,
        application: DuplexStream,
    }

    impl Connection {
        fn open(inbound: &DirectionMetrics, tasks: &Tasks) -> Self {
            let (caller, mut near) = duplex(64);
            let (application, mut far) = duplex(64);
            let permit = inbound.connections.enter().unwrap();
            let counters = inbound.counters.clone();

            tasks.spawn(async move {
                let mut connection = counters.edge(Edge::new("web", Direction::Inbound, "api", true)).open_tcp(None);
                connection.copy_inbound(&mut near, &mut far, &counters, pending()).await;
                drop(permit);
            });
            Self { caller, application }
        }

        async fn request(&mut self) {
            self.caller.write_u8(1).await.unwrap();
            self.application.read_u8().await.unwrap();
        }

        async fn respond(&mut self) {
            self.application.write_u8(2).await.unwrap();
            self.caller.read_u8().await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn open_request_is_awaited_and_an_idle_connection_is_not() {
        let inbound = Metrics::new(10, 10).inbound;
        let tasks = Tasks::new();
        let _unused = Connection::open(&inbound, &tasks);
        let mut used = Connection::open(&inbound, &tasks);

        used.request().await;
        assert!(timeout(4 * SECOND, until_requests_end(&inbound)).await.is_err());

        // This may be only the head of a response, or that of another request.
        used.respond().await;
        assert!(timeout(4 * SECOND, until_requests_end(&inbound)).await.is_err());
        assert!(timeout(2 * SECOND, until_requests_end(&inbound)).await.is_ok());

        let _http = inbound.connections.enter();
        assert!(timeout(60 * SECOND, until_requests_end(&inbound)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn silence_begins_after_the_last_call() {
        let inbound = Metrics::new(10, 10).inbound;
        let mut connection = Connection::open(&inbound, &Tasks::new());
        let began = Instant::now();

        let calling = async {
            for _ in 0..10 {
                sleep(SECOND / 10).await;
                connection.request().await;
            }
        };
        let waiting = async {
            until_silent(&inbound).await;
            began.elapsed()
        };

        let ((), elapsed) = tokio::join!(calling, waiting);
        assert!((SECOND + SILENCE..2 * SECOND).contains(&elapsed), "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn call_is_recent_for_a_few_seconds() {
        for (age, expected) in [(Duration::ZERO, true), (RECENT_INTERVAL, true), (2 * RECENT_INTERVAL, false)] {
            let inbound = Metrics::new(10, 10).inbound;
            let mut connection = Connection::open(&inbound, &Tasks::new());

            let terminating = async {
                sleep(SECOND).await;
                connection.request().await;
                sleep(age).await;
            };
            assert_eq!(had_recent_call(&inbound, terminating).await, expected, "{age:?}");
        }
    }
}
