//! Reads from Lictor's agents what clients have deregistered since the switch, so that it is not registered again.

use std::collections::BTreeSet;

use lictor_client::{Client, ClientError};

use super::agent::each;
use super::{Adoption, restart};
use crate::Result;
use crate::servers::{self, failed};

const PATH: &str = "/v1/internal/deregistered";

/// Makes the servers forget the requests from before the switch. The node agents start with it.
pub(super) async fn forget(adoption: &Adoption<'_>) -> Result<()> {
    let token = servers::token(adoption.cluster, &adoption.datacenter).await?;

    for server in restart::ready_servers(adoption, Some(token)).await? {
        match server.client.delete(PATH, &[]).await {
            Err(error) if !is_unavailable(&error) => return Err(failed("empty a server's deregistrations")(error)),
            _ => {}
        }
    }
    Ok(())
}

/// Those that concern the registrations of one of Consul's agents.
#[derive(Default)]
pub(super) struct Deregistrations<'a> {
    /// Where its clients now arrive.
    pub agents: Vec<&'a Client>,
    /// The IDs that another server of Consul has too. A request for one does not say which is meant.
    pub ambiguous: BTreeSet<&'a str>,
}

impl Deregistrations<'_> {
    /// `query` describes the service or check `id`.
    pub(super) async fn contain(&self, id: &str, query: &[(&str, &str)]) -> Result<bool> {
        if self.ambiguous.contains(id) {
            return Ok(false);
        }

        let ask = async |agent: &&Client| match agent.get_json::<bool>(PATH, query).await {
            Err(error) if is_unavailable(&error) => Ok(false),
            response => Ok(response.map_err(failed("read an agent's deregistrations"))?.0),
        };
        Ok(each(&self.agents, ask).await?.contains(&true))
    }
}

/// Release 0.5.0 lacks the route, and `block_endpoints` can block it. A token that is denied cannot register either.
fn is_unavailable(error: &ClientError) -> bool {
    matches!(error, ClientError::Status { status: 403 | 404, .. })
}
