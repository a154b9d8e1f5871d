//! Script checks: exit code 0 is passing, 1 is warning, anything else is critical.

use std::time::Duration;

use lictor_config::Programs;
use lictor_types::CheckStatus;
use parking_lot::Mutex;

use super::Finding;
use super::process::{self, Tail};

/// Runs a script with the timeout `limit`. On timeout, the partial output is reported too.
pub(super) async fn run(
    arguments: &[String],
    limit: Duration,
    programs: Programs,
    output_max: usize,
) -> Result<Finding, String> {
    let output = Mutex::new(Tail::new(output_max));
    let ended = tokio::time::timeout(limit, process::run(arguments, programs, &output)).await;
    let output = output.into_inner().text();
    let Ok(status) = ended else {
        let between = if output.is_empty() { "" } else { "\n\n" };
        return Err(format!("{}{between}{output}", too_slow(limit)));
    };
    let status = status?;
    Ok(match status.code() {
        Some(code) => (health_of(code.into()), output),
        // Killed by a signal.
        None => (CheckStatus::Critical, format!("{status}: {output}")),
    })
}

/// Returns the output of a script that timed out.
pub(super) fn too_slow(limit: Duration) -> String {
    format!("Timed out ({}) running check", lictor_types::duration::format(limit))
}

/// Maps an exit code to a check status.
pub(super) fn health_of(code: i64) -> CheckStatus {
    match code {
        0 => CheckStatus::Passing,
        1 => CheckStatus::Warning,
        _ => CheckStatus::Critical,
    }
}

#[cfg(test)]
mod tests {
    use lictor_config::CheckDefinition;

    use super::*;
    use crate::local::probe::{Dialler, Probe};

    #[tokio::test]
    async fn exit_code_sets_status_and_timeout_applies() {
        let dialler = Dialler::loopback_only();
        for (script, limit, expected) in [
            ("echo fine", 20_000, (CheckStatus::Passing, "fine\n")),
            ("echo slow; exit 1", 20_000, (CheckStatus::Warning, "slow\n")),
            ("exit 2", 20_000, (CheckStatus::Critical, "")),
            ("kill -9 $$", 20_000, (CheckStatus::Critical, "signal: 9 (SIGKILL): ")),
            ("sleep 60", 100, (CheckStatus::Critical, "Timed out (100ms) running check")),
            ("echo half; sleep 60", 2000, (CheckStatus::Critical, "Timed out (2s) running check\n\nhalf\n")),
        ] {
            let script_args = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
            let probe = Probe::of(&CheckDefinition { script_args, ..CheckDefinition::default() }).unwrap();
            let (status, output) = probe.run(&dialler, Duration::from_millis(limit), Programs::default(), 100).await;
            assert_eq!((status, output.as_str()), expected, "{script}");
        }
    }
}
