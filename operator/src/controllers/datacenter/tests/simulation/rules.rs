//! The rules that hold after every step. They compare what the operator says and does with what the fakes know.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::super::cluster::{BINDING, claim};
use super::super::raft::ANONYMOUS;
use super::world::{CA, KEYS, SEAL_KEY, World, secret, text};

/// What a reconcile must not destroy, as it was before.
pub(super) struct Protected {
    /// The [`KEYS`] that exist.
    secrets: BTreeMap<&'static str, Value>,
    /// The UID of each claim, by ordinal.
    claims: BTreeMap<i64, Value>,
}

impl World<'_> {
    /// Whether the servers' state is the one that the datacenter should have.
    fn is_rightful(&self) -> bool {
        self.confirmed.empty_start || self.states.last().is_none_or(|it| *it == self.cluster.servers().trust_domain)
    }

    pub(super) fn may_log_in(&self) -> bool {
        self.cluster.api.read(BINDING, |it| it["subjects"][0]["name"] == "dc1-server") == Some(true)
    }

    /// An empty state never passes for the old one: not for the controllers that follow the status, nor for pods.
    pub(super) fn check_served_state(&self) {
        if self.cluster.servers().leader.is_some() && !self.is_rightful() {
            let is_served = self.datacenter().has_its_state() && self.status()["leader"].is_string();
            assert!(!is_served, "an empty state passes for the old one");
            assert!(!self.may_log_in(), "pods can log in to an empty state");
        }
    }

    /// A completed backup holds a state that the datacenter has had, and says which.
    pub(super) fn check_backups(&self) {
        for backup in self.list("consulbackups").values().filter(|it| it["status"]["phase"] == "Completed") {
            let Some(file) = self.files.get(text(&backup["status"]["key"])) else { continue };
            assert!(self.states.contains(&file.trust_domain), "a backup of an empty state has completed");
            let id = backup["metadata"]["annotations"]["lictor.dev/state-id"].as_str();
            assert!(id.is_none_or(|id| id.starts_with(&file.trust_domain)), "a backup passes for one of another state");
        }
    }

    /// Only a newer backup of the same state replaces one.
    pub(super) fn check_deletion(&self, key: &str) {
        let Some(deleted) = self.files.get(key) else { return };
        let is_replaced =
            self.files.iter().any(|(other, it)| other.as_str() > key && it.trust_domain == deleted.trust_domain);
        assert!(is_replaced, "the last backup of {} is deleted", deleted.trust_domain);
    }

    pub(super) fn protected(&self) -> Protected {
        let api = &self.cluster.api;
        let uid = |ordinal| Some((ordinal, api.read(&claim(ordinal), |it| it["metadata"]["uid"].clone())?));
        Protected {
            secrets: KEYS.into_iter().filter_map(|name| Some((name, api.object(&secret(name))?))).collect(),
            claims: (0..5).filter_map(uid).collect(),
        }
    }

    /// Nothing that protects data is regenerated or deleted without a confirmation. Also saves the changed Secrets.
    pub(super) fn check_protected(&mut self, before: &Protected) {
        let mut after = self.protected();
        for (ordinal, uid) in before.claims.iter().filter(|(ordinal, _)| !after.claims.contains_key(ordinal)) {
            let is_voter = self.cluster.servers().voters.get(ordinal).is_some_and(|id| uid == id);
            assert!(!is_voter, "the volume of a voter is deleted");
        }
        for name in KEYS {
            let (old, new) = (before.secrets.get(name), after.secrets.remove(name));
            let Some(new) = new else {
                assert!(old.is_none(), "Secret {name} is deleted");
                continue;
            };
            if let Some(old) = old {
                assert!(old["data"] == new["data"] || name == CA, "Secret {name} is overwritten");
            } else if !self.states.is_empty() || !before.claims.is_empty() {
                let is_confirmed = name != SEAL_KEY && self.confirmed.new_secrets.contains(name);
                self.confirmed.generated.insert(name);
                assert!(is_confirmed, "Secret {name} is regenerated without a confirmation");
            }
            if old != Some(&new) {
                self.copies.entry(name).or_default().push(new);
            }
        }
    }

    /// Checks the status of a completed reconcile. `has_seen_all` is false if some of its calls may have failed.
    pub(super) fn check_status(&mut self, has_seen_all: bool) {
        self.check_served_state();
        if self.datacenter().has_its_state() && self.status()["leader"].is_string() {
            self.states.push(self.cluster.servers().trust_domain.clone());
            self.confirmed.empty_start = false;
            self.confirmed.restore = self.is_restoring();
        }
        if !matches!(self.reason("Reconciling"), "KeyLost" | "CaMismatch") {
            self.confirmed.new_secrets = &self.confirmed.new_secrets - &std::mem::take(&mut self.confirmed.generated);
        }
        self.check_advice();
        if has_seen_all && !self.cluster.servers().blocks_operator {
            self.check_causes();
        }
        if self.reason("Reconciling") == "Settled" {
            self.check_settings();
        }
    }

    /// Advice that destroys data comes last, and only where something is lost.
    fn check_advice(&self) {
        let has_leader = self.cluster.servers().leader.is_some();
        for message in self.messages() {
            if let Some((before, after)) = message.split_once("spec.recovery") {
                assert!(!has_leader, "a recovery is advised while there is a leader");
                assert!(before.contains("bring the servers back") && after.is_empty(), "not last: {message}");
            }
            if let Some((before, code)) = message.split_once("=start-empty-") {
                assert!(before.contains("estore a backup") && !code.contains(' '), "not last: {message}");
            }
        }
    }

    /// A condition names the true cause.
    fn check_causes(&self) {
        let has_state = self.intact_volumes() > 0 && self.states.last() == Some(&self.cluster.servers().trust_domain);
        let lacks_key = KEYS.iter().any(|name| !self.cluster.api.contains(&secret(name)));
        match self.reason("Stalled") {
            "KeyLost" => assert!(lacks_key, "KeyLost, but no Secret is missing"),
            // The operator learns of a restore only from a leader, and asks about one that brings another state.
            "StateLost" | "StateReplaced" => assert!(!has_state || self.confirmed.restore, "the state is not lost"),
            _ => {}
        }
        let servers = self.cluster.servers();
        // Without a valid token the operator cannot see the volumes.
        let has_quorum = servers.healthy_voters().len() > servers.voters.len() / 2;
        let sees_volumes = self.cluster.accepts_token(&servers);
        match self.reason("QuorumHealthy") {
            "Lost" => assert!(!has_quorum || !sees_volumes, "the quorum is not lost"),
            "VolumeFull" if sees_volumes => assert!(!servers.free_bytes.is_empty(), "no volume is full"),
            "Healthy" | "Degraded" => assert!(servers.leader.is_some(), "a healthy quorum has no leader"),
            _ => {}
        }
    }

    /// A changed setting has reached the servers, or the status says that it has not.
    fn check_settings(&self) {
        let (spec, servers) = (self.spec(), self.cluster.servers());
        assert_eq!(json!(servers.healthy_voters().len()), spec["servers"]["replicas"], "settled with other servers");
        let is_anonymous = servers.acl[ANONYMOUS]["Policies"][0].is_object();
        assert_eq!(is_anonymous, spec["acl"]["anonymousRead"] == true, "settled without acl.anonymousRead");
        if self.reason("RolloutComplete") == "AwaitingApproval" {
            return;
        }
        for ordinal in servers.healthy_voters() {
            let startup = &servers.started[&ordinal];
            let running = json!([
                startup.config["default_intention_policy"] == "allow",
                startup.config["addresses"]["dns"].is_string(),
                startup.pod["spec"]["containers"][0]["image"],
                startup.pod["metadata"]["labels"]["change"],
            ]);
            let desired = json!([
                spec["acl"]["defaultIntention"] == "allow",
                spec["dns"]["enabled"] == true,
                spec["image"].as_str().unwrap_or(&self.cluster.context().settings.image),
                spec["servers"]["podTemplate"]["metadata"]["labels"]["change"],
            ]);
            assert_eq!(running, desired, "settled while a server has other settings");
        }
    }
}
