//! Sequential model of a lock with session invalidation and lock-delay.

use super::Model;

/// A number for each session.
pub type SessionNumber = u64;

/// A lock operation. Times are history timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DelayedLockInput {
    /// Acquire for this session, with the response time, or `u64::MAX` if that does not bound the servers' time.
    Acquire(SessionNumber, u64),
    /// Release by this session.
    Release(SessionNumber),
    /// Invalidate a session.
    End(SessionEnd),
    /// Read the holder.
    Holder,
}

/// A session invalidation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionEnd {
    /// The session.
    pub session: SessionNumber,
    /// The earliest possible time of the invalidation.
    pub earliest: u64,
    /// The lock-delay; 0 for none.
    pub delay: u64,
    /// Whether the key is deleted rather than released.
    pub deletes: bool,
}

/// The result of a lock operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DelayedLockOutput {
    /// The caller holds the lock.
    Granted,
    /// Another session holds the lock, a lock-delay is active, or the caller was not the holder.
    Refused,
    /// Done.
    Done,
    /// The holder and the fencing token.
    Held(Option<SessionNumber>, u64),
}

/// The state of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockState {
    holder: Option<SessionNumber>,
    token: u64,
    /// If set, a lock-delay may be active, and certainly is before this time.
    shut: Option<u64>,
}

/// A lock with at most one holder and a fencing token that grows by one per new holder. It cannot be acquired during
/// the lock-delay after its holder's session is invalidated.
#[derive(Clone, Copy, Debug)]
pub struct DelayedLock;

impl Model for DelayedLock {
    type State = LockState;
    type Input = DelayedLockInput;
    type Output = DelayedLockOutput;

    fn initial() -> LockState {
        LockState::default()
    }

    fn step(state: &LockState, input: &DelayedLockInput, output: Option<&DelayedLockOutput>) -> Option<LockState> {
        let same = || Some(state.clone());
        match (input, output) {
            (DelayedLockInput::Acquire(session, _), Some(DelayedLockOutput::Refused)) => {
                let is_others = state.holder.is_some_and(|holder| holder != *session);
                (is_others || state.shut.is_some()).then(|| state.clone())
            }
            (DelayedLockInput::Acquire(session, responded_at), None | Some(DelayedLockOutput::Granted)) => {
                let may = match state.holder {
                    Some(holder) => holder == *session,
                    None => state.shut.is_none_or(|until| *responded_at >= until),
                };
                let token = state.token + u64::from(state.holder.is_none());
                may.then_some(LockState { holder: Some(*session), token, shut: None })
            }
            (DelayedLockInput::Release(session), output) => {
                let is_its = state.holder == Some(*session);
                match output {
                    None | Some(DelayedLockOutput::Done) if is_its => Some(LockState { holder: None, ..state.clone() }),
                    None => same(),
                    Some(DelayedLockOutput::Refused) if !is_its => same(),
                    Some(_) => None,
                }
            }
            (DelayedLockInput::End(end), None | Some(DelayedLockOutput::Done)) => {
                let mut after = state.clone();
                if state.holder == Some(end.session) {
                    after.holder = None;
                    after.shut = (end.delay > 0).then(|| end.earliest.saturating_add(end.delay));
                    if end.deletes {
                        after.token = 0;
                    }
                }
                Some(after)
            }
            (DelayedLockInput::Holder, None) => same(),
            (DelayedLockInput::Holder, Some(DelayedLockOutput::Held(holder, token))) => {
                (*holder == state.holder && *token == state.token).then(|| state.clone())
            }
            _ => None,
        }
    }
}
