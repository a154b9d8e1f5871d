//! Finds out whether the dialer of an open stream is alive, when another one presents the same secret.
//!
//! A dialer's new leader and a restored copy of the dialer look alike. Only the copy finds its predecessor responding.

use std::convert::Infallible;
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// How long a dialer has to respond. It is well within the 4 s for which the other one waits.
const PING_LIMIT: Duration = Duration::from_secs(2);

/// Pings the dialer of one connection.
#[derive(Clone)]
pub(super) struct Pinger(mpsc::Sender<oneshot::Sender<()>>);

/// Returns a pinger, and the future that serves it for as long as the connection has its stream.
pub(super) fn pinger(mut connection: PingPong) -> (Pinger, impl Future<Output = Infallible>) {
    let (pinger, mut requests) = mpsc::channel::<oneshot::Sender<()>>(1);
    let serving = async move {
        while let Some(response) = requests.recv().await {
            if connection.ping(Ping::opaque()).await.is_ok() {
                // It fails if the request has timed out.
                let _either = response.send(());
            }
        }
        std::future::pending().await
    };

    (Pinger(pinger), serving)
}

impl Pinger {
    /// Whether the stream is open and its dialer responds in time.
    pub(super) async fn is_alive(&self) -> bool {
        let (response, pong) = oneshot::channel();
        let ping = async { self.0.send(response).await.is_ok() && pong.await.is_ok() };

        timeout(PING_LIMIT, ping).await.unwrap_or(false)
    }
}
