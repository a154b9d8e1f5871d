//! Tests with an X.509 version 1 certificate, as `openssl x509 -req -signkey` writes it before OpenSSL 3.2.

use std::sync::Arc;
use std::time::SystemTime;

use lictor_identity::{KeyedChain, MaterialError, SpokenTls, insecure};

use crate::fixture::{shake, tls_at};

const CERTIFICATE: &str = include_str!("../data/version-1.pem");
const KEY: &str = include_str!("../data/version-1-key.pem");

#[tokio::test]
async fn version_1_certificate_is_served_and_passes_without_verification() {
    let own = KeyedChain::from_pem(CERTIFICATE, KEY).unwrap();
    let server = tls_at(SystemTime::UNIX_EPOCH).https_server(&own, None, &SpokenTls::default()).unwrap();
    let (accepted, dialled) =
        shake(server, Arc::new(insecure::client().unwrap()), "localhost".try_into().unwrap()).await;
    assert_eq!(dialled.unwrap().get_ref().1.peer_certificates(), Some(own.certificates()));
    accepted.unwrap();
    let mismatched = KeyedChain::from_pem(CERTIFICATE, include_str!("../data/consul-agent-ca-key.pem"));
    assert!(matches!(mismatched, Err(MaterialError::KeyMismatch)));
}
