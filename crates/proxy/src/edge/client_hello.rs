//! Reads a ClientHello with rustls, and retains its bytes for a backend that terminates TLS itself.

use std::io;

use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

/// The most bytes that are read, with their record headers. rustls buffers no more.
pub(super) const BYTES_MAX: usize = 64 * 1024 - 1;

/// A complete ClientHello.
pub(super) struct ClientHello {
    accepted: Box<Accepted>,
    server_name: Option<String>,
    /// Everything that was consumed, which may go beyond the message.
    pub(super) bytes: Vec<u8>,
}

/// Why there is no ClientHello.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error("the connection ended before its ClientHello: {0}")]
    Io(#[from] io::Error),
    #[error("the ClientHello is larger than 64 KiB")]
    TooLarge,
    #[error("the ClientHello is invalid: {error}")]
    Invalid { error: rustls::Error, alert: Vec<u8> },
}

/// Reads the ClientHello at the start of `io`.
pub(super) async fn read(io: &mut (impl AsyncBufRead + Unpin)) -> Result<ClientHello, HelloError> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::new());
    while bytes.len() < BYTES_MAX {
        let arrived = io.fill_buf().await?;
        let count = acceptor.read_tls(&mut &arrived[..arrived.len().min(BYTES_MAX - bytes.len())])?;
        if count == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        bytes.extend_from_slice(&arrived[..count]);
        io.consume(count);
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => {
                let server_name = accepted.client_hello().server_name().map(str::to_ascii_lowercase);
                return Ok(ClientHello { accepted: Box::new(accepted), server_name, bytes });
            }
            Err((error, mut pending)) => {
                let mut alert = Vec::new();
                pending.write_all(&mut alert)?;
                return Err(HelloError::Invalid { error, alert });
            }
        }
    }
    Err(HelloError::TooLarge)
}

impl ClientHello {
    /// The SNI, in lower case.
    pub(super) fn server_name(&self) -> Option<&str> {
        self.server_name.as_deref()
    }

    /// The state from which the handshake continues.
    pub(super) fn into_accepted(self) -> Accepted {
        *self.accepted
    }
}

impl HelloError {
    /// The TLS records that explain the error to the client; often none.
    pub(super) fn alert(&self) -> &[u8] {
        match self {
            Self::Invalid { alert, .. } => alert,
            Self::Io(_) | Self::TooLarge => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use lictor_fuzz::{Target, outcome};
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::io::BufReader;

    use super::*;

    /// A ClientHello with about `padding` more bytes, in records of at most `record_size`.
    fn hello(name: &str, padding: usize, record_size: Option<usize>) -> Vec<u8> {
        let builder = ClientConfig::builder_with_provider(lictor_identity::material::provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let mut config = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        (config.alpn_protocols, config.max_fragment_size) = (vec![vec![b'a'; 249]; padding / 250], record_size);
        let mut client = ClientConnection::new(Arc::new(config), name.to_owned().try_into().unwrap()).unwrap();
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        bytes
    }

    /// Reads `bytes` as they arrive in pieces of `size`.
    fn read_in_pieces(bytes: &[u8], size: usize) -> Result<ClientHello, HelloError> {
        tokio::task::unconstrained(read(&mut BufReader::with_capacity(size, bytes))).now_or_never().unwrap()
    }

    #[test]
    fn name_and_bytes_survive_any_fragmentation() {
        for (padding, record_size, piece) in [(0, None, 1), (0, Some(32), 7), (50_000, None, 100_000)] {
            let bytes = hello("Shop.Example", padding, record_size);
            let read = read_in_pieces(&bytes, piece).unwrap();
            assert_eq!(read.server_name(), Some("shop.example"));
            assert!(read.bytes == bytes, "{padding} bytes of padding in pieces of {piece}");
        }
        assert_eq!(read_in_pieces(&hello("127.0.0.1", 0, None), 512).unwrap().server_name(), None);
    }

    #[test]
    fn oversized_truncated_and_plain_input_is_refused() {
        let error = |bytes: &[u8]| read_in_pieces(bytes, 4096).err().unwrap();
        assert!(matches!(error(&hello("a.example", 60_000, Some(32))), HelloError::TooLarge));
        assert!(matches!(error(&hello("a.example", 0, None)[..100]), HelloError::Io(_)));
        assert!(matches!(error(b"GET / HTTP/1.1\r\n\r\n"), HelloError::Invalid { .. }));
    }

    /// A backend must receive exactly what the client has sent.
    #[test]
    fn fuzz_retained_bytes_are_a_prefix_of_the_input() {
        let seeds = vec![hello("a.example", 0, None), hello("b.example", 250, Some(64))];
        let words: &[&[u8]] = &[b"\x16\x03\x01", b"\x00\x00", b"\xff\xff", b"\x14\x03\x03\x00\x01\x01", b"."];
        Target { name: "client-hello", seeds, words, cases: 2000 }.run(|bytes| match read_in_pieces(bytes, 700) {
            Ok(read) => {
                assert!(bytes.starts_with(&read.bytes) && read.bytes.len() <= BYTES_MAX);
                assert_eq!(read_in_pieces(&read.bytes, 4096).unwrap().server_name(), read.server_name());
                outcome(read.server_name().map(str::len))
            }
            Err(error) => outcome((std::mem::discriminant(&error), error.alert())),
        });
    }
}
