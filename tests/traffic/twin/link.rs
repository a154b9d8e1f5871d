//! A long or narrow link. It relays TCP, so it delays the windows of HTTP/2 but not those of TCP itself.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::process::free_address;

const CHUNK: usize = 16 * 1024;
/// The chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 1024;
/// 20 Mbit/s.
const NARROW_BYTE_TIME: Duration = Duration::from_nanos(400);
const DOWNSTREAM: usize = 1;

#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) round_trip: Duration,
    pub(super) is_narrow: bool,
}

impl Shape {
    pub(super) const fn wide(round_trip_ms: u64) -> Self {
        Self { round_trip: Duration::from_millis(round_trip_ms), is_narrow: false }
    }
}

pub(super) struct Link {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<State>>,
    _listener: JoinSet<()>,
}

struct State {
    /// When each direction has sent what it has queued.
    free_at: [Instant; 2],
    /// The bytes that the server has sent since it last received any.
    flight: usize,
    largest_flight: usize,
}

impl Link {
    pub(super) fn open(server: SocketAddr, shape: Shape) -> Self {
        let address = free_address();
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(address).expect("the link's address is free");
        let listener = socket.listen(4096).expect("the socket listens");

        let state = Arc::new(Mutex::new(State { free_at: [Instant::now(); 2], flight: 0, largest_flight: 0 }));
        let shared = Arc::clone(&state);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, server, shape, Arc::clone(&shared)));
            }
        });

        Self { address, state, _listener: tasks }
    }

    /// The most bytes that the server has sent within one round trip, since the last call.
    pub(super) fn take_largest_flight(&self) -> usize {
        std::mem::take(&mut self.state.lock().largest_flight)
    }
}

async fn relay(mut client: TcpStream, server: SocketAddr, shape: Shape, state: Arc<Mutex<State>>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let upstream = copy(from_client, to_server, 0, shape, &state);
    tokio::try_join!(upstream, copy(from_server, to_client, DOWNSTREAM, shape, &state)).map(drop)
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    direction: usize,
    shape: Shape,
    state: &Mutex<State>,
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(if shape.round_trip.is_zero() { 4 } else { CHUNKS_MAX });

    let sending = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK);
            if from.read_buf(&mut chunk).await? == 0 {
                return Ok(());
            }

            let sent = state.lock().send(direction, chunk.len(), shape);
            wait_until(sent).await;
            sender.send((sent + shape.round_trip / 2, chunk)).await.map_err(io::Error::other)?;
        }
    };
    let delivering = async {
        while let Some((arrival, chunk)) = in_flight.recv().await {
            wait_until(arrival).await;
            if direction != DOWNSTREAM {
                state.lock().flight = 0;
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(sending, delivering).map(drop)
}

/// A timer would round a time that has just passed up to the next millisecond.
async fn wait_until(time: Instant) {
    if time > Instant::now() {
        sleep_until(time).await;
    }
}

impl State {
    /// Returns when the link has sent these bytes.
    fn send(&mut self, direction: usize, bytes: usize, shape: Shape) -> Instant {
        if direction == DOWNSTREAM {
            self.flight += bytes;
            self.largest_flight = self.largest_flight.max(self.flight);
        }

        let time = if shape.is_narrow { NARROW_BYTE_TIME * bytes as u32 } else { Duration::ZERO };
        self.free_at[direction] = self.free_at[direction].max(Instant::now()) + time;
        self.free_at[direction]
    }
}
