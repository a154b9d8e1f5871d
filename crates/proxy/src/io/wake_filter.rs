//! Polls a future only after its own wake-ups, not after every wake-up of its task.
//!
//! A connection's task runs for every packet. It also waits for shutdown and for new intentions, and polling
//! those for nothing is costly.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// Stands between one future and the task that polls it. The task may change.
struct WakeFilter {
    signal: Arc<Signal>,
    /// Raises `signal`.
    waker: Waker,
}

struct Signal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

/// Wraps a future that is woken much less often than its task.
pub(crate) fn when_woken<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> + Unpin {
    let filter = WakeFilter::new();
    poll_fn(move |cx| filter.poll(cx, |cx| Pin::new(&mut future).poll(cx)))
}

impl WakeFilter {
    /// A filter that lets the first poll pass.
    fn new() -> Self {
        let signal = Arc::new(Signal { is_woken: AtomicBool::new(true), task: AtomicWaker::new() });
        Self { waker: Arc::clone(&signal).into(), signal }
    }

    /// Calls `poll` if its future was woken since the last call. The next wake-up goes to the task of `cx`.
    fn poll<T>(&self, cx: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        // Registering first means that a wake-up either is seen here or reaches the task.
        self.signal.task.register(cx.waker());
        if !self.signal.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        poll(&mut Context::from_waker(&self.waker))
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls through `filter` on behalf of `task`, and returns the future's waker if the poll passed.
    fn poll(filter: &WakeFilter, task: &WakeFilter) -> Option<Waker> {
        let polled = filter.poll(&Context::from_waker(&task.waker), |cx| Poll::Ready(cx.waker().clone()));
        if let Poll::Ready(waker) = polled { Some(waker) } else { None }
    }

    fn was_woken(task: &WakeFilter) -> bool {
        task.signal.is_woken.swap(false, Ordering::AcqRel)
    }

    #[test]
    fn wake_up_reaches_the_latest_task_and_lets_one_poll_pass() {
        let [filter, first, second] = [(); 3].map(|()| WakeFilter::new());
        assert!(was_woken(&first) && was_woken(&second));
        let waker = poll(&filter, &first).unwrap();
        assert!(poll(&filter, &second).is_none());
        waker.wake_by_ref();
        assert_eq!([was_woken(&first), was_woken(&second)], [false, true]);
        assert!(poll(&filter, &second).is_some() && poll(&filter, &second).is_none());
    }
}
