//! What streams and reads get between a restore and the operator's sync.

use std::path::PathBuf;

use lictor_rpc::Datacenter;
use lictor_rpc::extension::ExtendedQuery;
use lictor_types::archive::{RestoreCommit, RestorePart};
use lictor_types::command::{KvCommand, KvVerb};
use lictor_types::route_table::{HEADER_ROW, Scope};
use lictor_types::rpc::{self, ReadRequest, RequestBody};
use lictor_types::{Block, QueryOptions};
use tempfile::TempDir;

use super::*;
use crate::options::ServerOptions;
use crate::policy_hold::{PolicyHold, SYNCED_KEY};

/// A server with an operator's file.
struct Managed {
    fixture: Fixture,
    marker: PathBuf,
    _directory: TempDir,
}

impl Managed {
    async fn new(acl_enabled: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("hold-policy");
        std::fs::write(&marker, "").unwrap();

        let policy_hold = PolicyHold::new(Some(&directory.path().join("login.json")));
        let options = ServerOptions { policy_hold, ..ServerOptions::default() };
        let server = testing::configured(Authorizer { acl_enabled, ..Authorizer::default() }, options).await;
        let streams = Streams::start(Arc::clone(&server.datacenter), &Tasks::new());
        Self { fixture: Fixture { server, streams }, marker, _directory: directory }
    }

    fn save(&self) -> Vec<u8> {
        self.fixture.server.state().for_archive().snapshot().to_vec()
    }

    /// Returns the index of the restore.
    async fn restore(&self, backup: &[u8]) -> Index {
        let part = RestorePart { id: [1; 16], sequence: 0, bytes: backup.to_vec(), continues: false };
        self.fixture.write(Command::RestorePart(part)).await;
        self.fixture.write(Command::RestoreCommit(RestoreCommit { id: [1; 16], parts: 1 })).await;

        self.fixture.server.state().restored_at()
    }

    async fn put(&self, key: &str, value: &str) {
        let command = KvCommand { verb: KvVerb::Set, key: key.into(), value: value.into(), flags: 0 };
        self.fixture.write(Command::Kv(command)).await;
    }

    /// Reads the intentions as a sidecar without a stream does, or a secondary datacenter.
    async fn read_by_rpc(&self, secret: &str, block: Option<Block>) -> rpc::Response {
        let freshness = QueryOptions { block, ..QueryOptions::default() };
        let body = RequestBody::Read(ReadRequest { query: intention_query(), freshness, at_least: None });
        let request = rpc::Request { credential: Credential::new(secret), body, forwarded: false, datacenter: None };

        self.fixture.server.datacenter.serve(request).await
    }

    async fn is_held(&self) -> bool {
        is_held(&self.read_by_rpc("", None).await)
    }
}

fn intention_query() -> Query {
    intentions().query().unwrap().clone()
}

fn is_held(response: &rpc::Response) -> bool {
    matches!(response, rpc::Response::Refused(error) if error.text.contains(SYNCED_KEY))
}

#[tokio::test(start_paused = true)]
async fn stream_never_sends_the_policy_of_a_snapshot_that_the_operator_corrects() {
    let managed = Managed::new(false).await;
    let (fixture, scope) = (&managed.fixture, Scope::service("shop", "web"));
    let defaults = Query::Completed(Box::new(lictor_agent_core::proxy::plans::registration(&"web".parse().unwrap())));
    let topics = [endpoints(), intentions(), Topic::Query(defaults), Topic::Routes(scope.clone())];
    let tighten = async || {
        fixture.intend("job").await;
        fixture.set_protocol("web").await;
        managed.put(&scope.key(HEADER_ROW), "strict").await;
    };

    let backup = managed.save();
    tighten().await;
    fixture.register(1, "passing", "").await;
    let mut running = fixture.open("", &topics).await;
    assert_eq!(running.drain().await.len(), topics.len());

    let restored_at = managed.restore(&backup).await;
    assert_eq!(ids(&running.drain().await), [0], "only the endpoints follow the snapshot");

    let other = Query::IntentionMatch(IntentionMatch { by_source: false, name: "db".into() });
    let mut starting = fixture.open("", &[Topic::Intentions(other), Topic::AddressHeader]).await;
    assert_eq!(starting.next().await, None, "a new sidecar stays closed");

    tighten().await;
    assert_eq!(running.next().await, None);
    managed.put(SYNCED_KEY, &restored_at.0.to_string()).await;
    assert_eq!(starting.drain().await.len(), 2);

    while running.next().await.is_some() {
        let read = intentions().read(&running.records[&1]).unwrap();
        assert!(format!("{read:?}").contains("job"), "the denial is missing in {read:?}");
    }
    fixture.intend("later").await;
    assert_eq!(ids(&running.drain().await), [1]);
}

#[tokio::test(start_paused = true)]
async fn blocking_query_fails_at_a_restore_and_only_a_manager_that_requests_it_reads() {
    let managed = Managed::new(true).await;
    let (fixture, datacenter) = (&managed.fixture, &managed.fixture.server.datacenter);
    let intention_read = || Rule::prefix(Resource::Intention, "", Level::Read);
    fixture.set_token("sidecar", vec![intention_read()]).await;
    fixture.set_token("manager", vec![intention_read(), Rule::prefix(Resource::Acl, "", Level::Write)]).await;
    let backup = managed.save();

    let block = Block { after: fixture.server.state().index(), wait_millis: 60_000 };
    let restoring = async {
        sleep(QUIET).await;
        managed.restore(&backup).await
    };
    let (woken, _) = tokio::join!(managed.read_by_rpc("sidecar", Some(block)), restoring);
    assert!(is_held(&woken), "{woken:?}");
    assert!(is_held(&managed.read_by_rpc("manager", None).await));

    for (secret, is_requested, is_served) in
        [("sidecar", true, false), ("manager", false, false), ("manager", true, true)]
    {
        let credential = Credential::new(secret);
        let read = datacenter.read(&credential, intention_query(), QueryOptions::default());
        let read = lictor_rpc::origin::edited(|origin| origin.reads_unsynced_policy = is_requested, read).await;
        assert_eq!(read.is_ok(), is_served, "{secret}: {read:?}");
    }

    let (credential, callers) = (Credential::new("sidecar"), ExtendedQuery::PeerCallers("web".into()));
    let inquiry = datacenter.inquire_here(&credential, callers, QueryOptions::default()).await;
    assert!(inquiry.unwrap_err().text.contains(SYNCED_KEY));
}

#[tokio::test(start_paused = true)]
async fn hold_is_released_only_by_a_sync_that_began_after_the_restore() {
    let managed = Managed::new(false).await;
    assert!(!managed.is_held().await);
    managed.put(SYNCED_KEY, &u64::MAX.to_string()).await;
    let backup = managed.save();

    let first = managed.restore(&backup).await;
    assert!(managed.is_held().await, "the snapshot's own entry counts for nothing");

    let second = managed.restore(&backup).await;
    managed.put(SYNCED_KEY, &first.0.to_string()).await;
    assert!(managed.is_held().await, "that sync began before the second restore");

    managed.put(SYNCED_KEY, &second.0.to_string()).await;
    assert!(!managed.is_held().await);
}

#[tokio::test(start_paused = true)]
async fn snapshot_applies_once_no_operator_promises_to_sync() {
    let managed = Managed::new(false).await;
    let backup = managed.save();
    managed.fixture.intend("job").await;
    let mut client = managed.fixture.open("", &[intentions()]).await;
    client.drain().await;

    managed.restore(&backup).await;
    assert_eq!(client.next().await, None);

    std::fs::remove_file(&managed.marker).unwrap();
    assert_eq!(ids(&client.drain().await), [0]);
    assert!(!managed.is_held().await);
}
