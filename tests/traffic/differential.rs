//! Sends each generated message directly and through a pair, and compares what the application and the client saw.
//!
//! Requests go to real servers. Responses come from a scripted server and go to curl. A difference fails unless
//! `differential/allowed_differences.txt` lists it. `LICTOR_MESSAGE=SEED` replays one message, or
//! `LICTOR_MESSAGES` from that one on.

mod client;
mod curl;
mod grammar;
mod outcome;
mod timing;

use futures_util::future::join_all;
use lictor_tests::size::setting;
use lictor_tests::sized;

use crate::pair::Pair;
use crate::servers::{DIRECT_SOURCE, Family, Server};
use grammar::{FIRST_PLAIN_SEED, Grammar};
use outcome::{Allowed, Outcome};

/// Seeds that once failed. A change of the fragments gives each another message, and then needs new seeds here.
const PINNED: [u64; 9] = [
    5_089, 26_597, // a request line without a version
    13_654, // `#` in a query
    59_032, // `#` before a query
    57_858, // HTTP/1.0 without `Host`, after an empty line
    59_647, // a half-close within the head
    41_050, // no space before the version
    8_698, 17_008, // an empty line after an interim response
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_see_the_same_requests_through_a_pair() {
    let failures = join_all([Family::Nginx, Family::Node, Family::Gunicorn, Family::Go].map(compare_requests)).await;
    assert_none(&failures.concat());
    println!("summary: {} requests to each of 4 servers, directly and through a pair", seeds().len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_sees_the_same_responses_through_a_pair() {
    let (grammar, allowed) = (Grammar::load("responses.txt"), Allowed::load());
    let server = curl::ScriptedServer::start(grammar.clone()).await;
    let pair = Pair::start(server.address, "http", &[]).await;
    let mut failures = Vec::new();
    for batch in seeds().chunks(100) {
        let outcomes = curl::fetch(server.address, batch).into_iter().zip(curl::fetch(pair.upstream, batch));
        for (&seed, (direct, proxied)) in batch.iter().zip(outcomes) {
            // The first message consists of the defaults.
            assert!(seed > 0 || matches!(direct, Outcome::Accepted(_)), "curl rejects a plain response");
            failures.extend(allowed.reject("curl", seed, &grammar.message(seed), direct.differences(&proxied)));
        }
    }
    assert_none(&failures);
    println!("summary: {} responses to curl, directly and through a pair", seeds().len());
}

async fn compare_requests(family: Family) -> Vec<String> {
    let (grammar, allowed) = (Grammar::load("requests.txt"), Allowed::load());
    let server = Server::start(family).await;
    let pair = Pair::start(server.address, "http", &[]).await;
    let (mut failures, mut accepted) = (Vec::new(), 0);
    for seed in seeds() {
        let message = grammar.message(seed);
        let direct = client::exchange(DIRECT_SOURCE, server.address, &message).await;
        let proxied = client::exchange(DIRECT_SOURCE, pair.upstream, &message).await;
        let mut differences = direct.differences(&proxied);
        if matches!(direct, Outcome::Accepted(_)) {
            accepted += 1;
        } else {
            differences.extend(client::changed_request_line(&message, &proxied));
        }
        differences.extend(server.unidentified_requests().iter().map(|request| format!("unidentified: {request}")));
        failures.extend(allowed.reject(&format!("{family:?}"), seed, &message, differences));
    }
    // A broken server would refuse everything both ways, without a difference.
    assert!(accepted >= seeds().len() / 3, "{family:?} accepted only {accepted} requests");
    println!("{family:?} accepted {accepted} of {} requests", seeds().len());
    failures
}

/// The seeds of this run: the pinned ones, the requested number, and a quarter more of mostly valid messages.
fn seeds() -> Vec<u64> {
    let replayed = setting("LICTOR_MESSAGE");
    let first = replayed.unwrap_or(0);
    let count = setting("LICTOR_MESSAGES").unwrap_or(if replayed.is_some() { 1 } else { sized(400, 5_000) });

    let mut seeds = if replayed.is_some() { Vec::new() } else { PINNED.to_vec() };
    seeds.extend(first..first + count);
    seeds.extend((first..first + count / 4).map(|seed| FIRST_PLAIN_SEED + seed));
    seeds
}

#[track_caller]
fn assert_none(failures: &[String]) {
    let replay = "replay one with `LICTOR_MESSAGE=SEED cargo xtask test traffic`";
    assert!(failures.is_empty(), "{}\n{} differences; {replay}", failures.join("\n"), failures.len());
}
