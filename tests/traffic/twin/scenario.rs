//! Draws a load, its programs and its path from a seed.

use std::time::Duration;

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::released::Release;

use super::link::Shape;
use super::programs::Program;

/// In milliseconds. It outlasts a seed.
const FOREVER: usize = 600_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) protocol: &'static str,
    pub(super) client: Program,
    pub(super) server: Program,
    pub(super) path: Path,
    pub(super) link: Shape,
    pub(super) load: Load,
    /// Another client, whose calls never finish.
    pub(super) neighbour: Option<Load>,
    /// An earlier release, and the services whose sidecars are of it.
    pub(super) released: Option<(Release, &'static [&'static str])>,
    /// `http2_stream_window_kb` of `proxy-defaults`.
    pub(super) fixed_window_kb: Option<u32>,
    /// How often the load runs, each time through new proxies, and so on new connections.
    pub(super) meshes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Path {
    /// The link is between two sidecars.
    Sidecars,
    /// The link is between the client and an ingress gateway.
    Gateway,
    /// The link is before the mesh gateway of a peer.
    Peering,
}

/// The arguments that `go/main.go` describes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) rounds: usize,
    pub(super) calls: usize,
    pub(super) upload: usize,
    pub(super) download: usize,
    pub(super) hold_ms: usize,
    pub(super) pause_ms: usize,
    pub(super) warm_ups: usize,
}

impl Load {
    pub(super) const SMALL: Self =
        Self { rounds: 1, calls: 1, upload: 100, download: 100, hold_ms: 0, pause_ms: 0, warm_ups: 0 };
    pub(super) const UNREAD_UPLOADS: Self = Self { calls: 6, upload: 4_000_000, hold_ms: FOREVER, ..Self::SMALL };
    pub(super) const UNREAD_DOWNLOADS: Self =
        Self { calls: 40, download: 20_000_000, pause_ms: FOREVER, ..Self::SMALL };

    /// The bytes of all its bodies.
    pub(super) fn bytes(self) -> usize {
        (self.rounds * self.calls + self.warm_ups) * (self.upload + self.download)
    }
}

fn pick<T: Copy>(rng: &SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Scenario {
    /// One small call of grpc-go through two sidecars, over a short link.
    pub(super) const PLAIN: Self = Self {
        protocol: "grpc",
        client: Program::Go,
        server: Program::Go,
        path: Path::Sidecars,
        link: Shape::wide(0),
        load: Load::SMALL,
        neighbour: None,
        released: None,
        fixed_window_kb: None,
        meshes: 1,
    };

    pub(super) fn draw(seed: u64) -> Self {
        let rng = &SeededRng::new(seed);
        let protocol = pick(rng, &["tcp", "http", "http2", "http2", "grpc", "grpc"]);
        let programs = if protocol.starts_with("http") { &[Program::Go, Program::Node][..] } else { &[Program::Go] };
        let [client, server] = [(); 2].map(|()| pick(rng, programs));
        let round_trip = Duration::from_millis(pick(rng, &[0, 0, 30, 300]));
        let link = Shape { round_trip, is_narrow: rng.below(4) == 0 };

        // What the direct twin moves in a few seconds. Node's HTTP/2 has a window of 64 KiB.
        let has_small_window = protocol == "http2" && [client, server].contains(&Program::Node);
        let volume = match round_trip.as_millis() {
            300 if has_small_window => 500_000,
            30 if has_small_window => 4_000_000,
            _ if link.is_narrow => 4_000_000,
            300 => 10_000_000,
            30 => 50_000_000,
            _ => 500_000_000,
        };
        let calls = pick(rng, &[1, 16, 100, 500, 500]);
        let size = pick(rng, &[20_000, 1_000_000, 1_000_000, 4_000_000]).min(volume / calls);
        let (upload, download) = pick(rng, &[(100, size), (100, size), (size, 100), (size / 2, size / 2)]);
        let hold_ms = pick(rng, &[0, 0, 1000]);
        let load = Load { calls, upload, download, hold_ms, pause_ms: pick(rng, &[0, 0, 50]), ..Load::SMALL };

        // On a narrow link, a neighbour would take the bandwidth of both twins.
        let neighbour = pick(rng, &[None, None, Some(Load::UNREAD_UPLOADS), Some(Load::UNREAD_DOWNLOADS)]);
        let neighbour = neighbour.filter(|_| !link.is_narrow);
        let path = pick(rng, &[Path::Sidecars, Path::Sidecars, Path::Gateway, Path::Peering]);
        Self { protocol, client, server, path, link, load, neighbour, ..Self::PLAIN }
    }
}
