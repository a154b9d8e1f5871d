//! The load from which `cargo xtask package` takes its profile of the proxy and of DNS. It measures nothing.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::agents::{Cluster, Process};
use crate::connection::{Protocol, REQUEST_TIMEOUT};
use crate::kind::Kind;
use crate::proxy::SMALL;
use crate::proxy::traffic::{Shape, Target};
use crate::{Common, gateway, load, proxy};

/// The duration of each kind of load.
pub(crate) const DURATION: Duration = Duration::from_secs(3);
/// DNS queries that are sent before their answers are read.
const DNS_BATCH: usize = 32;

pub(crate) fn run(common: &Common) -> anyhow::Result<()> {
    let (lictor, directory) = (common.lictor()?, common.directory()?);
    proxy::train(&lictor, directory.path())?;

    let cluster = Cluster::start(&lictor, directory.path())?;
    gateway::train(&lictor, &cluster)?;
    query_dns(&cluster.servers[cluster.leader()?])
}

/// Sends many requests at once, single ones, one per connection, and large ones.
pub(crate) fn send_requests(target: impl Target) -> anyhow::Result<()> {
    let single = Shape { connections: 1, response_bytes: SMALL, interval: None, reconnects: false };

    for shape in [
        Shape { connections: 64, ..single },
        single,
        Shape { connections: 16, reconnects: true, ..single },
        Shape { response_bytes: 1 << 20, ..single },
    ] {
        let measured = shape.run(target, DURATION)?;
        ensure!(measured.failed == 0 && measured.count() > 0.0, "{} requests of the training failed", measured.failed);
    }
    Ok(())
}

fn query_dns(server: &Process) -> anyhow::Result<()> {
    const TYPES: [u8; 2] = [1, 33];

    load::fill(Protocol::Http, &server.http(), Kind::Instance { services: 1, prefix: "web" }, 10, 1)?;
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    socket.connect((server.address.as_str(), 8600))?;

    // One question for the A or SRV records of the service.
    let question = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0";
    let queries = TYPES.map(|kind| [&question[..], &[0, kind, 0, 1]].concat());

    let begun = Instant::now();
    while begun.elapsed() < DURATION {
        for query in queries.iter().cycle().take(DNS_BATCH) {
            socket.send(query)?;
        }
        for _ in 0..DNS_BATCH {
            let mut response = [0; 4096];
            socket.recv(&mut response)?;
            ensure!(response[6..8] != [0, 0], "a DNS response of the training has no answer");
        }
    }
    Ok(())
}
