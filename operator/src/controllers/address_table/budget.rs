//! What the rows of one namespace may take in a table that every sidecar can load. Pure.
//!
//! Invariant: a small row is never limited, so a namespace's ordinary pods and Services stay reachable beside its excess.

use std::collections::BTreeMap;
use std::net::IpAddr;

use lictor_types::address_table::{Row, RowOptions};

use super::index::{ChangedRows, Index};
use super::warnings::{Cause, Warning};
use crate::controllers::kv::TRANSACTION_BYTES_MAX;

/// A table with more than a few thousand rows is read on demand, which bounds what the small ones cost a sidecar.
const SMALL_ROW_BYTES: usize = 512;
/// A row must fit into one transaction, in Base64.
const ROW_BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 4 * 3;

/// The large rows of one table.
#[derive(Default)]
pub(super) struct Budget {
    limit_bytes: usize,
    used_bytes: BTreeMap<String, usize>,
    /// The namespace and the size of each that was admitted.
    admitted: BTreeMap<IpAddr, (String, usize)>,
    pub(super) rejected: BTreeMap<IpAddr, Warning>,
}

impl Budget {
    pub(super) fn new(limit_mib: u16) -> Self {
        Self { limit_bytes: usize::from(limit_mib) * 1024 * 1024, ..Self::default() }
    }

    /// Replaces the rows that do not fit, the largest first, by one whose calls fail. Without a row they would be plain text.
    pub(super) fn apply(&mut self, index: &Index, rows: &mut ChangedRows) {
        let mut large = Vec::new();
        for (address, row) in &*rows {
            self.rejected.remove(address);
            if let Some((namespace, bytes)) = self.admitted.remove(address) {
                *self.used_bytes.entry(namespace).or_default() -= bytes;
            }
            let bytes = row.as_ref().map_or(0, |(row, options)| row.encode_with(options).len());
            large.extend((bytes > SMALL_ROW_BYTES).then_some((bytes, *address)));
        }
        large.sort_unstable();
        for (bytes, address) in large {
            let warning = match (index.pod_at(address), index.service_at(address)) {
                (Some(pod), _) => Warning::of_pod(pod, Cause::BudgetExceeded),
                (None, Some(service)) => Warning::of_service(service, Cause::BudgetExceeded),
                (None, None) => continue,
            };
            let used = self.used_bytes.entry(warning.namespace.clone()).or_default();
            if bytes <= ROW_BYTES_MAX && *used + bytes <= self.limit_bytes {
                *used += bytes;
                self.admitted.insert(address, (warning.namespace, bytes));
            } else {
                rows.insert(address, Some((Row::Service(Vec::new()), RowOptions::default())));
                self.rejected.insert(address, warning);
            }
        }
    }
}
