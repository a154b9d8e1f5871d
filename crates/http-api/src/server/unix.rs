//! The HTTP API on Unix sockets, for local processes. File permissions control access.
//!
//! Invariants
//! - The socket is renamed into place only after its owner and mode are set, so no client can connect earlier.
//! - A socket with a live listener is never replaced; a stale one is.
//! - Each socket serves at most [`CONNECTIONS_MAX`] connections. An excess connection gets a 503 and is closed.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lictor_agent_core::listener_tls::ActiveTls;
use lictor_config::UnixSockets;
use lictor_rpc::limits::fair_queue::Source;
use lictor_runtime::{AcceptFailures, Tasks};
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use super::{ActiveLimits, Answers, Client, ConnectionLimits, refuse, through, too_many};

/// Open connections of one socket.
const CONNECTIONS_MAX: usize = 1024;

/// A Unix socket listener for the HTTP API.
pub struct UnixHttpListener {
    socket: UnixListener,
    path: PathBuf,
    tls: Option<ActiveTls>,
}

impl UnixHttpListener {
    /// Listens at `path`, with the owner and mode that the configuration gives.
    ///
    /// # Errors
    /// Another process is listening on `path`, or the socket cannot be created. The error names the path.
    pub fn bind(path: &Path, settings: &UnixSockets, tls: Option<ActiveTls>) -> io::Result<Self> {
        Self::bound(path, settings, tls).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen for HTTP on unix://{}: {error}", path.display()))
        })
    }

    fn bound(path: &Path, settings: &UnixSockets, tls: Option<ActiveTls>) -> io::Result<Self> {
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process is already listening"));
        }
        let mut fresh = path.as_os_str().to_owned();
        fresh.push(".new");
        let fresh = PathBuf::from(fresh);
        match std::fs::remove_file(&fresh) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = UnixListener::bind(&fresh)?;
        if settings.user.is_some() || settings.group.is_some() {
            std::os::unix::fs::chown(&fresh, settings.user, settings.group)?;
        }
        if let Some(mode) = settings.mode {
            std::fs::set_permissions(&fresh, std::fs::Permissions::from_mode(mode))?;
        }
        std::fs::rename(&fresh, path)?;
        Ok(Self { socket, path: path.to_owned(), tls })
    }
}

impl Drop for UnixHttpListener {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "failed to remove Unix socket");
        }
    }
}

/// Serves `handler` on every socket until `tasks` shut down.
pub fn serve_unix(listeners: Vec<UnixHttpListener>, handler: &Answers, limits: &ActiveLimits, tasks: &Tasks) {
    for listener in listeners {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        tasks.spawn(accept(listener, permits, handler.clone(), Arc::clone(limits), tasks.clone()));
    }
}

async fn accept(
    listener: UnixHttpListener,
    permits: Arc<Semaphore>,
    handler: Answers,
    limits: ActiveLimits,
    tasks: Tasks,
) {
    // Unix socket clients count as localhost.
    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let source = Source::default();
    let mut failures = AcceptFailures::new("an HTTP connection on a Unix socket");
    loop {
        match listener.socket.accept().await {
            Ok((stream, _)) => {
                let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                    let message = format!("this socket serves {CONNECTIONS_MAX} connections at once; try again later");
                    refuse(stream.into_std(), &too_many("503 Service Unavailable", &message));
                    continue;
                };
                let (tls, handler, connection_tasks) = (listener.tls.clone(), handler.clone(), tasks.clone());
                let ConnectionLimits { head_bytes, handshake, .. } = limits();
                let client = Client { address: CLIENT, source: source.clone(), head_bytes };
                tasks.spawn_to_end(async move {
                    let _permit = permit;
                    through(tls, handshake, stream, client, handler, &connection_tasks).await;
                });
            }
            Err(error) => failures.rest(&error).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    use super::*;
    use crate::server::hello;

    #[tokio::test]
    async fn socket_gets_mode_and_replaces_stale_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("http.sock");
        let settings = UnixSockets { mode: Some(0o640), ..UnixSockets::default() };
        // What a killed process leaves behind.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let listener = UnixHttpListener::bind(&path, &settings, None).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        let error = UnixHttpListener::bind(&path, &settings, None).err().unwrap();
        assert!(error.to_string().contains("another process is already listening"), "{error}");
        let tasks = Tasks::new();
        let limits = || ConnectionLimits { per_client: 0, head_bytes: 32 * 1024, handshake: Duration::ZERO };
        let limits: ActiveLimits = Arc::new(limits);
        serve_unix(vec![listener], &hello(), &limits, &tasks);
        let mut stream = UnixStream::connect(&path).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 OK") && response.ends_with("hello"), "{response}");
        assert!(tasks.stop(Duration::from_secs(5)).await);
        assert!(!path.exists(), "the socket was left behind");
    }

    #[tokio::test]
    async fn excess_connection_gets_503() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("http.sock");
        let listener = UnixHttpListener::bind(&path, &UnixSockets::default(), None).unwrap();
        let tasks = Tasks::new();
        let limits = || ConnectionLimits { per_client: 0, head_bytes: 32 * 1024, handshake: Duration::ZERO };
        tasks.spawn(accept(listener, Arc::new(Semaphore::new(1)), hello(), Arc::new(limits), tasks.clone()));
        let _first = UnixStream::connect(&path).await.unwrap();
        let mut response = String::new();
        UnixStream::connect(&path).await.unwrap().read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 503 ") && response.contains("try again later"), "{response}");
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
