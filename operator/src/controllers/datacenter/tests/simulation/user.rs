//! A user who reads the status and does what it says. Where it offers two ways on, the seed chooses.

use serde_json::json;

use super::super::cluster::{WORKLOAD, claim};
use super::world::{CA, KEYS, SEAL_KEY, World, secret, text};
use crate::controllers::backup::tests::s3;

const CONFIRM: &str = "lictor.dev/confirm";
const APPROVE: &str = "lictor.dev/approve";

impl World<'_> {
    pub(super) fn follow_conditions(&mut self) {
        // A status about an earlier spec may advise what has been done already.
        if self.status()["observedGeneration"] != self.resource["metadata"]["generation"] {
            return;
        }
        match self.reason("Stalled") {
            "KeyLost" => self.replace_secrets(),
            "StateLost" | "StateReplaced" => self.replace_state(),
            "VolumesExist" | "SnapshotNotFound" => self.edit(json!({ "restoreFrom": null })),
            _ => {}
        }
        if self.reason("Reconciling") == "CaMismatch" {
            self.replace_ca();
        }
        if self.reason("TLSReady") == "AwaitingConfirmation" && self.reason("Stalled") == "NotStalled" {
            self.confirm("TLSReady");
        }
        if self.reason("RolloutComplete") == "AwaitingApproval" {
            self.log("approve the update".to_owned());
            self.annotate(APPROVE, &self.argument("RolloutComplete", APPROVE).expect("a revision"));
        }
        if self.reason("Hibernated") == "Asked" && self.chance(60) {
            self.edit(json!({ "hibernate": false }));
        }
        if self.is_advised("ImagePullBackOff") {
            self.edit(json!({ "image": null }));
        }
        if self.is_advised("raise spec.servers.storage.size") {
            let size = format!("{}Gi", 10 + self.next());
            self.edit(json!({ "servers": { "storage": { "size": size } } }));
        }
        if self.is_advised("spec.recovery") {
            self.recover();
        }
        self.restart_workload();
    }

    fn is_advised(&self, advice: &str) -> bool {
        self.messages().iter().any(|message| message.contains(advice))
    }

    /// The value that the message of a condition gives for this annotation.
    fn argument(&self, type_: &str, annotation: &str) -> Option<String> {
        Some(text(&self.condition(type_)["message"]).split_once(&format!("{annotation}="))?.1.to_owned())
    }

    fn confirm(&mut self, type_: &str) {
        self.log(format!("confirm {}", self.reason(type_)));
        self.annotate(CONFIRM, &self.argument(type_, CONFIRM).expect("a code"));
    }

    fn is_confirmed(&self, type_: &str) -> bool {
        self.argument(type_, CONFIRM).is_some_and(|code| self.resource["metadata"]["annotations"][CONFIRM] == code)
    }

    fn replace_secrets(&mut self) {
        let message = text(&self.condition("Stalled")["message"]);
        let named: Vec<_> = KEYS.into_iter().filter(|name| message.contains(name)).collect();
        if self.is_confirmed("Stalled") || named.iter().any(|name| self.cluster.api.contains(&secret(name))) {
            return;
        }
        if named == [SEAL_KEY] || self.chance(50) {
            return named.into_iter().for_each(|name| self.apply_copy(name));
        }
        if named.contains(&CA) {
            self.stop_workload();
        }
        self.confirm("Stalled");
        self.confirmed.new_secrets.extend(named);
    }

    fn replace_ca(&mut self) {
        if self.chance(60) {
            return self.apply_copy(CA);
        }
        if text(&self.condition("Reconciling")["message"]).contains("then restart the meshed pods") {
            self.stop_workload();
        }
        self.confirm("Reconciling");
    }

    fn apply_copy(&self, name: &str) {
        self.log(format!("apply the newest copy of Secret {name}"));
        self.cluster.api.hold(&secret(name), self.copies[name].last().expect("a copy").clone());
    }

    fn replace_state(&mut self) {
        if self.is_restoring() || self.is_confirmed("Stalled") || self.chance(75) && self.restore() {
            return;
        }
        self.confirm("Stalled");
        self.confirmed.empty_start = true;
    }

    /// Restores a completed backup, mostly the newest. Returns whether there is one.
    pub(super) fn restore(&mut self) -> bool {
        let backups = self.list("consulbackups").into_values();
        let completed = backups.filter(|it| it["status"]["phase"] == "Completed");
        let keys: Vec<_> = completed.map(|mut it| it["status"]["key"].take()).collect();
        let Some(newest) = keys.last().cloned() else { return false };
        let source = json!({ "store": s3(), "key": if self.chance(70) { newest } else { self.pick(&keys) } });
        let is_missing = matches!(text(&self.status()["state"]["phase"]), "Lost" | "Replaced");
        if is_missing && self.spec()["restoreFrom"]["source"] != source && self.chance(50) {
            self.edit(json!({ "restoreFrom": { "source": source } }));
        } else {
            self.log(format!("create a ConsulRestore of {}", source["key"]));
            let (name, confirm) = (format!("restore-{}", self.next()), &self.resource["metadata"]["uid"]);
            self.create(
                "ConsulRestore",
                &name,
                json!({ "datacenterName": "dc1", "source": source, "confirm": confirm }),
            );
        }
        self.confirmed.restore = true;
        true
    }

    /// The advice holds "only if most volumes are gone for good".
    fn recover(&mut self) {
        let voters = self.cluster.servers().voters.len();
        let running = self.cluster.servers().healthy_voters();
        let challenge = self.status()["recovery"]["challenge"].clone();
        let is_new = challenge.is_string() && self.spec()["recovery"]["confirm"] != challenge;
        if is_new && !running.is_empty() && self.intact_volumes() <= voters / 2 {
            let member = format!("dc1-server-{}", self.pick(&running));
            self.edit(json!({ "recovery": { "fromMember": member, "confirm": challenge } }));
            self.confirmed.recovery = true;
        }
    }

    /// The number of voters that still have their volume.
    pub(super) fn intact_volumes(&self) -> usize {
        let voters = self.cluster.servers().voters.clone();
        let has_volume = |(ordinal, id): &(i64, String)| {
            self.cluster.api.read(&claim(*ordinal), |it| it["metadata"]["uid"] == *id) == Some(true)
        };
        voters.into_iter().filter(has_volume).count()
    }

    /// The user has accepted that it loses the servers until it restarts.
    fn stop_workload(&self) {
        if self.cluster.api.contains(WORKLOAD) {
            self.cluster.api.lose(WORKLOAD);
        }
    }

    /// Keeps one meshed pod, which the fake servers must never lock out.
    fn restart_workload(&self) {
        let is_settled = self.reason("Reconciling") == "Settled" && self.confirmed.new_secrets.is_empty();
        let is_running = self.cluster.api.contains(WORKLOAD);
        if if is_running { self.is_advised("need a restart") } else { is_settled } {
            self.log("start the meshed pod".to_owned());
            self.cluster.admit_workload();
        }
    }
}
