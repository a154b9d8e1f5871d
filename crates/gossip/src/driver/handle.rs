//! The handle through which the rest of the process uses a gossip pool.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::Resolver;
use parking_lot::Mutex;
use tokio::sync::{broadcast, mpsc, oneshot};

use super::tunnel::{Tunnel, TunnelSlot};
use crate::core::{Core, EventError, KeyOperation, KeyReport, QueryError, QueryOptions, Question};
use crate::event::{Event, Member};
use crate::keyring::{KeyError, decode_key};
use crate::metrics::GossipMetrics;
use crate::wire::WireError;
use crate::wire::tags::Tags;

/// Maximum number of buffered responses per query.
const MAX_RESPONSES: usize = 1024;
/// Overall timeout of a request, such as a join with all its streams or a leave with all its phases.
const REQUEST_LIMIT: Duration = Duration::from_secs(60);

type Work<T> = Box<dyn FnOnce(&mut Core, Duration) -> T + Send>;

/// A request from a handle to the driver task.
pub(super) enum Command {
    Run(Work<()>),
    /// Runs the closure, then replies when the event that it names occurs.
    Await(Work<Result<Wait, GossipError>>, Waiting),
    Query {
        name: String,
        payload: Vec<u8>,
        options: QueryOptions,
        answers: mpsc::Sender<Answer>,
        reply: oneshot::Sender<Result<u64, QueryError>>,
    },
}

/// Reply channel of a pending request.
pub(super) type Waiting = oneshot::Sender<Result<Event, GossipError>>;

/// What a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Wait {
    Join(u64),
    Removal(u64),
    Keys(u64),
    Tags,
    Gone,
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The member has stopped.
    #[error("the gossip pool has stopped")]
    Stopped,
    /// The request timed out.
    #[error("gossip request timed out after {} s", REQUEST_LIMIT.as_secs())]
    TimedOut,
    /// No address could be joined.
    #[error("{}", .0.join("\n"))]
    Join(Vec<String>),
    /// An event is too long.
    #[error(transparent)]
    Event(#[from] EventError),
    /// A query or response could not be sent.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The key is invalid.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The tags could not be encoded.
    #[error(transparent)]
    Tags(#[from] WireError),
    /// A keyring operation did not succeed on every member.
    #[error("{}/{} nodes reported success", .0.responses - .0.errors, .0.members)]
    Keys(Box<KeyReport>),
    /// The force-leave broadcast timed out.
    #[error("timed out broadcasting node removal")]
    Removal,
}

/// An ack or response to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A member acked the query.
    Received {
        /// Node name.
        from: String,
    },
    /// A member responded.
    Response {
        /// Node name.
        from: String,
        /// Response payload.
        payload: Vec<u8>,
    },
}

/// Stream of acks and responses. Closes at the query's deadline.
pub type Answers = mpsc::Receiver<Answer>;

/// Shared handle to a running pool member. When the last clone is dropped, the member stops without leaving.
#[derive(Clone)]
pub struct Gossip {
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) events: broadcast::Sender<Event>,
    pub(super) address: SocketAddr,
    pub(super) resolver: Resolver,
    pub(super) metrics: Arc<Mutex<GossipMetrics>>,
    pub(super) tunnel: TunnelSlot,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Gossip").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Gossip {
    /// The advertise address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Uses `tunnel` until its owner drops it. A pool takes only one.
    #[doc(hidden)]
    pub fn set_tunnel(&self, tunnel: &Arc<dyn Tunnel>) {
        self.tunnel.set(tunnel);
    }

    /// Metrics as of the last timer tick, about one second old.
    pub fn figures(&self) -> GossipMetrics {
        *self.metrics.lock()
    }

    /// Subscribes to events. A subscriber that lags gets the number of missed events and should resync from
    /// [`Gossip::members`].
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// Runs `work` on the driver task and returns its result.
    ///
    /// # Errors
    /// The member has stopped.
    pub async fn with_core<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Core, Duration) -> T + Send + 'static,
    ) -> Result<T, GossipError> {
        let (reply, response) = oneshot::channel();
        let command = Command::Run(Box::new(move |core, now| {
            let _ = reply.send(work(core, now));
        }));
        self.commands.send(command).await.map_err(|_| GossipError::Stopped)?;
        response.await.map_err(|_| GossipError::Stopped)
    }

    async fn until(
        &self,
        work: impl FnOnce(&mut Core, Duration) -> Result<Wait, GossipError> + Send + 'static,
    ) -> Result<Event, GossipError> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(Command::Await(Box::new(work), reply)).await.map_err(|_| GossipError::Stopped)?;
        match tokio::time::timeout(REQUEST_LIMIT, answer).await {
            Ok(end) => end.map_err(|_| GossipError::Stopped)?,
            Err(_) => Err(GossipError::TimedOut),
        }
    }

    /// All known members, sorted by name.
    ///
    /// # Errors
    /// The member has stopped.
    pub async fn members(&self) -> Result<Vec<Member>, GossipError> {
        let mut members = self.with_core(|core, _| core.members().collect::<Vec<_>>()).await?;
        members.sort_by(|one, other| one.record.name().cmp(other.record.name()));
        Ok(members)
    }

    /// Joins a pool through `host:port` or `name/host:port` addresses. Returns the number of members reached.
    ///
    /// # Errors
    /// No member was reached.
    pub async fn join(&self, addresses: &[String], ignore_old: bool) -> Result<usize, GossipError> {
        let (mut resolved, mut failures) = (Vec::new(), Vec::new());
        for address in addresses {
            if let Some(member) = self.tunnel.get().and_then(|tunnel| tunnel.resolve(address)) {
                resolved.push(member);
                continue;
            }
            let index = address.rsplit_once('/').map_or(address.as_str(), |(_, index)| index);
            match self.resolver.resolve(index).await {
                Ok(found) => resolved.extend(found),
                Err(error) => failures.push(format!("Failed to resolve {address}: {error}")),
            }
        }
        if resolved.is_empty() {
            failures.push("there is no address to join".into());
            return Err(GossipError::Join(failures));
        }
        let event = self.until(move |core, now| Ok(Wait::Join(core.join(now, &resolved, ignore_old)))).await?;
        match event {
            Event::Joined { reached: 0, failures: more, .. } => {
                failures.extend(more);
                Err(GossipError::Join(failures))
            }
            Event::Joined { reached, .. } => Ok(reached),
            _ => Err(GossipError::Stopped),
        }
    }

    /// Whether a member with the local name responds at `address` within the timeout.
    #[doc(hidden)]
    pub async fn has_namesake_at(&self, address: SocketAddr, within: Duration) -> bool {
        let event = self.until(move |core, now| Ok(Wait::Join(core.ping_namesake(now, address, within)))).await;
        matches!(event, Ok(Event::Joined { reached: 1, .. }))
    }

    /// Leaves gracefully and waits for the broadcast. The member's tasks keep running until they are stopped.
    ///
    /// # Errors
    /// The member has stopped, or the leave timed out.
    pub async fn leave(&self) -> Result<(), GossipError> {
        self.until(|core, now| {
            core.leave(now);
            Ok(Wait::Gone)
        })
        .await
        .map(|_| ())
    }

    /// Force-leaves a failed member; with `prune`, all members also erase it.
    ///
    /// # Errors
    /// The broadcast timed out.
    pub async fn remove(&self, node: &str, prune: bool) -> Result<(), GossipError> {
        let node = node.to_owned();
        match self.until(move |core, now| Ok(Wait::Removal(core.remove(now, &node, prune)))).await? {
            Event::RemovalTold { told: true, .. } => Ok(()),
            _ => Err(GossipError::Removal),
        }
    }

    /// Broadcasts a user event and returns its Lamport time.
    ///
    /// # Errors
    /// The event is too large.
    pub async fn user_event(&self, name: &str, payload: &[u8], coalesce: bool) -> Result<u64, GossipError> {
        let (name, payload) = (name.to_owned(), payload.to_vec());
        Ok(self.with_core(move |core, now| core.user_event(now, &name, &payload, coalesce)).await??)
    }

    /// Broadcasts a query. Responses arrive until its deadline.
    ///
    /// # Errors
    /// The query is too large, or too many queries are running.
    pub async fn query(&self, name: &str, payload: &[u8], options: QueryOptions) -> Result<Answers, GossipError> {
        let (answers, received) = mpsc::channel(MAX_RESPONSES);
        let (reply, response) = oneshot::channel();
        let command = Command::Query { name: name.to_owned(), payload: payload.to_vec(), options, answers, reply };
        self.commands.send(command).await.map_err(|_| GossipError::Stopped)?;
        response.await.map_err(|_| GossipError::Stopped)??;
        Ok(received)
    }

    /// Responds to a query.
    ///
    /// # Errors
    /// The response is too large or past the deadline.
    pub async fn respond(&self, question: Question, payload: Vec<u8>) -> Result<(), GossipError> {
        Ok(self.with_core(move |core, now| core.respond(now, &question, &payload)).await??)
    }

    /// Applies a keyring operation on every member. `key` is base64, and is ignored when listing.
    ///
    /// # Errors
    /// The key is invalid, or some members failed; the report has their messages.
    pub async fn change_keys(&self, operation: KeyOperation, key: &str, relay: u8) -> Result<KeyReport, GossipError> {
        let key = if operation == KeyOperation::List { Vec::new() } else { decode_key(key)?.to_vec() };
        match self.until(move |core, now| Ok(Wait::Keys(core.change_keys(now, operation, &key, relay)?))).await? {
            Event::Keys { report, .. } if report.is_complete() => Ok(report),
            Event::Keys { report, .. } => Err(GossipError::Keys(Box::new(report))),
            _ => Err(GossipError::Stopped),
        }
    }

    /// Replaces the local tags and waits for the broadcast.
    ///
    /// # Errors
    /// The encoded tags exceed the metadata limit.
    pub async fn set_tags(&self, tags: Tags) -> Result<(), GossipError> {
        self.until(move |core, now| {
            core.set_tags(now, tags)?;
            Ok(Wait::Tags)
        })
        .await
        .map(|_| ())
    }
}
