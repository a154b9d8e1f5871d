//! The calls of a seed, and what their two ends observe.

use std::collections::BTreeMap;

use lictor_runtime::{Rng, SeededRng};

use super::{
    pick,
    side::{CALLERS, STRANGER, WITNESSES},
};

const CLOSES: [&str; 5] = ["client", "server", "half", "client-reset", "server-reset"];
/// Sizes around a TLS record, and beyond a socket's buffer.
const SIZES: [u32; 5] = [1, 100, 16_384, 16_385, 400_000];
/// Paths that RFC 3986 allows, and that a normalizing proxy changes.
const PATHS: [&str; 7] = ["/", "/a/./b", "/a/../b", "/a//b", "/a%2Fb", "/%7Euser", "/bucket/./report.csv"];
/// What Prometheus sends with and without OpenMetrics.
const ACCEPTS: [&str; 2] =
    ["application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5", "text/plain;version=0.0.4"];

#[derive(Debug)]
pub(super) struct Call {
    pub(super) id: String,
    pub(super) caller: &'static str,
    /// The name of a Service.
    pub(super) callee: String,
    /// Whether the caller dials the pod's address instead.
    pub(super) dials_pod: bool,
    pub(super) exchange: Exchange,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Exchange {
    Stream {
        is_greeted: bool,
        close: &'static str,
        size: u32,
    },
    Request {
        path: &'static str,
    },
    /// At the port and path that the pod's annotations name.
    Scrape {
        accept: &'static str,
        status: u16,
    },
}

/// The fields that the two programs print, as `client.KEY` and `server.KEY`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Observation(pub(super) BTreeMap<String, String>);

impl Call {
    /// Each caller calls each port of each witness, and a Service without a ready pod.
    pub(super) fn generate(seed: u64) -> Vec<Self> {
        let rng = SeededRng::new(seed);
        let stream = |is_greeted| Exchange::Stream { is_greeted, close: pick(&rng, &CLOSES), size: pick(&rng, &SIZES) };
        let request = || Exchange::Request { path: pick(&rng, &PATHS) };
        let mut calls = Vec::new();
        let mut add = |caller, callee: &str, dials_pod, exchange| {
            let id = format!("{seed}-{}-{:x}", calls.len(), std::process::id());
            calls.push(Self { id, caller, callee: callee.to_owned(), dials_pod, exchange });
        };

        for caller in CALLERS {
            for callee in WITNESSES {
                for exchange in [stream(false), stream(true), request()] {
                    add(caller, callee, rng.below(3) == 0, exchange);
                }
            }
            add(caller, &vacant_service(seed), false, pick(&rng, &[stream(false), stream(true), request()]));
        }

        for callee in WITNESSES {
            let scrape = Exchange::Scrape { accept: pick(&rng, &ACCEPTS), status: pick(&rng, &[200, 200, 500, 403]) };
            add(STRANGER, callee, true, scrape);
        }
        calls
    }

    /// The argument of `sample observe`. `scrape_target` is the port and the path of the callee's annotations.
    pub(super) fn argument(&self, host: &str, (scrape_port, scrape_path): (&str, &str)) -> String {
        let id = &self.id;

        match self.exchange {
            Exchange::Stream { is_greeted: false, close, size } => format!("{id} {host}:7000 stream {close} {size}"),
            Exchange::Stream { is_greeted: true, close, size } => format!("{id} {host}:7001 greeting {close} {size}"),
            Exchange::Request { path } => {
                let port = if self.dials_pod { 8080 } else { 80 };
                format!("{id} {host}:{port} http {path}?id={id} */*")
            }
            Exchange::Scrape { accept, status } => {
                format!("{id} {host}:{scrape_port} http {scrape_path}?id={id}&status={status}&module=a%20b {accept}")
            }
        }
    }
}

impl Observation {
    /// Adds the fields of the line of `output` that starts with `id`.
    pub(super) fn read(&mut self, end: &str, id: &str, output: &str) {
        let fields = output.lines().filter_map(|line| line.strip_prefix(id)?.strip_prefix('\t'));

        for (key, value) in fields.flat_map(|line| line.split('\t')).filter_map(|field| field.split_once('=')) {
            self.0.insert(format!("{end}.{key}"), value.to_owned());
        }
    }

    pub(super) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    /// Whether the server has seen the call.
    pub(super) fn is_served(&self) -> bool {
        self.0.contains_key("server.peer")
    }

    /// Whether the client has received something that only the witness sends.
    pub(super) fn has_response(&self) -> bool {
        !self.get("client.intact").is_empty() || !self.get("client.sample").is_empty()
    }
}

pub(super) fn vacant_service(seed: u64) -> String {
    format!("vacant-{seed}")
}
