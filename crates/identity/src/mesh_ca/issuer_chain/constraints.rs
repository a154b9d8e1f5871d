//! Checks what one certificate of a path permits below it: RFC 5280, 6.1.

use std::mem::discriminant;
use std::ops::Range;
use std::time::SystemTime;

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints, ParsedExtension, X509Extension};
use x509_parser::x509::X509Version;

use super::{Checked, signature};
use crate::spiffe::TrustDomain;
use crate::{bundle, pki};

/// Basic constraints, key usage, extended key usage, name constraints and alternative names.
const CHECKED_EXTENSIONS: [&str; 5] = ["2.5.29.19", "2.5.29.15", "2.5.29.37", "2.5.29.30", "2.5.29.17"];
/// Those about policies and revocation lists, which OpenSSL also ignores by default.
const IGNORED_EXTENSIONS: [&str; 5] = ["2.5.29.32", "2.5.29.33", "2.5.29.36", "2.5.29.54", "2.5.29.31"];

/// Returns the warnings. Each message continues the certificate's name. `below` begins with the mesh's certificate.
pub(super) fn check(
    certificate: &X509Certificate<'_>,
    below: &[&X509Certificate<'_>],
    is_root: bool,
    domain: &TrustDomain,
    needed: &Range<SystemTime>,
) -> Checked<Vec<String>> {
    check_extensions(certificate)?;
    // A root of version 1 cannot have extensions.
    if !(is_root && certificate.version() == X509Version::V1) {
        check_is_ca(certificate)?;
    }
    check_path_length(certificate, below.len())?;
    check_validity(certificate, needed)?;

    let mut warnings = Vec::from_iter(check_extended_usage(certificate)?);
    if let Some(constraints) = certificate.name_constraints()? {
        warnings.extend(check_names(constraints.value, below, domain)?);
    }
    if !is_root && signature::has_sha1(certificate) {
        warnings.push("is signed with SHA-1, which most TLS libraries reject: have it signed with SHA-256".into());
    }

    Ok(warnings)
}

fn check_extensions(certificate: &X509Certificate<'_>) -> Checked {
    for extension in certificate.iter_extensions() {
        let id = extension.oid.to_id_string();
        let name = signature::name_of(&extension.oid);
        if CHECKED_EXTENSIONS.contains(&&*id) {
            if !is_readable(extension) {
                return Err(format!("has the extension {name}, which cannot be read").into());
            }
        } else if extension.critical && !IGNORED_EXTENSIONS.contains(&&*id) {
            return Err(format!("has the critical extension {name}, which is not supported").into());
        }
    }

    Ok(())
}

fn is_readable(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        ParsedExtension::ParseError { .. } => false,
        // The parser stops in silence at a subtree that it cannot read.
        ParsedExtension::NameConstraints(NameConstraints { permitted_subtrees, excluded_subtrees }) => {
            let parsed = permitted_subtrees.iter().chain(excluded_subtrees).map(Vec::len).sum();
            count_subtrees(extension.value) == Some(parsed)
        }
        _ => true,
    }
}

fn count_subtrees(name_constraints: &[u8]) -> Option<usize> {
    let outer = bundle::elements(name_constraints)?;
    let lists = bundle::elements(outer.first()?.1.data)?;
    lists.iter().map(|(_, list)| Some(bundle::elements(list.data)?.len())).sum()
}

fn check_is_ca(certificate: &X509Certificate<'_>) -> Checked {
    if !certificate.is_ca() || certificate.key_usage()?.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err("is no CA: it needs CA:TRUE and the key usage keyCertSign".into());
    }

    Ok(())
}

fn check_extended_usage(certificate: &X509Certificate<'_>) -> Checked<Option<String>> {
    match certificate.extended_key_usage()?.map(|extension| extension.value) {
        None => Ok(None),
        Some(usage) if usage.server_auth && usage.client_auth => Ok(None),
        Some(usage) if usage.any => Ok(Some(
            "has anyExtendedKeyUsage, which OpenSSL does not accept for TLS: add serverAuth and clientAuth".into(),
        )),
        Some(_) => Err("has an extended key usage: it must include serverAuth and clientAuth".into()),
    }
}

pub(super) fn check_path_length(certificate: &X509Certificate<'_>, below: usize) -> Checked {
    match certificate.basic_constraints()?.and_then(|extension| extension.value.path_len_constraint) {
        Some(limit) if (limit as usize) < below => {
            Err(format!("has the path length {limit}, and needs {below}").into())
        }
        _ => Ok(()),
    }
}

fn check_validity(certificate: &X509Certificate<'_>, needed: &Range<SystemTime>) -> Checked {
    let (not_before, not_after) = pki::validity_of(certificate);
    if not_before > needed.start {
        return Err(format!("is not valid before {}: check the clocks", OffsetDateTime::from(not_before)).into());
    }
    if not_after < needed.end {
        let expiry = OffsetDateTime::from(not_after);
        return Err(format!("expires at {expiry}: it must stay valid for at least LeafCertTTL").into());
    }

    Ok(())
}

/// The mesh needs only its URIs. Other names matter to verifiers outside it, so they cause warnings.
fn check_names(
    constraints: &NameConstraints<'_>,
    below: &[&X509Certificate<'_>],
    domain: &TrustDomain,
) -> Checked<Vec<String>> {
    if permits(constraints, &GeneralName::URI(&format!("spiffe://{domain}"))) != Some(true) {
        return Err(format!("has name constraints that do not permit URIs of {domain}: permit that URI domain").into());
    }

    let is_of_subject = |subtree: &GeneralSubtree<'_>| matches!(subtree.base, GeneralName::DirectoryName(_));
    if constraints.permitted_subtrees.iter().flatten().any(is_of_subject) {
        return Err("has name constraints on subjects, and a leaf's subject is only its service".into());
    }

    let mut warnings = Vec::new();
    if constraints.excluded_subtrees.iter().flatten().any(is_of_subject) {
        warnings.push("has name constraints that exclude subjects, which are not checked".into());
    }

    let common_name = format!("service.svc.default.{}.consul", domain.short());
    if permits(constraints, &GeneralName::DNSName(&common_name)) != Some(true) {
        warnings.push(
            "has name constraints for which OpenSSL rejects the common name of every leaf: permit DNS:.consul".into(),
        );
    }

    for certificate in below {
        let names = certificate.subject_alternative_name()?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            let subject = certificate.subject();
            match permits(constraints, name) {
                Some(true) => {}
                Some(false) => {
                    warnings.push(format!("has name constraints that do not permit {name} of \"{subject}\""))
                }
                None => warnings.push(format!("has name constraints that are not checked for {name} of \"{subject}\"")),
            }
        }
    }

    Ok(warnings)
}

/// `None` if there are constraints on a type of name that is neither a URI nor a DNS name.
fn permits(constraints: &NameConstraints<'_>, name: &GeneralName<'_>) -> Option<bool> {
    let matches = |subtrees: &Option<Vec<GeneralSubtree<'_>>>| {
        let bases = subtrees.iter().flatten().map(|subtree| &subtree.base);
        bases.filter(|base| discriminant(*base) == discriminant(name)).map(|base| covers(base, name)).collect()
    };
    let permitted: Option<Vec<bool>> = matches(&constraints.permitted_subtrees);
    let excluded: Option<Vec<bool>> = matches(&constraints.excluded_subtrees);

    let permitted = permitted?;
    Some((permitted.is_empty() || permitted.contains(&true)) && !excluded?.contains(&true))
}

/// RFC 5280, 4.2.1.10. With a leading dot, a base covers the hosts below a domain. Without one, it covers that host,
/// and for a DNS name also those below it.
fn covers(base: &GeneralName<'_>, name: &GeneralName<'_>) -> Option<bool> {
    let (base, host, covers_below) = match (base, name) {
        (GeneralName::DNSName(base), GeneralName::DNSName(host)) => (base, *host, true),
        (GeneralName::URI(base), GeneralName::URI(uri)) => {
            (base, uri.split_once("://")?.1.split(['/', ':']).next()?, false)
        }
        _ => return None,
    };

    let (base, host) = (base.to_ascii_lowercase(), host.to_ascii_lowercase());
    let is_within = |rest: &str| base.starts_with('.') || rest.is_empty() || covers_below && rest.ends_with('.');
    Some(base.is_empty() || host.strip_suffix(&base).is_some_and(is_within))
}
