//! Serf queries: broadcast to the members that match the filters. Responses are sent directly, and optionally relayed
//! to survive packet loss.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::events::REMEMBERED;
use super::membership::as_user_message;
use super::{Core, Timer, keys};
use crate::event::Event;
use crate::members::Status;
use crate::wire::serf::{FLAG_ACK, FLAG_NO_BROADCAST, Filter, Query, QueryResponse, encode_relay};

/// Maximum encoded size of a query or response.
pub const MAX_QUERY: usize = 1024;
/// Maximum number of concurrent local queries.
pub const MAX_RUNNING: usize = 128;
/// Maximum query timeout.
pub const LONGEST_QUERY: Duration = Duration::from_secs(600);
/// Maximum number of queries per Lamport time.
const MAX_AT_ONCE: usize = 256;
/// Name prefix of Serf's internal queries, which subscribers never see.
pub(super) const INTERNAL: &str = "_serf_";
/// First protocol version that relays responses.
const RELAY_SINCE: u8 = 5;

/// Why a query or response was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The message exceeds the size limit.
    #[error("a query or response of {0} bytes exceeds the limit of {MAX_QUERY} bytes")]
    TooLong(usize),
    /// Too many queries are running.
    #[error("too many concurrent queries (limit {MAX_RUNNING}); wait for one to finish")]
    TooMany,
    /// The query's deadline has passed.
    #[error("response is past the deadline")]
    Late,
}

/// Filters and delivery options of a query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryOptions {
    /// Target node names. Empty targets all members.
    pub nodes: Vec<String>,
    /// Only members whose tags match: names and regular expressions.
    pub tags: Vec<(String, String)>,
    /// Whether recipients send an ack.
    pub acknowledge: bool,
    /// Relay factor: how many other members also relay each response.
    pub relay: u8,
    /// How long to wait for responses. `None` scales with the pool size.
    pub timeout: Option<Duration>,
}

/// An incoming query, as delivered to subscribers.
#[derive(Clone, Debug)]
pub struct Question {
    /// Query name.
    pub name: String,
    /// Query payload.
    pub payload: Vec<u8>,
    /// Name of the sending node.
    pub from: String,
    pub(super) time: u64,
    pub(super) id: u32,
    source: Option<SocketAddr>,
    relay: u8,
    deadline: Duration,
}

/// Recently delivered queries, for deduplication.
#[derive(Debug)]
pub(super) struct SeenQueries {
    by_time: BTreeMap<u64, Vec<u32>>,
    from: u64,
}

impl SeenQueries {
    /// Queries up to `before` were delivered before the restart.
    pub(super) fn new(before: u64) -> Self {
        Self { by_time: BTreeMap::new(), from: if before == 0 { 0 } else { before + 1 } }
    }

    /// Lamport time of the latest delivered query.
    pub(super) fn last(&self) -> u64 {
        self.by_time.last_key_value().map_or(self.from.saturating_sub(1), |(time, _)| *time)
    }

    fn take(&mut self, time: u64, id: u32, now: u64) -> bool {
        if time < self.from || time.saturating_add(REMEMBERED) < now {
            return false;
        }
        let ids = self.by_time.entry(time).or_default();
        if ids.contains(&id) || ids.len() >= MAX_AT_ONCE {
            return false;
        }
        ids.push(id);
        let oldest = now.saturating_sub(REMEMBERED);
        while self.by_time.first_key_value().is_some_and(|(time, _)| *time < oldest) {
            self.by_time.pop_first();
        }
        true
    }
}

/// How the responses to a local query are handled.
#[derive(Debug)]
pub(super) enum Purpose {
    /// Emitted as events on arrival.
    User,
    /// Aggregated into a keyring report.
    Keys(keys::KeyReport),
}

/// A local query that is waiting for responses.
#[derive(Debug)]
pub(super) struct Running {
    id: u32,
    pub(super) purpose: Purpose,
    received: HashSet<String>,
    responded: HashSet<String>,
}

impl Core {
    /// Broadcasts a query. Returns its Lamport time, which identifies the responses.
    ///
    /// # Errors
    /// The query is too large, or too many queries are running.
    pub fn query(
        &mut self,
        now: Duration,
        name: &str,
        payload: &[u8],
        options: &QueryOptions,
    ) -> Result<u64, QueryError> {
        self.pass(now);
        self.start_query(name, payload, options, Purpose::User)
    }

    pub(super) fn start_query(
        &mut self,
        name: &str,
        payload: &[u8],
        options: &QueryOptions,
        purpose: Purpose,
    ) -> Result<u64, QueryError> {
        if self.running.len() >= MAX_RUNNING {
            return Err(QueryError::TooMany);
        }
        let mut filters = Vec::new();
        if !options.nodes.is_empty() {
            filters.push(Filter::Nodes(options.nodes.iter().map(String::as_str).collect()).encode());
        }
        filters.extend(options.tags.iter().map(|(tag, expression)| Filter::Tag { tag, expression }.encode()));
        let timeout = options.timeout.unwrap_or_else(|| self.default_query_timeout()).min(LONGEST_QUERY);
        let source_node = self.config.name.clone();
        let query = Query {
            time: self.query_clock.time(),
            id: (self.rng.next_u64() >> 33) as u32,
            source: Some(self.config.address),
            source_node: &source_node,
            filters: filters.iter().map(Vec::as_slice).collect(),
            flags: if options.acknowledge { FLAG_ACK } else { 0 },
            relay: options.relay,
            timeout,
            name,
            payload,
        };
        let mut message = Vec::new();
        query.encode(&mut message);
        if message.len() > MAX_QUERY {
            return Err(QueryError::TooLong(message.len()));
        }
        let running = Running { id: query.id, purpose, received: HashSet::new(), responded: HashSet::new() };
        self.running.insert(query.time, running);
        self.timers.set(self.now + timeout, Timer::QueryDeadline(query.time));
        self.handle_query(&query);
        self.queue_query(&message);
        Ok(query.time)
    }

    fn default_query_timeout(&self) -> Duration {
        let timing = self.config.timing;
        let scale = ((self.living + 1) as f64).log10().ceil().max(1.0) as u32;
        timing.gossip_interval * timing.query_timeout * scale
    }

    pub(super) fn queue_query(&mut self, message: &[u8]) {
        let mut done = Vec::new();
        self.query_queue.push(as_user_message(message), None, None, &mut done);
        self.broadcasts_finished(done);
        self.wake_gossip();
    }

    /// Handles an incoming query. Returns whether to rebroadcast it.
    pub(super) fn handle_query(&mut self, query: &Query<'_>) -> bool {
        if !self.query_clock.witness(query.time)
            || !self.seen_queries.take(query.time, query.id, self.query_clock.time())
        {
            return false;
        }
        let pass_on = query.flags & FLAG_NO_BROADCAST == 0;
        if !self.matches_filters(&query.filters) {
            return pass_on;
        }
        let question = Question {
            name: query.name.to_owned(),
            payload: query.payload.to_vec(),
            from: query.source_node.to_owned(),
            time: query.time,
            id: query.id,
            source: query.source,
            relay: query.relay,
            deadline: self.now + query.timeout.min(LONGEST_QUERY),
        };
        if query.flags & FLAG_ACK != 0 {
            self.send_response(&question, FLAG_ACK, &[]);
        }
        match query.name.strip_prefix(INTERNAL) {
            Some(internal) => self.handle_internal_query(internal, &question),
            None => self.emit(Event::Query(question)),
        }
        pass_on
    }

    /// Responds to a query.
    ///
    /// # Errors
    /// The response is too large or past the deadline.
    pub fn respond(&mut self, now: Duration, question: &Question, payload: &[u8]) -> Result<(), QueryError> {
        self.pass(now);
        if self.now > question.deadline {
            return Err(QueryError::Late);
        }
        let size = self.response_size(question, payload);
        if size > MAX_QUERY {
            return Err(QueryError::TooLong(size));
        }
        self.send_response(question, 0, payload);
        Ok(())
    }

    fn encode_response(&self, question: &Question, flags: u32, payload: &[u8]) -> Vec<u8> {
        let (time, id, from) = (question.time, question.id, self.config.name.as_str());
        let mut message = Vec::new();
        QueryResponse { time, id, from, flags, payload }.encode(&mut message);
        message
    }

    pub(super) fn response_size(&self, question: &Question, payload: &[u8]) -> usize {
        self.encode_response(question, 0, payload).len()
    }

    pub(super) fn send_response(&mut self, question: &Question, flags: u32, payload: &[u8]) {
        let Some(to) = question.source else { return };
        let message = self.encode_response(question, flags, payload);
        self.send_serf(to, &message);
        if question.relay == 0 || self.members.len() < usize::from(question.relay) + 1 {
            return;
        }
        let mut relayed = Vec::new();
        encode_relay(to, &question.from, &message, &mut relayed);
        if relayed.len() > MAX_QUERY {
            return;
        }
        let helpers = self.random_members(usize::from(question.relay), |slot| {
            slot.status == Status::Alive && slot.record.versions().protocol_max >= RELAY_SINCE
        });
        for helper in helpers {
            if let Some(slot) = self.members.get(helper) {
                let address = slot.record.address();
                self.send_serf(address, &relayed);
            }
        }
    }

    pub(super) fn handle_query_response(&mut self, response: &QueryResponse<'_>) {
        let Some(running) = self.running.get_mut(&response.time) else { return };
        if running.id != response.id || running.received.len() + running.responded.len() > 2 * self.members.len() {
            return;
        }
        let query = response.time;
        if response.flags & FLAG_ACK != 0 {
            if running.received.insert(response.from.to_owned()) {
                self.emit(Event::QueryReceived { query, from: response.from.to_owned() });
            }
            return;
        }
        if !running.responded.insert(response.from.to_owned()) {
            return;
        }
        match &mut running.purpose {
            Purpose::User => {
                let (from, payload) = (response.from.to_owned(), response.payload.to_vec());
                self.emit(Event::QueryAnswered { query, from, payload });
            }
            Purpose::Keys(report) => {
                report.count(response.from, response.payload);
                // Every member has responded.
                if report.responses >= report.members {
                    self.query_ended(query);
                }
            }
        }
    }

    pub(super) fn query_ended(&mut self, query: u64) {
        let Some(running) = self.running.remove(&query) else { return };
        match running.purpose {
            Purpose::User => self.emit(Event::QueryEnded { query }),
            Purpose::Keys(report) => self.emit(Event::Keys { query, report }),
        }
    }
}
