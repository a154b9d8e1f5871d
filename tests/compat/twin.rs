//! The same seeded requests, restarts and delays for a cluster of Debian's Consul and one of Lictor.
//!
//! Every field of Consul's responses must be equal in Lictor's, and an unchanged result whose index Consul keeps must keep
//! Lictor's too.
//!
//! Each seed has its own keys, nodes and services, and all share the two clusters, so that tombstones expire in a long
//! run. `LICTOR_FIRST_SEED` is the first seed, and `LICTOR_SEEDS` their number.

mod cluster;
mod comparison;
mod steps;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lictor_runtime::{Rng, SeededRng};
use lictor_tests::http::Response;
use lictor_tests::process::{START_LIMIT, lictor};
use lictor_tests::released::V0_5_0;
use lictor_tests::size::setting;
use lictor_tests::{consul, eventually, sized};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use cluster::{AGENTS, Cluster, VALUE_LIMITS};
use comparison::{difference, index};
use steps::Step;

const STEPS_PER_SEED: usize = 20;
/// Longer than Consul and Lictor retain a tombstone.
const TOMBSTONES_EXPIRE: Duration = Duration::from_secs(17 * 60);
/// The first seeds of a run, which find the faults of release 0.5.0. A long run waits for their tombstones to expire.
const CONTROL_SEEDS: u64 = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_serves_what_consul_serves() {
    let seeds = setting("LICTOR_SEEDS").unwrap_or(sized(3, 200));
    let faults = run(&lictor(), seeds, sized(Duration::ZERO, TOMBSTONES_EXPIRE)).await;

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    println!("\nsummary: Consul and Lictor agree for {seeds} seeds");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "left to --full: needs the binary of release 0.5.0, and 17 minutes"]
async fn seeds_find_the_faults_of_0_5_0() {
    let faults = run(&V0_5_0.binary(), CONTROL_SEEDS, TOMBSTONES_EXPIRE).await.join("\n");

    for symptom in ["only our index changed", "TaggedAddresses: null and {}", "status 200 and 413"] {
        assert!(faults.contains(symptom), "no seed shows {symptom:?}:\n{faults}");
    }
}

/// Plays `seeds`, and reads all that they have written again once the control seeds' writes have the given `age`.
async fn run(binary: &Path, seeds: u64, age: Duration) -> Vec<String> {
    let consul = consul::debian(&crate::cache()).expect("Debian's Consul");
    let (theirs, ours) = join(Cluster::start(&consul), Cluster::start(binary)).await;
    let mut twins =
        Twins { clusters: [theirs, ours], views: BTreeMap::new(), context: String::new(), faults: Vec::new() };
    let mut last_control_write = Instant::now();

    let first = setting("LICTOR_FIRST_SEED").unwrap_or(0);
    for seed in first..first + seeds {
        let rng = &SeededRng::new(seed);
        let name = &format!("s{seed}x");

        for number in 0..STEPS_PER_SEED {
            let step = Step::draw(rng, name);
            let agent = rng.below(AGENTS as u64) as usize;
            twins.context = format!("seed {seed}, step {number} at agent {agent}, {step:?}");
            twins.apply(step, agent, name).await;

            for view in steps::views(name) {
                twins.read(rng.below(AGENTS as u64) as usize, view).await;
            }
        }

        if seed < first + CONTROL_SEEDS {
            last_control_write = Instant::now();
        }
    }

    twins.context = "after all seeds".into();
    sleep(age.saturating_sub(last_control_write.elapsed())).await;
    twins.send(0, "PUT /v1/kv/last", "").await;
    for view in Vec::from_iter(twins.views.keys().cloned()) {
        twins.read(0, view).await;
    }

    twins.faults
}

struct Twins {
    /// Consul's, and Lictor's.
    clusters: [Cluster; 2],
    /// The last responses to each request that a client watches.
    views: BTreeMap<String, [Response; 2]>,
    context: String,
    faults: Vec<String>,
}

impl Twins {
    async fn apply(&mut self, step: Step, agent: usize, name: &str) {
        match step {
            Step::Request(request, body) => drop(self.send(agent, &request, &body).await),
            Step::ValueAtLimit(excess) => {
                let value = "v".repeat(VALUE_LIMITS[agent].saturating_add_signed(excess));
                self.send(agent, &format!("PUT /v1/kv/large/{name}"), &value).await;
                self.send((agent + 1) % AGENTS, &format!("GET /v1/kv/large/{name}?raw"), "").await;
                self.send(agent, &format!("DELETE /v1/kv/large/{name}"), "").await;
            }
            Step::Watchers(count) => self.wake_watchers(agent, name, count).await,
            Step::LockExpires(behavior) => {
                join_all(self.clusters.iter().map(|cluster| expire_lock(cluster, agent, name, behavior))).await;
            }
            Step::CheckExpires => {
                join_all(self.clusters.iter().map(|cluster| expire_check(cluster, agent, name))).await;
                self.send(agent, &format!("GET /v1/health/checks/{name}-ttl"), "").await;
                self.send(agent, &format!("PUT /v1/agent/service/deregister/{name}-ttl"), "").await;
            }
            Step::Restart => drop(join_all(self.clusters.iter_mut().map(|cluster| cluster.restart(agent))).await),
        }
    }

    /// Sends a request to both clusters, and compares the responses.
    async fn send(&mut self, agent: usize, request: &str, body: &str) -> [Response; 2] {
        let [theirs, ours] = self.clusters.each_ref().map(|cluster| cluster.send(agent, request, body));
        let (theirs, ours) = join(theirs, ours).await;

        if let Some(difference) = difference(&theirs, &ours) {
            self.report(request, &difference);
        }
        [theirs, ours]
    }

    /// Like `send`, and checks that a watcher of `request` is woken if and only if it should be.
    async fn read(&mut self, agent: usize, request: String) {
        let [theirs, ours] = self.send(agent, &request, "").await;

        if let Some([their_last, our_last]) = self.views.remove(&request) {
            // An empty result has the index of its table in both. For an unknown node, that of 1.8.7 falls, and ours may not.
            let is_empty = theirs.body.len() <= "null".len() || theirs.body.starts_with(r#"{"Node":null"#);
            if !is_empty
                && index(&theirs) == index(&their_last)
                && index(&ours) != index(&our_last)
                && ours.body == our_last.body
            {
                self.report(&request, "only our index changed");
            }
            if index(&ours) < index(&our_last) + u64::from(ours.body != our_last.body) {
                self.report(&request, "our index fell, or hid a change");
            }
        }

        self.views.insert(request, [theirs, ours]);
    }

    async fn wake_watchers(&mut self, agent: usize, name: &str, count: usize) {
        let write = &format!("PUT /v1/kv/{name}/a/watched");
        let read = &format!("GET /v1/kv/{name}/a/?recurse");
        self.send(agent, write, "before").await;

        let [theirs, ours] = self.clusters.each_ref().map(async |cluster| {
            let watch = format!("{read}&wait=60s&index={}", index(&cluster.send(agent, read, "").await));
            let watchers = join_all((0..count).map(|_| cluster.send(agent, &watch, "")));
            let change = async {
                sleep(Duration::from_millis(200)).await;
                cluster.send((agent + 1) % AGENTS, write, "after").await
            };
            join(watchers, change).await.0
        });
        let (theirs, ours) = join(theirs, ours).await;

        if let Some(difference) = ours.iter().find_map(|ours| difference(&theirs[0], ours)) {
            self.report(read, &difference);
        }
    }

    fn report(&mut self, request: &str, fault: &str) {
        self.faults.push(format!("{}: {request}: {fault}", self.context));
    }
}

/// Locks a key, and waits until the session has expired.
async fn expire_lock(cluster: &Cluster, agent: usize, name: &str, behavior: &str) {
    let session =
        json!({"TTL": "1s", "Behavior": behavior, "LockDelay": "0s", "Checks": [], "NodeChecks": []}).to_string();
    // On a busy machine, a session can expire before it is used.
    let id = eventually("the lock is acquired", START_LIMIT, async || {
        let created = cluster.send(agent, "PUT /v1/session/create", &session).await.body;
        let id =
            serde_json::from_str::<Value>(&created).map_err(|_| created)?["ID"].as_str().expect("an ID").to_owned();
        let acquired = cluster.send(agent, &format!("PUT /v1/kv/{name}/b/lock?acquire={id}"), "holder").await.body;
        if acquired == "true" { Ok(id) } else { Err(acquired) }
    })
    .await;

    cluster.wait_for(agent, &format!("GET /v1/session/info/{id}"), |body| !body.contains(&id)).await;
}

/// Registers an instance that sends no heartbeat, and waits until it is critical.
async fn expire_check(cluster: &Cluster, agent: usize, name: &str) {
    let checks = format!("GET /v1/health/checks/{name}-ttl");
    cluster.wait_for(agent, &checks, |body| body == "[]").await;

    let service = json!({"Name": format!("{name}-ttl"), "Check": {"TTL": "1s", "Status": "passing"}});
    cluster.send(agent, "PUT /v1/agent/service/register", &service.to_string()).await;
    cluster.wait_for(agent, &checks, |body| body.contains("critical")).await;
}
