//! A fake [`Datacenter`] with canned responses and a record of the requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_runtime::transport::Boxed;
use lictor_runtime::{Clock, SystemClock};
use lictor_types::command::Effect;
use lictor_types::keyring::{KeyringAnswer, KeyringOperation, KeyringRequest};
use lictor_types::rpc::{Operation, RaftServer, Replication, Report, ServerAddress, Status};
use lictor_types::token::JoinToken;
use lictor_types::{
    Answer, ApiError, Command, Credential, DatacenterMap, Index, LeafCertificate, Member, Outcome, Query, QueryOptions,
    Read, Timestamp, Token,
};
use parking_lot::Mutex;

use crate::datacenter::{Datacenter, StateVersion};

/// The requests that the fake has received.
#[derive(Default)]
pub struct Requests {
    /// Reads, in order.
    pub reads: Vec<(Credential, Query, QueryOptions)>,
    /// Writes, in order.
    pub writes: Vec<(Credential, Command)>,
    /// Operations, in order.
    pub operations: Vec<(Credential, Operation)>,
}

/// Computes the response to a query.
pub type Responder = Box<dyn Fn(&Query) -> Result<Read, ApiError> + Send>;

/// A fake datacenter whose behaviour tests set through its fields.
pub struct FakeDatacenter {
    /// The requests received so far.
    pub asked: Mutex<Requests>,
    /// Canned read results, returned in order. The last one repeats.
    pub reads: Mutex<Vec<Result<Read, ApiError>>>,
    /// If set, responds to reads instead of `reads`.
    pub told: Mutex<Option<Responder>>,
    /// Latency of every read.
    pub read_time: Mutex<Duration>,
    /// The effect of every write.
    pub effect: Mutex<Effect>,
    /// Resource names to which access is denied.
    pub forbidden: Mutex<Vec<String>>,
    /// The member list.
    pub members: Mutex<Vec<Member>>,
    /// The leader's address.
    pub leader: Mutex<Option<String>>,
    /// The state version; `None` imitates remote state.
    pub standing: Mutex<Option<StateVersion>>,
    /// Whether gossip is encrypted.
    pub encrypted: Mutex<bool>,
    /// Whether operations hang for the hold timeout and then fail.
    pub silent: Mutex<bool>,
    /// Latency of every operation.
    pub slowness: Mutex<Duration>,
    /// If set, every operation fails with this error.
    pub refusal: Mutex<Option<ApiError>>,
}

/// The hold timeout while servers are unresponsive.
const HOLD: Duration = Duration::from_secs(7);

/// Returns a successful read at `index`.
pub fn at(index: u64, answer: Answer) -> Result<Read, ApiError> {
    Ok(Read { index: Index(index), answer, filtered_by_acls: false, last_contact_millis: 0, known_leader: true })
}

impl FakeDatacenter {
    /// Creates a fake that returns `read` for every query.
    pub fn answering(read: Result<Read, ApiError>) -> Arc<Self> {
        Arc::new(Self {
            asked: Mutex::default(),
            reads: Mutex::new(vec![read]),
            told: Mutex::default(),
            read_time: Mutex::default(),
            effect: Mutex::new(Effect::Applied),
            forbidden: Mutex::default(),
            members: Mutex::default(),
            leader: Mutex::new(Some("10.0.0.1:8300".into())),
            standing: Mutex::default(),
            encrypted: Mutex::default(),
            silent: Mutex::default(),
            slowness: Mutex::default(),
            refusal: Mutex::default(),
        })
    }

    fn authorized(&self, name: &str) -> Option<ApiError> {
        let forbidden = self.forbidden.lock().iter().any(|it| it == name);
        forbidden.then(|| ApiError::permission_denied(format!("{name:?}")))
    }
}

impl Datacenter for FakeDatacenter {
    fn write<'a>(&'a self, credential: &'a Credential, command: Command) -> Boxed<'a, Result<Outcome, ApiError>> {
        self.asked.lock().writes.push((credential.clone(), command));
        let effect = self.effect.lock().clone();
        Box::pin(async { Ok(Outcome { index: Index(7), effect }) })
    }

    fn read<'a>(
        &'a self,
        credential: &'a Credential,
        query: Query,
        freshness: QueryOptions,
    ) -> Boxed<'a, Result<Read, ApiError>> {
        let responder = self.told.lock().as_ref().map(|responder| responder(&query));
        self.asked.lock().reads.push((credential.clone(), query, freshness));
        let mut reads = self.reads.lock();
        let read = responder.unwrap_or_else(|| if reads.len() > 1 { reads.remove(0) } else { reads[0].clone() });
        let time = *self.read_time.lock();
        Box::pin(async move {
            if !time.is_zero() {
                tokio::time::sleep(time).await;
            }
            if let (Ok(read), Some(block)) = (&read, freshness.block)
                && read.index <= block.after
            {
                tokio::time::sleep(block.wait()).await;
            }
            read
        })
    }

    fn operate<'a>(&'a self, credential: &'a Credential, operation: Operation) -> Boxed<'a, Result<Report, ApiError>> {
        self.asked.lock().operations.push((credential.clone(), operation.clone()));
        let report = match operation {
            Operation::Authorize(needed) => {
                Report::Authorized(needed.iter().map(|requirement| self.authorized(&requirement.name)).collect())
            }
            Operation::Status => Report::Status(Status {
                leader: self.leader.lock().clone(),
                peers: vec!["10.0.0.1:8300".into()],
                servers: vec![RaftServer {
                    server: ServerAddress {
                        id: "of-raft".into(),
                        name: "s1".parse().unwrap(),
                        address: "10.0.0.1:8300".into(),
                    },
                    voter: true,
                }],
                ..Status::default()
            }),
            Operation::Members => Report::Members(self.members.lock().clone()),
            Operation::Datacenters => Report::Datacenters(vec![DatacenterMap {
                datacenter: "dc1".into(),
                area_id: "wan".into(),
                coordinates: Vec::new(),
            }]),
            Operation::SignLeaf(_) => Report::Leaf(LeafCertificate {
                serial_number: "01".into(),
                chain_pem: "chain".into(),
                uri: "spiffe://x".into(),
                valid_after: Timestamp(0),
                valid_before: Timestamp(SystemClock.unix_millis() + 3_600_000),
                roots_index: Index(5),
            }),
            Operation::Replication => Report::Replication(Replication::default()),
            Operation::Keyring(request) => Report::Keyring(self.keyring(&request)),
            Operation::AclLogin(_) => Report::Token(Box::new(Token {
                accessor_id: "accessor".into(),
                secret: "secret".into(),
                ..Token::default()
            })),
            Operation::CreateJoinToken(_) => Report::JoinToken(Credential::new("join-secret"), Some("join-id".into())),
            Operation::ServiceClaims => Report::ServiceClaims(vec![lictor_types::command::ServiceClaim {
                service: "web".into(),
                namespace: "shop".into(),
            }]),
            Operation::JoinTokens => Report::JoinTokens(vec![JoinToken {
                lookup: [4; 32],
                services: vec!["web".into()],
                reusable: true,
                expiration_time: Timestamp(9_000),
                node: None,
            }]),
            _ => Report::Done,
        };
        let (silent, slowness) = (*self.silent.lock(), *self.slowness.lock());
        let error = self.refusal.lock().clone();
        Box::pin(async move {
            if silent {
                tokio::time::sleep(HOLD).await;
                return Err(ApiError::no_leader());
            }
            if !slowness.is_zero() {
                tokio::time::sleep(slowness).await;
            }
            error.map_or(Ok(report), Err)
        })
    }

    fn standing(&self, _: &Credential) -> Option<StateVersion> {
        *self.standing.lock()
    }
}

impl FakeDatacenter {
    /// Responds like a server without keys, or like one with the key `K` in both pools.
    fn keyring(&self, request: &KeyringRequest) -> Vec<KeyringAnswer> {
        let encrypted = *self.encrypted.lock();
        let held: BTreeMap<String, u32> = encrypted.then(|| ("K".to_owned(), 1)).into_iter().collect();
        let error = match (encrypted, request.operation) {
            (true, KeyringOperation::Remove) => "1/2 nodes reported success",
            (true, _) => "",
            (false, KeyringOperation::List) => "Keyring is empty (encryption not enabled)",
            (false, _) => "No keyring to modify (encryption not enabled)",
        };
        let of_pool = |wan| KeyringAnswer {
            wan,
            datacenter: "dc1".into(),
            segment: String::new(),
            messages: BTreeMap::new(),
            keys: held.clone(),
            primary_keys: held.clone(),
            num_nodes: 1,
            error: error.into(),
        };
        vec![of_pool(true), of_pool(false)]
    }
}
