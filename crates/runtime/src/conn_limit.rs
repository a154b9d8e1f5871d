//! Per-address connection limits, so that one client cannot starve others. Pure.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Permits held, by source address. Loopback is exempt, because a local process could do worse anyway.
#[derive(Debug, Default)]
pub struct ConnLimit {
    taken: Mutex<HashMap<IpAddr, usize>>,
}

/// A connection permit, released on drop.
#[derive(Debug)]
pub struct ConnPermit {
    limiter: Arc<ConnLimit>,
    source: IpAddr,
}

impl ConnLimit {
    /// Acquires a permit unless `source` already holds `limit`. A limit of 0 means unlimited.
    pub fn take(self: &Arc<Self>, source: IpAddr, limit: usize) -> Option<ConnPermit> {
        let source = source.to_canonical();
        let mut taken = self.taken.lock();
        let count = taken.get(&source).copied().unwrap_or_default();
        if limit > 0 && count >= limit && !source.is_loopback() {
            return None;
        }
        taken.insert(source, count + 1);
        Some(ConnPermit { limiter: Arc::clone(self), source })
    }
}

impl Drop for ConnPermit {
    fn drop(&mut self) {
        let mut taken = self.limiter.taken.lock();
        if let Some(count) = taken.get_mut(&self.source) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_per_address() {
        let limiter = Arc::new(ConnLimit::default());
        let (one, two) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let held: Vec<ConnPermit> = (0..5).filter_map(|_| limiter.take(one, 3)).collect();
        assert_eq!((held.len(), limiter.take(two, 3).is_some()), (3, true));
        assert!(limiter.take("::ffff:10.0.0.1".parse().unwrap(), 3).is_none(), "the same by another spelling");
        drop(held);
        assert!(limiter.take(one, 3).is_some(), "a place is free again");
        let taken =
            |source: IpAddr, limit| (0..5).filter_map(|_| limiter.take(source, limit)).collect::<Vec<_>>().len();
        assert_eq!((taken([127, 0, 0, 1].into(), 3), taken(one, 0)), (5, 5), "this machine, and no limit");
        assert!(limiter.taken.lock().is_empty(), "clients without connections are forgotten");
    }
}
