//! `writer`: writes numbered keys through an agent forever, and prints each acknowledged key.
//!
//! A test can then check that no acknowledged write was lost. A write that gets no response may have been applied, so
//! it is never retried; the writer moves on to the next number.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::http;

/// Backoff after a failed write.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// Where and what to write.
pub(crate) struct Settings {
    pub(crate) agent: SocketAddr,
    pub(crate) token: Option<String>,
    pub(crate) prefix: String,
    pub(crate) writers: usize,
}

/// Starts the writing threads. Lines on standard output:
/// `acknowledged KEY MILLISECONDS-SINCE-START` and `failed KEY MILLISECONDS-SINCE-START REASON`.
pub(crate) fn start(settings: Settings) {
    let (settings, next, begun) = (Arc::new(settings), Arc::new(AtomicU64::new(1)), Instant::now());
    for _ in 0..settings.writers {
        let (settings, next) = (Arc::clone(&settings), Arc::clone(&next));
        thread::spawn(move || write_for_ever(&settings, &next, begun));
    }
}

fn write_for_ever(settings: &Settings, next: &AtomicU64, begun: Instant) {
    let mut connection = None;
    loop {
        let key = format!("{}{:08}", settings.prefix, next.fetch_add(1, Ordering::Relaxed));
        match put(settings, connection.take(), &key) {
            Ok(reusable) => {
                println!("acknowledged {key} {}", begun.elapsed().as_millis());
                connection = Some(reusable);
            }
            Err(error) => {
                println!("failed {key} {} {error}", begun.elapsed().as_millis());
                thread::sleep(WRITE_INTERVAL);
            }
        }
    }
}

/// Writes `key` with itself as the value. Returns the connection for reuse.
fn put(settings: &Settings, connection: Option<TcpStream>, key: &str) -> io::Result<TcpStream> {
    let connection = connection.map_or_else(|| http::connect(settings.agent), Ok)?;
    let token = settings.token.as_deref().map(|token| ("x-consul-token", token));
    let headers: Vec<(&str, &str)> = token.into_iter().collect();
    let response = http::begin(connection, "PUT", &format!("/v1/kv/{key}"), &headers, key.as_bytes())?;
    let status = response.status;
    let (body, connection) = response.into_parts()?;
    let text = String::from_utf8_lossy(&body);
    if status == 200 && text.trim() == "true" {
        return Ok(connection);
    }
    Err(io::Error::other(format!("status {status}: {}", text.trim())))
}
