//! One fresh server of each system: startup time, and memory when empty and with watchers, keys and instances.

use std::time::{Duration, Instant};

use anyhow::bail;

use crate::agents::START_LIMIT;
use crate::compare::results::Sample;
use crate::compare::systems::{Group, System};
use crate::compare::watchers::Watched;
use crate::compare::{Comparison, watchers};
use crate::kind::Kind;
use crate::load;

/// Time for startup or loading to settle.
const REST: Duration = Duration::from_secs(5);
/// Polling interval during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const WATCHERS: usize = 10_000;
const KEYS: u64 = 100_000;
const INSTANCES: u64 = 10_000;

/// Measures the selected rows of this setting.
pub(crate) fn run(comparison: &mut Comparison<'_>) -> anyhow::Result<()> {
    let plan = comparison.plan;
    for _ in 0..plan.rounds {
        for system in plan.systems.iter().copied().filter(|_| plan.has("start")) {
            let (_group, taken) = comparison.start_one(system)?;
            comparison.add("start", system, Sample::of(taken.as_secs_f64()));
        }
    }
    for &system in &plan.systems {
        // A failure only blanks that system's row.
        for row in ["memory-watchers", "memory-keys", "memory-instances"] {
            let measured = match row {
                "memory-watchers" => comparison.empty_and_watchers(system),
                "memory-keys" => comparison.keys(system),
                _ => comparison.instances(system),
            };
            if let Err(error) = measured {
                comparison.say(&format!("{row} of {} failed: {error:#}", system.name()));
                comparison.results.fail(row, system, &error);
            }
        }
    }
    Ok(())
}

impl Comparison<'_> {
    /// Starts one server and returns the time from exec to its first write.
    pub(super) fn start_one(&mut self, system: System) -> anyhow::Result<(Group, Duration)> {
        self.groups += 1;
        let begun = Instant::now();
        let group = Group::launch(self.binaries, system, self.base, self.groups, 1)?;
        let taken = first(begun, || group.write(0, "first"))?;
        Ok((group, taken))
    }

    fn empty_and_watchers(&mut self, system: System) -> anyhow::Result<()> {
        if !self.plan.has("memory-empty") && !self.plan.has("memory-watchers") {
            return Ok(());
        }
        let (group, _) = self.start_one(system)?;
        std::thread::sleep(REST);
        let empty = group.servers[0].memory()?;
        if self.plan.has("memory-empty") {
            self.add("memory-empty", system, Sample::megabytes(empty));
        }
        if self.plan.has("memory-watchers") {
            let (woken, full) = watchers::run(&group, 0, Watched::Key, WATCHERS, || group.servers[0].memory())?;
            let kilobytes_each = |bytes: f64| bytes / 1e3 / WATCHERS as f64;
            let sample = Sample {
                value: kilobytes_each(full.private - empty.private),
                rss: Some(kilobytes_each(full.rss - empty.rss)),
                errors: woken.errors,
                first_error: woken.first_error,
                ..Sample::default()
            };
            self.add("memory-watchers", system, sample);
        }
        Ok(())
    }

    fn keys(&mut self, system: System) -> anyhow::Result<()> {
        if !self.plan.has("memory-keys") && !self.plan.has("restart") {
            return Ok(());
        }
        let (mut group, _) = self.start_one(system)?;
        self.say(&format!("loading {KEYS} keys into {}", system.name()));
        load::fill(system.protocol(), &group.address(0), Kind::PutNew, KEYS, 64)?;
        std::thread::sleep(REST);
        if self.plan.has("memory-keys") {
            self.add("memory-keys", system, Sample::megabytes(group.servers[0].memory()?));
        }
        for _ in 0..if self.plan.has("restart") { self.plan.rounds } else { 0 } {
            group.servers[0].kill()?;
            let begun = Instant::now();
            group.restart(0)?;
            let taken = first(begun, || group.read(0, KEYS - 1))?;
            self.add("restart", system, Sample::of(taken.as_secs_f64()));
        }
        Ok(())
    }

    fn instances(&mut self, system: System) -> anyhow::Result<()> {
        // etcd has no services.
        if !self.plan.has("memory-instances") || system == System::Etcd {
            return Ok(());
        }
        let (group, _) = self.start_one(system)?;
        let kind = Kind::Instance { services: 100, prefix: "many" };
        load::fill(system.protocol(), &group.address(0), kind, INSTANCES, 64)?;
        std::thread::sleep(REST);
        self.add("memory-instances", system, Sample::megabytes(group.servers[0].memory()?));
        Ok(())
    }
}

fn first(begun: Instant, request: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
    loop {
        match request() {
            Ok(()) => return Ok(begun.elapsed()),
            Err(error) if begun.elapsed() > START_LIMIT => bail!("not ready within {START_LIMIT:?}: {error:#}"),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
