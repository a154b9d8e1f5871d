//! The step `egress`: what the caller's egress policies decide about a host outside the cluster.
//!
//! The sidecar decides, because only it has the pod's view of DNS.

use std::net::IpAddr;

use lictor_pod::egress::{Case, Decision, Decisions, PATH};
use lictor_route_table::egress::KEY_PREFIX;

use super::lookup::Resolved;
use super::target::Target;
use super::{Step, Trace, failures, observed, route};
use crate::Result;
use crate::checks::{Check, Outcome};

pub(super) const STEP: &str = "egress";
/// The port of a target that names none.
const DEFAULT_PORT: u16 = 443;

impl Trace<'_> {
    /// A call to an address that is not in the mesh, and may be outside the cluster.
    pub(super) async fn leave_cluster(&mut self, what: String, target: &Target, resolved: &Resolved) -> Step<()> {
        let port = target.port.unwrap_or(DEFAULT_PORT);
        // A Service's address is inside the cluster.
        let decisions = match resolved {
            Resolved::Service(..) => Ok(Decisions::default()),
            _ => self.read_decisions(&target.host, port).await,
        };

        let decisions = match decisions {
            Ok(decisions) => decisions,
            Err(error) => {
                if self.may_have_policies().await {
                    self.record(Check::new(STEP, Outcome::Skipped, error.to_string()))?;
                }
                Decisions::default()
            }
        };
        if !decisions.is_governed || !decisions.is_enforced_by_admin && self.is_mesh_only().await? {
            return self.outside(what, target, resolved).await;
        }

        self.record(Check::ok(route::STEP, format!("{what}, and an EgressPolicy selects the pod")))?;
        self.record(check(&target.host, &decisions.cases))?;

        let failure_at = |case: &Case| failures::check_plain(self.observed, Some(case.address), Some(port));
        decisions.cases.iter().find_map(failure_at).map_or(Ok(()), |check| self.record(check))
    }

    async fn read_decisions(&self, host: &str, port: u16) -> Result<Decisions> {
        let health_port = self.caller.connect_to_health_port(self.cluster).await?;

        observed::get(&health_port, self.caller, &format!("{PATH}{host}:{port}")).await
    }

    /// False only if the servers have no egress policy at all.
    async fn may_have_policies(&self) -> bool {
        let keys = self.servers.find::<Vec<String>>(&format!("/v1/kv/{KEY_PREFIX}"), &[("keys", "")]).await;

        !keys.is_ok_and(|keys| keys.unwrap_or_default().is_empty())
    }
}

fn check(host: &str, cases: &[Case]) -> Check {
    let find = |decision: Decision| cases.iter().find(|case| case.decision == decision);
    let fix = "add the host and its port to that policy: see 'kubectl lictor egress suggest --include-denied'";

    match (find(Decision::Denied), find(Decision::Audited), find(Decision::Allowed)) {
        (None, None, None) => Check::failed(STEP, format!("{host} does not resolve in the pod"), "correct the name"),
        (Some(denied), None, None) => Check::failed(STEP, &denied.reason, fix),
        (Some(denied), ..) => {
            let message = format!("{} is denied, because {}; others pass", describe(host, denied), denied.reason);
            Check::warning(STEP, message, fix)
        }
        (None, Some(audited), _) => {
            let message = format!("only audit mode allows {}, because {}", describe(host, audited), audited.reason);
            Check::warning(STEP, message, "add the host to that policy before you enforce it")
        }
        (None, None, Some(allowed)) => Check::ok(STEP, &allowed.reason),
    }
}

fn describe(host: &str, case: &Case) -> String {
    // An SNI is never an address.
    let naming = if host.parse::<IpAddr>().is_ok() { "HTTP" } else { "TLS or HTTP" };
    let client = if case.names_host { naming.to_owned() } else { format!("another protocol than {naming}") };

    format!("a connection to {} that begins with {client}", case.address)
}

#[cfg(test)]
mod tests {
    use lictor_pod::egress::Decision::{Allowed, Audited, Denied};

    use super::*;

    #[test]
    fn step_fails_only_if_no_client_passes() {
        for (decisions, expected) in [
            (&[][..], Outcome::Failed),
            (&[Allowed, Allowed], Outcome::Ok),
            (&[Audited, Allowed], Outcome::Warning),
            (&[Denied, Allowed], Outcome::Warning),
            (&[Denied, Denied], Outcome::Failed),
        ] {
            let case = |decision: &Decision| Case::new([192, 0, 2, 1].into(), false, *decision, "the reason".into());
            assert_eq!(
                check("a.example", &Vec::from_iter(decisions.iter().map(case))).result,
                expected,
                "{decisions:?}"
            );
        }
    }
}
