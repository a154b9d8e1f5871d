//! The server CA: signs server certificates and nothing else. It is never in raft.
//!
//! Invariants
//! - What makes a server is the chain to this CA together with the name `server.<datacenter>.<domain>`; no URI is set.
//! - A server certificate never outlives the CA, and may not sign others.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{GeneralSubtree, KeyIdMethod, NameConstraints, SanType, SubjectPublicKeyInfo};
use x509_parser::extensions::ParsedExtension;
use zeroize::Zeroizing;

use crate::ca_error::CaError;
use crate::pki::{self, SigningPair};

/// How long a new server CA is valid.
const SERVER_CA_LIFETIME: Duration = Duration::from_secs(5 * 365 * 24 * 60 * 60);
/// Default lifetime of a server certificate.
const SERVER_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(2 * 365 * 24 * 60 * 60);
/// Minimum lifetime of a server certificate.
const MIN_SERVER_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(60);

/// The most intermediates that the operator puts below a CA: its cross-signed successor, a secondary datacenter's
/// intermediate, and that datacenter's cross-signed CA. Go and OpenSSL apply this limit to a trust anchor too.
const PATH_LENGTH: u8 = 3;

const WHAT: &str = "server CA";

/// The DNS name that every server certificate of a datacenter carries and every client of its servers verifies.
pub fn server_name(datacenter: &str, domain: &str) -> String {
    format!("server.{}.{}", datacenter.to_ascii_lowercase(), domain.trim_matches('.').to_ascii_lowercase())
}

/// A certificate with its private key, as PEM text.
#[derive(Clone)]
pub struct IssuedCertificate {
    /// The leaf and its intermediates, without the root.
    pub chain_pem: String,
    /// The private key (PKCS#8), wiped when dropped.
    pub key_pem: Zeroizing<String>,
}

impl fmt::Debug for IssuedCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("IssuedCertificate").field("chain_pem", &self.chain_pem).finish_non_exhaustive()
    }
}

/// Parameters of a new server CA.
#[derive(Clone, Debug)]
pub struct ServerCaRequest {
    /// A datacenter, for the common name.
    pub datacenter: String,
    /// The DNS domain of the installation.
    pub domain: String,
    /// The common name. Defaults to one derived from the datacenter and domain.
    pub common_name: Option<String>,
    /// How long the CA is valid.
    pub valid_for: Duration,
    /// Name constraints: the DNS domains that the CA may sign. Empty allows all.
    pub permitted_domains: Vec<String>,
}

/// Parameters of a server certificate.
#[derive(Clone, Debug)]
pub struct ServerCertificateRequest {
    /// The datacenter of the server.
    pub datacenter: String,
    /// The DNS domain of the installation, `consul` unless configured.
    pub domain: String,
    /// DNS SANs in addition to `server.<datacenter>.<domain>`. A leading `*.` is allowed.
    pub dns_names: Vec<String>,
    /// Addresses under which the server is reached.
    pub ip_addresses: Vec<IpAddr>,
    /// The lifetime, capped at the CA's expiry.
    pub valid_for: Duration,
}

impl ServerCertificateRequest {
    /// A request with no further names and the usual lifetime.
    pub fn new(datacenter: impl Into<String>, domain: impl Into<String>) -> Self {
        Self {
            datacenter: datacenter.into(),
            domain: domain.into(),
            dns_names: Vec::new(),
            ip_addresses: Vec::new(),
            valid_for: SERVER_CERTIFICATE_LIFETIME,
        }
    }
}

/// The server CA with its key.
pub struct ServerCa {
    pair: SigningPair,
}

impl fmt::Debug for ServerCa {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ServerAuthority")
            .field("certificate_pem", &self.pair.certificate_pem)
            .finish_non_exhaustive()
    }
}

impl ServerCa {
    /// Makes a new CA, valid from `now` for five years.
    ///
    /// # Errors
    /// A name is not a valid DNS name, or key generation failed.
    pub fn create(datacenter: &str, domain: &str, now: SystemTime) -> Result<Self, CaError> {
        let (datacenter, domain) = (datacenter.to_owned(), domain.to_owned());
        let valid_for = SERVER_CA_LIFETIME;
        let request =
            ServerCaRequest { datacenter, domain, common_name: None, valid_for, permitted_domains: Vec::new() };
        Self::create_as(&request, now)
    }

    /// Makes a new CA as `request` says, valid from `now` on.
    ///
    /// # Errors
    /// A name is not a valid DNS name, or key generation failed.
    pub fn create_as(request: &ServerCaRequest, now: SystemTime) -> Result<Self, CaError> {
        let ServerCaRequest { datacenter, domain, common_name, valid_for, permitted_domains } = request;
        check_dns_name(&server_name(datacenter, domain))?;
        permitted_domains.iter().try_for_each(|domain| check_dns_name(domain))?;
        let key = pki::new_key()?;
        let mut params = pki::ca_params("", PATH_LENGTH);
        let tag = pki::hex(&params.key_identifier(&key)[..4]);
        let domain = domain.trim_matches('.');
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(
            rcgen::DnType::CommonName,
            match common_name {
                Some(name) => name.clone(),
                None => format!("Lictor Server CA {tag} {datacenter}.{domain}").chars().take(64).collect(),
            },
        );
        if !permitted_domains.is_empty() {
            let permitted_subtrees = permitted_domains.iter().cloned().map(GeneralSubtree::DnsName).collect();
            params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        }
        pki::set_validity(&mut params, now, *valid_for, None);
        let certificate = params.self_signed(&key)?;
        Self::from_pem(&certificate.pem(), &pki::key_to_pem(&key))
    }

    /// Loads an existing CA.
    ///
    /// # Errors
    /// Either text is unreadable, the certificate is no CA, or the key is not its key.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        Ok(Self { pair: SigningPair::from_pem(WHAT, certificate_pem, key_pem)? })
    }

    /// The CA's certificate: public.
    pub fn certificate_pem(&self) -> &str {
        &self.pair.certificate_pem
    }

    /// The CA's private key (PKCS#8 PEM).
    pub fn key_pem(&self) -> &str {
        &self.pair.key_pem
    }

    /// The expiry of the CA certificate.
    pub fn not_after(&self) -> SystemTime {
        self.pair.not_after
    }

    /// Whether the path length constraint allows an intermediate below this CA. If not, Go and OpenSSL reject what
    /// [`Self::cross_sign`] makes.
    pub fn allows_intermediates(&self) -> bool {
        path_length(&self.pair.certificate_pem) != Some(0)
    }

    /// Cross-signs the CA in `successor_pem`. A server that appends the result to a certificate of the successor is
    /// also accepted by peers that trust only this CA.
    ///
    /// # Errors
    /// The successor is unreadable or no CA, or this CA is not valid at `now`.
    pub fn cross_sign(&self, successor_pem: &str, now: SystemTime) -> Result<String, CaError> {
        self.sign_ca(successor_pem, None, now)
    }

    /// Makes an intermediate CA for another datacenter. A name constraint keeps it from issuing for `excluded_name`,
    /// the server name of this CA's own datacenter.
    ///
    /// # Errors
    /// A name is not a valid DNS name, key generation failed, or this CA is not valid at `now`.
    pub fn create_intermediate(
        &self,
        datacenter: &str,
        domain: &str,
        excluded_name: &str,
        now: SystemTime,
    ) -> Result<Self, CaError> {
        check_dns_name(excluded_name)?;
        let unsigned = Self::create(datacenter, domain, now)?;
        let excluded_subtrees = vec![GeneralSubtree::DnsName(excluded_name.to_owned())];
        let constraints = NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees };
        Self::from_pem(&self.sign_ca(unsigned.certificate_pem(), Some(constraints), now)?, unsigned.key_pem())
    }

    fn sign_ca(
        &self,
        successor_pem: &str,
        constraints: Option<NameConstraints>,
        now: SystemTime,
    ) -> Result<String, CaError> {
        let what = "next server CA";
        let der = pki::certificate_from_pem(what, successor_pem)?;
        let successor = pki::parse_certificate(what, &der)?;
        if !successor.is_ca() {
            return Err(CaError::NotAnAuthority { what });
        }
        let mut params = pki::ca_params("", 0);
        // The successor may issue through intermediates of its own.
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.name_constraints = constraints;
        params.distinguished_name = pki::name_of(successor.subject()).ok_or_else(|| {
            CaError::UnreadableCertificate { what, reason: "its subject has repeated or non-text attributes".into() }
        })?;
        for extension in successor.iter_extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        pki::set_validity(&mut params, now, SERVER_CA_LIFETIME, Some(self.pair.not_after));
        let key = SubjectPublicKeyInfo::from_der(successor.public_key().raw)?;
        Ok(params.signed_by(&key, self.pair.issuer_at(now)?)?.pem())
    }

    /// Makes a key and signs a server certificate for it.
    ///
    /// # Errors
    /// A name is not a valid DNS name, the lifetime is out of range, or the CA is not valid at `now`.
    pub fn sign_server(
        &self,
        request: &ServerCertificateRequest,
        now: SystemTime,
    ) -> Result<IssuedCertificate, CaError> {
        self.sign(&server_name(&request.datacenter, &request.domain), request, now)
    }

    /// Generates a key and an HTTPS certificate for a client agent or an API client. It has no server name, so the RPC
    /// listener rejects it.
    ///
    /// # Errors
    /// As for a server certificate, or a name starts with `server.` or `*.`.
    pub fn sign_https(
        &self,
        whose: HttpsCertificate,
        request: &ServerCertificateRequest,
        now: SystemTime,
    ) -> Result<IssuedCertificate, CaError> {
        if let Some(name) = request.dns_names.iter().find(|name| is_of_servers(name)) {
            let reason = "names that begin with `server.` or `*.` are those of servers";
            return Err(CaError::InvalidName { name: name.clone(), reason });
        }
        let (datacenter, domain) = (&request.datacenter, request.domain.trim_matches('.'));
        self.sign(&format!("{}.{datacenter}.{domain}", whose.as_str()), request, now)
    }

    fn sign(
        &self,
        role: &str,
        request: &ServerCertificateRequest,
        now: SystemTime,
    ) -> Result<IssuedCertificate, CaError> {
        let allowed = MIN_SERVER_CERTIFICATE_LIFETIME..=SERVER_CA_LIFETIME;
        if !allowed.contains(&request.valid_for) {
            return Err(CaError::InvalidLifetime {
                seconds: request.valid_for.as_secs(),
                least: allowed.start().as_secs(),
                most: allowed.end().as_secs(),
            });
        }
        let issuer = self.pair.issuer_at(now)?;
        let mut params = pki::end_entity_params(&role.chars().take(64).collect::<String>());
        params.subject_alt_names = alternative_names(role, request)?;
        pki::set_validity(&mut params, now, request.valid_for, Some(self.pair.not_after));
        let key = pki::new_key()?;
        let certificate = params.signed_by(&key, issuer)?;
        Ok(IssuedCertificate { chain_pem: certificate.pem(), key_pem: pki::key_to_pem(&key) })
    }
}

/// The holder of an HTTPS certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpsCertificate {
    /// A client agent.
    Client,
    /// The CLI or another API client.
    Cli,
}

impl HttpsCertificate {
    /// The first label of its name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Cli => "cli",
        }
    }
}

fn path_length(pem: &str) -> Option<u32> {
    let der = pki::certificate_from_pem(WHAT, pem).ok()?;
    pki::parse_certificate(WHAT, &der).ok()?.basic_constraints().ok()??.value.path_len_constraint
}

fn is_of_servers(name: &str) -> bool {
    let name = name.trim().to_ascii_lowercase();
    name.starts_with("server.") || name.starts_with("*.")
}

fn alternative_names(role: &str, request: &ServerCertificateRequest) -> Result<Vec<SanType>, CaError> {
    let mut texts = vec![role.to_owned()];
    for name in &request.dns_names {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if !texts.contains(&name) {
            texts.push(name);
        }
    }
    let mut names = Vec::with_capacity(texts.len() + request.ip_addresses.len());
    for text in texts {
        check_dns_name(&text)?;
        names.push(SanType::DnsName(text.try_into()?));
    }
    names.extend(request.ip_addresses.iter().copied().map(SanType::IpAddress));
    Ok(names)
}

/// Letters, digits, hyphens and underscores in labels of 1 to 63, at most 253 in all; `*` alone as the first label.
fn check_dns_name(name: &str) -> Result<(), CaError> {
    let invalid = |reason| Err(CaError::InvalidName { name: name.to_owned(), reason });
    if name.is_empty() || name.len() > 253 {
        return invalid("it must have 1 to 253 characters");
    }
    let labels = name.strip_prefix("*.").unwrap_or(name);
    for label in labels.split('.') {
        if label.is_empty() || label.len() > 63 {
            return invalid("each label must have 1 to 63 characters");
        }
        if !label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_') {
            return invalid(
                "labels hold letters, digits, hyphens and underscores, and `*` may only be the first label",
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use x509_parser::extensions::GeneralName;

    use super::*;

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000)
    }

    fn names_of(pem: &str) -> Vec<String> {
        let der = pki::certificate_from_pem("test", pem).unwrap();
        let certificate = pki::parse_certificate("test", &der).unwrap();
        let names = certificate.subject_alternative_name().unwrap().unwrap();
        names
            .value
            .general_names
            .iter()
            .map(|name| match name {
                GeneralName::DNSName(name) => format!("dns:{name}"),
                GeneralName::IPAddress(bytes) => format!("ip:{bytes:?}"),
                other => format!("other:{other:?}"),
            })
            .collect()
    }

    #[test]
    fn server_certificate_has_role_and_requested_names() {
        let ca = ServerCa::create("dc1", "consul.", now()).unwrap();
        let mut request = ServerCertificateRequest::new("dc1", "consul");
        request.dns_names = vec!["localhost".into(), "*.lictor-server.ns.svc".into(), "localhost".into()];
        request.ip_addresses = vec![[127, 0, 0, 1].into()];
        let issued = ca.sign_server(&request, now()).unwrap();
        assert_eq!(
            names_of(&issued.chain_pem),
            ["dns:server.dc1.consul", "dns:localhost", "dns:*.lictor-server.ns.svc", "ip:[127, 0, 0, 1]"]
        );
        assert!(issued.key_pem.contains("PRIVATE KEY"));
        assert!(!format!("{issued:?}{ca:?}").contains("PRIVATE KEY"));
    }

    #[test]
    fn cross_signed_chain_verifies_under_either_ca() {
        let [old, new] = [(); 2].map(|()| ServerCa::create("dc1", "consul", now()).unwrap());
        let issued = new.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now()).unwrap();
        let crossed = format!("{}{}", issued.chain_pem, old.cross_sign(new.certificate_pem(), now()).unwrap());
        let verifies = |ca: &ServerCa, chain: &str| {
            let chain = crate::KeyedChain::from_pem(chain, &issued.key_pem).unwrap();
            let roots = crate::Roots::from_pem(ca.certificate_pem()).unwrap();
            roots.verify_client(chain.certificates(), crate::peers::unix_time(now())).is_ok()
        };
        assert!(verifies(&old, &crossed) && verifies(&new, &crossed));
        assert!(!verifies(&old, &issued.chain_pem));
        assert!(matches!(old.cross_sign(&issued.chain_pem, now()), Err(CaError::NotAnAuthority { .. })));
    }

    /// RFC 5280, 6.1.4, applied to the trust anchor as Go and OpenSSL do. Lictor's own verifier skips the anchor.
    #[test]
    fn longest_chain_of_the_operator_meets_every_path_length_constraint() {
        let [old, new, secondary] = ["dc1", "dc1", "dc2"].map(|name| ServerCa::create(name, "consul", now()).unwrap());
        let intermediate = new.create_intermediate("dc2", "consul", "server.dc1.consul", now()).unwrap();
        let above_the_leaf = [
            intermediate.cross_sign(secondary.certificate_pem(), now()).unwrap(),
            intermediate.certificate_pem().to_owned(),
            old.cross_sign(new.certificate_pem(), now()).unwrap(),
            old.certificate_pem().to_owned(),
        ];
        for (below, pem) in (0..).zip(&above_the_leaf) {
            assert!(path_length(pem).is_none_or(|limit| limit >= below), "{below} intermediates below {pem}");
        }
        assert!(old.allows_intermediates());

        let key = pki::new_key().unwrap();
        let released = pki::ca_params("of an earlier release", 0).self_signed(&key).unwrap();
        assert!(!ServerCa::from_pem(&released.pem(), &pki::key_to_pem(&key)).unwrap().allows_intermediates());
    }

    #[test]
    fn intermediate_cannot_issue_for_the_excluded_name() {
        let root = ServerCa::create("dc1", "consul", now()).unwrap();
        let intermediate = root.create_intermediate("dc2", "consul", "server.dc1.consul", now()).unwrap();
        let roots = crate::Roots::from_pem(root.certificate_pem()).unwrap();
        for (datacenter, is_valid) in [("dc2", true), ("dc1", false)] {
            let mut request = ServerCertificateRequest::new(datacenter, "consul");
            request.dns_names = vec!["localhost".into(), "*.lictor-server.ns.svc".into()];
            request.ip_addresses = vec![[127, 0, 0, 1].into()];
            let issued = intermediate.sign_server(&request, now()).unwrap();
            let chain = format!("{}{}", issued.chain_pem, intermediate.certificate_pem());
            let chain = crate::KeyedChain::from_pem(&chain, &issued.key_pem).unwrap();
            let verified = roots.verify_client(chain.certificates(), crate::peers::unix_time(now()));
            assert_eq!(verified.is_ok(), is_valid, "{datacenter}: {verified:?}");
        }
    }

    #[test]
    fn reloaded_ca_signs_and_mismatched_key_is_rejected() {
        let first = ServerCa::create("dc1", "consul", now()).unwrap();
        let second = ServerCa::create("dc1", "consul", now()).unwrap();
        let again = ServerCa::from_pem(first.certificate_pem(), first.key_pem()).unwrap();
        again.sign_server(&ServerCertificateRequest::new("dc1", "consul"), now()).unwrap();
        let mixed = ServerCa::from_pem(first.certificate_pem(), second.key_pem());
        assert!(matches!(mixed, Err(CaError::KeyMismatch { .. })));
    }

    #[test]
    fn server_certificate_is_not_a_ca_and_does_not_outlive_it() {
        let ca = ServerCa::create("dc1", "consul", now()).unwrap();
        let late = ca.not_after() - Duration::from_secs(3600);
        let issued = ca.sign_server(&ServerCertificateRequest::new("dc1", "consul"), late).unwrap();
        let der = pki::certificate_from_pem("test", &issued.chain_pem).unwrap();
        let certificate = pki::parse_certificate("test", &der).unwrap();
        assert_eq!(pki::validity_of(&certificate), (late - pki::CLOCK_SKEW, ca.not_after()));
        let as_ca = ServerCa::from_pem(&issued.chain_pem, &issued.key_pem);
        assert!(matches!(as_ca, Err(CaError::NotAnAuthority { .. })));
    }

    #[test]
    fn expired_ca_and_invalid_requests_are_rejected() {
        let ca = ServerCa::create("dc1", "consul", now()).unwrap();
        let request = ServerCertificateRequest::new("dc1", "consul");
        let ended = ca.sign_server(&request, ca.not_after());
        assert!(matches!(ended, Err(CaError::OutsideValidity { .. })));
        for name in ["", "a..b", "a.*.b", "with space", "nul\0byte", "*"] {
            let request = ServerCertificateRequest { dns_names: vec![name.into()], ..request.clone() };
            assert!(ca.sign_server(&request, now()).is_err(), "{name:?}");
        }
        let request = ServerCertificateRequest { valid_for: Duration::ZERO, ..request };
        assert!(matches!(ca.sign_server(&request, now()), Err(CaError::InvalidLifetime { .. })));
    }
}
