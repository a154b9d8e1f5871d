//! Fake Lictor servers behind their HTTP API. A server runs while its pod exists, and its Raft id is its volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use k8s_openapi::api::core::v1::Secret;
use lictor_client::ClientError;
use lictor_identity::{KeyedChain, Roots, RpcTrust};
use lictor_runtime::Clock;
use lictor_runtime::transport::Boxed;
use rustls_pki_types::UnixTime;
use serde_json::{Value, json};

use super::world::{BAD_IMAGE, CORE, TestClock, claim, pod};
use crate::names::Names;
use crate::server_client::{Access, Call, CallError, ServerApi};
use crate::testing::FakeApi;

pub(super) const ANONYMOUS: &str = "/v1/acl/token/00000000-0000-0000-0000-000000000002";

pub(super) struct FakeServers {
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
    /// Ordinals whose server does not run although its pod exists.
    pub down: BTreeSet<i64>,
    /// The certificate chain that the servers have loaded.
    chain: Option<KeyedChain>,
    /// Tokens and policies, by the path that reads them.
    pub acl: BTreeMap<String, Value>,
    /// Requests that changed something, in order.
    pub writes: Vec<String>,
}

impl FakeServers {
    pub(super) fn new(api: FakeApi, clock: Arc<TestClock>) -> Self {
        let acl = BTreeMap::from([(ANONYMOUS.to_owned(), json!({}))]);
        Self { api, clock, state: Mutex::new(State { acl, ..State::default() }) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Starts and stops servers with their pods, elects a leader, and promotes new servers.
    pub(super) fn tick(&self) {
        let mut state = self.state();
        let id = |ordinal: i64| {
            let starts = self.api.object(&pod(ordinal))?["spec"]["containers"][0]["image"] != BAD_IMAGE;
            let id = self.api.object(&claim(ordinal))?["metadata"]["uid"].as_str()?.to_owned();
            (starts && !state.down.contains(&ordinal)).then_some((ordinal, id))
        };
        state.running = (0..7).filter_map(id).collect();
        let tls = self.api.object(&format!("{CORE}/secrets/dc1-server-tls")).expect("applied before the servers");
        let tls = serde_json::from_value::<Secret>(tls).expect("a Secret").data.expect("data");
        let text = |key: &str| std::str::from_utf8(&tls[key].0).expect("PEM");
        state.chain = Some(KeyedChain::from_pem(text("tls.crt"), text("tls.key")).expect("a chain and its key"));
        assert!(state.is_trusted_by(text("ca.crt"), self.clock.now()), "the servers reject each other");
        state.elect();
    }
}

impl State {
    pub(super) fn has_leader(&self, ordinal: i64) -> bool {
        self.leader.is_some() && self.running.contains_key(&ordinal)
    }

    /// Whether a client that trusts `ca_pem` accepts the servers' certificate.
    pub(super) fn is_trusted_by(&self, ca_pem: &str, now: SystemTime) -> bool {
        let trust = RpcTrust::new(Roots::from_pem(ca_pem).expect("CAs"), "dc1", "consul").expect("a legal name");
        let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970"));
        self.chain.as_ref().is_some_and(|chain| trust.identify(chain.certificates(), now).is_ok())
    }

    fn elect(&mut self) {
        if self.voters.is_empty() {
            self.voters = self.running.clone();
        }
        let is_up = |ordinal: &i64| self.running.get(ordinal) == self.voters.get(ordinal);
        let up: Vec<i64> = self.voters.keys().copied().filter(is_up).collect();
        let leader = self.leader.filter(|leader| up.contains(leader)).or(up.first().copied());
        self.leader = leader.filter(|_| up.len() > self.voters.len() / 2);
        if self.leader.is_some() {
            self.voters.extend(self.running.clone());
        }
    }

    fn answer(&mut self, Call { method, path, body, .. }: Call<'_>) -> Result<Value, (u16, &'static str)> {
        if method != http::Method::GET {
            self.writes.push(format!("{method} {path}"));
        }
        match (method.as_str(), path) {
            ("GET", "/v1/status/leader") => return Ok(json!(if self.leader.is_some() { "leader:8300" } else { "" })),
            _ if self.leader.is_none() => return Err((500, "No cluster leader")),
            ("GET", "/v1/operator/raft/configuration") => {
                let peer = |(ordinal, id): (&i64, &String)| {
                    let (node, leads) = (format!("dc1-server-{ordinal}"), self.leader == Some(*ordinal));
                    json!({ "ID": id, "Node": node, "Leader": leads, "Voter": true })
                };
                return Ok(json!({ "Servers": self.voters.iter().map(peer).collect::<Vec<_>>() }));
            }
            ("PUT", "/v1/acl/policy") => {
                self.acl.insert(format!("{path}/name/{}", body["Name"].as_str().expect("a name")), body);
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

impl ServerApi for FakeServers {
    fn send<'a>(&'a self, _: &'a Names, access: &'a Access, call: Call<'a>) -> Boxed<'a, Result<Value, CallError>> {
        assert_eq!(access.token.len(), 36);
        let mut state = self.state();
        let is_reachable =
            state.running.contains_key(&call.ordinal.into()) && state.is_trusted_by(&access.ca_pem, self.clock.now());
        let rejected = |(status, body): (u16, &str)| ClientError::Status { status, body: body.to_owned() }.into();
        let answer = if is_reachable { state.answer(call).map_err(rejected) } else { Err(CallError::TimedOut) };
        Box::pin(std::future::ready(answer))
    }
}
