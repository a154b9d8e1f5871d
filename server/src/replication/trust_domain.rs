//! Keeps a secondary from replicating a primary that has lost its state.
//!
//! The trust domain identifies the primary's state: root rotations and restores keep it, and a new cluster has another.

use lictor_rpc::Datacenter;
use lictor_state::Store;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::{Answer, ApiError, Query, QueryOptions};

use crate::datacenter::ServerDatacenter;

/// The KV entry of a secondary in which a user confirms the primary's new trust domain.
const CONFIRMED: &str = "lictor/federation/confirmed-trust-domain";
/// The start of the error of a server with `connect.enabled = false`.
const MESH_DISABLED: &str = "Connect must be enabled";

impl ServerDatacenter {
    /// Fails unless `primary` has the trust domain that this datacenter follows, or one that a user has confirmed.
    pub(super) async fn verify_primary(&self, primary: &dyn Datacenter) -> Result<(), ApiError> {
        if followed(&self.published.load()).is_none() {
            return Ok(());
        }
        let read = primary.read(&self.replication.credential(), Query::CaRoots, QueryOptions::default()).await;
        match read.map(|read| read.answer) {
            Ok(Answer::CaRoots(Some(roots))) => self.accept_trust_domain(&roots.trust_domain),
            Ok(_) => Err(ApiError::failed("the primary datacenter has no mesh CA yet")),
            // A primary without a mesh reports no trust domain, and its ACLs must still replicate.
            Err(error) if error.text.contains(MESH_DISABLED) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Decides on the trust domain that the primary has reported, and records a refusal for the status and the metric.
    pub(crate) fn accept_trust_domain(&self, theirs: &str) -> Result<(), ApiError> {
        let store = self.published.load();
        let differs = followed(&store).filter(|ours| !ours.eq_ignore_ascii_case(theirs));
        let refusal = differs.filter(|_| !is_confirmed(&store, theirs)).map(|ours| {
            ApiError::failed(format!(
                "the primary datacenter's trust domain changed from {ours} to {theirs}, so it has lost its state: \
                 restore its snapshot. To replace this datacenter's ACLs, config entries and mesh root with the \
                 primary's instead, run here: lictor kv put {CONFIRMED} {theirs}"
            ))
        });
        self.replication.refusal.lock().clone_from(&refusal);
        refusal.map_or(Ok(()), Err)
    }
}

/// The trust domain of the primary, once this datacenter is under its root.
fn followed(store: &Store) -> Option<&str> {
    store.authority().filter(|ca| ca.sealed_root_key.is_empty()).map(|ca| ca.trust_domain.as_str())
}

fn is_confirmed(store: &Store, trust_domain: &str) -> bool {
    let query = Authorized::system(LeaderTask::Replicate, Query::KvGet(CONFIRMED.to_owned()));
    let Answer::KvEntry(Some(entry)) = store.answer(&query).answer else { return false };
    // The operator writes a JSON string.
    String::from_utf8_lossy(&entry.value).trim().trim_matches('"').eq_ignore_ascii_case(trust_domain)
}

#[cfg(test)]
mod tests {
    use lictor_types::command::{KvCommand, KvVerb};
    use lictor_types::{Command, ConfigKind};

    use super::*;
    use crate::core::Core;
    use crate::leader::Founding;
    use crate::leader::ca::tests::{Primary, seal};
    use crate::replication::Part;
    use crate::testing;

    async fn secondary_of(primary: &Primary) -> Core {
        let seal = seal();
        let mesh_authority = Some(primary.followed(&seal, testing::beginning()));
        testing::start(Some("dc1"), seal, Founding { mesh_authority, ..Founding::default() }).await
    }

    async fn confirm(server: &Core, value: &str) {
        let command = KvCommand { verb: KvVerb::Set, key: CONFIRMED.into(), value: value.into(), flags: 0 };
        server.datacenter.writer.carry_out(LeaderTask::Replicate, Command::Kv(command)).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn primary_with_another_trust_domain_is_refused_until_it_is_restored() {
        let [first, empty] = ["first.consul", "empty.consul"].map(|domain| Primary::of(domain, testing::beginning()));
        let server = secondary_of(&first).await;
        let datacenter = &server.datacenter;
        for part in Part::all() {
            let error = datacenter.copy_from(&empty, part).await.unwrap_err();
            assert!(error.text.contains("from first.consul to empty.consul"), "{part:?}: {error}");
        }
        assert_eq!(server.state().authority().unwrap().roots().roots.len(), 1, "the new root is trusted");
        // The empty primary does not know the replication token either, which is not the cause.
        datacenter.replication.failed(Part::Access, &ApiError::acl_not_found(), datacenter.now());
        assert!(datacenter.replication.refuses_primary() && datacenter.replication_status().error.contains(CONFIRMED));

        datacenter.copy_from(&first, Part::Config(ConfigKind::Mesh)).await.unwrap();
        assert!(!datacenter.replication.refuses_primary());
    }

    #[tokio::test(start_paused = true)]
    async fn confirmation_accepts_only_the_trust_domain_that_it_names() {
        let [first, empty] = ["first.consul", "empty.consul"].map(|domain| Primary::of(domain, testing::beginning()));
        for (value, trust_domain) in
            [("other.consul", "first.consul"), ("empty.consul\n", "empty.consul"), ("\"empty.consul\"", "empty.consul")]
        {
            let server = secondary_of(&first).await;
            confirm(&server, value).await;
            let copied = server.datacenter.copy_from(&empty, Part::Roots).await;
            assert_eq!(server.state().authority().unwrap().trust_domain, trust_domain, "{value}: {copied:?}");
        }
    }
}
