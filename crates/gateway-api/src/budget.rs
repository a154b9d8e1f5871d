//! What the routes of one namespace may cost in a proxy's memory. Older routes are admitted first.
//!
//! Invariants
//! - A cost is estimated without compiling an expression, and a route over the budget is never compiled.
//! - Only a namespace's own routes, and the backends that they may refer to, decide which of them are admitted.

use std::collections::{BTreeMap, BTreeSet};

use lictor_route_table::{Route, Row, regex_memory};

use crate::backend::{self, BackendKey};
use crate::store::View;
use crate::{Kind, ObjectKey, Problem};

const MIB: usize = 1024 * 1024;
/// A row is held as JSON, decoded and compiled, and short strings take several times their length.
const BYTES_PER_ROW_BYTE: usize = 8;
/// The index of one hostname of one listener, and one match in it without its path.
const INDEX_BYTES: usize = 512;
const INDEXED_MATCH_BYTES: usize = 96;
const BACKEND_BYTES: usize = 2048;
const ENDPOINT_BYTES: usize = 512;
/// The budget in all Gateways together, as a multiple of that in one. It bounds the rows on the servers.
const GATEWAYS: usize = 4;

/// The limits of each namespace that is no admin namespace: the chart's `namespaceBudgets`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Budgets {
    /// Its routes on one Gateway.
    #[serde(rename = "gatewayMiB")]
    pub(crate) gateway_mib: u16,
    /// Its routes on all Services, since one sidecar may call them all.
    #[serde(rename = "sidecarMiB")]
    pub(crate) sidecar_mib: u16,
    /// Its share of the listeners and certificates of another namespace's Gateway.
    #[serde(rename = "listenerPercent")]
    pub(crate) listener_percent: u8,
    /// Its config entries. The operator applies this and the following.
    #[serde(rename = "configEntriesMiB")]
    pub config_entries_mib: u16,
    /// Its rows in the address table.
    #[serde(rename = "addressTableMiB")]
    pub address_table_mib: u16,
    /// The instances that catalog sync registers for it.
    #[serde(rename = "syncedInstances")]
    pub synced_instances: usize,
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            gateway_mib: 128,
            sidecar_mib: 64,
            listener_percent: 25,
            config_entries_mib: 32,
            address_table_mib: 2,
            synced_instances: 20_000,
        }
    }
}

/// What one route would cost.
#[derive(Default, PartialEq)]
pub(crate) struct Demand {
    pub(crate) created: i64,
    pub(crate) scopes: BTreeMap<ObjectKey, Cost>,
}

/// Bytes in one scope. The routes of a namespace share their backends.
#[derive(Default, PartialEq)]
pub(crate) struct Cost {
    rows: usize,
    backends: Vec<(BackendKey, usize)>,
}

/// Why a route is not admitted, by scope.
pub(crate) type Excess = BTreeMap<ObjectKey, Problem>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Account<'a> {
    Gateway(&'a ObjectKey),
    AllGateways,
    Sidecars,
}

impl Cost {
    pub(crate) fn add(&mut self, view: &View, route: Route, backends: BTreeSet<BackendKey>) {
        let matches = || route.rules.iter().flat_map(|rule| &rule.matches);
        let patterns = matches().flat_map(|conditions| {
            let of_headers = conditions.header.iter().map(|it| &it.regex);
            of_headers.chain(conditions.query_param.iter().map(|it| &it.regex)).chain([&conditions.path_regex])
        });
        self.rows += patterns.filter(|it| !it.is_empty()).map(|it| regex_memory(it)).sum::<usize>();
        let index: usize = matches().map(|it| INDEXED_MATCH_BYTES + it.path_exact.len() + it.path_prefix.len()).sum();
        let indexes: usize = route.attachments.iter().map(|it| it.hostnames.len().max(1)).sum();
        self.rows += indexes * (INDEX_BYTES + route.rules.len() * INDEXED_MATCH_BYTES + index);
        self.rows += BYTES_PER_ROW_BYTE * Row::Route(route).encode().len();
        for key in backends {
            let row = Row::Backend(backend::without_endpoints(view, &key)).encode().len();
            let endpoints = if key.object.kind == Kind::Service { view.endpoint_count(&key.object) } else { 0 };
            self.backends.push((key, BACKEND_BYTES + BYTES_PER_ROW_BYTE * row + ENDPOINT_BYTES * endpoints));
        }
    }
}

impl Budgets {
    /// The routes of one namespace that do not fit.
    pub(crate) fn excess(self, demands: &BTreeMap<ObjectKey, Demand>) -> BTreeMap<ObjectKey, Excess> {
        let mut excess = BTreeMap::<_, Excess>::new();
        let costs = demands.values().flat_map(|demand| demand.scopes.values());
        let unshared: usize = costs.map(|it| it.rows + it.backends.iter().map(|(_, bytes)| bytes).sum::<usize>()).sum();
        // The usual case needs no sorting.
        if unshared <= usize::from(self.gateway_mib.min(self.sidecar_mib)) * MIB {
            return excess;
        }
        let mut routes = Vec::from_iter(demands);
        routes.sort_by_key(|(_, demand)| demand.created);
        let mut used = BTreeMap::<Account, usize>::new();
        let mut loaded = BTreeSet::new();
        for (route, (scope, cost)) in routes.iter().flat_map(|(key, it)| it.scopes.iter().map(move |it| (*key, it))) {
            let added = cost.backends.iter().filter(|(backend, _)| !loaded.contains(&(scope, backend)));
            let bytes = cost.rows + added.map(|(_, bytes)| bytes).sum::<usize>();
            let accounts: &[Account] = match scope.kind {
                Kind::Service => &[Account::Sidecars],
                _ => &[Account::Gateway(scope), Account::AllGateways],
            };
            if let Some(full) = accounts.iter().find(|it| used.get(*it).unwrap_or(&0) + bytes > self.mib(**it) * MIB) {
                excess.entry(route.clone()).or_default().insert(scope.clone(), self.problem(*full, bytes));
                continue;
            }
            accounts.iter().for_each(|account| *used.entry(*account).or_default() += bytes);
            loaded.extend(cost.backends.iter().map(|(backend, _)| (scope, backend)));
        }
        excess
    }

    fn mib(self, account: Account) -> usize {
        match account {
            Account::Gateway(_) => self.gateway_mib.into(),
            Account::AllGateways => GATEWAYS * usize::from(self.gateway_mib),
            Account::Sidecars => self.sidecar_mib.into(),
        }
    }

    fn problem(self, account: Account, bytes: usize) -> Problem {
        let (parents, value) = match account {
            Account::Gateway(gateway) => (gateway.to_string(), "gatewayMiB"),
            Account::AllGateways => ("all Gateways".to_owned(), "gatewayMiB"),
            Account::Sidecars => ("Services".to_owned(), "sidecarMiB"),
        };
        let message = format!(
            "with this route's {} KiB, the namespace's routes on {parents} would exceed {} MiB of a proxy's memory; use \
             fewer routes, backends or regular expressions, or raise the chart value namespaceBudgets.{value}",
            bytes.div_ceil(1024),
            self.mib(account)
        );
        Problem::new("BudgetExceeded", message)
    }
}
