//! What a step of the reconcile returns.

/// Whether the steps after this one run.
#[must_use]
pub(super) enum Flow<T = ()> {
    /// They run, with what this step has prepared for them.
    Continue(T),
    /// They are skipped. That is no failure: the reconcile reports its status and is requeued.
    Stop {
        /// For the debug log. The step itself sets the conditions.
        reason: &'static str,
    },
}

/// The value of [`Flow::Continue`]. Returns a [`Flow::Stop`] from the calling function, as `?` returns an error.
macro_rules! proceed {
    ($flow:expr) => {
        match $flow {
            Flow::Continue(value) => value,
            Flow::Stop { reason } => return Ok(Flow::Stop { reason }),
        }
    };
}
pub(super) use proceed;

impl Flow {
    /// Stops for `reason` if `must_stop`.
    pub(super) fn stop_if(must_stop: bool, reason: &'static str) -> Self {
        if must_stop { Self::Stop { reason } } else { Self::Continue(()) }
    }
}
