//! Stores the CA's `Config` as a user has written it. Terraform takes any other spelling for a change.

use lictor_state::ExtendedChange;
use lictor_state::access::{Authorized, LeaderTask};
use lictor_types::{ApiError, Credential, Requirement, Resource};

use crate::datacenter::ServerDatacenter;

/// The feature of servers that apply [`ExtendedChange::WrittenCaConfig`].
pub(crate) const FEATURE: &str = "written-ca-config";
const BYTES_MAX: usize = 4096;

pub(crate) async fn store(
    datacenter: &ServerDatacenter,
    credential: &Credential,
    config: Option<String>,
) -> Result<(), ApiError> {
    datacenter.permissions.require(credential, &[Requirement::write(Resource::Operator, "")])?;
    if config.as_ref().is_some_and(|config| config.len() > BYTES_MAX) {
        return Err(ApiError::bad_request(format!("the CA's Config has more than {BYTES_MAX} bytes")));
    }
    if datacenter.published.load().written_ca_config() == config.as_deref() {
        return Ok(());
    }

    if !datacenter.features.common().await.contains(FEATURE) {
        return Err(ApiError::failed("a server is unreachable, or runs a release before 0.5.0"));
    }

    let change = Authorized::system(LeaderTask::Authority, ExtendedChange::WrittenCaConfig(config));
    datacenter.writer.propose_extended(datacenter.features.request_id().await, change).await.map(drop)
}
