//! The Raft cluster behind the fake servers. A server runs while its pod exists, and its Raft id is its volume.
//!
//! They panic where real ones would fail a client: a voter that is removed while it leads or gets requests, a
//! certificate that a pod rejects, a gossip key that a member lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use k8s_openapi::api::core::v1::Secret;
use lictor_identity::{KeyedChain, Roots, RpcTrust};
use lictor_runtime::Clock;
use rustls_pki_types::UnixTime;
use serde_json::{Value, json};

use super::cluster::{BAD_IMAGE, CORE, TestClock, WORKLOAD, claim, pod};
use crate::servers::testing::{Backend, Call, Fault};
use crate::testing::FakeApi;

pub(super) const ANONYMOUS: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002";

pub(super) struct RaftCluster {
    api: FakeApi,
    clock: Arc<TestClock>,
    state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The Raft id of each running server, by ordinal.
    running: BTreeMap<i64, String>,
    /// The Raft id of each voter, by ordinal.
    pub voters: BTreeMap<i64, String>,
    pub leader: Option<i64>,
    /// A server that takes another for the leader, although that one has no quorum, and that other server.
    pub misled: Option<(i64, i64)>,
    /// Ordinals whose server has a new volume and a copy of the log, but no vote.
    pub learners: BTreeSet<i64>,
    /// Ordinals whose server does not run although its pod exists.
    pub down: BTreeSet<i64>,
    /// Ordinals whose server runs, but does not respond to the operator.
    pub silent: BTreeSet<i64>,
    /// Ids that may never return.
    removed: BTreeSet<String>,
    /// The ids whose volumes the test has deleted.
    pub lost: BTreeSet<String>,
    /// The last log index of each ordinal, 0 by default.
    pub last_index: BTreeMap<i64, u64>,
    pub rejects_token: bool,
    /// The one server that does not know the operator's token.
    pub without_token: Option<i64>,
    /// What each running server read at startup, by ordinal.
    pub started: BTreeMap<i64, Startup>,
    /// The management tokens that a leader has created.
    pub management_tokens: BTreeSet<String>,
    /// The identity of the state. Each bootstrap makes a new one, and a restore brings that of its snapshot.
    pub trust_domain: String,
    /// How many clusters the servers have formed.
    pub bootstraps: u32,
    /// The free bytes of each ordinal's volume, all of it by default.
    pub free_bytes: BTreeMap<i64, u64>,
    /// Makes the servers unreachable for the operator alone.
    pub blocks_operator: bool,
    /// The version that every server reports.
    pub version: Option<&'static str>,
    /// The features that every server reports.
    pub features: Option<&'static str>,
    /// Makes the recovery Job fail.
    pub is_corrupt: bool,
    /// The gossip keys, the primary first.
    pub keyring: Vec<String>,
    /// The keys that one member has not received, because `drops_gossip` was set.
    missed: BTreeSet<String>,
    pub drops_gossip: bool,
    /// Makes the kubelets slow to update the mounted Secret.
    pub keeps_certificate: bool,
    /// The certificate chain that the servers have loaded.
    chain: Option<KeyedChain>,
    /// The CAs that have accepted the chain since the last tick, and when. Verifying it for every call is slow.
    trusting: BTreeSet<(SystemTime, String)>,
    /// Tokens and policies, by the path that reads them.
    pub acl: BTreeMap<String, Value>,
    /// Responses about other datacenters, by `PATH?QUERY`. Any other request with `dc` fails.
    pub remote: BTreeMap<String, Value>,
    /// Requests that changed something, in order.
    pub writes: Vec<String>,
}

/// The size of every volume.
pub(super) const VOLUME_BYTES: u64 = 10 << 30;

pub(super) struct Startup {
    pub pod: Value,
    pub config: Value,
    management_token: Option<String>,
}

/// What a backup holds.
#[derive(Clone)]
pub(super) struct Snapshot {
    pub trust_domain: String,
    acl: BTreeMap<String, Value>,
}

impl RaftCluster {
    pub(super) fn new(api: FakeApi, clock: Arc<TestClock>) -> Self {
        let acl = BTreeMap::from([(ANONYMOUS.to_owned(), json!({}))]);
        Self { api, clock, state: Mutex::new(State { acl, keyring: vec!["derived".to_owned()], ..State::default() }) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Starts and stops servers with their pods, elects a leader, and promotes new servers.
    pub(super) fn tick(&self) {
        let mut state = self.state();
        let mounted = ["seal-key", "bootstrap-token", "server-tls"];
        let has_secrets = mounted.iter().all(|name| self.api.contains(&format!("{CORE}/secrets/dc1-{name}")));
        let id = |ordinal: i64| {
            let pod = self.api.object(&pod(ordinal))?;
            let starts =
                pod["spec"]["containers"][0]["image"] != BAD_IMAGE && (has_secrets || state.has_started(ordinal, &pod));
            let id = self.api.object(&claim(ordinal))?["metadata"]["uid"].as_str()?.to_owned();
            (starts && !state.down.contains(&ordinal) && !state.removed.contains(&id)).then_some((ordinal, id))
        };
        state.running = (0..7).filter_map(id).collect();
        for ordinal in state.running.keys().copied().collect::<Vec<_>>() {
            let pod = self.api.object(&pod(ordinal)).expect("running");
            if !state.has_started(ordinal, &pod) {
                state
                    .started
                    .insert(ordinal, Startup { pod, config: self.config(), management_token: self.management_token() });
            }
        }
        state.trusting.clear();
        let Some(tls) = self.api.object(&format!("{CORE}/secrets/dc1-server-tls")) else {
            return state.elect();
        };
        let tls = serde_json::from_value::<Secret>(tls).expect("a Secret").data.expect("data");
        let string = |key: &str| std::str::from_utf8(&tls[key].0).expect("PEM");
        if !state.keeps_certificate {
            state.chain =
                Some(KeyedChain::from_pem(string("tls.crt"), string("tls.key")).expect("a chain and its key"));
        }
        assert!(state.accepts(string("ca.crt"), self.clock.now()), "the servers reject each other");
        if let Some(workload) = self.api.object(WORKLOAD) {
            let ca_pem = workload["spec"]["initContainers"][0]["env"][0]["value"].as_str().expect("PEM");
            assert!(state.is_trusted_by(ca_pem, self.clock.now()), "a sidecar rejects the servers");
        }
        let had_leader = state.leader.is_some() && state.down.is_empty();
        let is_stopped =
            |(ordinal, id): (&i64, _)| !self.api.contains(&claim(*ordinal)) && !state.lost.contains::<String>(id);
        assert!(!(had_leader && state.voters.iter().any(is_stopped)), "the volume of a voter was deleted");
        state.elect();
    }

    fn config(&self) -> Value {
        let config = self.api.object(&format!("{CORE}/configmaps/dc1-server-config")).expect("applied");
        serde_json::from_str(config["data"]["server.json"].as_str().expect("text")).expect("JSON")
    }

    pub(super) fn management_token(&self) -> Option<String> {
        let decode = |secret: &Value| BASE64.decode(secret["data"]["token"].as_str()?).ok();
        String::from_utf8(self.api.read(&format!("{CORE}/secrets/dc1-bootstrap-token"), decode)??).ok()
    }

    /// Whether the client Service routes to this server.
    fn is_endpoint(&self, ordinal: i64) -> bool {
        let service = self.api.object(&format!("{CORE}/services/dc1-client")).expect("applied");
        let mut selector = service["spec"]["selector"].as_object().expect("labels").iter();
        self.api
            .object(&pod(ordinal))
            .is_some_and(|pod| selector.all(|(key, value)| pod["metadata"]["labels"][key] == *value))
    }
}

impl State {
    pub(super) fn has_leader(&self, ordinal: i64) -> bool {
        self.reported_leader(ordinal).is_some() && self.running.contains_key(&ordinal)
    }

    fn reported_leader(&self, ordinal: i64) -> Option<i64> {
        self.leader.or(self.misled.filter(|(server, _)| *server == ordinal).map(|(_, leader)| leader))
    }

    fn has_started(&self, ordinal: i64, pod: &Value) -> bool {
        self.started.get(&ordinal).is_some_and(|startup| startup.pod["metadata"]["uid"] == pod["metadata"]["uid"])
    }

    /// The ordinals of the voters that run.
    pub(super) fn healthy_voters(&self) -> Vec<i64> {
        self.voters.keys().copied().filter(|ordinal| self.running.get(ordinal) == self.voters.get(ordinal)).collect()
    }

    pub(super) fn stop(&mut self) {
        (self.leader, self.running) = (None, BTreeMap::new());
    }

    fn accepts(&mut self, ca_pem: &str, now: SystemTime) -> bool {
        let client = (now, ca_pem.to_owned());
        self.trusting.contains(&client) || self.is_trusted_by(ca_pem, now) && self.trusting.insert(client)
    }

    /// Whether a client that trusts `ca_pem` accepts the servers' certificate.
    pub(super) fn is_trusted_by(&self, ca_pem: &str, now: SystemTime) -> bool {
        let trust = RpcTrust::new(Roots::from_pem(ca_pem).expect("CAs"), "dc1", "consul").expect("a legal name");
        let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970"));
        self.chain.as_ref().is_some_and(|chain| trust.identify(chain.certificates(), now).is_ok())
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot { trust_domain: self.trust_domain.clone(), acl: self.acl.clone() }
    }

    pub(super) fn restore(&mut self, snapshot: &Snapshot) {
        assert!(self.leader.is_some(), "a restore needs a leader");
        Snapshot { trust_domain: self.trust_domain, acl: self.acl } = snapshot.clone();
    }

    /// `lictor operator recover` on this server's volume.
    pub(super) fn recover(&mut self, ordinal: i64, id: &str) -> bool {
        if self.is_corrupt || self.voters.len() == 1 || self.voters.get(&ordinal).is_none_or(|voter| voter != id) {
            return false;
        }
        self.removed.extend(self.voters.iter().filter(|(other, _)| **other != ordinal).map(|(_, id)| id.clone()));
        self.voters.retain(|other, _| *other == ordinal);
        true
    }

    fn keyring(&mut self, method: &str, key: &str) -> Value {
        match method {
            "POST" => {
                if !self.keyring.iter().any(|it| it == key) {
                    self.keyring.push(key.to_owned());
                }
                self.missed = self.drops_gossip.then(|| key.to_owned()).into_iter().collect();
            }
            "PUT" => {
                assert!(!self.missed.contains(key), "a member cannot decrypt the new primary key");
                let position = self.keyring.iter().position(|it| it == key).expect("installed");
                self.keyring.swap(0, position);
            }
            "DELETE" => {
                assert_ne!(self.keyring[0], key, "the primary key is removed");
                self.keyring.retain(|it| it != key);
            }
            _ => {}
        }
        let keys: BTreeMap<_, _> =
            self.keyring.iter().map(|key| (key, 3 - i32::from(self.missed.contains(key)))).collect();
        json!([{ "Keys": keys, "PrimaryKeys": { &self.keyring[0]: 3 }, "NumNodes": 3 }])
    }

    fn voter(&self, query: &[(&str, &str)]) -> i64 {
        *self.voters.iter().find(|(_, id)| query == [("id", id.as_str())]).expect("the id of a voter").0
    }

    /// Forms a new cluster if no running server has data, and their configuration allows it.
    fn bootstrap(&mut self) {
        let may_found = |(ordinal, id): (&i64, &String)| {
            let expect = self.started[ordinal].config["bootstrap_expect"].as_u64().unwrap_or_default();
            let is_complete = self.voters.is_empty() || expect == self.running.len() as u64;
            self.voters.get(ordinal) != Some(id) && expect > 0 && is_complete
        };
        if self.running.is_empty() || !self.running.iter().all(may_found) {
            return;
        }
        if self.bootstraps > 0 {
            self.acl = BTreeMap::from([(ANONYMOUS.to_owned(), json!({}))]);
            self.management_tokens.clear();
        }
        self.bootstraps += 1;
        self.trust_domain = format!("mesh-{}.consul", self.bootstraps);
        self.voters = self.running.clone();
    }

    fn elect(&mut self) {
        self.bootstrap();
        let up = self.healthy_voters();
        let has_room = |ordinal: &&i64| self.free_bytes.get(ordinal).is_none_or(|free| *free >= 64 << 20);
        let candidates: Vec<i64> = up.iter().filter(has_room).copied().collect();
        let leader = self.leader.filter(|leader| candidates.contains(leader)).or(candidates.first().copied());
        self.leader = leader.filter(|_| up.len() > self.voters.len() / 2);
        if let Some(leader) = self.leader {
            self.voters.extend(self.running.clone());
            self.management_tokens.extend(self.started[&leader].management_token.clone());
        }
    }

    fn handle(
        &mut self,
        Call { ordinal, method, path, query, body, .. }: Call<'_>,
        is_authorized: bool,
    ) -> Result<Value, (u16, &'static str)> {
        if method != http::Method::GET {
            self.writes.push(format!("{method} {path}"));
        }
        let pairs: Vec<_> = query.iter().map(|(key, value)| format!("{key}={value}")).collect();
        if let Some(response) = self.remote.get(&format!("{path}?{}", pairs.join("&"))) {
            return Ok(response.clone());
        }
        match (method.as_str(), path) {
            _ if query.iter().any(|(key, _)| *key == "dc") => return Err((500, "No path to datacenter")),
            ("GET", "/v1/catalog/datacenters" | "/v1/agent/members") => return Ok(json!([])),
            ("GET", "/v1/status/leader") => {
                return Ok(json!(self.reported_leader(ordinal.into()).as_ref().map(address).unwrap_or_default()));
            }
            ("GET", "/v1/status/peers") => {
                let has_data = self.voters.get(&ordinal.into()) == self.running.get(&ordinal.into())
                    || self.learners.contains(&ordinal.into());
                return Ok(json!(self.voters.keys().filter(|_| has_data).map(address).collect::<Vec<_>>()));
            }
            ("GET", "/v1/connect/ca/roots") if self.leader.is_some() => {
                return Ok(json!({ "TrustDomain": self.trust_domain }));
            }
            _ if self.rejects_token || !is_authorized => return Err((403, "ACL not found")),
            _ if self.without_token == Some(ordinal.into()) => return Err((500, "No cluster leader")),
            ("GET", "/v1/agent/host") => {
                let free = self.free_bytes.get(&ordinal.into()).unwrap_or(&VOLUME_BYTES);
                return Ok(json!({ "DataDisk": { "total": VOLUME_BYTES, "free": free } }));
            }
            ("GET", "/v1/agent/self") => {
                let index = self.last_index.get(&ordinal.into()).unwrap_or(&0).to_string();
                let learners = self.running.iter().filter(|(ordinal, _)| self.learners.contains(ordinal));
                let learners = Vec::from_iter(
                    learners.map(|(ordinal, id)| format!("{{Suffrage:Nonvoter ID:{id} Address:{}}}", address(ordinal))),
                );
                let configuration = format!("[{}]", learners.join(" "));
                let raft =
                    json!({ "last_log_term": "2", "last_log_index": index, "latest_configuration": configuration });
                let stats = json!({ "raft": raft, "build": { "features": self.features } });
                return Ok(json!({ "Stats": stats, "Meta": { "lictor-version": self.version } }));
            }
            _ if self.leader.is_none() => return Err((500, "No cluster leader")),
            ("GET", "/v1/connect/ca/issuer") => return Ok(Value::Null),
            ("GET", "/v1/operator/raft/configuration") => {
                let peer = |(ordinal, id): (&i64, &String)| {
                    let (node, leads) = (format!("dc1-server-{ordinal}"), self.leader == Some(*ordinal));
                    json!({ "ID": id, "Node": node, "Leader": leads, "Voter": true })
                };
                return Ok(json!({ "Servers": self.voters.iter().map(peer).collect::<Vec<_>>() }));
            }
            ("POST", "/v1/operator/raft/transfer-leader") => self.leader = Some(self.voter(query)),
            ("DELETE", "/v1/operator/raft/peer") => {
                let ordinal = self.voter(query);
                assert_ne!(self.leader, Some(ordinal), "the leader is removed");
                self.removed.extend(self.voters.remove(&ordinal));
                self.running.remove(&ordinal);
                self.elect();
                assert!(self.leader.is_some(), "the removal lost the quorum");
            }
            ("PUT", _) if path.starts_with("/v1/agent/force-leave/") || path.starts_with("/v1/agent/join/") => {}
            ("PUT", _) if path.starts_with("/v1/kv/") => drop(self.remote.insert(format!("{path}?raw="), body)),
            ("GET", _) if path.starts_with("/v1/kv/") => return Err((404, "")),
            (method, "/v1/operator/keyring") => {
                return Ok(self.keyring(method, body["Key"].as_str().unwrap_or_default()));
            }
            ("PUT", "/v1/acl/policy") => {
                let (name, mut policy) = (body["Name"].as_str().expect("a name"), body.clone());
                // With this id, a request by id finds the same entry.
                policy["ID"] = json!(format!("name/{name}"));
                self.acl.insert(format!("{path}/name/{name}"), policy);
            }
            ("PUT", "/v1/acl/token") => {
                self.acl.insert(format!("{path}/{}", body["AccessorID"].as_str().expect("an accessor")), body);
            }
            ("PUT", ANONYMOUS) => drop(self.acl.insert(path.to_owned(), body)),
            ("DELETE", _) if path.starts_with("/v1/acl/") => drop(self.acl.remove(path)),
            ("GET", _) if path.starts_with("/v1/acl/") => {
                return self.acl.get(path).cloned().ok_or((403, "ACL not found"));
            }
            _ => panic!("unexpected request {method} {path}"),
        }
        Ok(Value::Null)
    }
}

impl Backend for RaftCluster {
    fn respond(&self, call: Call<'_>) -> Result<Value, Fault> {
        assert!(call.credentials.token.len() == 36 || call.credentials.token == "anonymous");
        let mut state = self.state();
        if call.path == "/v1/operator/raft/peer" && call.query != [("id", "")] {
            assert!(!self.is_endpoint(state.voter(call.query)), "a server is removed while it gets requests");
        }
        let is_reachable = self.api.admits(call.method != http::Method::GET)
            && !state.blocks_operator
            && !state.silent.contains(&call.ordinal.into())
            && state.running.contains_key(&call.ordinal.into())
            && state.accepts(&call.credentials.ca_pem, self.clock.now());
        let token = &call.credentials.token;
        let is_new = self.management_token().as_ref() == Some(token) && !state.management_tokens.contains(token);
        let is_authorized = token != "anonymous" && !is_new;
        if is_reachable {
            state.handle(call, is_authorized).map_err(|(status, body)| Fault::Status(status, body))
        } else {
            Err(Fault::Unreachable)
        }
    }
}

fn address(ordinal: &i64) -> String {
    format!("dc1-server-{ordinal}.dc1-server.consul.svc.cluster.local:8300")
}
