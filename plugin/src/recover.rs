//! `recover`: answers the operator's challenge, and follows the recovery.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use lictor_crds::v1alpha1::RecoveryStatus;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Consent};
use crate::datacenter::Datacenter;
use crate::follow::{Progress, UNOBSERVED, Wait};
use crate::output::some_of;
use crate::servers::{self, Servers};
use crate::{Error, Report, Result};

/// Timeout of each request to a server. One without a leader can hold a request for long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The operator offers a challenge within a few reconciles, or not at all.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(90);
const WITHDRAWN: &str = "the operator has replaced its challenge; run the command again";
const REVERTED: &str = "spec.recovery was changed back before the operator saw it. If a tool such as Argo CD or Flux \
                        manages the datacenter, set the field in its source, or remove it there";

#[derive(Args)]
pub(crate) struct Flags {
    /// The server pod whose data survives. Defaults to the running server with the newest data.
    #[arg(long, value_name = "POD")]
    from: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    wait: Wait,
}

/// A running server that has Raft data.
#[derive(Clone, Debug)]
struct Survivor {
    name: String,
    /// Term and index of the server's last log entry, if it reports them.
    last_entry: Option<(u64, u64)>,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    let challenge = Wait { timeout: flags.wait.timeout.min(CHALLENGE_TIMEOUT) };
    let (datacenter, _) = challenge.follow_datacenter(cluster, &datacenter, &challenged).await?;
    let before = datacenter.status.recovery.clone().unwrap_or_default();
    if before.phase.is_some() {
        (cluster.note)("A recovery is already in progress.");
    } else {
        let member = match flags.from {
            Some(member) if datacenter.status.members.iter().any(|it| it.name == member) => member,
            Some(member) => {
                let names = some_of(datacenter.status.members.iter().map(|it| &it.name));
                return Err(Error::new(format!("{member} is no server of {datacenter}, which has {names}")));
            }
            None => newest(survivors(cluster, &datacenter).await?)?,
        };
        let others = datacenter.status.members.iter().map(|it| &it.name).filter(|name| **name != member);
        let consequence = format!(
            "This keeps the data of {member} in datacenter {datacenter}, and DELETES the volumes of {}. Writes that \
             {member} has not received are lost.",
            Vec::from_iter(others.map(String::as_str)).join(", ")
        );
        cluster.confirm(flags.consent, &consequence)?;
        let recovery = json!({ "fromMember": member, "confirm": before.challenge });
        cluster.patch(&datacenter, json!({ "spec": { "recovery": recovery } })).await?;
    }
    let (_, message) = flags.wait.follow_datacenter(cluster, &datacenter, &|now| recovered(&before, now)).await?;
    Ok(Report::text(message))
}

/// Done once there is a challenge.
fn challenged(datacenter: &Datacenter) -> Progress {
    match (&datacenter.status.leader, datacenter.status.recovery.as_ref().and_then(|it| it.challenge.as_ref())) {
        (_, Some(_)) => Progress::Done(String::new()),
        (Some(leader), None) => {
            Progress::Failed(format!("datacenter {datacenter} needs no recovery: {leader} is its leader"))
        }
        (None, None) if !datacenter.status.bootstrapped => {
            Progress::Failed(format!("datacenter {datacenter} has never had a leader, so there is nothing to recover"))
        }
        (None, None) => Progress::Waiting(format!(
            "waiting for the operator to offer a recovery, which needs a server with data and no server pod that is \
             Ready; it reports: {}",
            datacenter.message("QuorumHealthy")
        )),
    }
}

/// Evaluates the attempt that answers the challenge of `before`. The operator replaces a challenge when it has spent it.
fn recovered(before: &RecoveryStatus, datacenter: &Datacenter) -> Progress {
    let now = datacenter.status.recovery.clone().unwrap_or_default();
    if now.challenge == before.challenge {
        let confirmed = datacenter.spec.recovery.as_ref().map(|request| &request.confirm);
        let state = datacenter.message("Reconciling");

        return match now.phase {
            Some(_) => Progress::Waiting(state.to_owned()),
            // The operator ignores a spent challenge, such as the one that a rejected attempt has left in Git.
            None if confirmed != now.challenge.as_ref() => {
                Progress::Failed(format!("no volume was deleted: {REVERTED}"))
            }
            None => Progress::Waiting(format!("{UNOBSERVED}, which reports: {state}")),
        };
    }
    if now.recovered_at == before.recovered_at {
        let is_spent = now.challenge.is_none() || now.last_failure != before.last_failure;
        let why = match now.last_failure {
            _ if datacenter.status.leader.is_some() => "the servers elected a leader by themselves".to_owned(),
            Some(failure) if is_spent => failure,
            // A repeated failure looks the same as a challenge that was withdrawn before the operator saw the request.
            Some(failure) => format!("{WITHDRAWN}. The last failure was: {failure}"),
            None => WITHDRAWN.to_owned(),
        };
        return Progress::Failed(format!("no volume was deleted: {why}"));
    }
    let (member, ready) = (now.from_member.unwrap_or_default(), datacenter.message("Ready"));
    match datacenter.holds("Ready") {
        true => Progress::Done(format!("Recovered {datacenter} from {member}: {ready}.")),
        false => Progress::Waiting(format!("{member} has kept its data; waiting for all servers: {ready}")),
    }
}

async fn survivors(cluster: &Cluster, datacenter: &Datacenter) -> Result<Vec<Survivor>> {
    let token = servers::token(cluster, datacenter).await?;
    let names = datacenter.status.members.iter().map(|member| &member.name);
    let probes = join_all(names.clone().map(|name| probe(cluster, datacenter, name, &token))).await;
    let mut survivors = Vec::new();
    for (name, probed) in names.zip(probes) {
        let state = match &probed {
            Ok(Some(Survivor { last_entry: Some((term, index)), .. })) => {
                format!("has data up to index {index} of term {term}")
            }
            Ok(Some(_)) => "has data".to_owned(),
            Ok(None) => "has no data".to_owned(),
            Err(error) if error.is_forbidden() => {
                return Err(Error::new(format!("{error}; name the survivor with --from")));
            }
            Err(error) => format!("does not respond: {error}"),
        };
        (cluster.note)(&format!("{name} {state}"));
        survivors.extend(probed.ok().flatten());
    }
    Ok(survivors)
}

async fn probe(cluster: &Cluster, datacenter: &Datacenter, name: &str, token: &str) -> Result<Option<Survivor>> {
    let remote = servers::remote(datacenter, Some(name.to_owned()));
    let server = Servers::connect_to(cluster, remote, Some(token.to_owned())).await?;
    let get = async |path: &str| -> Result<Value> {
        let response = tokio::time::timeout(PROBE_TIMEOUT, server.get(path, &[])).await;
        response.map_err(Error::during(format!("read {path}")))?
    };
    // A server with an empty volume knows no peers.
    if get("/v1/status/peers").await?.as_array().is_none_or(Vec::is_empty) {
        return Ok(None);
    }
    // Without a leader, the server may be unable to authorize this request. The operator compares the logs again.
    let last_entry = get("/v1/agent/self").await.ok().and_then(|agent| {
        let number = |key: &str| agent["Stats"]["raft"][key].as_str()?.parse::<u64>().ok();
        number("last_log_term").zip(number("last_log_index"))
    });
    Ok(Some(Survivor { name: name.to_owned(), last_entry }))
}

fn newest(survivors: Vec<Survivor>) -> Result<String> {
    let uncompared = Vec::from_iter(survivors.iter().filter(|survivor| survivor.last_entry.is_none()));
    if survivors.len() > 1 && !uncompared.is_empty() {
        let names = some_of(uncompared.iter().map(|survivor| &survivor.name));
        return Err(Error::new(format!(
            "{names} reported no log, so it is unknown which server has the newest data: try again with a token \
             that may read agents, or name the survivor with --from"
        )));
    }

    let newest = survivors.into_iter().max_by_key(|survivor| survivor.last_entry);
    newest.map(|survivor| survivor.name).ok_or_else(|| {
        Error::new("no running server has data: bring back one whose volume is intact, or restore a backup")
    })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::testing::{self, FakeApi, assert_has, condition, datacenter};

    #[test]
    fn attempt_is_evaluated_by_its_own_challenge_not_by_earlier_results() {
        let earlier = json!({"challenge": "c1", "lastFailure": "old", "recoveredAt": "t0", "fromMember": "s0"});
        let before = serde_json::from_value(earlier.clone()).unwrap();
        let evaluate = |recovery: Value, ready: &str, leader: Option<&str>| {
            let conditions = [condition("Ready", ready, "R"), condition("Reconciling", "True", "Recovering")];
            let status = json!({"recovery": recovery, "leader": leader, "conditions": conditions});
            let spec = json!({"recovery": {"fromMember": "s1", "confirm": "c1"}});
            format!("{:?}", recovered(&before, &datacenter(spec, status)))
        };
        let (stopping, done) =
            (json!({"challenge": "c1", "phase": "Stopping"}), json!({"recoveredAt": "t1", "fromMember": "s1"}));
        let refused = json!({"challenge": "c2", "lastFailure": "s2 has newer data", "recoveredAt": "t0"});
        assert_has(&evaluate(earlier, "False", None), "Waiting(\"waiting for the operator");
        assert_has(&evaluate(stopping, "False", None), "Waiting(\"message of Recovering");
        assert_has(&evaluate(refused, "False", None), "Failed(\"no volume was deleted: s2 has newer data");
        assert_has(&evaluate(json!({"lastFailure": "old", "recoveredAt": "t0"}), "True", Some("s0")), "by themselves");
        assert_has(&evaluate(json!({"recoveredAt": "t0"}), "False", None), "run the command again");
        assert_has(&evaluate(done.clone(), "False", None), "waiting for all servers");
        assert_has(&evaluate(done, "True", Some("s1")), "Done(\"Recovered consul/dc1 from s1");
    }

    /// Runs the command after a rejected attempt. `react` changes the resource that the command has patched.
    /// Returns the error, and how long the command took.
    async fn run_after_a_rejection(react: impl FnOnce(&mut Value)) -> (String, Duration) {
        const PATH: &str = "/apis/lictor.dev/v1alpha1/namespaces/consul/consuldatacenters/dc1";
        let members = ["s0", "s1"]
            .map(|name| json!({"name": name, "healthy": false, "leader": false, "voter": false, "address": ""}));
        let recovery = json!({"challenge": "c2", "lastFailure": "s0 has no data"});
        let resource = json!({
            "metadata": {"name": "dc1", "namespace": "consul"},
            "spec": {"recovery": {"fromMember": "s0", "confirm": "c1"}},
            "status": {"observedGeneration": 1, "bootstrapped": true, "members": members, "recovery": recovery},
        });
        let api = FakeApi::default();
        api.maintain_metadata();
        api.hold(PATH, resource);

        let arguments = Flags::augment_args(clap::Command::new("")).get_matches_from(["", "--from=s1", "--yes"]);
        let cluster = testing::cluster(&api);
        let started = Instant::now();
        let reaction = async {
            sleep(Duration::from_secs(3)).await;
            let mut resource = api.object(PATH).unwrap();
            assert_eq!(resource["spec"]["recovery"]["confirm"], "c2");
            react(&mut resource);
            api.hold(PATH, resource);
        };

        let (result, ()) = tokio::join!(run(&cluster, Flags::from_arg_matches(&arguments).unwrap()), reaction);
        (result.map(drop).unwrap_err().to_string(), started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_is_reverted_to_the_rejected_one_ends_the_wait() {
        let (error, elapsed) = run_after_a_rejection(|resource| {
            resource["spec"]["recovery"] = json!({"fromMember": "s0", "confirm": "c1"});
            resource["status"]["observedGeneration"] = 3.into();
        })
        .await;

        assert_has(&error, "no volume was deleted: spec.recovery was changed back");
        assert!(elapsed < Duration::from_secs(10), "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_an_operator_that_cannot_act_names_its_obstacle() {
        // A failed reconcile leaves the generation unobserved. One that stops before the recovery's step does not.
        for (reason, generation) in [("PassFailed", 1), ("SecretMissing", 2)] {
            let (error, _) = run_after_a_rejection(|resource| {
                resource["status"]["conditions"] = json!([condition("Reconciling", "True", reason)]);
                resource["status"]["observedGeneration"] = generation.into();
            })
            .await;

            assert_has(&error, &format!("message of {reason}"));
        }
    }

    fn survivor(name: &str, last_entry: Option<(u64, u64)>) -> Survivor {
        Survivor { name: name.to_owned(), last_entry }
    }

    #[test]
    fn server_that_reports_no_log_is_proposed_only_alone() {
        let error = newest(vec![survivor("a", Some((2, 90))), survivor("b", None)]).unwrap_err();

        assert_has(&error.to_string(), "b reported no log");
        assert_eq!(newest(vec![survivor("b", None)]).unwrap(), "b");
    }

    #[test]
    fn higher_term_wins_over_higher_index() {
        assert_eq!(newest(vec![survivor("a", Some((2, 90))), survivor("b", Some((3, 80)))]).unwrap(), "b");
        assert_has(&newest(Vec::new()).unwrap_err().to_string(), "restore a backup");
    }
}
