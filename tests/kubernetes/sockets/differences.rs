//! The one list of what an application may observe differently in the mesh. The manual shows it.

use std::fs;

use serde_json::Value;

use super::{
    calls::{Call, Exchange, Observation},
    policies,
    side::{STRANGER, STRICT},
};
use crate::harness::{Outcome, repository};

const MANUAL_PAGE: &str = "docs/manual/inject.md";
/// The headers that a sidecar may add to a request.
const ADDED_HEADERS: [&str; 4] = ["x-request-id", "x-forwarded-proto", "x-forwarded-client-cert", "user-agent"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Difference {
    Strict,
    Blocked,
    InboundPort,
    Servers,
    OpenConnections,
    MetricsPort,
    Scrape,
    Headers,
    Grace,
}

/// Each with the start of its row in the manual. The twin adapts to `Servers` and `OpenConnections` in its setup.
const ROWS: [(Difference, &str); 9] = [
    (Difference::Strict, "A caller without a sidecar is reset"),
    (Difference::Blocked, "A call that a NetworkPolicy blocks fails after `connect`"),
    (Difference::InboundPort, "A NetworkPolicy that admits port 20000 admits every port"),
    (Difference::Servers, "An egress policy must admit the servers"),
    (Difference::OpenConnections, "A new NetworkPolicy does not stop calls on an open connection"),
    (Difference::MetricsPort, "A scraper needs port 20200"),
    (Difference::Scrape, "A scrape comes from the pod itself"),
    (Difference::Headers, "An HTTP request has more headers"),
    (Difference::Grace, "SIGTERM comes later, and SIGKILL up to 13 s later"),
];

pub(super) fn require_in_manual() -> Outcome {
    let page = fs::read_to_string(repository().join(MANUAL_PAGE)).map_err(|error| error.to_string())?;

    match ROWS.iter().find(|(_, row)| !page.contains(&format!("\n| {row}"))) {
        Some((difference, row)) => Err(format!("{MANUAL_PAGE} lacks the row of {difference:?}: {row}")),
        None => Ok(()),
    }
}

/// Returns the reasons why two observations differ, or else the kind of fault.
pub(super) fn explain(
    call: &Call,
    policies: &[Value],
    meshed: &Observation,
    plain: &Observation,
) -> Result<Vec<Difference>, &'static str> {
    if meshed == plain {
        return Ok(Vec::new());
    }

    let is_scrape = matches!(call.exchange, Exchange::Scrape { .. });
    let is_vacant = call.callee.starts_with("vacant");
    let difference = match (meshed.is_served(), plain.is_served()) {
        (true, true) => return explain_fields(call, meshed, plain),
        _ if is_vacant => return Err("connect"),
        // The scraper dials another port, which a policy may treat differently.
        _ if is_scrape && policies::names_a_port(policies) => Difference::MetricsPort,
        (false, false) if !meshed.has_response() => Difference::Blocked,
        (false, true) if call.caller == STRANGER && call.callee == STRICT && !is_scrape => Difference::Strict,
        (true, false) if call.caller != STRANGER && policies::has_wide_range(policies) => Difference::InboundPort,
        _ => return Err("policy"),
    };
    Ok(vec![difference])
}

/// Compares a call that both servers have seen.
fn explain_fields(call: &Call, meshed: &Observation, plain: &Observation) -> Result<Vec<Difference>, &'static str> {
    let is_scrape = matches!(call.exchange, Exchange::Scrape { .. });
    let keys = meshed.0.keys().chain(plain.0.keys());

    let differences = keys.filter(|key| meshed.get(key) != plain.get(key)).map(|key| match key.as_str() {
        "server.peer" if is_scrape => Ok(Difference::Scrape),
        "server.peer" => Err("address"),
        "server.headers" if has_only_added_headers(meshed.get(key), plain.get(key)) => Ok(Difference::Headers),
        _ if is_scrape => Err("scrape"),
        _ => Err("exchange"),
    });
    differences.collect()
}

fn has_only_added_headers(meshed: &str, plain: &str) -> bool {
    meshed.split(',').filter(|name| !ADDED_HEADERS.contains(name)).eq(plain.split(','))
}
