//! Reports servers that withhold policy after a restore. No Event shows that while the operator is down or paused.

use lictor_client::ClientError;
use serde::de::IgnoredAny;

use crate::Result;
use crate::checks::Check;
use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::servers::{Servers, failed, remote};

pub(super) const NAME: &str = "policy-hold";

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Check>> {
    // Other checks report servers that have no leader.
    if datacenter.status.leader.is_none() {
        return Ok(Vec::new());
    }

    // The read is anonymous, so that the check needs no access to the management token.
    let servers = Servers::connect_to(cluster, remote(datacenter, None), None).await?;
    let read = servers.client.find_json::<IgnoredAny>("/v1/connect/intentions", &[]).await;

    findings(read.map(drop))
}

fn findings(read: Result<(), ClientError>) -> Result<Vec<Check>> {
    match read {
        // The servers check for a hold before they check permissions.
        Ok(()) | Err(ClientError::Status { status: 403, .. }) => Ok(Vec::new()),
        Err(ClientError::Status { status: 500, body }) => {
            let message = format!("the servers send no policy, so new pods wait: {body}");
            let fix = "check that the operator runs and that spec.paused is false, and read the Event PolicyNotSynced";
            Ok(vec![Check::failed(NAME, message, fix)])
        }
        Err(error) => Err(failed("read the intentions")(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Outcome;

    #[test]
    fn hold_fails_with_the_servers_message_and_a_denial_is_no_hold() {
        let respond = |status| findings(Err(ClientError::Status { status, body: "a snapshot was restored".into() }));

        let held = respond(500).unwrap();
        assert_eq!(held[0].result, Outcome::Failed);
        assert!(held[0].message.ends_with("a snapshot was restored"), "{}", held[0].message);

        assert!(respond(403).unwrap().is_empty());
        assert!(findings(Ok(())).unwrap().is_empty());
        assert!(respond(429).is_err());
    }
}
