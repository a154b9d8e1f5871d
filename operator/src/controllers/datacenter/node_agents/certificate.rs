//! The HTTPS certificate that the node agents share. Pure, given time.
//!
//! A pod cannot mount a Secret by its node's name, and the CA's key must not reach the nodes. So it names all nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::SystemTime;

use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_identity::{CaError, HttpsCertificate, ServerCertificateRequest, certificate_facts};
use serde_json::json;

use crate::controllers::datacenter::certificate::{RENEW_AT_PERCENT, lifetime};
use crate::controllers::datacenter::server_ca::{CaState, normalized};
use crate::k8s::digest::digest;
use crate::k8s::names::DNS_DOMAIN;

#[derive(Clone)]
pub(super) struct Certificate {
    pub chain: String,
    pub key: String,
    /// A digest of its CA, addresses and lifetime.
    pub issued_for: String,
}

/// The `stored` certificate, or a new one if that is due. `None` if the operator lacks the CA's key.
pub(super) fn complete(
    datacenter: &ConsulDatacenter,
    ca_state: &CaState,
    mut addresses: BTreeSet<IpAddr>,
    stored: Option<Certificate>,
    now: SystemTime,
) -> Result<Option<Certificate>, CaError> {
    let (ca, cross) = ca_state.issuing();
    let Some(signer) = ca.signer().transpose()? else { return Ok(None) };

    addresses.extend([IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]);
    let mut request = ServerCertificateRequest::new(&datacenter.spec.datacenter, DNS_DOMAIN);
    request.dns_names = vec!["localhost".to_owned()];
    request.ip_addresses = Vec::from_iter(addresses);
    request.valid_for = lifetime(datacenter);
    let issued_for = digest(&json!([ca.certificate, cross, request.ip_addresses, request.valid_for]));

    // No certificate outlives its CA, so a new one would not help then.
    let needed_until = signer.not_after().min(now + request.valid_for * (100 - RENEW_AT_PERCENT) / 100);
    let lasts = |chain: &str| certificate_facts(chain).is_ok_and(|facts| facts.not_after >= needed_until);
    if let Some(current) = stored.filter(|stored| stored.issued_for == issued_for && lasts(&stored.chain)) {
        return Ok(Some(current));
    }

    let issued = signer.sign_https(HttpsCertificate::Client, &request, now)?;
    Ok(Some(Certificate { chain: normalized(&issued.chain_pem) + cross, key: normalized(&issued.key_pem), issued_for }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::controllers::datacenter::certificate::verify;

    #[test]
    fn certificate_follows_nodes_and_time_and_is_no_servers() {
        let datacenter = crate::k8s::json::typed::<ConsulDatacenter>(&json!({"metadata": {}, "spec": {}})).unwrap();
        let day = |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs((20_000 + number) * 86_400);
        let ca_state = CaState::create(&datacenter.spec, None, day(0)).unwrap();
        let next = |stored: Option<&Certificate>, nodes: u8, now| {
            let addresses = (0..nodes).map(|node| IpAddr::from([10, 0, 0, node])).collect();
            complete(&datacenter, &ca_state, addresses, stored.cloned(), now).unwrap().unwrap()
        };

        let first = next(None, 2, day(0));
        assert_eq!(next(Some(&first), 2, day(200)).chain, first.chain);
        assert_ne!(next(Some(&first), 2, day(230)).chain, first.chain);
        assert_ne!(next(Some(&first), 3, day(1)).chain, first.chain);
        assert!(verify(&datacenter, &ca_state.bundle(), &first.chain, &first.key, day(1)).is_err());
    }
}
