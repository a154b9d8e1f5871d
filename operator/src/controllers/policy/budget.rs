//! What the config entries of one namespace may cost a proxy that calls all its services. Pure.
//!
//! Invariants
//! - Restrictions have a budget of their own, which no route uses.
//! - What fits is admitted, however many others are rejected.
//! - What is stored stays, and counts until it is replaced: the servers may reject its smaller successor.
//! - A change that costs nothing more is always admitted.

mod cost;
mod ledger;

use std::collections::BTreeMap;

use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_types::intention::WILDCARD;

pub(crate) use self::cost::Cost;
use self::ledger::Ledger;
use super::authorize::Decision;
use super::resource::{Problem, Reason, Resource, split_id};
use super::snapshot::is_admin;
use super::stored::Entries;

const MIB: u64 = 1024 * 1024;

/// One of a namespace's two budgets, which have the same size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Budget {
    /// The kinds that decide which calls pass.
    Restrictions,
    /// The kinds that decide where calls go.
    Routes,
}

/// An accepted resource that must fit into a budget.
struct Change<'a> {
    /// The index of its decision.
    index: usize,
    resource: &'a Resource,
    cost: &'a Cost,
}

impl Budget {
    fn for_kind(kind: Kind) -> Self {
        match kind {
            Kind::ServiceIntentions | Kind::ServiceDefaults | Kind::ProxyDefaults | Kind::Mesh | Kind::JwtProvider => {
                Self::Restrictions
            }
            _ => Self::Routes,
        }
    }

    fn exceeded(self, limit_mib: u16) -> Problem {
        let (what, fix) = match self {
            Self::Restrictions => ("intentions and defaults", "use fewer or smaller ones"),
            Self::Routes => ("routes", "use fewer routes, targets or regular expressions, or a smaller ring"),
        };
        let message = format!(
            "the namespace's {what} would exceed {limit_mib} MiB of a proxy's memory; {fix}, or raise the chart value \
             namespaceBudgets.configEntriesMiB"
        );

        Problem::new(Reason::BudgetExceeded, message)
    }
}

/// Rejects the accepted resources that do not fit their namespace's budget. Older ones are admitted first.
pub(super) fn apply(decisions: &mut [Decision<'_>], datacenter: &ConsulDatacenter, entries: &Entries, limit_mib: u16) {
    let mut changes = BTreeMap::<(&str, Budget), Vec<Change<'_>>>::new();
    for (index, decision) in decisions.iter().enumerate() {
        let resource = decision.resource;
        let (Ok(()), Ok(desired)) = (&decision.verdict, &resource.desired) else { continue };
        if is_exempt(resource, &desired.cost, datacenter, entries) {
            continue;
        }

        let budget = (resource.namespace.as_str(), Budget::for_kind(resource.kind));
        changes.entry(budget).or_default().push(Change { index, resource, cost: &desired.cost });
    }

    for ((namespace, budget), mut pending) in changes {
        let mut ledger = stored_entries(entries, datacenter, namespace, budget);
        // What is stored stays, even above a limit that has been lowered since.
        let limit = (u64::from(limit_mib) * MIB).max(ledger.total());

        pending.sort_by_key(|change| change.resource.created_at);
        for Change { index, resource, cost } in pending {
            if !ledger.admit((resource.kind, &resource.target), cost, limit) {
                decisions[index].verdict = Err(budget.exceeded(limit_mib));
            }
        }
    }
}

/// Whether `resource`, whose desired entry has `cost`, is admitted however full the budget is.
fn is_exempt(resource: &Resource, cost: &Cost, datacenter: &ConsulDatacenter, entries: &Entries) -> bool {
    let stored = entries.get(&resource.kind).and_then(|by_name| by_name.get(&resource.target));
    let costs_no_more = stored.is_some_and(|stored| stored.cost.covers(cost));
    // A namespace has only one of these, and it restricts all its services.
    let is_wildcard = resource.kind == Kind::ServiceIntentions && resource.target.ends_with(WILDCARD);

    costs_no_more || is_wildcard || is_admin(datacenter, &resource.namespace)
}

/// What the resources of `namespace` have stored at the expense of `budget`.
fn stored_entries<'a>(
    entries: &'a Entries,
    datacenter: &ConsulDatacenter,
    namespace: &str,
    budget: Budget,
) -> Ledger<'a> {
    let mut versions = Vec::new();
    for (kind, by_name) in entries.iter().filter(|(kind, _)| Budget::for_kind(**kind) == budget) {
        for (name, stored) in by_name {
            if stored.owner_in(datacenter).is_some_and(|owner| split_id(owner).0 == namespace) {
                versions.push(((*kind, name.as_str()), &stored.cost));
            }
        }
    }

    Ledger::new(versions)
}
