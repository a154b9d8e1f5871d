//! The sidecar's end of the [heartbeat stream](crate::heartbeats). No timeout closes it.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_types::encoding;
use parking_lot::Mutex;
use tokio::sync::{RwLockReadGuard, mpsc};
use tokio::time::{Instant, sleep};

use super::{Acknowledgement, Event, Heartbeats, KEEPALIVE_INTERVAL, KEEPALIVE_LIMIT, Keepalive, Versions, is_pod};
use crate::connection::{RpcConnection, RpcError};
use crate::heartbeats::{Heartbeat, INTERVAL_EXTENSION, METHOD, Notice};

/// A stream that the server closes sooner is not opened again.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// When the oldest heartbeat without a response was sent, and the lock that makes a leave wait for the response.
type InFlight<'a> = Mutex<Option<(Instant, RwLockReadGuard<'a, ()>)>>;

enum End {
    Unsupported,
    Closed,
}

impl Heartbeats {
    /// Returns `Ok` only if the server has no heartbeat stream.
    pub(super) async fn stream(&self, connection: &RpcConnection) -> Result<(), RpcError> {
        loop {
            let opened_at = Instant::now();
            let in_flight = InFlight::default();
            let (sender, queue) = mpsc::channel(1);
            self.begin_heartbeat(&in_flight).await;

            self.stream.is_open.store(true, Ordering::Relaxed);
            let end = tokio::select! {
                biased;
                end = self.receive(connection, queue, &in_flight) => end,
                never = self.send(sender, &in_flight) => match never {},
            };
            self.stream.is_open.store(false, Ordering::Relaxed);
            self.stream.takes_leave.store(false, Ordering::Relaxed);
            self.stream.has_long_interval.store(false, Ordering::Relaxed);

            match end? {
                _ if self.stream.goodbye.borrow().is_some() => return Err(connection.closed_stream()),
                End::Unsupported => return Ok(()),
                End::Closed if opened_at.elapsed() < STABLE_AFTER => return Err(connection.closed_stream()),
                // The agent's certificate has expired, or the server is stopping. The next attempt shows which.
                End::Closed => {}
            }
        }
    }

    async fn send<'a>(&'a self, sender: mpsc::Sender<Vec<u8>>, in_flight: &InFlight<'a>) -> Infallible {
        let mut goodbye = self.stream.goodbye.subscribe();

        loop {
            tokio::select! {
                biased;
                _goodbye = goodbye.wait_for(Option::is_some) => break,
                () = self.await_interval() => {}
            }

            self.forwarder.pool.retain(&self.address);
            self.begin_heartbeat(in_flight).await;
            // A full queue already holds a heartbeat, and the responses show why one is closed.
            let _ = sender.try_send(encoding::encode(&Heartbeat::default()));
        }

        let last = goodbye.borrow().clone().unwrap_or_default();
        // `receive` notices a closed stream.
        let _ = sender.send(encoding::encode(&*last)).await;
        std::future::pending().await
    }

    /// Only a response extends the interval, so a server that stops responding is noticed at the usual rate.
    async fn await_interval(&self) {
        sleep(KEEPALIVE_INTERVAL).await;

        if self.stream.has_long_interval.swap(false, Ordering::Relaxed) {
            sleep(INTERVAL_EXTENSION).await;
        }
    }

    async fn begin_heartbeat<'a>(&'a self, in_flight: &InFlight<'a>) {
        let oldest = in_flight.lock().as_ref().map(|(sent_at, _)| *sent_at);
        match oldest {
            None => {
                let guard = self.forwarder.keepalive_lock.read().await;
                *in_flight.lock() = Some((Instant::now(), guard));
            }
            Some(sent_at) if sent_at.elapsed() >= KEEPALIVE_LIMIT => {
                let error = RpcError::Deadline { address: self.address.clone(), limit: KEEPALIVE_LIMIT };
                self.emit(Event::Unavailable(error.into_refusal())).await;
            }
            Some(_) => {}
        }
        self.emit(Event::Sent).await;
    }

    async fn receive(
        &self,
        connection: &RpcConnection,
        queue: mpsc::Receiver<Vec<u8>>,
        in_flight: &InFlight<'_>,
    ) -> Result<End, RpcError> {
        let keepalive = Some(Box::new(Keepalive::clone(&self.keepalive)));
        let first = Heartbeat { keepalive, says_goodbye: true, takes_long_interval: true, ..Heartbeat::default() };
        let first = encoding::encode(&first);
        let Some(mut notices) = Box::pin(connection.open_call::<Notice>(METHOD, first, queue)).await? else {
            return Ok(End::Unsupported);
        };

        let mut node = None;
        let mut events = None;
        let mut default_intention_allow = None;
        while let Some(notice) = notices.message().await.map_err(|status| connection.failure(&status))? {
            if notice.has_left {
                self.emit(Event::Left).await;
                // The end of the stream follows in the same read. Reporting it would overtake the queued event.
                return std::future::pending().await;
            }
            self.stream.takes_leave.fetch_or(notice.takes_leave, Ordering::Relaxed);

            node = notice.node.or(node);
            events = notice.events.or(events);
            default_intention_allow = notice.default_intention_allow.or(default_intention_allow);
            let is_relayed = notice.is_relayed;
            let versions = node.zip(events.clone()).map(|(node, events)| Versions { node, events });
            let versions = versions.filter(|_| !is_relayed && is_pod(&self.keepalive));
            let event = if notice.is_unsolicited {
                let Some(versions) = versions else { continue };
                Event::Changed(Box::new(versions))
            } else {
                let sent_at = in_flight.lock().take().map_or_else(Instant::now, |(sent_at, _)| sent_at);
                self.stream.has_long_interval.store(notice.has_long_interval, Ordering::Relaxed);

                let move_to = notice.move_to;
                let acknowledgement =
                    |servers| Acknowledgement { servers, move_to, default_intention_allow, is_relayed, versions };
                self.event_of(notice.error.map_or(Ok(notice.servers), Err), sent_at, acknowledgement)
            };
            self.emit(event).await;
        }
        Ok(End::Closed)
    }
}
