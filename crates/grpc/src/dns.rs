//! DNS over gRPC: `hashicorp.consul.dns.DNSService`, for pods that cannot reach the DNS port.
//!
//! A request carries a complete DNS message, which the normal DNS handler resolves, and optionally an ACL token.

use std::sync::Arc;

use axum::Router;
use lictor_agent_core::client_address::ClientAddress;
use lictor_dns::handler::DnsHandler;
use lictor_dns::resolve::{Transport, reply_with};
use tonic::{Request, Status};

/// The path of the service's only method.
const METHOD: &str = "/hashicorp.consul.dns.DNSService/Query";
/// `PROTOCOL_TCP`: the transport on which the forwarder received the query.
const TCP: i32 = 1;
/// `PROTOCOL_UDP`.
const UDP: i32 = 2;

/// `QueryRequest` of Consul's `dns.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct QueryRequest {
    /// A DNS message.
    #[prost(bytes = "vec", tag = "1")]
    msg: Vec<u8>,
    /// [`TCP`] or [`UDP`], which says how large the answer may be.
    #[prost(int32, tag = "2")]
    protocol: i32,
}

/// `QueryResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct QueryResponse {
    /// A DNS message.
    #[prost(bytes = "vec", tag = "1")]
    msg: Vec<u8>,
}

/// The route that resolves queries with `handler`.
pub(crate) fn routes(handler: &Arc<DnsHandler>) -> Router {
    Router::new().route(METHOD, crate::unary(handler, handle_query))
}

async fn handle_query(handler: Arc<DnsHandler>, request: Request<QueryRequest>) -> Result<QueryResponse, Status> {
    let from = request.extensions().get::<ClientAddress>().map(|it| it.0);
    let token = crate::credential(request.metadata());
    let QueryRequest { msg, protocol } = request.into_inner();
    let transport = match protocol {
        TCP => Transport::Tcp,
        UDP => Transport::UDP,
        other => {
            let text = format!("invalid protocol {other}: use {TCP} for TCP or {UDP} for UDP");
            return Err(Status::invalid_argument(text));
        }
    };
    let response = reply_with(&handler, &msg, transport, from, token).await;
    let msg = response.ok_or_else(|| Status::invalid_argument("msg is not a DNS query"))?;
    Ok(QueryResponse { msg })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hickory_proto::op::{Message, MessageType, OpCode, Query as DnsQuery, ResponseCode};
    use hickory_proto::rr::{Name, RecordType};
    use lictor_agent_core::testing::agent;
    use lictor_config::Config;
    use lictor_identity::{ServerCa, ServerCertificateRequest};
    use lictor_rpc::testing::{FakeDatacenter, at, row};
    use lictor_runtime::{Clock, Stream, SystemClock, Tasks};
    use lictor_types::{Answer, CheckStatus};
    use tokio::net::{TcpStream, UnixStream};
    use tokio_rustls::TlsConnector;
    use tonic::Code;
    use tonic::transport::Channel;

    use super::*;
    use crate::client::{call, channel, connect};

    async fn query(channel: &Channel, method: &'static str, protocol: i32, token: &str) -> Result<Message, Status> {
        let mut request = Message::new(77, MessageType::Query, OpCode::Query);
        request.add_query(DnsQuery::query(Name::from_ascii("web.service.consul.").unwrap(), RecordType::A));
        let request = QueryRequest { msg: request.to_vec().unwrap(), protocol };
        let response: QueryResponse = call(channel, method, token, request).await?;
        Ok(Message::from_vec(&response.msg).unwrap())
    }

    #[tokio::test]
    async fn forwarded_queries_use_request_token() {
        let fake = FakeDatacenter::answering(at(
            5,
            Answer::CheckServiceNodes(vec![row("a", "10.0.0.1", "", CheckStatus::Passing)].into()),
        ));
        let tasks = Tasks::new();
        let agent = agent(&fake, "acl {\n tokens {\n dns = \"of-the-agent\"\n}\n}\n");
        let channel = connect(&agent, &tasks).await;
        for (token, expected) in [("", "of-the-agent"), ("of-the-pod", "of-the-pod")] {
            let response = query(&channel, METHOD, UDP, token).await.unwrap();
            assert_eq!((response.metadata.id, response.metadata.response_code), (77, ResponseCode::NoError));
            assert_eq!(response.answers[0].data.to_string(), "10.0.0.1");
            let credential = fake.asked.lock().reads.pop().unwrap().0;
            assert_eq!(credential.secret, expected);
        }
        let unclear = query(&channel, METHOD, 0, "").await.unwrap_err();
        assert_eq!((unclear.code(), unclear.message().contains("1 for TCP")), (Code::InvalidArgument, true));
        let unknown = query(&channel, "/envoy.service.discovery.v3.AggregatedDiscoveryService/Get", UDP, "").await;
        assert_eq!(unknown.unwrap_err().code(), Code::Unimplemented);
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }

    #[tokio::test]
    async fn tls_works_on_tcp_and_unix_listeners() {
        let (directory, now) = (tempfile::tempdir().unwrap(), SystemClock.now());
        let ca = ServerCa::create("dc1", "consul", now).unwrap();
        let signed = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now).unwrap();
        let [cert, key, socket] = ["cert", "key", "socket"].map(|name| directory.path().join(name));
        std::fs::write(&cert, &signed.chain_pem).unwrap();
        std::fs::write(&key, signed.key_pem.as_bytes()).unwrap();
        let rows = vec![row("a", "10.0.0.1", "", CheckStatus::Passing)];
        let fake = FakeDatacenter::answering(at(5, Answer::CheckServiceNodes(rows.into())));
        let fragment = format!(
            "ports {{ http = -1 dns = -1 grpc_tls = 8503 }}\naddresses {{ grpc_tls = \"127.0.0.1 unix://{}\" }}\n\
             tls {{ grpc {{ cert_file = {cert:?} key_file = {key:?} }} }}",
            socket.display()
        );
        let tasks = Tasks::new();
        let agent = agent(&fake, &fragment);
        let mut config = Config::clone(&agent.config.load());
        config.addresses.grpc_tls[0].set_port(0);
        agent.config.store(Arc::new(config));
        let listeners = lictor_agent::listeners::open(&agent, None, &tasks).await.unwrap();

        let mut tls = rustls::ClientConfig::builder_with_provider(lictor_identity::material::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(lictor_agent_core::http_client::roots_of(ca.certificate_pem()).unwrap())
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let tls = TlsConnector::from(Arc::new(tls));
        let by_port: Stream = Box::new(TcpStream::connect(listeners.grpc_tls[0]).await.unwrap());
        for stream in [by_port, Box::new(UnixStream::connect(&socket).await.unwrap())] {
            let secured = tls.connect("server.dc1.consul".try_into().unwrap(), stream).await.unwrap();
            let response = query(&channel(Box::new(secured)).await, METHOD, UDP, "").await.unwrap();
            assert_eq!(response.answers[0].data.to_string(), "10.0.0.1");
        }
        assert!(tasks.stop(Duration::from_secs(5)).await);
    }
}
