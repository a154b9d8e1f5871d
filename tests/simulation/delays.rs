//! A lock-delay keeps its length across wall clock jumps and leader changes.

use std::time::Duration;

use lictor_rpc::Datacenter;
use lictor_runtime::{SeededRng, Tasks};
use lictor_types::command::{Effect, KvCommand};
use lictor_types::session::{SessionBehavior, SessionDestroy};
use lictor_types::{Command, Credential, Index, KvVerb, Operation, Session};
use tokio::time::{Instant, sleep};

use crate::faults::CALM;
use crate::network::Network;
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{SERVERS, Servers};
use crate::trace::Trace;

const DELAY: Duration = Duration::from_secs(10);
const HOUR_MILLIS: i64 = 3600 * 1000;

async fn write(servers: &Servers, command: Command) -> Effect {
    let handle = servers.handle(0).expect("it runs");
    handle.datacenter.write(&Credential::anonymous(), command).await.expect("there is a leader").effect
}

async fn make_session(servers: &Servers, id: &str) {
    let session = Session {
        id: id.into(),
        name: String::new(),
        node: "n1".parse().expect("a legal name"),
        lock_delay: DELAY.as_nanos() as u64,
        behavior: SessionBehavior::Release,
        ttl: String::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        create_index: Index(0),
        modify_index: Index(0),
    };
    assert_eq!(write(servers, Command::SessionCreate(session)).await, Effect::Applied);
}

async fn takes(servers: &Servers, session: &str) -> bool {
    let verb = KvVerb::Lock(session.into());
    let lock = KvCommand { verb, key: "lock".into(), value: Vec::new(), flags: 0 };
    write(servers, Command::Kv(lock)).await == Effect::Applied
}

/// Measures the lock-delay when the holder's session is destroyed with all clocks offset by `before` milliseconds,
/// after which the offset jumps to `after` and leadership moves.
async fn shut_for(servers: &Servers, number: usize, before: i64, after: i64) -> Duration {
    let all = |millis| (0..SERVERS).for_each(|server| servers.set_clock(server, millis));
    all(before);
    let (holder, next) = (format!("holder-{number}"), format!("next-{number}"));
    make_session(servers, &holder).await;
    make_session(servers, &next).await;
    assert!(takes(servers, &holder).await);
    let ended = Instant::now();
    write(servers, Command::SessionDestroy(SessionDestroy { id: holder, authorized_node: None })).await;
    all(after);
    let handle = servers.handle(0).expect("it runs");
    handle
        .datacenter
        .operate(&Credential::anonymous(), Operation::TransferLeader)
        .await
        .expect("another server is leader");
    while !takes(servers, &next).await {
        sleep(Duration::from_millis(100)).await;
    }
    let shut = ended.elapsed();
    write(servers, Command::SessionDestroy(SessionDestroy { id: next, authorized_node: None })).await;
    sleep(2 * DELAY).await;
    shut
}

#[test]
fn lock_delay_is_unaffected_by_one_hour_clock_jumps() {
    on_simulated_time(1, async {
        let (network, tasks) = (Network::new(1, CALM, Trace::new(false)), Tasks::new());
        let servers = Servers::new(network, Plan::of(1).shape, SeededRng::new(1), tasks.clone(), Trace::new(false));
        for server in 0..SERVERS {
            servers.start(server).await.expect("it starts");
        }
        writable_at(&servers, &[0, 1, 2], Duration::from_secs(30)).await.expect("a leader");
        let node = serde_json::from_str(r#"{"Node":"n1","Address":"10.0.0.1"}"#).expect("a registration");
        write(&servers, Command::Register(Box::new(node))).await;
        for (number, (before, after)) in
            [(0, 0), (0, HOUR_MILLIS), (HOUR_MILLIS, 0), (0, -HOUR_MILLIS), (-HOUR_MILLIS, HOUR_MILLIS)]
                .into_iter()
                .enumerate()
        {
            let shut = shut_for(&servers, number, before, after).await;
            assert!(shut >= DELAY && shut < DELAY + Duration::from_secs(2), "{before} then {after} ms: {shut:?}");
        }
        tasks.cancel();
    });
}
