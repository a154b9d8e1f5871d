//! The sidecar's copy of the address table, or of the part that it has subscribed to.
//!
//! Invariants
//! - A complete copy is always a table that the operator has published. A new one replaces it only when it is complete.
//! - While the servers are unreachable or hold no table, the last copy stays.
//! - In a partial copy, an address without a response is pending. That is not the same as having no row.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_proxy::telemetry::Counters;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_runtime::Cidr;
use lictor_types::address_table::{AddressEntry, Cursor, ExtendedHeader, Page, Row, RowOptions};
use lictor_types::encoding::{self, DecodeError};
use lictor_types::gateway::VIRTUAL_NETWORK;
use lictor_types::{Answer, ApiError, Block, Index, Query, QueryOptions, ServiceName};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::saved_state::{SavedState, SavedTable};

/// The delay after each response. It bounds the servers' load from thousands of sidecars, and adds to a change's lag.
const UPDATE_INTERVAL: Duration = Duration::from_millis(300);
/// Wait time of a blocking query. The servers remember deletions for three times as long.
const WAIT: Duration = Duration::from_secs(300);
/// Timeout of a request, beyond its wait time.
const REQUEST_LIMIT: Duration = Duration::from_secs(30);

/// What each address of the cluster leads to.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// Rows stay encoded, at about a third of the memory. An application dials few of them.
    rows: BTreeMap<IpAddr, Box<[u8]>>,
    /// The encoded header of a complete table, for the saved state.
    header: Vec<u8>,
    service_ranges: Vec<Cidr>,
    pod_ranges: Vec<Cidr>,
    /// The names of the scopes that have egress policies.
    egress_scopes: Vec<String>,
    /// Present while the table is read on demand.
    partial: Option<Partial>,
}

/// What a table that is read on demand knows besides its rows.
#[derive(Debug)]
struct Partial {
    /// The ranges of the ClusterIPs and mesh pods that lie in no other range.
    ranges: Vec<Cidr>,
    /// The addresses that the servers have responded about.
    responses: BTreeMap<IpAddr, Response>,
}

#[derive(Debug, Default)]
struct Response {
    virtual_owner: Option<ServiceName>,
    /// Whether the catalog has no pod at the address, and the subscription would report one.
    is_vacant: bool,
}

impl Table {
    pub(super) fn restored(saved: SavedTable) -> Self {
        let rows = saved.rows.into_iter().map(|(address, row)| (address, row.as_slice().into())).collect();
        let mut table = Self { rows, ..Self::default() };
        table.set_header(&saved.header);
        table
    }

    fn save(&self, state: Option<&SavedState>) {
        if let Some(state) = state {
            let rows = self.rows.iter().map(|(address, row)| (*address, row.to_vec().into())).collect();
            state.save_table(&SavedTable { header: self.header.clone().into(), rows });
        }
    }

    /// Whether this is a published table. Each has at least one Service range.
    pub(super) fn is_loaded(&self) -> bool {
        !self.service_ranges.is_empty()
    }

    /// The row of `address`. An error is a kind of row that only a newer release knows.
    pub(super) fn row(&self, address: IpAddr) -> Option<Result<Row, DecodeError>> {
        self.rows.get(&address).map(|row| encoding::decode(row))
    }

    /// The options of the row of `address`; the default without one.
    pub(super) fn options(&self, address: IpAddr) -> RowOptions {
        self.rows.get(&address).map(|row| RowOptions::of(row)).unwrap_or_default()
    }

    pub(super) fn is_in_service_range(&self, address: IpAddr) -> bool {
        self.service_ranges.iter().any(|range| range.holds(address))
    }

    pub(super) fn is_in_pod_range(&self, address: IpAddr) -> bool {
        self.pod_ranges.iter().any(|range| range.holds(address))
    }

    /// Whether `address`, unless it has a row, is a virtual IP. Some clusters take their pod addresses from that range.
    pub(super) fn is_virtual(&self, address: IpAddr) -> bool {
        matches!(address, IpAddr::V4(it) if it >= VIRTUAL_NETWORK) && !self.is_in_pod_range(address)
    }

    /// Whether `address` is neither a Service's nor a pod's, as far as the table shows.
    pub(super) fn is_outside_cluster(&self, address: IpAddr) -> bool {
        !(self.rows.contains_key(&address) || self.is_in_service_range(address) || self.is_in_pod_range(address))
    }

    pub(super) fn has_egress_scope(&self, name: &str) -> bool {
        self.egress_scopes.iter().any(|listed| listed == name)
    }

    pub(super) fn row_count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.partial.is_some()
    }

    /// Whether the header leaves open that `address` is a ClusterIP, a virtual IP or a pod of the mesh.
    pub(super) fn may_lead_into_mesh(&self, address: IpAddr) -> bool {
        let mut ranges =
            self.partial.iter().flat_map(|it| &it.ranges).chain(&self.service_ranges).chain(&self.pod_ranges);
        ranges.any(|range| range.holds(address)) || self.is_virtual(address)
    }

    /// Whether `address` may lead into the mesh, and no server has responded about it yet.
    pub(super) fn is_pending(&self, address: IpAddr) -> bool {
        self.is_on_demand()
            && self.response(address).is_none()
            && !self.rows.contains_key(&address)
            && self.may_lead_into_mesh(address)
    }

    /// Whether a subscription says that the catalog has no pod at `address`.
    pub(super) fn is_vacant(&self, address: IpAddr) -> bool {
        self.response(address).is_some_and(|it| it.is_vacant)
    }

    /// The service that has this virtual IP, if a subscription says so.
    pub(super) fn virtual_owner(&self, address: IpAddr) -> Option<&ServiceName> {
        self.response(address)?.virtual_owner.as_ref()
    }

    /// Takes the header of a table that is read on demand. The rows stay until [`Table::retain`].
    pub(super) fn set_header_on_demand(&mut self, header: &ExtendedHeader) {
        self.take_header(header);
        let ranges = parse(header.on_demand_ranges.as_deref().unwrap_or_default());
        let responses = self.partial.take().map(|it| it.responses).unwrap_or_default();
        self.partial = Some(Partial { ranges, responses });
    }

    /// Takes the state of a subscription; `None` while it has no value. Returns whether a row may have changed.
    pub(super) fn set_entry(&mut self, address: IpAddr, entry: Option<AddressEntry>) -> bool {
        let Some(Partial { responses, .. }) = &mut self.partial else { return false };
        let Some(entry) = entry else {
            responses.entry(address).and_modify(|it| it.is_vacant = false);
            return false;
        };
        let is_outside = entry.row.as_ref().is_none_or(|row| matches!(encoding::decode(row), Ok(Row::PlainPod)));
        responses
            .insert(address, Response { virtual_owner: entry.virtual_owner, is_vacant: is_outside && !entry.has_pod });
        match entry.row {
            Some(row) => self.rows.insert(address, row.as_slice().into()),
            None => self.rows.remove(&address),
        };
        true
    }

    /// Forgets the other addresses of a table that is read on demand.
    pub(super) fn retain(&mut self, addresses: &BTreeSet<IpAddr>) {
        if let Some(partial) = &mut self.partial {
            partial.responses.retain(|address, _| addresses.contains(address));
            self.rows.retain(|address, _| addresses.contains(address));
        }
    }

    fn response(&self, address: IpAddr) -> Option<&Response> {
        self.partial.as_ref()?.responses.get(&address)
    }

    fn take_header(&mut self, header: &ExtendedHeader) {
        self.service_ranges = parse(&header.service_ranges);
        self.pod_ranges = parse(&header.pod_ranges);
        self.egress_scopes.clone_from(&header.egress_scopes);
    }

    fn set_header(&mut self, encoded: &[u8]) {
        match encoding::decode::<ExtendedHeader>(encoded) {
            Ok(header) => {
                self.take_header(&header);
                self.header = encoded.into();
            }
            Err(error) => tracing::error!(%error, "ignoring invalid header of the address table"),
        }
    }

    pub(super) fn apply(&mut self, page: Page) {
        if let Some(header) = &page.header {
            self.set_header(header);
        }
        for (address, row) in page.rows {
            match row {
                Some(row) => self.rows.insert(address, row.as_slice().into()),
                None => self.rows.remove(&address),
            };
        }
    }
}

fn parse(ranges: &[String]) -> Vec<Cidr> {
    ranges.iter().filter_map(|range| range.parse().ok()).collect()
}

/// Follows the servers' complete table until cancelled.
pub(super) async fn run(
    watcher: QueryWatcher,
    table: watch::Sender<Table>,
    counters: Arc<Counters>,
    state: Option<Arc<SavedState>>,
) {
    let (mut cursor, mut seen, mut failures) = (None, None, 0);
    let mut replacement: Option<Table> = None;
    loop {
        let (index, page) = match read(&watcher, cursor, seen).await {
            Ok(read) => read,
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(%error, "failed to read the address table; keeping the last one and retrying");
                }
                watcher.pause_before_retry(failures).await;
                failures = failures.saturating_add(1);
                // The next response may come from a restored cluster, whose indexes are unrelated to this one.
                seen = None;
                continue;
            }
        };
        failures = 0;
        seen = Some(index);
        if let Some(page) = page {
            let has_more = page.has_more;
            (cursor, seen) = (Some(page.next), (!has_more).then_some(page.next.after));
            if page.is_reset {
                replacement = Some(Table::default());
            }
            match &mut replacement {
                Some(replacement) => replacement.apply(page),
                // Saved under the lock, so that no connection follows a row that a restart would undo.
                None => table.send_modify(|table| {
                    table.apply(page);
                    table.save(state.as_deref());
                }),
            }
            if has_more {
                continue;
            }
            if let Some(complete) = replacement.take_if(|it| it.is_loaded()) {
                tracing::info!(addresses = complete.rows.len(), "loaded the address table");
                complete.save(state.as_deref());
                table.send_replace(complete);
            }
            counters.addresses.store(table.borrow().rows.len() as u64, Ordering::Relaxed);
        }
        sleep(UPDATE_INTERVAL).await;
    }
}

/// Reads the page after `cursor`. With `seen`, it waits for a change after that index.
async fn read(
    watcher: &QueryWatcher,
    cursor: Option<Cursor>,
    seen: Option<Index>,
) -> Result<(Index, Option<Page>), ApiError> {
    let block = seen.map(|after| Block { after, wait_millis: WAIT.as_millis() as u64 });
    let limit = block.map_or(Duration::ZERO, |block| block.wait()) + REQUEST_LIMIT;
    let (token, options) = (watcher.token(), QueryOptions { block, ..QueryOptions::default() });
    let read = timeout(limit, watcher.datacenter.read(&token, Query::AddressTable(cursor), options)).await;
    let read = read.map_err(|_| ApiError::failed(format!("query timed out after {} s", limit.as_secs())))??;
    match read.answer {
        Answer::AddressTable(page) => Ok((read.index, page)),
        _ => Err(unexpected_answer()),
    }
}
