//! Clients deregister their services between the switch and the step that registers them again.

use serde_json::json;

use super::setup::{self, NODE_AGENT, shell};
use super::{ADOPT, is_lictor, kill_at};
use crate::harness::{Outcome, parse};
use crate::{Fixture, seconds};

/// The installation gives the first node the service `orders`.
pub(crate) fn deregistered_services_stay_away(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = setup::install(harness, false)?;
    for (host, name) in [(addresses.ui.as_str(), "direct"), (&addresses.ui, "kept"), (NODE_AGENT, "neighbour")] {
        setup::call(harness, host, "", "PUT /v1/agent/service/register", &json!({"Name": name}).to_string())?;
    }

    // This request is from before the switch, and so does not count.
    let early = shell(harness, "kubectl-lictor run -n consul -- services deregister -id kept || true")?;
    if !early.contains("Unknown service ID") {
        return Err(format!("Lictor should lack the service: {early}"));
    }

    kill_at(harness, &format!("{ADOPT} --yes --replace"), "registering the agents")?;
    for (host, id) in [(addresses.ui.as_str(), "direct"), (NODE_AGENT, "orders")] {
        harness.eventually(&format!("Lictor at {host}"), seconds(180), || {
            match setup::call(harness, host, "", &format!("PUT /v1/agent/service/deregister/{id}"), "") {
                Err(error) if !error.contains("Unknown service ID") => Err(error),
                _ => Ok(()),
            }
        })?;
    }
    harness.log(&shell(harness, &format!("{ADOPT} --yes"))?);

    harness.eventually("only the other services", seconds(60), || {
        let services = parse(&addresses.call(harness, "GET /v1/catalog/services", "")?)?;
        let listed = ["direct", "orders", "kept", "neighbour"].map(|name| services.get(name).is_some());
        if is_lictor(harness, &addresses)? && listed == [false, false, true, true] {
            Ok(())
        } else {
            Err(services.to_string())
        }
    })
}
