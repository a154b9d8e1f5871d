//! Turns a datacenter's conditions into findings with a fix. Pure.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::checks::Check;
use crate::datacenter::Datacenter;

const ENLARGE: &str = "raise spec.servers.storage.size; the data is intact";
/// For conditions whose message has the exact step.
const AS_NAMED: &str = "follow the message";

pub(super) fn check(datacenter: &Datacenter) -> Vec<Check> {
    let mut checks = vec![summary(datacenter)];
    checks.extend(datacenter.status.conditions.iter().filter_map(|condition| finding(datacenter, condition)));
    checks
}

fn summary(datacenter: &Datacenter) -> Check {
    const NAME: &str = "datacenter";
    let message = format!("{datacenter}: {}", datacenter.message("Ready"));
    if let Some(problem) = &datacenter.undecodable {
        return Check::failed(
            NAME,
            format!("{datacenter} cannot be decoded: {problem}"),
            "correct or remove that field",
        );
    }
    if !datacenter.is_observed {
        let message = format!("{datacenter}: the operator has not seen the current spec");
        return Check::warning(NAME, message, "if this lasts, read the operator's log");
    }
    match datacenter.reason("Ready") {
        _ if datacenter.holds("Ready") => Check::ok(NAME, message),
        "StateLost" | "StateReplaced" => {
            Check::failed(NAME, message, "restore a backup; confirm an empty start only if there is none")
        }
        "KeyLost" => Check::failed(NAME, message, "apply only the missing Secret from your copy, and keep the volumes"),
        "VolumeFull" => Check::failed(NAME, message, ENLARGE),
        _ if datacenter.holds("Stalled") => Check::failed(NAME, message, "correct what the message names"),
        "Hibernated" => Check::warning(NAME, message, "to start the servers, set spec.hibernate to false"),
        _ => Check::failed(NAME, message, "find the server that is not ready, and read its Events and log")
            .with_command(format!(
                "kubectl -n {} describe pods -l {}",
                datacenter.names.namespace,
                datacenter.names.selector_text()
            )),
    }
}

fn finding(datacenter: &Datacenter, Condition { type_, status, reason, message, .. }: &Condition) -> Option<Check> {
    const WAIT: &str = "wait for the operator";
    Some(match (type_.as_str(), status.as_str(), reason.as_str()) {
        // The summary or the storage finding names the cause. A recovery would discard data and cure neither.
        ("QuorumHealthy", "False", "StateLost" | "VolumeFull") => return None,
        ("QuorumHealthy", "Unknown", "NotObserved") => {
            Check::warning("quorum", message, "restore the operator's access; the servers may be healthy")
        }
        ("QuorumHealthy", "False", "Lost") => {
            let fix = "bring back the servers' nodes and volumes; only if most volumes are gone for good, recover";
            Check::failed("quorum", message, fix).with_command(datacenter.command("recover"))
        }
        ("QuorumHealthy", "False", _) => Check::failed("quorum", message, AS_NAMED),
        ("QuorumHealthy", _, "Degraded") => Check::warning("quorum", message, "bring back the server that is down"),
        ("RolloutComplete", _, "Halted") => Check::failed("rollout", message, "correct or revert the spec"),
        ("RolloutComplete", _, "AwaitingApproval") => {
            Check::warning("rollout", "an update of the servers is pending", "approve it")
                .with_command(datacenter.command("approve"))
        }
        ("RolloutComplete", "False", _) => Check::warning("rollout", message, WAIT),
        ("ScaleOperationComplete", _, "ScaleInBlocked") => {
            Check::failed("scaling", message, "make every server healthy")
        }
        ("ScaleOperationComplete", "False", _) => Check::warning("scaling", message, WAIT),
        ("StorageReady", _, "VolumeFull") => Check::failed("storage", message, ENLARGE),
        ("StorageReady", _, "VolumeAlmostFull") => Check::warning("storage", message, ENLARGE),
        ("StorageReady", "False", _) => Check::failed("storage", message, "check the claims and their StorageClass")
            .with_command(format!("kubectl -n {} describe pvc", datacenter.names.namespace)),
        ("TLSReady", "True", _) => Check::ok("server-ca", message),
        ("TLSReady", _, "CaUnusable") => Check::failed("server-ca", message, "correct the CA that spec.tls names"),
        ("TLSReady", _, "CaExpiring") => {
            Check::warning("server-ca", message, "rotate it").with_command(datacenter.command("rotate ca"))
        }
        ("TLSReady", _, "CaMismatch") => Check::failed("server-ca", message, AS_NAMED),
        ("TLSReady", _, "AwaitingConfirmation") => Check::warning("server-ca", message, AS_NAMED),
        ("TLSReady", "False", _) => Check::warning("server-ca", message, "restart the pods that trust only the old CA"),
        ("MeshIssuerReady", "True", _) => Check::ok("mesh-issuer", message),
        ("MeshIssuerReady", _, "Pending") => Check::warning(
            "mesh-issuer",
            message,
            "approve the request or wait for its issuer; an offline root must sign `lictor connect ca csr`",
        ),
        ("MeshIssuerReady", ..) => Check::warning("mesh-issuer", message, "repair the issuer"),
        ("GossipConverged", "False", _) => Check::warning("gossip", message, WAIT),
        ("Federated", "True", _) => Check::ok("federation", message),
        ("Federated", _, "TrustDomainChanged") => Check::failed("federation", message, AS_NAMED),
        ("Federated", _, "AwaitingRestore" | "InstallingGossipKey") => Check::warning("federation", message, WAIT),
        ("Federated", "False", _) => {
            Check::failed("federation", message, "check the other datacenter and the network to it")
        }
        ("NodeAgentsReady", "True", "Running") => Check::ok("node-agents", message),
        ("NodeAgentsReady", "True", _) => Check::warning("node-agents", message, AS_NAMED),
        ("NodeAgentsReady", ..) => Check::failed("node-agents", message, AS_NAMED),
        ("NamespacesAssigned", "False", _) => Check::failed("namespaces", message, AS_NAMED),
        ("MonitoringReady", "False", _) => Check::warning("monitoring", message, AS_NAMED),
        ("Paused", "True", _) => Check::warning("paused", "the operator changes nothing", "set spec.paused to false"),
        ("Reconciling", "True", "Progressing" | "Recovering") => return None,
        ("Reconciling", "True", _) => {
            Check::failed("reconcile", format!("{reason}: {message}"), "remove the cause; the operator retries")
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checks::Outcome;
    use crate::testing::{condition, datacenter};

    #[test]
    fn recovery_is_suggested_only_for_a_lost_quorum() {
        for (ready, (quorum, reason), fix) in [
            ("NoLeader", ("False", "Lost"), "kubectl lictor recover"),
            ("VolumeFull", ("False", "VolumeFull"), "spec.servers.storage.size"),
            ("StateLost", ("False", "StateLost"), "restore a backup"),
            ("StateReplaced", ("True", "Healthy"), "restore a backup"),
            ("KeyLost", ("Unknown", "NotObserved"), "only the missing Secret"),
        ] {
            let conditions = [condition("Ready", "False", ready), condition("QuorumHealthy", quorum, reason)];
            let checks = check(&datacenter(json!({}), json!({"conditions": conditions})));
            let output: String = checks.iter().map(Check::text).collect();
            crate::testing::assert_has(&output, fix);
            assert_eq!(output.contains("recover"), reason == "Lost", "{output}");
        }
    }

    #[test]
    fn only_conditions_that_need_a_user_fail() {
        for (type_, status, reason, expected) in [
            ("QuorumHealthy", "True", "Healthy", None),
            ("QuorumHealthy", "True", "Degraded", Some(Outcome::Warning)),
            ("QuorumHealthy", "False", "Lost", Some(Outcome::Failed)),
            ("RolloutComplete", "False", "AwaitingApproval", Some(Outcome::Warning)),
            ("RolloutComplete", "False", "Halted", Some(Outcome::Failed)),
            ("TLSReady", "False", "DropOld", Some(Outcome::Warning)),
            ("Federated", "False", "Unreachable", Some(Outcome::Failed)),
            ("Reconciling", "True", "Progressing", None),
            ("Reconciling", "True", "PassFailed", Some(Outcome::Failed)),
            ("Stalled", "False", "NotStalled", None),
            ("NodeAgentsReady", "True", "AgentsOutdated", Some(Outcome::Warning)),
            ("NodeAgentsReady", "False", "Pending", Some(Outcome::Failed)),
            ("NamespacesAssigned", "False", "NamespaceConflict", Some(Outcome::Failed)),
            ("MonitoringReady", "False", "NotInstalled", Some(Outcome::Warning)),
        ] {
            let conditions = [condition("Ready", "True", "AllServersVote"), condition(type_, status, reason)];
            let checks = check(&datacenter(json!({}), json!({"conditions": conditions})));
            assert_eq!((checks[0].result, checks.get(1).map(|it| it.result)), (Outcome::Ok, expected), "{reason}");
        }
    }
}
