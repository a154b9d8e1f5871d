//! The heartbeats to one server. They have a fixed rate, whatever the server responds.
//!
//! An agent without gossip sends them on a stream where the server has one. Otherwise each is a keepalive call.

mod streaming;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lictor_runtime::transport::Boxed;
use lictor_types::rpc::{Operation, Report, Request, RequestBody, Response};
use lictor_types::{ApiError, Credential};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::keepalive_batch::Keepalive;
use super::reported::Versions;
use super::{Forwarder, KEEPALIVE_INTERVAL};
use crate::connection::RpcError;
use crate::heartbeats::{Goodbye, Heartbeat};
use crate::relay;
use lictor_types::address_table::POD_UID_META;

/// Timeout of a keepalive. It is far above the servers' hold, and only ends the call.
const KEEPALIVE_LIMIT: Duration = Duration::from_secs(20);
/// How long a retired stream stays open after its goodbye. Closing it discards what is not yet written.
const GOODBYE_LIMIT: Duration = Duration::from_secs(2);

/// What happens on a link.
pub(super) enum Event {
    Connected,
    /// A heartbeat was sent.
    Sent,
    Acknowledged(Box<Acknowledgement>),
    /// The server reports a change between two heartbeats.
    Changed(Box<Versions>),
    /// The server responds, but the leader may not hear of this agent through it.
    Unavailable(ApiError),
    /// The leader has accepted the leave. No event follows.
    Left,
    /// The last event.
    Lost(RpcError),
}

/// What a server reports with the response to a heartbeat.
pub(super) struct Acknowledgement {
    pub(super) servers: Option<Report>,
    pub(super) move_to: Option<String>,
    pub(super) default_intention_allow: Option<bool>,
    pub(super) is_relayed: bool,
    pub(super) versions: Option<Versions>,
}

/// It runs only while [`Link::next`] is polled. Dropping it stops the heartbeats, and leaves the connection open.
pub(super) struct Link {
    pub(super) address: String,
    events: mpsc::Receiver<Event>,
    running: Boxed<'static, Result<Infallible, RpcError>>,
    stream: Arc<StreamState>,
}

/// What a link and its heartbeat stream share.
#[derive(Default)]
struct StreamState {
    is_open: AtomicBool,
    takes_leave: AtomicBool,
    /// Whether the response to the last heartbeat has postponed the next one.
    has_long_interval: AtomicBool,
    /// The last message.
    goodbye: watch::Sender<Option<Box<Heartbeat>>>,
}

struct Heartbeats {
    forwarder: Arc<Forwarder>,
    address: String,
    keepalive: Arc<Keepalive>,
    events: mpsc::Sender<Event>,
    stream: Arc<StreamState>,
}

impl Link {
    pub(super) fn open(forwarder: Arc<Forwarder>, address: String, keepalive: Arc<Keepalive>) -> Self {
        let (sender, events) = mpsc::channel(2);
        let stream = Arc::<StreamState>::default();
        let heartbeats =
            Heartbeats { forwarder, address: address.clone(), keepalive, events: sender, stream: Arc::clone(&stream) };

        Self { address, events, running: Box::pin(heartbeats.run()), stream }
    }

    /// Closes it in a manner that the server does not take for a crash.
    pub(super) async fn retire(mut self) {
        if self.stream.is_open.load(Ordering::Relaxed) {
            let _either = timeout(GOODBYE_LIMIT, self.say(Goodbye::Moving, None)).await;
        }
    }

    /// Whether its server has announced that it carries out [`Self::leave`].
    pub(super) fn takes_leave(&self) -> bool {
        self.stream.takes_leave.load(Ordering::Relaxed)
    }

    /// Leaves the datacenter through this server. Returns false if no stream is open, or it ends without a confirmation.
    pub(super) async fn leave(mut self, credential: Credential) -> bool {
        self.stream.is_open.load(Ordering::Relaxed) && self.say(Goodbye::Leaving, Some(credential)).await
    }

    /// Runs the stream to its end, and returns whether the server has confirmed a leave.
    async fn say(&mut self, goodbye: Goodbye, credential: Option<Credential>) -> bool {
        let last = Heartbeat { goodbye: Some(goodbye), credential, ..Heartbeat::default() };
        self.stream.goodbye.send_replace(Some(Box::new(last)));

        loop {
            match self.next().await {
                Event::Left => return true,
                Event::Lost(_) => return false,
                _ => {}
            }
        }
    }

    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Event {
        tokio::select! {
            biased;
            Some(event) = self.events.recv() => event,
            Err(error) = &mut self.running => Event::Lost(error),
        }
    }
}

impl Heartbeats {
    async fn run(self) -> Result<Infallible, RpcError> {
        let connection = self.forwarder.pool.connect(&self.address).await?;
        self.emit(Event::Connected).await;
        if has_stream(&self.keepalive) {
            self.stream(&connection).await?;
        }
        drop(connection);
        loop {
            let next = Instant::now() + KEEPALIVE_INTERVAL;
            Box::pin(self.send_keepalive()).await?;
            let _either = timeout_at(next, self.forwarder.contact.broken.notified()).await;
        }
    }

    async fn emit(&self, event: Event) {
        // The receiver outlives this future.
        let _ = self.events.send(event).await;
    }

    async fn send_keepalive(&self) -> Result<(), RpcError> {
        let pool = &self.forwarder.pool;
        let (credential, mut member) = Keepalive::clone(&self.keepalive);
        member.tags.extend(self.forwarder.keepalive_tag.lock().clone());
        let request = Request::new(credential, RequestBody::Operate(Operation::Keepalive(member)));
        let _in_flight = self.forwarder.keepalive_lock.read().await;
        self.emit(Event::Sent).await;
        let begun = Instant::now();
        let (result, relayed_via) = relay::observe(pool.call(&self.address, request, KEEPALIVE_LIMIT)).await;
        self.forwarder.record_rejection(&result);
        let result = match result {
            Ok(Response::Refused(error)) => Err(error),
            Ok(Response::Report(report)) => Ok(Some(report)),
            Ok(_) => Ok(None),
            Err(error) if error.is_disconnection() => return Err(error),
            Err(error) => Err(error.into_refusal()),
        };
        let acknowledgement = |servers| Acknowledgement {
            servers,
            move_to: pool.take_move_target(&self.address),
            default_intention_allow: pool.default_intention_allow(&self.address),
            is_relayed: relayed_via.is_some(),
            versions: None,
        };
        self.emit(self.event_of(result, begun, acknowledgement)).await;
        Ok(())
    }

    /// Interprets the response to a heartbeat that was sent at `begun`.
    fn event_of(
        &self,
        result: Result<Option<Report>, ApiError>,
        begun: Instant,
        acknowledgement: impl FnOnce(Option<Report>) -> Acknowledgement,
    ) -> Event {
        let servers = match result {
            Ok(servers) => servers,
            Err(error) if error.may_retry() => return Event::Unavailable(error),
            Err(error) => {
                // The server is reachable but rejects this member. Another server would do the same.
                tracing::warn!(server = self.address, %error, "server rejected this member's keepalive");
                None
            }
        };
        self.forwarder.pool.set_pace(&self.address, begun.elapsed());
        Event::Acknowledged(Box::new(acknowledgement(servers)))
    }
}

/// An agent with gossip opens no stream. The leader compares the times of its keepalives with gossip.
pub(super) fn has_stream(keepalive: &Keepalive) -> bool {
    is_pod(keepalive) || keepalive.1.port == 0
}

pub(super) fn is_pod((_, member): &Keepalive) -> bool {
    member.meta.contains_key(POD_UID_META)
}
