//! The servers' certificate, and the CAs that a user or cert-manager supplies for it. Pure, given time.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, SystemTime};

use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, GroupVersionKind};
use lictor_crds::v1alpha1::{ConsulDatacenter, IssuerRef};
use lictor_identity::{CaError, KeyedChain, Roots, RpcTrust, ServerCa, ServerCertificateRequest, server_name};
use rustls_pki_types::UnixTime;
use serde_json::json;

use super::build::Object;
use super::fetch::{ObservedKeys, ObservedSecret, SecretData};
use super::keys::{secret, string};
use super::server_ca::{Ca, CaState, normalized};
use crate::k8s::digest::digest;
use crate::k8s::names::{DNS_DOMAIN, Names, RENEW_AFTER, owned_metadata};
use crate::k8s::time::whole_second;

/// Default lifetime of the servers' certificate.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Percentage of its lifetime after which the certificate is renewed.
pub(super) const RENEW_AT_PERCENT: u32 = 60;
/// The longest common name that X.509 allows.
const COMMON_NAME_MAX: usize = 64;
/// Annotation with a digest of the CA, names and lifetime that the certificate was issued for.
const ISSUED_FOR: &str = "lictor.dev/issued-for";
pub(super) const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// The content of the Secret `NAME-server-tls`.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Certificate {
    /// `ca.crt`, `tls.crt`, `tls.key`.
    pub data: SecretData,
    pub annotations: Vec<(&'static str, String)>,
}

/// The CA that the spec names, or `None` if the operator generates it. The error says why it cannot be used.
pub(super) fn given_ca(
    datacenter: &ConsulDatacenter,
    observed: &ObservedKeys,
    now: SystemTime,
) -> Result<Option<Ca>, String> {
    if let Some(name) = &datacenter.spec.tls.ca_secret_name {
        let own = own_ca(datacenter, observed.own_ca.as_ref(), now);
        return own.map(Some).map_err(|cause| format!("cannot use the CA in Secret {name}: {cause}"));
    }
    if datacenter.spec.tls.issuer_ref.is_none() {
        return Ok(None);
    }
    let issued = issued(datacenter, observed, now).map(|(ca, _, _)| Some(Ca { certificate: ca, key: None }));
    let names = Names::new(datacenter);
    issued.map_err(|cause| {
        format!("cannot use Secret {}: {cause}; check cert-manager's Certificate {}", names.issued(), names.server())
    })
}

/// The certificate that the servers should present: cert-manager's, the stored one, or a new one. `None` if there is
/// none and the operator has no key to issue one.
pub(super) fn complete(
    datacenter: &ConsulDatacenter,
    observed: &ObservedKeys,
    ca_state: &CaState,
    now: SystemTime,
) -> Result<Option<Certificate>, CaError> {
    let (ca, cross) = ca_state.issuing();
    let with = |chain: &str, key: &str, annotations| {
        let data = secret([("ca.crt", &ca_state.bundle()), ("tls.crt", chain), ("tls.key", key)]);
        Some(Certificate { data, annotations })
    };
    if let Ok((issuer, chain, key)) = issued(datacenter, observed, now)
        && issuer == ca.certificate
    {
        return Ok(with(&format!("{chain}{cross}"), &key, Vec::new()));
    }
    let stored = observed.server_tls.as_ref();
    let pair = stored.and_then(|stored| Some((pem(stored, "tls.crt").ok()?, pem(stored, "tls.key").ok()?)));
    let Some(signer) = ca.signer().transpose()? else {
        return Ok(pair.and_then(|(chain, key)| with(&chain, &key, Vec::new())));
    };
    let request = request(datacenter);
    let desired = digest(&json!([ca.certificate, cross, request.dns_names, request.ip_addresses, request.valid_for]));
    let annotation = |key: &str| stored.and_then(|stored| stored.annotations.get(key));
    let is_future = |due: &&String| due.parse::<Timestamp>().is_ok_and(|due| now < SystemTime::from(due));
    if let Some(((chain, key), due)) = pair.zip(annotation(RENEW_AFTER).filter(is_future))
        && annotation(ISSUED_FOR) == Some(&desired)
    {
        return Ok(with(&chain, &key, vec![(RENEW_AFTER, due.clone()), (ISSUED_FOR, desired)]));
    }
    let issued = signer.sign_server(&request, now)?;
    let lifetime = request.valid_for.min(signer.not_after().duration_since(now).unwrap_or_default());
    let due = whole_second(now + lifetime * RENEW_AT_PERCENT / 100).to_string();
    let chain = format!("{}{cross}", normalized(&issued.chain_pem));
    Ok(with(&chain, &normalized(&issued.key_pem), vec![(RENEW_AFTER, due), (ISSUED_FOR, desired)]))
}

/// cert-manager's `Certificate` kind.
pub(super) fn cert_manager_resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"))
}

/// The object that makes cert-manager issue the servers' certificate.
pub(super) fn cert_manager_object(datacenter: &ConsulDatacenter, issuer: &IssuerRef) -> Object {
    let (names, request, resource) = (Names::new(datacenter), request(datacenter), cert_manager_resource());
    let role = server_name(&datacenter.spec.datacenter, DNS_DOMAIN);
    let seconds = request.valid_for.as_secs();
    let mut body = json!({
        "apiVersion": resource.api_version,
        "kind": resource.kind,
        "metadata": owned_metadata(datacenter, names.server()),
        "spec": {
            "secretName": names.issued(),
            "issuerRef": issuer,
            "dnsNames": std::iter::once(role.clone()).chain(request.dns_names).collect::<Vec<_>>(),
            "ipAddresses": request.ip_addresses,
            "usages": ["digital signature", "server auth", "client auth"],
            "privateKey": { "algorithm": "ECDSA", "size": 256, "encoding": "PKCS8", "rotationPolicy": "Always" },
            "duration": format!("{seconds}s"),
            "renewBefore": format!("{}s", seconds * u64::from(100 - RENEW_AT_PERCENT) / 100),
        },
    });
    // Vault's default role requires a common name.
    if role.len() <= COMMON_NAME_MAX {
        body["spec"]["commonName"] = json!(role);
    }
    Object { resource, name: names.server(), body }
}

fn request(datacenter: &ConsulDatacenter) -> ServerCertificateRequest {
    let spec = &datacenter.spec;
    let mut request = ServerCertificateRequest::new(&spec.datacenter, DNS_DOMAIN);
    request.dns_names = Names::new(datacenter).certificate_names(&spec.expose.aliases);
    request.ip_addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    for name in &spec.tls.extra_names {
        match name.parse() {
            Ok(address) => request.ip_addresses.push(address),
            Err(_) => request.dns_names.push(name.clone()),
        }
    }
    request.valid_for = lifetime(datacenter);
    request
}

/// The lifetime of the servers' certificate.
pub(super) fn lifetime(datacenter: &ConsulDatacenter) -> Duration {
    // The CRD's schema admits only valid durations.
    let lifetime =
        datacenter.spec.tls.lifetime.as_deref().and_then(|string| lictor_types::duration::parse(string).ok());
    lifetime.unwrap_or(DEFAULT_LIFETIME)
}

/// Only the first certificate counts: trusting its parents would let every CA below them appoint servers.
fn own_ca(datacenter: &ConsulDatacenter, secret: Option<&ObservedSecret>, now: SystemTime) -> Result<Ca, String> {
    let secret = secret.ok_or("it does not exist")?;
    let (chain, key) = (pem(secret, "tls.crt")?, pem(secret, "tls.key")?);
    let first = chain.find("-----BEGIN CERTIFICATE").and_then(|at| chain[at..].split_inclusive(CERTIFICATE_END).next());
    let certificate = normalized(first.unwrap_or_default());
    let trial = ServerCa::from_pem(&certificate, &key).and_then(|ca| ca.sign_server(&request(datacenter), now));
    let trial = trial.map_err(|error| error.to_string())?;
    verify(datacenter, &certificate, &trial.chain_pem, &trial.key_pem, now)?;
    Ok(Ca { certificate, key: Some(key) })
}

/// The CA, chain and key from cert-manager.
fn issued(
    datacenter: &ConsulDatacenter,
    observed: &ObservedKeys,
    now: SystemTime,
) -> Result<(String, String, String), String> {
    let secret = observed.issued.as_ref().ok_or("it does not exist yet")?;
    let (ca, chain, key) = (pem(secret, "ca.crt")?, pem(secret, "tls.crt")?, pem(secret, "tls.key")?);
    verify(datacenter, &ca, &chain, &key, now)?;
    Ok((ca, chain, key))
}

/// Checks that a server would accept a peer with this certificate.
pub(super) fn verify(
    datacenter: &ConsulDatacenter,
    ca: &str,
    chain: &str,
    key: &str,
    now: SystemTime,
) -> Result<(), String> {
    let verified = || -> Result<_, Box<dyn std::error::Error>> {
        let trust = RpcTrust::new(Roots::from_pem(ca)?, &datacenter.spec.datacenter, DNS_DOMAIN)?;
        let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH)?);
        Ok(trust.identify(KeyedChain::from_pem(chain, key)?.certificates(), now)?)
    };
    verified().map(drop).map_err(|error| format!("the servers would reject its certificate: {error}"))
}

pub(super) fn pem(secret: &ObservedSecret, key: &str) -> Result<String, String> {
    string(&secret.data, key).map(|pem| normalized(&pem)).ok_or_else(|| format!("it has no {key}"))
}
