//! Linearizability checker: can each operation be assigned an instant between its start and end such that a sequential
//! [`Model`] returns the same results?
//!
//! Uses Wing and Gong's search with Lowe's memoization: depth-first over the possible next operations, never revisiting
//! a pair of completed set and state. Histories are partitioned by key first.
//!
//! Invariants
//! - An operation with an unknown outcome may take effect at any time after its start, or never.
//! - A search that exhausts its budget returns [`Verdict::Unknown`], which does not count as a pass.

mod catalog;
mod delayed;
mod models;
mod notation;

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;
use std::hash::Hash;

pub use catalog::{Catalog, CatalogInput, CatalogOutput, Instance};
pub use delayed::{DelayedLock, DelayedLockInput, DelayedLockOutput, LockState, SessionEnd, SessionNumber};
pub use models::{Entry, KeyValue, KvInput, KvOutput, KvStep, Lock, LockInput, LockOutput, Register};
pub use notation::{history_of_catalog, history_of_keys, history_of_locks};

/// Default number of states to search before giving up.
pub const BUDGET: usize = 2_000_000;

/// The sequential specification of an object.
pub trait Model: Debug {
    /// Its state.
    type State: Clone + Eq + Hash + Debug;
    /// An operation's input.
    type Input: Clone + Debug;
    /// An operation's result.
    type Output: Clone + Debug;

    /// The state before the first operation.
    fn initial() -> Self::State;

    /// The state after `input`, or `None` if the result is impossible. An unknown result always matches.
    fn step(state: &Self::State, input: &Self::Input, output: Option<&Self::Output>) -> Option<Self::State>;
}

/// One operation: times count in any unit, as long as all operations share it.
#[derive(Clone, Debug)]
pub struct Operation<M: Model> {
    /// The input.
    pub input: M::Input,
    /// The result, or `None` if unknown.
    pub output: Option<M::Output>,
    /// When it began.
    pub began: u64,
    /// When it completed, or `None` if it never did.
    pub ended: Option<u64>,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. Holds the indexes of the longest linearizable prefix found.
    Broken(Vec<usize>),
    /// The budget was used up.
    Unknown,
}

/// A set of operations by number.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Done(Box<[u64]>);

impl Done {
    fn of(count: usize) -> Self {
        Self(vec![0; count.div_ceil(64)].into())
    }

    fn has(&self, at: usize) -> bool {
        self.0[at / 64] & (1 << (at % 64)) != 0
    }

    fn flip(&mut self, at: usize) {
        self.0[at / 64] ^= 1 << (at % 64);
    }
}

/// A search frame: the state before the choice, and the remaining candidates.
struct SearchFrame<S> {
    state: S,
    choices: Vec<usize>,
    chosen: Option<usize>,
}

/// Checks the operations on one object, searching at most `budget` states.
pub fn check<M: Model>(operations: &[Operation<M>], budget: usize) -> Verdict {
    let mut order: Vec<usize> = (0..operations.len()).collect();
    order.sort_by_key(|at| (operations[*at].began, operations[*at].ended.unwrap_or(u64::MAX)));
    let closed = operations.iter().filter(|it| it.ended.is_some()).count();
    let mut done = Done::of(operations.len());
    let mut left = closed;
    // Everything before this position in `order` is done. Histories are long, but few operations overlap.
    let mut first = 0;
    let mut seen: HashSet<(Done, M::State)> = HashSet::new();
    let mut best = (closed + 1, Vec::new());
    let begin = M::initial();
    let choices = choices(operations, &order, &done, &mut first);
    let mut stack = vec![SearchFrame { state: begin, choices, chosen: None }];
    while let Some(frame) = stack.last_mut() {
        if left == 0 {
            return Verdict::Linearizable;
        }
        if let Some(chosen) = frame.chosen.take() {
            done.flip(chosen);
            left += usize::from(operations[chosen].ended.is_some());
            first = 0;
        }
        let Some(next) = frame.choices.pop() else {
            stack.pop();
            continue;
        };
        let operation = &operations[next];
        let Some(state) = M::step(&frame.state, &operation.input, operation.output.as_ref()) else { continue };
        // Skip an operation with an unknown outcome if it changes nothing.
        if operation.ended.is_none() && state == frame.state {
            continue;
        }
        done.flip(next);
        if !seen.insert((done.clone(), state.clone())) {
            done.flip(next);
            continue;
        }
        if seen.len() > budget {
            return Verdict::Unknown;
        }
        frame.chosen = Some(next);
        left -= usize::from(operation.ended.is_some());
        if left < best.0 {
            best = (left, order.iter().copied().filter(|at| done.has(*at)).collect());
        }
        let choices = self::choices(operations, &order, &done, &mut first);
        stack.push(SearchFrame { state, choices, chosen: None });
    }
    if left == 0 { Verdict::Linearizable } else { Verdict::Broken(best.1) }
}

/// The possible next operations: those that started before any pending one ended. They are tried from the back:
/// earliest end first, and operations that never ended last.
fn choices<M: Model>(operations: &[Operation<M>], order: &[usize], done: &Done, first: &mut usize) -> Vec<usize> {
    while order.get(*first).is_some_and(|at| done.has(*at)) {
        *first += 1;
    }
    let mut earliest_end = u64::MAX;
    let mut open = Vec::new();
    for at in &order[*first..] {
        let operation = &operations[*at];
        if operation.began > earliest_end {
            break;
        }
        if !done.has(*at) {
            earliest_end = earliest_end.min(operation.ended.unwrap_or(u64::MAX));
            open.push(*at);
        }
    }
    open.retain(|at| operations[*at].began <= earliest_end);
    open.sort_by_key(|at| std::cmp::Reverse(operations[*at].ended.unwrap_or(u64::MAX)));
    open
}

/// Checks each part independently, and describes those that are not linearizable or undecided.
pub fn check_parts<M: Model>(parts: &BTreeMap<String, Vec<Operation<M>>>, budget: usize) -> Vec<String> {
    let mut wrong = Vec::new();
    for (name, operations) in parts {
        match check(operations, budget) {
            Verdict::Linearizable => {}
            Verdict::Unknown => wrong.push(format!(
                "{name}: unknown: {} operations exhaust the budget of {budget} states, which does not count as a pass",
                operations.len()
            )),
            Verdict::Broken(explained) => {
                let mut text = format!("{name} is not linearizable: no order explains all of\n");
                let explained: HashSet<usize> = explained.into_iter().collect();
                let first_bad =
                    (0..operations.len()).filter(|at| !explained.contains(at) && operations[*at].ended.is_some());
                let moment = first_bad.map(|at| operations[at].ended.unwrap_or(0)).min().unwrap_or(0);
                let mut near: Vec<(usize, &Operation<M>)> =
                    operations.iter().enumerate().filter(|(_, it)| it.began <= moment).collect();
                near.sort_by_key(|(_, it)| it.began);
                for (at, operation) in near.iter().rev().take(14).rev() {
                    let mark = if explained.contains(at) { ' ' } else { '!' };
                    text.push_str(&format!("  {mark} {operation:?}\n"));
                }
                wrong.push(text);
            }
        }
    }
    wrong
}
