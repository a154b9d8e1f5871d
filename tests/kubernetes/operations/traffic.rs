//! Continuous KV writes through the client Service, and calls from `web` to `api`, each on a new connection.

use std::{collections::BTreeSet, fs};

use super::{Datacenter, WORKLOADS};
use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome},
    seconds,
};

/// Fewer requests than this would prove nothing.
const REQUESTS_MIN: usize = 20;

/// One curl process that sends ten requests a second and logs each result.
struct Load<'a> {
    harness: &'a Harness,
    log: String,
    _process: Background,
}

/// Runs `operation` under traffic. No write and no call may fail, and no write may be lost.
pub(super) fn without_failures(datacenter: Datacenter<'_>, name: &str, operation: impl FnOnce() -> Outcome) -> Outcome {
    let (harness, (url, header)) = (datacenter.0, datacenter.api()?);
    let keys = format!("{url}/v1/kv/{name}/[1-99999]");
    let writes = Load::start(harness, "writes", &["-H", &header, "-X", "PUT", "-d", "x", &keys])?;
    // curl does not send the fragment.
    let web = format!("http://{}:8080/api#[1-99999]", harness.pod(WORKLOADS, "web")?.address);
    let calls = Load::start(harness, "calls", &[&web])?;
    operation()?;
    let (writes, calls) = (writes.finish()?, calls.finish()?);
    let stored = datacenter.request("GET", &format!("/v1/kv/{name}/?keys&consistent"), "")?;
    let stored: BTreeSet<&str> = stored.as_array().into_iter().flatten().filter_map(|key| key.as_str()).collect();
    if let Some(lost) = writes.iter().find(|url| url.split_once("/v1/kv/").is_none_or(|(_, key)| !stored.contains(key)))
    {
        return Err(format!("the acknowledged write {lost} is missing"));
    }
    harness.say(&format!(
        "summary: {name}: {} writes and {} mesh calls, none failed or lost",
        writes.len(),
        calls.len()
    ));
    Ok(())
}

impl<'a> Load<'a> {
    fn start(harness: &'a Harness, name: &str, arguments: &[&str]) -> Outcome<Self> {
        let log = harness.write(&format!("ops-{name}.log"), "")?;
        let script = r#"echo $$ >"$0.pid"; exec "$@" 2>"$0""#;
        let curl = ["sh", "-c", script, &log, "curl", "-s", "--rate", "10/s", "--max-time", "15", "-o", "/dev/null"];
        let report = ["-H", "Connection: close", "-w", "%{stderr}%{http_code} %{url} %{errormsg}\n"];
        let process = harness.start(CONTROL_PLANE_NODE, seconds(900), &[&curl[..], &report, arguments].concat())?;
        Ok(Self { harness, log, _process: process })
    }

    /// Returns the URLs of all requests, which must have succeeded.
    fn finish(self) -> Outcome<Vec<String>> {
        let text = fs::read_to_string(&self.log).map_err(|error| format!("cannot read {}: {error}", self.log))?;
        let lines: Vec<&str> = text.split_inclusive('\n').filter(|line| line.ends_with('\n')).collect();
        let failed: Vec<&str> = lines.iter().copied().filter(|line| !line.starts_with("200 ")).collect();
        if !failed.is_empty() || lines.len() < REQUESTS_MIN {
            return Err(format!(
                "{} of {} requests failed: {:?}",
                failed.len(),
                lines.len(),
                &failed[..failed.len().min(5)]
            ));
        }
        Ok(lines.iter().filter_map(|line| line.split(' ').nth(1)).map(str::to_owned).collect())
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        // Fails only if curl has already exited, or the phase's deadline has passed, which also ends curl.
        let _ = self.harness.run(seconds(5), &["sh", "-c", r#"kill "$(cat "$0.pid")""#, &self.log]);
    }
}
