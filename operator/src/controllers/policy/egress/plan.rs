//! Decides which row each resource gets. Pure.
//!
//! Invariant: a resource that is invalid or exceeds the budget retains its stored row. Without one, it gets a row that
//! selects its services and allows nothing.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_route_table::egress::{self, ADMIN_SCOPE, ANY, KEY_PREFIX, Policy, ROW_PREFIX, Selector};
use lictor_types::route_table::HEADER_ROW;

use super::super::authorize::{Owners, authorize};
use super::super::resource::{Desired, Problem, Reason, Resource, split_id};
use super::super::snapshot::{Snapshot, is_admin};
use super::KINDS;

/// The most domain names and networks of one namespace. Each of its sidecars holds all of them.
const DESTINATIONS_MAX: usize = 1000;
/// The most policies of one namespace that get a row of their own.
const POLICIES_MAX: usize = 500;
/// Replaces the name of a resource in the row that the further ones share. No resource can have it.
const EXCESS: &str = "_excess";

/// Values by key, in base64.
pub(super) type Rows = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Plan<'a> {
    /// Without the headers of their scopes.
    pub rows: Rows,
    pub decisions: Vec<Decision<'a>>,
}

pub(super) struct Decision<'a> {
    pub resource: &'a Resource,
    /// The key of its row.
    pub key: String,
    /// The policy of its current spec, or why that is not stored.
    pub policy: Result<Policy, Problem>,
}

/// What a namespace has used of its budget.
#[derive(Default)]
struct Usage {
    policies: usize,
    destinations: usize,
}

impl<'a> Plan<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, datacenter: &'a ConsulDatacenter, stored: &Rows) -> Self {
        let mut verdicts = authorize(snapshot, datacenter, KINDS, &Owners::new(), &|_| false);
        verdicts.sort_by_key(|decision| decision.resource.created_at);
        let key_of = |resource: &Resource| key(datacenter, &resource.namespace, &resource.name);
        let stored_destinations =
            |key: &str| stored.get(key).and_then(|row| decode(row)).map(|policy| policy.destinations());

        // Stored rows count first, because a resource that is rejected retains its own.
        let mut usages = BTreeMap::<&str, Usage>::new();
        for resource in verdicts.iter().map(|decision| decision.resource) {
            let usage = usages.entry(&resource.namespace).or_default();
            usage.destinations += stored_destinations(&key_of(resource)).unwrap_or_default();
        }

        let mut plan = Self::default();
        for verdict in verdicts {
            let resource: &Resource = verdict.resource;
            let is_admin = is_admin(datacenter, &resource.namespace);
            let key = key_of(resource);
            let previous = stored_destinations(&key);
            let usage = usages.entry(&resource.namespace).or_default();

            let policy = verdict.verdict.and_then(|()| {
                let policy = policy_of(resource, is_admin).ok_or_else(|| Problem::invalid("spec: required"))?;
                usage.admit(previous.unwrap_or_default(), &policy).map(|()| policy)
            });
            usage.policies += 1;

            let policy = match policy {
                Ok(policy) => {
                    plan.rows.insert(key.clone(), encode(&policy));
                    Ok(policy)
                }
                Err(problem) if previous.is_some() => {
                    plan.rows.insert(key.clone(), stored[&key].clone());
                    Err(Problem::new(problem.reason, format!("{}; the previous spec still applies", problem.message)))
                }
                // No pod of that namespace is in this datacenter.
                Err(problem) if !is_admin && !snapshot.is_member(datacenter, resource) => Err(problem),
                Err(problem) => Err(plan.close(datacenter, resource, usage.policies > POLICIES_MAX, problem)),
            };
            plan.decisions.push(Decision { resource, key, policy });
        }
        plan
    }

    /// Adds the row that allows nothing to the services of `resource`. Returns `problem` with that effect.
    fn close(
        &mut self,
        datacenter: &ConsulDatacenter,
        resource: &Resource,
        is_excess: bool,
        problem: Problem,
    ) -> Problem {
        let Resource { namespace, name, .. } = resource;
        let is_admin = is_admin(datacenter, namespace);
        let readable = policy_of(resource, is_admin).or_else(|| policy_of(resource.salvaged.as_ref()?, is_admin));
        let everything = || Policy::closed("", vec![Selector::new(if is_admin { ANY } else { namespace }, ANY)]);

        let mut closed = readable.filter(|_| !is_excess).unwrap_or_else(everything);
        closed.allow.clear();
        self.rows.insert(key(datacenter, namespace, if is_excess { EXCESS } else { name }), encode(&closed));

        Problem::new(problem.reason, format!("{}; until then this policy allows nothing", problem.message))
    }

    /// The stored rows of resources that the plan does not have, each with the ID of its resource.
    pub(super) fn orphans<'s>(&self, stored: &'s Rows) -> Vec<(&'s String, &'s str)> {
        let planned = BTreeSet::from_iter(self.decisions.iter().map(|decision| decision.resource.id()));
        let rows = stored.keys().filter_map(|key| Some((key, split_key(key)?.1.strip_prefix(ROW_PREFIX)?)));

        rows.filter(|(_, owner)| !planned.contains(*owner) && split_id(owner).1 != EXCESS).collect()
    }
}

impl Usage {
    /// Counts `policy` in place of the `previous` destinations of its resource.
    fn admit(&mut self, previous: usize, policy: &Policy) -> Result<(), Problem> {
        let destinations = self.destinations - previous + policy.destinations();

        let message = if self.policies >= POLICIES_MAX {
            format!("the namespace has more than {POLICIES_MAX} EgressPolicies: merge some")
        } else if destinations > DESTINATIONS_MAX && destinations > self.destinations {
            format!(
                "the namespace's EgressPolicies would have {destinations} domain names and networks, and the limit is \
                 {DESTINATIONS_MAX}: replace some by a wildcard"
            )
        } else {
            self.destinations = destinations;
            return Ok(());
        };
        Err(Problem::new(Reason::BudgetExceeded, message))
    }
}

/// Adds the header of each scope, without which no sidecar loads it.
pub(super) fn with_headers(mut rows: Rows) -> Rows {
    for name in scopes(&rows) {
        rows.insert(egress::scope(&name).key(HEADER_ROW), STANDARD.encode("{}"));
    }

    rows
}

/// The names of the scopes that `rows` are in.
pub(super) fn scopes(rows: &Rows) -> Vec<String> {
    let names = BTreeSet::from_iter(rows.keys().filter_map(|key| Some(split_key(key)?.0)));

    names.into_iter().map(str::to_owned).collect()
}

/// The writes that turn `stored` into `desired`. A sidecar sees a scope only while it has its header, so never a part.
pub(super) fn changes(stored: &Rows, desired: &Rows) -> Vec<(String, Option<String>)> {
    let puts = desired.iter().filter(|(key, value)| stored.get(*key) != Some(value));
    let deletions = stored.keys().filter(|key| !desired.contains_key(*key));
    let mut changes = Vec::from_iter(puts.map(|(key, value)| (key.clone(), Some(value.clone()))));
    changes.extend(deletions.map(|key| (key.clone(), None)));

    changes.sort_by_key(|(key, value)| match (split_key(key).is_some_and(|(_, row)| row == HEADER_ROW), value) {
        (true, None) => 0,
        (false, _) => 1,
        (true, Some(_)) => 2,
    });
    changes
}

fn policy_of(resource: &Resource, is_admin: bool) -> Option<Policy> {
    let Desired { egress, .. } = resource.desired.as_ref().ok()?;

    Some(egress.as_ref()?.policy(&resource.namespace, &resource.name, is_admin))
}

fn key(datacenter: &ConsulDatacenter, namespace: &str, name: &str) -> String {
    let scope = egress::scope(if is_admin(datacenter, namespace) { ADMIN_SCOPE } else { namespace });

    scope.key(&format!("{ROW_PREFIX}{namespace}/{name}"))
}

/// The names of a key's scope and row.
fn split_key(key: &str) -> Option<(&str, &str)> {
    key.strip_prefix(KEY_PREFIX)?.split_once('/')
}

fn encode(policy: &Policy) -> String {
    STANDARD.encode(policy.encode())
}

pub(super) fn decode(row: &str) -> Option<Policy> {
    Policy::decode("", &STANDARD.decode(row).ok()?).ok()
}
