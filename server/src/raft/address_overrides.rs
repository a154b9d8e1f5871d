//! Fallback addresses for servers that do not respond at their Raft address.
//!
//! Only a leader can change addresses in the membership, and electing one requires the servers to reach each other. A
//! server's self-reported address is therefore dialed whenever its Raft address fails.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::types::ServerId;

/// Self-reported addresses that differ, or once differed, from those in Raft.
#[derive(Default)]
pub(super) struct AddressOverrides(Mutex<BTreeMap<ServerId, AddressOverride>>);

struct AddressOverride {
    address: String,
    /// Dial this address next, because the Raft address failed last.
    is_next: bool,
    responds: bool,
}

impl AddressOverrides {
    /// Records a server's self-reported address.
    pub(super) fn report(&self, id: ServerId, address: &str) {
        let mut overrides = self.0.lock();
        if overrides.get(&id).is_none_or(|entry| entry.address != address) {
            overrides.insert(id, AddressOverride { address: address.to_owned(), is_next: false, responds: false });
        }
    }

    /// Where to dial a server that raft has at `stored`.
    pub(super) fn of(&self, id: ServerId, stored: &str) -> String {
        let overrides = self.0.lock();
        let entry = overrides.get(&id).filter(|entry| entry.is_next);
        entry.map_or(stored, |entry| &entry.address).to_owned()
    }

    /// Records the result of a call to `address`. After a failure, the other address is tried next.
    pub(super) fn tried(&self, id: ServerId, address: &str, responded: bool) {
        if let Some(entry) = self.0.lock().get_mut(&id) {
            let is_there = entry.address == address;
            entry.is_next = is_there == responded;
            entry.responds = is_there && responded;
        }
    }

    /// The self-reported address, if the server responds there.
    pub(super) fn confirmed(&self, id: ServerId) -> Option<String> {
        self.0.lock().get(&id).filter(|entry| entry.responds).map(|entry| entry.address.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn override_is_dialed_only_while_raft_address_fails() {
        let (overrides, id) = (AddressOverrides::default(), ServerId([1; 16]));
        let next = || overrides.of(id, "old");
        overrides.tried(id, "old", false);
        assert_eq!(next(), "old", "no other address was reported");
        overrides.report(id, "new");
        overrides.tried(id, "old", true);
        assert_eq!((next().as_str(), overrides.confirmed(id)), ("old", None));
        overrides.tried(id, "old", false);
        assert_eq!((next().as_str(), overrides.confirmed(id)), ("new", None));
        overrides.tried(id, "new", false);
        assert_eq!(next(), "old");
        overrides.tried(id, "old", false);
        overrides.tried(id, "new", true);
        assert_eq!((next().as_str(), overrides.confirmed(id)), ("new", Some("new".into())));
        overrides.report(id, "new");
        assert_eq!(next(), "new", "the server reports it again");
        overrides.report(id, "newer");
        assert_eq!((next().as_str(), overrides.confirmed(id)), ("old", None));
    }
}
