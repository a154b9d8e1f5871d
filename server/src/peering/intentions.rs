//! Replicates the intentions that have sources of peers.

use lictor_peering::{PeeredIntentions, SetIntentions};
use lictor_rpc::Datacenter;
use lictor_rpc::datacenter::unexpected_answer;
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedQuery};
use lictor_state::ExtendedChange;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::{ApiError, Credential, QueryOptions};

use super::Peerings;

impl Peerings {
    /// The primary's entries that have sources of peers. A datacenter that has never peered has no use for them, and
    /// without them it can still roll back.
    pub(crate) async fn peered_intentions_of(
        &self,
        primary: &dyn Datacenter,
        credential: &Credential,
    ) -> Result<Vec<PeeredIntentions>, ApiError> {
        if !self.published.look(|store| store.has_peered()) {
            return Ok(Vec::new());
        }
        match primary.inquire(credential, ExtendedQuery::PeeredIntentions(None), QueryOptions::default()).await {
            Err(error) if error == extension::unsupported() => Ok(Vec::new()),
            Err(error) => Err(error),
            Ok(read) => match read.answer {
                ExtendedAnswer::PeeredIntentions(entries) => Ok(entries),
                _ => Err(unexpected_answer()),
            },
        }
    }

    pub(crate) async fn replicate_peered_intentions(&self, intentions: PeeredIntentions) -> Result<(), ApiError> {
        let change = ExtendedChange::Intentions(Box::new(SetIntentions { intentions, cas: None }));
        self.writer.propose_extended(None, Authorized::system(LeaderTask::Replicate, change)).await.map(drop)
    }
}
