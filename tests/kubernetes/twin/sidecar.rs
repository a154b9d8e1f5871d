//! What happens to a sidecar alone. The plain twin has none, so nothing happens to it.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{
    CALLER, DENIED_CALLER, INSIDE,
    scenario::{NAME, Scenario},
    side::Side,
};
use crate::{harness::Outcome, manifests, plugin, seconds, sidecars::container::SidecarContainer};

/// Another name of the sidecars' image.
pub(super) const NEXT_IMAGE: &str = "ci.local/lictor:twin";

// docs/reference/sidecar-restarts.md states these times.
/// From a sidecar's exit until its successor serves.
const RESTART: Duration = seconds(15);
/// From a hang until the liveness probe has failed.
const HANG_DETECTION: Duration = seconds(20);
/// The steps of an upgrade in which a sidecar without long requests refuses mesh connections.
const WIND_DOWN: Duration = seconds(7);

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
    /// How long calls may fail in the mesh alone.
    pub(super) fn allowed_outage(self, scenario: &Scenario, circumstance: Circumstance) -> Duration {
        let has_other_replica = scenario.replicas() > 1 && scenario.service_type != "headless";

        match self {
            // A pod without servers goes on denying until it has reached one again.
            _ if circumstance == Circumstance::AfterDeny => RESTART,
            Self::Crash => RESTART,
            Self::Hang => HANG_DETECTION + RESTART,
            Self::Upgrade if has_other_replica => Duration::ZERO,
            // No other sidecar takes a call to the dialled address, and the command upgrades every pod.
            Self::Upgrade => (WIND_DOWN + RESTART) * scenario.replicas() as u32,
        }
    }

    /// Waits until the first of `pods` serves with another sidecar. Returns how long the allowed caller was denied.
    pub(super) fn apply(self, side: &Side<'_>, pods: &[Value], circumstance: Circumstance) -> Outcome<Duration> {
        if side.datacenter.is_none() {
            return Ok(Duration::ZERO);
        }

        let Side { harness, caller, .. } = side;
        let sidecar = SidecarContainer::of(&pods[0])?;
        let url = format!("http://{}:8080{}", sidecar.pod.host(), side.scenario.path());
        // The caller must know the address before the pod is away.
        harness.wait_for_response(caller, &url, "")?;

        let replace = || self.inflict(side, &sidecar).and_then(|()| sidecar.wait_for_successor(harness).map(drop));
        let mut denied = Duration::ZERO;
        match circumstance {
            Circumstance::Ordinary => replace()?,
            Circumstance::WithoutServers => {
                sidecar.without_servers(harness, || {
                    replace().and_then(|()| harness.wait_for_response(caller, &url, ""))
                })?;
            }
            Circumstance::AfterDeny => {
                let began = Instant::now();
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
                denied = began.elapsed();
            }
        }

        harness.eventually("the pod to serve again", seconds(60), || harness.get(caller, &url, &[]))?;
        Ok(denied)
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
