//! Calls from inside a pod. They run the sample in the application container's network and mount namespaces, so they use
//! the pod's resolver and its redirection rules.

use std::{fmt, fs, time::Duration};

use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, Process},
    images, seconds,
};

/// The phase's deadline ends a load earlier.
const LOAD_LIMIT: Duration = seconds(600);

/// The outcomes of a series of requests, as `sample load` prints them.
#[derive(Default)]
pub(crate) struct Tally {
    /// How often each response body came back.
    pub(crate) responses: Vec<(usize, String)>,
    /// How often each error occurred.
    pub(crate) failures: Vec<(usize, String)>,
    pub(crate) slowest: Duration,
}

/// A command of the sample that runs in the background, with its output in a file.
pub(crate) struct Job {
    pub(crate) name: String,
    node: String,
    running: Background,
    output: String,
    pid_file: String,
}

impl Harness {
    /// The application process of an app's only pod.
    pub(crate) fn process_of(&self, namespace: &str, app: &str) -> Outcome<Process> {
        self.process(&self.pod(namespace, app)?)
    }

    /// Calls `url` once. Returns the response's body; the error holds the status or the connection's error.
    pub(crate) fn get(&self, from: &Process, url: &str, flags: &[&str]) -> Outcome<String> {
        self.sample(from, &[&["get", url], flags].concat()).map(|text| text.trim_end().to_owned())
    }

    /// Waits until `url` returns a body that contains `expected`.
    pub(crate) fn wait_for_response(&self, from: &Process, url: &str, expected: &str) -> Outcome {
        self.eventually(&format!("{expected:?} from {url}"), seconds(20), || {
            let body = self.get(from, url, &[])?;
            if body.contains(expected) { Ok(()) } else { Err(body) }
        })
    }

    /// Waits until a call of `url` fails with an error that contains `expected`.
    pub(crate) fn wait_for_failure(&self, from: &Process, url: &str, expected: &str) -> Outcome {
        self.eventually(&format!("{url} to fail with {expected:?}"), seconds(20), || match self.get(from, url, &[]) {
            Err(error) if error.contains(expected) => Ok(()),
            Ok(output) | Err(output) => Err(output),
        })
    }

    /// Sends `count` requests at 200 per second, each on a new connection.
    pub(crate) fn burst(&self, from: &Process, url: &str, count: usize) -> Outcome<Tally> {
        Tally::parse(&self.sample(from, &["load", url, "--rate", "200", "--count", &count.to_string()])?)
    }

    /// Starts sending `rate` requests per second, `reuse` on each connection.
    pub(crate) fn start_load(&self, name: &str, from: &Process, url: &str, rate: u32, reuse: u32) -> Outcome<Job> {
        self.start_job(name, from, &format!("-m /sample load {url} --rate {rate} --reuse {reuse}"))
    }

    /// Like [`start_load`](Self::start_load), from outside the mesh: in plain text, each request on a new connection.
    pub(crate) fn start_load_from_node(&self, name: &str, url: &str, rate: u32) -> Outcome<Job> {
        let node = Process { node: CONTROL_PLANE_NODE.to_owned(), pid: "1".to_owned() };
        self.start_job(name, &node, &format!("{} load {url} --rate {rate}", images::binary("SAMPLE_BINARY")?))
    }

    /// Starts `nsenter -n` with these further arguments.
    pub(crate) fn start_job(&self, name: &str, from: &Process, arguments: &str) -> Outcome<Job> {
        let (output, pid_file) = (self.write(&format!("{name}.out"), "")?, self.write(&format!("{name}.pid"), "")?);
        let line = format!("echo $$ >{pid_file}; exec nsenter -t {} -n {arguments} >{output} 2>&1", from.pid);
        let running = self.start(&from.node, LOAD_LIMIT, &["sh", "-c", &line])?;
        Ok(Job { name: name.to_owned(), node: from.node.clone(), running, output, pid_file })
    }

    pub(crate) fn sample(&self, from: &Process, arguments: &[&str]) -> Outcome<String> {
        self.run_in_pod(from, seconds(30), &[&["-m", "/sample"], arguments].concat())
    }
}

impl Job {
    pub(crate) fn output(&self) -> Outcome<String> {
        fs::read_to_string(&self.output).map_err(|error| format!("failed to read {}: {error}", self.output))
    }

    /// The requests that a load has sent, as of its last progress line.
    pub(crate) fn sent(&self) -> Outcome<usize> {
        Ok(self.output()?.lines().filter_map(|line| line.strip_prefix("progress ")?.parse().ok()).max().unwrap_or(0))
    }

    /// Waits until a load has sent `count` requests.
    pub(crate) fn wait_for(&self, harness: &Harness, count: usize) -> Outcome {
        harness.eventually(&format!("{count} requests of load {}", self.name), LOAD_LIMIT, || match self.sent()? {
            sent if sent >= count => Ok(()),
            sent => Err(format!("it has sent {sent}: {}", self.output()?)),
        })
    }

    /// Sends SIGTERM and returns the output.
    pub(crate) fn stop(mut self, harness: &Harness) -> Outcome<String> {
        harness.run_on(&self.node, seconds(10), &["sh", "-c", &format!("kill $(cat {})", self.pid_file)])?;
        self.running.finish(seconds(20))?;
        self.output()
    }

    /// Stops a load. Fails if any of its requests failed.
    pub(crate) fn stop_without_loss(self, harness: &Harness) -> Outcome<Tally> {
        let name = self.name.clone();
        let tally = Tally::parse(&self.stop(harness)?)?;
        tally.require_no_failure().map_err(|error| format!("load {name}: {error}"))?;
        Ok(tally)
    }
}

impl Tally {
    pub(crate) fn parse(output: &str) -> Outcome<Self> {
        let slowest = output.lines().find_map(|line| line.strip_prefix("slowest_ms ")?.parse().ok());
        let slowest = Duration::from_millis(slowest.ok_or_else(|| format!("the load printed no result: {output}"))?);
        let entries = |outcome: &str| {
            let entry = |line: &str| {
                let (count, rest) = line.split_once(' ')?;
                Some((count.parse().ok()?, rest.strip_prefix(outcome)?.trim().to_owned()))
            };
            output.lines().filter_map(entry).collect()
        };
        Ok(Self { responses: entries("ok"), failures: entries("failed"), slowest })
    }

    /// The successful requests whose response contains `text`.
    pub(crate) fn count(&self, text: &str) -> usize {
        self.responses.iter().filter(|(_, body)| body.contains(text)).map(|(count, _)| count).sum()
    }

    /// The number of failed requests.
    pub(crate) fn failed(&self) -> usize {
        self.failures.iter().map(|(count, _)| count).sum()
    }

    pub(crate) fn require_no_failure(&self) -> Outcome {
        if self.failures.is_empty() && !self.responses.is_empty() { Ok(()) } else { Err(self.to_string()) }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = self.failed();
        write!(
            out,
            "{failed} of {} requests failed, slowest {} ms",
            failed + self.count(""),
            self.slowest.as_millis()
        )?;
        if failed > 0 {
            write!(out, "; errors {:?}; responses {:?}", self.failures, self.responses)?;
        }
        Ok(())
    }
}
