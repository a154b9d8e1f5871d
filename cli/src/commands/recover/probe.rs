//! Probes whether a server of the cluster is running at an address, by reading its cluster ID from the unauthenticated
//! `login/1` protocol.
//!
//! The server's certificate is not verified: recovery has a data directory but no CA, and an impostor could only block
//! a recovery. Other listeners and servers of other clusters do not count, and a silent peer times out.

use std::sync::Arc;
use std::time::Duration;

use lictor_identity::insecure;
use lictor_rpc::login::read_frame;
use lictor_runtime::Resolver;
use lictor_runtime::transport::ALPN_LOGIN;
use lictor_types::rpc::LoginHello;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Probe timeout. It is generous so that an overloaded server is not mistaken for a lost one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a server of `cluster` responds at `address`. If the cluster ID is unknown, any cluster matches.
pub(super) async fn responds(address: &str, cluster: Option<&str>) -> bool {
    let Some(connector) = connector() else { return false };
    let exchange = async {
        for socket in Resolver::from_system().resolve(address).await.ok()? {
            let Ok(stream) = TcpStream::connect(socket).await else { continue };
            let Ok(mut stream) = connector.connect(ServerName::from(socket.ip()), stream).await else { continue };
            if let Ok(hello) = read_frame::<LoginHello, _>(&mut stream).await {
                return Some(hello);
            }
        }
        None
    };
    let hello = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.ok().flatten();
    hello.is_some_and(|hello| is_of(&hello, cluster))
}

/// A server without a cluster has no state to recover. Older releases report the cluster ID only in the trust domain.
fn is_of(hello: &LoginHello, cluster: Option<&str>) -> bool {
    let by_domain = || hello.trust_domain.split_once('.').map(|(id, _)| id).filter(|id| !id.is_empty());
    let of = hello.cluster_id.as_deref().or_else(by_domain);
    of.is_some_and(|of| cluster.is_none_or(|cluster| cluster == of))
}

fn connector() -> Option<TlsConnector> {
    let mut config = insecure::client().ok()?;
    config.alpn_protocols = vec![ALPN_LOGIN.as_bytes().to_vec()];
    Some(TlsConnector::from(Arc::new(config)))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::Tasks;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn non_server_listener_is_ignored() {
        let tasks = Tasks::new();
        let mut addresses = Vec::new();
        for response in [&b"HTTP/1.1 200 OK\r\n\r\n"[..], b""] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            addresses.push(listener.local_addr().unwrap().to_string());
            tasks.spawn(async move {
                let mut held = Vec::new();
                loop {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    stream.write_all(response).await.unwrap();
                    // The second listener stays silent and keeps the connection open.
                    held.push(stream);
                }
            });
        }
        for address in &addresses {
            assert!(!responds(address, None).await, "{address}");
        }
        assert!(!responds("127.0.0.1:1", None).await);
    }

    #[test]
    fn server_of_other_or_no_cluster_is_ignored() {
        let hello = |trust_domain: &str| LoginHello {
            trust_domain: trust_domain.into(),
            datacenter: "dc1".into(),
            cluster_id: None,
        };
        assert!(is_of(&hello("one.consul"), Some("one")) && is_of(&hello("one.consul"), None));
        assert!(!is_of(&hello("two.consul"), Some("one")));
        assert!(!is_of(&hello(""), Some("one")) && !is_of(&hello(""), None));
        let restored = LoginHello { cluster_id: Some("two".into()), ..hello("one.consul") };
        assert!(is_of(&restored, Some("two")) && !is_of(&restored, Some("one")));
    }
}
