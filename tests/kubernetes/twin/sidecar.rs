//! What happens to a sidecar alone. The plain twin has none, so nothing happens to it.

use serde_json::{Value, json};

use super::{CALLER, DENIED_CALLER, INSIDE, scenario::NAME, side::Side};
use crate::{harness::Outcome, manifests, plugin, seconds, sidecars::container::SidecarContainer};

/// Another name of the sidecars' image.
pub(super) const NEXT_IMAGE: &str = "ci.local/lictor:twin";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Mishap {
    Crash,
    Hang,
    Upgrade,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Circumstance {
    Ordinary,
    WithoutServers,
    /// The allowed caller is denied, and then the pod loses the servers.
    AfterDeny,
}

impl Mishap {
    /// Returns once the first of `pods` serves with another sidecar.
    pub(super) fn apply(self, side: &Side<'_>, pods: &[Value], circumstance: Circumstance) -> Outcome {
        if side.datacenter.is_none() {
            return Ok(());
        }

        let Side { harness, caller, .. } = side;
        let sidecar = SidecarContainer::of(&pods[0])?;
        let url = format!("http://{}:8080{}", sidecar.pod.host(), side.scenario.path());
        // The caller must know the address before the pod is away.
        harness.wait_for_response(caller, &url, "")?;

        let replace = || self.inflict(side, &sidecar).and_then(|()| sidecar.wait_for_successor(harness).map(drop));
        match circumstance {
            Circumstance::Ordinary => replace()?,
            Circumstance::WithoutServers => {
                sidecar.without_servers(harness, || {
                    replace().and_then(|()| harness.wait_for_response(caller, &url, ""))
                })?;
            }
            Circumstance::AfterDeny => {
                deny_both_callers(side)?;
                harness.wait_for_failure(caller, &url, "")?;

                sidecar.without_servers(harness, || {
                    replace()?;
                    match harness.burst(caller, &url, 10)?.count("") {
                        0 => Ok(()),
                        count => Err(format!("the next sidecar has allowed {count} calls that the last one denied")),
                    }
                })?;
                side.apply(side.intentions())?;
            }
        }

        harness.eventually("the pod to serve again", seconds(60), || harness.get(caller, &url, &[]).map(drop))
    }

    fn inflict(self, side: &Side<'_>, sidecar: &SidecarContainer) -> Outcome {
        match self {
            Self::Crash => sidecar.signal(side.harness, "SIGKILL"),
            Self::Hang => sidecar.signal(side.harness, "SIGSTOP"),
            Self::Upgrade => {
                let namespace = &side.namespace;
                let line = format!("upgrade-sidecars -n {namespace} --image {NEXT_IMAGE} --include-single --yes");
                plugin::check_within(side.harness, seconds(240), &line, 0, "no application restarted").map(drop)
            }
        }
    }
}

fn deny_both_callers(side: &Side<'_>) -> Outcome {
    let sources = [CALLER, DENIED_CALLER].map(|name| json!({"name": name, "namespace": INSIDE, "action": "deny"}));
    let spec = json!({"destination": {"name": NAME}, "sources": sources});
    side.apply([manifests::config("ServiceIntentions", &side.namespace, NAME, spec)])
}
