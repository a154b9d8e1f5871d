//! Locks that neither the plan nor the rehearsal has seen.

use serde_json::json;

use super::setup::{self, Addresses, shell};
use super::{ADOPT, kill_at, reset};
use crate::Fixture;
use crate::harness::{Harness, Outcome, parse};

/// Far more than the steps from the fence to the wait take.
const TTL_SECONDS: u64 = 600;
const NODE: &str = "elsewhere";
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
    interleave(harness, "importing the snapshot", &destroy_behind_fence(&session), "for the old locks")?;
    skip_undo_wait(harness)?;
    reset(harness, &addresses)?;

    // The same, if only a run that was killed has seen the session.
    let session = create_session(harness, &addresses)?;
    kill_before_import(harness)?;
    shell(harness, &destroy_behind_fence(&session))?;
    kill_at(harness, &format!("{ADOPT} --undo --yes"), "for the old locks")?;
    kill_at(harness, &format!("{ADOPT} --yes"), "for the old locks")?;
    skip_undo_wait(harness)
}

/// A session without a lock holds up neither going back nor the switch, but a late lock in Lictor holds up the undo.
pub(crate) fn undo_waits_for_a_late_lock(Fixture { harness, .. }: &Fixture) -> Outcome {
    let addresses = setup::install(harness, false)?;

    create_session(harness, &addresses)?;
    follow_kill_without_wait(harness, "--undo --yes")?;
    reset(harness, &addresses)?;
    follow_kill_without_wait(harness, "--yes")?;

    let url = format!("http://{}/v1", addresses.ui);
    let take_lock = format!(
        r#"await 'stopping Lictor'; kill -STOP $command
           session=$(curl -fsS --retry 9 --retry-all-errors -X PUT -d '{}' {url}/session/create | cut -d'"' -f4)
           curl -fsS -X PUT "{url}/kv/later?acquire=$session" | grep true
           kill -CONT $command"#,
        session_request()
    );
    let undo = format!("{AWAIT}\n: >adopt.log; {ADOPT} --undo --yes >>adopt.log 2>&1 & command=$!");
    shell(harness, &format!("{undo}\n{take_lock}\nawait 'for the old locks'; kill -9 $command"))?;

    // Lictor has stopped, so only the record has the wait.
    skip_undo_wait(harness)
}

/// The session has no check, and its node no agent, so that only the test ends it.
fn session_request() -> String {
    json!({"Node": NODE, "TTL": format!("{TTL_SECONDS}s"), "Checks": [], "NodeChecks": []}).to_string()
}

fn create_session(harness: &Harness, addresses: &Addresses) -> Outcome<String> {
    addresses.call(harness, "PUT /v1/catalog/register", &json!({"Node": NODE, "Address": "192.0.2.9"}).to_string())?;

    let created = parse(&addresses.call(harness, "PUT /v1/session/create", &session_request())?)?;
    created["ID"].as_str().map(str::to_owned).ok_or_else(|| format!("no session in {created}"))
}

fn destroy_behind_fence(session: &str) -> String {
    format!(
        "kubectl port-forward -n consul consul-server-0 18500:8500 & forward=$!
         curl -fsS --retry 20 --retry-delay 1 --retry-all-errors -X PUT http://127.0.0.1:18500/v1/session/destroy/{session}
         kill $forward"
    )
}

/// A script that starts an adoption as `$command`, and pauses it once it has printed `step`.
fn paused_adoption(step: &str) -> String {
    format!(
        "{AWAIT}
         : >adopt.log; {ADOPT} --yes --replace >>adopt.log 2>&1 & command=$!
         await '{step}'; kill -STOP $command"
    )
}

fn kill_before_import(harness: &Harness) -> Outcome {
    shell(harness, &format!("{}; kill -9 $command", paused_adoption("importing the snapshot"))).map(drop)
}

fn follow_kill_without_wait(harness: &Harness, flags: &str) -> Outcome {
    kill_before_import(harness)?;

    match shell(harness, &format!("timeout 300 {ADOPT} {flags}"))? {
        output if output.contains("for the old locks") => Err(format!("it has waited for an idle session: {output}")),
        _ => Ok(()),
    }
}

/// Pauses an adoption for `action` once it has printed `pause_at`, and kills it once it has printed `kill_at`.
fn interleave(harness: &Harness, pause_at: &str, action: &str, kill_at: &str) -> Outcome {
    let script = format!(
        "{}
         {action}
         kill -CONT $command; await '{kill_at}'; kill -9 $command; cat adopt.log",
        paused_adoption(pause_at)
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
