//! Members with real loopback sockets: persistence across restarts, and malformed input.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lictor_gossip::{
    Change, Config, Event, Gossip, GossipError, KeyOperation, Keyring, RecordPool, Settings, Status, Timing,
};
use lictor_runtime::fs::{Fault, Fs, MemoryFs, Open, RealFs, read_all};
use lictor_runtime::{Resolver, SystemRng, Tasks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::broadcast::Receiver;

const LIMIT: Duration = Duration::from_secs(30);
const OLD: &str = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=";
const NEW: &str = "cg8StVXbQJ0gPvMd9o7yrg==";

struct Member {
    gossip: Gossip,
    events: Receiver<Event>,
    tasks: Tasks,
}

async fn start(name: &str, home: &Path, change: impl FnOnce(&mut Settings)) -> Member {
    let any = "127.0.0.1:0".parse().expect("an address");
    let mut config = Config::new(name, any);
    // Generous timeouts tolerate a slow machine; streams and queries still finish as soon as all members respond.
    config.timing = Timing {
        broadcast_timeout: Duration::from_secs(1),
        stream_timeout: LIMIT,
        query_timeout: 300,
        ..Timing::local()
    };
    let mut settings = Settings {
        config,
        bind: any,
        snapshot: Some(home.join(format!("{name}.snapshot"))),
        rejoin_after_leave: false,
        keyring_file: Some(home.join(format!("{name}.keyring"))),
        files: Arc::new(RealFs),
        rng: Arc::new(SystemRng),
        resolver: Resolver::from_system(),
        records: RecordPool::new(),
    };
    change(&mut settings);
    let tasks = Tasks::new();
    let gossip = Gossip::start(settings, &tasks).await.expect("it starts");
    Member { events: gossip.events(), gossip, tasks }
}

impl Member {
    async fn expect_event(&mut self, is_match: impl Fn(&Event) -> bool) {
        let received = async {
            loop {
                if is_match(&self.events.recv().await.expect("the member runs")) {
                    return;
                }
            }
        };
        tokio::time::timeout(LIMIT, received).await.expect("the event arrives");
    }

    async fn status(&self, name: &str) -> Option<Status> {
        let name = name.to_owned();
        self.gossip.with_core(move |core, _| core.member(&name).map(|it| it.status)).await.expect("the member runs")
    }

    async fn stop(self) {
        assert!(self.tasks.stop(LIMIT).await);
    }
}

/// A member that encrypts with [`OLD`].
fn encrypting(settings: &mut Settings) {
    settings.config.keyring = Some(Keyring::from_base64(&[OLD]).expect("a key"));
}

fn joined(name: &'static str) -> impl Fn(&Event) -> bool {
    move |event| matches!(event, Event::Member { change: Change::Joined, member } if member.record.name() == name)
}

#[tokio::test]
async fn restart_rejoins_from_snapshot_unless_member_left() {
    let home = tempfile::tempdir().unwrap();
    let mut one = start("one", home.path(), |_| {}).await;
    let two = start("two", home.path(), |_| {}).await;
    assert_eq!(two.gossip.join(&[one.gossip.address().to_string()], false).await.unwrap(), 1);
    one.expect_event(joined("two")).await;
    two.gossip.user_event("deploy", b"once", false).await.unwrap();
    one.expect_event(|event| matches!(event, Event::User { .. })).await;
    let address = two.gossip.address();
    two.stop().await;

    // Restart at the same address with no join address: only the snapshot knows the peer.
    let again = |settings: &mut Settings| {
        settings.bind = address;
        settings.config.address = address;
    };
    let mut two = start("two", home.path(), again).await;
    two.expect_event(joined("one")).await;
    assert_eq!(two.status("one").await, Some(Status::Alive));
    let old =
        tokio::time::timeout(Duration::from_millis(500), two.expect_event(|it| matches!(it, Event::User { .. }))).await;
    assert!(old.is_err(), "an event from before the restart must not be delivered again");
    two.gossip.leave().await.unwrap();
    two.stop().await;
    one.expect_event(|event| matches!(event, Event::Member { change: Change::Left, .. })).await;

    let two = start("two", home.path(), again).await;
    let alone = two.gossip.members().await.unwrap();
    assert_eq!(alone.len(), 1, "a member that left must not rejoin by itself: {alone:?}");
    let snapshot = std::fs::read_to_string(home.path().join("two.snapshot")).unwrap();
    assert!(snapshot.contains(&format!("alive: one {}", one.gossip.address())) && snapshot.contains("\nleave\n"));
    two.stop().await;
    one.stop().await;
}

#[tokio::test]
async fn keyring_is_persisted_before_response() {
    let home = tempfile::tempdir().unwrap();
    let one = start("one", home.path(), encrypting).await;
    let report = one.gossip.change_keys(KeyOperation::Install, NEW, 0).await.unwrap();
    assert_eq!((report.members, report.responses, report.errors), (1, 1, 0));
    let persisted = |text: String| serde_json::from_str::<Vec<String>>(&text).unwrap();
    assert_eq!(persisted(std::fs::read_to_string(home.path().join("one.keyring")).unwrap()), [OLD, NEW]);
    assert!(one.gossip.change_keys(KeyOperation::Remove, OLD, 0).await.is_err(), "the primary stays");
    assert!(one.gossip.change_keys(KeyOperation::Install, "short", 0).await.is_err());
    one.stop().await;
}

#[tokio::test]
async fn keyring_write_failure_is_reported_to_caller() {
    let (home, disk) = (tempfile::tempdir().unwrap(), MemoryFs::new());
    let mut one = start("one", home.path(), encrypting).await;
    let files = disk.clone();
    let two = start("two", home.path(), |settings| {
        encrypting(settings);
        settings.files = Arc::new(files);
    })
    .await;
    two.gossip.join(&[one.gossip.address().to_string()], false).await.unwrap();
    one.expect_event(joined("two")).await;
    disk.fail_from(0, Fault::StorageFull);
    let refused = one.gossip.change_keys(KeyOperation::Install, NEW, 0).await;
    let Err(GossipError::Keys(report)) = refused else { panic!("it would begin without the key: {refused:?}") };
    assert_eq!((report.members, report.responses, report.errors), (2, 2, 1));
    assert!(report.messages["two"].contains("failed to write keyring file"), "{report:?}");
    // A retry writes the file even though the key is already installed in memory.
    disk.heal();
    assert!(one.gossip.change_keys(KeyOperation::Install, NEW, 0).await.unwrap().is_complete());
    let keyring = disk.open(&home.path().join("two.keyring"), Open::Existing).unwrap();
    assert_eq!(serde_json::from_slice::<Vec<String>>(&read_all(&*keyring).unwrap()).unwrap(), [OLD, NEW]);
    two.stop().await;
    one.stop().await;
}

#[tokio::test]
async fn malformed_input_does_not_disrupt_pool() {
    let home = tempfile::tempdir().unwrap();
    let mut one = start("one", home.path(), |_| {}).await;
    let address = one.gossip.address();
    // Announces 20 MiB and sends nothing; sends noise; sends half a message.
    let mut held = Vec::new();
    for opening in [&[10u8, 1, 0x40, 0, 0][..], &[0xff; 64], &[6, 0x83, 0xa4, b'J']] {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        stream.write_all(opening).await.unwrap();
        held.push(stream);
    }
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for packet in [&[0u8][..], &[7, 255], &[9, 0x82], &[244, 9, b'x'], &[99; 1200]] {
        socket.send_to(packet, address).await.unwrap();
    }
    // The garbage stream is closed immediately, the others on timeout.
    let closed = tokio::time::timeout(LIMIT, held[1].read(&mut [0; 16])).await.expect("it is closed");
    assert!(matches!(closed, Ok(0) | Err(_)));
    let two = start("two", home.path(), |_| {}).await;
    two.gossip.join(&[address.to_string()], false).await.unwrap();
    one.expect_event(joined("two")).await;
    let refused = two.gossip.join(&["127.0.0.1:1".to_owned()], false).await.unwrap_err();
    assert!(refused.to_string().contains("Failed to join 127.0.0.1:1"), "{refused}");
    two.stop().await;
    one.stop().await;
}
