//! OS service checks: queries a systemd unit with `systemctl`.

use lictor_config::Programs;
use lictor_types::CheckStatus;
use parking_lot::Mutex;

use super::Finding;
use super::process::{self, Tail};

/// The command that queries systemd.
const PROGRAM: &str = "systemctl";
/// Maximum output, in bytes.
const RESPONSE_BYTES_MAX: usize = 1024;

pub(super) async fn run(unit: &str) -> Result<Finding, String> {
    let arguments = [PROGRAM, "show", "--property=LoadState,ActiveState,SubState", "--", unit].map(str::to_owned);
    // This is not a user script, so it runs as the agent's own user.
    let output = Mutex::new(Tail::new(RESPONSE_BYTES_MAX));
    let status = process::run(&arguments, Programs::default(), &output).await?;
    let output = output.into_inner().text();
    if !status.success() {
        return Err(format!("{PROGRAM} failed to query {unit}: {}", output.trim()));
    }
    Ok(health_of(unit, &output))
}

/// Maps a unit's properties to a check result.
fn health_of(unit: &str, properties: &str) -> Finding {
    let property =
        |name: &str| properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default();
    let (loaded, active, sub) = (property("LoadState"), property("ActiveState"), property("SubState"));
    if loaded != "loaded" {
        return (CheckStatus::Critical, format!("Service \"{unit}\" is not loaded: {loaded}"));
    }
    let (status, description) = match active {
        "active" | "reloading" => (CheckStatus::Passing, "healthy"),
        "activating" | "deactivating" | "maintenance" => (CheckStatus::Warning, "changing state"),
        _ => (CheckStatus::Critical, "not running"),
    };
    (status, format!("Service \"{unit}\" is {description}: {active} ({sub})"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckStatus::{Critical, Passing, Warning};

    #[test]
    fn unit_state_sets_status() {
        for (properties, status) in [
            ("LoadState=loaded\nActiveState=active\nSubState=running\n", Passing),
            ("LoadState=loaded\nActiveState=activating\nSubState=start\n", Warning),
            ("LoadState=loaded\nActiveState=failed\nSubState=failed\n", Critical),
            ("LoadState=not-found\nActiveState=inactive\nSubState=dead\n", Critical),
            ("", Critical),
        ] {
            assert_eq!(health_of("web.service", properties).0, status, "{properties}");
        }
    }
}
