//! Reads a ClientHello, and of it only the name: a backend that terminates TLS itself decides on the rest.

use std::io;

use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::io::client_hello::{CLIENT_HELLO, HANDSHAKE, hostname, server_name, vector};

/// The most bytes that are read, with their record headers. rustls buffers no more.
pub(super) const BYTES_MAX: usize = 64 * 1024 - 1;
/// The TLS record of the fatal alert `decode_error`.
const DECODE_ERROR: [u8; 7] = [21, 3, 3, 0, 2, 2, 50];

/// A complete ClientHello.
#[derive(Clone)]
pub(super) struct ClientHello {
    server_name: Option<String>,
    /// Its records, as they were consumed.
    pub(super) bytes: Vec<u8>,
}

/// Why there is no ClientHello.
#[derive(Debug, thiserror::Error)]
pub(super) enum HelloError {
    #[error("the connection ended before its ClientHello: {0}")]
    Io(#[from] io::Error),
    #[error("the ClientHello is larger than 64 KiB")]
    TooLarge,
    #[error("the connection does not begin with a ClientHello that has at most one valid name")]
    Malformed,
    #[error("the ClientHello is not supported: {error}")]
    Unsupported { error: rustls::Error, alert: Vec<u8> },
}

/// Reads the ClientHello at the start of `io`.
pub(super) async fn read(io: &mut (impl AsyncRead + Unpin)) -> Result<ClientHello, HelloError> {
    let mut bytes = Vec::new();
    let mut message = Vec::new();
    loop {
        let mut header = [0; 5];
        io.read_exact(&mut header).await?;
        let [HANDSHAKE, 3, _, high, low] = header else { return Err(HelloError::Malformed) };
        let length = u16::from_be_bytes([high, low]);
        bytes.extend(header);
        let start = bytes.len();
        if start + usize::from(length) > BYTES_MAX {
            return Err(HelloError::TooLarge);
        }
        // The buffer grows with the bytes that arrive, and not with the length that a client claims.
        if io.take(length.into()).read_to_end(&mut bytes).await? < length.into() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        message.extend(&bytes[start..]);
        let Some((&CLIENT_HELLO, mut rest)) = message.split_first() else { return Err(HelloError::Malformed) };
        if let Some(body) = vector(&mut rest, 3) {
            let name = server_name(body).and_then(hostname).ok_or(HelloError::Malformed)?;
            return Ok(ClientHello { server_name: Some(name).filter(|it| !it.is_empty()), bytes });
        }
    }
}

impl ClientHello {
    /// The SNI, in lower case.
    pub(super) fn server_name(&self) -> Option<&str> {
        self.server_name.as_deref()
    }

    /// The state from which rustls continues the handshake.
    pub(super) fn accept(self) -> Result<Accepted, HelloError> {
        let mut acceptor = Acceptor::default();
        let mut rest = &self.bytes[..];
        while acceptor.read_tls(&mut rest)? > 0 {
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => return Ok(accepted),
                Err((error, mut pending)) => {
                    let mut alert = Vec::new();
                    pending.write_all(&mut alert)?;
                    return Err(HelloError::Unsupported { error, alert });
                }
            }
        }
        Err(HelloError::Malformed)
    }
}

impl HelloError {
    /// The TLS records that explain the error to the client; often none.
    pub(super) fn alert(&self) -> &[u8] {
        match self {
            Self::Unsupported { alert, .. } => alert,
            Self::Malformed => &DECODE_ERROR,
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
    use crate::testing::{certificate, mesh_ca, spiffe_id};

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
            assert!(read.accept().is_ok());
        }
        assert_eq!(read_in_pieces(&hello("127.0.0.1", 0, None), 512).unwrap().server_name(), None);
    }

    #[test]
    fn post_quantum_hello_of_a_sidecar_is_read_in_pieces() {
        let (tls, web) = (lictor_identity::Tls::new(Arc::new(lictor_runtime::SystemClock)), spiffe_id("web"));
        let config = tls.mesh_client(&certificate(&mesh_ca(), "api"), &web).unwrap();
        let name = lictor_identity::mesh_server_name(&web).unwrap();
        let mut bytes = Vec::new();
        ClientConnection::new(config, name.clone()).unwrap().write_tls(&mut bytes).unwrap();
        assert!(bytes.len() > 1216, "it has the share of X25519MLKEM768");

        for piece in [1, 536, 1220] {
            let read = read_in_pieces(&bytes, piece).unwrap();
            assert_eq!(read.server_name(), Some(&*name.to_str()));
            assert!(read.accept().is_ok());
        }
    }

    #[test]
    fn oversized_truncated_and_plain_input_is_refused() {
        let error = |bytes: &[u8]| read_in_pieces(bytes, 4096).err().unwrap();
        assert!(matches!(error(&hello("a.example", 60_000, Some(32))), HelloError::TooLarge));
        assert!(matches!(error(&hello("a.example", 0, None)[..100]), HelloError::Io(_)));
        assert!(matches!(error(b"GET / HTTP/1.1\r\n\r\n"), HelloError::Malformed));
    }

    /// A backend must receive exactly what the client has sent.
    #[test]
    fn fuzz_retained_bytes_are_a_prefix_of_the_input() {
        // The seeds are in the corpus: a new ClientHello has random bytes, and its extensions in a random order.
        let seeds = Vec::new();
        let words: &[&[u8]] = &[b"\x16\x03\x01", b"\x00\x00", b"\xff\xff", b"\x14\x03\x03\x00\x01\x01", b"."];
        Target { name: "client-hello", seeds, words, cases: 2000 }.run(|bytes| match read_in_pieces(bytes, 700) {
            Ok(read) => {
                assert!(bytes.starts_with(&read.bytes) && read.bytes.len() <= BYTES_MAX);
                assert_eq!(read_in_pieces(&read.bytes, 4096).unwrap().server_name(), read.server_name());
                // rustls drops a trailing dot here; listeners and routes drop it when they match the name.
                let name = read.server_name().map(|it| it.strip_suffix('.').unwrap_or(it).to_owned());
                let of_rustls =
                    read.accept().ok().and_then(|it| it.client_hello().server_name().map(str::to_ascii_lowercase));
                assert!(of_rustls.is_none() || of_rustls == name, "{of_rustls:?} is read as {name:?}");
                outcome(name.map(|it| it.len()))
            }
            Err(error) => outcome((std::mem::discriminant(&error), error.alert())),
        });
    }
}
