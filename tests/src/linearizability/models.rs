//! Sequential models of a register, a group of keys and a lock.

use std::collections::BTreeMap;

use super::Model;

/// A key's value and, if observed, the index that wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The value. In a history no two writes may write the same one.
    pub value: String,
    /// Its ModifyIndex.
    pub index: Option<u64>,
}

/// A KV operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvInput {
    /// Store.
    Put(String, Entry),
    /// Store if the key holds this value; `None` is a key that is not there.
    Cas(String, Option<String>, Entry),
    /// Remove.
    Delete(String),
    /// Remove if the key holds this value. A key that is not there counts as removed.
    DeleteCas(String, String),
    /// Read one key.
    Get(String),
    /// Read all keys of the group.
    List,
    /// Several steps, applied atomically.
    Transaction(Vec<KvStep>),
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvStep {
    /// Store.
    Set(String, Entry),
    /// Store if the key holds this value.
    Cas(String, Option<String>, Entry),
    /// Remove.
    Delete(String),
    /// Only if the key holds this value; `None` is a key that is not there.
    Is(String, Option<String>),
    /// Read all keys of the group as they are at this step.
    List,
}

/// The result of a KV operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvOutput {
    /// Done.
    Done,
    /// The condition did not hold.
    NotApplied,
    /// What one key holds.
    Value(Option<String>),
    /// What all keys hold.
    All(BTreeMap<String, String>),
    /// The transaction committed, and its reads returned this.
    Found(Vec<BTreeMap<String, String>>),
}

/// A group of keys with compare-and-set by index, as Consul's KV has it. One key is a register.
///
/// The state is what each key holds and the greatest index so far: a change whose index is known must have a greater one.
#[derive(Clone, Copy, Debug)]
pub struct KeyValue;

impl Model for KeyValue {
    type State = (BTreeMap<String, String>, u64);
    type Input = KvInput;
    type Output = KvOutput;

    fn initial() -> Self::State {
        (BTreeMap::new(), 0)
    }

    fn step(state: &Self::State, input: &KvInput, output: Option<&KvOutput>) -> Option<Self::State> {
        let (keys, index) = state;
        let put = |key: &str, entry: &Entry| {
            let greatest = match entry.index {
                Some(its) if its <= *index => return None,
                Some(its) => its,
                None => *index,
            };
            let mut keys = keys.clone();
            keys.insert(key.to_owned(), entry.value.clone());
            Some((keys, greatest))
        };
        let remove = |key: &str| {
            let mut keys = keys.clone();
            keys.remove(key);
            Some((keys, *index))
        };
        let same = || Some(state.clone());
        match (input, output) {
            (KvInput::Put(key, entry), None | Some(KvOutput::Done)) => put(key, entry),
            (KvInput::Delete(key), None | Some(KvOutput::Done)) => remove(key),
            (KvInput::Cas(key, expected, entry), output) => {
                let holds = keys.get(key) == expected.as_ref();
                match output {
                    None | Some(KvOutput::Done) if holds => put(key, entry),
                    None => same(),
                    Some(KvOutput::NotApplied) if !holds => same(),
                    Some(_) => None,
                }
            }
            (KvInput::DeleteCas(key, expected), output) => {
                let holds = keys.get(key).is_none_or(|value| value == expected);
                match output {
                    None | Some(KvOutput::Done) if holds => remove(key),
                    None => same(),
                    Some(KvOutput::NotApplied) if !holds => same(),
                    Some(_) => None,
                }
            }
            (KvInput::Get(_) | KvInput::List, None) => same(),
            (KvInput::Transaction(steps), output) => match (carried_out(state, steps), output) {
                (Carried::Refused, None | Some(KvOutput::NotApplied)) => same(),
                // Its known indexes do not fit here, so it must be linearized elsewhere.
                (Carried::Misplaced, None) => None,
                (Carried::Out(after, _), None) => Some(after),
                (Carried::Out(after, found), Some(KvOutput::Found(reported))) if found == *reported => Some(after),
                _ => None,
            },
            (KvInput::Get(key), Some(KvOutput::Value(value))) if keys.get(key) == value.as_ref() => same(),
            (KvInput::List, Some(KvOutput::All(all))) if keys == all => same(),
            _ => None,
        }
    }
}

/// The result of applying a transaction to a state.
enum Carried {
    /// A condition does not hold.
    Refused,
    /// The conditions hold, but a known index does not fit.
    Misplaced,
    /// The state after it, and what its reads find.
    Out((BTreeMap<String, String>, u64), Vec<BTreeMap<String, String>>),
}

fn carried_out((keys, index): &(BTreeMap<String, String>, u64), steps: &[KvStep]) -> Carried {
    let (mut keys, mut found, mut its) = (keys.clone(), Vec::new(), None);
    for step in steps {
        let entry = match step {
            KvStep::Is(key, expected) | KvStep::Cas(key, expected, _) if keys.get(key) != expected.as_ref() => {
                return Carried::Refused;
            }
            KvStep::Is(..) => continue,
            KvStep::List => {
                found.push(keys.clone());
                continue;
            }
            KvStep::Delete(key) => {
                keys.remove(key);
                continue;
            }
            KvStep::Set(key, entry) | KvStep::Cas(key, _, entry) => {
                keys.insert(key.clone(), entry.value.clone());
                entry
            }
        };
        // All that one transaction writes has one index.
        if let Some(known) = entry.index {
            if known <= *index || its.is_some_and(|its| its != known) {
                return Carried::Misplaced;
            }
            its = Some(known);
        }
    }
    Carried::Out((keys, its.unwrap_or(*index)), found)
}

/// A numeric register, where 0 is absent: [`KeyValue`] with a single key.
#[derive(Clone, Copy, Debug)]
pub struct Register;

impl Model for Register {
    type State = u64;
    /// The expected value (`None`: any) and the new value (`None`: unchanged).
    type Input = (Option<u64>, Option<u64>);
    /// Whether it was done, or what was read.
    type Output = Result<bool, u64>;

    fn initial() -> u64 {
        0
    }

    fn step(state: &u64, input: &Self::Input, output: Option<&Self::Output>) -> Option<u64> {
        let holds = input.0.is_none_or(|expected| expected == *state);
        let after = input.1.unwrap_or(*state);
        match output {
            None => Some(if holds { after } else { *state }),
            Some(Ok(true)) => holds.then_some(after),
            Some(Ok(false)) => (!holds).then_some(*state),
            Some(Err(read)) => (read == state).then_some(*state),
        }
    }
}

/// A lock operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockInput {
    /// Acquire for this session.
    Acquire(String),
    /// Release by this session.
    Release(String),
    /// Invalidate this session, releasing its lock.
    Invalidate(String),
    /// Read the holder.
    Holder,
}

/// The result of a lock operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockOutput {
    /// The caller holds the lock, with this fencing token if known.
    Granted(Option<u64>),
    /// Another session holds the lock, or the caller was not the holder.
    Refused,
    /// Done.
    Done,
    /// The holder and the fencing token.
    Held(Option<String>, u64),
}

/// A lock with a fencing token: at most one holder, and the token grows by one with every new holder.
#[derive(Clone, Copy, Debug)]
pub struct Lock;

impl Model for Lock {
    type State = (Option<String>, u64);
    type Input = LockInput;
    type Output = LockOutput;

    fn initial() -> Self::State {
        (None, 0)
    }

    fn step(state: &Self::State, input: &LockInput, output: Option<&LockOutput>) -> Option<Self::State> {
        let (holder, token) = state;
        match input {
            LockInput::Acquire(session) => {
                let after = match holder {
                    Some(held) if held == session => Some((holder.clone(), *token)),
                    Some(_) => None,
                    None => Some((Some(session.clone()), token + 1)),
                };
                match output {
                    None => Some(after.unwrap_or_else(|| state.clone())),
                    Some(LockOutput::Granted(reported)) => {
                        after.filter(|(_, token)| reported.is_none_or(|reported| reported == *token))
                    }
                    Some(LockOutput::Refused) => after.is_none().then(|| state.clone()),
                    Some(_) => None,
                }
            }
            LockInput::Release(session) => {
                let is_its = holder.as_ref() == Some(session);
                match output {
                    None => Some(if is_its { (None, *token) } else { state.clone() }),
                    Some(LockOutput::Done) => is_its.then_some((None, *token)),
                    Some(LockOutput::Refused) => (!is_its).then(|| state.clone()),
                    Some(_) => None,
                }
            }
            LockInput::Invalidate(session) => {
                let is_its = holder.as_ref() == Some(session);
                matches!(output, None | Some(LockOutput::Done))
                    .then(|| if is_its { (None, *token) } else { state.clone() })
            }
            LockInput::Holder => match output {
                None => Some(state.clone()),
                Some(LockOutput::Held(held, reported)) => (held == holder && reported == token).then(|| state.clone()),
                Some(_) => None,
            },
        }
    }
}
