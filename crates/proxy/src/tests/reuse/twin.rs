//! Random bytes, half-closes and resets, directly and over reused mTLS connections. Both applications must see the same.

use std::net::SocketAddr;

use lictor_runtime::{Rng, SeededRng};

use super::*;
use crate::io::socket::reset_on_drop;

const ROUNDS: usize = 25;
const AT_ONCE: usize = 3;
/// Around a frame's header, a TLS record, a read buffer and the limit for reuse.
const SIZES: [u64; 8] = [1, 4, 5, 600, 4096, 16_384, 66_000, 300_000];

/// One connection, at the client and at the server.
struct Ends {
    streams: [TcpStream; 2],
    has_ended: [bool; 2],
    sent: [usize; 2],
}

/// What an application has seen after the other's step.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    /// Whether the bytes are those that were sent.
    Bytes(usize, bool),
    /// The same, followed by EOF.
    End(usize, bool),
    Error(std::io::ErrorKind),
    WriteFails,
}

impl Ends {
    /// Makes `side` send `bytes`, and with `is_last` close its direction right behind them.
    async fn send(&mut self, side: usize, bytes: &[u8], is_last: bool) -> Seen {
        let [sender, receiver] = self.streams.get_disjoint_mut([side, 1 - side]).unwrap();
        let sending = async {
            sender.write_all(bytes).await?;
            if is_last { sender.shutdown().await } else { Ok(()) }
        };
        let mut received = Vec::new();
        let mut limited = receiver.take(if is_last { u64::MAX } else { bytes.len() as u64 });

        self.has_ended[side] = is_last;
        self.sent[side] += bytes.len();
        match tokio::try_join!(sending, limited.read_to_end(&mut received)) {
            Ok(_) if is_last => Seen::End(received.len(), received == bytes),
            Ok(_) => Seen::Bytes(received.len(), received == bytes),
            Err(error) => Seen::Error(error.kind()),
        }
    }

    async fn reset(mut self, side: usize) -> Seen {
        self.streams.swap(0, side);
        let [resetting, mut other] = self.streams;
        reset_on_drop(&resetting);
        drop(resetting);

        // After EOF only a write shows the reset.
        if self.has_ended[side] {
            while other.write_all(b"more").await.is_ok() {
                sleep(Duration::from_millis(1)).await;
            }
            return Seen::WriteFails;
        }
        other.read(&mut [0]).await.map_or_else(|error| Seen::Error(error.kind()), |count| Seen::End(count, false))
    }
}

/// Runs the steps of `seed` between `address` and `server`, on several connections at once. Also returns how many
/// connections have ended so that another can follow.
async fn run(seed: u64, address: SocketAddr, server: &TcpListener) -> (Vec<Seen>, u64) {
    let rng = SeededRng::new(seed);
    let below = |limit: usize| rng.below(limit as u64) as usize;
    let mut seen = Vec::new();
    let mut reusable = 0;

    for _ in 0..ROUNDS {
        let mut open = Vec::new();
        for _ in 0..=below(AT_ONCE) {
            let streams = [TcpStream::connect(address).await.unwrap(), server.accept().await.unwrap().0];
            open.push(Ends { streams, has_ended: [false; 2], sent: [0; 2] });
        }

        while !open.is_empty() {
            let mut ends = open.swap_remove(below(open.len()));
            let side = below(2);
            let is_last = below(3) == 0;
            let mut bytes = vec![0; rng.below(SIZES[below(SIZES.len())]) as usize + usize::from(!is_last)];
            rng.fill(&mut bytes);

            if below(20) == 0 {
                seen.push(ends.reset(side).await);
                continue;
            }
            if !ends.has_ended[side] {
                seen.push(ends.send(side, &bytes, is_last).await);
            }
            if ends.has_ended != [true; 2] {
                open.push(ends);
            } else if ends.sent[0] <= 64 * 1024 {
                reusable += 1;
            }
        }
    }
    (seen, reusable)
}

#[tokio::test]
async fn applications_see_what_they_would_see_directly() {
    let seeds = if std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1") { 200 } else { 8 };

    for seed in 0..seeds {
        with_tasks(|tasks| async move {
            let (ca, server) = (mesh_ca(), TcpListener::bind("127.0.0.1:0").await.unwrap());
            let address = server.local_addr().unwrap();
            let web = Web::open(&Application::at(address), &tasks, certificate(&ca, "web"), from_api());
            let api = Caller::start(&tasks, certificate(&ca, "api"), &[web.address]);

            let direct = run(seed, address, &server).await;
            let proxied = timeout(3 * LIMIT, run(seed, api.local, &server)).await;

            assert_eq!(proxied.as_ref(), Ok(&direct), "seed {seed}");
            let connections = api.counters.carried.load(Ordering::Relaxed);
            // The last ones, and those that a new connection has just missed, are not reused.
            let reused = connections - handshakes(&api.counters);
            assert!(reused * 2 >= direct.1, "seed {seed} has reused only {reused} of {}", direct.1);
        })
        .await;
    }
}
