//! User events: each agent holds a ring buffer of the most recent ones that match it.
//!
//! ```text
//!  PUT /v1/event/fire ─> the leader's ring ─> every server's ring ─> every agent's ring ─> GET /v1/event/list
//! ```
//!
//! Each hop long-polls the [`Ring`] before it. The leader also broadcasts events over gossip, and a client that gossips
//! with servers receives them there instead of polling. Duplicates are dropped. Nothing is persisted: delivery is at
//! most once and unordered, and an agent misses events that are overwritten, or whose server exits, while it is
//! offline.
//!
//! Invariants
//! - A ring holds [`EVENTS_MAX`] events and drops any whose id is among the last `IDS_MAX` that it accepted.
//! - An agent ignores events from before it started.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lictor_regex::Regex;
use lictor_runtime::Backoff;
use lictor_types::error::ErrorKind;
use lictor_types::event::{EVENT_VERSION, EventBatch, FollowEvents, PAYLOAD_BYTES_MAX, UserEvent};
use lictor_types::rpc::{Operation, Report};
use lictor_types::{ApiError, Credential};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::agent::Agent;

/// Capacity of a ring. The oldest event is evicted first.
pub const EVENTS_MAX: usize = 256;
/// Ids retained for deduplication: enough to cover replays after a failover to lagging servers.
const IDS_MAX: usize = 4 * EVENTS_MAX;
/// Wait time of a long poll for events.
pub const FOLLOW_WAIT: Duration = Duration::from_secs(60);
/// Backoff after a failed poll. Every agent without gossip polls, so recovering servers must not get all retries at
/// once.
const RETRY: Backoff = Backoff { shortest: Duration::from_millis(250), longest: Duration::from_secs(20) };
/// Maximum length of a filter, in bytes.
const FILTER_BYTES_MAX: usize = 512;
/// Maximum memory of a compiled filter, in bytes.
const EXPRESSION_BYTES_MAX: usize = 256 * 1024;
/// Maximum length of an event name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// A ring buffer of recent events that supports long polling.
pub struct Ring {
    id: String,
    state: Mutex<RingState>,
    last: watch::Sender<u64>,
}

#[derive(Default)]
struct RingState {
    /// Events with their sequence numbers.
    events: VecDeque<(u64, UserEvent)>,
    /// Ids of these events and of some evicted ones.
    ids: VecDeque<String>,
    /// Sequence number of the latest event.
    sequence: u64,
    clock: u64,
}

impl Ring {
    /// Creates an empty ring. `id` must be unique across rings and process restarts.
    pub fn new(id: String) -> Self {
        Self { id, state: Mutex::default(), last: watch::channel(0).0 }
    }

    /// Adds an event that already has a Lamport time. Returns whether it was new.
    pub fn push(&self, event: UserEvent) -> bool {
        let mut state = self.state.lock();
        if state.ids.contains(&event.id) {
            return false;
        }
        state.ids.push_back(event.id.clone());
        if state.ids.len() > IDS_MAX {
            state.ids.pop_front();
        }
        state.clock = state.clock.max(event.lamport_time);
        state.sequence += 1;
        let sequence = state.sequence;
        state.events.push_back((sequence, event));
        if state.events.len() > EVENTS_MAX {
            state.events.pop_front();
        }
        drop(state);
        self.last.send_replace(sequence);
        true
    }

    /// Adds a locally fired event, assigning the next Lamport time.
    pub fn fire(&self, event: UserEvent) {
        let lamport_time = self.state.lock().clock + 1;
        self.push(UserEvent { lamport_time, ..event });
    }

    /// Returns the buffered events, oldest first.
    pub fn events(&self) -> Vec<UserEvent> {
        self.state.lock().events.iter().map(|(_, event)| event.clone()).collect()
    }

    /// Returns a channel that changes with every new event.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.last.subscribe()
    }

    /// Returns the events after the requested position, waiting for one if there are none.
    pub async fn follow(&self, request: &FollowEvents) -> EventBatch {
        let mut changes = self.changes();
        changes.borrow_and_update();
        let batch = self.after(request);
        if request.ring != self.id || !batch.events.is_empty() {
            return batch;
        }
        let wait = Duration::from_millis(request.wait_millis).min(FOLLOW_WAIT);
        // On a change or a timeout, return whatever is buffered.
        let _ = tokio::time::timeout(wait, changes.changed()).await;
        self.after(request)
    }

    fn after(&self, request: &FollowEvents) -> EventBatch {
        let state = self.state.lock();
        let from = match request.ring.as_str() {
            "" => state.sequence,
            ring if ring == self.id => request.after,
            _ => 0,
        };
        let events =
            state.events.iter().filter(|(sequence, _)| *sequence > from).map(|(_, event)| event.clone()).collect();
        EventBatch { ring: self.id.clone(), next: state.sequence, clock: state.clock, events }
    }
}

/// A reader's position in a ring.
#[derive(Default)]
pub struct Cursor {
    ring: String,
    after: u64,
    /// Events up to this Lamport time predate the reader.
    floor: u64,
}

impl Cursor {
    /// Creates a cursor that also reads the events already in the ring.
    pub fn from_the_start() -> Self {
        // No ring has this id, so the first response contains all events.
        Self { ring: "none".into(), ..Self::default() }
    }

    /// Returns the next poll request.
    pub fn question(&self) -> FollowEvents {
        FollowEvents { ring: self.ring.clone(), after: self.after, wait_millis: FOLLOW_WAIT.as_millis() as u64 }
    }

    /// Advances past `batch` and returns its events that do not predate the reader.
    pub fn take(&mut self, batch: EventBatch) -> Vec<UserEvent> {
        // The first response sets the floor. The Lamport clock resets when all servers restart.
        if self.ring.is_empty() || batch.clock < self.floor {
            self.floor = if self.ring.is_empty() { batch.clock } else { 0 };
        }
        self.ring = batch.ring;
        self.after = batch.next;
        let floor = self.floor;
        batch.events.into_iter().filter(|event| event.lamport_time > floor).collect()
    }
}

/// Polls the servers for events and stores those that match this agent. Runs until dropped.
pub async fn follow(agent: Arc<Agent>) {
    let mut cursor = Cursor::default();
    let mut failures = 0u32;
    loop {
        // A client that receives events through gossip need not poll. A server's agent polls its own server, which is
        // cheap.
        if !agent.identity.server && agent.pools.hears_a_server().await {
            tokio::time::sleep(FOLLOW_WAIT).await;
            continue;
        }
        let request = Operation::FollowEvents(cursor.question());
        match agent.datacenter.operate(&Credential::anonymous(), request).await {
            Ok(Report::Events(batch)) => {
                failures = 0;
                for event in cursor.take(batch) {
                    take(&agent, event);
                }
            }
            Ok(_) => failures += 1,
            Err(error) => {
                tracing::debug!(%error, "failed to poll for user events");
                failures += 1;
            }
        }
        if failures > 0 {
            tokio::time::sleep(RETRY.after(failures - 1, &*agent.rng)).await;
        }
    }
}

/// Stores an event if it matches this agent and is new.
pub(crate) fn take(agent: &Agent, event: UserEvent) {
    if is_meant(&event, agent) && agent.events.push(event.clone()) {
        tracing::debug!(name = event.name, id = event.id, "new event");
    }
}

/// Validates an event, with Consul's error messages.
///
/// # Errors
/// The name, payload or a filter is invalid.
pub fn check(event: &UserEvent) -> Result<(), ApiError> {
    if event.name.is_empty() {
        return Err(ApiError::failed("User event missing name"));
    }
    if event.name.len() > NAME_BYTES_MAX {
        let text = format!("the event name has {} bytes, at most {NAME_BYTES_MAX} are allowed", event.name.len());
        return Err(ApiError::new(ErrorKind::TooLarge, text));
    }
    if event.payload.len() > PAYLOAD_BYTES_MAX {
        let received = event.payload.len();
        return Err(ApiError::new(
            ErrorKind::TooLarge,
            format!("Event payload too large, received {received} bytes, max size: {PAYLOAD_BYTES_MAX} bytes."),
        ));
    }
    if !event.tag_filter.is_empty() && event.service_filter.is_empty() {
        return Err(ApiError::failed("Cannot provide tag filter without service filter"));
    }
    for (what, filter) in [("node", &event.node_filter), ("service", &event.service_filter), ("tag", &event.tag_filter)]
    {
        self::filter(what, filter)?;
    }
    Ok(())
}

/// Compiles a filter from a request.
///
/// # Errors
/// The filter is not a valid regular expression. The message is Consul's.
pub fn filter(what: &str, text: &str) -> Result<Regex, ApiError> {
    expression(text).map_err(|reason| ApiError::failed(format!("Invalid {what} filter: {reason}")))
}

fn expression(text: &str) -> Result<Regex, String> {
    if text.len() > FILTER_BYTES_MAX {
        return Err(format!("it has {} bytes, at most {FILTER_BYTES_MAX} are allowed", text.len()));
    }
    lictor_regex::compile(text, EXPRESSION_BYTES_MAX)
        .map_err(|reason| format!("error parsing regexp: {reason}: `{text}`"))
}

/// Whether the event's filters match this agent.
fn is_meant(event: &UserEvent, agent: &Agent) -> bool {
    let services = agent.local.services();
    let services: Vec<(&str, &[String])> =
        services.values().map(|service| (service.id_text(), service.tags.as_slice())).collect();
    passes(event, agent.identity.node_name.as_str(), &services)
}

fn passes(event: &UserEvent, node: &str, services: &[(&str, &[String])]) -> bool {
    if event.version > EVENT_VERSION {
        tracing::warn!(version = event.version, name = event.name, "ignoring user event with an unsupported version");
        return false;
    }
    let matches = |filter: &str, text: &str| expression(filter).is_ok_and(|expression| expression.is_match(text));
    if !event.node_filter.is_empty() && !matches(&event.node_filter, node) {
        return false;
    }
    if event.service_filter.is_empty() {
        return true;
    }
    services.iter().any(|(id, tags)| {
        matches(&event.service_filter, id)
            && (event.tag_filter.is_empty() || tags.iter().any(|tag| matches(&event.tag_filter, tag)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: u64) -> UserEvent {
        UserEvent {
            id: format!("{id:032x}"),
            name: "deploy".into(),
            payload: Vec::new(),
            node_filter: String::new(),
            service_filter: String::new(),
            tag_filter: String::new(),
            version: EVENT_VERSION,
            lamport_time: 0,
        }
    }

    fn ids(events: &[UserEvent]) -> Vec<u64> {
        events.iter().map(|event| u64::from_str_radix(&event.id, 16).unwrap()).collect()
    }

    #[test]
    fn ring_retains_newest_events_and_drops_duplicates() {
        let ring = Ring::new("r".into());
        for id in 0..300 {
            ring.fire(event(id));
        }
        assert!(!ring.push(event(299)));
        assert!(!ring.push(event(3)), "an evicted event was accepted again");
        let events = ring.events();
        assert_eq!(events.len(), EVENTS_MAX);
        assert_eq!(ids(&events)[..2], [44, 45]);
        assert_eq!(events.last().map(|event| event.lamport_time), Some(300));
    }

    #[tokio::test(start_paused = true)]
    async fn reader_gets_each_event_once_and_none_from_before_it_started() {
        let ring = Ring::new("r".into());
        let mut cursor = Cursor::default();
        ring.fire(event(1));
        assert!(cursor.take(ring.follow(&cursor.question()).await).is_empty());
        ring.fire(event(2));
        assert_eq!(ids(&cursor.take(ring.follow(&cursor.question()).await)), [2]);
        let request = cursor.question();
        let (batch, ()) = tokio::join!(ring.follow(&request), async { ring.fire(event(3)) });
        assert_eq!(ids(&cursor.take(batch)), [3]);
        // No event is fired, so the poll times out.
        assert!(cursor.take(ring.follow(&cursor.question()).await).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn reader_catches_up_after_failover() {
        let (one, other) = (Ring::new("one".into()), Ring::new("other".into()));
        one.fire(event(1));
        other.push(one.events().remove(0));
        let mut cursor = Cursor::default();
        cursor.take(one.follow(&cursor.question()).await);
        other.fire(event(2));
        assert_eq!(ids(&cursor.take(other.follow(&cursor.question()).await)), [2]);
        // All servers restarted, so their clock is behind.
        let fresh = Ring::new("fresh".into());
        cursor.floor = 10;
        fresh.fire(event(3));
        assert_eq!(ids(&cursor.take(fresh.follow(&cursor.question()).await)), [3]);
    }

    #[test]
    fn event_filters_select_agents() {
        let tags = ["v1".to_owned(), "primary".to_owned()];
        let services: [(&str, &[String]); 2] = [("web-1", &tags), ("db", &[])];
        let passes = |node: &str, service: &str, tag: &str| {
            let filtered = UserEvent {
                node_filter: node.into(),
                service_filter: service.into(),
                tag_filter: tag.into(),
                ..event(1)
            };
            check(&filtered).unwrap();
            passes(&filtered, "node-7", &services)
        };
        assert!(
            passes("", "", "") && passes("^node-\\d$", "", "") && passes("", "web", "") && passes("7", "web", "^v")
        );
        assert!(
            !passes("^7", "", "") && !passes("", "^eb", "") && !passes("", "db", "v1") && !passes("8", "web", "v1")
        );
        assert!(!super::passes(&UserEvent { version: 2, ..event(1) }, "n", &[]));
    }

    #[test]
    fn invalid_event_is_rejected_with_consul_messages() {
        let refused = |event: UserEvent| check(&event).unwrap_err().text;
        assert_eq!(check(&UserEvent { name: "a".repeat(257), ..event(1) }).unwrap_err().status(), 413);
        assert_eq!(
            refused(UserEvent { payload: vec![0; 301], ..event(1) }),
            "Event payload too large, received 301 bytes, max size: 300 bytes."
        );
        assert_eq!(
            refused(UserEvent { tag_filter: "a".into(), ..event(1) }),
            "Cannot provide tag filter without service filter"
        );
        assert!(
            refused(UserEvent { node_filter: "(".into(), ..event(1) })
                .starts_with("Invalid node filter: error parsing regexp: unclosed group")
        );
    }
}
