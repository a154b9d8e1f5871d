//! Tests with a server CA as `consul tls ca create` writes it (multi-part subject, SEC1 key), which users who
//! migrate from Consul already have.
//!
//! The files in `data/` were made for this test with `openssl ecparam -genkey` and `openssl req -x509`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::fixture::{shake, tls_at};
use lictor_identity::{KeyedChain, Roots, RpcTrust, ServerCa, ServerCertificateRequest};
use lictor_runtime::PeerIdentity;
use lictor_runtime::transport::ALPN_RAFT;

const CERTIFICATE: &str = include_str!("../data/consul-agent-ca.pem");
const KEY: &str = include_str!("../data/consul-agent-ca-key.pem");

#[tokio::test]
async fn servers_signed_by_consul_ca_authenticate() {
    // A week after the CA's beginning.
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_796_000_000);
    let ca = ServerCa::from_pem(CERTIFICATE, KEY).unwrap();
    let issued = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now).unwrap();
    let server = KeyedChain::from_pem(&issued.chain_pem, &issued.key_pem).unwrap();
    let trust = Arc::new(RpcTrust::new(Roots::from_pem(CERTIFICATE).unwrap(), "dc1", "consul").unwrap());
    let tls = tls_at(now);
    let (accepted, dialled) = shake(
        tls.rpc_server(&server, &trust).unwrap(),
        tls.rpc_client(Some(&server), &trust, ALPN_RAFT).unwrap(),
        trust.server_name().clone(),
    )
    .await;
    dialled.unwrap();
    let accepted = accepted.unwrap();
    let session = accepted.get_ref().1;
    let peer = trust.classify(session.peer_certificates(), session.alpn_protocol(), now).unwrap();
    assert_eq!(peer, PeerIdentity::Server);
}
