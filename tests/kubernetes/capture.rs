//! Packet captures on every node, to show that a payload never crosses the pod network in plain text.

use std::fs;

use crate::{
    harness::{Harness, Outcome, Process},
    seconds,
};

/// Sent in bodies; must never be readable between pods.
const MARKER: &str = "marker-3f7b1c52-not-to-be-read-on-the-wire";
/// Markers per body, so that packet boundaries cannot split them all.
const MARKER_COUNT: usize = 400;
/// Sent by UDP, which the mesh does not carry. Finding it shows that the capture sees the caller's plain text, and that
/// every earlier packet is in the file.
const CONTROL: &str = "control-90d1e6aa-sent-in-the-clear";
/// Everything on the pod network except the traffic of the servers and the Kubernetes API.
const FILTER: &str = "net 10.244.0.0/16 and not portrange 8300-8502 and not port 6443";

/// Posts a payload from `caller` to `url`, where it crosses the network `hops` times. Returns the response.
pub(crate) fn post_and_find_no_plain_text(
    harness: &Harness,
    caller: &Process,
    url: &str,
    hops: usize,
) -> Outcome<String> {
    let mut captures = Vec::new();
    for node in harness.node_names() {
        let file = harness.write(&format!("{node}.pcap"), "")?;
        let arguments = format!("tcpdump -i any -s 0 -B 16384 -U --immediate-mode -Z root -w {file} '{FILTER}'");
        let job = harness.start_job(&format!("tcpdump-{node}"), &Process { node, pid: "1".to_owned() }, &arguments)?;
        captures.push((job, file));
    }
    for (job, _) in &captures {
        harness.eventually("tcpdump to start", seconds(15), || {
            job.output().and_then(|text| if text.contains("listening on") { Ok(()) } else { Err(text) })
        })?;
    }
    let payload = MARKER.repeat(MARKER_COUNT);
    let response = harness.get(caller, url, &["--data", &payload])?;

    let (mut captured, mut markers) = (0, 0);
    for (index, (job, file)) in captures.into_iter().enumerate() {
        let send = format!("echo {CONTROL} >/dev/udp/10.244.{index}.1/9");
        let bytes = harness.eventually(&format!("the control datagram in {file}"), seconds(15), || {
            harness.run_in_pod(caller, seconds(5), &["bash", "-c", &send])?;
            let bytes = fs::read(&file).map_err(|error| error.to_string())?;
            if count(&bytes, CONTROL) > 0 { Ok(bytes) } else { Err(format!("{} bytes without it", bytes.len())) }
        })?;
        job.stop(harness)?;
        captured += bytes.len();
        markers += count(&bytes, MARKER);
    }
    let result = format!("{url}: {captured} bytes captured, {markers} markers");
    if markers > 0 || captured < hops * payload.len() {
        return Err(format!("{result}; expected at least {} bytes and no marker", hops * payload.len()));
    }
    harness.log(&format!("summary: {result}"));
    Ok(response)
}

fn count(bytes: &[u8], text: &str) -> usize {
    String::from_utf8_lossy(bytes).matches(text).count()
}
