//! Fault injection: deliberate bugs that verify that the test suite detects them.
//!
//! Each is a single check at the site of the bug: `if Bug::LostWakeup.is_injected()`. Only tests enable the
//! `fault-injection` feature; without it every check is constant `false`.

use std::cell::Cell;
use std::marker::PhantomData;
use std::panic::catch_unwind;

thread_local! {
    /// Thread-local, because tests run in parallel and each simulation runs on one thread.
    static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Whether this build has the `fault-injection` feature.
#[doc(hidden)]
pub const IS_COMPILED_IN: bool = cfg!(feature = "fault-injection");

/// All injectable faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    // Consensus and the state.
    /// Entries and votes are acknowledged before fsync.
    AckBeforeFsync,
    /// Votes are not written.
    VoteNotPersisted,
    /// Linearizable reads skip the quorum check.
    ReadWithoutQuorum,
    /// The leader's lease outlasts the election timeout of the others by far.
    LeaseTooLong,
    /// A follower serves default-mode reads as if it were the leader.
    FollowerServesDefault,
    /// A follower fetches the read index but does not wait to apply it.
    ReadIndexNotAwaited,
    /// The first entry after a start is applied twice.
    AppliedTwiceAfterRestart,
    /// A repeated request is taken for a new one.
    RetryAppliedTwice,
    /// Deduplication results and tombstones are reaped immediately.
    ReapedTooEarly,
    /// Check-and-set ignores the index.
    CasIgnoresIndex,
    /// The last command of a batch is acknowledged but not applied.
    BatchPartlyApplied,
    /// Apply depends on a value that differs between servers.
    ApplyNotDeterministic,
    /// Blocking queries are not woken.
    LostWakeup,
    /// Reads occasionally return an older index.
    IndexGoesBack,
    /// A snapshot is of the state before the one it names.
    StaleSnapshot,
    /// A snapshot lacks the index.
    SnapshotDropsIndex,
    /// A snapshot lacks the entries of KV.
    SnapshotDropsKv,
    /// A snapshot lacks the outcomes of recent requests.
    SnapshotDropsOutcomes,
    /// A snapshot lacks the nodes.
    SnapshotDropsNodes,
    /// A snapshot lacks the checks.
    SnapshotDropsChecks,
    /// A snapshot lacks the tombstones.
    SnapshotDropsTombstones,
    /// A snapshot lacks the sessions.
    SnapshotDropsSessions,
    /// A snapshot lacks the lock-delays.
    SnapshotDropsLockDelays,
    /// A failed transaction keeps the operations before the failure.
    TransactionPartlyApplied,
    /// A new leader knows of no lock-delay.
    LockDelaysLostOnFailover,
    /// A re-elected leader reuses the timers of its earlier term.
    TimersNotReset,
    /// A new leader sets no timers for the sessions that are there.
    TimersNotStarted,
    /// A session renewal is acknowledged without resetting the timer.
    RenewalForgotten,
    /// An expiring session can still be renewed.
    RenewalOfTheEnding,

    // Gossip.
    /// A member refutes under the incarnation that was accused.
    IncarnationReused,
    /// A member does not refute a suspicion.
    RefutationLost,
    /// A stale alive message revives a member that has left.
    LeftIsRaised,
    /// Switching to a new primary key drops the other keys immediately.
    OldKeysDropped,

    // Access control.
    /// An agent uses cached permissions that the servers have since revoked.
    TakenRightCounts,
    /// A client can send a graceful leave on behalf of another node.
    FarewellForOthers,

    // Certificates.
    /// An expired certificate of our own is activated.
    ExpiredCertificateUsed,
    /// An outbound connection accepts any mesh service as its peer.
    AnyServiceIsMeant,

    // Intentions.
    /// A connection that matches no intention is allowed, whatever the default.
    DenialByDefaultForgotten,
    /// All connections are allowed until the intentions are loaded.
    UnknownIntentionsAllow,

    // Raft membership.
    /// A learner is promoted before it has been healthy for long enough.
    LearnerVotesEarly,
    /// Promotion yields a voter set in which most servers have failed.
    VotersCannotAgree,

    // Anti-entropy.
    /// An agent removes its node's catalog row that the leader manages.
    LeadersRowRemoved,
    /// An agent treats a server-assigned service address as a difference, and re-registers endlessly.
    GivenAddressDiffers,
}

/// Keeps a fault injected on this thread until dropped.
#[must_use = "the bug goes with it"]
pub struct InjectionGuard(PhantomData<*const ()>);

impl Bug {
    /// Whether the fault is injected on this thread. Constant `false` without the `fault-injection` feature.
    #[inline]
    pub fn is_injected(self) -> bool {
        IS_COMPILED_IN && INJECTED.get() == Some(self)
    }

    /// Injects the fault on this thread, replacing any other.
    pub fn inject(self) -> InjectionGuard {
        INJECTED.set(Some(self));
        InjectionGuard(PhantomData)
    }

    /// Whether `test`, which passes without it, fails with it.
    pub fn is_noticed_by(self, test: fn()) -> bool {
        let _guard = self.inject();
        catch_unwind(test).is_err()
    }
}

impl Drop for InjectionGuard {
    fn drop(&mut self) {
        INJECTED.set(None);
    }
}
