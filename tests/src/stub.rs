//! Small HTTP servers that stand in for a company's systems: any API, and a forward proxy.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

/// A request that a [`Stub`] has received.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The request line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Request {
    /// The path and query, or what a proxy is to reach.
    pub fn target(&self) -> &str {
        self.head.split(' ').nth(1).unwrap_or_default()
    }

    /// The value of the header `name`.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
}

/// A server on loopback, which stops when it is dropped.
pub struct Stub {
    /// Where it listens.
    pub address: SocketAddr,
    /// Its certificate as PEM, if it has TLS.
    pub certificate: String,
    requests: Arc<Mutex<Vec<Request>>>,
    _task: JoinSet<()>,
}

impl Stub {
    /// Responds with what `handle` returns: the status with any header lines, and the body. With `host`, it has TLS.
    pub async fn start(
        host: Option<&str>,
        handle: impl Fn(&Request) -> (String, String) + Send + Sync + 'static,
    ) -> Self {
        let (certificate, acceptor) = host.map(tls).unzip();
        let handle = Arc::new(handle);
        let stub = Self::serve(move |stream, requests| {
            let (acceptor, handle) = (acceptor.clone(), Arc::clone(&handle));
            async move {
                match acceptor {
                    Some(acceptor) => respond(acceptor.accept(stream).await?, &requests, &*handle).await,
                    None => respond(stream, &requests, &*handle).await,
                }
            }
        });
        Self { certificate: certificate.unwrap_or_default(), ..stub.await }
    }

    /// A forward proxy for which every name is `host`. It requires the credentials of [`Stub::proxy_url`].
    pub async fn proxy(host: &str) -> Self {
        let host = host.to_owned();
        Self::serve(move |stream, requests| forward(stream, host.clone(), requests)).await
    }

    /// The value of `HTTPS_PROXY` for a proxy.
    pub fn proxy_url(&self) -> String {
        format!("http://mesh:open%20sesame@{}", self.address)
    }

    /// The requests so far.
    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().clone()
    }

    async fn serve<F: Future<Output = std::io::Result<()>> + Send + 'static>(
        serve: impl Fn(TcpStream, Arc<Mutex<Vec<Request>>>) -> F + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address");
        let requests = Arc::<Mutex<Vec<Request>>>::default();

        let (mut task, received) = (JoinSet::new(), Arc::clone(&requests));
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(stream, Arc::clone(&received)));
            }
        });
        Self { address, certificate: String::new(), requests, _task: task }
    }
}

fn tls(host: &str) -> (String, TlsAcceptor) {
    let own = rcgen::generate_simple_self_signed([host.to_owned()]).expect("a certificate");
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into()));
    (own.cert.pem(), TlsAcceptor::from(Arc::new(config.expect("a key"))))
}

async fn read(stream: &mut BufReader<impl AsyncRead + Unpin>) -> std::io::Result<Request> {
    let mut request = Request::default();
    while stream.read_line(&mut request.head).await? > "\r\n".len() {}

    let length = request.header("content-length").and_then(|length| length.parse().ok());
    stream.take(length.unwrap_or(0)).read_to_string(&mut request.body).await?;
    Ok(request)
}

async fn respond(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    requests: &Mutex<Vec<Request>>,
    handle: &impl Fn(&Request) -> (String, String),
) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = read(&mut stream).await?;
    let (status, body) = handle(&request);
    requests.lock().push(request);

    stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
    stream.shutdown().await
}

async fn forward(stream: TcpStream, host: String, requests: Arc<Mutex<Vec<Request>>>) -> std::io::Result<()> {
    let mut client = BufReader::new(stream);
    let request = read(&mut client).await?;
    requests.lock().push(request.clone());
    if request.header("proxy-authorization") != Some("Basic bWVzaDpvcGVuIHNlc2FtZQ==") {
        return client.write_all(b"HTTP/1.1 407 Credentials\r\nContent-Length: 0\r\n\r\n").await;
    }

    let authority = request.target().trim_start_matches("http://").split('/').next().unwrap_or_default();
    let port = authority.rsplit(':').next().unwrap_or_default();
    let mut server = TcpStream::connect(format!("{host}:{port}")).await?;
    if request.head.starts_with("CONNECT ") {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    } else {
        let head = request.head.replacen(&format!("http://{authority}"), "", 1);
        server.write_all((head + &request.body).as_bytes()).await?;
    }

    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
