//! The limit on the routes of one scope. The oldest are admitted.

use std::collections::BTreeSet;

use crate::ObjectKey;

/// The most routes of one Gateway or Service.
pub(crate) const ROUTES_MAX: usize = 50_000;

/// A route with its creation time.
type Candidate = (i64, ObjectKey);

#[derive(Default)]
pub(crate) struct Admission {
    admitted: BTreeSet<Candidate>,
    /// Empty unless `admitted` is full. All are younger than those admitted.
    waiting: BTreeSet<Candidate>,
}

impl Admission {
    /// Adds a route, and returns the one that no longer fits, which may be the same.
    pub(crate) fn insert(&mut self, route: Candidate, limit: usize) -> Option<ObjectKey> {
        self.admitted.insert(route);
        if self.admitted.len() <= limit {
            return None;
        }
        let youngest = self.admitted.pop_last()?;
        self.waiting.insert(youngest.clone());
        Some(youngest.1)
    }

    /// Removes a route, and returns the one that is admitted instead.
    pub(crate) fn remove(&mut self, route: &Candidate) -> Option<ObjectKey> {
        if !self.admitted.remove(route) {
            self.waiting.remove(route);
            return None;
        }
        let oldest = self.waiting.pop_first()?;
        self.admitted.insert(oldest.clone());
        Some(oldest.1)
    }

    pub(crate) fn is_waiting(&self, route: &Candidate) -> bool {
        self.waiting.contains(route)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.admitted.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;

    #[test]
    fn oldest_routes_are_admitted() {
        let route = |created: i64| (created, ObjectKey::new(Kind::HttpRoute, "shop", &created.to_string()));
        let mut admission = Admission::default();
        assert_eq!(admission.insert(route(2), 2), None);
        assert_eq!(admission.insert(route(3), 2), None);
        assert_eq!(admission.insert(route(4), 2), Some(route(4).1));
        assert_eq!(admission.insert(route(1), 2), Some(route(3).1));
        assert_eq!(admission.remove(&route(2)), Some(route(3).1));
        assert!(admission.is_waiting(&route(4)) && !admission.is_waiting(&route(3)));
        assert_eq!(admission.remove(&route(4)), None);
        assert_eq!(admission.remove(&route(1)), None);
    }
}
