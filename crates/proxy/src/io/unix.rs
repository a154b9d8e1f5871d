//! Unix sockets between the proxy and its application.
//!
//! A connection is wrapped in a [`TcpStream`]: the system calls are the same, so the data path needs no second
//! transport. TCP options and addresses fail on it, and it cannot be reset.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::net::{TcpStream, UnixListener, UnixSocket, UnixStream};

/// The pause before connecting again to a listener whose backlog is full. Unlike TCP, the kernel does not retry.
const BACKLOG_RETRY: Duration = Duration::from_millis(10);

/// A listening socket, whose file is removed on drop.
pub(crate) struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Listens at `path`, replacing a socket that nothing listens on. Without `mode`, the umask applies.
    pub(crate) fn listen(path: &Path, mode: Option<u32>) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_socket()) && is_stale(path)? {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Before listening, so that nobody connects under the wrong mode.
        mode.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode)))?;
        let inode = fs::symlink_metadata(path)?.ino();
        Ok(Self { listener: socket.listen(super::socket::BACKLOG)?, path: path.into(), inode })
    }

    pub(crate) async fn accept(&self) -> io::Result<TcpStream> {
        wrap(self.listener.accept().await?.0)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Another process may have replaced the file. One that stays is replaced at the next start.
        if fs::symlink_metadata(&self.path).is_ok_and(|it| it.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn is_stale(path: &Path) -> io::Result<bool> {
    let probe = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    Ok(probe.connect(&socket2::SockAddr::unix(path)?).is_err_and(|it| it.kind() == io::ErrorKind::ConnectionRefused))
}

/// Connects within `limit`.
pub(crate) async fn dial(path: &Path, limit: Duration) -> io::Result<TcpStream> {
    let attempts = async {
        loop {
            match UnixStream::connect(path).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => tokio::time::sleep(BACKLOG_RETRY).await,
                connected => return wrap(connected?),
            }
        }
    };
    let connected = tokio::time::timeout(limit, attempts).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    connected.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

fn wrap(stream: UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::io::Stream;
    use crate::testing::LIMIT;

    #[tokio::test]
    async fn stale_socket_is_replaced_carries_bytes_and_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db.sock");
        let stale = UnixSocket::new_stream().unwrap();
        stale.bind(&path).unwrap();
        let file = SocketFile::listen(&path, Some(0o640)).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        let mut client = Stream::from(dial(&path, LIMIT).await.unwrap());
        client.write_all(b"ping").await.unwrap();
        client.shutdown().await.unwrap();
        let mut received = String::new();
        Stream::from(file.accept().await.unwrap()).read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "ping");
        drop(file);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn live_socket_and_regular_file_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let [live, regular] = ["live", "regular"].map(|name| directory.path().join(name));
        let _listening = SocketFile::listen(&live, None).unwrap();
        fs::write(&regular, "data").unwrap();
        for path in [live, regular] {
            assert_eq!(SocketFile::listen(&path, None).err().unwrap().kind(), io::ErrorKind::AddrInUse);
        }
    }
}
