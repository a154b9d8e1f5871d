//! Follows the address table in the way that its header says: completely, or one subscription per address in use.
//!
//! Invariants
//! - A change of the way keeps the rows of the addresses in use.
//! - While the servers are unreachable or hold no table, the last entry of each address stays.
//! - Servers that do not stream addresses give the complete table, whatever the header says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, AbortHandle, Abortable, BoxStream, SelectAll};
use lictor_proxy::telemetry::Counters;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::stream::{Event, Records, Topic};
use lictor_runtime::transport::Boxed;
use lictor_types::ServiceName;
use lictor_types::address_table::{AddressEntry, ExtendedHeader, PREFETCH_MAX};
use lictor_types::encoding::decode;
use tokio::sync::watch;

use super::table::{self, Table};
use super::usage::{IDLE_LIMIT, Usage};
use crate::saved_state::SavedState;

/// What the follower works with.
pub(super) struct Follower {
    pub(super) watcher: QueryWatcher,
    pub(super) table: watch::Sender<Table>,
    pub(super) usage: Arc<Usage>,
    pub(super) counters: Arc<Counters>,
    /// The pod's address, whose row lists its further ports.
    pub(super) pod: IpAddr,
    /// The identity of the application's calls.
    pub(super) caller: Option<ServiceName>,
    /// Gets the complete table. The addresses that are read on demand are saved as topics.
    pub(super) state: Option<Arc<SavedState>>,
}

#[derive(Default)]
struct State {
    events: SelectAll<Abortable<BoxStream<'static, (Topic, Event)>>>,
    addresses: BTreeMap<IpAddr, AbortHandle>,
    prefetch: Option<AbortHandle>,
    prefetched: Vec<IpAddr>,
    /// Reads the complete table.
    complete: Option<Boxed<'static, ()>>,
}

impl Follower {
    /// Runs until cancelled.
    pub(super) async fn run(self) {
        let (mut state, mut changes) = (State::default(), self.table.subscribe());
        if self.subscribe(&mut state, Topic::AddressHeader).is_none() {
            self.read_completely(&mut state);
        }
        let mut expiry = tokio::time::interval(IDLE_LIMIT / 4);
        loop {
            let is_switching = state.complete.is_some() && !state.addresses.is_empty();
            tokio::select! {
                Some((topic, event)) = state.events.next() => match topic {
                    Topic::Address(address) => {
                        self.apply_entry(address, event);
                        continue;
                    }
                    Topic::AddressHeader => self.apply_header(&mut state, event),
                    _ => state.apply_prefetch(&event),
                },
                Some(()) = OptionFuture::from(state.complete.as_mut()) => {}
                _ = changes.changed(), if is_switching => {}
                () = self.usage.changed.notified() => {}
                _ = expiry.tick() => self.usage.expire(),
            }
            self.update_subscriptions(&mut state);
        }
    }

    fn apply_header(&self, state: &mut State, event: Event) {
        match event {
            Event::Value(records) => match single(&records).map(decode::<ExtendedHeader>) {
                Some(Ok(header)) if header.on_demand_ranges.is_some() => {
                    state.complete = None;
                    if !self.table.borrow().is_on_demand() {
                        tracing::info!("reading the address table on demand");
                        if let Some(saved) = &self.state {
                            saved.forget_table();
                        }
                        // A complete table has replaced what these subscriptions had delivered.
                        std::mem::take(&mut state.addresses).values().for_each(AbortHandle::abort);
                    }
                    self.table.send_modify(|table| table.set_header_on_demand(&header));
                }
                // Reading the complete table reports an invalid header.
                Some(_) => self.read_completely(state),
                None => {}
            },
            Event::Rejected(error) => {
                tracing::warn!(%error, "failed to read the address table; keeping the last one and retrying");
            }
            _ => self.read_completely(state),
        }
    }

    fn read_completely(&self, state: &mut State) {
        let reading =
            || table::run(self.watcher.clone(), self.table.clone(), Arc::clone(&self.counters), self.state.clone());
        state.complete.get_or_insert_with(|| Box::pin(reading()));
    }

    fn apply_entry(&self, address: IpAddr, event: Event) {
        let entry = match event {
            Event::Value(records) => {
                let entry = AddressEntry::from_records(records.iter().map(|(key, value)| (&key[..], &value[..])));
                Some(entry).filter(|entry| !entry.is_table_missing)
            }
            Event::Rejected(error) => {
                tracing::warn!(%address, %error, "failed to subscribe to an address; retrying");
                None
            }
            _ => None,
        };
        self.table.send_if_modified(|table| table.set_entry(address, entry));
        self.count_rows();
    }

    /// Subscribes to the addresses that are needed, and forgets the others.
    fn update_subscriptions(&self, state: &mut State) {
        let (is_on_demand, mut needed) = (self.table.borrow().is_on_demand(), BTreeSet::new());
        if is_on_demand {
            needed.extend(self.usage.followed(&self.table.borrow()));
            needed.extend(state.prefetched.iter().chain([&self.pod]));
            self.table.send_if_modified(|table| {
                table.retain(&needed);
                false
            });
            self.count_rows();
        }
        state.addresses.extract_if(.., |address, _| !needed.contains(address)).for_each(|(_, it)| it.abort());
        for address in needed {
            if !state.addresses.contains_key(&address) {
                let handle = self.subscribe(state, Topic::Address(address));
                state.addresses.extend(handle.map(|handle| (address, handle)));
            }
        }
        match (&self.caller, &state.prefetch) {
            (Some(caller), None) if is_on_demand => {
                state.prefetch = self.subscribe(state, Topic::AddressPrefetch(caller.clone()));
            }
            _ => state.prefetch.take_if(|_| !is_on_demand).iter().for_each(AbortHandle::abort),
        }
    }

    fn subscribe(&self, state: &mut State, topic: Topic) -> Option<AbortHandle> {
        let subscription = self.watcher.subscribe(topic.clone())?;
        let events = stream::unfold(subscription, async |mut it| Some((it.next().await, it)));
        let (events, handle) = stream::abortable(events.map(move |event| (topic.clone(), event)).boxed());
        state.events.push(events);
        Some(handle)
    }

    fn count_rows(&self) {
        self.counters.addresses.store(self.table.borrow().row_count() as u64, Ordering::Relaxed);
    }
}

impl State {
    fn apply_prefetch(&mut self, event: &Event) {
        if let Event::Value(records) = event {
            // Prefetching is optional, so an invalid list counts as an empty one.
            self.prefetched = single(records).and_then(|list| decode(list).ok()).unwrap_or_default();
            self.prefetched.truncate(PREFETCH_MAX);
        }
    }
}

/// The value of a topic that is one KV entry.
fn single(records: &Records) -> Option<&[u8]> {
    records.get(&[][..]).map(Vec::as_slice)
}
