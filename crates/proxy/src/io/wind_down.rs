//! The steps in which one direction of a proxy stops before a restart, without failing a request.
//!
//! An idle connection that a server closes can cross the client's next request. So clients first get the time to learn
//! of the close from a response, and those that have just connected get the time to send their request.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::TcpListener;
use tokio::sync::watch;

use super::connections::Connections;
use super::socket;

/// How far a direction has wound down.
pub struct WindDown {
    /// Apart from `stage`, because each request reads it.
    announces_close: AtomicBool,
    stage: watch::Sender<Stage>,
    /// The outbound connections that are served as HTTP.
    pub(crate) http: Connections,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Serving,
    NotAdmitting,
    ClosingHttp,
}

impl Default for WindDown {
    fn default() -> Self {
        Self {
            announces_close: AtomicBool::new(false),
            stage: watch::Sender::new(Stage::Serving),
            http: Connections::limited_to(usize::MAX),
        }
    }
}

impl WindDown {
    /// Completes once no new connection is admitted.
    pub async fn until_not_admitting(&self) {
        self.reached(Stage::NotAdmitting).await;
    }

    /// Makes each further HTTP/1 response the last of its connection.
    pub fn announce_close(&self) {
        self.announces_close.store(true, Ordering::Relaxed);
    }

    /// Takes no further connection. Inbound ones are refused, and the application's wait.
    pub fn stop_admitting(&self) {
        self.stage.send_replace(Stage::NotAdmitting);
    }

    /// Closes the outbound HTTP connections after their open requests, and waits for that.
    pub async fn close_http(&self) {
        self.stage.send_replace(Stage::ClosingHttp);
        self.http.all_closed().await;
    }

    pub(crate) fn announces_close(&self) -> bool {
        self.announces_close.load(Ordering::Relaxed)
    }

    pub(crate) async fn reached(&self, stage: Stage) {
        // Cannot fail: `self` owns the sender.
        let _ = self.stage.subscribe().wait_for(|current| *current >= stage).await;
    }

    /// Runs `accepting`, and has `listener` ignore new connections after [`Self::stop_admitting`]. Closing it would
    /// reset those in its backlog.
    pub(crate) async fn admit(&self, listener: &TcpListener, accepting: impl Future<Output = ()>) {
        let stopping = async {
            self.reached(Stage::NotAdmitting).await;
            socket::ignore_new_connections(listener);
        };
        tokio::join!(accepting, stopping);
    }
}
