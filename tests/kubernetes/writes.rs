//! Continuous requests from the control plane's node, each on a new connection, and the check that no acknowledged KV
//! write is lost.

use std::{collections::BTreeSet, fmt, fs};

use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, Response, parse},
    seconds,
};

/// Successful requests before an operation begins, and again after it has ended.
const REQUESTS_MIN: usize = 10;

/// One curl process that sends ten requests a second and logs each result.
pub(crate) struct Load<'a> {
    harness: &'a Harness,
    log: String,
    _process: Background,
}

/// The results of a [`Load`].
pub(crate) struct Results {
    /// The URLs that returned 200.
    succeeded: Vec<String>,
    /// curl's report of each other request.
    failed: Vec<String>,
}

/// A [`Load`] that writes a new key with each request.
pub(crate) struct Writes<'a> {
    load: Load<'a>,
    url: String,
    prefix: String,
    flags: Vec<String>,
}

impl<'a> Load<'a> {
    /// Starts curl with `arguments`, whose URL has a range, and waits for its first successes.
    pub(crate) fn start(harness: &'a Harness, name: &str, arguments: &[&str]) -> Outcome<Self> {
        let log = harness.write(&format!("load-{name}.log"), "")?;
        let script = r#"echo $$ >"$0.pid"; exec "$@" 2>"$0""#;
        let curl = ["sh", "-c", script, &log, "curl", "-s", "--rate", "10/s", "--max-time", "15", "-o", "/dev/null"];
        let report = ["-H", "Connection: close", "-w", "%{stderr}%{http_code} %{url} %{errormsg}\n"];
        let process = harness.start(CONTROL_PLANE_NODE, seconds(900), &[&curl[..], &report, arguments].concat())?;
        let load = Self { harness, log, _process: process };
        load.wait_for_more()?;
        Ok(load)
    }

    /// Waits for further successes, and returns all results so far.
    pub(crate) fn wait_for_more(&self) -> Outcome<Results> {
        let expected = self.results()?.succeeded.len() + REQUESTS_MIN;
        self.harness.eventually(&format!("{expected} successes in {}", self.log), seconds(120), || {
            let results = self.results()?;
            if results.succeeded.len() >= expected {
                return Ok(results);
            }
            Err(format!("{results}; the last failure is {:?}", results.failed.last()))
        })
    }

    fn results(&self) -> Outcome<Results> {
        let text = fs::read_to_string(&self.log).map_err(|error| format!("cannot read {}: {error}", self.log))?;
        let mut results = Results { succeeded: Vec::new(), failed: Vec::new() };
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            match line.strip_prefix("200 ") {
                Some(url) => results.succeeded.push(url.split(' ').next().unwrap_or_default().to_owned()),
                None => results.failed.push(line.trim().to_owned()),
            }
        }
        Ok(results)
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        // Fails only if curl has already exited, or the phase's deadline has passed, which also ends curl.
        let _ = self.harness.run(seconds(5), &["sh", "-c", r#"kill "$(cat "$0.pid")""#, &self.log]);
    }
}

impl Results {
    pub(crate) fn without_failures(self) -> Outcome<Self> {
        if self.failed.is_empty() {
            return Ok(self);
        }
        Err(format!("{self}: {:?}", &self.failed[..self.failed.len().min(5)]))
    }
}

impl fmt::Display for Results {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} succeeded, {} failed", self.succeeded.len(), self.failed.len())
    }
}

impl<'a> Writes<'a> {
    /// Starts writing to the API at `url`. `flags` give curl the token and the CA.
    pub(crate) fn start(harness: &'a Harness, name: &str, url: &str, flags: &[&str]) -> Outcome<Self> {
        // The keys of an earlier run on a kept cluster must not hide a loss.
        let prefix = format!("{name}-{}/", std::process::id());
        let keys = format!("{url}/v1/kv/{prefix}[1-99999]");
        let load = Load::start(harness, "writes", &[flags, &["-X", "PUT", "-d", "x", &keys]].concat())?;
        Ok(Self { load, url: url.to_owned(), prefix, flags: flags.iter().map(|flag| (*flag).to_owned()).collect() })
    }

    /// Waits until further writes are acknowledged.
    pub(crate) fn wait_for_more(&self) -> Outcome {
        self.load.wait_for_more().map(drop)
    }

    /// Waits for further writes, then checks that the leader has every acknowledged one, and that each of `servers`,
    /// given by pod address, gets them too.
    pub(crate) fn finish(self, servers: &[String]) -> Outcome<Results> {
        let (harness, results) = (self.load.harness, self.load.wait_for_more()?);
        let stored = harness.eventually("a consistent read", seconds(30), || self.keys("consistent", &[]))?;
        all_stored(&results, &stored)?;
        for address in servers {
            harness.eventually(&format!("the server at {address} to catch up"), seconds(60), || {
                all_stored(&results, &self.keys("stale", &["--connect-to", &format!("::{address}:")])?)
            })?;
        }
        Ok(results)
    }

    fn keys(&self, consistency: &str, more: &[&str]) -> Outcome<BTreeSet<String>> {
        let url = format!("{}/v1/kv/{}?keys&{consistency}", self.url, self.prefix);
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        match self.load.harness.curl(&[&flags[..], more, &[&url]].concat())? {
            Response { status: 200, body } => serde_json::from_value(parse(&body)?).map_err(|error| error.to_string()),
            Response { status, body } => Err(format!("GET {url}: status {status}: {body}")),
        }
    }
}

fn all_stored(results: &Results, stored: &BTreeSet<String>) -> Outcome {
    let is_lost = |url: &&String| url.split_once("/v1/kv/").is_none_or(|(_, key)| !stored.contains(key));
    let lost: Vec<&String> = results.succeeded.iter().filter(is_lost).collect();
    lost.first().map_or(Ok(()), |first| Err(format!("{} acknowledged writes are missing, first {first}", lost.len())))
}
