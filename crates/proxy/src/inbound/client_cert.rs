//! `x-forwarded-client-cert`, in Envoy's format: it passes the identity of the caller to the application.

use std::fmt::Write as _;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::{BASE64, HEXLOWER};
use hyper::header::HeaderValue;
use lictor_identity::SpiffeId;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::head::{Headers, Value};
use crate::http::alias;
use crate::http::message::{CLIENT_CERT, Principal};

/// The header's element for a caller with the verified `chain`, received by `own`.
pub(crate) fn element(own: &SpiffeId, caller: &SpiffeId, chain: &[CertificateDer<'_>]) -> Option<HeaderValue> {
    describe(chain, Some((own, caller)))
}

/// The element for a gateway's client with the verified `chain`, and its name: as in Envoy, the first URI, else the
/// first DNS name, else the subject. The element omits the chain, which may hold any other certificate too.
pub(crate) fn of_external(chain: &[CertificateDer<'_>]) -> Option<(HeaderValue, Principal)> {
    let (_, leaf) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    let names = leaf.subject_alternative_name().ok().flatten().map_or(&[][..], |it| &it.value.general_names);
    let uris = names.iter().filter_map(|name| if let GeneralName::URI(uri) = name { Some(*uri) } else { None });
    let hosts = names.iter().filter_map(|name| if let GeneralName::DNSName(host) = name { Some(*host) } else { None });
    let name = uris.chain(hosts).next().map_or_else(|| subject(&leaf), str::to_owned);
    Some((describe(chain, None)?, Principal(name.into())))
}

/// RFC 2253 lists the parts of a name in reverse.
fn subject(certificate: &X509Certificate<'_>) -> String {
    certificate.subject().to_string().rsplit(", ").collect::<Vec<_>>().join(",")
}

fn describe(chain: &[CertificateDer<'_>], mesh: Option<(&SpiffeId, &SpiffeId)>) -> Option<HeaderValue> {
    let leaf = chain.first()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
    // Quotes would end the field.
    let subject = subject(&parsed).replace(['"', '\\'], "");
    let own_fields = format!("Hash={};Cert=\"{}\"", HEXLOWER.encode(digest(&SHA256, leaf).as_ref()), encoded_pem(leaf));
    let mut element = match mesh {
        Some((own, caller)) => {
            let chain: String = chain.iter().map(|it| encoded_pem(it)).collect();
            format!("By={own};{own_fields};Chain=\"{chain}\";Subject=\"{subject}\";URI={caller}")
        }
        None => format!("{own_fields};Subject=\"{subject}\""),
    };
    for name in parsed.subject_alternative_name().ok().flatten().iter().flat_map(|it| &it.value.general_names) {
        let (key, name) = match name {
            GeneralName::DNSName(name) => ("DNS", name),
            GeneralName::URI(name) if mesh.is_none() => ("URI", name),
            _ => continue,
        };
        if !name.contains([';', ',', '"', '=']) {
            // Writing to a String cannot fail.
            let _ = write!(element, ";{key}={name}");
        }
    }
    HeaderValue::try_from(element).ok()
}

/// `element` without `Cert` and `Chain`, which are nearly all of its bytes.
pub(super) fn shortened(element: &HeaderValue) -> Option<HeaderValue> {
    let mut fields = str::from_utf8(element.as_bytes()).ok()?.to_owned();

    // Each first occurrence is the real one: both precede the subject, and a subject has no quotes.
    for opening in [";Cert=\"", ";Chain=\""] {
        let Some(start) = fields.find(opening) else { continue };
        let value = start + opening.len();
        let closing_quote = value + fields[value..].find('"')?;
        fields.replace_range(start..=closing_quote, "");
    }

    HeaderValue::try_from(fields).ok()
}

/// The `URI` of the header's first element. The quoted fields before it, such as the subject, are the caller's choice.
pub(super) fn first_uri(header: &HeaderValue) -> Option<&str> {
    let unquoted = str::from_utf8(header.as_bytes()).ok()?.split('"').step_by(2);
    let mut fields = unquoted.flat_map(|part| part.split_inclusive([';', ',']));
    fields
        .find(|field| field.starts_with("URI=") || field.ends_with(','))?
        .trim_end_matches([';', ','])
        .strip_prefix("URI=")
}

/// Appends `element` to the header, or removes the header if there is none. The last element is always ours.
pub(crate) fn forward(headers: &mut Headers, element: Option<&HeaderValue>) {
    alias::remove(headers, &CLIENT_CERT);
    let Some(element) = element else { return headers.remove(CLIENT_CERT) };
    // An open quote or an escape would swallow our element.
    let is_closed = |line: &&[u8]| line.iter().filter(|it| **it == b'"').count() % 2 == 0 && !line.contains(&b'\\');
    let mut lines: Vec<&[u8]> = headers.get_all(&CLIENT_CERT).map(Value::as_bytes).filter(is_closed).collect();
    let joined = (!lines.is_empty()).then(|| {
        lines.push(element.as_bytes());
        HeaderValue::try_from(lines.join(&b','))
    });
    headers.insert(CLIENT_CERT, joined.and_then(Result::ok).unwrap_or_else(|| element.clone()));
}

/// A certificate as percent-encoded PEM.
fn encoded_pem(certificate: &[u8]) -> String {
    let lines: String = certificate.chunks(48).map(|line| BASE64.encode(line) + "%0A").collect();
    let lines = lines.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    format!("-----BEGIN%20CERTIFICATE-----%0A{lines}-----END%20CERTIFICATE-----%0A")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::head;

    #[test]
    fn uri_is_never_taken_from_a_subject_or_a_later_element() {
        for (header, expected) in [
            ("By=a;Subject=\"CN=x;URI=forged,O=y\";URI=real;DNS=d,URI=later", Some("real")),
            ("By=a;Subject=\"URI=forged\",URI=later", None),
        ] {
            assert_eq!(first_uri(&HeaderValue::from_static(header)), expected);
        }
    }

    #[test]
    fn our_element_comes_last_whatever_the_caller_sent() {
        let ours = HeaderValue::from_static("URI=ours");
        for (sent, element, expected) in [
            ("", Some(&ours), Some("URI=ours")),
            ("\nx-forwarded-client-cert: a\nx-forwarded-client-cert: b", Some(&ours), Some("a,b,URI=ours")),
            ("\nx-forwarded-client-cert: URI=admin;Subject=\"", Some(&ours), Some("URI=ours")),
            ("\nx-forwarded-client-cert: a", None, None),
        ] {
            let mut headers = head(&format!("GET /{sent}")).headers;
            forward(&mut headers, element);
            let lines: Vec<_> = headers.get_all(&CLIENT_CERT).map(|line| line.to_str().unwrap()).collect();
            assert_eq!(lines, expected.as_slice());
        }
    }
}
