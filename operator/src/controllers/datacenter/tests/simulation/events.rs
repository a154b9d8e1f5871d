//! What a seed does to the datacenter.

use serde_json::{Value, json};

use super::super::cluster::{BAD_IMAGE, claim, pod};
use super::world::{CA, KEYS, World, secret};
use crate::testing::FakeApi;

/// The Secrets that the operator replaces by itself.
const DERIVED: [&str; 4] = ["dc1-server-tls", "dc1-server-agent-token", "dc1-gossip", "dc1-dns-token"];

/// What goes wrong for the operator in one step.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// It does not run.
    Outage,
    /// It is killed after this many writes, to the API server or the Lictor servers.
    Kill { writes: usize },
    /// These calls fail, counted over both.
    Calls { first: usize, count: usize },
}

impl Fault {
    pub(super) fn inject(self, api: &FakeApi) {
        match self {
            Self::Outage => {}
            Self::Kill { writes } => api.kill_after(Some(writes)),
            Self::Calls { first, count } => api.fail_calls(first..first + count),
        }
    }
}

impl World<'_> {
    pub(super) fn draw_fault(&self) -> Option<Fault> {
        match self.below(20) {
            0 | 1 => Some(Fault::Outage),
            2 | 3 => Some(Fault::Kill { writes: self.pick(&[1, 1, 1, 2, 2, 3, 4, 5, 7]) }),
            4 | 5 => Some(Fault::Calls { first: 10 + self.below(40) as usize, count: self.pick(&[1, 1, 2, 4]) }),
            _ => None,
        }
    }

    pub(super) fn draw_event(&mut self) {
        let ordinals: Vec<i64> = (0..5).filter(|it| self.cluster.api.contains(&claim(*it))).collect();
        let one = self.pick(if ordinals.is_empty() { &[0] } else { &ordinals });
        match self.below(32) {
            0..=2 => self.edit(json!({ "servers": { "replicas": self.pick(&[1, 3, 3, 5]) } })),
            3..=5 => self.change_setting(),
            6 => self.edit(json!({ "image": BAD_IMAGE })),
            7 | 8 => self.edit(json!({ "hibernate": self.spec()["hibernate"] != true })),
            9..=11 => {
                let key = self.pick(&["tls", "tls", "gossip"]);
                self.edit(
                    json!({ key: { "rotation": self.spec()[key]["rotation"].as_i64().unwrap_or_default() + 1 } }),
                );
            }
            12 | 13 => self.lose_volumes(&[one]),
            14 | 15 => {
                let lost: Vec<_> = ordinals.iter().copied().filter(|it| *it != one).collect();
                self.lose_volumes(&lost[..lost.len().min(3)]);
            }
            16..=20 => self.lose_volumes(&ordinals),
            21..=23 => self.lose_secret(self.pick(&KEYS)),
            24 => self.lose_secret(self.pick(&DERIVED)),
            25 | 26 => self.apply_stale_secret(self.pick(&[CA, CA, KEYS[0], KEYS[2]])),
            27 => self.fill_volumes(&if self.chance(70) { ordinals } else { vec![one] }),
            28 => self.disturb_servers(one),
            29 => self.recreate(),
            _ if self.is_restoring() => self.abandon_restore(),
            _ => {
                self.restore();
            }
        }
    }

    fn change_setting(&mut self) {
        let (count, decision) = (self.next(), self.pick(&["allow", "deny"]));
        self.edit(match self.below(6) {
            0 => json!({ "image": format!("lictor:{count}") }),
            1 => json!({ "servers": { "podTemplate": { "metadata": { "labels": { "change": count.to_string() } } } } }),
            2 => json!({ "acl": { "anonymousRead": self.spec()["acl"]["anonymousRead"] != true } }),
            3 => json!({ "dns": { "enabled": self.spec()["dns"]["enabled"] != true } }),
            _ => json!({ "acl": { "defaultIntention": decision } }),
        });
    }

    fn lose_volumes(&mut self, ordinals: &[i64]) {
        self.log(format!("lose volumes {ordinals:?}"));
        ordinals.iter().for_each(|ordinal| self.cluster.lose_volume(*ordinal));
    }

    fn lose_secret(&self, name: &str) {
        if self.cluster.api.contains(&secret(name)) {
            self.log(format!("lose Secret {name}"));
            self.cluster.api.lose(&secret(name));
        }
    }

    fn apply_stale_secret(&self, name: &str) {
        let Some(copies) = self.copies.get(name) else { return };
        let version = self.below(copies.len() as u64) as usize;
        self.log(format!("apply version {} of {} of Secret {name}", version + 1, copies.len()));
        self.cluster.api.hold(&secret(name), copies[version].clone());
    }

    fn fill_volumes(&mut self, ordinals: &[i64]) {
        self.log(format!("fill volumes {ordinals:?}"));
        for ordinal in ordinals {
            self.full.insert(*ordinal, self.volume(*ordinal));
        }
    }

    /// A volume has room again once it is replaced or enlarged.
    pub(super) fn free_enlarged_volumes(&mut self) {
        let full = std::mem::take(&mut self.full).into_iter();
        self.full = full.filter(|(ordinal, volume)| !volume.is_null() && self.volume(*ordinal) == *volume).collect();
        self.cluster.servers().free_bytes = self.full.keys().map(|ordinal| (*ordinal, 1 << 20)).collect();
    }

    fn volume(&self, ordinal: i64) -> Value {
        let identify = |it: &Value| json!([it["metadata"]["uid"], it["spec"]["resources"]]);
        self.cluster.api.read(&claim(ordinal), identify).unwrap_or_default()
    }

    fn disturb_servers(&self, ordinal: i64) {
        match self.below(3) {
            0 => {
                self.log("cut the operator off from the servers".to_owned());
                self.cluster.servers().blocks_operator = true;
            }
            1 if self.cluster.api.contains(&pod(ordinal)) => {
                self.log(format!("delete pod {ordinal}"));
                self.cluster.api.lose(&pod(ordinal));
            }
            _ => {
                self.log(format!("stop the servers from {ordinal} on"));
                self.cluster.servers().down.extend(ordinal..5);
            }
        }
    }

    /// Deletes the resource and applies its manifest again.
    fn recreate(&mut self) {
        // Only the status knows the CAs that pods trust, and how far a recovery is.
        let is_ca_current = self.cluster.api.read(&secret(CA), |it| it["data"].clone())
            == self.copies.get(CA).and_then(|copies| Some(copies.last()?["data"].clone()));
        if is_ca_current && self.status()["recovery"]["phase"].is_null() {
            self.log("recreate the resource".to_owned());
            let uid = format!("recreated-{}", self.next());
            self.cluster.recreate(&uid);
            self.resource = self.cluster.resource();
        }
    }

    fn abandon_restore(&mut self) {
        self.log("abandon the restore".to_owned());
        self.list("consulrestores").keys().for_each(|path| self.cluster.api.lose(path));
        self.edit(json!({ "restoreFrom": null }));
    }

    /// Ends the faults that no condition can tell the user to repair.
    pub(super) fn heal(&self) {
        self.log("heal".to_owned());
        let mut servers = self.cluster.servers();
        servers.down.clear();
        servers.blocks_operator = false;
    }
}
