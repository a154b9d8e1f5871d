//! Stops the system's monotonic clock for the thread that runs a simulation.
//!
//! Our code reads tokio's virtual clock, but `h2` reads the system's: it forgets a reset stream after one real second,
//! and then responds differently to that stream's late frames. Neither tonic nor hyper's server can set that duration.
//! On a busy machine, two runs of one seed would therefore differ.

use std::cell::Cell;

use libc::{CLOCK_MONOTONIC, SYS_clock_gettime, c_int, clockid_t, timespec};

thread_local! {
    static STOPPED_AT: Cell<Option<timespec>> = const { Cell::new(None) };
}

/// While this value exists, `std::time::Instant` does not advance on the thread that created it.
pub(crate) struct StoppedClock {
    previous: Option<timespec>,
}

impl StoppedClock {
    pub(crate) fn new() -> Self {
        let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
        assert_eq!(clock_gettime(CLOCK_MONOTONIC, &mut now), 0, "the monotonic clock is readable");

        Self { previous: STOPPED_AT.replace(Some(now)) }
    }
}

impl Drop for StoppedClock {
    fn drop(&mut self) {
        STOPPED_AT.set(self.previous);
    }
}

#[allow(unsafe_code, reason = "the linker prefers this definition to the C library's, which has the same signature")]
#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: clockid_t, time: &mut timespec) -> c_int {
    if let Some(stopped_at) = STOPPED_AT.get().filter(|_| clock == CLOCK_MONOTONIC) {
        *time = stopped_at;
        return 0;
    }

    // SAFETY: the kernel writes one `timespec`, and `time` points to one.
    let status = unsafe { libc::syscall(SYS_clock_gettime, clock, std::ptr::from_mut(time)) };
    status as c_int
}

#[test]
fn system_clock_stands_still_only_during_a_simulation() {
    use std::time::{Duration, Instant};

    let started = Instant::now();
    let during = crate::run::on_simulated_time(1, async {
        let started = Instant::now();
        tokio::time::sleep(Duration::from_secs(1)).await;
        started.elapsed()
    });

    assert_eq!(during, Duration::ZERO);
    assert!(started.elapsed() > Duration::ZERO);
}
