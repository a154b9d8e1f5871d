//! Interoperability with real Serf: both sides see the same members, tags, events, queries, leaves, failures and keys.

mod agents;
mod conflicts;
mod library;
mod serf;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lictor_gossip::{Answer, Config, Event, Gossip, KeyOperation, Keyring, QueryOptions, RecordPool, Settings};
use lictor_gossip::{Status, Tags, Timing};
use lictor_runtime::fs::RealFs;
use lictor_runtime::{Resolver, SystemRng, Tasks};
use lictor_tests::process::next_address;
use lictor_tests::{debian, eventually};
use tokio::sync::broadcast;

use crate::library::Library;
use crate::serf::{PORT, SerfAgent};

/// Timeout for a broadcast to cross a small pool on a busy machine.
const PROPAGATION: Duration = Duration::from_secs(20);
/// Timeout for failure detection.
const DETECTION: Duration = Duration::from_secs(60);
const FIRST_KEY: &str = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=";
const SECOND_KEY: &str = "cg8StVXbQJ0gPvMd9o7yrg==";
const THIRD_KEY: &str = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=";

fn cache() -> PathBuf {
    std::env::var_os("LICTOR_CACHE").expect("LICTOR_CACHE names a directory; `cargo xtask test` sets it").into()
}

fn serf_binary() -> PathBuf {
    debian::SERF.program(&cache()).unwrap_or_else(|error| panic!("{error}"))
}

/// A Lictor member and its event subscription.
struct Ours {
    gossip: Gossip,
    events: broadcast::Receiver<Event>,
    tasks: Tasks,
    name: String,
}

impl Ours {
    async fn start(name: &str, change: impl FnOnce(&mut Settings)) -> Self {
        let address = format!("{}:{PORT}", next_address()).parse().expect("an address");
        let mut config = Config::new(name, address);
        config.timing = Timing::local();
        config.compress_packets = true;
        config.tags = Tags::from([("role".into(), "consul".into()), ("dc".into(), "dc1".into())]);
        let mut settings = Settings {
            config,
            bind: address,
            snapshot: None,
            rejoin_after_leave: false,
            keyring_file: None,
            files: Arc::new(RealFs),
            rng: Arc::new(SystemRng),
            resolver: Resolver::from_system(),
            records: RecordPool::new(),
        };
        change(&mut settings);
        let tasks = Tasks::new();
        let gossip = Gossip::start(settings, &tasks).await.expect("it starts");
        Self { events: gossip.events(), gossip, tasks, name: name.to_owned() }
    }

    /// Starts a member with this gossip key. An empty key disables encryption.
    async fn with_key(name: &str, key: &str) -> Self {
        let keyring = (!key.is_empty()).then(|| Keyring::from_base64(&[key]).expect("a key"));
        Self::start(name, |settings| settings.config.keyring = keyring).await
    }

    async fn join(&self, address: &str) {
        let address = [format!("{address}:{PORT}")];
        eventually("joining", PROPAGATION, || self.gossip.join(&address, false)).await;
    }

    fn ip(&self) -> String {
        self.gossip.address().ip().to_string()
    }

    async fn sees(&self, name: &str, status: Status) -> Result<Tags, String> {
        let members = self.gossip.members().await.map_err(|error| error.to_string())?;
        let found = members.iter().find(|it| it.record.name() == name && it.status == status);
        found
            .map(|it| it.record.tags())
            .ok_or_else(|| format!("{} does not see {name} {status:?}: {members:?}", self.name))
    }

    /// Waits for the first event that `select` matches.
    async fn wait_for_event<T>(&mut self, what: &str, select: impl Fn(Event) -> Option<T>) -> T {
        let received = tokio::time::timeout(PROPAGATION, async {
            loop {
                match self.events.recv().await {
                    Ok(event) => {
                        if let Some(found) = select(event) {
                            return found;
                        }
                    }
                    Err(error) => panic!("{what}: {error}"),
                }
            }
        });
        received.await.unwrap_or_else(|_| panic!("{} did not receive {what}", self.name))
    }

    async fn stop(self) {
        assert!(self.tasks.stop(Duration::from_secs(5)).await);
    }
}

/// Waits until every member sees every other as alive.
async fn all_see_each_other(ours: &[&Ours], theirs: &[&SerfAgent]) {
    let names: Vec<&str> =
        ours.iter().map(|it| it.name.as_str()).chain(theirs.iter().map(|it| it.name.as_str())).collect();
    for name in names {
        for one in ours {
            eventually("ours see all", PROPAGATION, || one.sees(name, Status::Alive)).await;
        }
        for one in theirs {
            eventually("theirs see all", PROPAGATION, async || one.sees(name, "alive")).await;
        }
    }
}

/// Checks that the named member acks a Lictor query and sends this response.
async fn assert_responds(ours: &Ours, name: &str, payload: &str) {
    let options = QueryOptions { acknowledge: true, relay: 1, nodes: vec![name.to_owned()], ..Default::default() };
    let from = name.to_owned();
    let expected = [Answer::Received { from: from.clone() }, Answer::Response { payload: payload.into(), from }];
    // A query times out in under two seconds, so retry if the response is late.
    eventually("they respond", PROPAGATION, async || {
        let mut responses = ours.gossip.query("who", b"", options.clone()).await.expect("a short query");
        let mut received = Vec::new();
        while let Some(payload) = responses.recv().await {
            received.push(payload);
        }
        assert!(received.len() <= expected.len(), "a relayed response counts once: {received:?}");
        if expected.iter().all(|it| received.contains(it)) { Ok(()) } else { Err(format!("{received:?}")) }
    })
    .await;
}

async fn tags_events_and_queries_pass(ours: &mut Ours, theirs: &SerfAgent) {
    let tags = Tags::from([("role".into(), "node".into()), ("build".into(), "1.2.3".into())]);
    ours.gossip.set_tags(tags.clone()).await.expect("tags that fit");
    let name = ours.name.clone();
    eventually("our tags are seen", PROPAGATION, async || match theirs.sees(&name, "alive")?.tags {
        seen if seen == tags => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    theirs.run("tags", &["-set", "color=blue"]).expect("serf takes tags");
    eventually("their tags are seen", PROPAGATION, async || {
        let tags = ours.sees(&theirs.name, Status::Alive).await?;
        if tags.get("color").is_some_and(|it| it == "blue") { Ok(()) } else { Err(format!("{tags:?}")) }
    })
    .await;

    ours.gossip.user_event("deploy", b"from ours", false).await.expect("a short event");
    eventually("our event is handled", PROPAGATION, async || match theirs.events() {
        events if events.contains("user deploy from ours") => Ok(()),
        events => Err(events),
    })
    .await;
    theirs.run("event", &["-coalesce=false", "restart", "from theirs"]).expect("serf takes an event");
    let payload = ours
        .wait_for_event("their event", |event| match event {
            Event::User { name, payload, .. } if name == "restart" => Some(payload),
            _ => None,
        })
        .await;
    assert_eq!(payload, b"from theirs");

    assert_responds(ours, &theirs.name, &theirs.name).await;
    let only_us = format!("-node={}", ours.name);
    let result =
        theirs.run("query", &["-format=json", "-timeout=10s", "-tag", "role=^no.e$", &only_us, "uptime", "now?"]);
    // `respond_to_queries` responds concurrently while the query runs.
    assert!(result.as_ref().is_ok_and(|output| output.contains(&format!("{} received now?", ours.name))), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_pool_shares_members_tags_events_queries_leaves_and_failures() {
    all_is_seen_in_a_pool("").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_mixed_pool_shares_the_same() {
    all_is_seen_in_a_pool(FIRST_KEY).await;
}

async fn all_is_seen_in_a_pool(key: &str) {
    let (binary, directory) = (serf_binary(), tempfile::tempdir().expect("a temporary directory"));
    let encrypt = format!("-encrypt={key}");
    let serf = |name: &str, address: &str, flags: &[&str]| {
        SerfAgent::start(&binary, directory.path(), name, address, &[flags, &[&encrypt]].concat())
    };
    let mut first = serf("serf-1", &next_address(), &["-tag", "role=web"]);
    let mut one = Ours::with_key("ours-1", key).await;
    // Lictor joins Serf, Serf joins Lictor, and Lictor joins Lictor.
    one.join(&first.address).await;
    let second = serf("serf-2", &next_address(), &[]);
    let ip = one.ip();
    eventually("serf joins us", PROPAGATION, async || second.run("join", &[&format!("{ip}:{PORT}")])).await;
    let two = Ours::with_key("ours-2", key).await;
    two.join(&ip).await;
    all_see_each_other(&[&one, &two], &[&first, &second]).await;
    assert_eq!(one.sees("serf-1", Status::Alive).await.expect("seen")["role"], "web");
    assert_eq!(first.sees("ours-2", "alive").expect("seen").tags["dc"], "dc1");

    let responder = respond_to_queries(&one);
    tags_events_and_queries_pass(&mut one, &first).await;
    responder.stop(Duration::from_secs(5)).await;
    eventually("a coordinate of theirs", PROPAGATION, async || {
        let found = one.gossip.with_core(|core, _| core.coordinate_of("serf-1")).await;
        found.ok().flatten().ok_or("none yet")
    })
    .await;
    let rtt = eventually("a round trip to us", PROPAGATION, async || first.run("rtt", &["ours-1"])).await;
    assert!(rtt.contains("rtt:"), "{rtt}");

    // Graceful leaves.
    second.run("leave", &[]).expect("serf leaves");
    eventually("their leave", PROPAGATION, || one.sees("serf-2", Status::Left)).await;
    two.gossip.leave().await.expect("we leave");
    two.stop().await;
    eventually("our leave", PROPAGATION, async || first.sees("ours-2", "left")).await;

    // Failures and force-leaves on both sides.
    let three = Ours::with_key("ours-3", key).await;
    three.join(&ip).await;
    let mut third = serf("serf-3", &next_address(), &[]);
    eventually("serf joins us", PROPAGATION, async || third.run("join", &[&format!("{ip}:{PORT}")])).await;
    all_see_each_other(&[&one, &three], &[&first, &third]).await;
    third.kill();
    three.stop().await;
    eventually("their death", DETECTION, || one.sees("serf-3", Status::Failed)).await;
    eventually("our death", DETECTION, async || first.sees("ours-3", "failed")).await;
    one.gossip.remove("serf-3", false).await.expect("the removal is broadcast");
    eventually("our removal", PROPAGATION, async || first.sees("serf-3", "left")).await;
    first.run("force-leave", &["ours-3"]).expect("serf removes");
    eventually("their removal", PROPAGATION, || one.sees("ours-3", Status::Left)).await;

    // A failed member that restarts rejoins immediately.
    first.kill();
    eventually("a second death", DETECTION, || one.sees("serf-1", Status::Failed)).await;
    let address = first.address.clone();
    let back = serf("serf-1", &address, &[&format!("-join={ip}:{PORT}")]);
    eventually("the return", PROPAGATION, || one.sees("serf-1", Status::Alive)).await;
    eventually("the return to them", PROPAGATION, async || back.sees("ours-1", "alive")).await;
    one.stop().await;
}

/// Responds to every query with the member's name.
fn respond_to_queries(ours: &Ours) -> Tasks {
    let (tasks, gossip, name) = (Tasks::new(), ours.gossip.clone(), ours.name.clone());
    let mut events = gossip.events();
    tasks.spawn(async move {
        while let Ok(event) = events.recv().await {
            if let Event::Query(query) = event {
                let response = format!("{name} received {}", String::from_utf8_lossy(&query.payload));
                // The sender retries if the response is late.
                let _ = gossip.respond(query, response.into_bytes()).await;
            }
        }
    });
    tasks
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_rotation_from_either_side_never_splits_pool() {
    let (binary, directory) = (serf_binary(), tempfile::tempdir().expect("a temporary directory"));
    let theirs_file = directory.path().join("serf.keyring");
    std::fs::write(&theirs_file, format!("[\"{FIRST_KEY}\"]")).expect("a file");
    let keyring = format!("-keyring-file={}", theirs_file.display());
    let theirs = SerfAgent::start(&binary, directory.path(), "serf-1", &next_address(), &[&keyring]);
    let ours_file = directory.path().join("ours.keyring");
    let one = Ours::start("ours-1", |settings| {
        settings.config.keyring = Some(Keyring::from_base64(&[FIRST_KEY]).expect("a key"));
        settings.keyring_file = Some(ours_file.clone());
    })
    .await;
    one.join(&theirs.address).await;
    let two = Ours::with_key("ours-2", FIRST_KEY).await;
    two.join(&one.ip()).await;
    all_see_each_other(&[&one, &two], &[&theirs]).await;

    let stranger = Ours::start("stranger", |_| {}).await;
    let refused = stranger.gossip.join(&[format!("{}:{PORT}", one.ip())], false).await;
    assert!(refused.is_err(), "a member without the key cannot join");
    stranger.stop().await;

    // Retry until all members confirm in time, as an operator would.
    let change = async |operation, key| {
        let report = eventually("all three do it", PROPAGATION, || one.gossip.change_keys(operation, key, 0)).await;
        assert_eq!((report.members, report.responses), (3, 3));
    };
    change(KeyOperation::Install, SECOND_KEY).await;
    change(KeyOperation::Use, SECOND_KEY).await;
    change(KeyOperation::Remove, FIRST_KEY).await;
    let listed =
        eventually("all three respond", PROPAGATION, || two.gossip.change_keys(KeyOperation::List, "", 0)).await;
    assert_eq!(listed.keys.into_iter().collect::<Vec<_>>(), [(SECOND_KEY.to_owned(), 3)]);

    for (verb, key) in [("-install", THIRD_KEY), ("-use", THIRD_KEY), ("-remove", SECOND_KEY)] {
        let output = eventually("all three do it", PROPAGATION, async || theirs.run("keys", &[verb, key])).await;
        assert!(output.contains("uccessfully"), "{output}");
    }
    let listed = eventually("all three respond", PROPAGATION, async || theirs.run("keys", &["-list"])).await;
    assert!(listed.contains("[3/3]"), "{listed}");
    let persisted: Vec<String> =
        serde_json::from_str(&std::fs::read_to_string(&ours_file).expect("a keyring file")).expect("a list");
    assert_eq!(persisted, [THIRD_KEY]);
    assert!(std::fs::read_to_string(&theirs_file).expect("a keyring file").contains(THIRD_KEY));

    // No member was lost during the rotations.
    all_see_each_other(&[&one, &two], &[&theirs]).await;
    one.gossip.user_event("after", b"the change", false).await.expect("a short event");
    eventually("events pass", PROPAGATION, async || match theirs.events() {
        events if events.contains("user after the change") && !events.contains("member-failed") => Ok(()),
        events => Err(events),
    })
    .await;
    for ours in [one, two] {
        ours.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serf_library_interoperates_on_all_protocols_and_rotates_keys() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let binary = Library::build(directory.path());
    for (protocol, key) in [(2, ""), (3, ""), (4, ""), (5, FIRST_KEY)] {
        let mut ours = Ours::with_key("ours-1", key).await;
        let peer = Library::start(&binary, "library", &next_address(), key, protocol);
        let ip = ours.ip();
        eventually("the library joins us", PROPAGATION, async || peer.request(&format!("join {ip}:{PORT}"))).await;
        eventually("we see it", PROPAGATION, || ours.sees("library", Status::Alive)).await;
        let expected = "library=alive(library) ours-1=alive(consul)";
        // Before protocol 3, the role is the only tag.
        eventually("it sees us", PROPAGATION, async || match peer.request("members")? {
            seen if seen == expected => Ok(()),
            other => Err(other),
        })
        .await;
        peer.request("event deploy now").expect("it sends the event");
        let payload = ours
            .wait_for_event("its event", |event| match event {
                Event::User { name, payload, .. } if name == "deploy" => Some(payload),
                _ => None,
            })
            .await;
        assert_eq!(payload, b"now");
        ours.gossip.user_event("restart", b"soon", false).await.expect("a short event");
        eventually("our event", PROPAGATION, async || peer.printed("user restart soon")).await;
        if protocol >= 4 {
            let responder = respond_to_queries(&ours);
            let expected = "library:library says now?|ours-1:ours-1 received now?";
            eventually("both respond", PROPAGATION, async || match peer.request("query uptime now?")? {
                responses if responses == expected => Ok(()),
                other => Err(other),
            })
            .await;
            responder.stop(Duration::from_secs(5)).await;
            assert_responds(&ours, "library", "library says ").await;
            tags_and_failures_propagate(
                &ours,
                &peer,
                Library::start(&binary, "doomed", &next_address(), key, protocol),
                key,
            )
            .await;
        }
        if !key.is_empty() {
            eventually("both change their key", PROPAGATION, async || peer.request(&format!("rotate {SECOND_KEY}")))
                .await;
            assert_eq!(ours.gossip.with_core(|core, _| core.keys()[0].clone()).await.expect("keys"), SECOND_KEY);
        }
        peer.request("leave").expect("it leaves");
        eventually("its leave", PROPAGATION, || ours.sees("library", Status::Left)).await;
        ours.stop().await;
    }
}

/// Each side sees the other's tag updates and failures, and the library sees a Lictor member leave.
async fn tags_and_failures_propagate(ours: &Ours, peer: &Library, doomed: Library, key: &str) {
    let it_sees = async |member: &str| {
        let look =
            async || peer.request("members").and_then(|all| if all.contains(member) { Ok(()) } else { Err(all) });
        eventually(member, DETECTION, look).await;
    };
    ours.gossip.set_tags(Tags::from([("role".into(), "node".into())])).await.expect("tags that fit");
    it_sees("ours-1=alive(node)").await;
    eventually("it takes a tag", PROPAGATION, async || peer.request("role web")).await;
    eventually("its tag is seen", PROPAGATION, async || {
        let tags = ours.sees("library", Status::Alive).await?;
        if tags["role"] == "web" { Ok(()) } else { Err(format!("{tags:?}")) }
    })
    .await;

    let (leaver, dier) = (Ours::with_key("ours-2", key).await, Ours::with_key("ours-3", key).await);
    for other in [&leaver, &dier] {
        other.join(&ours.ip()).await;
        it_sees(&format!("{}=alive", other.name)).await;
    }
    eventually("another of the library joins", PROPAGATION, async || {
        doomed.request(&format!("join {}:{PORT}", ours.ip()))
    })
    .await;
    eventually("we see that one", PROPAGATION, || ours.sees("doomed", Status::Alive)).await;
    leaver.gossip.leave().await.expect("we leave");
    leaver.stop().await;
    it_sees("ours-2=left").await;
    dier.stop().await;
    drop(doomed);
    it_sees("ours-3=failed").await;
    eventually("its death", DETECTION, || ours.sees("doomed", Status::Failed)).await;
}
