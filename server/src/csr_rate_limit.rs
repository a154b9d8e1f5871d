//! Limits the leaf certificates that one server signs per second: signing is the most expensive request of a workload.

use std::sync::atomic::{AtomicU32, Ordering};

use lictor_rpc::limits::token_bucket::TokenBucket;
use lictor_types::ApiError;
use lictor_types::error::ErrorKind;

/// A token bucket whose burst is one second of its rate.
#[derive(Default)]
pub(crate) struct SignatureLimit {
    /// The rate that `bucket` is set to.
    per_second: AtomicU32,
    bucket: TokenBucket,
}

impl SignatureLimit {
    /// Takes a token at the current rate `per_second`; 0 disables the limit.
    ///
    /// # Errors
    /// 429: the bucket is empty.
    pub(crate) fn take(&self, per_second: u32) -> Result<(), ApiError> {
        if per_second == 0 {
            return Ok(());
        }
        if self.per_second.swap(per_second, Ordering::Relaxed) != per_second {
            self.bucket.set(Some(per_second.into()), per_second);
        }
        self.bucket.take().map_err(|_| {
            ApiError::new(
                ErrorKind::TooMany,
                format!("Rate limit reached, try again later: this server signs {per_second} certificates a second"),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn signatures_are_limited_per_second() {
        let limit = SignatureLimit::default();
        let granted = |requests: usize| (0..requests).filter(|_| limit.take(5).is_ok()).count();
        assert_eq!(granted(10), 5);
        tokio::time::advance(Duration::from_millis(400)).await;
        assert_eq!(granted(10), 2);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(granted(10), 5);
        assert!((0..1000).all(|_| limit.take(0).is_ok()));
        assert_eq!(limit.take(5).unwrap_err().status(), 429);
    }
}
