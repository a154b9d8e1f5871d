//! The twin: one seeded conversation runs directly and through the sidecar, and both ends must observe the same.

use futures_util::future::join_all;
use lictor_runtime::{Rng, SeededRng};

use super::*;
use crate::io::socket;

const SEEDS: u64 = 200;
const ADDRESS: &str = "192.0.2.1:443";

/// One step of a conversation. The other end waits for its effect before the next step.
#[derive(Clone, Debug)]
enum Step {
    Send { is_client: bool, bytes: Vec<u8> },
    Close { is_client: bool },
    Reset { is_client: bool },
}

/// First messages of real protocols, and the beginnings of some.
fn greetings() -> Vec<Vec<u8>> {
    let others: [&[u8]; 9] = [
        b"\0\0\0\x08\x04\xd2\x16\x2f",
        b"*1\r\n$4\r\nPING\r\n",
        b"PING",
        b"GET key\r\n",
        b"EHLO shop.example\r\n",
        b"SSH-2.0-OpenSSH_9.2\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"\r\n",
        b"\x16\x03",
    ];

    others.map(Vec::from).into_iter().chain([request(API), client_hello(API)]).collect()
}

fn conversation(seed: u64) -> Vec<Step> {
    let rng = SeededRng::new(seed);
    let mut steps = Vec::new();
    if rng.below(4) == 0 {
        steps.push(Step::Send { is_client: false, bytes: b"220 ready\r\n".into() });
    }

    let greetings = greetings();
    let greeting = &greetings[rng.below(greetings.len() as u64) as usize];
    if rng.below(8) > 0 {
        let parts = greeting.chunks(1 + rng.below(2 * greeting.len() as u64) as usize);
        steps.extend(parts.map(|part| Step::Send { is_client: true, bytes: part.into() }));
    }
    if rng.below(3) > 0 {
        steps.push(Step::Send { is_client: false, bytes: vec![1; 1 + rng.below(30_000) as usize] });
        steps.push(Step::Send { is_client: true, bytes: request("other.example.com") });
    }

    let is_client = rng.below(2) == 0;
    match rng.below(3) {
        0 => steps.push(Step::Reset { is_client }),
        _ => steps.extend([Step::Close { is_client }, Step::Close { is_client: !is_client }]),
    }
    steps
}

/// What the other end observes after each step.
async fn converse(client: TcpStream, site: TcpStream, steps: &[Step]) -> Vec<Result<Vec<u8>, io::ErrorKind>> {
    let mut ends = [Some(site), Some(client)];
    let mut observed = Vec::new();

    for step in steps {
        let (Step::Send { is_client, .. } | Step::Close { is_client } | Step::Reset { is_client }) = *step;
        let sender = &mut ends[usize::from(is_client)];
        let mut expected_bytes = 1;
        match step {
            Step::Send { bytes, .. } => {
                expected_bytes = bytes.len() as u64;
                sender.as_mut().unwrap().write_all(bytes).await.unwrap();
            }
            Step::Close { .. } => sender.as_mut().unwrap().shutdown().await.unwrap(),
            Step::Reset { .. } => socket::reset_on_drop(&sender.take().unwrap()),
        }

        let mut received = Vec::new();
        let mut receiver = ends[usize::from(!is_client)].as_mut().unwrap().take(expected_bytes);
        let read = timeout(LIMIT, receiver.read_to_end(&mut received)).await.expect("no step waits for a later one");
        observed.push(read.map(|_| received).map_err(|error| error.kind()));
    }
    observed
}

#[tokio::test]
async fn conversation_is_the_same_unless_a_policy_denies_it() {
    let everything = json!({ "allow": [{ "networks": ["0.0.0.0/0"] }] });

    for spec in [None, Some(json!({ "mode": "Audit" })), Some(everything), Some(allow(API))] {
        let sidecar = Sidecar::new(spec.as_ref());
        sidecar.look_up(API, "192.0.2.1");

        for seed in 0..SEEDS {
            let steps = conversation(seed);
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.set_nodelay(true).unwrap();
            let direct = converse(client, listener.accept().await.unwrap().0, &steps).await;

            let call = sidecar.connect(ADDRESS).await;
            let (site, _) = timeout(LIMIT, call.site.accept()).await.expect("it is dialled at once").unwrap();
            assert!(converse(call.client, site, &steps).await == direct, "seed {seed} under {spec:?}: {steps:?}");
        }
    }
}

/// The design's steps, for one rule. Returns the address that is reached.
fn model(rule: (&str, u16), lookup: &str, stated: &str, port: u16) -> Option<String> {
    let (destination, allowed_port) = rule;
    let matches =
        |name: &str| name == destination || destination.strip_prefix('*').is_some_and(|end| name.ends_with(end));
    let is_resolved = lookup.split(' ').any(matches);

    let address = match () {
        () if port != allowed_port => return None,
        () if destination == "192.0.2.0/30" => "192.0.2.1",
        () if is_resolved && (stated.is_empty() || matches(stated)) => "192.0.2.1",
        () if lookup.is_empty() && matches(stated) => RESOLVED,
        () => return None,
    };
    Some(format!("{address}:{port}"))
}

#[tokio::test]
async fn each_call_agrees_with_the_model_and_audit_mode_predicts_it() {
    let case = async |seed| {
        let rng = SeededRng::new(seed);
        let pick = |choices: &[&'static str]| choices[rng.below(choices.len() as u64) as usize];
        let destination = pick(&[API, API, "*.example.com", "*.example.net", "192.0.2.0/30", "192.0.2.4/30"]);
        let lookup = pick(&["", API, "api.example.com edge.example.net", "example.com", "www.example.org"]);
        let stated = pick(&["", "", API, API, "www.example.com", "www.example.org"]);
        let port = if rng.below(6) == 0 { 80 } else { 443 };
        let greeting = match (stated, rng.below(2)) {
            ("", _) => vec![0; 8],
            (host, 0) => request(host),
            (host, _) => client_hello(host),
        };

        let address = format!("192.0.2.1:{port}");
        let expected = model((destination, 443), lookup, stated, port);
        let field = if destination.contains('/') { "networks" } else { "domainNames" };
        for (mode, reached) in [("Enforce", expected.clone()), ("Audit", Some(address.clone()))] {
            let sidecar =
                Sidecar::new(Some(&json!({ "mode": mode, "allow": [{ field: [destination], "ports": [443] }] })));
            if !lookup.is_empty() {
                sidecar.look_up(lookup, "192.0.2.1");
            }

            let description =
                format!("seed {seed}: {mode} {destination}, lookup {lookup:?}, host {stated:?}, port {port}");
            assert_eq!(sidecar.call(&address, &greeting).await, reached, "{description}");

            // Audit mode flags each call that enforcing would change, and resolves a stated host in a task of its own.
            tokio::task::yield_now().await;
            let (flagged, is_expected) = match (mode, sidecar.counts().into_values()) {
                ("Audit", counts) => (counts.map(|counts| counts.audited).sum::<u64>(), expected != reached),
                (_, counts) => (counts.map(|counts| counts.denied).sum(), expected.is_none()),
            };
            assert_eq!(flagged, u64::from(is_expected), "{description}");
        }
    };

    // In parts, to stay within the usual limit of open files.
    for first in (0..SEEDS).step_by(50) {
        join_all((first..first + 50).map(case)).await;
    }
}
