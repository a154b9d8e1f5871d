//! The clients that use Consul throughout: writers, a watcher, a DNS client, and contenders for a lock.

use std::{collections::BTreeSet, fs};

use lictor_tests::debian::DIG;
use serde_json::json;

use super::setup::{Addresses, IMAGE, NODE_AGENT};
use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, cache, parse},
    seconds,
};

/// Logs the time and the key of each acknowledged write.
const WRITER: &str = r#"while sleep 0.2; do
    key=writes/$1/$((++count))
    [ "$(request -X PUT -d value "$2/v1/kv/$key")" != true ] || echo "$(now) $key"
done"#;
/// Logs each higher index that a blocking query returns.
const WATCHER: &str = r#"while sleep 0.2; do
    index=$(request -m 60 -o /dev/null -w '%header{x-consul-index}' "$2/v1/kv/writes/?keys&separator=/&index=${seen:-0}") || continue
    [ "$index" -le "${seen:-0}" ] || { seen=$index; echo "$(now) $index"; }
done"#;
/// Believes in its lock for a TTL after its last renewal, whatever it learns meanwhile. Logs that period.
const CONTENDER: &str = r#"while sleep 0.5; do
    began=$(now)
    session=$(request -X PUT -d '{"TTL": "30s", "LockDelay": "1s", "Checks": [], "NodeChecks": []}' "$2/v1/session/create" | grep -oE '[-0-9a-f]{36}') || continue
    if [ "$(request -X PUT "$2/v1/kv/leader?acquire=$session")" != true ]; then
        request -o /dev/null -X PUT "$2/v1/session/destroy/$session"
        continue
    fi
    acquired=$(now); until=$((began + 30000))
    while echo "$acquired $until"; sleep 1; began=$(now); [ "$began" -lt "$until" ]; do
        ! request -o /dev/null -X PUT "$2/v1/session/renew/$session" || until=$((began + 30000))
    done
done"#;
/// A program in a pod, which knows the servers by their name.
const BY_NAME: &str = "count=0; while sleep 0.5; do count=$((count + 1))
    consul kv put writes/$RUN-name/$count value >/dev/null 2>&1 && echo writes/$RUN-name/$count
done";

pub(super) struct Clients<'a> {
    harness: &'a Harness,
    addresses: &'a Addresses,
    run: &'a str,
    processes: Vec<Background>,
}

impl<'a> Clients<'a> {
    /// `run` sets these clients' keys and logs apart from earlier ones.
    pub(super) fn start(
        harness: &'a Harness,
        addresses: &'a Addresses,
        run: &'a str,
        has_locks: bool,
    ) -> Outcome<Self> {
        let mut clients = Self { harness, addresses, run, processes: Vec::new() };
        let ui = addresses.ui.as_str();

        let mut scripts = vec![("service", WRITER, ui), ("agent", WRITER, NODE_AGENT), ("watcher", WATCHER, ui)];
        if has_locks {
            scripts.extend([("lock-1", CONTENDER, ui), ("lock-2", CONTENDER, ui)]);
        }
        for (name, script, host) in scripts {
            let log = harness.write(&format!("{run}-{name}.log"), "")?;
            let script = format!(
                "request() {{ curl -sf -m 2 -H 'X-Consul-Token: {}' \"$@\"; }}; now() {{ date +%s%3N; }}\n\
                 echo $$ >>\"{}\"; exec >\"$0\"\n{script}",
                addresses.token,
                harness.scratch("clients.pid")?.display(),
            );
            let arguments = ["bash", "-c", &script, &log, &format!("{run}-{name}"), &format!("http://{host}")];
            clients.processes.push(harness.start(CONTROL_PLANE_NODE, seconds(3000), &arguments)?);
        }

        let variables =
            [("CONSUL_HTTP_ADDR", "consul-server.consul:8500"), ("CONSUL_HTTP_TOKEN", addresses.token), ("RUN", run)];
        let container = json!({
            "name": "writer", "image": IMAGE, "command": ["/bin/sh", "-c", BY_NAME.replace("$(", "$$(")],
            "env": variables.map(|(name, value)| json!({"name": name, "value": value})),
        });
        let spec = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
        harness.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": run, "namespace": "default"}, "spec": spec}))?;

        clients.are_served()?;
        Ok(clients)
    }

    /// Waits until each writer and the watcher make progress, and DNS has the registered service.
    pub(super) fn are_served(&self) -> Outcome {
        let counts = || -> Outcome<Vec<usize>> {
            let by_name = self.by_name().map_or(0, |writes| writes.len());
            Ok(vec![self.log("service")?.len(), self.log("agent")?.len(), self.log("watcher")?.len(), by_name])
        };

        let before = counts()?;
        self.harness.eventually("every client to be served", seconds(120), || {
            let now = counts()?;
            if now.iter().zip(&before).all(|(now, before)| *now > before + 2) {
                Ok(())
            } else {
                Err(format!("{before:?}, {now:?}"))
            }
        })?;

        let dig = DIG.command(&cache())?;
        let libraries =
            dig.get_envs().filter_map(|(name, value)| Some(format!("{}={}", name.to_str()?, value?.to_str()?)));
        let mut line = Vec::from_iter(["env".to_owned()].into_iter().chain(libraries));
        line.push(dig.get_program().to_string_lossy().into_owned());
        line.extend([
            format!("@{}", self.addresses.dns),
            "+short".into(),
            "+time=1".into(),
            "orders.service.consul".into(),
        ]);

        self.harness.eventually("the service in DNS", seconds(60), || {
            match self.harness.run(seconds(10), &Vec::from_iter(line.iter().map(String::as_str)))? {
                answer if answer.trim() == "192.0.2.7" => Ok(()),
                answer => Err(answer),
            }
        })
    }

    /// The keys of the writes that were acknowledged so far.
    pub(super) fn acknowledged(&self) -> Outcome<BTreeSet<String>> {
        let all = [self.log("service")?, self.log("agent")?, self.by_name()?];
        Ok(all.into_iter().flatten().map(|(_, key)| key).collect())
    }

    /// Those of `keys` that the serving side lacks.
    pub(super) fn missing(&self, keys: &BTreeSet<String>) -> Outcome<BTreeSet<String>> {
        let stored = parse(&self.addresses.call(self.harness, "GET /v1/kv/writes/?keys&consistent", "")?)?;
        let stored = BTreeSet::from_iter(stored.as_array().into_iter().flatten().filter_map(|key| key.as_str()));

        Ok(keys.iter().filter(|key| !stored.contains(key.as_str())).cloned().collect())
    }

    pub(super) fn have_lost_no_write(&self) -> Outcome {
        match self.missing(&self.acknowledged()?)? {
            missing if missing.is_empty() => Ok(()),
            missing => Err(format!("acknowledged writes are lost: {missing:?}")),
        }
    }

    /// The longest time between two acknowledgements, in seconds: at a ClusterIP, at a node's agent, and by name.
    pub(super) fn interruptions(&self) -> Outcome<[f64; 3]> {
        let longest =
            |writes: Vec<(u64, String)>| writes.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap_or(0);
        Ok([self.log("service")?, self.log("agent")?, self.by_name()?].map(|writes| longest(writes) as f64 / 1000.0))
    }

    /// How often the lock was acquired.
    pub(super) fn acquisitions(&self) -> Outcome<usize> {
        let periods = [self.log("lock-1")?, self.log("lock-2")?].concat();
        Ok(BTreeSet::from_iter(periods.into_iter().map(|(acquired, _)| acquired)).len())
    }

    /// Waits for more than `before` acquisitions, and fails if the contenders have ever both believed in the lock.
    pub(super) fn never_shared_the_lock(&self, before: usize) -> Outcome {
        self.harness.eventually("the lock to be taken again", seconds(120), || match self.acquisitions()? {
            count if count > before => Ok(()),
            count => Err(format!("{count} acquisitions")),
        })?;

        let periods = |name| -> Outcome<Vec<(u64, u64)>> {
            Ok(self.log(name)?.into_iter().filter_map(|(from, until)| Some((from, until.parse().ok()?))).collect())
        };
        let others = periods("lock-2")?;
        for one in periods("lock-1")? {
            if let Some(other) = others.iter().find(|other| one.0 < other.1 && other.0 < one.1) {
                return Err(format!("two clients held the lock, during {one:?} and {other:?}"));
            }
        }
        Ok(())
    }

    /// Each line's time in milliseconds, and its rest.
    fn log(&self, name: &str) -> Outcome<Vec<(u64, String)>> {
        let log = fs::read_to_string(self.harness.scratch(&format!("{}-{name}.log", self.run))?);
        let line =
            |line: &str| line.split_once(' ').and_then(|(time, rest)| Some((time.parse().ok()?, rest.to_owned())));

        Ok(log.map_err(|error| error.to_string())?.lines().filter_map(line).collect())
    }

    /// As [`Self::log`], in milliseconds of the day. A test that spans midnight goes on counting.
    fn by_name(&self) -> Outcome<Vec<(u64, String)>> {
        let mut writes: Vec<(u64, String)> = Vec::new();

        for line in self.harness.kubectl(&["logs", "-n", "default", self.run, "--timestamps"])?.lines() {
            let Some((time, key)) = line.split_once(' ') else { continue };
            let parts = time.get(11..).unwrap_or_default().trim_end_matches('Z').split(':');
            let of_day = parts.fold(0.0, |sum, part| sum * 60.0 + part.parse::<f64>().unwrap_or_default());

            let mut time = (of_day * 1000.0) as u64;
            if writes.last().is_some_and(|(last, _)| *last > time) {
                time += 24 * 3600 * 1000;
            }
            writes.push((time, key.to_owned()));
        }
        Ok(writes)
    }
}

impl Drop for Clients<'_> {
    fn drop(&mut self) {
        // The cluster may be gone. Stopping `timeout` does not reach the scripts, which are in the node's namespace.
        let stop = "kill $(cat \"$0\"); rm \"$0\"";
        if let Ok(pids) = self.harness.scratch("clients.pid") {
            let _ = self.harness.run(seconds(10), &["bash", "-c", stop, &pids.display().to_string()]);
        }
        let _ = self.harness.kubectl(&["delete", "-n", "default", "pod", self.run, "--wait=false"]);
    }
}
