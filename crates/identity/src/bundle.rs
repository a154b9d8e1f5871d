//! Reads certificates in the forms in which CAs deliver them: PEM, DER, bare base64 and PKCS #7. Internal.

use data_encoding::BASE64;
use x509_parser::asn1_rs::{Any, Class, FromBer, Oid, Tag, oid};

use crate::pki;

const SIGNED_DATA: Oid<'static> = oid!(1.2.840.113549.1.7.2);
/// The first byte of a certificate and of PKCS #7.
const SEQUENCE: u8 = 0x30;
/// The bytes of one line of PEM.
const LINE_BYTES: usize = 48;

/// The certificates of a file as PEM. Nothing else of the file is in the result.
///
/// # Errors
/// The file has no certificate, a private key, or a block that cannot be read.
pub fn to_pem(file: &[u8]) -> Result<String, String> {
    let certificates = match certificates_in_der(file) {
        Some(certificates) => certificates,
        None => certificates_in_text(file)?,
    };
    if certificates.is_empty() {
        return Err("it has no certificate".into());
    }

    Ok(certificates.iter().map(|der| pem_of(der)).collect())
}

pub(crate) fn pem_of(der: &[u8]) -> String {
    let lines: String = der.chunks(LINE_BYTES).map(|line| BASE64.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

fn certificates_in_text(file: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    // The comments that tools put between the blocks may have any encoding.
    let text = lictor_runtime::text::decode(file).unwrap_or_else(|_| String::from_utf8_lossy(file).into_owned());
    if text.contains("PRIVATE KEY") {
        return Err("it contains a private key: use only certificates".into());
    }

    let read = |base64: &str| {
        let der = BASE64.decode(String::from_iter(base64.split_whitespace()).as_bytes()).ok()?;
        certificates_in_der(&der)
    };
    if !text.contains("-----BEGIN ") {
        return read(&text).ok_or_else(|| {
            "it is no certificate in PEM, DER or PKCS #7: convert PKCS #12 with `openssl pkcs12 -nokeys -in FILE`"
                .into()
        });
    }

    // The label is no guide: AD CS labels PKCS #7 as CERTIFICATE.
    let mut certificates = Vec::new();
    for block in text.split("-----BEGIN ").skip(1) {
        let (label, rest) = block.split_once("-----").unwrap_or_default();
        let found = rest.split_once("-----END ").and_then(|(base64, _)| read(base64));
        certificates.extend(found.ok_or_else(|| format!("its block \"{label:.40}\" is no complete certificate"))?);
    }

    Ok(certificates)
}

/// `None` unless `der` is a sequence of certificates and PKCS #7 structures.
fn certificates_in_der(mut der: &[u8]) -> Option<Vec<Vec<u8>>> {
    if der.first() != Some(&SEQUENCE) {
        return None;
    }

    let mut certificates = Vec::new();
    while !der.trim_ascii().is_empty() {
        let (rest, element) = Any::from_ber(der).ok()?;
        match certificate_set(element.data) {
            Some(set) => certificates.extend(elements(set)?.into_iter().map(|(bytes, _)| bytes.to_vec())),
            None => certificates.push(der[..der.len() - rest.len()].to_vec()),
        }
        der = rest;
    }

    let is_readable = certificates.iter().all(|der| pki::parse_certificate("issuer's", der).is_ok());
    is_readable.then_some(certificates)
}

/// RFC 5652, 3 and 5.1: the field `certificates` of the SignedData in a ContentInfo.
fn certificate_set(content_info: &[u8]) -> Option<&[u8]> {
    let (content, kind) = Oid::from_ber(content_info).ok()?;
    if kind != SIGNED_DATA {
        return None;
    }

    let (_, explicit) = Any::from_ber(content).ok()?;
    let (_, signed_data) = Any::from_ber(explicit.data).ok()?;
    let mut fields = elements(signed_data.data)?.into_iter().map(|(_, field)| field);
    Some(fields.find(|field| field.class() == Class::ContextSpecific && field.tag() == Tag(0))?.data)
}

/// Each element of a constructed value, with its encoding.
pub(crate) fn elements(mut content: &[u8]) -> Option<Vec<(&[u8], Any<'_>)>> {
    let mut elements = Vec::new();
    while !content.is_empty() {
        let (rest, element) = Any::from_ber(content).ok()?;
        elements.push((&content[..content.len() - rest.len()], element));
        content = rest;
    }

    Some(elements)
}
