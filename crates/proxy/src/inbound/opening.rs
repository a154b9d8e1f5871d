//! An accepted connection before its mTLS handshake.

use std::io;

use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::io::socket;
use crate::io::stream::ReadAhead;

/// A connection whose ClientHello may have been read already, by a listener that serves several services.
pub(crate) enum Opening {
    Unread(TcpStream),
    /// The caller has dialled this port of the application, and the pod's rules have redirected it.
    Redirected(TcpStream, u16),
    Read(Box<StartHandshake<ReadAhead>>),
}

impl Opening {
    /// Dropping the connection before it has finished is a failure, which the peer must see as a reset.
    pub(crate) fn new(stream: TcpStream) -> Self {
        socket::reset_on_drop(&stream);
        Self::Unread(stream)
    }

    /// As [`Self::new`], for a connection to the application's port `dialled`.
    pub(super) fn redirected(stream: TcpStream, dialled: u16) -> Self {
        socket::reset_on_drop(&stream);
        Self::Redirected(stream, dialled)
    }

    /// The application's port that the caller has dialled, if it has not dialled the inbound port.
    pub(super) fn dialled_port(&self) -> Option<u16> {
        if let Self::Redirected(_, dialled) = self { Some(*dialled) } else { None }
    }

    /// Waits until the peer has sent something.
    pub(super) async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Unread(stream) | Self::Redirected(stream, _) => stream.readable().await,
            Self::Read(_) => Ok(()),
        }
    }

    /// Reads the ClientHello.
    pub(crate) async fn hello(self) -> io::Result<StartHandshake<ReadAhead>> {
        match self {
            Self::Unread(stream) | Self::Redirected(stream, _) => {
                socket::prepare(&stream)?;
                LazyConfigAcceptor::new(rustls::server::Acceptor::default(), ReadAhead::from(stream)).await
            }
            Self::Read(start) => Ok(*start),
        }
    }
}
