//! Convergence of the catalog over a simulated hour of random registrations, deregistrations, check updates, crashes,
//! restarts, errors, and partitions that drop requests or responses. `LICTOR_SEEDS` runs more seeds.

use std::collections::BTreeSet;

use lictor_runtime::Rng as _;
use lictor_runtime::fs::{Crash, MemoryFs};
use lictor_types::error::ErrorKind;

use super::*;

struct Fixture {
    rng: lictor_runtime::SeededRng,
    fs: MemoryFs,
    catalog: Arc<Catalog>,
    local: Arc<Local>,
    tasks: Tasks,
    /// The acknowledged instances and their ports.
    acknowledged: BTreeMap<String, u16>,
    /// Instances whose deregistration was acknowledged while the catalog was reachable.
    gone: BTreeSet<String>,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        let fs = MemoryFs::new();
        let (local, tasks) = start(Some(&fs), &[]);
        let catalog = Arc::new(Catalog::default());
        sync_with(&local, &catalog);
        let (acknowledged, gone) = (BTreeMap::new(), BTreeSet::new());
        Self { rng: lictor_runtime::SeededRng::new(seed), fs, catalog, local, tasks, acknowledged, gone }
    }

    /// Whether the next change may not sync immediately, or the agent has not yet noticed that it can.
    fn cut_off(&self) -> bool {
        let held = self.catalog.held.lock();
        let is_alone = self.local.alone_since.lock().is_some();
        held.error.is_some() || held.responses_to_lose > 0 || held.silence.is_some() || is_alone
    }

    async fn register(&mut self) {
        let (id, port) = (format!("web{}", self.rng.below(12)), self.rng.below(1000) as u16 + 1);
        let check = serde_json::json!({"CheckID": format!("{id}-beat"), "TTL": "2h", "Status": "passing"});
        let written = serde_json::json!({"ID": id, "Name": "web", "Port": port, "Check": check});
        let definition = ServiceDefinition::from_json(&written).unwrap();
        self.gone.remove(&id);
        let is_connected = !self.cut_off();
        self.local.register_service(definition, false, Credential::anonymous()).await.unwrap();
        if is_connected {
            let held = self.catalog.held.lock();
            assert_eq!(held.services.get(&id).map(|service| service.port), Some(port), "acknowledged and not there");
        }
        self.acknowledged.insert(id, port);
    }

    async fn deregister(&mut self) {
        let Some(id) = self.acknowledged.keys().nth(self.rng.below(12) as usize).cloned() else { return };
        let is_connected = !self.cut_off();
        self.local.deregister_service(&id.parse().unwrap()).await.unwrap();
        self.acknowledged.remove(&id);
        if is_connected {
            self.gone.insert(id);
        }
    }

    async fn report(&self) {
        let Some(id) = self.acknowledged.keys().nth(self.rng.below(12) as usize) else { return };
        let status = [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical][self.rng.below(3) as usize];
        self.local.set_ttl(&format!("{id}-beat").parse().unwrap(), status, "").await.unwrap();
    }

    fn crash(&mut self) {
        self.tasks.cancel();
        self.fs.crash(Crash::DropUnsynced);
        (self.local, self.tasks) = start(Some(&self.fs), &[]);
        sync_with(&self.local, &self.catalog);
    }

    /// Writes a stray entry into the catalog.
    fn disturb(&self) {
        let mut held = self.catalog.held.lock();
        if let Some(mut service) = held.services.values().next().cloned() {
            service.id = Some("stray".parse().unwrap());
            held.services.insert("stray".into(), service);
        }
        let first = held.checks.keys().next().cloned();
        first.map(|first| held.checks.remove(&first));
    }

    fn never_back(&self) {
        let held = self.catalog.held.lock();
        let back: Vec<&String> = self.gone.iter().filter(|id| held.services.contains_key(*id)).collect();
        assert!(back.is_empty(), "{back:?} were deregistered but are in the catalog");
    }

    async fn equal_after_healing(&self) {
        {
            let mut held = self.catalog.held.lock();
            (held.error, held.responses_to_lose, held.silence) = (None, 0, None);
        }
        tokio::time::sleep(Local::SYNC_INTERVAL).await;
        let held = self.catalog.held.lock();
        let there: BTreeMap<String, u16> =
            held.services.iter().map(|(id, service)| (id.clone(), service.port)).collect();
        assert_eq!(there, self.acknowledged);
        let checks: Vec<String> = self.acknowledged.keys().map(|id| format!("{id}-beat")).collect();
        let there: BTreeSet<&String> = held.checks.keys().collect();
        assert_eq!(there, checks.iter().collect());
        for (id, check) in self.local.checks() {
            assert_eq!(held.checks[id.as_str()].status, check.status, "{id}");
        }
        let ours: Vec<String> = self.local.services().into_keys().map(|id| id.to_string()).collect();
        assert_eq!(ours, self.acknowledged.keys().cloned().collect::<Vec<_>>());
    }
}

async fn an_hour(seed: u64) {
    let mut fixture = Fixture::new(seed);
    let end = Instant::now() + Duration::from_secs(3600);
    let mut next_heal = Instant::now() + Duration::from_secs(300);
    while Instant::now() < end {
        match fixture.rng.below(30) {
            0..8 => fixture.register().await,
            8..13 => fixture.deregister().await,
            13 | 14 => fixture.crash(),
            15 => fixture.catalog.held.lock().error = Some(ApiError::no_leader()),
            16 => fixture.catalog.held.lock().error = Some(ApiError::new(ErrorKind::Unavailable, "no server")),
            17 => fixture.catalog.held.lock().error = None,
            18 => fixture.catalog.held.lock().responses_to_lose = 2,
            19 => fixture.catalog.held.lock().silence = Some(Silence::Requests),
            20 => fixture.catalog.held.lock().silence = Some(Silence::Responses),
            21 | 22 => fixture.catalog.held.lock().silence = None,
            23 => fixture.disturb(),
            _ => fixture.report().await,
        }
        fixture.never_back();
        tokio::time::sleep(Duration::from_millis(fixture.rng.below(10_000))).await;
        fixture.never_back();
        if Instant::now() >= next_heal {
            fixture.equal_after_healing().await;
            next_heal = Instant::now() + Duration::from_secs(300);
        }
    }
    fixture.equal_after_healing().await;
    fixture.tasks.cancel();
}

/// The backoff once kept growing across an outage, so the first failure after recovery cost up to 30 s.
#[tokio::test(start_paused = true)]
async fn backoff_resets_after_reconnect() {
    let (local, _tasks) = start(None, &[serde_json::json!({"Name": "web"})]);
    let (catalog, reconnections) = in_sync(&local);
    catalog.held.lock().error = Some(ApiError::no_leader());
    tokio::time::sleep(2 * Local::SYNC_INTERVAL).await;
    reconnections.send_modify(|count| *count += 1);
    tokio::time::sleep(Duration::from_millis(1)).await;
    catalog.held.lock().error = None;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(catalog.held.lock().services.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn catalog_converges_after_any_fault_and_removals_never_return() {
    let is_full = std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1");
    let seeds =
        std::env::var("LICTOR_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(if is_full { 10 } else { 3 });
    for seed in 1..=seeds {
        println!("seed {seed}");
        an_hour(seed).await;
    }
}
