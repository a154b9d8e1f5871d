//! Decides whether a Raft request comes from this server's own cluster.
//!
//! Invariants
//! - A missing cluster ID never counts as a matching one. Only the sender's ID in this server's membership stands in
//!   for it, as it must for the servers of a new cluster, whose first leader creates the ID.
//! - A server without a log takes the cluster ID of the first server that sends it one, before it handles the request.
//! - A server that is its own only voter leads without an election, so Raft does not vouch for its log. A server that
//!   knows of other voters follows it only after comparing their logs, and it follows no server.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::data_directory::DataDirectory;
use super::types::{RaftMembership, ServerId};

/// The other side of a stream, as its hello names it.
pub(super) struct Sender {
    pub id: ServerId,
    pub cluster_id: Option<String>,
}

/// What this server's membership says of a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Listing {
    /// This server has no log.
    Empty,
    Member,
    /// The sender is not listed, but this server may lack the entry that added it.
    Unlisted,
    /// The sender is not listed, and no other server can have changed the membership.
    UnlistedByTheOnlyVoter,
}

impl Listing {
    pub(super) fn new(membership: &RaftMembership, own: ServerId, sender: ServerId) -> Self {
        if membership.get_node(&sender).is_some() {
            Self::Member
        } else if membership.nodes().next().is_none() {
            Self::Empty
        } else if has_no_voter_but(membership, own) {
            Self::UnlistedByTheOnlyVoter
        } else {
            Self::Unlisted
        }
    }
}

/// The servers that have contacted this one as only voters against its membership, and whether each was verified.
#[derive(Default)]
pub(super) struct OnlyVoters(Mutex<BTreeMap<ServerId, bool>>);

impl OnlyVoters {
    /// Records the contact, and returns whether `sender` has been verified.
    pub(super) fn admit(&self, sender: ServerId) -> bool {
        *self.0.lock().entry(sender).or_default()
    }

    /// A server is never verified ahead of its contact, because an old copy with its ID may replace it meanwhile.
    pub(super) fn set_verified(&self, servers: &[ServerId]) {
        self.0.lock().retain(|server, is_verified| {
            *is_verified = servers.contains(server);
            *is_verified
        });
    }
}

pub(super) fn has_no_voter_but(membership: &RaftMembership, server: ServerId) -> bool {
    membership.voter_ids().all(|voter| voter == server)
}

/// Returns the reason if the request of `sender` must be rejected.
pub(super) fn check(directory: &DataDirectory, sender: &Sender, listing: Listing) -> Result<(), String> {
    let from = sender.id;

    // This server is an old copy of a founder, or was recovered. Its entries may differ from the sender's under equal IDs.
    if listing == Listing::UnlistedByTheOnlyVoter {
        return Err(format!("{from} is no member of the cluster whose only voter this server is"));
    }

    if let (Listing::Empty, Some(theirs)) = (listing, &sender.cluster_id) {
        directory.adopt_cluster_id(theirs).map_err(|error| error.to_string())?;
    }

    match (&sender.cluster_id, directory.cluster_id()) {
        (Some(theirs), Some(ours)) if *theirs == ours => Ok(()),
        (Some(theirs), Some(ours)) => {
            Err(format!("{from} is of cluster {theirs}, but this server is of cluster {ours}"))
        }
        _ if listing == Listing::Member => Ok(()),
        // The sender is founding a cluster, and this server belongs to none.
        (None, None) if listing == Listing::Empty => Ok(()),
        _ => Err(format!("{from} is no member of this server's cluster, and one of the two has no cluster ID yet")),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use lictor_runtime::SeededRng;
    use lictor_runtime::fs::MemoryFs;

    use super::*;

    fn directory(cluster_id: Option<&str>) -> DataDirectory {
        let directory = DataDirectory::open(Arc::new(MemoryFs::new()), Path::new("/data"), &SeededRng::new(1)).unwrap();
        if let Some(cluster_id) = cluster_id {
            directory.set_cluster_id(cluster_id).unwrap();
        }
        directory
    }

    fn admits(directory: &DataDirectory, cluster_id: Option<&str>, listing: Listing) -> bool {
        check(directory, &Sender { id: ServerId([5; 16]), cluster_id: cluster_id.map(str::to_owned) }, listing).is_ok()
    }

    #[test]
    fn missing_cluster_id_passes_only_for_a_member() {
        for (ours, theirs) in [(Some("a"), None), (None, Some("a")), (None, None)] {
            assert!(admits(&directory(ours), theirs, Listing::Member), "{ours:?} and {theirs:?}");
            assert!(!admits(&directory(ours), theirs, Listing::Unlisted), "{ours:?} and {theirs:?}");
        }
    }

    #[test]
    fn cluster_ids_decide_where_both_exist() {
        let ours = directory(Some("a"));

        assert!(admits(&ours, Some("a"), Listing::Unlisted));
        assert!(!admits(&ours, Some("b"), Listing::Member));
        assert!(!admits(&ours, Some("a"), Listing::UnlistedByTheOnlyVoter));
    }

    #[test]
    fn empty_server_stays_with_the_first_cluster_that_has_an_id() {
        let empty = directory(None);

        assert!(admits(&empty, None, Listing::Empty));
        assert!(admits(&empty, Some("a"), Listing::Empty));
        assert!(!admits(&empty, Some("b"), Listing::Empty));
        assert_eq!(empty.cluster_id().as_deref(), Some("a"));
    }
}
