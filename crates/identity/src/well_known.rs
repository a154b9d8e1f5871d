//! The keys of `insecure = true`. They are public constants, so agents on any machine accept each other without setup.
//!
//! Agents run their usual protocols with these keys, but anyone can sign a server certificate, log in, or unseal the
//! state. That matches a Consul cluster without TLS.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use rcgen::KeyPair;
use zeroize::Zeroizing;

use crate::loopback::{LoopbackError, LoopbackMaterial, server_request};
use crate::{CaError, KeyedChain, Roots, SealKey, ServerCa, ServerCertificateRequest, pki};

/// The join token of all insecure agents.
pub const JOIN_TOKEN: &str = "lictor-insecure-public-join-token";
/// The seal key of insecure servers. Their stored state depends on it.
const SEAL_KEY: &[u8; 32] = b"lictor insecure: public seal key";
/// The Ed25519 seed of the server CA. Agents of different releases must agree on it and on [`CA_NAME`].
const CA_SEED: &[u8; 32] = b"lictor insecure: public CA key 1";
const CA_NAME: &str = "Lictor Insecure Public CA";
/// The PKCS#8 header of an Ed25519 seed (RFC 8410, section 7).
const PKCS8_HEADER: &[u8; 16] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// Lifetime of the certificates, which every start creates again.
const LIFETIME: Duration = Duration::from_secs(5 * 365 * 24 * 3600);
/// How far the certificates are backdated, for machines whose clocks disagree.
const BACKDATED: Duration = Duration::from_secs(24 * 3600);

/// Creates the material of an insecure agent. Its `directory` is empty, because nothing is stored.
///
/// # Errors
/// The datacenter or domain is not valid in a certificate.
pub fn material(datacenter: &str, domain: &str, now: SystemTime) -> Result<LoopbackMaterial, LoopbackError> {
    let since = now - BACKDATED;
    let ca = ca(since)?;
    let request = ServerCertificateRequest { valid_for: LIFETIME, ..server_request(datacenter, domain) };
    let issued = ca.sign_server(&request, since)?;
    Ok(LoopbackMaterial {
        directory: PathBuf::new(),
        server_ca_pem: ca.certificate_pem().to_owned(),
        server_roots: Roots::from_pem(ca.certificate_pem())?,
        server: KeyedChain::from_pem(&issued.chain_pem, &issued.key_pem)?,
        seal_key: SealKey::from_bytes(SEAL_KEY)?,
        join_token: Zeroizing::new(JOIN_TOKEN.into()),
    })
}

/// Whether `id` is that of the insecure servers' seal key.
#[doc(hidden)]
pub fn is_seal_key_id(id: &str) -> bool {
    SealKey::from_bytes(SEAL_KEY).is_ok_and(|key| key.id() == id)
}

/// Each agent signs its own copy of the CA certificate. Verification uses only its name and key.
fn ca(now: SystemTime) -> Result<ServerCa, CaError> {
    let key = KeyPair::try_from([PKCS8_HEADER.as_slice(), CA_SEED].concat())?;
    let mut params = pki::ca_params(CA_NAME, 0);
    pki::set_validity(&mut params, now, LIFETIME, None);
    ServerCa::from_pem(&params.self_signed(&key)?.pem(), &pki::key_to_pem(&key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::unix_time;

    #[test]
    fn agents_started_a_year_apart_accept_each_other_and_secure_agents_do_not() {
        let early = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let late = early + Duration::from_secs(365 * 24 * 3600);
        let [first, second] = [early, late].map(|now| material("dc1", "consul", now).unwrap());
        let accepts = |roots: &Roots, of: &LoopbackMaterial| {
            roots.verify_server(&of.server.certificates()[0], &[], unix_time(late)).is_ok()
        };
        assert!(accepts(&first.server_roots, &second) && accepts(&second.server_roots, &first));
        assert_eq!(first.seal_key.id(), second.seal_key.id());
        let secure = Roots::from_pem(ServerCa::create("dc1", "consul", early).unwrap().certificate_pem()).unwrap();
        assert!(!accepts(&secure, &first));
    }
}
