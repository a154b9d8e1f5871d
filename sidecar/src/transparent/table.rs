//! The sidecar's copy of the address table.
//!
//! Invariants
//! - The copy is always a table that the operator has published. A new one replaces it only when it is complete.
//! - While the servers are unreachable or hold no table, the last copy stays.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_proxy::telemetry::Counters;
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_runtime::Cidr;
use lictor_types::address_table::{Cursor, Header, Page, Row, RowOptions};
use lictor_types::encoding::{self, DecodeError};
use lictor_types::{Answer, ApiError, Block, Index, Query, QueryOptions};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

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
    service_ranges: Vec<Cidr>,
    pod_ranges: Vec<Cidr>,
}

impl Table {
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

    pub(super) fn apply(&mut self, page: Page) {
        match page.header.map(|header| encoding::decode::<Header>(&header)) {
            Some(Ok(header)) => {
                let parse = |ranges: &[String]| ranges.iter().filter_map(|range| range.parse().ok()).collect();
                (self.service_ranges, self.pod_ranges) = (parse(&header.service_ranges), parse(&header.pod_ranges));
            }
            Some(Err(error)) => tracing::error!(%error, "ignoring invalid header of the address table"),
            None => {}
        }
        for (address, row) in page.rows {
            match row {
                Some(row) => self.rows.insert(address, row.as_slice().into()),
                None => self.rows.remove(&address),
            };
        }
    }
}

/// Follows the servers' table until cancelled.
pub(super) async fn run(watcher: QueryWatcher, table: watch::Sender<Table>, counters: Arc<Counters>) {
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
                None => table.send_modify(|table| table.apply(page)),
            }
            if has_more {
                continue;
            }
            if let Some(complete) = replacement.take_if(|it| it.is_loaded()) {
                tracing::info!(addresses = complete.rows.len(), "loaded the address table");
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
