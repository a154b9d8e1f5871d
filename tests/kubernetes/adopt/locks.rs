//! Locks that neither the plan nor the rehearsal has seen.

use serde_json::json;

use super::setup::{self, Addresses, shell};
use super::{ADOPT, reset};
use crate::Fixture;
use crate::harness::{Harness, Outcome, parse};

/// Far more than the steps from the fence to the wait take.
const TTL_SECONDS: u64 = 600;
/// A shell function that returns once `$command` has printed its argument.
const AWAIT: &str =
    r#"await() { until grep -q "$1" adopt.log; do kill -0 $command || { cat adopt.log; exit 1; }; sleep 0.02; done; }"#;

pub(crate) fn late_locks_are_waited_for(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = setup::install(harness, false)?;

    // Going back, for a lock that was taken after the rehearsal.
    let session = create_session(harness, &addresses)?;
    let acquire = format!("curl -fsS -X PUT 'http://{}/v1/kv/late?acquire={session}'", addresses.ui);
    interleave(harness, "they are equal", &acquire, "fencing Consul")?;
    skip_undo_wait(harness)?;
    addresses.call(harness, &format!("PUT /v1/session/destroy/{session}"), "")?;
    reset(harness, &addresses)?;

    // Switching, for a session that ends behind the fence. Consul's restart ends one only at times.
    let session = create_session(harness, &addresses)?;
    let destroy = format!(
        "kubectl port-forward -n consul consul-server-0 18500:8500 & forward=$!
         curl -fsS --retry 20 --retry-delay 1 --retry-all-errors -X PUT http://127.0.0.1:18500/v1/session/destroy/{session}
         kill $forward"
    );
    interleave(harness, "importing the snapshot", &destroy, "for the old locks")?;
    skip_undo_wait(harness)?;
    reset(harness, &addresses)
}

/// The session has no check, so that only the test ends it.
fn create_session(harness: &Harness, addresses: &Addresses) -> Outcome<String> {
    let request = json!({"TTL": format!("{TTL_SECONDS}s"), "Checks": [], "NodeChecks": []});
    let created = parse(&addresses.call(harness, "PUT /v1/session/create", &request.to_string())?)?;
    created["ID"].as_str().map(str::to_owned).ok_or_else(|| format!("no session in {created}"))
}

/// Pauses an adoption for `action` once it has printed `pause_at`, and kills it once it has printed `kill_at`.
fn interleave(harness: &Harness, pause_at: &str, action: &str, kill_at: &str) -> Outcome {
    let script = format!(
        "{AWAIT}
         : >adopt.log; {ADOPT} --yes --replace >>adopt.log 2>&1 & command=$!
         await '{pause_at}'; kill -STOP $command
         {action}
         kill -CONT $command; await '{kill_at}'; kill -9 $command; cat adopt.log"
    );
    shell(harness, &script).map(|output| harness.log(&output))
}

/// Fails unless `--undo` begins to wait for the session's TTL, and Ctrl-C then lets Consul serve.
fn skip_undo_wait(harness: &Harness) -> Outcome {
    // Without job control, a command in the background would ignore the signal.
    let script = format!(
        "{AWAIT}
         set -m; : >adopt.log; {ADOPT} --undo --yes >>adopt.log 2>&1 & command=$!
         await 'for the old locks'; sleep 1; kill -INT $command; wait $command; cat adopt.log"
    );
    let output = shell(harness, &script)?;
    harness.log(&output);

    let wait = output.split("waiting ").find_map(|rest| rest.split_once(" s for the old locks")?.0.parse::<u64>().ok());
    if wait.is_none_or(|seconds| seconds < TTL_SECONDS) || !output.contains("Consul serves again") {
        return Err(format!("it should wait {TTL_SECONDS} s, and lift the fence on Ctrl-C: {output}"));
    }
    Ok(())
}
