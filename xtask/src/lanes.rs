//! Runs the levels of a default run side by side, in lanes. The levels of one lane run one after another.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

/// What a level needs from the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Runs before the others start: the build, and checks that fail quickly.
    First,
    /// Asserts time limits or fills the cores. It holds [`timed`] while it runs.
    Timed,
    /// Mostly waits, with generous timeouts.
    Waiting,
    /// Compiles or computes without a time limit, at the lowest priority.
    Background,
}

/// Waits until no timed tests run, and keeps them out until the guard is dropped.
pub(crate) fn timed() -> MutexGuard<'static, ()> {
    static TIMED: Mutex<()> = Mutex::new(());
    TIMED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls `run` with the index of each entry of `lanes`, and returns the results in that order.
pub(crate) fn run<R: Send>(lanes: &[Lane], run: impl Fn(usize) -> R + Sync) -> Vec<R> {
    let run_lane = &|lane: Lane| {
        let _timed = (lane == Lane::Timed).then(timed);
        (0..lanes.len()).filter(|index| lanes[*index] == lane).map(|index| (index, run(index))).collect::<Vec<_>>()
    };
    let mut results = run_lane(Lane::First);
    thread::scope(|scope| {
        for lane in [Lane::Timed, Lane::Waiting, Lane::Background].map(|lane| scope.spawn(move || run_lane(lane))) {
            results.extend(lane.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lane_has_a_thread_and_starts_after_the_first() {
        let order = Mutex::new(Vec::new());
        let threads = run(&[Lane::Timed, Lane::Waiting, Lane::First, Lane::Timed], |index| {
            order.lock().unwrap().push(index);
            thread::current().id()
        });
        assert_eq!(order.lock().unwrap()[0], 2);
        assert_eq!(threads[0], threads[3]);
        assert_ne!(threads[0], threads[1]);
    }
}
