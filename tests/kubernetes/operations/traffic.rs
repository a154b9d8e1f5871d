//! Continuous KV writes through the client Service, and calls from `web` to `api`, each on a new connection.

use super::{Datacenter, WORKLOADS};
use crate::{
    harness::Outcome,
    writes::{Load, Writes},
};

/// Runs a planned `operation` under traffic. No write and no call may fail, and no write may be lost.
pub(super) fn without_failures(datacenter: Datacenter<'_>, name: &str, operation: impl FnOnce() -> Outcome) -> Outcome {
    let (harness, (url, header)) = (datacenter.0, datacenter.api()?);
    let (writes, calls) = (Writes::start(harness, name, &url, &["-H", &header])?, start_calls(datacenter)?);
    operation()?;
    let calls = calls.wait_for_more()?.without_failures()?;
    let writes = writes.finish(&addresses(datacenter)?)?.without_failures()?;
    harness.log(&format!("summary: {name}: writes: {writes}, none lost; mesh calls: {calls}"));
    Ok(())
}

/// Runs `fault` under traffic. Writes may fail, but none that was acknowledged may be lost, and no call may fail.
pub(super) fn without_loss(datacenter: Datacenter<'_>, name: &str, fault: impl FnOnce(&Writes) -> Outcome) -> Outcome {
    let (harness, (url, header)) = (datacenter.0, datacenter.api()?);
    // The Service keeps routing to a lost node until Kubernetes notices.
    let writes = Writes::start(harness, name, &url, &["-H", &header, "--connect-timeout", "1"])?;
    let calls = start_calls(datacenter)?;
    fault(&writes)?;
    let calls = calls.wait_for_more()?.without_failures()?;
    let writes = writes.finish(&addresses(datacenter)?)?;
    harness.log(&format!("summary: {name}: writes: {writes}, none lost; mesh calls: {calls}"));
    Ok(())
}

pub(super) fn start_calls(datacenter: Datacenter<'_>) -> Outcome<Load<'_>> {
    // curl does not send the fragment.
    let web = format!("http://{}:8080/api#[1-99999]", datacenter.0.pod(WORKLOADS, "web")?.address);
    Load::start(datacenter.0, "calls", &[&web])
}

fn addresses(datacenter: Datacenter<'_>) -> Outcome<Vec<String>> {
    Ok(datacenter.servers()?.into_iter().map(|server| server.address).collect())
}
